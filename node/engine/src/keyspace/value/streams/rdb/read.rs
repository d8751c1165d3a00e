//! Reads a stream in the RDB format: its entries in listpacks, its counters, and its groups. Each newer RDB stream type
//! adds fields to the previous one.

use std::collections::BTreeMap;

use super::{SAME_FIELDS, UNKNOWN, kind};
use crate::keyspace::{EntryId, NO_OWNER, STRING_BYTES_MAX, StreamChange};
use crate::rdb::compact::{Form, Items};
use crate::rdb::input::{Fault, Input};
use crate::rdb::read::Buffers;
use crate::record::write_bytes;

const DELETED: i64 = 1;

type Visit<'a> = &'a mut dyn FnMut(StreamChange<'_>);

#[derive(Default)]
struct Entries {
    count: u64,
    first: Option<EntryId>,
    last: Option<EntryId>,
}

pub(super) fn read(kind: u8, input: &mut Input<'_>, buffers: &mut Buffers, visit: Visit<'_>) -> Option<()> {
    let Entries { count, first, last } = read_entries(input, buffers, visit)?;
    let len = input.length()?;
    let last_id = read_id(input)?;
    let (deleted_max, added) = if kind == kind::STREAM_LISTPACKS {
        (EntryId::MIN, len)
    } else {
        let _first_id = read_id(input)?;
        (read_id(input)?, input.length()?)
    };
    if len != count || last > Some(last_id) {
        return None;
    }
    visit(StreamChange::Meta { last_id, added, deleted_max });
    // The oldest format lacks the count of entries that a group has read. The count can be derived only for a group at
    // the start or the end of the stream.
    let read_up_to = |id: EntryId| match first {
        Some(first) if id <= first => u64::from(id == first),
        Some(_) if id != last_id => UNKNOWN,
        _ => len,
    };
    let [group, consumer] = buffers;
    for _ in 0..input.length()? {
        let group = input.string(group)?;
        let last_id = read_id(input)?;
        let read = if kind == kind::STREAM_LISTPACKS { read_up_to(last_id) } else { input.length()? };
        visit(StreamChange::Group { group, last_id, read: Some(read).filter(|read| *read != UNKNOWN) });
        read_consumers(kind, input, group, consumer, visit)?;
    }
    if kind >= kind::STREAM_LISTPACKS_4 { skip_producers(input) } else { Some(()) }
}

fn read_entries(input: &mut Input<'_>, [node, fields]: &mut Buffers, visit: Visit<'_>) -> Option<Entries> {
    let mut entries = Entries::default();
    let mut bytes = 0usize;
    for _ in 0..input.length()? {
        let first_id = raw_id(*input.string(node)?.first_chunk()?);
        read_node(first_id, Form::Listpack.open(input.string(node)?)?, fields, |id, fields| {
            // Field names that entries share are stored only once, so a short payload could expand without limit.
            bytes = bytes.saturating_add(fields.len());
            if bytes > input.bytes_max {
                return input.fail(Fault::TooLarge);
            }
            if Some(id) <= entries.last || bytes > STRING_BYTES_MAX && !input.is_file() {
                return None;
            }
            entries = Entries { count: entries.count + 1, first: entries.first.or(Some(id)), last: Some(id) };
            visit(StreamChange::Add { id, fields });
            Some(())
        })?;
    }
    Some(entries)
}

/// The entries of one listpack.
fn read_node(
    first_id: EntryId,
    mut items: Items<'_>,
    fields: &mut Vec<u8>,
    mut visit: impl FnMut(EntryId, &[u8]) -> Option<()>,
) -> Option<()> {
    let _count = items.take_int()?;
    let _deleted = items.take_int()?;
    let shared_count = items.take_int()?;
    let shared_names = items.clone();
    (0..shared_count).try_for_each(|_| items.take().map(drop))?;
    if shared_count < 0 || items.take_int()? != 0 {
        return None;
    }
    while !items.is_empty() {
        let flags = items.take_int()?;
        let ms = items.take_int()?;
        let seq = items.take_int()?;
        let id = EntryId { ms: first_id.ms.wrapping_add_signed(ms), seq: first_id.seq.wrapping_add_signed(seq) };
        let mut names = (flags & SAME_FIELDS != 0).then(|| shared_names.clone());
        let count = if names.is_some() { shared_count } else { items.take_int()? };
        fields.clear();
        for _ in 0..count {
            let pair = [names.as_mut().unwrap_or(&mut items).take()?, items.take()?];
            if flags & DELETED == 0 {
                pair.iter().for_each(|item| item.with_text(|text| write_bytes(text, fields)));
            }
        }
        let _items_of_entry = items.take_int()?;
        if flags & DELETED == 0 {
            visit(id, fields)?;
        }
    }
    Some(())
}

/// A group lists its pending entries first, and then each consumer with the IDs that it owns.
fn read_consumers(kind: u8, input: &mut Input<'_>, group: &[u8], name: &mut Vec<u8>, visit: Visit<'_>) -> Option<()> {
    let mut pending = BTreeMap::new();
    for _ in 0..input.length()? {
        pending.insert(raw_id(input.array()?), (u64::from_le_bytes(input.array()?), input.length()?));
    }
    let mut assign = |input: &mut Input<'_>, consumer: &[u8], visit: Visit<'_>| {
        let id = raw_id(input.array()?);
        let (delivered_ms, deliveries) = pending.remove(&id)?;
        visit(StreamChange::Pending { group, consumer, id, delivered_ms, deliveries });
        Some(())
    };
    for _ in 0..input.length()? {
        let consumer = input.string(name)?;
        let seen_ms = u64::from_le_bytes(input.array()?);
        let active_ms = match kind {
            kind::STREAM_LISTPACKS_3.. => u64::try_from(i64::from_le_bytes(input.array()?)).ok(),
            _ => Some(seen_ms),
        };
        visit(StreamChange::Consumer { group, consumer, seen_ms, active_ms });
        (0..input.length()?).try_for_each(|_| assign(input, consumer, visit))?;
    }
    let released_by_xnack = if kind >= kind::STREAM_LISTPACKS_5 { input.length()? } else { 0 };
    if released_by_xnack > 0 {
        visit(StreamChange::Consumer { group, consumer: NO_OWNER, seen_ms: 0, active_ms: None });
        (0..released_by_xnack).try_for_each(|_| assign(input, NO_OWNER, visit))?;
    }
    pending.is_empty().then_some(())
}

/// Skips the state of idempotent XADD, which is not supported: two limits, each producer's recent IDs, two counters.
fn skip_producers(input: &mut Input<'_>) -> Option<()> {
    input.skip_lengths(2)?;
    for _ in 0..input.length()? {
        input.skip_string()?;
        for _ in 0..input.length()? {
            input.skip_string()?;
            read_id(input)?;
        }
    }
    input.skip_lengths(2)
}

fn raw_id(bytes: [u8; 16]) -> EntryId {
    let both = u128::from_be_bytes(bytes);
    EntryId { ms: (both >> 64) as u64, seq: both as u64 }
}

fn read_id(input: &mut Input<'_>) -> Option<EntryId> {
    Some(EntryId { ms: input.length()?, seq: input.length()? })
}
