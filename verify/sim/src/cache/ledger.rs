//! Records the replies to the cache client, and checks them against the manual's guarantees for tags, refills and
//! buckets.
//!
//! The client sends one request at a time and shares its keys with no other client, so the ledger knows each key's
//! value. Each slot range has one key name, which is used in each of the [`DATABASES`]. The name is abandoned after a
//! write with unknown outcome, which may take effect at any later time, and when its slot is declared lost. Every value
//! is unique, and includes its database number.
//!
//! A tagged key has two tags. Its *own* tag is its name. The primary of its slot flushes that tag exactly once, so the
//! key must survive if it is written again. The *shared* tag is flushed in all shards, as FLUSHTAG does. That flush may
//! be delivered again after its reply (docs/internals/adr/0015), so the database switches to a new shared tag
//! afterwards.
//!
//! A refill may always be refused, because a failover or a slot migration invalidates its token without the client's
//! knowledge.

use std::collections::BTreeMap;
use std::fmt;

use ringmaster_ring::{BUCKET_DATABASES, Slot, SlotMove, SlotRange};

use crate::scenario::slot_ranges;
use crate::serve::{FLUSH_EVERYWHERE, FLUSH_HERE};

/// The default database and two buckets.
pub(crate) const DATABASES: [u8; 3] = [0, *BUCKET_DATABASES.start(), *BUCKET_DATABASES.start() + 1];

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Get,
    Set {
        has_tags: bool,
    },
    Delete,
    /// Reads the key, and gets a refill token if the key is absent.
    Fill,
    /// Sets the key with its last refill token, and with the tags that were current when that token was issued.
    Refill,
    FlushOwn,
    FlushShared,
}

/// A request in progress.
#[derive(Clone, Debug)]
pub(crate) struct CacheOp {
    range: u16,
    db: u8,
    name: String,
    action: Action,
    /// The value to store, if the request is a write.
    value: String,
    /// The number of the shared tag that the request uses.
    shared_tag: u64,
    /// Empty except for a refill.
    token: String,
}

impl CacheOp {
    pub(crate) fn args(&self) -> Vec<Vec<u8>> {
        let Self { name, value, token, .. } = self;
        let shared_tag = format!("shared{}", self.shared_tag);
        let words: &[&str] = match self.action {
            Action::Get => &["GET", name],
            Action::Set { has_tags: false } => &["SET", name, value],
            Action::Set { has_tags: true } => &["SET", name, value, "TAGS", "2", name, &shared_tag],
            Action::Delete => &["DEL", name],
            Action::Fill => &["GETEX", name, "FILL", "0"],
            Action::Refill => &["SET", name, value, "IFTOKEN", token, "TAGS", "2", name, &shared_tag],
            Action::FlushOwn => &[FLUSH_HERE, name],
            Action::FlushShared => &[FLUSH_EVERYWHERE, &shared_tag],
        };
        words.iter().map(|word| word.as_bytes().to_vec()).collect()
    }
}

impl fmt::Display for CacheOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in database {}", String::from_utf8_lossy(&self.args().join(&b' ')), self.db)
    }
}

/// Counts of the cache client's requests, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheCounts {
    pub replies: u64,
    /// Keys removed by an acknowledged flush.
    pub flushed: u64,
    pub refills_stored: u64,
    /// Refills that were refused because their token had been invalidated.
    pub refills_void: u64,
}

#[derive(Debug)]
struct KeyName {
    text: String,
    slot: Slot,
    /// The key with this name in each database.
    keys: BTreeMap<u8, Key>,
}

#[derive(Debug, Default)]
struct Key {
    value: Option<Value>,
    token: Option<Token>,
}

#[derive(Debug)]
struct Value {
    text: String,
    /// The number of the value's shared tag. `None` if it has no tags.
    shared_tag: Option<u64>,
}

#[derive(Debug)]
struct Token {
    text: String,
    /// The number of the shared tag when the token was issued.
    shared_tag: u64,
    is_void: bool,
}

/// The expected state of the cache client's keys in one run.
#[derive(Debug, Default)]
pub(crate) struct CacheLedger {
    /// The key name in use in each slot range.
    names: BTreeMap<u16, KeyName>,
    /// The number of each database's current shared tag. A value that still has an earlier tag was the target of a
    /// flush with unknown outcome.
    shared_tag: BTreeMap<u8, u64>,
    /// Counts requests, to make names and values unique.
    op_count: u64,
    moved_ranges: Vec<u16>,
    counts: CacheCounts,
    violations: Vec<String>,
}

impl CacheLedger {
    /// Starts a request. Returns `None` for a refill without a token.
    pub(crate) fn begin(&mut self, range: u16, db: u8, action: Action) -> Option<CacheOp> {
        self.op_count += 1;
        let number = self.op_count;
        let shared_tag = self.shared_tag_of(db);
        let name = match self.names.remove(&range) {
            Some(name) => name,
            None => KeyName::in_range(range, number)?,
        };
        let name = self.names.entry(range).or_insert(name);
        let key = name.keys.entry(db).or_default();
        let (token, shared_tag) = match action {
            Action::Refill => key.token.as_ref().map(|token| (token.text.clone(), token.shared_tag))?,
            _ => (String::new(), shared_tag),
        };
        Some(CacheOp {
            range,
            db,
            name: name.text.clone(),
            action,
            value: format!("{number}in{db}"),
            shared_tag,
            token,
        })
    }

    /// Checks the RESP2 `reply` to a request, and updates the expected state.
    pub(crate) fn complete(&mut self, op: &CacheOp, reply: &str) {
        self.counts.replies += 1;
        if op.action == Action::FlushShared {
            for key in self.names.values_mut().filter_map(|name| name.keys.get_mut(&op.db)) {
                self.counts.flushed += key.flush(|shared_tag| shared_tag == op.shared_tag);
            }
            self.shared_tag.insert(op.db, op.shared_tag + 1);
            return;
        }
        let shared_tag = self.shared_tag_of(op.db);
        // The key's slot may have been declared lost since the request started.
        let name = self.names.get_mut(&op.range).filter(|name| name.text == op.name);
        let Some(key) = name.and_then(|name| name.keys.get_mut(&op.db)) else { return };
        if let Err(problem) = key.apply_reply(op, reply, shared_tag, &mut self.counts) {
            self.violations.push(format!("{op} was answered with {reply:?}: {problem}"));
        }
    }

    /// Records that a request got no reply, so it may take effect at any time, or never.
    pub(crate) fn record_unknown(&mut self, op: &CacheOp) {
        match op.action {
            Action::Get | Action::Fill => {}
            Action::FlushShared => {
                self.shared_tag.insert(op.db, op.shared_tag + 1);
            }
            Action::Set { .. } | Action::Delete | Action::Refill | Action::FlushOwn => {
                self.names.remove(&op.range);
            }
        }
    }

    /// Forgets the keys in these slots, after a data loss that is allowed.
    pub(crate) fn forget_slots(&mut self, slots: &[SlotRange]) {
        self.names.retain(|_, name| !slots.iter().any(|range| range.contains(name.slot)));
    }

    /// Records which slot ranges are migrating in the current ring.
    pub(crate) fn record_moves(&mut self, moves: &[SlotMove]) {
        if !moves.is_empty() {
            let is_moving = |range: &SlotRange| {
                moves.iter().any(|SlotMove { slots, .. }| slots.first <= range.last && range.first <= slots.last)
            };
            self.moved_ranges =
                (0..).zip(slot_ranges()).filter(|(_, range)| is_moving(range)).map(|(range, _)| range).collect();
        }
    }

    /// The slot ranges that are migrating, or that migrated most recently.
    pub(crate) fn moved_ranges(&self) -> &[u16] {
        &self.moved_ranges
    }

    pub(crate) fn has_token(&self, range: u16, db: u8) -> bool {
        self.names.get(&range).and_then(|name| name.keys.get(&db)).is_some_and(|key| key.token.is_some())
    }

    /// The slot range and the database of every key, for the final reads.
    pub(crate) fn used_keys(&self) -> Vec<(u16, u8)> {
        self.names.iter().flat_map(|(range, name)| name.keys.keys().map(|db| (*range, *db))).collect()
    }

    pub(crate) fn slots(&self) -> Vec<Slot> {
        self.names.values().map(|name| name.slot).collect()
    }

    pub(crate) fn counts(&self) -> CacheCounts {
        self.counts
    }

    /// Returns and clears the violations found so far.
    pub(crate) fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    fn shared_tag_of(&self, db: u8) -> u64 {
        self.shared_tag.get(&db).copied().unwrap_or(0)
    }
}

impl KeyName {
    fn in_range(range: u16, number: u64) -> Option<Self> {
        let slots = *slot_ranges().get(usize::from(range))?;
        (0..1_000).map(|salt| format!("k{number}#{salt}")).find_map(|text| {
            let slot = Slot::of_key(text.as_bytes());
            slots.contains(slot).then(|| Self { text, slot, keys: BTreeMap::new() })
        })
    }
}

impl Key {
    /// Checks a reply against this key's state, and updates the state. `shared_tag` is the number of the database's
    /// current shared tag.
    fn apply_reply(
        &mut self,
        op: &CacheOp,
        reply: &str,
        shared_tag: u64,
        counts: &mut CacheCounts,
    ) -> Result<(), String> {
        // Drop the length prefixes of bulk strings.
        let words: Vec<&str> = reply.lines().filter(|line| *line == "$-1" || !line.starts_with('$')).collect();
        let value =
            |has_tags: bool| Some(Value { text: op.value.clone(), shared_tag: has_tags.then_some(op.shared_tag) });
        match (op.action, words.as_slice()) {
            (Action::Get, ["$-1"]) | (Action::Fill, ["*2", "$-1", "$-1"]) => self.expect_absent(shared_tag)?,
            (Action::Get, [text]) | (Action::Fill, ["*2", text, "$-1"]) => match &self.value {
                Some(value) if value.text == *text => {}
                other => return Err(format!("the key holds {other:?}")),
            },
            (Action::Fill, ["*2", "$-1", token]) => {
                self.expect_absent(shared_tag)?;
                self.token = Some(Token { text: (*token).to_owned(), shared_tag, is_void: false });
            }
            (Action::Set { has_tags }, ["+OK"]) => self.write(value(has_tags)),
            (Action::Delete, [":0"]) => {
                self.expect_absent(shared_tag)?;
                self.write(None);
            }
            (Action::Delete, [":1"]) if self.value.is_some() => self.write(None),
            (Action::Delete, [":1"]) => return Err("the key was gone".to_owned()),
            (Action::Refill, ["$-1"]) => counts.refills_void += u64::from(self.token.take().is_some_and(|t| t.is_void)),
            (Action::Refill, ["+OK"]) => {
                if self.token.take().is_none_or(|token| token.is_void) {
                    return Err("the key was written, deleted or flushed after the token was given".to_owned());
                }
                counts.refills_stored += 1;
                self.write(value(true));
            }
            (Action::FlushOwn, ["+OK"]) => counts.flushed += self.flush(|_| true),
            _ => return Err("the command has no such reply".to_owned()),
        }
        Ok(())
    }

    fn expect_absent(&self, current_tag: u64) -> Result<(), String> {
        match &self.value {
            Some(Value { text, shared_tag }) if shared_tag.is_none_or(|shared_tag| shared_tag == current_tag) => {
                Err(format!("the key holds {text}, which nothing has deleted or flushed"))
            }
            _ => Ok(()),
        }
    }

    fn write(&mut self, value: Option<Value>) {
        self.value = value;
        if let Some(token) = &mut self.token {
            token.is_void = true;
        }
    }

    /// Applies an acknowledged flush to the value and the token, if `is_hit` accepts their shared tag. Untagged values
    /// stay. Returns how many values were removed.
    fn flush(&mut self, is_hit: impl Fn(u64) -> bool) -> u64 {
        if let Some(token) = &mut self.token {
            token.is_void |= is_hit(token.shared_tag);
        }
        u64::from(self.value.take_if(|value| value.shared_tag.is_some_and(&is_hit)).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Delete, Fill, FlushOwn, FlushShared, Get, Refill};
    use super::*;

    const TAGGED: Action = Action::Set { has_tags: true };
    const PLAIN: Action = Action::Set { has_tags: false };
    const OK: &str = "+OK\r\n";
    const NULL: &str = "$-1\r\n";
    const TOKEN: &str = "*2\r\n$-1\r\n$2\r\nt1\r\n";
    /// The value that the first request writes in the default database.
    const FIRST: &str = "$4\r\n1in0\r\n";
    /// Stands for a request that got no reply.
    const UNKNOWN: &str = "";
    const BUCKET: u8 = DATABASES[1];

    /// Whether the ledger accepts the last reply. Asserts that it accepts all earlier ones.
    fn allows(history: &[(u8, Action, &str)]) -> bool {
        let mut ledger = CacheLedger::default();
        for &(db, action, reply) in history {
            assert_eq!(ledger.take_violations(), Vec::<String>::new());
            let op = ledger.begin(0, db, action).unwrap();
            if reply == UNKNOWN { ledger.record_unknown(&op) } else { ledger.complete(&op, reply) }
        }
        ledger.take_violations().is_empty()
    }

    #[test]
    fn a_flushed_key_is_never_read_again() {
        for flush in [FlushOwn, FlushShared] {
            let then = |action, reply| allows(&[(0, TAGGED, OK), (0, flush, OK), (0, action, reply)]);
            assert!(then(Get, NULL) && then(Delete, ":0\r\n") && then(Fill, TOKEN));
            assert!(!then(Get, FIRST) && !then(Delete, ":1\r\n") && !then(Fill, &format!("*2\r\n{FIRST}{NULL}")));
        }
    }

    #[test]
    fn a_flush_keeps_later_keys_untagged_keys_and_other_databases() {
        for flush in [FlushOwn, FlushShared] {
            assert!(!allows(&[(0, flush, OK), (0, TAGGED, OK), (0, Get, NULL)]));
            assert!(!allows(&[(0, PLAIN, OK), (0, flush, OK), (0, Get, NULL)]));
            assert!(!allows(&[(0, TAGGED, OK), (BUCKET, flush, OK), (0, Get, NULL)]));
        }
    }

    #[test]
    fn a_flush_with_unknown_outcome_may_remove_earlier_keys_but_no_later_ones() {
        assert!(allows(&[(0, TAGGED, OK), (0, FlushShared, UNKNOWN), (0, Get, FIRST), (0, Get, NULL)]));
        assert!(allows(&[(0, Fill, TOKEN), (0, FlushShared, UNKNOWN), (0, Refill, OK), (0, Get, NULL)]));
        assert!(allows(&[(0, TAGGED, OK), (0, FlushShared, UNKNOWN), (0, FlushShared, OK), (0, Get, FIRST)]));
        assert!(!allows(&[(0, FlushShared, UNKNOWN), (0, TAGGED, OK), (0, Get, NULL)]));
    }

    #[test]
    fn a_key_is_never_visible_in_another_database() {
        assert!(allows(&[(0, PLAIN, OK), (BUCKET, Get, NULL), (0, Get, FIRST)]));
        assert!(!allows(&[(0, PLAIN, OK), (BUCKET, Get, FIRST)]));
        assert!(!allows(&[(0, PLAIN, OK), (BUCKET, PLAIN, OK), (BUCKET, Get, FIRST)]));
    }

    #[test]
    fn a_refill_is_never_stored_after_a_change_and_may_always_be_refused() {
        for (change, reply) in [(PLAIN, OK), (Delete, ":0\r\n"), (FlushOwn, OK), (FlushShared, OK)] {
            let refill = |db, outcome| allows(&[(0, Fill, TOKEN), (db, change, reply), (0, Refill, outcome)]);
            assert!(!refill(0, OK), "{change:?}");
            assert!(refill(0, NULL) && refill(BUCKET, OK) && refill(BUCKET, NULL), "{change:?}");
        }
    }

    #[test]
    fn a_name_is_abandoned_after_a_write_with_unknown_outcome_or_a_loss() {
        let mut ledger = CacheLedger::default();
        let unknown = ledger.begin(0, 0, PLAIN).unwrap();
        ledger.record_unknown(&unknown);
        let lost = ledger.begin(0, 0, PLAIN).unwrap();
        ledger.forget_slots(&[SlotRange::ALL]);
        let read = ledger.begin(0, 0, Get).unwrap();
        ledger.complete(&lost, OK);
        ledger.complete(&read, NULL);
        assert!(unknown.name != lost.name && lost.name != read.name);
        assert!(ledger.take_violations().is_empty());
    }
}
