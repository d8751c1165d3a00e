//! Replicates from a Redis or Valkey source. The bridge sends the source's data and commands in batches, called pieces,
//! and each piece is applied exactly once.
//!
//! A piece becomes one record, which includes the source position that it reaches. Full syncs copy the positions too,
//! so any copy that becomes the primary knows which piece comes next. Positions change only while the first lane is
//! held.
//!
//! Nothing expires or is evicted here: the source sends its deletions, and its commands may arrive late.

mod piece;
mod position;

use std::sync::{Mutex, MutexGuard, PoisonError};

use piece::Step;
pub use piece::{FollowPiece, FollowSteps};
pub use position::{SourcePosition, SourceState};
use ringmaster_ring::{Database, Seq, Slot, SlotRange};
use serde::{Deserialize, Serialize};

use super::{BadPiece, Ctx, Engine, Txn, run};
use crate::commands::CommandError;
use crate::keyspace::LANE_COUNT;
use crate::permit::{Access, Permit};
use crate::record::{BadRecord, Effect, RecordWriter};
use crate::resp::{Protocol, ReplyBuf};
use crate::slots::{LaneSlots, SlotState};
use crate::table::{Flags, lookup};
use crate::time::UnixMs;

/// An error message shows at most this many bytes of a command's name and of its key.
const SHOWN_BYTES_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FollowError {
    /// Nothing was done.
    #[error("the shard is not at the position that the piece continues")]
    PositionMismatch,
    /// A command failed. The earlier steps of its batch were applied, so the shard's source position is now invalid.
    #[error("{command} failed: {error}")]
    Command { command: String, error: String, is_temporary: bool },
    #[error(transparent)]
    Bad(#[from] BadPiece),
}

/// How far a shard has replicated its source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceProgress {
    pub positions: Vec<SourcePosition>,
    /// The number of keys in the requested slots.
    pub keys: u64,
    pub cluster_mode: bool,
}

/// The shard's positions in the replication streams of the Redis or Valkey sources that it migrates from.
#[derive(Default)]
pub(crate) struct Sources(Mutex<Vec<SourcePosition>>);

impl Sources {
    /// Stores a source position. It replaces all other positions for its slots.
    pub(super) fn set(&self, position: SourcePosition) {
        let mut sources = self.lock();
        sources.retain_mut(|other| {
            other.slots = SlotRange::difference(&other.slots, &position.slots);
            !other.slots.is_empty()
        });
        sources.push(position);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<SourcePosition>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine {
    /// Applies a batch of changes from the bridge as one record, unless it repeats the last batch applied. Returns the
    /// sequence number that must be replicated before the reply, or `None` if the write is not permitted. It blocks on
    /// lanes, so do not call it on threads that serve clients.
    pub fn follow(&self, piece: &FollowPiece<'_>, now: UnixMs, permit: Permit<'_>) -> Result<Option<Seq>, FollowError> {
        let FollowPiece { from, to, steps } = piece;
        steps.iter().try_for_each(|step| self.check_step(step))?;
        self.set_now(now);
        let lanes = (0..if steps.is_empty() { 1 } else { LANE_COUNT }).filter_map(|number| self.lanes.lock(number));
        let mut txn = Txn::new(self, lanes, &Ctx { touches: false, ..Ctx::new(now, Database::ZERO, permit) });
        if !txn.request_access(Access::Write) {
            return Ok(None);
        }
        if to.is_among(&self.sources.lock()) {
            return Ok(Some(self.log.end().seq));
        }
        if from.as_ref().is_some_and(|from| !from.is_among(&self.sources.lock())) {
            return Err(FollowError::PositionMismatch);
        }
        txn.now = UnixMs(0);
        let reply = &mut ReplyBuf::new(Protocol::Resp2);
        let outcome = steps.iter().try_for_each(|step| match step {
            Step::Effects(content) => txn.follow_effects(content).map_err(|bad| FollowError::Bad(bad.into())),
            Step::Command(db, args) => {
                txn.follow_command(*db, args, reply).map_err(|error| command_failure(args, &error))
            }
        });
        let state = if outcome.is_ok() { to.state } else { SourceState::Invalid };
        txn.log_source_position(SourcePosition { state, ..to.clone() });
        let (seq, _) = txn.commit();
        txn.all_held_mut().for_each(|lane| lane.waiting.forget_touched());
        drop(txn);
        self.log.notify();
        outcome.map(|()| Some(seq))
    }

    /// Returns the source positions, the number of keys in the slots `counted`, and the sequence number that must be
    /// replicated before they are reported.
    pub fn source_progress(&self, counted: &[SlotRange]) -> (SourceProgress, Seq) {
        let lanes = (0..LANE_COUNT).filter(|_| !counted.is_empty()).filter_map(|number| self.lanes.lock(number));
        let keys = lanes.map(|lane| lane.len_among(LaneSlots::of_ranges(lane.number, counted)) as u64).sum();
        let _first = self.lanes.lock(0);
        let positions = self.sources.lock().clone();
        (SourceProgress { positions, keys, cluster_mode: self.cluster_mode }, self.log.end().seq)
    }

    fn check_step(&self, step: &Step<'_>) -> Result<(), BadPiece> {
        let args = match step {
            Step::Effects(content) => return self.check_piece(content),
            Step::Command(_, args) => args,
        };
        let keys = args.first().and_then(|name| lookup(name)?.keys_of(args).ok());
        let foreign =
            keys.into_iter().flatten().map(Slot::of_key).find(|slot| self.slots.of(*slot) != SlotState::Served);
        foreign.map_or(Ok(()), |slot| Err(BadPiece::Slot(slot)))
    }
}

impl SourcePosition {
    /// The position of a shard that was emptied.
    pub(super) fn invalid() -> Self {
        Self { slots: vec![SlotRange::ALL], ..Self::default() }
    }
}

impl Txn<'_> {
    /// Whether the command was replicated from a source that the cluster migrates from.
    pub(crate) fn is_replayed(&self) -> bool {
        self.now != self.clock
    }

    fn follow_command(&mut self, db: Database, args: &[&[u8]], reply: &mut ReplyBuf) -> Result<(), CommandError> {
        let spec = args.first().and_then(|name| lookup(name)).ok_or(CommandError::Other("ERR unknown command"))?;
        if !spec.accepts(args.len()) {
            return Err(CommandError::Arity(spec.name));
        }
        spec.check_subcommand(args)?;
        if !spec.flags.has(Flags::WRITE) {
            return Err(CommandError::Other("ERR not a write command"));
        }
        self.db = db;
        reply.clear();
        run(spec, args, self, reply)?;
        // Count the write as a use. Otherwise the disk tier, and later eviction, would choose the most often written
        // keys.
        if let Some(name) = spec.keys_of(args).ok().and_then(|mut keys| keys.next()) {
            let key = self.key(name);
            let clock = self.clock;
            self.lane_mut(&key).read(&key, clock);
        }
        Ok(())
    }

    fn follow_effects(&mut self, content: &[u8]) -> Result<(), BadRecord> {
        let engine = self.engine;
        let compressed = self.first.as_ref().and_then(|lane| engine.compression.compress_record(lane, content));
        let content = compressed.as_ref().map_or(content, RecordWriter::content);
        let outcome = self.with_lanes(|lanes| engine.apply_effects(content, lanes, None));
        if outcome.is_err() {
            // Some effects may have been applied. Replicas receive none of them, so all data must be flushed.
            self.flush_slots(None, &[SlotRange::ALL]);
            self.log_source_position(SourcePosition::invalid());
        } else if let Some(first) = &mut self.first {
            first.record.push_content(content);
        }
        outcome
    }

    fn log_source_position(&mut self, position: SourcePosition) {
        self.log_effect(&Effect::Source { position: &position.encode() });
        self.engine.sources.set(position);
    }
}

fn command_failure(args: &[&[u8]], error: &CommandError) -> FollowError {
    let shown = args.iter().take(2).map(|word| word.get(..SHOWN_BYTES_MAX).unwrap_or(word).escape_ascii().to_string());
    let is_temporary =
        matches!(error, CommandError::OutOfMemory | CommandError::Unreadable | CommandError::NotPermitted);
    FollowError::Command { command: shown.collect::<Vec<_>>().join(" "), error: error.to_string(), is_temporary }
}
