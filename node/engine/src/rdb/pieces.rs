//! Splits data from another server by shard, into batches of changes (pieces) for
//! [`Engine::restore`](crate::Engine::restore).

use bytes::Bytes;
use ringmaster_ring::{DATABASES, Database, Ring, SLOT_COUNT, ShardId, Slot, SlotRange};

use super::error::quoted;
use super::input::Input;
use super::read::{self, Buffers, foreign};
use super::{BadRdb, RdbKey, checked_body, payload_kind};
use crate::keyspace::{Extension, Marks, STRING_BYTES_MAX};
use crate::libraries::{Library, LibraryChange};
use crate::record::{Change, Effect, RecordWriter};
use crate::time::UnixMs;

/// A piece is full at this length, or earlier if the unfinished pieces of all shards would exceed `OPEN_PIECES_BYTES`.
const PIECE_BYTES: usize = 1 << 20;
const OPEN_PIECES_BYTES: usize = 8 << 20;

/// Collects changes into batches (pieces) for each shard. A shard must receive its pieces in order. Every key replaces
/// an earlier one of the same name. After an error, the pieces must be discarded.
#[derive(Debug)]
pub struct Pieces {
    /// For each slot, the index of its shard in `open`. Keys are dropped if their slot has no shard.
    owners: Vec<Option<u16>>,
    open: Vec<OpenPiece>,
    full: Vec<(ShardId, Bytes)>,
}

#[derive(Debug)]
struct OpenPiece {
    shard: ShardId,
    writer: RecordWriter,
    full_bytes: usize,
}

impl Pieces {
    #[must_use]
    pub fn new<'a>(shards: impl IntoIterator<Item = (ShardId, &'a [SlotRange])>) -> Self {
        let shards: Vec<_> = shards.into_iter().collect();
        let mut owners = vec![None; SLOT_COUNT.into()];
        for (index, (_, slots)) in (0..).zip(&shards) {
            for SlotRange { first, last } in *slots {
                let range = usize::from(first.number())..=usize::from(last.number());
                owners.get_mut(range).unwrap_or_default().fill(Some(index));
            }
        }
        let full_bytes = PIECE_BYTES.min(OPEN_PIECES_BYTES / shards.len().max(1));
        let open =
            shards.into_iter().map(|(shard, _)| OpenPiece { shard, writer: RecordWriter::default(), full_bytes });
        Self { owners, open: open.collect(), full: Vec::new() }
    }

    /// Prepares to collect data for each shard of `ring` that owns slots.
    #[must_use]
    pub fn of_ring(ring: &Ring) -> Self {
        Self::new(ring.shards.iter().map(|(id, shard)| (*id, &shard.slots[..])).filter(|(_, slots)| !slots.is_empty()))
    }

    /// Adds a value as DUMP returns it, even if it has expired. `extension` is the reply to `OBJECT EXTENSION`, or empty.
    pub fn put_dump(&mut self, key: RdbKey<'_>, payload: &[u8], extension: &[u8]) -> Result<(), BadRdb> {
        let name = key.name;
        let extension = Extension::read(extension);
        let extension = extension.ok_or_else(|| unsupported(name, "memcached metadata of a newer version".into()))?;
        let (mut body, version) = checked_body(payload).map_err(|error| error.of_key(name))?;
        let len = body.len() as u64;
        let input = &mut Input::of_payload(&mut body, version, STRING_BYTES_MAX, usize::MAX);
        let kind = payload_kind(input).ok_or_else(|| BadRdb::of_input(input, Some(name)))?;
        let mut full = Vec::new();
        let send = &mut |shard, piece| full.push((shard, piece));
        self.put_value(key, extension, kind, input, &mut Buffers::default(), send)?;
        self.full.append(&mut full);
        if input.offset() == len { Ok(()) } else { Err(BadRdb::of_input(input, Some(name))) }
    }

    /// Adds a string with memcached's flags to database 0.
    pub fn put_string(&mut self, key: &[u8], value: &[u8], flags: u32, expires_at: Option<UnixMs>) {
        let extension = Extension { marks: Marks { flags, ..Marks::default() }, tags: &[] };
        self.push(Database::ZERO, key, Change::put(value, expires_at, extension));
    }

    pub fn delete(&mut self, db: u64, key: &[u8]) -> Result<(), BadRdb> {
        database(db, key).map(|db| self.push(db, key, Change::Del))
    }

    /// Adds a library to all shards, where it replaces one of the same name.
    pub fn put_library(&mut self, library: &Library) {
        self.change_libraries(&LibraryChange::Put { libraries: vec![library.clone()], flush: false, replace: true });
    }

    pub fn flush_libraries(&mut self) {
        self.change_libraries(&LibraryChange::Flush);
    }

    pub fn take_full(&mut self) -> Vec<(ShardId, Bytes)> {
        std::mem::take(&mut self.full)
    }

    /// Removes and returns all remaining pieces, including those that are not full.
    pub fn take_all(&mut self) -> Vec<(ShardId, Bytes)> {
        self.full.extend(self.open.iter_mut().filter(|open| !open.writer.is_empty()).map(OpenPiece::take));
        self.take_full()
    }

    /// Adds a key and its value. Returns whether anything was added.
    pub(super) fn put_value(
        &mut self,
        RdbKey { db, name: key, expires_at }: RdbKey<'_>,
        extension: Extension<'_>,
        kind: u8,
        input: &mut Input<'_>,
        buffers: &mut Buffers,
        send: &mut dyn FnMut(ShardId, Bytes),
    ) -> Result<bool, BadRdb> {
        check_kind(kind, key, input)?;
        let db = database(db, key)?;
        self.full.drain(..).for_each(|(shard, piece)| send(shard, piece));
        let mut open = self.open_piece(key);
        let mut has_added = false;
        let mut is_collection = false;
        let mut push = |change: Change<'_>| {
            has_added = open.is_some();
            if let Some((shard, piece)) = open.as_mut().and_then(|open| open.push(&Effect::Keyed { db, key, change })) {
                send(shard, piece);
            }
        };
        let read = read::value(kind, input, buffers, &mut |change| {
            if let Change::Put { value, .. } = change {
                return push(Change::put(value, expires_at, extension));
            }
            if !std::mem::replace(&mut is_collection, true) {
                push(Change::Del);
            }
            push(change);
        });
        read.ok_or_else(|| BadRdb::of_input(input, Some(key)))?;
        if is_collection && expires_at.is_some() {
            push(Change::Expire { at: expires_at });
        }
        Ok(has_added)
    }

    fn open_piece(&mut self, key: &[u8]) -> Option<&mut OpenPiece> {
        let owner = (*self.owners.get(usize::from(Slot::of_key(key).number()))?)?;
        self.open.get_mut(usize::from(owner))
    }

    fn push(&mut self, db: Database, key: &[u8], change: Change<'_>) {
        let full = self.open_piece(key).and_then(|open| open.push(&Effect::Keyed { db, key, change }));
        self.full.extend(full);
    }

    fn change_libraries(&mut self, change: &LibraryChange) {
        for change in &change.encode() {
            self.full.extend(self.open.iter_mut().filter_map(|open| open.push(&Effect::Libraries { change })));
        }
    }
}

impl OpenPiece {
    /// Adds a change, and returns the piece if it is now full.
    fn push(&mut self, effect: &Effect<'_>) -> Option<(ShardId, Bytes)> {
        self.writer.push(effect);
        (self.writer.len() >= self.full_bytes).then(|| {
            let piece = self.take();
            // Reserve extra space, because the last change in a piece extends past the size limit.
            self.writer.reserve(self.full_bytes + self.full_bytes / 8);
            piece
        })
    }

    fn take(&mut self) -> (ShardId, Bytes) {
        (self.shard, std::mem::take(&mut self.writer).into_content())
    }
}

fn check_kind(kind: u8, key: &[u8], input: &mut Input<'_>) -> Result<(), BadRdb> {
    if read::is_supported(kind, input) {
        return Ok(());
    }
    if !foreign::is_foreign(kind, input) {
        return Err(unsupported(key, format!("a value of the unknown type {kind}")));
    }
    // Report the value as unsupported only if it is well-formed. Otherwise report the parse error.
    foreign::skip_value(kind, input).ok_or_else(|| BadRdb::of_input(input, Some(key)))?;
    Err(unsupported(key, "an array".into()))
}

fn unsupported(key: &[u8], what: String) -> BadRdb {
    BadRdb::Unsupported { key: quoted(key), what }
}

fn database(db: u64, key: &[u8]) -> Result<Database, BadRdb> {
    let number = u8::try_from(db).ok().filter(|number| *number < DATABASES);
    number.map(Database::from_byte).ok_or_else(|| BadRdb::Database { key: quoted(key), db })
}
