//! XINFO, which reports on streams, their groups and their consumers.

use super::options::{int, is, reply_help};
use super::streams::{reply_entries, reply_entry, reply_id};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{Consumer, EntryId, Group, Pending, Stream};
use crate::resp::{ReplyBuf, text_of};
use crate::table::SubcommandError;

/// Redis tools expect the size of a radix tree. XINFO reports the size that a tree with this many entries per leaf
/// would have.
const ENTRIES_PER_LEAF: usize = 100;
/// The default COUNT of `XINFO STREAM FULL`.
const FULL_COUNT_DEFAULT: usize = 10;

pub(crate) fn xinfo(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, subcommand, key, options @ ..] = args else {
        reply_help("XINFO", &XINFO_HELP, reply);
        return Ok(());
    };
    let now = txn.now.0;
    let key = txn.key(key);
    match options {
        _ if is(subcommand, "STREAM") => {
            let stream = txn.stream(&key)?.ok_or(CommandError::NoSuchKey)?;
            match options {
                [] => reply_stream_summary(stream, reply),
                [word] if is(word, "FULL") => reply_stream_full(stream, FULL_COUNT_DEFAULT, reply),
                [word, count, number] if is(word, "FULL") && is(count, "COUNT") => {
                    let count = match int(number)? {
                        0 => usize::MAX,
                        count => usize::try_from(count).unwrap_or(FULL_COUNT_DEFAULT),
                    };
                    reply_stream_full(stream, count, reply);
                }
                _ => return Err(SubcommandError::arguments(args).into()),
            }
        }
        // GROUPS takes no further argument, while CONSUMERS takes a group name.
        [] => reply_groups(txn.stream(&key)?.ok_or(CommandError::NoSuchKey)?, reply),
        [name, ..] => {
            let stream = txn.stream(&key)?.ok_or(CommandError::NoSuchKey)?;
            let missing = || {
                let key = text_of(key.bytes);
                let name = text_of(name);
                CommandError::Formatted(format!("NOGROUP No such consumer group '{name}' for key name '{key}'"))
            };
            reply_consumers(stream.group(name).ok_or_else(missing)?, now, reply);
        }
    }
    Ok(())
}

const XINFO_HELP: [&str; 6] = [
    "CONSUMERS <key> <groupname>",
    "    Show consumers of <groupname>.",
    "GROUPS <key>",
    "    Show the stream consumer groups.",
    "STREAM <key> [FULL [COUNT <count>]]",
    "    Show information about the stream.",
];

fn reply_u64(value: u64, reply: &mut ReplyBuf) {
    reply.integer(i64::try_from(value).unwrap_or(i64::MAX));
}

fn reply_optional(value: Option<u64>, reply: &mut ReplyBuf) {
    match value {
        Some(value) => reply_u64(value, reply),
        None => reply.null(),
    }
}

/// The seven fields that both forms of XINFO STREAM begin with.
fn reply_stream_header(stream: &Stream, reply: &mut ReplyBuf) {
    let leaves = stream.len().div_ceil(ENTRIES_PER_LEAF);
    reply.bulk(b"length");
    reply.count(stream.len());
    reply.bulk(b"radix-tree-keys");
    reply.count(leaves);
    reply.bulk(b"radix-tree-nodes");
    reply.count(leaves + 1);
    reply.bulk(b"last-generated-id");
    reply_id(stream.last_id, reply);
    reply.bulk(b"max-deleted-entry-id");
    reply_id(stream.deleted_max, reply);
    reply.bulk(b"entries-added");
    reply_u64(stream.added, reply);
    reply.bulk(b"recorded-first-entry-id");
    reply_id(stream.first_id().unwrap_or(EntryId::MIN), reply);
}

fn reply_stream_summary(stream: &Stream, reply: &mut ReplyBuf) {
    reply.map(10);
    reply_stream_header(stream, reply);
    reply.bulk(b"groups");
    reply.count(stream.groups().len());
    let mut entries = stream.range(EntryId::MIN, EntryId::MAX);
    let first = entries.next();
    let last = stream.range(EntryId::MIN, EntryId::MAX).next_back();
    for (name, entry) in [("first-entry", first), ("last-entry", last)] {
        reply.bulk(name.as_bytes());
        match entry {
            Some((id, fields)) => reply_entry(id, fields, reply),
            None => reply.null(),
        }
    }
}

fn reply_stream_full(stream: &Stream, count: usize, reply: &mut ReplyBuf) {
    reply.map(9);
    reply_stream_header(stream, reply);
    reply.bulk(b"entries");
    reply_entries(|| stream.range(EntryId::MIN, EntryId::MAX).take(count), reply);
    reply.bulk(b"groups");
    reply.array(stream.groups().len());
    for (name, group) in stream.groups() {
        let Group { last_id, read, pending, .. } = group;
        reply.map(7);
        reply.bulk(b"name");
        reply.bulk(name);
        reply.bulk(b"last-delivered-id");
        reply_id(*last_id, reply);
        reply.bulk(b"entries-read");
        reply_optional(*read, reply);
        reply.bulk(b"lag");
        match stream.lag(group) {
            Some(lag) => reply.integer(lag),
            None => reply.null(),
        }
        reply.bulk(b"pel-count");
        reply.count(pending.len());
        reply.bulk(b"pending");
        reply.array(pending.len().min(count));
        for (id, entry @ Pending { consumer: _, delivered_ms, deliveries }) in pending.iter().take(count) {
            reply.array(4);
            reply_id(id, reply);
            reply.bulk(entry.owner().unwrap_or_default());
            reply_u64(*delivered_ms, reply);
            reply_u64(*deliveries, reply);
        }
        reply.bulk(b"consumers");
        reply.array(group.visible_consumers().count());
        for (name, consumer) in group.visible_consumers() {
            reply_consumer_full(name, consumer, group, count, reply);
        }
    }
}

fn reply_consumer_full(name: &[u8], consumer: &Consumer, group: &Group, count: usize, reply: &mut ReplyBuf) {
    let Consumer { seen_ms, active_ms, pending } = consumer;
    reply.map(5);
    reply.bulk(b"name");
    reply.bulk(name);
    reply.bulk(b"seen-time");
    reply_u64(*seen_ms, reply);
    reply.bulk(b"active-time");
    reply.integer(active_ms.map_or(-1, |ms| i64::try_from(ms).unwrap_or(i64::MAX)));
    reply.bulk(b"pel-count");
    reply.count(pending.len());
    reply.bulk(b"pending");
    reply.array(pending.len().min(count));
    for id in pending.ids().take(count) {
        let (delivered_ms, deliveries) =
            group.pending.get(id).map_or((0, 0), |pending| (pending.delivered_ms, pending.deliveries));
        reply.array(3);
        reply_id(id, reply);
        reply_u64(delivered_ms, reply);
        reply_u64(deliveries, reply);
    }
}

fn reply_groups(stream: &Stream, reply: &mut ReplyBuf) {
    reply.array(stream.groups().len());
    for (name, group) in stream.groups() {
        reply.map(6);
        reply.bulk(b"name");
        reply.bulk(name);
        reply.bulk(b"consumers");
        reply.count(group.visible_consumers().count());
        reply.bulk(b"pending");
        reply.count(group.pending.len());
        reply.bulk(b"last-delivered-id");
        reply_id(group.last_id, reply);
        reply.bulk(b"entries-read");
        reply_optional(group.read, reply);
        reply.bulk(b"lag");
        match stream.lag(group) {
            Some(lag) => reply.integer(lag),
            None => reply.null(),
        }
    }
}

fn reply_consumers(group: &Group, now: u64, reply: &mut ReplyBuf) {
    reply.array(group.visible_consumers().count());
    for (name, consumer) in group.visible_consumers() {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(name);
        reply.bulk(b"pending");
        reply.count(consumer.pending.len());
        reply.bulk(b"idle");
        reply_u64(now.saturating_sub(consumer.seen_ms), reply);
        reply.bulk(b"inactive");
        let inactive = consumer.active_ms.map(|active| now.saturating_sub(active));
        reply.integer(inactive.map_or(-1, |ms| i64::try_from(ms).unwrap_or(i64::MAX)));
    }
}
