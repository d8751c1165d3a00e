//! Reads an RDB file key by key. It holds one element at a time, however large the file and its collections are.
//!
//! ```text
//! file = ("REDIS" digit{4} | "VALKEY" digit{3}) (opcode operands | type key value)* 0xff crc:u64
//! ```

use std::collections::BTreeMap;
use std::io::BufRead;

use bytes::Bytes;
use ringmaster_ring::{SLOT_COUNT, ShardId, Slot, SlotRange};

use super::error::quoted;
use super::input::Input;
use super::read::{self, Buffers, foreign};
use super::{
    BadRdb, NO_EXPIRY, Pieces, VERSION_OF_REDIS_8_10, VERSION_OF_VALKEY_9, VERSION_OF_VALKEY_9_2, kind, opcode,
};
use crate::keyspace::Extension;
use crate::time::UnixMs;

const VERSION_WITH_CHECKSUM: u16 = 5;
/// Servers write about ten short auxiliary fields that matter. Fields beyond these limits on count and length are
/// dropped.
const AUX_FIELDS_MAX: usize = 64;
const AUX_BYTES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdbKey<'a> {
    pub db: u64,
    pub name: &'a [u8],
    pub expires_at: Option<UnixMs>,
}

/// A streaming RDB reader, which consumes no bytes past the end of the file. Its output is unverified until
/// [`next_key`](Self::next_key) returns `None`, and must be discarded after any error.
pub struct RdbReader<'a> {
    input: Input<'a>,
    state: State,
    db: u64,
    key: Vec<u8>,
    expires_at: Option<UnixMs>,
    buffers: Buffers,
    aux: BTreeMap<Vec<u8>, Vec<u8>>,
    libraries: Vec<Vec<u8>>,
    /// Slots that a Valkey node was importing. Their keys are partial copies of another node's, and are skipped.
    importing: Vec<SlotRange>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    BetweenKeys,
    /// A key has been read but not yet returned to the caller. Holds the type byte of its value.
    AtKey(u8),
    AtValue(u8),
    Ended,
}

impl<'a> RdbReader<'a> {
    /// Reads the header.
    pub fn new(reader: &'a mut dyn BufRead) -> Result<Self, BadRdb> {
        let mut input = Input::of_file(reader);
        let header: [u8; 9] = input.array().ok_or_else(|| BadRdb::of_input(&mut input, None))?;
        input.version = version_of(&header)?;
        let (db, key, expires_at, buffers, aux, libraries, importing) = Default::default();
        Ok(Self { input, state: State::BetweenKeys, db, key, expires_at, buffers, aux, libraries, importing })
    }

    /// The next key, or `None` at the end of an intact file. Skips the previous key's value unless that was read.
    pub fn next_key(&mut self) -> Result<Option<RdbKey<'_>>, BadRdb> {
        let Some(kind) = self.advance()? else { return Ok(None) };
        self.state = State::AtValue(kind);
        Ok(Some(RdbKey { db: self.db, name: &self.key, expires_at: self.expires_at }))
    }

    /// Whether [`next_key`](Self::next_key) would return `None`.
    pub fn is_empty(&mut self) -> Result<bool, BadRdb> {
        Ok(self.advance()?.is_none())
    }

    /// Adds the current key to `pieces`, and passes each piece that fills up to `send`. Returns false if it added
    /// nothing: the collection is empty, or no shard has the key's slot.
    pub fn read_value(&mut self, pieces: &mut Pieces, send: &mut dyn FnMut(ShardId, Bytes)) -> Result<bool, BadRdb> {
        let State::AtValue(kind) = self.state else { return Ok(false) };
        self.state = State::BetweenKeys;
        let key = RdbKey { db: self.db, name: &self.key, expires_at: self.expires_at };
        pieces.put_value(key, Extension::default(), kind, &mut self.input, &mut self.buffers, send)
    }

    /// Looks up an auxiliary field, such as `redis-ver`, among those read so far. These fields come before the first
    /// key.
    #[must_use]
    pub fn aux(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.aux.get(name.as_bytes())?).ok()
    }

    /// The code of the function libraries that have been read so far.
    #[must_use]
    pub fn libraries(&self) -> &[Vec<u8>] {
        &self.libraries
    }

    /// How many bytes have been read.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.input.offset()
    }

    /// Advances to the first key that the caller has not seen, and returns the type of its value.
    fn advance(&mut self) -> Result<Option<u8>, BadRdb> {
        loop {
            match self.state {
                State::Ended => return Ok(None),
                State::AtKey(kind) if !self.is_importing_key() => return Ok(Some(kind)),
                State::AtKey(kind) | State::AtValue(kind) => {
                    self.skip_value(kind).ok_or_else(|| BadRdb::of_input(&mut self.input, Some(&self.key)))?;
                    self.state = State::BetweenKeys;
                }
                State::BetweenKeys => self.state = self.read_key()?,
            }
        }
    }

    fn is_importing_key(&self) -> bool {
        self.importing.iter().any(|slots| slots.contains(Slot::of_key(&self.key)))
    }

    fn skip_value(&mut self, kind: u8) -> Option<()> {
        match kind {
            kind::STRING => self.input.skip_string(),
            _ if foreign::is_foreign(kind, &self.input) => foreign::skip_value(kind, &mut self.input),
            _ => read::value(kind, &mut self.input, &mut self.buffers, &mut |_| {}),
        }
    }

    fn read_key(&mut self) -> Result<State, BadRdb> {
        self.expires_at = None;
        let kind = self.read_opcodes().ok_or_else(|| self.error())?;
        if kind == opcode::EOF {
            let is_intact = self.read_checksum().ok_or_else(|| self.error())?;
            return if is_intact { Ok(State::Ended) } else { Err(self.damaged("wrong checksum".into())) };
        }
        if !read::is_supported(kind, &self.input) && !foreign::is_foreign(kind, &self.input) {
            return Err(self.damaged(format!("type {kind} is unknown, or an extension of another server")));
        }
        self.input.string(&mut self.key).map(|_| State::AtKey(kind)).ok_or_else(|| self.error())
    }

    /// Reads all opcodes up to the next key or the end of the file. Returns the key's type byte or the end marker.
    fn read_opcodes(&mut self) -> Option<u8> {
        loop {
            let input = &mut self.input;
            match input.byte()? {
                opcode::EXPIRE_MS => self.expires_at = expiry(i64::from_le_bytes(input.array()?)),
                opcode::EXPIRE_S => self.expires_at = expiry(i64::from(i32::from_le_bytes(input.array()?)) * 1_000),
                opcode::SELECT_DB => self.db = input.length()?,
                opcode::FREQUENCY => input.skip(1)?,
                opcode::IDLE => input.skip_lengths(1)?,
                opcode::RESIZE_DB => input.skip_lengths(2)?,
                opcode::SLOT_INFO => input.skip_lengths(3)?,
                opcode::MODULE_AUX => input.length().and_then(|_module| foreign::skip_module_data(input))?,
                opcode::KEY_METADATA if input.is_redis_dialect() => foreign::skip_key_metadata(input)?,
                opcode::HASH_TEMPLATE if input.is_redis_dialect() => {
                    let id = input.length()?;
                    let fields = input.strings()?;
                    input.hash_templates.insert(id, fields.into());
                }
                opcode::SLOT_IMPORT if input.version >= VERSION_OF_VALKEY_9 => self.read_slot_import()?,
                opcode::AUX => self.read_aux()?,
                kind::LIBRARY => self.libraries.push(input.string(&mut self.key)?.to_vec()),
                other => return Some(other),
            }
        }
    }

    fn read_aux(&mut self) -> Option<()> {
        let [name, value] = &mut self.buffers;
        let name = self.input.string(name)?;
        let value = self.input.string(value)?;
        if self.aux.len() < AUX_FIELDS_MAX && name.len() + value.len() <= AUX_BYTES_MAX {
            self.aux.insert(name.to_vec(), value.to_vec());
        }
        Some(())
    }

    /// Reads the name of a slot migration and its slot ranges.
    fn read_slot_import(&mut self) -> Option<()> {
        self.input.skip_string()?;
        (0..self.input.length()?).try_for_each(|_| {
            let mut slot = || Slot::new(self.input.length()?.try_into().ok()?);
            let slots = SlotRange { first: slot()?, last: slot()? };
            (self.importing.len() < usize::from(SLOT_COUNT)).then(|| self.importing.push(slots))
        })
    }

    /// Whether the checksum is right. A server with `rdbchecksum no` writes 0.
    fn read_checksum(&mut self) -> Option<bool> {
        let computed = self.input.checksum()?;
        let stored =
            if self.input.version < VERSION_WITH_CHECKSUM { 0 } else { u64::from_le_bytes(self.input.array()?) };
        self.input.consume()?;
        Some(stored == 0 || stored == computed)
    }

    fn error(&mut self) -> BadRdb {
        BadRdb::of_input(&mut self.input, None)
    }

    fn damaged(&self, what: String) -> BadRdb {
        BadRdb::Damaged { offset: self.offset(), what }
    }
}

fn version_of(header: &[u8]) -> Result<u16, BadRdb> {
    let after = |magic: &str| str::from_utf8(header).ok()?.strip_prefix(magic)?.parse::<u16>().ok();
    match (after("REDIS"), after("VALKEY")) {
        (Some(version @ 1..=VERSION_OF_REDIS_8_10), _)
        | (_, Some(version @ VERSION_OF_VALKEY_9..=VERSION_OF_VALKEY_9_2)) => Ok(version),
        (Some(version @ 1..), _) | (_, Some(version @ VERSION_OF_VALKEY_9..)) => Err(BadRdb::TooNew(version)),
        _ => Err(BadRdb::NotRdb(quoted(header))),
    }
}

fn expiry(unix_ms: i64) -> Option<UnixMs> {
    (unix_ms != NO_EXPIRY).then_some(UnixMs(unix_ms.max(1).cast_unsigned()))
}
