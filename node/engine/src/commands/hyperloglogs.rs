//! HyperLogLog commands, which estimate the number of distinct elements in at most 12 KB. All other commands see a
//! HyperLogLog as a string.

use super::bits::copy_string;
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::hyperloglog::{Corrupt, HyperLogLog, Registers};
use crate::keyspace::Key;
use crate::record::Change;
use crate::resp::ReplyBuf;

/// Changed bytes that are at most this far apart are replicated as one byte range.
const GAP_BYTES_MAX: usize = 8;

impl From<Corrupt> for CommandError {
    fn from(_: Corrupt) -> Self {
        Self::Other("INVALIDOBJ Corrupted HLL object detected")
    }
}

pub(crate) fn pfadd(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, elements @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let before = read(txn, &key)?;
    let mut after = before.clone().unwrap_or_default();
    let mut changed = before.is_none();
    let added: Result<(), Corrupt> = elements.iter().try_for_each(|element| {
        changed |= after.add(element)?;
        Ok(())
    });
    // Elements that were added before the corruption was detected are kept, as in Valkey.
    if changed {
        after.invalidate_estimate();
        write(txn, &key, before.as_ref(), &after);
    }
    added?;
    reply.integer(i64::from(changed));
    Ok(())
}

/// Recomputes the estimate on every call. A read must not cache the estimate in the value, because replicas serve reads
/// too.
pub(crate) fn pfcount(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let mut registers = Registers::default();
    for key in keys {
        let key = txn.key(key);
        txn.count_next_lookup();
        if let Some(value) = read(txn, &key)? {
            registers.merge(&value)?;
        }
    }
    reply.integer(i64::try_from(registers.estimate()).unwrap_or(i64::MAX));
    Ok(())
}

pub(crate) fn pfmerge(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let (mut registers, mut any_dense) = (Registers::default(), false);
    for key in keys {
        let key = txn.key(key);
        txn.count_next_lookup();
        if let Some(value) = read(txn, &key)? {
            any_dense |= value.is_dense();
            registers.merge(&value)?;
        }
    }
    let [to, ..] = keys else { return Err(CommandError::Syntax) };
    let to = txn.key(to);
    let before = read(txn, &to)?;
    let mut after = before.clone().unwrap_or_default();
    if any_dense {
        after.make_dense()?;
    }
    after.merge(&registers)?;
    txn.set_command_name("pfadd");
    write(txn, &to, before.as_ref(), &after);
    reply.ok();
    Ok(())
}

fn read(txn: &mut Txn<'_>, key: &Key<'_>) -> Result<Option<HyperLogLog>, CommandError> {
    if txn.entry(key).is_none() {
        return Ok(None);
    }
    let invalid = CommandError::Other("WRONGTYPE Key is not a valid HyperLogLog string value.");
    HyperLogLog::from_bytes(copy_string(txn, key)?).map(Some).ok_or(invalid)
}

/// Stores `after`. If the length is unchanged, records only the bytes that differ, since a dense value has 12 KB.
fn write(txn: &mut Txn<'_>, key: &Key<'_>, before: Option<&HyperLogLog>, after: &HyperLogLog) {
    let after = after.as_bytes();
    let before = before.map(HyperLogLog::as_bytes).filter(|before| before.len() == after.len());
    let Some(before) = before else {
        return txn.replace_string(key, after);
    };
    let mut runs: Vec<std::ops::Range<usize>> = Vec::new();
    for (at, _) in before.iter().zip(after).enumerate().filter(|(_, (a, b))| a != b) {
        match runs.last_mut() {
            Some(run) if at - run.end <= GAP_BYTES_MAX => run.end = at + 1,
            _ => runs.push(at..at + 1),
        }
    }
    if runs.is_empty() {
        // PFMERGE may add nothing, but clients that watch the key must still see a change.
        runs.push(0..1);
    }
    for run in runs {
        let offset = run.start as u64;
        txn.apply(key, &Change::Splice { offset, bytes: after.get(run).unwrap_or_default() });
    }
}
