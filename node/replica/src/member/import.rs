//! The receiving side of a slot migration: the streams from the source shards, and the proposal to take the slots.
//!
//! Incoming data is written to this shard's own log, so that its replicas hold it too and the next primary can resume
//! the import. Once the source shard has stopped serving the slots and this shard's in-sync set holds their data, the
//! primary proposes `TakeSlots`. Rules M1 to M10 are under "Slot moves" in `docs/internals/protocol.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{
    Command, Holder, Position, Ring, RingEpoch, Rule, Seq, Shard, ShardCondition, ShardEpoch, ShardId, SlotMove,
    SlotRange, Version,
};

use super::{AfterPublish, MemberCore, MoveStart, Output, StreamId};
use crate::Mono;

/// The first backoff after a stream fails. It is short because the source shard may have paused the slots.
const BACKOFF_FIRST: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// How long to wait for the answer to a stream request. A new primary of the source shard answers only once it serves.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The stream was requested at this time.
    Requested(Mono),
    /// The source shard starts with a scan of all the slots' data, and the local slots have not been emptied for it
    /// yet.
    ToEmpty,
    Open,
}

#[derive(Clone, Copy, Debug)]
struct Stream {
    id: StreamId,
    source: Holder,
    epoch: ShardEpoch,
    stage: Stage,
}

/// How much of the source shard's log has been imported into this shard's log.
#[derive(Clone, Copy, Debug)]
pub(super) struct ImportProgress {
    pub(super) position: Position,
    pub(super) is_whole: bool,
    /// The sequence number of the local record that imported `position`.
    pub(super) own: Seq,
}

/// The source shard's report that it stopped serving the slots after record `last`. Valid while that shard has this
/// epoch and version.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotRelease {
    pub(super) epoch: ShardEpoch,
    pub(super) version: Version,
    pub(super) last: Position,
}

/// An incoming slot migration.
#[derive(Debug)]
struct Import {
    begun: RingEpoch,
    from: ShardId,
    stream: Option<Stream>,
    /// Progress on the current stream only. Progress from earlier streams is read from the import state stored with the
    /// data, because a chunk that failed to apply invalidates it.
    imported: Option<ImportProgress>,
    released: Option<SlotRelease>,
    /// The local record that had completed the import when the source shard reported that it stopped serving the slots.
    /// Later records only track that shard's log position, and never stop arriving.
    released_with: Option<Seq>,
    retry_at: Mono,
    backoff: Duration,
}

/// A `TakeSlots` proposal whose outcome is not known yet (rule M6).
#[derive(Clone, Copy, Debug)]
struct Take {
    slots: SlotRange,
    from: ShardCondition,
    to: ShardCondition,
    /// The local record that imported the last data of the slots.
    own: Seq,
}

impl Take {
    /// Whether the proposal has committed or can no longer commit.
    fn is_decided(&self, ring: &Ring) -> bool {
        [self.from, self.to]
            .iter()
            .any(|named| ring.shards.get(&named.shard).is_none_or(|shard| shard.version > named.version))
    }
}

/// A member's state as the target of slot migrations.
#[derive(Debug, Default)]
pub(super) struct Target {
    imports: BTreeMap<SlotRange, Import>,
    /// At most one at a time, because its commit invalidates every other `TakeSlots` of this shard.
    take: Option<Take>,
}

impl Target {
    /// The slots of the pending `TakeSlots` proposal.
    pub(super) fn taking(&self) -> Option<SlotRange> {
        self.take.map(|take| take.slots)
    }

    fn by_stream(&mut self, id: StreamId) -> Option<(&mut Import, Stream)> {
        self.imports.values_mut().find_map(|import| {
            let stream = import.stream.filter(|stream| stream.id == id)?;
            Some((import, stream))
        })
    }

    fn open(&mut self, id: StreamId) -> Option<&mut Import> {
        let (import, stream) = self.by_stream(id)?;
        (stream.stage == Stage::Open).then_some(import)
    }
}

impl Import {
    fn new(begun: RingEpoch, from: ShardId) -> Self {
        let retry_at = Mono::ZERO;
        let backoff = Duration::ZERO;
        Self { begun, from, stream: None, imported: None, released: None, released_with: None, retry_at, backoff }
    }

    fn stop(&mut self, after: &mut AfterPublish) {
        if let Some(stream) = self.end_stream() {
            after.moves.push(Output::StopImport { stream: stream.id });
        }
    }

    /// Drops the stream and its progress. The next stream reports how far the import is.
    fn end_stream(&mut self) -> Option<Stream> {
        (self.imported, self.released) = (None, None);
        self.stream.take()
    }

    /// Delays the next attempt with exponential backoff.
    fn back_off(&mut self, now: Mono) {
        self.backoff = (self.backoff * 2).clamp(BACKOFF_FIRST, BACKOFF_MAX);
        self.retry_at = now.plus(self.backoff);
    }
}

impl MemberCore {
    pub(super) fn on_import_accepted(&mut self, id: StreamId, start: MoveStart) {
        if let Some((import, stream)) = self.target.by_stream(id)
            && let Stage::Requested(_) = stream.stage
        {
            let stage = match start {
                MoveStart::After(_) => Stage::Open,
                MoveStart::Walk => Stage::ToEmpty,
            };
            import.stream = Some(Stream { stage, ..stream });
        }
    }

    pub(super) fn on_imported(&mut self, id: StreamId, imported: ImportProgress) {
        if let Some(import) = self.target.open(id) {
            import.imported = Some(imported);
            import.backoff = Duration::ZERO;
        }
    }

    pub(super) fn on_move_released(&mut self, id: StreamId, released: SlotRelease) {
        if let Some(import) = self.target.open(id) {
            import.released = Some(released);
            let whole =
                import.imported.filter(|imported| imported.is_whole && reaches(imported.position, released.last));
            import.released_with = whole.map(|imported| imported.own);
        }
    }

    pub(super) fn on_import_lost(&mut self, id: StreamId, now: Mono) {
        if let Some((import, _)) = self.target.by_stream(id) {
            import.end_stream();
            import.back_off(now);
        }
    }

    /// Advances all incoming slot migrations.
    pub(super) fn advance_imports(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        if !self.is_primary(shard) {
            return self.stop_imports(after);
        }
        self.target.take = self.target.take.filter(|take| !take.is_decided(ring));
        self.target.imports.retain(|slots, import| {
            let migration = SlotMove { slots: *slots, from: import.from, to: self.shard_id, begun: import.begun };
            let is_active = ring.moves.contains(&migration);
            if !is_active {
                import.stop(after);
            }
            is_active
        });
        let here = self.shard_id;
        for migration in ring.moves.iter().filter(|migration| migration.to == here) {
            self.import(migration, ring, now, after);
        }
        if self.target.take.is_none() && !self.target.imports.is_empty() {
            self.target.take = self.next_take(ring, shard);
            if let (Some(take), Some(progress)) = (self.target.take, &mut self.progress) {
                progress.record_take(take.own);
            }
        }
    }

    /// Opens, restarts or advances the stream of one incoming migration.
    fn import(&mut self, migration: &SlotMove, ring: &Ring, now: Mono, after: &mut AfterPublish) {
        let SlotMove { slots, from, begun, .. } = *migration;
        let Some(source) = ring.shards.get(&from) else { return };
        let import = self.target.imports.entry(slots).or_insert_with(|| Import::new(begun, from));
        // Once the source shard's version has risen, it may serve the slots again, so its report that it stopped is
        // invalid.
        import.released =
            import.released.filter(|released| released.version >= source.version || !Rule::TakeNamesSource.holds());
        if let Some(Stream { source: peer, epoch, stage, .. }) = import.stream {
            if (peer, epoch) != (source.primary, source.epoch) {
                import.stop(after);
                import.retry_at = Mono::ZERO;
            } else if matches!(stage, Stage::Requested(since) if now.since(since) > REQUEST_TIMEOUT) {
                import.stop(after);
                import.back_off(now);
            }
        }
        let may_commit = self.target.take.is_some_and(|take| take.slots == slots);
        match &mut import.stream {
            // The imported data must not be emptied while `TakeSlots` may still commit (rule M6).
            Some(stream) if stream.stage == Stage::ToEmpty => {
                if !may_commit || !Rule::ImportStandsWhileTaking.holds() {
                    stream.stage = Stage::Open;
                    after.moves.push(Output::BeginImport { stream: stream.id });
                    (import.imported, import.released) = (None, None);
                }
            }
            Some(_) => {}
            None if now < import.retry_at || self.stale_slots.is_emptying(slots) => {}
            None => {
                let id = self.follow.next_id();
                let epoch = source.epoch;
                let source = source.primary;
                import.stream = Some(Stream { id, source, epoch, stage: Stage::Requested(now) });
                after.moves.push(Output::Import { stream: id, slots, begun, from, source, epoch });
            }
        }
    }

    /// The next slots that can be taken: the source shard has stopped serving them, and every in-sync copy of this
    /// shard holds all their data (rules M1, M4 and D8).
    fn next_take(&self, ring: &Ring, shard: &Shard) -> Option<Take> {
        let to = ring.condition(self.shard_id).filter(|_| ring.has_enough_copies(self.shard_id))?;
        let has_disks = ring.members_of(self.shard_id).any(|(_, member)| member.has_disk());
        self.target.imports.iter().find_map(|(slots, import)| {
            let imported = import.imported.filter(|imported| imported.is_whole)?;
            let released = import.released?;
            let has_log = reaches(imported.position, released.last) || !Rule::TakeNeedsLog.holds();
            // Disks always lag behind the newest record, so wait only for the record that completed the import.
            let own = import.released_with.filter(|_| has_disks).unwrap_or(imported.own);
            let from = ShardCondition { shard: import.from, epoch: released.epoch, version: released.version };
            (has_log && self.all_hold(shard, own)).then_some(Take { slots: *slots, from, to, own })
        })
    }

    /// Whether all in-sync copies and their disks hold the local record `own`. If so, slots that were imported up to
    /// that record can be taken without waiting.
    #[must_use]
    pub fn copies_hold(&self, own: Seq) -> bool {
        let shard = self.view.as_ref().and_then(|ring| ring.shards.get(&self.shard_id));
        shard.is_some_and(|shard| self.all_hold(shard, own))
    }

    fn all_hold(&self, shard: &Shard, own: Seq) -> bool {
        let Some(progress) = &self.progress else { return false };
        let is_held = progress.all_hold(self.me, shard, own) && own <= self.held_by_readers();
        let is_held = is_held || !Rule::TakeNeedsCopies.holds();
        let is_on_disks = self.is_on_disk(own) && progress.all_disks_hold(self.me, shard, own);
        is_held && (is_on_disks || !Rule::TakeNeedsDisks.holds())
    }

    /// The pending `TakeSlots` proposal. It is repeated until the ring shows its outcome.
    pub(super) fn pending_take(&self) -> Option<Command> {
        self.target.take.map(|Take { slots, from, to, own: _ }| Command::TakeSlots { slots, from, to })
    }

    /// Stops all imports. The imported data stays in the log, for the next primary.
    pub(super) fn stop_imports(&mut self, after: &mut AfterPublish) {
        let Target { imports, take: _ } = std::mem::take(&mut self.target);
        for (_, mut import) in imports {
            import.stop(after);
        }
    }
}

/// Whether a log that was imported through `position` includes the record `last`.
fn reaches(position: Position, last: Position) -> bool {
    position >= last || (position.seq >= last.seq && !Rule::ImportMatchesByEpoch.holds())
}
