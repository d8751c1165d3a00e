//! Stream commands for consumer groups and their pending entries.

use super::options::{int, is, reply_help};
use super::stream_limits::{check_delivery, check_pending};
use super::stream_options::{id, id_or_end, interval_end, interval_start};
use super::streams::{ReadRequest, begin_stream, begin_streams, change, reply_entry, reply_entry_with, reply_id};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{EntryId, Group, Key, Pending, Stream, StreamChange};
use crate::resp::{ReplyBuf, text_of};
use crate::table::SubcommandError;
use crate::time::UnixMs;

impl Stream {
    /// Whether some group has yet to read or to acknowledge an entry.
    pub(super) fn is_referenced(&self, id: EntryId) -> bool {
        self.groups().any(|(_, group)| id > group.last_id || group.pending.contains(id))
    }

    /// Whether an entry at or after `from` was deleted. If so, entries cannot be counted from the total number ever
    /// added.
    fn has_tombstone_from(&self, from: EntryId) -> bool {
        self.len() > 0 && self.deleted_max != EntryId::MIN && from <= self.deleted_max
    }

    /// How many entries were ever added up to and including `id`, or `None` if that cannot be determined.
    fn added_up_to(&self, id: EntryId) -> Option<u64> {
        let len = self.len() as u64;
        match self.first_id() {
            _ if self.added == 0 => Some(0),
            None if id <= self.last_id => Some(self.added),
            _ if id != EntryId::MIN && id < self.deleted_max => None,
            _ if id == self.last_id => Some(self.added),
            _ if id > self.last_id => None,
            // No entry after the first one was deleted, so the remaining entries have no gaps.
            Some(first) if self.deleted_max == EntryId::MIN || self.deleted_max < first => match id.cmp(&first) {
                std::cmp::Ordering::Less => Some(self.added - len),
                std::cmp::Ordering::Equal => Some(self.added - len + 1),
                std::cmp::Ordering::Greater => None,
            },
            _ => None,
        }
    }

    /// How many entries a group has not read yet, or `None` if that cannot be determined.
    pub(super) fn lag(&self, group: &Group) -> Option<i64> {
        if self.added == 0 {
            return Some(0);
        }
        let read = match group.read {
            Some(read) if !self.has_tombstone_from(group.last_id) => Some(read),
            _ => self.added_up_to(group.last_id),
        };
        // The lag can be negative, because ENTRIESREAD may exceed the number of entries ever added.
        read.map(|read| self.added.cast_signed().saturating_sub(read.cast_signed()))
    }
}

/// Looks up a stream and its group. Returns a NOGROUP error if either is missing.
pub(super) fn group_of<'t>(
    txn: &'t mut Txn<'_>,
    key: &Key<'_>,
    name: &[u8],
    suffix: &'static str,
) -> Result<(&'t Stream, &'t Group), CommandError> {
    let missing = || {
        let key = text_of(key.bytes);
        let name = text_of(name);
        CommandError::Formatted(format!("NOGROUP No such key '{key}' or consumer group '{name}'{suffix}"))
    };
    let stream = txn.stream(key)?.ok_or_else(missing)?;
    let group = stream.group(name).ok_or_else(missing)?;
    Ok((stream, group))
}

/// Updates a consumer's seen time, and its active time if `is_active`. Creates the consumer if it is new.
pub(super) fn touch_consumer(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    group: &[u8],
    consumer: &[u8],
    is_active: bool,
) -> Result<(), CommandError> {
    let now = txn.clock.0;
    let is_retry = txn.is_retry;
    let known = txn.stream(key)?.and_then(|stream| stream.group(group)?.consumers.get(consumer));
    if is_retry && !is_active && known.is_some() {
        // The consumer's seen time was already updated when it blocked. When one of many blocked consumers is served,
        // the others retry, and those retries should not each write a replication record.
        return Ok(());
    }
    let active_ms = if is_active { Some(now) } else { known.and_then(|consumer| consumer.active_ms) };
    let seen = StreamChange::Consumer { group, consumer, seen_ms: now, active_ms };
    match known {
        Some(_) => change(txn, key, seen),
        None => txn.with_command_name("xgroup-createconsumer", |txn| change(txn, key, seen)),
    }
    Ok(())
}

pub(crate) fn xgroup(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, subcommand, key, name, rest @ ..] = args else {
        reply_help("XGROUP", &XGROUP_HELP, reply);
        return Ok(());
    };
    let is_create = is(subcommand, "CREATE");
    let is_destroy = is(subcommand, "DESTROY");
    let options = match rest {
        [_, options @ ..] => GroupOptions::parse(options, is_create, args)?,
        [] => GroupOptions::default(),
    };
    let key = txn.key(key);
    let stream = txn.stream(&key)?;
    let exists = stream.is_some();
    let last_id = stream.map_or(EntryId::MIN, |stream| stream.last_id);
    let group = stream.and_then(|stream| stream.group(name));
    if !exists && !options.create_stream {
        return Err(CommandError::Other(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
             MKSTREAM option to create an empty stream automatically.",
        ));
    }
    if group.is_none() && !is_create && !is_destroy {
        let key = text_of(key.bytes);
        let name = text_of(name);
        return Err(CommandError::Formatted(format!("NOGROUP No such consumer group '{name}' for key name '{key}'")));
    }
    let has_group = group.is_some();
    let consumer = rest.first().copied().unwrap_or_default();
    let known = group.and_then(|group| group.consumers.get(consumer)).map(|consumer| consumer.pending.len());
    match () {
        () if is_create || is(subcommand, "SETID") => {
            let last_id = match consumer {
                b"$" => last_id,
                text if is_create => id(text, 0)?,
                text => id_or_end(text, 0)?,
            };
            if is_create && has_group {
                return Err(CommandError::Other("BUSYGROUP Consumer Group name already exists"));
            }
            txn.set_command_name(if is_create { "xgroup-create" } else { "xgroup-setid" });
            change(txn, &key, StreamChange::Group { group: name, last_id, read: options.read });
            reply.ok();
        }
        () if is_destroy => {
            if has_group {
                txn.set_command_name("xgroup-destroy");
                change(txn, &key, StreamChange::GroupDelete { group: name });
            }
            reply.integer(i64::from(has_group));
        }
        () if is(subcommand, "CREATECONSUMER") => {
            if known.is_none() {
                touch_consumer(txn, &key, name, consumer, false)?;
            }
            reply.integer(i64::from(known.is_none()));
        }
        () => {
            if known.is_some() {
                txn.set_command_name("xgroup-delconsumer");
                change(txn, &key, StreamChange::ConsumerDelete { group: name, consumer });
            }
            reply.count(known.unwrap_or(0));
        }
    }
    Ok(())
}

#[derive(Debug, Default)]
struct GroupOptions {
    create_stream: bool,
    read: Option<u64>,
}

impl GroupOptions {
    fn parse(mut rest: &[&[u8]], is_create: bool, args: &[&[u8]]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, tail @ ..] if is_create && is(word, "MKSTREAM") => {
                    options.create_stream = true;
                    tail
                }
                [word, number, tail @ ..] if is(word, "ENTRIESREAD") => {
                    options.read = match int(number)? {
                        -1 => None,
                        read => Some(
                            u64::try_from(read)
                                .map_err(|_| CommandError::Other("ERR value for ENTRIESREAD must be positive or -1"))?,
                        ),
                    };
                    tail
                }
                _ => return Err(SubcommandError::arguments(args).into()),
            }
        }
    }
}

const XGROUP_HELP: [&str; 10] = [
    "CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD entries_read]",
    "    Create a new consumer group.",
    "CREATECONSUMER <key> <groupname> <consumer>",
    "    Create a new consumer in the specified group.",
    "DELCONSUMER <key> <groupname> <consumer>",
    "    Remove the specified consumer.",
    "DESTROY <key> <groupname>",
    "    Remove the specified group.",
    "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
    "    Set the current group ID and entries_read counter.",
];

/// Which entries XREADGROUP reads from one stream.
pub(super) enum ReadMode {
    New,
    /// The consumer's pending entries, starting at this ID.
    History(EntryId),
}

pub(crate) fn xreadgroup(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let request = ReadRequest::parse(args, true)?;
    let (group, consumer) = request.group.ok_or(CommandError::Syntax)?;
    let mut modes = Vec::with_capacity(request.keys.len());
    for (key, text) in request.keys.iter().zip(request.ids) {
        let key = txn.key(key);
        txn.count_next_lookup();
        group_of(txn, &key, group, " in XREADGROUP with GROUP option")?;
        modes.push(match *text {
            b">" => ReadMode::New,
            b"$" => {
                return Err(CommandError::Other(
                    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                     consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just \
                     return an empty result set.",
                ));
            }
            b"+" => {
                return Err(CommandError::Other(
                    "ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                     consumer by specifying a proper ID, or use the > ID to get new messages. The + ID would just \
                     return an empty result set.",
                ));
            }
            text => ReadMode::History(id(text, 0)?.next().unwrap_or(EntryId::MAX)),
        });
    }
    check_delivery(txn, request.keys.iter().copied().zip(&modes), (group, consumer), &request)?;
    let now = txn.now.0;
    // Buffer the reply, because the number of streams with entries is known only at the end: a stream may be named
    // twice.
    let mut served = 0;
    let mut streams = ReplyBuf::new(reply.protocol());
    streams.limit(reply.room());
    for (name, mode) in request.keys.iter().zip(modes) {
        let key = txn.key(name);
        txn.count_next_lookup();
        let (stream, found) = group_of(txn, &key, group, "")?;
        let has_new = stream.last_entry_id().is_some_and(|last| last > found.last_id);
        let is_new = matches!(mode, ReadMode::New);
        let claimed = stream.claimable(found, request.claim_idle_ms.filter(|_| is_new), request.count, now);
        // A consumer is active once an entry becomes pending for it.
        touch_consumer(txn, &key, group, consumer, is_new && has_new && !request.noack || !claimed.is_empty())?;
        if is_new && !has_new && claimed.is_empty() {
            continue;
        }
        served += 1;
        begin_stream(name, &mut streams);
        match mode {
            ReadMode::New => deliver(txn, &key, (group, consumer), &request, claimed, &mut streams)?,
            ReadMode::History(from) => {
                redeliver(txn, &key, (group, consumer), from, request.count, &mut streams)?;
            }
        }
    }
    if served == 0 {
        reply.null_array();
        txn.wait = request.wait(args, request.ids.iter().map(|id| id.to_vec()).collect());
        if let Some(idle_ms) = request.claim_idle_ms.filter(|_| txn.wait.is_some()) {
            request.keys.iter().try_for_each(|key| wake_when_idle(txn, &txn.key(key), group, idle_ms))?;
        }
    } else {
        begin_streams(served, reply);
        reply.raw(streams.as_bytes());
    }
    Ok(())
}

/// Schedules a retry of the blocked readers, because a pending entry becomes claimable without any write that would
/// wake them.
fn wake_when_idle(txn: &mut Txn<'_>, key: &Key<'_>, group: &[u8], idle_ms: u64) -> CommandResult {
    let now = txn.now.0;
    let pending = group_of(txn, key, group, "")?.1.pending.iter();
    let next = pending.map(|(_, pending)| pending.delivered_ms.saturating_add(idle_ms)).filter(|at| *at > now).min();
    // Schedule a retry even if nothing is pending now, because XCLAIM may add a pending entry later.
    txn.retry_waiters_at(key, UnixMs(next.unwrap_or(u64::MAX)));
    Ok(())
}

/// Delivers the entries that the consumer claims, followed by entries that its group has not read yet.
fn deliver(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    (name, consumer): (&[u8], &[u8]),
    request: &ReadRequest<'_, '_>,
    claimed: Vec<(EntryId, Pending)>,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let now = txn.now.0;
    let (stream, group) = group_of(txn, key, name, "")?;
    let from = group.last_id.next();
    let new_max = request.count - claimed.len();
    let new_entries = || from.into_iter().flat_map(move |from| stream.range(from, EntryId::MAX)).take(new_max);
    let new_count = new_entries().count();
    let mut last_id = group.last_id;
    let mut read = group.read;
    reply.array(claimed.len() + new_count);
    for (id, pending) in &claimed {
        let numbers = [now.saturating_sub(pending.delivered_ms), pending.deliveries];
        stream.get(*id).into_iter().for_each(|fields| reply_entry_with(*id, fields, &numbers, reply));
    }
    let mut pending_ids = Vec::with_capacity(if request.noack { 0 } else { new_count });
    let first_id = stream.first_id();
    for (id, fields) in new_entries() {
        read = match read {
            // The group's read count can be incremented only if its last ID is not before the first entry, and no later
            // entry was deleted.
            Some(read) if first_id <= Some(last_id) && !stream.has_tombstone_from(last_id) => Some(read + 1),
            _ if stream.added > 0 => stream.added_up_to(id),
            read => read,
        };
        last_id = id;
        if !request.noack {
            pending_ids.push(id);
        }
        reply_entry_with(id, fields, if request.claim_idle_ms.is_some() { &[0, 0] } else { &[] }, reply);
    }
    for (id, pending) in claimed {
        let deliveries = pending.deliveries.saturating_add(1);
        change(txn, key, StreamChange::Pending { group: name, consumer, id, delivered_ms: now, deliveries });
    }
    change(txn, key, StreamChange::Group { group: name, last_id, read });
    for id in pending_ids {
        change(txn, key, StreamChange::Pending { group: name, consumer, id, delivered_ms: now, deliveries: 1 });
    }
    Ok(())
}

/// Redelivers the consumer's unacknowledged entries. For an entry that has since been deleted, only the ID is returned.
fn redeliver(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    (name, consumer): (&[u8], &[u8]),
    from: EntryId,
    count: usize,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let now = txn.now.0;
    let (stream, group) = group_of(txn, key, name, "")?;
    let pending = group.consumers.get(consumer).map(|consumer| &consumer.pending);
    let ids: Vec<EntryId> = pending
        .into_iter()
        .flat_map(|pending| pending.range(from, EntryId::MAX))
        .take(count)
        .map(|(id, _)| id)
        .collect();
    reply.array(ids.len());
    let mut redelivered = Vec::with_capacity(ids.len());
    for id in ids {
        match stream.get(id) {
            Some(fields) => {
                reply_entry(id, fields, reply);
                redelivered.push((id, group.pending.get(id).map_or(1, |pending| pending.deliveries + 1)));
            }
            None => {
                reply.array(2);
                reply_id(id, reply);
                reply.null_array();
            }
        }
    }
    for (id, deliveries) in redelivered {
        change(txn, key, StreamChange::Pending { group: name, consumer, id, delivered_ms: now, deliveries });
    }
    Ok(())
}

pub(crate) fn xack(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, name, ids @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    txn.count_next_lookup();
    if txn.stream(&key)?.and_then(|stream| stream.group(name)).is_none() {
        reply.integer(0);
        return Ok(());
    }
    let ids: Vec<EntryId> = ids.iter().map(|text| id(text, 0)).collect::<Result<_, _>>()?;
    check_pending(txn, ids.len(), (name, b""))?;
    let mut acknowledged = 0;
    for id in ids {
        let group = txn.stream(&key)?.and_then(|stream| stream.group(name));
        if group.is_some_and(|group| group.pending.contains(id)) {
            change(txn, &key, StreamChange::PendingDelete { group: name, id });
            acknowledged += 1;
        }
    }
    reply.integer(acknowledged);
    Ok(())
}

pub(crate) fn xpending(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, name, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let (idle, rest) = match rest {
        [] => (0, None),
        // Arguments after the consumer are ignored, as in Valkey.
        _ if !(3..=6).contains(&rest.len()) => return Err(CommandError::Syntax),
        [word, idle, tail @ ..] if is(word, "IDLE") => (int(idle)?, Some(tail)),
        _ => (0, Some(rest)),
    };
    let listing = match rest {
        None => None,
        Some([from, to, count, consumer @ ..]) => {
            let count = usize::try_from(int(count)?).unwrap_or(0);
            let from = interval_start(from)?;
            let to = interval_end(to)?;
            Some((u64::try_from(idle).unwrap_or(0), from, to, count, consumer.first()))
        }
        Some(_) => return Err(CommandError::Syntax),
    };
    let key = txn.key(key);
    let now = txn.now.0;
    let (_, group) = group_of(txn, &key, name, "")?;
    let Some((idle_ms_min, from, to, count, consumer)) = listing else {
        reply_pending_summary(group, reply);
        return Ok(());
    };
    let is_idle = |(_, pending): &(EntryId, &Pending)| pending.is_idle_for(idle_ms_min, now);
    let found: Vec<_> = match consumer {
        None => group.pending.range(from, to).filter(is_idle).take(count).collect(),
        Some(name) => {
            let owned = group.consumers.get(*name).into_iter().flat_map(|consumer| consumer.pending.range(from, to));
            owned.filter_map(|(id, _)| Some((id, group.pending.get(id)?))).filter(is_idle).take(count).collect()
        }
    };
    reply.array(found.len());
    for (id, pending) in found {
        reply.array(4);
        reply_id(id, reply);
        reply.bulk(pending.owner().unwrap_or_default());
        let idle_ms = i64::try_from(now.saturating_sub(pending.delivered_ms)).unwrap_or(i64::MAX);
        reply.integer(if pending.owner().is_some() { idle_ms } else { -1 });
        reply.integer(i64::try_from(pending.deliveries).unwrap_or(i64::MAX));
    }
    Ok(())
}

fn reply_pending_summary(group: &Group, reply: &mut ReplyBuf) {
    reply.array(4);
    reply.count(group.pending.len());
    let (Some((first, _)), Some((last, _))) = (group.pending.first(), group.pending.last()) else {
        reply.null();
        reply.null();
        return reply.null_array();
    };
    reply_id(first, reply);
    reply_id(last, reply);
    let busy: Vec<_> = group.visible_consumers().filter(|(_, consumer)| !consumer.pending.is_empty()).collect();
    reply.array(busy.len());
    for (name, consumer) in busy {
        reply.array(2);
        reply.bulk(name);
        reply.bulk(consumer.pending.len().to_string().as_bytes());
    }
}
