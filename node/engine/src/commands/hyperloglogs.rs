//! HyperLogLog commands, which estimate the number of distinct elements in at most 12 KB. All other commands see a
//! HyperLogLog as a string.

use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::hyperloglog::{Corrupt, HyperLogLog, Patches, Registers, View};
use crate::invariant::OrBug;
use crate::keyspace::{Key, ValueRef};
use crate::record::Change;
use crate::resp::ReplyBuf;

impl From<Corrupt> for CommandError {
    fn from(_: Corrupt) -> Self {
        Self::Other("INVALIDOBJ Corrupted HLL object detected")
    }
}

pub(crate) fn pfadd(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, elements @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let before = read(txn, &key)?;
    if let Some(dense) = before.filter(|value| value.is_dense()) {
        let patches = Patches::adding(dense, elements);
        patch(txn, &key, &patches);
        reply.integer(i64::from(!patches.is_empty()));
        return Ok(());
    }
    let mut after = before.map(HyperLogLog::from).unwrap_or_default();
    let mut changed = before.is_none();
    let added: Result<(), Corrupt> = elements.iter().try_for_each(|element| {
        changed |= after.add(element)?;
        Ok(())
    });
    // Elements that were added before the corruption was detected are kept, as in Valkey.
    if changed {
        after.invalidate_estimate();
        write(txn, &key, &after);
    }
    added?;
    reply.integer(i64::from(changed));
    Ok(())
}

/// Leaves the value unchanged, unlike Valkey, because replicas serve reads too.
pub(crate) fn pfcount(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let estimate = match args {
        [] => return Err(CommandError::Syntax),
        [_, key] => {
            let key = txn.key(key);
            txn.count_next_lookup();
            read(txn, &key)?.map_or(Ok(0), |value| value.estimate(key.hash))?
        }
        [_, keys @ ..] => union(txn, keys)?.0.estimate(),
    };
    reply.integer(i64::try_from(estimate).unwrap_or(i64::MAX));
    Ok(())
}

pub(crate) fn pfmerge(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let (registers, any_dense) = union(txn, keys)?;
    let [to, ..] = keys else { return Err(CommandError::Syntax) };
    let to = txn.key(to);
    let mut after = read(txn, &to)?.map(HyperLogLog::from).unwrap_or_default();
    if any_dense {
        after.make_dense()?;
    }
    after.raise_to(&registers)?;
    txn.set_command_name("pfadd");
    write(txn, &to, &after);
    reply.ok();
    Ok(())
}

/// Returns the union of the keys' values, and whether any of them is dense.
fn union(txn: &mut Txn<'_>, keys: &[&[u8]]) -> Result<(Registers, bool), CommandError> {
    let mut registers = Registers::default();
    let mut any_dense = false;
    for key in keys {
        let key = txn.key(key);
        txn.count_next_lookup();
        if let Some(value) = read(txn, &key)? {
            any_dense |= value.is_dense();
            registers.merge(value)?;
        }
    }
    Ok((registers, any_dense))
}

fn read<'t>(txn: &'t mut Txn<'_>, key: &Key<'_>) -> Result<Option<View<'t>>, CommandError> {
    let Some(entry) = txn.entry(key) else { return Ok(None) };
    let bytes = match entry.value() {
        ValueRef::String(bytes) => bytes,
        // A HyperLogLog is never compressed.
        ValueRef::Compressed(_) => &[],
        _ => return Err(CommandError::WrongType),
    };
    View::new(bytes).map(Some).ok_or(CommandError::Other("WRONGTYPE Key is not a valid HyperLogLog string value."))
}

/// Stores `after`. If the length is unchanged, records only the bytes that differ.
fn write(txn: &mut Txn<'_>, key: &Key<'_>, after: &HyperLogLog) {
    let after = after.as_bytes();
    let before = txn.peek(key).and_then(|entry| entry.value().string().ok());
    let Some(before) = before.filter(|before| before.len() == after.len()) else {
        return txn.replace_string(key, after);
    };
    let patches = Patches::between(&before, after);
    if patches.is_empty() {
        // PFMERGE may add nothing, but clients that watch the key must still see a change.
        txn.apply(key, &Change::Splice { offset: 0, bytes: after.get(..1).or_bug() });
    }
    patch(txn, key, &patches);
}

fn patch(txn: &mut Txn<'_>, key: &Key<'_>, patches: &Patches) {
    for (offset, bytes) in patches.iter() {
        txn.apply(key, &Change::Splice { offset: offset as u64, bytes });
    }
}
