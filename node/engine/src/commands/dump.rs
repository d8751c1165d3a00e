//! DUMP and RESTORE: convert a key's value to and from the serialized format that other servers and tools use.

use ringmaster_ring::Feature;

use super::options::{int, is};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{Usage, UsageKind};
use crate::rdb::{self, BadPayload};
use crate::record::{Change, Effect, RecordWriter, effects};
use crate::resp::ReplyBuf;
use crate::time::UnixMs;

pub(crate) fn dump(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let Some(entry) = txn.peek(&txn.key(key)) else {
        reply.null();
        return Ok(());
    };
    // A payload can be many times as large as a compact value. Beyond twice its size, there must be memory for it.
    let bytes_max = entry.bytes().saturating_mul(2).max(txn.engine.buffer_bytes_max());
    let payload = entry.value().with_plain(|value| rdb::dump_within(value, bytes_max));
    reply.bulk(&payload.map_err(|_| CommandError::Damaged)?.ok_or(CommandError::OutOfMemory)?);
    Ok(())
}

#[derive(Debug, Default)]
struct RestoreOptions {
    replace: bool,
    absolute: bool,
    idle_s: Option<u64>,
    frequency: Option<u8>,
}

impl RestoreOptions {
    fn parse(mut rest: &[&[u8]]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, tail @ ..] if is(word, "REPLACE") => {
                    options.replace = true;
                    tail
                }
                [word, tail @ ..] if is(word, "ABSTTL") => {
                    options.absolute = true;
                    tail
                }
                [word, seconds, tail @ ..] if is(word, "IDLETIME") && options.frequency.is_none() => {
                    let invalid = |_| CommandError::Other("ERR Invalid IDLETIME value, must be >= 0");
                    options.idle_s = Some(u64::try_from(int(seconds)?).map_err(invalid)?);
                    tail
                }
                [word, frequency, tail @ ..] if is(word, "FREQ") && options.idle_s.is_none() => {
                    let invalid = |_| CommandError::Other("ERR Invalid FREQ value, must be >= 0 and <= 255");
                    options.frequency = Some(u8::try_from(int(frequency)?).map_err(invalid)?);
                    tail
                }
                _ => return Err(CommandError::Syntax),
            }
        }
    }
}

pub(crate) fn restore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, ttl, payload, options @ ..] = args else { return Err(CommandError::Syntax) };
    let options = RestoreOptions::parse(options)?;
    // RESTORE-ASKING emits the same keyspace events as RESTORE.
    txn.set_command_name("restore");
    let key = txn.key(key);
    let exists = txn.peek(&key).is_some();
    if exists && !options.replace {
        return Err(CommandError::Other("BUSYKEY Target key name already exists."));
    }
    let invalid = |_| CommandError::Other("ERR Invalid TTL value, must be >= 0");
    let ttl = u64::try_from(int(ttl)?).map_err(invalid)?;
    // Decode the whole payload before changing anything.
    let mut decoded = RecordWriter::default();
    let mut elements = 0;
    let mut is_json = false;
    let (bytes_max, too_large) = txn.result_bytes_max();
    let mut push_change = |change: Change<'_>| {
        if decoded.len() <= bytes_max {
            decoded.push(&Effect::Keyed { db: key.db, key: key.bytes, change });
            elements += 1;
            is_json = matches!(change, Change::Json { .. });
        }
    };
    match rdb::restore(payload, txn.string_bytes_max(), bytes_max, &mut push_change) {
        Ok(()) if decoded.len() <= bytes_max => {}
        Ok(()) | Err(BadPayload::TooLarge) => return Err(too_large),
        Err(error) => return Err(CommandError::Formatted(error.to_string())),
    }
    if is_json {
        txn.check_feature(Feature::Documents)?;
    }
    txn.reserve_result(elements, decoded.len())?;
    let now = txn.now;
    let at = match ttl {
        0 => None,
        _ if options.absolute => Some(UnixMs(ttl)),
        _ => Some(UnixMs(now.0.saturating_add(ttl))),
    };
    let is_live = at.is_none_or(|at| at > now);
    txn.clear_destination(&key, is_live);
    if is_live {
        let mut changes = effects(decoded.content());
        while let Some(Ok(Effect::Keyed { change, .. })) = changes.next() {
            if change.adds_element() {
                txn.add_elements(&key, [change].into_iter().chain(changes.further_elements()), |change| *change);
            } else {
                txn.apply(&key, &change);
            }
        }
        if at.is_some() {
            txn.apply(&key, &Change::Expire { at });
        }
        let kind = txn.eviction(&key).usage_kind();
        match options {
            RestoreOptions { idle_s: Some(idle_s), .. } if kind.has_idle_time() => {
                txn.set_usage(&key, Usage::idle_for(kind, now, idle_s.saturating_mul(1_000), 1));
            }
            RestoreOptions { frequency: Some(frequency), .. } if kind == UsageKind::Frequency => {
                txn.set_usage(&key, Usage::new(kind, now, frequency));
            }
            _ => {}
        }
    }
    reply.ok();
    Ok(())
}
