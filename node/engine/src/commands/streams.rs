//! Stream commands for entries. Consumer groups are in `stream_groups`, and XINFO is in `stream_info`.
//!
//! If XREAD or XREADGROUP finds no entries, it replies with null. With BLOCK, it also sets `Txn::wait`.

use std::time::Duration;

use super::options::{int, is};
use super::stream_deletion::trim;
use super::stream_limits::check_references;
use super::stream_options::{AddOrTrim, id, interval_end, interval_start};
use super::{CommandError, CommandResult};
use crate::engine::{Txn, WaitSpec};
use crate::invariant::OrBug;
use crate::keyspace::{Entry, EntryId, Fields, Key, Kind, Stream, StreamChange, ValueRef};
use crate::record::{Change, write_bytes};
use crate::resp::{ReplyBuf, write_int};

pub(crate) fn xadd(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let options = AddOrTrim::parse(rest, true)?;
    if options.rest.is_empty() || !options.rest.len().is_multiple_of(2) {
        return Err(CommandError::Arity("xadd"));
    }
    if options.id == super::stream_options::NewId::Given(EntryId::MIN) {
        return Err(CommandError::Other("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let key = txn.key(key);
    let now_ms = txn.now.0;
    let stream = txn.stream(&key)?;
    if stream.is_none() && !options.create_stream {
        reply.null();
        return Ok(());
    }
    let last = stream.map_or(EntryId::MIN, |stream| stream.last_id);
    if last == EntryId::MAX {
        return Err(CommandError::Other("ERR The stream has exhausted the last possible ID, unable to add more items"));
    }
    let id = options.id.resolve(last, now_ms).ok_or(CommandError::Other(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    ))?;
    check_references(txn, &key, options.trim.map(|by| by.references).unwrap_or_default())?;
    let mut fields = Vec::with_capacity(options.rest.iter().map(|word| word.len() + 2).sum());
    options.rest.iter().for_each(|word| write_bytes(word, &mut fields));
    change(txn, &key, StreamChange::Add { id, fields: &fields });
    if let Some(by) = options.trim {
        trim(txn, &key, &by)?;
    }
    reply_id(id, reply);
    Ok(())
}

pub(crate) fn xtrim(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let options = AddOrTrim::parse(rest, false)?;
    let key = txn.key(key);
    let by = options.trim.ok_or(CommandError::Syntax)?;
    check_references(txn, &key, by.references)?;
    reply.count(trim(txn, &key, &by)?);
    Ok(())
}

pub(crate) fn xlen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply.count(txn.stream(&key)?.map_or(0, |stream| stream.len()));
    Ok(())
}

pub(crate) fn xdel(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, ids @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    if txn.stream(&key)?.is_none() {
        reply.integer(0);
        return Ok(());
    }
    let ids: Vec<EntryId> = ids.iter().map(|text| id(text, 0)).collect::<Result<_, _>>()?;
    let mut deleted = 0;
    for id in ids {
        if txn.stream(&key)?.is_some_and(|stream| stream.contains(id)) {
            change(txn, &key, StreamChange::Delete { id });
            deleted += 1;
        }
    }
    reply.integer(deleted);
    Ok(())
}

pub(crate) fn xsetid(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, last, options @ ..] = args else { return Err(CommandError::Syntax) };
    let last_id = id(last, 0)?;
    let mut added = None;
    let mut deleted_max = None;
    let mut rest = options;
    loop {
        rest = match rest {
            [] => break,
            [word, value, tail @ ..] if is(word, "ENTRIESADDED") => {
                let negative = |_| CommandError::Other("ERR entries_added must be positive");
                added = Some(u64::try_from(int(value)?).map_err(negative)?);
                tail
            }
            [word, value, tail @ ..] if is(word, "MAXDELETEDID") => {
                let deleted = id(value, 0)?;
                if last_id < deleted {
                    return Err(CommandError::Other(
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                    ));
                }
                deleted_max = Some(deleted);
                tail
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let key = txn.key(key);
    let is_replayed = txn.is_replayed();
    let stream = txn.stream(&key)?.ok_or(CommandError::NoSuchKey)?;
    // Redis 7.0 lacks this check and replicates such a command, so accept the command when it comes from the server
    // that the cluster is migrating from.
    if last_id < stream.deleted_max && !is_replayed {
        return Err(CommandError::Other("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"));
    }
    if stream.last_entry_id().is_some_and(|entry| last_id < entry) {
        return Err(CommandError::Other("ERR The ID specified in XSETID is smaller than the target stream top item"));
    }
    if added.is_some_and(|added| stream.len() as u64 > added) {
        return Err(CommandError::Other(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        ));
    }
    let added = added.unwrap_or(stream.added);
    let old_deleted_max = stream.deleted_max;
    let deleted_max = deleted_max.filter(|deleted| *deleted != EntryId::MIN).unwrap_or(old_deleted_max);
    change(txn, &key, StreamChange::Meta { last_id, added, deleted_max });
    reply.ok();
    Ok(())
}

pub(crate) fn xrange(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    range(txn, args, false, reply)
}

pub(crate) fn xrevrange(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    range(txn, args, true, reply)
}

fn range(txn: &mut Txn<'_>, args: &[&[u8]], reverse: bool, reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, first, last, options @ ..] = args else { return Err(CommandError::Syntax) };
    let (from, to) = if reverse { (last, first) } else { (first, last) };
    let from = interval_start(from)?;
    let to = interval_end(to)?;
    let mut count = usize::MAX;
    let mut rest = options;
    loop {
        rest = match rest {
            [] => break,
            [word, number, tail @ ..] if is(word, "COUNT") => {
                count = usize::try_from(int(number)?).unwrap_or(0);
                tail
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let key = txn.key(key);
    let Some(stream) = txn.stream(&key)? else {
        reply.array(0);
        return Ok(());
    };
    if count == 0 {
        reply.null_array();
        return Ok(());
    }
    if reverse {
        reply_entries(|| stream.range(from, to).rev().take(count), reply);
    } else {
        reply_entries(|| stream.range(from, to).take(count), reply);
    }
    Ok(())
}

/// The parsed arguments of XREAD or XREADGROUP.
#[derive(Debug)]
pub(super) struct ReadRequest<'a, 'b> {
    pub(super) count: usize,
    /// BLOCK: `None` does not block, and `Some(None)` blocks without a timeout.
    block: Option<Option<Duration>>,
    /// Group and consumer.
    pub(super) group: Option<(&'a [u8], &'a [u8])>,
    pub(super) noack: bool,
    /// CLAIM: pending entries that have been idle this long are delivered before new ones.
    pub(super) claim_idle_ms: Option<u64>,
    pub(super) keys: &'b [&'a [u8]],
    /// One ID per key.
    pub(super) ids: &'b [&'a [u8]],
}

impl<'a, 'b> ReadRequest<'a, 'b> {
    pub(super) fn parse(args: &'b [&'a [u8]], is_xreadgroup: bool) -> Result<Self, CommandError> {
        let mut count = usize::MAX;
        let mut block = None;
        let mut group = None;
        let mut noack = false;
        let mut rest = args.get(1..).unwrap_or_default();
        let mut claim_idle_ms = None;
        let streams = loop {
            rest = match rest {
                [word, ms, tail @ ..] if is(word, "BLOCK") => {
                    let invalid = CommandError::Other("ERR timeout is not an integer or out of range");
                    let Ok(ms) = u64::try_from(int(ms).map_err(|_| invalid)?) else {
                        return Err(CommandError::Other("ERR timeout is negative"));
                    };
                    block = Some((ms > 0).then(|| Duration::from_millis(ms)));
                    tail
                }
                [word, number, tail @ ..] if is(word, "COUNT") => {
                    count = usize::try_from(int(number)?).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
                    tail
                }
                [word, tail @ ..] if is(word, "STREAMS") && !tail.is_empty() => break tail,
                [word, group_name, consumer, tail @ ..] if is(word, "GROUP") => {
                    if !is_xreadgroup {
                        return Err(CommandError::Other(
                            "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
                        ));
                    }
                    group = Some((*group_name, *consumer));
                    tail
                }
                [word, ms, tail @ ..] if is(word, "CLAIM") => {
                    if !is_xreadgroup {
                        return Err(CommandError::Other(
                            "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
                        ));
                    }
                    let invalid = |_| CommandError::Other("ERR min-idle-time is not an integer or out of range");
                    let negative = |_| CommandError::Other("ERR min-idle-time must be a positive integer");
                    claim_idle_ms = Some(u64::try_from(int(ms).map_err(invalid)?).map_err(negative)?);
                    tail
                }
                [word, tail @ ..] if is(word, "NOACK") => {
                    if !is_xreadgroup {
                        return Err(CommandError::Other(
                            "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
                        ));
                    }
                    noack = true;
                    tail
                }
                _ => return Err(CommandError::Syntax),
            };
        };
        if !streams.len().is_multiple_of(2) {
            return Err(CommandError::Other(if is_xreadgroup {
                "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified."
            } else {
                "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified."
            }));
        }
        if is_xreadgroup && group.is_none() {
            return Err(CommandError::Other("ERR Missing GROUP option for XREADGROUP"));
        }
        let (keys, ids) = streams.split_at_checked(streams.len() / 2).ok_or(CommandError::Syntax)?;
        Ok(Self { count, block, group, noack, claim_idle_ms, keys, ids })
    }

    /// Returns what the request waits for, or `None` without BLOCK. `ids` replace the request's IDs when it is retried.
    pub(super) fn wait(&self, args: &[&[u8]], ids: Vec<Vec<u8>>) -> Option<WaitSpec> {
        let end = args.len() - self.ids.len();
        let before = args.get(..end).or_bug().iter().map(|arg| arg.to_vec());
        Some(WaitSpec {
            kind: Kind::Stream,
            keys: end - self.keys.len()..end,
            timeout: self.block?,
            retry_args: Some(before.chain(ids).collect()),
        })
    }
}

pub(crate) fn xread(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let request = ReadRequest::parse(args, false)?;
    let mut from = Vec::with_capacity(request.keys.len());
    // The IDs for a retry after blocking, with `$` replaced by the stream's current last ID.
    let mut ids: Vec<Vec<u8>> = Vec::new();
    for (key, text) in request.keys.iter().zip(request.ids) {
        let key = txn.key(key);
        txn.count_next_lookup();
        let stream = txn.stream(&key)?;
        let start = match *text {
            b"$" => {
                let last = stream.map_or(EntryId::MIN, |stream| stream.last_id);
                ids.push(last.to_string().into());
                last.next()
            }
            // `+` starts at the last existing entry.
            b"+" => Some(stream.and_then(|stream| stream.last_entry_id()).unwrap_or(EntryId::MIN)),
            b">" => {
                return Err(CommandError::Other(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            text => id(text, 0)?.next(),
        };
        if *text != b"$" {
            ids.push(text.to_vec());
        }
        let last_entry = stream.and_then(|stream| stream.last_entry_id());
        from.push(start.filter(|start| last_entry.is_some_and(|last| last >= *start)));
    }
    // Valkey counts two lookups per stream: one to resolve its ID, and one to read its entries.
    for key in request.keys {
        txn.count_lookup(key);
    }
    let served = from.iter().flatten().count();
    if served == 0 {
        reply.null_array();
        txn.wait = request.wait(args, ids);
        return Ok(());
    }
    begin_streams(served, reply);
    for (name, from) in request.keys.iter().zip(from) {
        let Some(from) = from else { continue };
        let key = txn.key(name);
        let stream = txn.stream(&key)?;
        begin_stream(name, reply);
        match stream {
            Some(stream) => reply_entries(|| stream.range(from, EntryId::MAX).take(request.count), reply),
            None => reply.array(0),
        }
    }
    Ok(())
}

/// Begins the reply of XREAD: a map from streams to entries in RESP3, pairs in RESP2.
pub(super) fn begin_streams(count: usize, reply: &mut ReplyBuf) {
    match reply.protocol() {
        crate::resp::Protocol::Resp2 => reply.array(count),
        crate::resp::Protocol::Resp3 => reply.map(count),
    }
}

/// Begins one stream's part of the XREAD reply. Its entries follow as an array.
pub(super) fn begin_stream(name: &[u8], reply: &mut ReplyBuf) {
    if reply.protocol() == crate::resp::Protocol::Resp2 {
        reply.array(2);
    }
    reply.bulk(name);
}

pub(super) fn reply_id(id: EntryId, reply: &mut ReplyBuf) {
    match (i64::try_from(id.ms), i64::try_from(id.seq)) {
        (Ok(ms), Ok(seq)) => reply.bulk_of([write_int(ms, &mut [0; 20]), b"-", write_int(seq, &mut [0; 20])]),
        _ => reply.bulk(id.to_string().as_bytes()),
    }
}

/// Replies with an array of entries. They are counted in a pass of their own: a vector of them could take ten times the
/// stream's memory, and the reply's limit would not apply to it.
pub(super) fn reply_entries<'a, I>(entries: impl Fn() -> I, reply: &mut ReplyBuf)
where
    I: Iterator<Item = (EntryId, Fields<'a>)>,
{
    reply.array(entries().count());
    entries().for_each(|(id, fields)| reply_entry(id, fields, reply));
}

pub(super) fn reply_entry(id: EntryId, fields: Fields<'_>, reply: &mut ReplyBuf) {
    reply_entry_with(id, fields, &[], reply);
}

/// Replies with an entry followed by `numbers`. With CLAIM, XREADGROUP adds two: the idle time and the previous
/// delivery count.
pub(super) fn reply_entry_with(id: EntryId, fields: Fields<'_>, numbers: &[u64], reply: &mut ReplyBuf) {
    reply.array(2 + numbers.len());
    reply_id(id, reply);
    reply.array(fields.clone().count());
    fields.for_each(|word| word.with_text(|text| reply.bulk(text)));
    numbers.iter().for_each(|number| reply.integer(i64::try_from(*number).unwrap_or(i64::MAX)));
}

pub(super) fn change(txn: &mut Txn<'_>, key: &Key<'_>, change: StreamChange<'_>) {
    txn.apply(key, &Change::Stream(change));
}

impl Txn<'_> {
    pub(crate) fn stream(&mut self, key: &Key<'_>) -> Result<Option<&Stream>, CommandError> {
        match self.entry(key).map(Entry::value) {
            None => Ok(None),
            Some(ValueRef::Stream(stream)) => Ok(Some(stream)),
            Some(_) => Err(CommandError::WrongType),
        }
    }
}
