//! Checks, before any change, that the bytes which a consumer group command would copy fit within a bucket's limit.
//!
//! A replication record repeats the group and consumer names for each pending entry, and XREADGROUP may name the same
//! stream many times. A short request can therefore need many times more memory than the bucket holds.

use super::CommandResult;
use super::stream_groups::ReadMode;
use super::stream_options::ReferencePolicy;
use super::streams::ReadRequest;
use crate::engine::Txn;
use crate::keyspace::{ELEMENT_BYTES, Entry, EntryId, Fields, Key, ValueRef};

/// Checks the limit for a command that changes at most `count` pending entries.
pub(super) fn check_pending(txn: &Txn<'_>, count: usize, names: (&[u8], &[u8])) -> CommandResult {
    txn.check_copies(count.saturating_mul(pending_bytes(names)))
}

/// Checks the limit for a deletion that may remove any pending entry of any group.
pub(super) fn check_references(txn: &Txn<'_>, key: &Key<'_>, references: ReferencePolicy) -> CommandResult {
    if references != ReferencePolicy::Delete {
        return Ok(());
    }
    let Some(ValueRef::Stream(stream)) = txn.peek(key).map(Entry::value) else { return Ok(()) };
    let bytes = stream.groups().map(|(name, group)| group.pending.len().saturating_mul(pending_bytes((name, b""))));
    txn.check_copies(bytes.fold(0, usize::saturating_add))
}

/// Checks the limit for XREADGROUP, which delivers at most `count` entries from each stream.
pub(super) fn check_delivery<'a>(
    txn: &Txn<'_>,
    streams: impl Iterator<Item = (&'a [u8], &'a ReadMode)>,
    names @ (group, consumer): (&[u8], &[u8]),
    &ReadRequest { count, claim_idle_ms, .. }: &ReadRequest<'_, '_>,
) -> CommandResult {
    if txn.copied_bytes_max().is_none() {
        return Ok(());
    }
    let entry_bytes = |fields: Fields<'_>| fields.map(|word| word.text_len()).sum::<usize>();
    let overhead = pending_bytes(names);
    let mut bytes = 0usize;
    for (key, mode) in streams {
        let Some(ValueRef::Stream(stream)) = txn.peek(&txn.key(key)).map(Entry::value) else { continue };
        let Some(group) = stream.group(group) else { continue };
        let delivered: usize = match mode {
            ReadMode::New => {
                let new = stream.range(group.last_id.next().unwrap_or(EntryId::MAX), EntryId::MAX);
                let idle = stream.claimable(group, claim_idle_ms, count, txn.now.0);
                idle.into_iter()
                    .filter_map(|(id, _)| stream.get(id))
                    .chain(new.map(|(_, fields)| fields))
                    .take(count)
                    .map(|entry| overhead + entry_bytes(entry))
                    .sum()
            }
            ReadMode::History(from) => {
                let ids = group
                    .consumers
                    .get(consumer)
                    .into_iter()
                    .flat_map(|known| known.pending.range(*from, EntryId::MAX));
                ids.take(count).map(|(id, _)| overhead + stream.get(id).map_or(0, entry_bytes)).sum()
            }
        };
        bytes = bytes.saturating_add(overhead).saturating_add(delivered);
        txn.check_copies(bytes)?;
    }
    Ok(())
}

fn pending_bytes((group, consumer): (&[u8], &[u8])) -> usize {
    group.len() + consumer.len() + ELEMENT_BYTES
}
