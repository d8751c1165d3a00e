//! A shard's table of receipts: which requests of each sidecar's session were executed, and their replies (ADR 0053).
//!
//! Every copy builds the table from the log, and keeps it within its own memory limit. A missing receipt proves that
//! its request changed nothing, if the request was sent after the table's *horizon*.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmaster_ring::{Slot, SlotRange};

use crate::record::{Receipt, ReceiptChange, SessionId};
use crate::slots::overlap;
use crate::time::UnixMs;

/// Each of the two generations, and the long replies, take 1/N of the memory limit, within these bounds.
const SHARE_DIVISOR: u64 = 300;
const SHARE_BYTES_MIN: u64 = 4 << 20;
const SHARE_BYTES_MAX: u64 = 16 << 20;
/// A longer reply is dropped before its receipt, so that a few large jobs do not displace all other receipts.
const SHORT_REPLY_BYTES_MAX: usize = 256;
/// More requests than this do not fit into the input that a sidecar keeps.
const RECEIPTS_MAX: usize = 1 << 15;
/// A session keeps room for this many receipts after a pipeline.
const IDLE_RECEIPTS_MAX: usize = 64;
/// The approximate size of a session's entry in its map.
const ENTRY_BYTES: usize = 96;
/// How many fences each of their two generations holds.
const FENCES_MAX: usize = 1 << 15;

/// Identifies a request across the attempts to execute it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestName {
    pub session: SessionId,
    /// How often the sidecar has lost a member while this session had unanswered requests.
    pub attempt: u32,
    /// Where the request begins in the session's input.
    pub offset: u64,
    /// The index of this part of the request, if it is split by slot.
    pub part: u32,
    /// How many bytes of input before `offset` may still be offered again.
    pub unanswered_bytes: u64,
    /// Set if an earlier attempt may have executed the request, which it then did after this time.
    pub in_doubt_since: Option<UnixMs>,
    /// Other requests of the session are in flight, so this one needs a receipt even if it changes nothing.
    pub is_pipelined: bool,
    /// The request is an `EXEC` whose watches are lost. Without a receipt it must return null.
    pub has_lost_watch: bool,
}

/// Why a named request can be neither executed nor answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unresolved {
    /// A later attempt of the session has reached this shard.
    Superseded,
    /// The request is older than the horizon.
    Forgotten,
    /// The request was executed, but its receipt has no reply.
    ReplyNotKept,
    /// The request has no receipt, but a later one has. Executing it now could show that one's changes.
    Overtaken,
}

#[derive(Debug, Default)]
pub struct Receipts(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    sessions: Generations<Session>,
    /// The size of the young sessions.
    young_bytes: usize,
    /// When the old sessions were last written.
    aged_at: UnixMs,
    /// The receipts that got long replies, oldest first, and the size of those replies.
    long_replies: VecDeque<LongReply>,
    long_bytes: usize,
    /// The latest attempt of each session that has had more than one. Fences outlive receipts, since a paused member
    /// may send a request long after its sidecar has given it up.
    fences: Generations<u32>,
    horizon: UnixMs,
    /// The later horizons of slots that came from another shard, where their receipts stayed.
    imported: Vec<(SlotRange, UnixMs)>,
}

/// A map by session, which forgets the entries that were not written for a whole generation.
#[derive(Debug, Default)]
struct Generations<T> {
    young: BTreeMap<u128, T>,
    old: BTreeMap<u128, T>,
}

#[derive(Debug, Default)]
struct Session {
    receipts: VecDeque<StoredReceipt>,
    short_reply_bytes: usize,
}

#[derive(Debug)]
struct LongReply {
    session: SessionId,
    offset: u64,
    part: u32,
    bytes: usize,
}

#[derive(Debug)]
struct StoredReceipt {
    attempt: u32,
    offset: u64,
    part: u32,
    reply: Box<[u8]>,
}

impl Receipts {
    /// Stops vouching for the requests that were sent until `now`, because the shard has lost data.
    pub fn forget_until(&self, now: UnixMs) {
        self.lock().raise_horizon(now);
    }

    /// Records that writes to these slots have arrived without their receipts.
    pub(crate) fn record_import(&self, slots: SlotRange, now: UnixMs) {
        let imported = &mut self.lock().imported;
        imported.retain(|(other, _)| overlap(other, &slots) != Some(*other));
        imported.push((slots, now));
    }

    pub(crate) fn clear(&self) {
        *self.lock() = Table::default();
    }

    /// The reply to a request in `slot`, if an earlier attempt has executed it. `None` if it must be executed now. The
    /// answer holds for as long as the caller holds the request's lanes.
    pub(crate) fn find(&self, name: &RequestName, slot: Option<Slot>) -> Result<Option<Box<[u8]>>, Unresolved> {
        let table = self.lock();
        if table.fences.get(name.session).is_some_and(|fence| *fence > name.attempt) {
            return Err(Unresolved::Superseded);
        }
        let Some(since) = name.in_doubt_since else { return Ok(None) };
        let receipts = || table.sessions.get(name.session).into_iter().flat_map(|session| &session.receipts);
        if let Some(receipt) = receipts().find(|it| (it.offset, it.part) == (name.offset, name.part)) {
            return if receipt.reply.is_empty() {
                Err(Unresolved::ReplyNotKept)
            } else {
                Ok(Some(receipt.reply.clone()))
            };
        }
        let imported = table.imported.iter().filter(|(slots, _)| slot.is_none_or(|slot| slots.contains(slot)));
        if since <= imported.fold(table.horizon, |latest, (_, at)| latest.max(*at)) {
            return Err(Unresolved::Forgotten);
        }
        let is_overtaken = receipts().any(|it| it.offset > name.offset && it.attempt < name.attempt);
        if is_overtaken { Err(Unresolved::Overtaken) } else { Ok(None) }
    }

    pub(crate) fn is_superseded(&self, name: &RequestName) -> bool {
        self.lock().fences.get(name.session).is_some_and(|fence| *fence > name.attempt)
    }

    /// `memory_bytes_max` is the engine's memory limit.
    pub(crate) fn apply(&self, change: ReceiptChange<'_>, now: UnixMs, memory_bytes_max: u64) {
        let table = &mut *self.lock();
        match change {
            ReceiptChange::Add(receipt) => {
                table.raise_fence(receipt.session, receipt.attempt);
                table.add(receipt, now);
                table.limit((memory_bytes_max / SHARE_DIVISOR).clamp(SHARE_BYTES_MIN, SHARE_BYTES_MAX) as usize, now);
            }
            ReceiptChange::Fence { session, attempt } => table.raise_fence(session, attempt),
            ReceiptChange::Horizon { slots: SlotRange::ALL, at } => (table.horizon, table.imported) = (at, Vec::new()),
            ReceiptChange::Horizon { slots, at } => table.imported.push((slots, at)),
        }
    }

    pub(crate) fn describe_fences(&self, mut visit: impl FnMut(ReceiptChange<'_>)) {
        self.lock().fences.iter().for_each(|(session, &attempt)| visit(ReceiptChange::Fence { session, attempt }));
    }

    /// Visits the changes that recreate the horizons and the receipts.
    pub(crate) fn describe(&self, mut visit: impl FnMut(ReceiptChange<'_>)) {
        let table = self.lock();
        if table.horizon > UnixMs(0) || !table.imported.is_empty() {
            let horizons = [(SlotRange::ALL, table.horizon)].into_iter().chain(table.imported.iter().copied());
            horizons.for_each(|(slots, at)| visit(ReceiptChange::Horizon { slots, at: at.max(table.horizon) }));
        }
        for (session, Session { receipts, .. }) in table.sessions.iter() {
            for &StoredReceipt { attempt, offset, part, ref reply } in receipts {
                visit(ReceiptChange::Add(Receipt { session, attempt, offset, part, unanswered_bytes: offset, reply }));
            }
        }
    }

    /// Whether a copy that has the data, but not this table, would lack anything.
    pub(crate) fn is_used(&self) -> bool {
        let table = self.lock();
        table.horizon > UnixMs(0) || !table.imported.is_empty() || table.sessions.iter().next().is_some()
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn add(&mut self, receipt: Receipt<'_>, now: UnixMs) {
        let Receipt { session, attempt, offset, part, unanswered_bytes, reply } = receipt;
        if reply.len() > SHORT_REPLY_BYTES_MAX {
            self.long_replies.push_back(LongReply { session, offset, part, bytes: reply.len() });
            self.long_bytes += reply.len();
        }
        let (session, was_young) = self.sessions.touch(session);
        self.young_bytes -= if was_young { session.bytes() } else { 0 };
        let answered = offset.saturating_sub(unanswered_bytes);
        while let Some(dropped) = session.receipts.pop_front_if(|it| it.offset < answered) {
            session.short_reply_bytes -= short_bytes(&dropped.reply);
        }
        let is_overfull = session.receipts.len() >= RECEIPTS_MAX;
        if is_overfull || session.receipts.is_empty() && session.receipts.capacity() > IDLE_RECEIPTS_MAX {
            *session = Session::default();
        }
        session.short_reply_bytes += short_bytes(reply);
        session.receipts.push_back(StoredReceipt { attempt, offset, part, reply: reply.into() });
        self.young_bytes += session.bytes();
        if is_overfull {
            self.raise_horizon(now);
        }
    }

    fn limit(&mut self, share_bytes: usize, now: UnixMs) {
        while let Some(oldest) = self.long_replies.pop_front_if(|_| self.long_bytes > share_bytes) {
            self.long_bytes -= oldest.bytes;
            let mut receipts = self.sessions.get_mut(oldest.session).into_iter().flat_map(|it| &mut it.receipts);
            let is_named = |it: &&mut StoredReceipt| (it.offset, it.part) == (oldest.offset, oldest.part);
            if let Some(receipt) = receipts.find(is_named).filter(|it| it.reply.len() == oldest.bytes) {
                receipt.reply = Box::default();
            }
        }
        if self.young_bytes > share_bytes {
            let written_at = std::mem::replace(&mut self.aged_at, now);
            if !self.sessions.old.is_empty() {
                self.raise_horizon(written_at);
            }
            self.sessions.age();
            self.young_bytes = 0;
        }
    }

    fn raise_fence(&mut self, session: SessionId, attempt: u32) {
        if attempt > 0 {
            let (fence, _) = self.fences.touch(session);
            *fence = attempt.max(*fence);
            if self.fences.young.len() >= FENCES_MAX {
                self.fences.age();
            }
        }
    }

    fn raise_horizon(&mut self, at: UnixMs) {
        self.horizon = self.horizon.max(at);
    }
}

impl Session {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.receipts.capacity() * size_of::<StoredReceipt>() + self.short_reply_bytes
    }
}

fn short_bytes(reply: &[u8]) -> usize {
    if reply.len() > SHORT_REPLY_BYTES_MAX { 0 } else { reply.len() }
}

impl<T: Default> Generations<T> {
    fn get(&self, session: SessionId) -> Option<&T> {
        let key = u128::from_le_bytes(session);
        self.young.get(&key).or_else(|| self.old.get(&key))
    }

    fn get_mut(&mut self, session: SessionId) -> Option<&mut T> {
        let key = u128::from_le_bytes(session);
        self.young.get_mut(&key).or_else(|| self.old.get_mut(&key))
    }

    /// Makes an entry young, and returns it. Also returns whether it was young already.
    fn touch(&mut self, session: SessionId) -> (&mut T, bool) {
        let key = u128::from_le_bytes(session);
        let mut was_young = true;
        let entry = self.young.entry(key).or_insert_with(|| {
            was_young = false;
            self.old.remove(&key).unwrap_or_default()
        });
        (entry, was_young)
    }

    /// Drops the old entries, and makes the young ones old.
    fn age(&mut self) {
        self.old = std::mem::take(&mut self.young);
    }

    fn iter(&self) -> impl Iterator<Item = (SessionId, &T)> {
        self.old.iter().chain(&self.young).map(|(key, entry)| (key.to_le_bytes(), entry))
    }
}
