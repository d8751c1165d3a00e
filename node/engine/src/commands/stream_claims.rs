//! Stream commands that change the owner of pending entries. XNACK releases entries, and XCLAIM and XAUTOCLAIM claim
//! them.

use std::sync::Arc;

use super::options::{int, is};
use super::stream_groups::{group_of, touch_consumer};
use super::stream_limits::check_pending;
use super::stream_options::{id, interval_start, split_ids};
use super::streams::{change, reply_entry, reply_id};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{Consumer, EntryId, Group, Key, NO_OWNER, Pending, Stream, StreamChange};
use crate::resp::{ReplyBuf, text_of};

/// The delivery count that marks an entry as permanently failed.
const FATAL_DELIVERIES: u64 = i64::MAX.cast_unsigned();

impl Pending {
    /// The name of the consumer that owns the entry, or `None` if XNACK released it.
    pub(super) fn owner(&self) -> Option<&[u8]> {
        Some(&*self.consumer).filter(|name| *name != NO_OWNER)
    }

    pub(super) fn is_idle_for(&self, idle_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.delivered_ms) >= idle_ms || self.owner().is_none()
    }
}

impl Group {
    pub(super) fn visible_consumers(&self) -> impl Iterator<Item = (&Arc<[u8]>, &Consumer)> {
        self.consumers.iter().filter(|(name, _)| ***name != *NO_OWNER).map(|(name, consumer)| (name, &**consumer))
    }
}

impl Stream {
    /// The entries that XREADGROUP takes over with `CLAIM idle_ms`, longest idle first.
    pub(super) fn claimable(
        &self,
        group: &Group,
        idle_ms: Option<u64>,
        count: usize,
        now_ms: u64,
    ) -> Vec<(EntryId, Pending)> {
        let Some(idle_ms) = idle_ms else { return Vec::new() };
        let idle = group.pending.iter().filter(|(_, pending)| pending.is_idle_for(idle_ms, now_ms));
        let mut idle: Vec<_> = idle.collect();
        idle.sort_by_key(|(_, pending)| pending.delivered_ms);
        let present = idle.into_iter().filter(|(id, _)| self.contains(*id));
        present.take(count).map(|(id, pending)| (id, pending.clone())).collect()
    }
}

pub(crate) fn xnack(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, name, mode, options @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    group_of(txn, &key, name, "")?;
    let recount: fn(u64) -> u64 = match () {
        () if is(mode, "SILENT") => |deliveries| deliveries.saturating_sub(1),
        () if is(mode, "FAIL") => |deliveries| deliveries,
        () if is(mode, "FATAL") => |_| FATAL_DELIVERIES,
        () => return Err(CommandError::Other("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let options = ReleaseOptions::parse(options)?;
    let consumer = NO_OWNER;
    check_pending(txn, options.ids.len(), (name, consumer))?;
    let mut released = 0;
    for id in options.ids {
        let (stream, group) = group_of(txn, &key, name, "")?;
        let deliveries = match group.pending.get(id) {
            Some(pending) => pending.deliveries,
            None if options.force && stream.contains(id) => 0,
            None => continue,
        };
        if !group.consumers.contains_key(consumer) {
            change(txn, &key, StreamChange::Consumer { group: name, consumer, seen_ms: 0, active_ms: None });
        }
        let deliveries = options.deliveries.unwrap_or_else(|| recount(deliveries));
        change(txn, &key, StreamChange::Pending { group: name, consumer, id, delivered_ms: 0, deliveries });
        released += 1;
    }
    reply.integer(released);
    Ok(())
}

#[derive(Debug, Default)]
struct ReleaseOptions {
    ids: Vec<EntryId>,
    deliveries: Option<u64>,
    force: bool,
}

impl ReleaseOptions {
    fn parse(mut rest: &[&[u8]]) -> Result<Self, CommandError> {
        const BAD_COUNT: &str = "ERR numids must be a positive integer";
        const TOO_FEW: &str = "ERR number of IDs doesn't match numids";
        let mut options = Self::default();
        loop {
            rest = match rest {
                [] if options.ids.is_empty() => {
                    return Err(CommandError::Other("ERR syntax error, expected IDS keyword"));
                }
                [] => return Ok(options),
                [word, count, tail @ ..] if is(word, "IDS") => {
                    let (ids, tail) = split_ids(count, tail, BAD_COUNT, TOO_FEW)?;
                    options.ids = ids.iter().map(|text| id(text, 0)).collect::<Result<_, _>>()?;
                    tail
                }
                [word, count, tail @ ..] if is(word, "RETRYCOUNT") => {
                    let negative = |_| CommandError::Other("ERR Invalid RETRYCOUNT value, must be >= 0");
                    options.deliveries = Some(u64::try_from(int(count)?).map_err(negative)?);
                    tail
                }
                [word, tail @ ..] if is(word, "FORCE") => {
                    options.force = true;
                    tail
                }
                [word, ..] => {
                    return Err(CommandError::Formatted(format!("ERR Unrecognized XNACK option '{}'", text_of(word))));
                }
            }
        }
    }
}

/// The options of XCLAIM.
#[derive(Debug)]
struct ClaimOptions {
    delivered_ms: u64,
    deliveries: Option<u64>,
    force: bool,
    only_ids: bool,
    last_id: EntryId,
}

impl ClaimOptions {
    fn parse(mut rest: &[&[u8]], now: u64) -> Result<Self, CommandError> {
        let mut options =
            Self { delivered_ms: now, deliveries: None, force: false, only_ids: false, last_id: EntryId::MIN };
        let number = |text: &[u8], name: &str| {
            int(text).map_err(|_| CommandError::Formatted(format!("ERR Invalid {name} option argument for XCLAIM")))
        };
        // A time in the future or before 1970 is treated as now.
        let past = |ms: i64| u64::try_from(ms).ok().filter(|ms| *ms <= now).unwrap_or(now);
        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, tail @ ..] if is(word, "FORCE") => {
                    options.force = true;
                    tail
                }
                [word, tail @ ..] if is(word, "JUSTID") => {
                    options.only_ids = true;
                    tail
                }
                [word, ms, tail @ ..] if is(word, "IDLE") => {
                    let now = i64::try_from(now).unwrap_or(i64::MAX);
                    options.delivered_ms = past(now.saturating_sub(number(ms, "IDLE")?));
                    tail
                }
                [word, ms, tail @ ..] if is(word, "TIME") => {
                    options.delivered_ms = past(number(ms, "TIME")?);
                    tail
                }
                [word, count, tail @ ..] if is(word, "RETRYCOUNT") => {
                    options.deliveries = u64::try_from(number(count, "RETRYCOUNT")?).ok();
                    tail
                }
                [word, text, tail @ ..] if is(word, "LASTID") => {
                    options.last_id = id(text, 0)?;
                    tail
                }
                [word, ..] => {
                    let word = text_of(word);
                    return Err(CommandError::Formatted(format!("ERR Unrecognized XCLAIM option '{word}'")));
                }
            }
        }
    }
}

pub(crate) fn xclaim(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, name, consumer, idle, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let now = txn.clock.0;
    txn.count_next_lookup();
    group_of(txn, &key, name, "")?;
    let invalid = CommandError::Other("ERR Invalid min-idle-time argument for XCLAIM");
    let idle_ms_min = u64::try_from(int(idle).map_err(|_| invalid)?).unwrap_or(0);
    let is_id = |text: &&&[u8]| id(text, 0).is_ok();
    let (ids, options) = rest.split_at_checked(rest.iter().take_while(is_id).count()).ok_or(CommandError::Syntax)?;
    let ids: Vec<EntryId> = ids.iter().map(|text| id(text, 0)).collect::<Result<_, _>>()?;
    let options = ClaimOptions::parse(options, now)?;
    check_pending(txn, ids.len(), (name, consumer))?;
    let (_, group) = group_of(txn, &key, name, "")?;
    if options.last_id > group.last_id {
        let read = group.read;
        change(txn, &key, StreamChange::Group { group: name, last_id: options.last_id, read });
    }
    touch_consumer(txn, &key, name, consumer, false)?;
    let mut claimed = Vec::new();
    for id in ids {
        let (stream, group) = group_of(txn, &key, name, "")?;
        let pending = group.pending.get(id);
        if !stream.contains(id) {
            if pending.is_some() {
                change(txn, &key, StreamChange::PendingDelete { group: name, id });
            }
            continue;
        }
        let deliveries = match pending {
            // As in Valkey, making the entry pending counts as a delivery.
            None if options.force => 1,
            None => continue,
            Some(pending) if !pending.is_idle_for(idle_ms_min, now) => continue,
            Some(pending) => pending.deliveries,
        };
        let deliveries = options.deliveries.unwrap_or(deliveries + u64::from(!options.only_ids));
        let delivered_ms = options.delivered_ms;
        change(txn, &key, StreamChange::Pending { group: name, consumer, id, delivered_ms, deliveries });
        claimed.push(id);
    }
    if !claimed.is_empty() {
        touch_consumer(txn, &key, name, consumer, true)?;
    }
    reply_claimed(txn, &key, &claimed, options.only_ids, reply)
}

fn reply_claimed(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    ids: &[EntryId],
    only_ids: bool,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let stream = txn.stream(key)?;
    reply.array(ids.len());
    for &id in ids {
        match stream.filter(|_| !only_ids).and_then(|stream| stream.get(id)) {
            Some(fields) => reply_entry(id, fields, reply),
            None => reply_id(id, reply),
        }
    }
    Ok(())
}

/// XAUTOCLAIM scans at most this many pending entries per entry that COUNT allows it to claim.
const ATTEMPTS_PER_CLAIM: usize = 10;
const AUTOCLAIM_COUNT_DEFAULT: usize = 100;

pub(crate) fn xautoclaim(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, name, consumer, idle, start, options @ ..] = args else { return Err(CommandError::Syntax) };
    let invalid = CommandError::Other("ERR Invalid min-idle-time argument for XAUTOCLAIM");
    let idle_ms_min = u64::try_from(int(idle).map_err(|_| invalid)?).unwrap_or(0);
    let start = interval_start(start)?;
    let mut count = AUTOCLAIM_COUNT_DEFAULT;
    let mut only_ids = false;
    let mut rest = options;
    loop {
        rest = match rest {
            [] => break,
            [word, number, tail @ ..] if is(word, "COUNT") => {
                let invalid = || CommandError::Other("ERR COUNT must be > 0");
                let number = int(number).ok().and_then(|number| usize::try_from(number).ok());
                count = number.filter(|count| (1..=usize::MAX >> 5).contains(count)).ok_or_else(invalid)?;
                tail
            }
            [word, tail @ ..] if is(word, "JUSTID") => {
                only_ids = true;
                tail
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let key = txn.key(key);
    let now = txn.now.0;
    txn.count_next_lookup();
    let pending_count = group_of(txn, &key, name, "")?.1.pending.len();
    check_pending(txn, count.min(pending_count), (name, consumer))?;
    touch_consumer(txn, &key, name, consumer, false)?;
    let (stream, group) = group_of(txn, &key, name, "")?;
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    let mut attempts = count.saturating_mul(ATTEMPTS_PER_CLAIM);
    let mut next = EntryId::MIN;
    for (id, pending) in group.pending.range(start, EntryId::MAX) {
        if attempts == 0 || claimed.len() + deleted.len() == count {
            next = id;
            break;
        }
        attempts -= 1;
        if !stream.contains(id) {
            deleted.push(id);
        } else if pending.is_idle_for(idle_ms_min, now) {
            claimed.push((id, pending.deliveries + u64::from(!only_ids)));
        }
    }
    for &id in &deleted {
        change(txn, &key, StreamChange::PendingDelete { group: name, id });
    }
    for &(id, deliveries) in &claimed {
        change(txn, &key, StreamChange::Pending { group: name, consumer, id, delivered_ms: now, deliveries });
    }
    if !claimed.is_empty() {
        touch_consumer(txn, &key, name, consumer, true)?;
    }
    reply.array(3);
    reply_id(next, reply);
    let claimed: Vec<EntryId> = claimed.into_iter().map(|(id, _)| id).collect();
    reply_claimed(txn, &key, &claimed, only_ids, reply)?;
    reply.array(deleted.len());
    deleted.into_iter().for_each(|id| reply_id(id, reply));
    Ok(())
}
