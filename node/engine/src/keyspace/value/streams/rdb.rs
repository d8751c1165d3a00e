//! A stream in the RDB format: its entries in listpacks, then its counters and its groups.

mod read;

use super::{Consumer, EntryId, Fields, Group, Pending, Stream};
use crate::keyspace::value::Item;
use crate::rdb::compact::ListpackWriter;
use crate::rdb::input::Input;
use crate::rdb::read::{Buffers, Visit};
use crate::rdb::write::{Offset, Piece};
use crate::rdb::{RdbType, RdbVersion, write};
use crate::record::Change;

/// How many entries one listpack takes (`stream-node-max-entries`).
const ENTRIES_PER_NODE: usize = 100;
/// A stream with large entries gets listpacks of about this size.
const NODE_BYTES: usize = 1 << 20;
/// Flags a stream entry that has the same field names as the first entry of its listpack.
const SAME_FIELDS: i64 = 2;
/// Stored as a consumer group's count of read entries when that is unknown.
const UNKNOWN: u64 = u64::MAX;
/// The first version that supports streams in the form that DUMP writes.
const DUMP_VERSION: u16 = 11;

/// The type bytes.
mod kind {
    pub(super) const STREAM_LISTPACKS: u8 = 15;
    pub(super) const STREAM_LISTPACKS_2: u8 = 19;
    pub(super) const STREAM_LISTPACKS_3: u8 = 21;
    /// Adds idempotent producers. The types from here on exist only in Redis.
    pub(super) const STREAM_LISTPACKS_4: u8 = 26;
    /// Adds the entries that XNACK has released.
    pub(super) const STREAM_LISTPACKS_5: u8 = 27;
}

impl RdbType for &Stream {
    const RDB_KINDS: &'static [u8] = &[
        kind::STREAM_LISTPACKS,
        kind::STREAM_LISTPACKS_2,
        kind::STREAM_LISTPACKS_3,
        kind::STREAM_LISTPACKS_4,
        kind::STREAM_LISTPACKS_5,
    ];

    fn read_rdb(kind: u8, input: &mut Input<'_>, buffers: &mut Buffers, visit: Visit<'_>) -> Option<()> {
        read::read(kind, input, buffers, &mut |change| visit(Change::Stream(change)))
    }

    fn rdb_kind(self, version: RdbVersion) -> u8 {
        if version == RdbVersion::Redis10 { kind::STREAM_LISTPACKS_2 } else { kind::STREAM_LISTPACKS_3 }
    }

    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset> {
        // The size in memory would not do: it depends on the history of the stream, and counts shared names only once.
        let per_node = (NODE_BYTES * self.len() / self.entries.text_bytes().max(1)).clamp(1, ENTRIES_PER_NODE);
        piece.count(self.len().div_ceil(per_node), out);
        let mut entries = self.range(id_at(piece.from), EntryId::MAX).peekable();
        let mut node = Vec::with_capacity(per_node.min(self.len()));
        while let Some((first_id, first)) = entries.peek().cloned() {
            node.clear();
            node.extend(entries.by_ref().take(per_node));
            write::string(&first_id.number().to_be_bytes(), out);
            write::string(&write_node(first_id, &first, &node, piece.pads_lengths), out);
            if let Some((next, _)) = entries.peek().filter(|_| out.len() >= piece.full_at) {
                return Some(next.number());
            }
        }
        let &Stream { last_id, added, deleted_max, .. } = self;
        write::length(self.len() as u64, out);
        let first_id = self.first_id().unwrap_or(EntryId::MIN);
        for number in [last_id.ms, last_id.seq, first_id.ms, first_id.seq, deleted_max.ms, deleted_max.seq, added] {
            write::length(number, out);
        }
        write::length(self.groups().len() as u64, out);
        for (name, group) in self.groups() {
            write_group(name, group, piece.version, out);
        }
        None
    }

    fn dump_version(self) -> u16 {
        DUMP_VERSION
    }

    /// Whether the entries between these offsets have a string that older and newer servers encode differently. With
    /// its header of 5 bytes, such a string is 2^14-1, 2^21-1 or 2^28-1 bytes long.
    fn depends_on_padding(self, from: Offset, next: Option<Offset>) -> bool {
        let entries = self.range(id_at(from), next.map_or(EntryId::MAX, id_at));
        entries.flat_map(|(_, fields)| fields).any(|word| matches!(word.text_len(), 16_378 | 2_097_146 | 268_435_450))
    }
}

fn id_at(offset: Offset) -> EntryId {
    EntryId { ms: (offset >> 64) as u64, seq: offset as u64 }
}

fn write_node(first_id: EntryId, first: &Fields<'_>, entries: &[(EntryId, Fields<'_>)], pads_lengths: bool) -> Vec<u8> {
    let shared: Vec<_> = first.clone().step_by(2).collect();
    let count = |len: usize| i64::try_from(len).unwrap_or(i64::MAX);
    let mut node = ListpackWriter::new();
    node.pads_lengths = pads_lengths;
    node.push_int(count(entries.len()));
    node.push_int(0);
    node.push_int(count(shared.len()));
    shared.iter().for_each(|name| push_word(*name, &mut node));
    node.push_int(0);
    for (id, fields) in entries {
        let same = fields.has_names_of(first);
        node.push_int(if same { SAME_FIELDS } else { 0 });
        // IDs are written as differences from the first ID. The difference in sequence may be negative.
        node.push_int(id.ms.wrapping_sub(first_id.ms).cast_signed());
        node.push_int(id.seq.wrapping_sub(first_id.seq).cast_signed());
        if same {
            fields.values().for_each(|value| push_word(value, &mut node));
            node.push_int(count(shared.len() + 3));
        } else {
            let words = fields.clone().count();
            node.push_int(count(words / 2));
            fields.clone().for_each(|word| push_word(word, &mut node));
            node.push_int(count(words + 4));
        }
    }
    node.finish()
}

fn push_word(word: Item<'_>, node: &mut ListpackWriter) {
    match word {
        Item::Bytes(bytes) => node.push(bytes),
        Item::Int(int) => node.push_int(int),
    }
}

fn write_group(name: &[u8], group: &Group, version: RdbVersion, out: &mut Vec<u8>) {
    let Group { last_id, read, pending, consumers, .. } = group;
    write::string(name, out);
    for number in [last_id.ms, last_id.seq, read.unwrap_or(UNKNOWN)] {
        write::length(number, out);
    }
    write::length(pending.len() as u64, out);
    for (id, Pending { consumer: _, delivered_ms, deliveries }) in pending.iter() {
        write_id(id, out);
        out.extend_from_slice(&delivered_ms.to_le_bytes());
        write::length(*deliveries, out);
    }
    write::length(consumers.len() as u64, out);
    for (name, consumer) in consumers {
        let Consumer { seen_ms, active_ms, pending } = &**consumer;
        write::string(name, out);
        out.extend_from_slice(&seen_ms.to_le_bytes());
        if version != RdbVersion::Redis10 {
            out.extend_from_slice(&active_ms.map_or(-1, u64::cast_signed).to_le_bytes());
        }
        write::length(pending.len() as u64, out);
        pending.ids().for_each(|id| write_id(id, out));
    }
}

fn write_id(id: EntryId, out: &mut Vec<u8>) {
    out.extend_from_slice(&id.ms.to_be_bytes());
    out.extend_from_slice(&id.seq.to_be_bytes());
}
