//! OBJECT and MEMORY: report a key's encoding, access statistics and memory usage.

use std::ops::ControlFlow;

use super::options::{int, is, reply_help};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::UsageKind;
use crate::resp::ReplyBuf;
use crate::table::SubcommandError;

pub(crate) fn object(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, subcommand, key] = args else {
        reply_help("OBJECT", &OBJECT_HELP, reply);
        return Ok(());
    };
    let key = txn.key(key);
    let kind = txn.eviction(&key).usage_kind();
    let now = txn.now;
    let Some(entry) = txn.peek(&key) else {
        reply.null();
        return Ok(());
    };
    match () {
        () if is(subcommand, "ENCODING") => reply.bulk(entry.value().encoding().as_bytes()),
        () if is(subcommand, "EXTENSION") => {
            let extension = entry.extension();
            reply.bulk(&[extension.head().bytes(), extension.tags.as_flattened()].concat());
        }
        () if is(subcommand, "FREQ") && kind != UsageKind::Frequency => return Err(CommandError::Other(NO_FREQUENCY)),
        () if is(subcommand, "FREQ") => reply.integer(i64::from(entry.usage().count(kind, now))),
        () if is(subcommand, "IDLETIME") && kind == UsageKind::Frequency => {
            return Err(CommandError::Other(NO_IDLE_TIME));
        }
        () if is(subcommand, "IDLETIME") && kind == UsageKind::Queue => {
            return Err(CommandError::Other(NO_TIME_IN_QUEUES));
        }
        () if is(subcommand, "IDLETIME") => reply.integer((entry.usage().idle_ms(kind, now) / 1_000).cast_signed()),
        // REFCOUNT is always 1, since keys never share values.
        () => reply.integer(1),
    }
    Ok(())
}

const NO_FREQUENCY: &str = "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that \
                            when switching between policies at runtime LRU and LFU data will take some time to adjust.";
const NO_IDLE_TIME: &str = "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when \
                            switching between policies at runtime LRU and LFU data will take some time to adjust.";
const NO_TIME_IN_QUEUES: &str = "ERR The maxmemory policy allkeys-s3fifo is selected, idle time not tracked.";

const OBJECT_HELP: [&str; 8] = [
    "ENCODING <key>",
    "    Return the kind of internal representation used in order to store the value associated with a <key>.",
    "FREQ <key>",
    "    Return the access frequency index of the <key>. The returned integer is proportional to the logarithm of the recent access frequency of the key.",
    "IDLETIME <key>",
    "    Return the idle time of the <key>, that is the approximated number of seconds elapsed since the last access to the key.",
    "REFCOUNT <key>",
    "    Return the number of references of the value associated with the specified <key>.",
];

pub(crate) fn memory(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, subcommand, rest @ ..] = args else { return Err(CommandError::Syntax) };
    match rest {
        [] if is(subcommand, "HELP") => reply_help("MEMORY", &MEMORY_HELP, reply),
        [] if is(subcommand, "DOCTOR") => {
            reply.verbatim("txt", b"Sam, I can't find any memory issue in your instance.")
        }
        // Valkey gives the same reply unless it is built with jemalloc.
        [] if is(subcommand, "MALLOC-STATS") => reply.bulk(b"Stats not supported for the current allocator"),
        // The allocator returns free memory to the operating system automatically.
        [] if is(subcommand, "PURGE") => reply.ok(),
        [] if is(subcommand, "STATS") => return stats(txn, reply),
        [key, options @ ..] if is(subcommand, "USAGE") => {
            match options {
                [] => {}
                // Sizes are tracked exactly, so SAMPLES is validated and then ignored.
                [word, samples] if is(word, "SAMPLES") => {
                    if int(samples)? < 0 {
                        return Err(CommandError::Syntax);
                    }
                }
                _ => return Err(CommandError::Syntax),
            }
            match txn.peek(&txn.key(key)) {
                Some(entry) => reply.count(entry.bytes()),
                None => reply.null(),
            }
        }
        _ => return Err(SubcommandError::arguments(args).into()),
    }
    Ok(())
}

/// Replies with the fields of MEMORY STATS that the engine tracks. INFO reports the memory of the whole process.
fn stats(txn: &mut Txn<'_>, reply: &mut ReplyBuf) -> CommandResult {
    let mut bytes = 0;
    let mut keys = 0;
    txn.visit_lanes(0, |_, lane| {
        (bytes, keys) = (bytes + lane.used_bytes() as u64, keys + lane.len() as u64);
        ControlFlow::Continue(())
    })?;
    let fields = [
        ("keys.count", keys),
        ("keys.bytes-per-key", bytes.checked_div(keys).unwrap_or(0)),
        ("dataset.bytes", bytes),
        ("maxmemory", txn.engine.limits.maxmemory_bytes()),
    ];
    reply.map(fields.len());
    for (name, value) in fields {
        reply.bulk(name.as_bytes());
        reply.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }
    Ok(())
}

const MEMORY_HELP: [&str; 10] = [
    "DOCTOR",
    "    Return memory problems reports.",
    "MALLOC-STATS",
    "    Say that the allocator has no report of its own.",
    "PURGE",
    "    Attempt to purge dirty pages for reclamation by the allocator.",
    "STATS",
    "    Return information about the memory usage of the server.",
    "USAGE <key> [SAMPLES <count>]",
    "    Return memory in bytes used by <key> and its value.",
];
