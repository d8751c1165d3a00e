//! As the target of slot moves: the streams from the sources, and the proposal to take the slots.
//!
//! What comes is written to this shard's own log, so that its replicas hold it, too, and the next primary goes on from there. Once the source has
//! released the slots and the in-sync set holds them, the ring is asked to give them to this shard. Rules M1 to M10 are those of "Slot moves" in
//! `docs/internals/protocol.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{
    Command, Holder, Position, Ring, RingEpoch, Rule, Seq, Shard, ShardCondition, ShardEpoch, ShardId, SlotMove,
    SlotRange, Version,
};

use super::{AfterPublish, MemberCore, MoveStart, Output, StreamId};
use crate::Mono;

/// The first pause after a stream failed. The source's slots may be frozen, so it must not be long.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long an unanswered request stands. A source that is about to serve answers once it does.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Since when.
    Asked(Mono),
    /// The source begins with a walk, and the slots were not emptied for it yet.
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

/// Up to where this shard's log has the source's.
#[derive(Clone, Copy, Debug)]
pub(super) struct Imported {
    pub(super) position: Position,
    pub(super) is_whole: bool,
    /// This shard's record that brought it.
    pub(super) own: Seq,
}

/// The source serves the slots no more since its record `last`, while its shard is at this epoch and version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Released {
    pub(super) epoch: ShardEpoch,
    pub(super) version: Version,
    pub(super) last: Position,
}

/// Slots on their way here.
#[derive(Debug)]
struct Import {
    begun: RingEpoch,
    from: ShardId,
    stream: Option<Stream>,
    /// What came on the present stream. The data's own notes say what is there of earlier ones: a piece that did not fit has made it void.
    imported: Option<Imported>,
    released: Option<Released>,
    /// This shard's record that had brought everything when the release came. Later ones only say how far the source's log has gone, and never end.
    released_with: Option<Seq>,
    again_at: Mono,
    pause: Duration,
}

/// A proposal to take slots, of which it is not known whether it will pass (rule M6).
#[derive(Clone, Copy, Debug)]
struct Take {
    slots: SlotRange,
    from: ShardCondition,
    to: ShardCondition,
    /// This shard's record that brought the last of them.
    own: Seq,
}

impl Take {
    /// Whether it has passed or cannot pass any more.
    fn is_decided(&self, ring: &Ring) -> bool {
        [self.from, self.to]
            .iter()
            .any(|named| ring.shards.get(&named.shard).is_none_or(|shard| shard.version > named.version))
    }
}

/// What a member knows as the target of moves.
#[derive(Debug, Default)]
pub(super) struct Target {
    imports: BTreeMap<SlotRange, Import>,
    /// One at a time: its commit ends all others of this shard.
    take: Option<Take>,
}

impl Target {
    /// The slots that this member asked to take.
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
        let (again_at, pause) = (Mono::ZERO, Duration::ZERO);
        Self { begun, from, stream: None, imported: None, released: None, released_with: None, again_at, pause }
    }

    fn stop(&mut self, after: &mut AfterPublish) {
        if let Some(stream) = self.end_stream() {
            after.moves.push(Output::StopImport { stream: stream.id });
        }
    }

    /// What came on the stream counts no more: the next one says what is there.
    fn end_stream(&mut self) -> Option<Stream> {
        (self.imported, self.released) = (None, None);
        self.stream.take()
    }

    /// The next attempt waits, longer each time.
    fn wait(&mut self, now: Mono) {
        self.pause = (self.pause * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
        self.again_at = now.plus(self.pause);
    }
}

impl MemberCore {
    pub(super) fn on_import_accepted(&mut self, id: StreamId, start: MoveStart) {
        if let Some((import, stream)) = self.target.by_stream(id)
            && let Stage::Asked(_) = stream.stage
        {
            let stage = match start {
                MoveStart::After(_) => Stage::Open,
                MoveStart::Walk => Stage::ToEmpty,
            };
            import.stream = Some(Stream { stage, ..stream });
        }
    }

    pub(super) fn on_imported(&mut self, id: StreamId, imported: Imported) {
        if let Some(import) = self.target.open(id) {
            import.imported = Some(imported);
            import.pause = Duration::ZERO;
        }
    }

    pub(super) fn on_move_released(&mut self, id: StreamId, released: Released) {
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
            import.wait(now);
        }
    }

    /// Does everything for the moves to this shard that the facts allow.
    pub(super) fn take_slots(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        if !self.is_primary(shard) {
            return self.import_no_more(after);
        }
        self.target.take = self.target.take.filter(|take| !take.is_decided(ring));
        self.target.imports.retain(|slots, import| {
            let wanted = SlotMove { slots: *slots, from: import.from, to: self.shard_id, begun: import.begun };
            let stands = ring.moves.contains(&wanted);
            if !stands {
                import.stop(after);
            }
            stands
        });
        let here = self.shard_id;
        for wanted in ring.moves.iter().filter(|wanted| wanted.to == here) {
            self.import(wanted, ring, now, after);
        }
        if self.target.take.is_none() && !self.target.imports.is_empty() {
            self.target.take = self.next_take(ring, shard);
            if let (Some(take), Some(books)) = (self.target.take, &mut self.books) {
                books.note_take(take.own);
            }
        }
    }

    /// Keeps the stream that a move needs.
    fn import(&mut self, wanted: &SlotMove, ring: &Ring, now: Mono, after: &mut AfterPublish) {
        let SlotMove { slots, from, begun, .. } = *wanted;
        let Some(source) = ring.shards.get(&from) else { return };
        let import = self.target.imports.entry(slots).or_insert_with(|| Import::new(begun, from));
        // It was frozen under that version, and is no more.
        import.released =
            import.released.filter(|released| released.version >= source.version || !Rule::TakeNamesSource.holds());
        if let Some(Stream { source: of, epoch, stage, .. }) = import.stream {
            if (of, epoch) != (source.primary, source.epoch) {
                import.stop(after);
                import.again_at = Mono::ZERO;
            } else if matches!(stage, Stage::Asked(since) if now.since(since) > ANSWER_WITHIN) {
                import.stop(after);
                import.wait(now);
            }
        }
        let may_pass = self.target.take.is_some_and(|take| take.slots == slots);
        match &mut import.stream {
            // While the slots may become this shard's, what it holds of them stays (rule M6).
            Some(stream) if stream.stage == Stage::ToEmpty => {
                if !may_pass || !Rule::ImportStandsWhileTaking.holds() {
                    stream.stage = Stage::Open;
                    after.moves.push(Output::BeginImport { stream: stream.id });
                    (import.imported, import.released) = (None, None);
                }
            }
            Some(_) => {}
            None if now < import.again_at || self.leftovers.is_emptying(slots) => {}
            None => {
                let (id, source, epoch) = (self.follow.next_id(), source.primary, source.epoch);
                import.stream = Some(Stream { id, source, epoch, stage: Stage::Asked(now) });
                after.moves.push(Output::Import { stream: id, slots, begun, from, source, epoch });
            }
        }
    }

    /// The slots that can be taken now: the source has stopped them, and every in-sync copy here holds all that it had (rules M1, M4 and D8).
    fn next_take(&self, ring: &Ring, shard: &Shard) -> Option<Take> {
        let to = ring.condition(self.shard_id).filter(|_| ring.has_its_copies(self.shard_id))?;
        let has_disks = ring.members_of(self.shard_id).any(|(_, member)| member.has_disk());
        self.target.imports.iter().find_map(|(slots, import)| {
            let (imported, released) = (import.imported.filter(|imported| imported.is_whole)?, import.released?);
            let has_log = reaches(imported.position, released.last) || !Rule::TakeNeedsLog.holds();
            // Disks are always behind the newest record.
            let own = import.released_with.filter(|_| has_disks).unwrap_or(imported.own);
            let from = ShardCondition { shard: import.from, epoch: released.epoch, version: released.version };
            (has_log && self.all_hold(shard, own)).then_some(Take { slots: *slots, from, to, own })
        })
    }

    /// Whether a take of slots that came with the record `own` would have to wait for no replica and no disk.
    #[must_use]
    pub fn copies_hold(&self, own: Seq) -> bool {
        let shard = self.view.as_ref().and_then(|ring| ring.shards.get(&self.shard_id));
        shard.is_some_and(|shard| self.all_hold(shard, own))
    }

    fn all_hold(&self, shard: &Shard, own: Seq) -> bool {
        let Some(books) = &self.books else { return false };
        let is_held = books.all_hold(self.me, shard, own) || !Rule::TakeNeedsCopies.holds();
        let is_on_disks = self.is_on_disk(own) && books.all_disks_hold(self.me, shard, own);
        is_held && (is_on_disks || !Rule::TakeNeedsDisks.holds())
    }

    /// The proposal that is open. It is repeated until the ring shows what became of it.
    pub(super) fn open_take(&self) -> Option<Command> {
        self.target.take.map(|Take { slots, from, to, own: _ }| Command::TakeSlots { slots, from, to })
    }

    /// Ends this side of every move. What was taken in stays in the log, for the next primary.
    pub(super) fn import_no_more(&mut self, after: &mut AfterPublish) {
        let Target { imports, take: _ } = std::mem::take(&mut self.target);
        for (_, mut import) in imports {
            import.stop(after);
        }
    }
}

/// Whether a log that is known through `position` has the record `last`.
fn reaches(position: Position, last: Position) -> bool {
    position >= last || (position.seq >= last.seq && !Rule::ImportMatchesByEpoch.holds())
}
