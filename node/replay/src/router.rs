//! Splits a replication stream or an append-only file into pieces (batches of commands) for our shards. A piece never
//! ends inside a transaction.

use std::collections::BTreeSet;

use bytes::{Buf, BytesMut};
use ringmaster_engine::{FollowSteps, ParseLimits, ParseStatus, RequestParser, SourcePosition, parse_int};
use ringmaster_ring::{Slot, SlotRange};

use super::rewrite::{Action, Rewriter, destination_index};
use super::scores::with_decimal_scores;
use crate::{COMMAND_FAILED, ReplayError};

/// The maximum number of commands such as `RENAME` in one piece. A piece becomes one log record, which holds the whole
/// value that each of them stores.
const STORED_VALUES_MAX: usize = 32;
const TRANSACTION_BYTES_MAX: u64 = 1 << 30;

pub struct Router {
    parser: RequestParser,
    buffer: BytesMut,
    has_more: bool,
    /// If set, the current pieces end at this offset, so that a repair can be applied there.
    pub stop_at: Option<u64>,
    state: State,
}

struct State {
    rewriter: Rewriter,
    targets: Vec<Target>,
    offset: u64,
    db: u64,
    transaction: Option<Transaction>,
    stored_values: usize,
    /// The commands that have spanned several slots since the last call of `take_warnings`.
    cross_slot: BTreeSet<&'static str>,
}

struct Transaction {
    offset: u64,
    slot: Option<Slot>,
}

struct Target {
    /// The shard's position after the steps in `ready`.
    position: SourcePosition,
    ready: FollowSteps,
    /// The steps of the current command or transaction.
    pending: FollowSteps,
}

impl Router {
    /// The stream starts at the lowest of the positions. Shards that are further ahead skip the commands that they
    /// already have.
    pub fn new(rewriter: Rewriter, positions: Vec<SourcePosition>) -> Self {
        let (offset, db) = positions.iter().map(|position| (position.offset, position.db)).min().unwrap_or_default();
        let target = |position| Target { position, ready: FollowSteps::default(), pending: FollowSteps::default() };
        let targets = positions.into_iter().map(target).collect();
        let state =
            State { rewriter, targets, offset, db, transaction: None, stored_values: 0, cross_slot: BTreeSet::new() };
        Self { parser: RequestParser::new(), buffer: BytesMut::new(), has_more: false, stop_at: None, state }
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Whether the last pieces ended early, so that buffered bytes may remain to be routed.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    pub fn offset(&self) -> u64 {
        self.state.offset
    }

    /// Whether the bytes that were fed end between commands, and outside a transaction.
    pub fn is_complete(&self) -> bool {
        self.buffer.is_empty() && self.state.transaction.is_none()
    }

    /// For each shard, its next steps and the position that they reach.
    pub fn next_pieces(&mut self) -> Result<Vec<(FollowSteps, SourcePosition)>, ReplayError> {
        let Self { parser, buffer, has_more, stop_at, state } = self;
        (*has_more, state.stored_values) = (false, 0);
        while !*has_more
            && let ParseStatus::Complete { consumed } =
                parser.advance(buffer, &ParseLimits::AUTHENTICATED).map_err(unreadable)?
        {
            state.offset += consumed as u64;
            state.route(&parser.args(buffer).collect::<Vec<_>>())?;
            buffer.advance(consumed);
            *has_more = state.stored_values >= STORED_VALUES_MAX || Some(state.offset) == *stop_at;
        }
        if buffer.is_empty() {
            // Release the buffer, which may have grown for a large value.
            *buffer = BytesMut::new();
        } else if buffer.len() as u64 > TRANSACTION_BYTES_MAX {
            return Err(unreadable("a command is larger than 1 GiB"));
        }
        Ok(state
            .targets
            .iter_mut()
            .map(|target| (std::mem::take(&mut target.ready), target.position.clone()))
            .collect())
    }

    pub fn take_warnings(&mut self) -> Vec<String> {
        let warning = |name: &str| {
            let name = name.to_uppercase();
            format!(
                "The source receives {name} with keys in several slots. It is copied, but cluster mode may refuse it."
            )
        };
        std::mem::take(&mut self.state.cross_slot).into_iter().map(warning).collect()
    }
}

impl State {
    fn route(&mut self, args: &[&[u8]]) -> Result<(), ReplayError> {
        match args {
            [] => {}
            // A timestamp in an append-only file.
            [annotation] if annotation.starts_with(b"#") => {}
            [name] if name.eq_ignore_ascii_case(b"multi") => {
                self.transaction = Some(Transaction { offset: self.offset, slot: None })
            }
            [name] if name.eq_ignore_ascii_case(b"exec") => self.transaction = None,
            [name, db] if name.eq_ignore_ascii_case(b"select") => {
                self.db = parse_int(db).and_then(|db| db.try_into().ok()).ok_or_else(|| unreadable("a bad SELECT"))?;
            }
            _ => {
                let mut first_slot = None;
                let decimal = with_decimal_scores(args);
                let decimal: Option<Vec<&[u8]>> = decimal.as_ref().map(|args| args.iter().map(Vec::as_slice).collect());
                for action in self.rewriter.rewrite(self.db, decimal.as_deref().unwrap_or(args))? {
                    self.count(&action, &mut first_slot);
                    let behind = self.targets.iter_mut().filter(|target| target.position.offset < self.offset);
                    behind.for_each(|target| target.add(&action));
                }
            }
        }
        match &self.transaction {
            Some(open) if self.offset - open.offset > TRANSACTION_BYTES_MAX => {
                return Err(unreadable("a transaction is larger than 1 GiB"));
            }
            Some(_) => {}
            None => self.targets.iter_mut().for_each(|target| target.advance_to(self.offset, self.db)),
        }
        Ok(())
    }

    /// Counts the commands that produce long records, and records those that span slots.
    fn count(&mut self, action: &Action<'_>, first_slot: &mut Option<Slot>) {
        let Action::Command { name, slot: Some(slot), .. } = *action else { return };
        self.stored_values +=
            usize::from(destination_index(name).is_some() || matches!(name, "rename" | "renamenx" | "move"));
        if !self.rewriter.cluster_mode {
            return;
        }
        if *first_slot.get_or_insert(slot) != slot {
            self.cross_slot.insert(name);
        }
        // The source adds the deletions of expired and evicted keys to any transaction.
        let open = self.transaction.as_mut().filter(|_| !matches!(name, "del" | "unlink" | "hdel"));
        if open.is_some_and(|open| *open.slot.get_or_insert(slot) != slot) {
            self.cross_slot.insert("multi/eval");
        }
    }
}

impl Target {
    /// Adds the part of an action that concerns this target's slots. No target takes a key that a source shard is still
    /// importing: that source shard is copied again once it owns the slot.
    fn add(&mut self, action: &Action<'_>) {
        match action {
            Action::Command { db, slot, args, .. } => {
                if slot.is_none_or(|slot| self.position.slots.iter().any(|range| range.contains(slot))) {
                    self.pending.push_command(*db, args);
                }
            }
            Action::Flush(db, slots) => {
                self.pending.push_flush(*db, &SlotRange::intersection(&self.position.slots, slots))
            }
            Action::Libraries(change) => self.pending.push_libraries(change),
        }
    }

    fn advance_to(&mut self, offset: u64, db: u64) {
        if !self.pending.is_empty() {
            self.ready.append(&mut self.pending);
            self.position.written = offset;
        }
        if self.position.offset < offset {
            (self.position.offset, self.position.db) = (offset, db);
        }
    }
}

fn unreadable(why: impl std::fmt::Display) -> ReplayError {
    ReplayError::new(COMMAND_FAILED, format!("the source's commands cannot be read: {why}"))
}

#[cfg(test)]
mod tests;
