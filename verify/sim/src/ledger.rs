//! Records every reply to the clients, and checks that the history is linearizable.
//!
//! Two kinds of keys suffice:
//!
//! - A *counter* is incremented by all clients. Its replies must be distinct, must grow with real time, and must never
//!   exceed the number of increments started.
//! - A *register* is written by one client only, with increasing numbers. A read must return a number that was written.
//!   That number must not be older than a write acknowledged before the read started, or than the result of an earlier
//!   read. Every fourth write is a deletion, to detect deleted keys that reappear.
//!
//! Both checks are exact: a history of these operations is linearizable if and only if they pass. A write with unknown
//! outcome may take effect at any later time, so its register is abandoned, and the write cannot interleave with later
//! ones.
//!
//! Pipelined requests on one connection are executed in order, and their replies must reflect that.
//!
//! A key's *region* is the shard that owned its slot when the ring was formed. The region stays the same when the slot
//! migrates.
//!
//! Data loss is allowed when the ring declares it and, with `acks: primary`, when another member takes over after a
//! fault. Earlier replies are then no longer checked, and clients switch to new keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmaster_ring::{Holder, Seq, ShardEpoch, ShardId, Slot, SlotRange};

use crate::cache::ledger::CacheLedger;
use crate::serve::Execution;

/// What a key is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    Counter,
    Register,
}

/// What an operation does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Increment,
    /// Writes this number.
    Set(u64),
    /// Deletes the register, which counts as writing this number.
    Delete(u64),
    Get,
}

/// A register write whose number is a multiple of this is a deletion.
const DELETE_PERIOD: u64 = 4;

impl Action {
    /// The action that advances a register to `number`: a set or a deletion.
    #[must_use]
    pub fn write(number: u64) -> Self {
        if number.is_multiple_of(DELETE_PERIOD) { Self::Delete(number) } else { Self::Set(number) }
    }
}

/// An operation in progress.
#[derive(Clone, Debug)]
pub struct Operation {
    pub key: String,
    pub action: Action,
    /// The lowest value that the operation may observe.
    floor: u64,
}

impl Operation {
    /// Records that this operation runs after one that returned `value`.
    pub(crate) fn raise_floor(&mut self, value: u64) {
        self.floor = self.floor.max(value);
    }
}

#[derive(Debug)]
struct Key {
    region: ShardId,
    slot: Slot,
    kind: KeyKind,
    /// The greatest value of any finished operation.
    floor: u64,
    /// The greatest value that the operations started so far can have produced.
    ceiling: u64,
    acknowledged: u64,
    unknown: u64,
    /// Replies to increments.
    replies: BTreeSet<u64>,
    /// When each write was acknowledged, and its value.
    written: Vec<(u64, u64)>,
}

/// An acknowledged write.
#[derive(Clone, Debug)]
struct Write {
    key: String,
    action: Action,
    value: u64,
    by: Holder,
}

/// Counts of operations, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub writes: u64,
    pub reads: u64,
    /// Writes that may or may not have taken effect.
    pub unknown: u64,
    /// Failures that a client of a healthy cluster must not see: no member serves the key, or the connection broke.
    pub errors: u64,
    pub redirects: u64,
    /// Failed connection attempts to a member that had served the client before.
    pub refused: u64,
    /// The longest that an operation took, from its first attempt to its reply.
    pub longest_wait_ms: u64,
}

/// The greatest value of a counter that each process has returned as a replica.
pub(crate) type ReplicaReads = BTreeMap<Holder, u64>;

/// The history of all keys in one run.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The cache client's keys. They are here so that a data loss applies to them too.
    pub(crate) cache: CacheLedger,
    keys: BTreeMap<String, Key>,
    /// The acknowledged write at each log position. Two writes must never share a position.
    positions: BTreeMap<(ShardId, ShardEpoch, Seq), Write>,
    /// The position of each shard's last acknowledged write.
    last_writes: BTreeMap<ShardId, (ShardEpoch, Seq)>,
    /// For each shard that lost its log, the last epoch of that log.
    lost_logs: BTreeMap<ShardId, ShardEpoch>,
    /// Whether a primary may acknowledge writes that the next primary never receives (`acks: primary`).
    failover_may_lose: bool,
    /// The epoch of each shard in which clients were answered.
    epochs: BTreeMap<ShardId, ShardEpoch>,
    /// Reads from replicas, by the counter's name.
    replica_reads: BTreeMap<String, ReplicaReads>,
    /// How many times the keys of each original shard (each *region*) lost data.
    eras: BTreeMap<ShardId, u32>,
    now_ms: u64,
    counts: Counts,
    violations: Vec<String>,
}

impl Ledger {
    /// With `failover_may_lose`, a shard's earlier replies are no longer checked once the primary of a later epoch has
    /// replied.
    #[must_use]
    pub fn new(failover_may_lose: bool) -> Self {
        Self { failover_may_lose, ..Self::default() }
    }

    /// A number that is part of the key names of one original shard. It increases after each data loss, so that
    /// requests still in flight cannot affect the new keys.
    #[must_use]
    pub fn era(&self, region: ShardId) -> u32 {
        self.eras.get(&region).copied().unwrap_or(0)
    }

    /// Every key, for the final reads.
    #[must_use]
    pub fn keys(&self) -> Vec<(String, ShardId, KeyKind)> {
        self.keys.iter().map(|(name, key)| (name.clone(), key.region, key.kind)).collect()
    }

    /// Starts an operation.
    pub fn begin(&mut self, key: &str, kind: KeyKind, region: ShardId, action: Action) -> Operation {
        let entry = self.keys.entry(key.to_owned()).or_insert_with(|| Key {
            region,
            slot: Slot::of_key(key.as_bytes()),
            kind,
            floor: 0,
            ceiling: 0,
            acknowledged: 0,
            unknown: 0,
            replies: BTreeSet::new(),
            written: Vec::new(),
        });
        match action {
            Action::Increment => entry.ceiling += 1,
            Action::Set(number) | Action::Delete(number) => entry.ceiling = entry.ceiling.max(number),
            Action::Get => {}
        }
        Operation { key: key.to_owned(), action, floor: entry.floor }
    }

    /// Whether the ledger tracks this key. It forgets keys whose data was lost.
    #[must_use]
    pub fn has_key(&self, key: &str) -> bool {
        self.keys.contains_key(key)
    }

    /// Prepares to resend an operation that was not executed.
    pub fn retry(&self, operation: &mut Operation) {
        if let Some(key) = self.keys.get(&operation.key) {
            operation.raise_floor(key.floor);
        }
    }

    /// The position of a shard's last acknowledged write.
    #[must_use]
    pub fn last_write(&self, shard: ShardId) -> Option<(ShardEpoch, Seq)> {
        self.last_writes.get(&shard).copied()
    }

    /// Cancels an operation that was not executed and will not be resent.
    pub fn cancel(&mut self, operation: &Operation) {
        if let (Some(key), Action::Increment) = (self.keys.get_mut(&operation.key), operation.action) {
            key.ceiling = key.ceiling.saturating_sub(1);
        }
    }

    /// Records that an operation may or may not have taken effect.
    pub fn record_unknown(&mut self, operation: &Operation) {
        if operation.action != Action::Get {
            self.counts.unknown += 1;
            if let Some(key) = self.keys.get_mut(&operation.key) {
                key.unknown += 1;
            }
        }
    }

    /// Counts a failure that a client of a healthy cluster would not see.
    pub fn record_error(&mut self) {
        self.counts.errors += 1;
    }

    pub fn record_refused(&mut self) {
        self.counts.refused += 1;
    }

    pub fn record_wait(&mut self, took: Duration) {
        let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        self.counts.longest_wait_ms = self.counts.longest_wait_ms.max(took_ms);
    }

    pub fn record_redirect(&mut self) {
        self.counts.redirects += 1;
    }

    /// Checks and records a reply. `value` is the number in the reply: for a `Set` the number written, and 0 for a
    /// missing key. Returns the counter value or register number that the reply implies.
    pub(crate) fn complete(&mut self, operation: &Operation, value: u64, executed: &Execution) -> u64 {
        let Operation { key: name, action, floor } = operation;
        let epoch_before = self.epochs.get(&executed.shard).copied();
        if self.failover_may_lose && epoch_before.is_some_and(|before| before < executed.epoch) {
            // Runs with `acks: primary` migrate no slots, so every key is still in its original shard (`region`).
            self.forget_keys(executed.shard, |key| key.region == executed.shard);
        }
        self.epochs.entry(executed.shard).or_insert(executed.epoch);
        let Some(key) = self.keys.get_mut(name) else { return value };
        let mut problems = Vec::new();
        let value = match (key.kind, action) {
            // The reader may have seen any deletion from `floor` on. Assume the earliest.
            (KeyKind::Register, Action::Get) if value == 0 => floor.next_multiple_of(DELETE_PERIOD),
            (_, Action::Delete(number)) => {
                if value == 0 && !floor.is_multiple_of(DELETE_PERIOD) {
                    problems.push(format!("nothing was there to be deleted, after {floor} had been seen"));
                }
                *number
            }
            _ => value,
        };
        match action {
            Action::Increment => {
                self.counts.writes += 1;
                key.acknowledged += 1;
                if value <= *floor {
                    problems.push(format!("an increment returned {value}, after {floor} had been seen"));
                }
                if !key.replies.insert(value) {
                    problems.push(format!("two increments returned {value}"));
                }
            }
            Action::Set(_) | Action::Delete(_) => {
                self.counts.writes += 1;
                key.acknowledged += 1;
                if value <= *floor {
                    problems.push(format!("{value} was written after {floor} had been seen"));
                }
            }
            Action::Get => {
                self.counts.reads += 1;
                if value < *floor {
                    problems.push(format!("a read returned {value}, after {floor} had been seen"));
                }
            }
        }
        if value > key.ceiling {
            problems.push(format!("{value} was seen, but only {} can have been written", key.ceiling));
        }
        key.floor = key.floor.max(value);
        let Execution { by, shard, epoch, after, wrote, .. } = executed;
        if *wrote {
            key.written.push((self.now_ms, value));
            let write = Write { key: name.clone(), action: *action, value, by: *by };
            if let Some(other) = self.positions.insert((*shard, *epoch, *after), write) {
                let Write { key, action, value, by } = other;
                problems.push(format!(
                    "number {epoch}:{after} of shard {shard} is also that of {key} {action:?} = {value} by {by:?}"
                ));
            }
            // A reply may arrive after its shard lost its log, for a key that had already migrated away. The value must
            // still survive, but the shard's copies need not have this position.
            if self.lost_logs.get(shard).is_none_or(|lost| lost < epoch) {
                let last = self.last_writes.entry(*shard).or_default();
                *last = (*last).max((*epoch, *after));
            }
        }
        self.violations
            .extend(problems.into_iter().map(|problem| format!("{name} {action:?} answered by {by:?}: {problem}")));
        value
    }

    /// The greatest value of a counter that each replica has returned so far.
    pub(crate) fn replica_reads(&self, name: &str) -> ReplicaReads {
        self.replica_reads.get(name).cloned().unwrap_or_default()
    }

    /// Checks and records a counter read from a replica. The value may be stale, but must never be lost, and must not
    /// be lower than this replica's entry in `earlier_reads`, taken before the request.
    pub(crate) fn record_replica_read(&mut self, name: &str, value: u64, by: Holder, earlier_reads: &ReplicaReads) {
        let Some(key) = self.keys.get_mut(name) else { return };
        let before = earlier_reads.get(&by).copied().unwrap_or(0);
        if value < before || value > key.ceiling {
            let most = key.ceiling;
            self.violations
                .push(format!("replica {by:?} shows {name} as {value}, after {before}; at most {most} can be"));
        }
        let greatest = self.replica_reads.entry(name.to_owned()).or_default().entry(by).or_default();
        *greatest = (*greatest).max(value);
        key.floor = key.floor.max(value);
    }

    pub fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Reports each key in these slots that lacks a write acknowledged before `before_ms`. `value_of` reads a key's
    /// surviving value, or 0 if it is missing.
    pub fn check_survived(&mut self, slots: &[SlotRange], before_ms: u64, value_of: impl Fn(&str) -> u64) {
        for (name, key) in self.keys.iter().filter(|(_, key)| slots.iter().any(|range| range.contains(key.slot))) {
            let old = key.written.iter().filter(|(at_ms, _)| *at_ms < before_ms);
            let least = old.map(|(_, value)| *value).max().unwrap_or(0);
            let value = match (key.kind, value_of(name)) {
                (KeyKind::Register, 0) => least.next_multiple_of(DELETE_PERIOD),
                (_, value) => value,
            };
            if value < least || value > key.ceiling {
                let most = key.ceiling;
                self.violations
                    .push(format!("{name} is {value} after a loss: the shard had to keep {least} to {most}"));
            }
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Forgets the history of these slots, after the shard had a data loss that is allowed.
    pub fn record_slots_lost(&mut self, shard: ShardId, slots: &[SlotRange]) {
        self.cache.forget_slots(slots);
        self.forget_keys(shard, |key| slots.iter().any(|range| range.contains(key.slot)));
    }

    /// Records that the shard restarted with an empty log after this epoch.
    pub(crate) fn record_log_lost(&mut self, shard: ShardId, epoch: ShardEpoch) {
        self.lost_logs.insert(shard, epoch);
    }

    /// Forgets all per-shard state, because a newly formed ring reuses shard numbers, including those of removed
    /// shards.
    pub(crate) fn forget_shards(&mut self) {
        self.positions.clear();
        self.last_writes.clear();
        self.lost_logs.clear();
        self.epochs.clear();
    }

    fn forget_keys(&mut self, shard: ShardId, is_lost: impl Fn(&Key) -> bool) {
        let regions: BTreeSet<ShardId> = self.keys.values().filter(|key| is_lost(key)).map(|key| key.region).collect();
        regions.into_iter().for_each(|region| *self.eras.entry(region).or_default() += 1);
        self.keys.retain(|_, key| !is_lost(key));
        self.positions.retain(|(other, ..), _| *other != shard);
        self.last_writes.remove(&shard);
        self.epochs.remove(&shard);
    }

    /// Checks a key's final value, read with no request in flight, against its whole history.
    pub fn check_final_value(&mut self, name: &str, value: u64) {
        let Some(key) = self.keys.get(name) else { return };
        let most = match key.kind {
            KeyKind::Counter => key.acknowledged + key.unknown,
            KeyKind::Register => key.ceiling,
        };
        let least = match key.kind {
            KeyKind::Counter => key.acknowledged.max(key.floor),
            KeyKind::Register if key.unknown > 0 => 0,
            KeyKind::Register => key.floor,
        };
        if value < least || value > most {
            self.violations.push(format!(
                "{name} is {value} at rest: {} acknowledged, {} unknown, {} seen",
                key.acknowledged, key.unknown, key.floor
            ));
        }
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns and clears the violations found so far.
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{BootId, MemberId};

    use super::*;

    fn executed(seq: u64, wrote: bool) -> Execution {
        Execution {
            bytes: Vec::new(),
            by: Holder { member: MemberId(1), boot: BootId(1) },
            shard: ShardId(0),
            epoch: ShardEpoch(1),
            after: Seq(seq),
            wrote,
        }
    }

    #[test]
    fn a_lost_increment_is_detected_at_the_next_one() {
        let mut ledger = Ledger::default();
        for (seq, reply) in [(1, 1), (2, 1)] {
            let increment = ledger.begin("c", KeyKind::Counter, ShardId(0), Action::Increment);
            ledger.complete(&increment, reply, &executed(seq, true));
        }
        assert_eq!(ledger.take_violations().len(), 2, "it did not grow, and was given twice");
    }

    #[test]
    fn an_increment_that_ran_twice_is_detected_in_its_reply() {
        let mut ledger = Ledger::default();
        let increment = ledger.begin("c", KeyKind::Counter, ShardId(0), Action::Increment);
        ledger.complete(&increment, 2, &executed(2, true));
        assert_eq!(ledger.take_violations().len(), 1);
    }

    #[test]
    fn a_stale_read_is_a_violation_and_a_concurrent_one_is_not() {
        let mut ledger = Ledger::default();
        let early = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Get);
        let write = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Set(1));
        ledger.complete(&write, 1, &executed(1, true));
        ledger.complete(&early, 0, &executed(0, false));
        assert!(ledger.take_violations().is_empty(), "it began before the write was acknowledged");
        let late = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Get);
        ledger.complete(&late, 0, &executed(0, false));
        assert_eq!(ledger.take_violations().len(), 1);
    }

    #[test]
    fn a_register_that_reappears_or_vanishes_is_a_violation() {
        for (written, read, is_valid) in [(3, 3, true), (3, 0, false), (4, 0, true), (4, 3, false)] {
            let mut ledger = Ledger::default();
            for number in 1..=written {
                let write = ledger.begin("r", KeyKind::Register, ShardId(0), Action::write(number));
                ledger.complete(&write, number, &executed(number, true));
            }
            let get = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Get);
            ledger.complete(&get, read, &executed(written, false));
            assert_eq!(ledger.take_violations().is_empty(), is_valid, "{read} was read after {written}");
        }
    }

    #[test]
    fn a_deletion_that_finds_no_key_reveals_a_lost_write() {
        let mut ledger = Ledger::default();
        let write = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Set(3));
        ledger.complete(&write, 3, &executed(1, true));
        let deletion = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Delete(4));
        ledger.complete(&deletion, 0, &executed(1, false));
        assert_eq!(ledger.take_violations().len(), 1);
    }

    #[test]
    fn a_replica_may_be_stale_but_may_not_go_backwards() {
        let mut ledger = Ledger::default();
        for seq in 1..=2 {
            let increment = ledger.begin("c", KeyKind::Counter, ShardId(0), Action::Increment);
            ledger.complete(&increment, seq, &executed(seq, true));
        }
        let by = executed(0, false).by;
        let at_first = ledger.replica_reads("c");
        ledger.record_replica_read("c", 1, by, &at_first);
        ledger.record_replica_read("c", 0, by, &at_first);
        assert!(ledger.take_violations().is_empty(), "both were asked at the same time");
        let earlier_reads = ledger.replica_reads("c");
        ledger.record_replica_read("c", 0, by, &earlier_reads);
        assert_eq!(ledger.take_violations().len(), 1);
    }

    #[test]
    fn a_write_must_survive_a_failover_unless_failovers_may_lose_writes() {
        for (failover_may_lose, violations) in [(false, 1), (true, 0)] {
            let mut ledger = Ledger::new(failover_may_lose);
            let write = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Set(1));
            ledger.complete(&write, 1, &executed(1, true));
            let read = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Get);
            ledger.complete(&read, 0, &Execution { epoch: ShardEpoch(2), ..executed(0, false) });
            assert_eq!(ledger.take_violations().len(), violations);
        }
    }

    #[test]
    fn a_reply_after_a_log_loss_requires_its_value_but_not_its_position() {
        let mut ledger = Ledger::default();
        let write = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Set(1));
        ledger.record_slots_lost(ShardId(0), &[]);
        ledger.record_log_lost(ShardId(0), ShardEpoch(1));
        ledger.complete(&write, 1, &executed(1, true));
        assert_eq!(ledger.last_write(ShardId(0)), None);
        let read = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Get);
        ledger.complete(&read, 0, &executed(0, false));
        assert_eq!(ledger.take_violations().len(), 1);
    }

    #[test]
    fn a_disk_must_keep_old_writes_and_may_lack_recent_ones() {
        for (left, is_valid) in [(0, false), (1, true), (2, true), (3, false)] {
            let mut ledger = Ledger::default();
            for (number, at_ms) in [(1, 10), (2, 30)] {
                ledger.set_time(at_ms);
                let write = ledger.begin("r", KeyKind::Register, ShardId(0), Action::Set(number));
                ledger.complete(&write, number, &executed(number, true));
            }
            ledger.check_survived(&[SlotRange::ALL], 20, |_| left);
            assert_eq!(ledger.take_violations().is_empty(), is_valid, "{left}");
        }
    }

    #[test]
    fn two_writes_at_the_same_position_are_a_violation() {
        let mut ledger = Ledger::default();
        for key in ["a", "b"] {
            let write = ledger.begin(key, KeyKind::Register, ShardId(0), Action::Set(1));
            ledger.complete(&write, 1, &executed(7, true));
        }
        assert_eq!(ledger.take_violations().len(), 1);
    }

    #[test]
    fn the_final_value_may_or_may_not_include_unknown_increments() {
        for (value, is_valid) in [(0, false), (1, true), (2, true), (3, false)] {
            let mut ledger = Ledger::default();
            let known = ledger.begin("c", KeyKind::Counter, ShardId(0), Action::Increment);
            ledger.complete(&known, 1, &executed(1, true));
            let unknown = ledger.begin("c", KeyKind::Counter, ShardId(0), Action::Increment);
            ledger.record_unknown(&unknown);
            ledger.check_final_value("c", value);
            assert_eq!(ledger.take_violations().is_empty(), is_valid, "{value}");
        }
    }
}
