//! SCAN, HSCAN, SSCAN and ZSCAN.
//!
//! A cursor is a position in hash order. SCAN's cursor consists of the slot's 14 bits followed by the top 39 bits of
//! the hash. The other commands use only those 39 bits. A cursor therefore stays valid however the tables change, and
//! fits in a JavaScript number. Cursor 0 starts and ends a scan.

use ringmaster_ring::{SLOT_COUNT, Slot};

use super::options::{int, is, unsigned};
use super::{CommandError, CommandResult, glob};
use crate::engine::{Ctx, Engine, ExecOutcome, Txn};
use crate::keyspace::{Item, Kind, SCAN_SHIFT, lane_of};
use crate::resp::{ReplyBuf, text_of, write_double};
use crate::slots::LaneSlots;

const PREFIX_BITS: u32 = u64::BITS - SCAN_SHIFT;
const COUNT_DEFAULT: usize = 10;
/// Databases share their tables. A key of the scanned one counts as much as this many keys of the others.
const OWN_KEY_WEIGHT: usize = 128;

pub(crate) fn scan(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    scan_before(txn, args, SLOT_COUNT, reply)
}

/// The slot in which a SCAN cursor continues.
#[must_use]
pub fn slot_of_scan(cursor: &[u8]) -> Option<Slot> {
    u16::try_from(parse_cursor(cursor).ok()? >> PREFIX_BITS).ok().and_then(Slot::new)
}

/// The SCAN cursor at which a slot begins.
#[must_use]
pub fn scan_cursor_of(slot: Slot) -> u64 {
    cursor_at((slot.number(), 0))
}

fn cursor_at((slot, hash): (u16, u64)) -> u64 {
    u64::from(slot) << PREFIX_BITS | hash >> SCAN_SHIFT
}

impl Engine {
    /// Executes `SCAN cursor [MATCH …] [COUNT …] [TYPE …]`. This member holds the slots from the cursor's slot up to
    /// `last`. After that slot, the scan continues on another member.
    pub fn scan_up_to(&self, args: &[&[u8]], last: Slot, ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        self.read_lanes(ctx, reply, |txn, reply| scan_before(txn, args, last.number() + 1, reply))
    }
}

/// Scans the slots before `end`.
fn scan_before(txn: &mut Txn<'_>, args: &[&[u8]], end: u16, reply: &mut ReplyBuf) -> CommandResult {
    let [_, cursor, options @ ..] = args else { return Err(CommandError::Syntax) };
    let cursor = parse_cursor(cursor)?;
    let options = ScanOptions::parse(options, ScanTarget::Keys)?;
    let slot = u16::try_from(cursor >> PREFIX_BITS).ok().and_then(Slot::new);
    let (found, next) = match slot {
        Some(slot) => find_keys(txn, (slot, cursor << SCAN_SHIFT), end, &options)?,
        None => (Vec::new(), None),
    };
    let has_more = txn.db.slot().is_none_or(|only| only.number() >= end);
    let next = next.or_else(|| (has_more && slot.is_some() && end < SLOT_COUNT).then_some((end, 0)));
    let next = next.map_or(0, cursor_at);
    reply.array(2);
    reply.bulk(next.to_string().as_bytes());
    reply.array(found.len());
    found.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

/// The position at which a scan continues: a slot, and a hash within it.
pub(super) type ScanCursor = (u16, u64);
/// A batch of keys, and the cursor for the next batch if the scan is not finished.
pub(super) type ScanPage = (Vec<Box<[u8]>>, Option<ScanCursor>);

/// Scans from the given slot and hash up to the slot `end`, exclusive. Stops after visiting about `options.count` keys.
pub(super) fn find_keys(
    txn: &mut Txn<'_>,
    (mut first, mut from): (Slot, u64),
    mut end: u16,
    options: &ScanOptions<'_>,
) -> Result<ScanPage, CommandError> {
    let db = txn.db;
    let now = txn.now;
    let seed = txn.engine.seed;
    let slots = txn.engine.slots();
    if let Some(only) = db.slot() {
        (first, from) = (first, from).max((only, 0));
        end = end.min(only.number() + 1);
    }
    let mut found = Vec::new();
    let mut remaining = options.count.saturating_mul(OWN_KEY_WEIGHT);
    let mut candidates = txn.candidate_slots()?;
    let mut next = first.number();
    while next < end {
        if remaining == 0 {
            return Ok((found, Some((next, 0))));
        }
        let Some(slot) = candidates.first_from(next).filter(|slot| slot.number() < end) else { break };
        next = slot.number() + 1;
        let number = lane_of(slot);
        let from = if slot == first { from } else { 0 };
        let stopped = txn.visit_lane(number, |lane| {
            let own = slots.own_in(number);
            let Some(entries) = lane.entries(db, slot).filter(|entries| own.contains(slot) && !entries.is_empty())
            else {
                candidates.record_lane(number, lane, db, own);
                return None;
            };
            let begins_with_other = entries.iter().next().is_some_and(|entry| entry.db() != db);
            if begins_with_other && lane.counts_of_db(db, own).keys == 0 {
                candidates.record_lane(number, lane, db, LaneSlots::NONE);
                return None;
            }
            let mut next = Some(from);
            while let Some(from) = next.filter(|_| remaining > 0) {
                next = entries.scan(seed, from, remaining.div_ceil(OWN_KEY_WEIGHT), |entry| {
                    let is_own = entry.db() == db;
                    remaining = remaining.saturating_sub(if is_own { OWN_KEY_WEIGHT } else { 1 });
                    let is_match = is_own
                        && lane.is_live(entry, now)
                        && options.kind.is_none_or(|kind| entry.value().kind() == kind)
                        && options.matches(entry.key());
                    if is_match {
                        found.push(entry.key().into());
                    }
                });
            }
            next
        })?;
        if let Some(hash) = stopped {
            return Ok((found, Some((slot.number(), hash))));
        }
    }
    Ok((found, None))
}

pub(crate) fn hscan(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, cursor, options @ ..] = args else { return Err(CommandError::Syntax) };
    let from = parse_cursor(cursor)? << SCAN_SHIFT;
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let mut found = Vec::new();
    let Some(hash) = txn.hash(&key)? else { return reply_absent(reply) };
    let options = ScanOptions::parse(options, ScanTarget::Fields)?;
    let next = hash.scan(seed, from, options.count, &mut |field, value| {
        if options.matches_item(field) {
            found.push((field, value));
        }
    });
    begin_reply(next, found.len() * if options.no_values { 1 } else { 2 }, reply);
    for (field, value) in found {
        reply.bulk(&field.text());
        if !options.no_values {
            reply.bulk(&value.text());
        }
    }
    Ok(())
}

pub(crate) fn sscan(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, cursor, options @ ..] = args else { return Err(CommandError::Syntax) };
    let from = parse_cursor(cursor)? << SCAN_SHIFT;
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let mut found = Vec::new();
    let Some(set) = txn.set(&key)? else { return reply_absent(reply) };
    let options = ScanOptions::parse(options, ScanTarget::Members)?;
    let next = set.scan(seed, from, options.count, |member| {
        if options.matches_item(member) {
            found.push(member);
        }
    });
    begin_reply(next, found.len(), reply);
    found.iter().for_each(|member| reply.bulk(&member.text()));
    Ok(())
}

pub(crate) fn zscan(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, cursor, options @ ..] = args else { return Err(CommandError::Syntax) };
    let from = parse_cursor(cursor)? << SCAN_SHIFT;
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let mut found = Vec::new();
    let Some(set) = txn.sorted_set(&key)? else { return reply_absent(reply) };
    let options = ScanOptions::parse(options, ScanTarget::ScoredMembers)?;
    let next = set.scan(seed, from, options.count, |(member, score)| {
        if options.matches_item(member) {
            found.push((member, score));
        }
    });
    begin_reply(next, found.len() * if options.no_values { 1 } else { 2 }, reply);
    let mut text = Vec::new();
    for (member, score) in found {
        reply.bulk(&member.text());
        if !options.no_values {
            text.clear();
            write_double(score, &mut text);
            reply.bulk(&text);
        }
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanTarget {
    Keys,
    Fields,
    Members,
    ScoredMembers,
}

pub(super) struct ScanOptions<'a> {
    pattern: Option<&'a [u8]>,
    count: usize,
    kind: Option<Kind>,
    /// NOVALUES or NOSCORES.
    no_values: bool,
}

impl<'a> ScanOptions<'a> {
    pub(super) fn parse(mut rest: &[&'a [u8]], target: ScanTarget) -> Result<Self, CommandError> {
        let mut options = Self { pattern: None, count: COUNT_DEFAULT, kind: None, no_values: false };
        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, value, tail @ ..] if is(word, "MATCH") => {
                    options.pattern = Some(value);
                    tail
                }
                [word, value, tail @ ..] if is(word, "COUNT") => {
                    let count = int(value)?;
                    options.count = usize::try_from(count).ok().filter(|&n| n > 0).ok_or(CommandError::Syntax)?;
                    tail
                }
                [word, value, tail @ ..] if is(word, "TYPE") && target == ScanTarget::Keys => {
                    let kind = Kind::ALL.into_iter().find(|kind| is(value, kind.name()));
                    let unknown = || CommandError::UnknownType(text_of(value));
                    options.kind = Some(kind.ok_or_else(unknown)?);
                    tail
                }
                [word, tail @ ..] if is(word, "NOVALUES") && target == ScanTarget::Fields => {
                    options.no_values = true;
                    tail
                }
                [word, tail @ ..] if is(word, "NOSCORES") && target == ScanTarget::ScoredMembers => {
                    options.no_values = true;
                    tail
                }
                [word, ..] if is(word, "NOVALUES") => {
                    return Err(CommandError::Other("ERR NOVALUES option can only be used in HSCAN"));
                }
                [word, ..] if is(word, "NOSCORES") => {
                    return Err(CommandError::Other("ERR NOSCORES option can only be used in ZSCAN"));
                }
                _ => return Err(CommandError::Syntax),
            }
        }
    }

    fn matches(&self, text: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob::matches(pattern, text))
    }

    fn matches_item(&self, item: Item<'_>) -> bool {
        self.pattern.is_none() || self.matches(&item.text())
    }
}

/// Parses a cursor. A cursor whose highest set bit is bit 53 was issued while the cluster was migrating from another
/// server, and restarts the scan.
fn parse_cursor(arg: &[u8]) -> Result<u64, CommandError> {
    unsigned(arg).map(|cursor| if cursor >> 53 == 1 { 0 } else { cursor }).ok_or(CommandError::InvalidCursor)
}

/// Writes the next cursor, and the header of an array of `count` elements.
fn begin_reply(next: Option<u64>, count: usize, reply: &mut ReplyBuf) {
    reply.array(2);
    reply.bulk(&Item::Int((next.unwrap_or(0) >> SCAN_SHIFT).cast_signed()).text());
    reply.array(count);
}

fn reply_absent(reply: &mut ReplyBuf) -> CommandResult {
    begin_reply(None, 0, reply);
    Ok(())
}
