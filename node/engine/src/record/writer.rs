//! Writing records.

use std::cell::Cell;

use bytes::Bytes;
use ringmaster_ring::{Database, Position, RingEpoch};

use super::encoding::{
    FRAME_BYTES_MAX, varint, write_bytes, write_database, write_operation, write_range, write_varint,
};
use super::{Change, Effect, Effects, Import, SAME_KEY, Transfer, VERSION, op};
use crate::dictionary::DictionaryChange;
use crate::keyspace::{Extension, UsageHint};
use crate::time::UnixMs;

/// The largest buffer that a thread keeps for its next record.
const SPARE_BYTES_MAX: usize = 64 << 10;
/// A record fills its buffer if the spare capacity is at most 1/N of its length.
const SLACK_DIVISOR: usize = 64;

thread_local! {
    /// The buffer of this thread's last record. It is still in the CPU cache, unlike a per-lane buffer.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Collects the effects of one command.
#[derive(Debug, Default)]
pub(crate) struct RecordWriter {
    /// Space reserved for the length prefix, and then the content. Empty as long as there is no content.
    bytes: Vec<u8>,
    /// The database of the last change's key, and where in `bytes` that key is.
    last_key: Option<(Database, std::ops::Range<usize>)>,
}

impl RecordWriter {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The content so far, without its frame.
    pub(crate) fn content(&self) -> &[u8] {
        self.bytes.get(FRAME_BYTES_MAX..).unwrap_or_default()
    }

    /// The length of the content so far, including the space reserved for its length prefix.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Reserves room for this many more bytes, in one allocation and with little more memory than they need.
    pub(crate) fn reserve(&mut self, more: usize) {
        self.bytes.reserve_exact(more.saturating_add(FRAME_BYTES_MAX));
    }

    /// The changes that were pushed since `len` was `start`. All of them must be changes of this key.
    pub(crate) fn changes_of_last_key<'a>(
        &'a self,
        start: usize,
        db: Database,
        key: &'a [u8],
    ) -> impl Iterator<Item = Change<'a>> {
        // This skips the space reserved for the length prefix, and the version byte.
        let rest = self.bytes.get(start.max(FRAME_BYTES_MAX + 1)..).unwrap_or_default();
        let effects = Effects { rest, last_key: Some((db, key)), bad: None };
        effects.map_while(|effect| match effect {
            Ok(Effect::Keyed { change, .. }) => Some(change),
            _ => None,
        })
    }

    /// Drops everything that was pushed.
    #[cold]
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Drops what was pushed since [`len`](Self::len) was `len`.
    pub(crate) fn truncate(&mut self, len: usize) {
        if len == 0 {
            // An empty record is never finished, so nothing else would free its buffer.
            return self.clear();
        }
        self.bytes.truncate(len);
        self.last_key = None;
    }

    /// Appends all effects of another record, whose content must already have been validated.
    pub(crate) fn push_content(&mut self, content: &[u8]) {
        self.begin();
        self.bytes.extend_from_slice(content.get(1..).unwrap_or_default());
        // The appended record starts with an explicit key, and the next change pushed here must do so too.
        self.last_key = None;
    }

    fn begin(&mut self) {
        if self.bytes.is_empty() {
            if self.bytes.capacity() == 0 {
                self.bytes = SPARE.take();
            }
            self.bytes.extend_from_slice(&[0; FRAME_BYTES_MAX]);
            self.bytes.push(VERSION);
        }
    }

    pub(crate) fn push(&mut self, effect: &Effect<'_>) {
        self.begin();
        match *effect {
            Effect::Flush { db: Some(db) } => write_operation(op::FLUSH_DB, db, &mut self.bytes),
            Effect::Flush { db: None } => self.bytes.push(op::FLUSH_ALL),
            Effect::Script { body, is_pinned } => {
                self.bytes.push(if is_pinned { op::PINNED_SCRIPT } else { op::SCRIPT });
                write_bytes(body, &mut self.bytes);
            }
            Effect::FlushScripts => self.bytes.push(op::FLUSH_SCRIPTS),
            Effect::BucketScripts { bucket, change } => {
                self.bytes.push(op::BUCKET_SCRIPTS);
                self.bytes.extend_from_slice(&bucket.0.to_le_bytes());
                self.push(&change.effect(None));
            }
            Effect::Libraries { change } => {
                self.bytes.push(op::LIBRARIES);
                write_bytes(change, &mut self.bytes);
            }
            Effect::Dictionary(owner, DictionaryChange::Add { content, trained_at: UnixMs(at) }) => {
                write_operation(op::ADD_DICTIONARY, owner.database(), &mut self.bytes);
                write_varint(at, &mut self.bytes);
                write_bytes(content, &mut self.bytes);
            }
            Effect::Dictionary(owner, DictionaryChange::Drop(id)) => {
                write_operation(op::DROP_DICTIONARY, owner.database(), &mut self.bytes);
                self.bytes.extend_from_slice(&id.0.to_le_bytes());
            }
            Effect::FlushSlots { db, slots } => {
                self.bytes.push(op::FLUSH_SLOTS);
                write_varint(db.map_or(0, |db| u64::from(u16::from(db)) + 1), &mut self.bytes);
                write_range(&slots, &mut self.bytes);
            }
            Effect::EmptySlots { slots } => {
                self.bytes.push(op::EMPTY_SLOTS);
                write_range(&slots, &mut self.bytes);
            }
            Effect::Import(Import { slots, started_in, from, position, slots_done, ring }) => {
                self.bytes.push(op::IMPORT);
                write_range(&slots, &mut self.bytes);
                let Position { epoch, seq } = position;
                let numbers = [started_in.0, from.0.into(), epoch.0, seq.0, slots_done.into(), ring.0];
                numbers.iter().for_each(|number| write_varint(*number, &mut self.bytes));
            }
            Effect::Source { position } => {
                self.bytes.push(op::SOURCE);
                write_bytes(position, &mut self.bytes);
            }
            Effect::KnownRing(RingEpoch(ring)) => {
                self.bytes.push(op::KNOWN_RING);
                write_varint(ring, &mut self.bytes);
            }
            Effect::FlushTag { db, tag, slots } => {
                write_operation(op::FLUSH_TAG, db, &mut self.bytes);
                self.bytes.extend_from_slice(&tag);
                write_range(&slots, &mut self.bytes);
            }
            Effect::Receipts(change) => change.write(&mut self.bytes),
            Effect::Keyed { db, key, change } => self.push_change(db, key, &change),
            Effect::Transfer(Transfer { from: (from_db, from), to: (db, key), is_copy }) => {
                self.push_head(if is_copy { op::COPY } else { op::RENAME }, db, key);
                write_database(from_db, &mut self.bytes);
                write_bytes(from, &mut self.bytes);
            }
            Effect::Index { db, name, definition } => {
                self.push_head(op::INDEX, db, name);
                write_bytes(definition, &mut self.bytes);
            }
            Effect::Swap([a, b]) => {
                write_operation(op::SWAP, a, &mut self.bytes);
                write_database(b, &mut self.bytes);
            }
            Effect::Usage { db, key, hint: UsageHint { kind, count, idle_ticks } } => {
                self.push_head(op::USAGE, db, key);
                self.bytes.extend_from_slice(&[kind as u8, count]);
                write_varint(idle_ticks, &mut self.bytes);
            }
        }
    }

    /// Frames the record, passes it to `sink`, and empties the writer.
    pub(crate) fn finish<R>(&mut self, sink: impl FnOnce(&[u8]) -> R) -> R {
        let start = self.write_frame();
        let result = sink(self.bytes.get(start..).unwrap_or_default());
        let mut bytes = std::mem::take(&mut self.bytes);
        if bytes.capacity() <= SPARE_BYTES_MAX {
            bytes.clear();
            SPARE.set(bytes);
        }
        self.last_key = None;
        result
    }

    /// Whether the buffer has hardly any spare capacity, so that the record's length is a fair measure of its memory.
    pub(crate) fn fills_buffer(&self) -> bool {
        self.bytes.capacity() - self.bytes.len() <= self.bytes.len() / SLACK_DIVISOR
    }

    /// Frames the record and returns it without a copy. The writer is empty afterwards.
    pub(crate) fn take(&mut self) -> Bytes {
        let start = self.write_frame();
        self.last_key = None;
        Bytes::from(std::mem::take(&mut self.bytes)).slice(start..)
    }

    /// The content without its frame, and without a copy.
    pub(crate) fn into_content(self) -> Bytes {
        if self.is_empty() { Bytes::new() } else { Bytes::from(self.bytes).slice(FRAME_BYTES_MAX..) }
    }

    /// Writes the length of the content in front of it. Returns the index at which the frame begins.
    fn write_frame(&mut self) -> usize {
        if self.bytes.is_empty() {
            self.bytes.extend_from_slice(&[0; FRAME_BYTES_MAX]);
        }
        let mut length = [0; FRAME_BYTES_MAX];
        let length = varint(self.content().len() as u64, &mut length);
        let start = FRAME_BYTES_MAX - length.len();
        if let Some(target) = self.bytes.get_mut(start..FRAME_BYTES_MAX) {
            target.copy_from_slice(length);
        }
        start
    }

    /// Writes an operation and its key, unless that is the key of the operation before.
    #[inline]
    fn push_head(&mut self, op: u8, db: Database, key: &[u8]) {
        let same = self
            .last_key
            .as_ref()
            .is_some_and(|(last_db, range)| *last_db == db && self.bytes.get(range.clone()) == Some(key));
        let out = &mut self.bytes;
        if same {
            out.push(op | SAME_KEY);
        } else {
            write_operation(op, db, out);
            write_bytes(key, out);
            self.last_key = Some((db, out.len() - key.len()..out.len()));
        }
    }

    fn push_change(&mut self, db: Database, key: &[u8], change: &Change<'_>) {
        let op = match change {
            Change::Put { expires_at: None, .. } => op::PUT,
            Change::Put { expires_at: Some(_), .. } => op::PUT_EXPIRING,
            Change::PutExtended { .. } => op::PUT_EXTENDED,
            Change::PutCompressed { .. } => op::PUT_COMPRESSED,
            Change::Recompress { .. } => op::RECOMPRESS,
            Change::Mark { .. } => op::MARK,
            Change::Splice { .. } => op::SPLICE,
            Change::Del => op::DEL,
            Change::Expire { at: Some(_) } => op::EXPIRE,
            Change::Expire { at: None } => op::PERSIST,
            Change::HashSet { .. } => op::HASH_SET,
            Change::HashDel { .. } => op::HASH_DEL,
            Change::HashExpire { at: Some(_), .. } => op::HASH_EXPIRE,
            Change::HashExpire { at: None, .. } => op::HASH_PERSIST,
            Change::ZSet { .. } => op::Z_SET,
            Change::ZDel { .. } => op::Z_DEL,
            Change::ZDelRange { .. } => op::Z_DEL_RANGE,
            Change::SetAdd { .. } => op::SET_ADD,
            Change::SetDel { .. } => op::SET_DEL,
            Change::ListInsert { .. } => op::LIST_INSERT,
            Change::ListReplace { .. } => op::LIST_REPLACE,
            Change::ListRemove { .. } => op::LIST_REMOVE,
            Change::Stream(_) => op::STREAM,
            Change::Json { .. } => op::JSON,
        };
        self.push_head(op, db, key);
        let out = &mut self.bytes;
        match *change {
            Change::Put { value, expires_at } => {
                if let Some(UnixMs(at)) = expires_at {
                    write_varint(at, out);
                }
                write_bytes(value, out);
            }
            Change::PutExtended { value, expires_at, extension } => {
                write_varint(expires_at.map_or(0, |UnixMs(at)| at.saturating_add(1)), out);
                write_extension(&extension, out);
                write_bytes(value, out);
            }
            Change::PutCompressed { frame, expires_at, extension } => {
                write_varint(expires_at.map_or(0, |UnixMs(at)| at.saturating_add(1)), out);
                write_extension(&extension, out);
                out.extend_from_slice(&frame.dictionary.0.to_le_bytes());
                write_bytes(frame.bytes, out);
            }
            Change::Recompress { dictionary, bytes } => {
                out.extend_from_slice(&dictionary.map_or(0, |id| id.0).to_le_bytes());
                write_bytes(bytes, out);
            }
            Change::Mark { marks } => write_extension(&Extension { marks, tags: &[] }, out),
            Change::Splice { offset, bytes } => {
                write_varint(offset, out);
                write_bytes(bytes, out);
            }
            Change::Del | Change::Expire { at: None } => {}
            Change::Expire { at: Some(UnixMs(at)) } => write_varint(at, out),
            Change::HashSet { field, value } => {
                write_bytes(field, out);
                write_bytes(value, out);
            }
            Change::ZSet { member, score } => {
                out.extend_from_slice(&score.to_le_bytes());
                write_bytes(member, out);
            }
            Change::ZDelRange { first, last } => {
                for (score, member) in [first, last] {
                    out.extend_from_slice(&score.to_le_bytes());
                    write_bytes(member, out);
                }
            }
            Change::HashExpire { field, at: Some(UnixMs(at)) } => {
                write_varint(at, out);
                write_bytes(field, out);
            }
            Change::HashExpire { field: bytes, at: None }
            | Change::HashDel { field: bytes }
            | Change::ZDel { member: bytes }
            | Change::SetAdd { member: bytes }
            | Change::SetDel { member: bytes } => write_bytes(bytes, out),
            Change::ListInsert { index, value } | Change::ListReplace { index, value } => {
                write_varint(index, out);
                write_bytes(value, out);
            }
            Change::ListRemove { index, count } => {
                write_varint(index, out);
                write_varint(count, out);
            }
            Change::Stream(change) => change.write(out),
            Change::Json { offset, removed, text } => {
                write_varint(offset, out);
                write_varint(removed, out);
                write_bytes(text, out);
            }
        }
    }
}

fn write_extension(extension: &Extension<'_>, out: &mut Vec<u8>) {
    let head = extension.head();
    let tags = extension.tags.as_flattened();
    write_varint((head.bytes().len() + tags.len()) as u64, out);
    out.extend_from_slice(head.bytes());
    out.extend_from_slice(tags);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_fills_its_buffer_if_it_ends_with_its_only_long_value() {
        let mut writer = RecordWriter::default();
        let value = vec![7; 100_000];
        let effect = |change| Effect::Keyed { db: Database::ZERO, key: b"key", change };
        drop(SPARE.take());
        writer.push(&effect(Change::Put { value: &value, expires_at: Some(UnixMs(1)) }));
        assert!(writer.fills_buffer());
        writer.push(&effect(Change::Del));
        assert!(!writer.fills_buffer(), "the buffer has doubled");
    }
}
