//! A full copy into one sink. It overwrites the keys that a follower has, and deletes the others at its end.
//!
//! ```text
//! begin_copy ─ write_piece … end_value … ─ delete_unseen … ─ end_copy
//! ```
//!
//! A copy that was complete stays complete meanwhile, although its keys are of mixed ages, so it can serve if the
//! source is lost. Its position says so with [`COMPLETE`], which survives the bridge.

use std::sync::Arc;

use ringmaster_engine::{FollowSteps, Library, LibraryChange, SourcePosition, SourceState};
use ringmaster_ring::{SLOT_COUNT, SlotRange};
use ringmaster_runtime::jobs::verify::{KeyCursor, KeyName, KeyPage, Query};

use super::seen::{LoadedSlot, SeenKeys};
use super::{COMPLETE, NEW_EPOCH, NO_ROOM, Retry, Sink, epoch_of, fetch_progress, filter_digest, is_complete};
use super::{new_pieces, request, slots_by_shard};
use crate::backup::{Failure, with_retries};
use crate::bridge::Bridge;
use crate::bridge::loader::blocking;
use crate::bridge::server::{Info, Server};

/// A value of up to this size is replaced in one record. The primaries of the source share it, because the bridge and a
/// member may hold such a value from each of them at once.
const ATOMIC_BYTES_MAX: usize = 16 << 20;
const ATOMIC_BYTES_MIN: usize = 4 << 20;

/// What the sinks of one source shard share while they overwrite their keys.
pub(in crate::bridge) struct Overwrite {
    /// A key must be inserted before any part of it is written.
    pub(in crate::bridge) seen: SeenKeys,
    /// A connection to the process that is being copied.
    source: Server,
    atomic_bytes_max: usize,
}

/// The state of one sink that overwrites its keys.
pub(super) struct Overwriting {
    shared: Arc<Overwrite>,
    /// Pieces that wait for the end of their last value, and their length.
    pending: (FollowSteps, usize),
    /// Whether the copy was complete at its beginning. It is then complete again at the end of each value.
    was_complete: bool,
    has_made_room: bool,
    sweep: Sweep,
}

/// The progress of a pass over our keys.
#[derive(Default)]
struct Sweep {
    cursors: Vec<KeyCursor>,
    loaded: LoadedSlot,
}

/// Which of the keys that a copy has not seen are deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::bridge) enum Unseen {
    All,
    /// Only those that the source lacks now, or that are skipped.
    Absent,
}

impl Overwrite {
    /// Whether there is a copy to keep. A one-time import has none, because nothing can serve its unfinished data.
    pub(in crate::bridge) fn is_needed(bridge: &Bridge, sinks: &[Sink]) -> bool {
        bridge.ring().settings.following.is_some() && sinks.iter().any(|sink| sink.initial.keys > 0)
    }

    pub(in crate::bridge) fn new(bridge: &Bridge, sinks: &[Sink], source: Server) -> Result<Arc<Self>, Failure> {
        let slots: usize = sinks.iter().flat_map(|sink| &sink.position.slots).map(SlotRange::count).sum();
        let atomic_bytes_max = (ATOMIC_BYTES_MAX / usize::from(SLOT_COUNT) * slots).max(ATOMIC_BYTES_MIN);
        Ok(Arc::new(Self { seen: SeenKeys::new(&bridge.task.spool_dir)?, source, atomic_bytes_max }))
    }
}

impl Sweep {
    fn of(slots: &[SlotRange]) -> Self {
        Self { cursors: slots.iter().map(|&slots| KeyCursor { slots, hash: 0 }).collect(), ..Self::default() }
    }
}

impl Sink {
    /// Begins a full copy of `server`, whose data has the writes up to the offset `written`. Without `overwrite`, it
    /// empties the slots.
    pub(in crate::bridge) async fn begin_copy(
        &mut self,
        server: &Info,
        written: u64,
        overwrite: Option<Arc<Overwrite>>,
    ) -> Result<(), Failure> {
        let to = SourcePosition {
            slots: self.position.slots.clone(),
            state: SourceState::Copying,
            filter: filter_digest(&self.bridge),
            written,
            history: server.ringmaster_history().or(server.text("master_replid")).unwrap_or_default().to_owned(),
            server: server.text("run_id").unwrap_or_default().to_owned(),
            ..SourcePosition::default()
        };
        let Some(shared) = overwrite else {
            let mut steps = FollowSteps::default();
            steps.push_flush(None, &to.slots);
            self.replace_libraries(&mut steps, Vec::new());
            return self.reset_to(steps, with_new_offset(&to)).await;
        };
        self.bridge.set_mixed_ages(true);
        loop {
            let retry = Retry::InEpoch(epoch_of(&self.bridge.ring(), self.shard));
            let held = fetch_progress(&self.bridge, self.shard, &[]).await?.positions;
            let complete = held.iter().filter(|at| is_complete(at));
            let missing = complete.fold(to.slots.clone(), |missing, at| SlotRange::difference(&missing, &at.slots));
            let db = if missing.is_empty() { COMPLETE } else { 0 };
            let to = SourcePosition { db, ..with_new_offset(&to) };
            if self.try_reset(FollowSteps::default(), to, retry).await? {
                break;
            }
        }
        let pending = Default::default();
        let was_complete = self.position.db == COMPLETE;
        let sweep = Sweep::of(&to.slots);
        self.overwriting = Some(Overwriting { shared, pending, was_complete, has_made_room: false, sweep });
        Ok(())
    }

    pub(super) fn overwrite(&self) -> Option<Arc<Overwrite>> {
        self.overwriting.as_ref().map(|it| Arc::clone(&it.shared))
    }

    /// Writes one piece that the engine's `Pieces` has built. It may end within a value, so in a complete copy it waits
    /// for [`end_value`](Self::end_value). A value that is too long to wait makes the copy incomplete until it ends.
    pub(in crate::bridge) async fn write_piece(&mut self, content: &[u8]) -> Result<(), Failure> {
        let is_too_long = self.overwriting.as_ref().is_some_and(|it| it.pending.1 > it.shared.atomic_bytes_max);
        if is_too_long && self.position.db == COMPLETE {
            self.force(FollowSteps::default(), 0).await?;
        }
        let Some(Overwriting { pending: (steps, bytes), .. }) = &mut self.overwriting else {
            let mut steps = FollowSteps::default();
            steps.push_effects(content);
            return self.write(steps).await;
        };
        steps.push_effects(content);
        *bytes += content.len();
        if self.position.db == COMPLETE { Ok(()) } else { self.write_pending().await }
    }

    /// Declares that the pieces so far end with a whole value, and returns once they are committed.
    pub(in crate::bridge) async fn end_value(&mut self) -> Result<(), Failure> {
        self.write_pending().await?;
        if self.position.db != COMPLETE && self.overwriting.as_ref().is_some_and(|it| it.was_complete) {
            let to = SourcePosition { db: COMPLETE, ..with_new_offset(&self.position) };
            self.advance(FollowSteps::default(), to).await?;
        }
        Ok(())
    }

    /// Deletes the unseen keys among the next page of ours. Returns whether there are more pages.
    pub(in crate::bridge) async fn delete_unseen(&mut self, which: Unseen) -> Result<bool, Failure> {
        let Some(mut sweep) = self.overwriting.as_mut().map(|it| std::mem::take(&mut it.sweep)) else {
            return Ok(false);
        };
        let has_more = self.sweep_page(&mut sweep, which).await?;
        if let Some(overwriting) = &mut self.overwriting {
            overwriting.sweep = sweep;
        }
        Ok(has_more)
    }

    /// Removes the function libraries of the former copy, which are all but `libraries`.
    pub(in crate::bridge) async fn retain_libraries(&mut self, libraries: Vec<Library>) -> Result<(), Failure> {
        let mut steps = FollowSteps::default();
        self.replace_libraries(&mut steps, libraries);
        if self.overwriting.is_some() { self.force(steps, self.position.db).await } else { Ok(()) }
    }

    pub(in crate::bridge) async fn end_copy(&mut self, offset: u64, written: u64, db: u64) -> Result<(), Failure> {
        self.overwriting = None;
        let to = SourcePosition { state: SourceState::Following, offset, written, db, ..self.position.clone() };
        self.advance(FollowSteps::default(), to).await
    }

    /// Applies `steps` as one record. The old keys and the new ones may not fit together, so the first time that the
    /// shard is full, this deletes the keys that the source no longer has.
    pub(super) async fn write(&mut self, steps: FollowSteps) -> Result<(), Failure> {
        let next = |at: &SourcePosition| SourcePosition { offset: at.offset + 1, ..at.clone() };
        if self.overwriting.as_ref().is_some_and(|it| !it.has_made_room) {
            let piece = steps.clone().into_piece(Some(&self.position), &next(&self.position));
            match request(&self.bridge, self.shard, "follow", piece, Retry::UntilFull).await {
                Err(failure) if failure.reason == NO_ROOM => {}
                sent => return sent.map(|_| self.position = next(&self.position)),
            }
            tracing::info!("shard {} is full, so the keys that the source lacks are deleted now", self.shard);
            self.overwriting.iter_mut().for_each(|it| it.has_made_room = true);
            let mut sweep = Sweep::of(&self.position.slots);
            while self.sweep_page(&mut sweep, Unseen::Absent).await? {}
        }
        self.advance(steps, next(&self.position)).await
    }

    async fn write_pending(&mut self) -> Result<(), Failure> {
        match self.overwriting.as_mut().map(|it| std::mem::take(&mut it.pending)) {
            Some((steps, _)) if !steps.is_empty() => self.write(steps).await,
            _ => Ok(()),
        }
    }

    async fn sweep_page(&mut self, sweep: &mut Sweep, which: Unseen) -> Result<bool, Failure> {
        let Some((shared, cursor)) = self.overwrite().zip(sweep.cursors.pop()) else { return Ok(false) };
        let bridge = &*self.bridge;
        let shard = self.shard;
        let fetch_page = |_| async { bridge.client.query(&bridge.ring(), shard, Query::Keys(cursor)).await };
        let KeyPage { keys, next } = with_retries(fetch_page).await?;
        sweep.cursors.extend(next);
        let reader = Arc::clone(&shared);
        let mut loaded = std::mem::take(&mut sweep.loaded);
        let mut unseen: Vec<KeyName>;
        (unseen, sweep.loaded) = blocking(move || Ok((reader.seen.unseen(keys, &mut loaded)?, loaded))).await?;
        if which == Unseen::Absent {
            unseen.sort_by_key(|key| key.db);
            let exist = shared.source.query_each(&unseen, |pipeline, key| pipeline.cmd("EXISTS").arg(key)).await?;
            let absent =
                unseen.into_iter().zip::<Vec<bool>>(exist).filter(|(key, exists)| !exists || bridge.skips(&key.name));
            unseen = absent.map(|(key, _)| key).collect();
        }
        if !unseen.is_empty() {
            let mut pieces = new_pieces(std::slice::from_ref(self));
            let mut steps = FollowSteps::default();
            unseen.iter().try_for_each(|key| pieces.delete(key.db, &key.name))?;
            pieces.take_all().iter().for_each(|(_, piece)| steps.push_effects(piece));
            self.force(steps, self.position.db).await?;
        }
        Ok(true)
    }

    /// Applies `steps`, which must be safe to repeat, and sets the position's `db`. It sends them as the beginning of a
    /// copy, which a shard accepts even if it is full, and never during a cut-over.
    ///
    /// Such a piece would hide that the shard has lost earlier ones. So the same primary first confirms its position.
    async fn force(&mut self, steps: FollowSteps, db: u64) -> Result<(), Failure> {
        let mut to = SourcePosition { db, ..with_new_offset(&self.position) };
        loop {
            let retry = Retry::InEpoch(epoch_of(&self.bridge.ring(), self.shard));
            // This succeeds whether or not a former primary has applied the last attempt.
            self.advance(FollowSteps::default(), to).await?;
            to = with_new_offset(&self.position);
            if self.try_reset(steps.clone(), to.clone(), retry).await? {
                return Ok(());
            }
        }
    }

    /// Like [`reset_to`](Self::reset_to). Returns false if the shard has a new primary, so the outcome is unknown.
    async fn try_reset(&mut self, steps: FollowSteps, to: SourcePosition, retry: Retry) -> Result<bool, Failure> {
        match request(&self.bridge, self.shard, "follow", steps.into_piece(None, &to), retry).await {
            Err(failure) if failure.reason == NEW_EPOCH => Ok(false),
            sent => sent.map(|_| self.position = to).map(|()| true),
        }
    }

    /// Adds no step if other source shards also write to this shard, because they may have other libraries.
    fn replace_libraries(&self, steps: &mut FollowSteps, libraries: Vec<Library>) {
        if slots_by_shard(&self.bridge.ring(), &[SlotRange::ALL]).contains(&(self.shard, self.position.slots.clone())) {
            steps.push_libraries(&LibraryChange::Put { libraries, flush: true, replace: true });
        }
    }
}

/// A random offset ensures that no delayed piece matches.
fn with_new_offset(at: &SourcePosition) -> SourcePosition {
    SourcePosition { offset: rand::random::<u64>() >> 1, ..at.clone() }
}
