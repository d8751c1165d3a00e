//! A record describes the effect of a write on the data, as bytes that a replica can apply.
//!
//! A record is the whole effect of one command or transaction: a list of [`Effect`]s, most of which are a [`Change`] to
//! one key. It holds the result (`counter is 5`, not `add 1`), so a replica needs no clock, no randomness, and no
//! matching version of the command's code. Primaries and replicas change data through the same code, so they agree by
//! construction.
//!
//! ```text
//! frame   = varint(length of content) content          a length of 0 is a record that changes nothing
//! content = version:u8 change*                           version 1
//! change  = op:u8 [db bytes(key)] operands               if op's top bit is set, the key is omitted: it is the
//!                                                        same as before
//! db      = u8 [u8]                                      see `Database::encode`
//! bytes   = varint(length) byte*
//! ```
//! Integers are little-endian; varint is LEB128.

mod encoding;
mod import;
mod receipts;
mod scripts;
#[cfg(test)]
mod tests;
mod writer;

use ringmaster_ring::{Database, Position, RingEpoch, Seq, ShardEpoch, ShardId, Slot, SlotRange};

use crate::dictionary::{DictionaryChange, DictionaryId, Frame, Owner};
use crate::keyspace::{Extension, Marks, StreamChange, Tag, UsageHint, UsageKind};
use crate::time::UnixMs;

use encoding::take_database;
#[cfg(test)]
pub(crate) use encoding::write_frame;
pub(crate) use encoding::{
    split_frame, take_bytes, take_range, take_u8, take_u64, take_varint, write_bytes, write_range, write_varint,
};
pub use import::Import;
pub use receipts::SessionId;
pub(crate) use receipts::{Receipt, ReceiptChange};
pub use scripts::{BucketId, CacheChange, ScriptId, script_id};
pub(crate) use writer::RecordWriter;

/// The version of the format that this build writes. A reader refuses any other.
const VERSION: u8 = 1;
const SAME_KEY: u8 = 0x80;

/// A change to one key. `Lane::apply` defines what each change does. None can fail on data that primaries wrote.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Change<'a> {
    /// Sets the key to this string, replacing any value.
    Put {
        value: &'a [u8],
        expires_at: Option<UnixMs>,
    },
    /// Like `Put`, with an extension. This and `Mark` exist since level 8.
    PutExtended {
        value: &'a [u8],
        expires_at: Option<UnixMs>,
        extension: Extension<'a>,
    },
    /// Like `PutExtended`, for a compressed string. This and `Recompress` exist since level 14.
    PutCompressed {
        frame: Frame<'a>,
        expires_at: Option<UnixMs>,
        extension: Extension<'a>,
    },
    /// Stores a string in another form: with this dictionary, or plain. No client can observe that.
    Recompress {
        dictionary: Option<DictionaryId>,
        bytes: &'a [u8],
    },
    /// Sets a string's memcached metadata: its flags, stale bit and CAS value.
    Mark {
        marks: Marks,
    },
    /// Bytes are written into a string at an offset; a gap before it is filled with zeros. Absent keys begin empty.
    Splice {
        offset: u64,
        bytes: &'a [u8],
    },
    /// The key is deleted.
    Del,
    /// The key gets this expiry, or loses the one that it has.
    Expire {
        at: Option<UnixMs>,
    },
    HashSet {
        field: &'a [u8],
        value: &'a [u8],
    },
    /// Sets or clears the expiry of a hash field. `HashSet` also clears it. Exists since level 3.
    HashExpire {
        field: &'a [u8],
        at: Option<UnixMs>,
    },
    /// A collection that loses its last element is deleted. This holds for the other types, too.
    HashDel {
        field: &'a [u8],
    },
    ZSet {
        member: &'a [u8],
        score: f64,
    },
    ZDel {
        member: &'a [u8],
    },
    /// Removes the members from one score and member through another, in the set's order. The bounds need not be in the
    /// set, and the key may be absent, so that it also applies to the part of a set that a scan has sent. Exists
    /// since level 14.
    ZDelRange {
        first: (f64, &'a [u8]),
        last: (f64, &'a [u8]),
    },
    SetAdd {
        member: &'a [u8],
    },
    SetDel {
        member: &'a [u8],
    },
    /// Inserts an element before the one that has this index now, or at the end if `index` is the length.
    ListInsert {
        index: u64,
        value: &'a [u8],
    },
    ListReplace {
        index: u64,
        value: &'a [u8],
    },
    /// Removes `count` elements from `index` on.
    ListRemove {
        index: u64,
        count: u64,
    },
    Stream(StreamChange<'a>),
    /// Replaces `removed` bytes of a JSON document's text. An absent key begins empty. Exists since level 16.
    Json {
        offset: u64,
        removed: u64,
        text: &'a [u8],
    },
}

impl<'a> Change<'a> {
    /// Sets the key to this string. Uses `Put` if the extension is empty, since members of every feature level can read
    /// that.
    #[inline]
    pub(crate) fn put(value: &'a [u8], expires_at: Option<UnixMs>, extension: Extension<'a>) -> Self {
        if extension.is_empty() {
            Self::Put { value, expires_at }
        } else {
            Self::PutExtended { value, expires_at, extension }
        }
    }

    /// Whether it sets the key to a string, whatever the key held before.
    pub(crate) fn is_put(&self) -> bool {
        matches!(self, Self::Put { .. } | Self::PutExtended { .. } | Self::PutCompressed { .. })
    }

    /// Whether clients can tell that the change was made.
    pub(crate) fn is_observable(&self) -> bool {
        !matches!(self, Self::Recompress { .. })
    }

    /// Whether it adds or sets an element of a hash, set, sorted set or list.
    pub(crate) fn adds_element(&self) -> bool {
        matches!(self, Self::HashSet { .. } | Self::SetAdd { .. } | Self::ZSet { .. } | Self::ListInsert { .. })
    }
}

/// Gives the key `to` the whole entry of another key, which exists: its value, expiry and extension.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Transfer<'a> {
    pub(crate) from: (Database, &'a [u8]),
    pub(crate) to: (Database, &'a [u8]),
    /// Whether `from` keeps its entry, as in COPY.
    pub(crate) is_copy: bool,
}

impl Transfer<'_> {
    /// The slot of both keys, if they are in the same one.
    pub(crate) fn slot(&self) -> Option<Slot> {
        let [from, to] = [self.from, self.to].map(|(db, key)| db.slot_of(key));
        (from == to).then_some(to)
    }
}

/// One step of a record.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Effect<'a> {
    Keyed {
        db: Database,
        key: &'a [u8],
        change: Change<'a>,
    },
    /// This and `Swap` exist since level 14.
    Transfer(Transfer<'a>),
    /// Swaps two of the databases 0 to 15.
    Swap([Database; 2]),
    /// How a key was used at another member. It changes no data, and the key may be absent. Exists since level 14.
    Usage {
        db: Database,
        key: &'a [u8],
        hint: UsageHint,
    },
    /// Deletes every key of one database, or of all databases.
    Flush {
        db: Option<Database>,
    },
    /// Adds a script for EVALSHA. Unless `is_pinned` is set, it may be evicted to make room for others.
    Script {
        body: &'a [u8],
        is_pinned: bool,
    },
    /// Removes all scripts.
    FlushScripts,
    /// Changes a bucket's script cache. Exists since level 11.
    BucketScripts {
        bucket: BucketId,
        change: CacheChange<'a>,
    },
    /// Changes the function libraries. `libraries` defines the format. Exists since level 3.
    Libraries {
        change: &'a [u8],
    },
    /// Exists since level 14.
    Dictionary(Owner, DictionaryChange<'a>),
    /// Deletes the keys of these slots, in one database or in all. It replaces `Flush` when the member holds slots that
    /// its shard does not own.
    FlushSlots {
        db: Option<Database>,
        slots: SlotRange,
    },
    /// Deletes all state of these slots, because another shard owns them: their keys, and the progress of any import.
    EmptySlots {
        slots: SlotRange,
    },
    /// Marks the record's changes as imported from another shard, and gives the import's progress.
    Import(Import),
    /// The ring epoch that the writer knew when it emptied slots.
    KnownRing(RingEpoch),
    /// The shard's position in the replication stream of the Redis or Valkey source that it migrates from.
    /// `engine::follow` defines the format. Exists since level 12.
    Source {
        position: &'a [u8],
    },
    /// Invalidates a database's entries that have this tag, in these slots. Exists since level 8.
    FlushTag {
        db: Database,
        tag: Tag,
        slots: SlotRange,
    },
    /// It changes no data. Exists since level 16.
    Receipts(ReceiptChange<'a>),
    /// Defines a search index, or drops it if `definition` is empty. That is the arguments of FT.CREATE after the name,
    /// each as `bytes`. Exists since level 16.
    Index {
        db: Database,
        name: &'a [u8],
        definition: &'a [u8],
    },
}

/// The bytes are not a valid record, or do not match the data that they should change. The replica has diverged: it
/// must request a full sync, and acknowledge nothing before that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRecord {
    #[error("a record ends early")]
    Short,
    #[error("records of version {0} are not known here")]
    Version(u8),
    #[error("a record holds the unknown operation {0}")]
    Operation(u8),
    #[error("a batch from {first} to {last} holds {found} records")]
    Count { first: u64, last: u64, found: u64 },
    #[error("a batch begins with record {first}, but the log ends with record {end}")]
    OutOfSequence { first: u64, end: u64 },
    #[error("a record does not fit the data it changes")]
    Diverged,
    #[error("a compression dictionary is damaged or missing")]
    Dictionary,
    #[error("a compressed value is damaged")]
    Compressed,
    /// Nothing is wrong with the record itself.
    #[error("a record builds on a value that cannot be read from the disk tier")]
    Unreadable,
}

mod op {
    pub(super) const PUT: u8 = 1;
    pub(super) const PUT_EXPIRING: u8 = 2;
    pub(super) const SPLICE: u8 = 3;
    pub(super) const DEL: u8 = 4;
    pub(super) const EXPIRE: u8 = 5;
    pub(super) const PERSIST: u8 = 6;
    pub(super) const HASH_SET: u8 = 7;
    pub(super) const HASH_DEL: u8 = 8;
    pub(super) const Z_SET: u8 = 9;
    pub(super) const Z_DEL: u8 = 10;
    pub(super) const SET_ADD: u8 = 11;
    pub(super) const SET_DEL: u8 = 12;
    pub(super) const LIST_INSERT: u8 = 13;
    pub(super) const LIST_REPLACE: u8 = 14;
    pub(super) const LIST_REMOVE: u8 = 15;
    pub(super) const FLUSH_DB: u8 = 16;
    pub(super) const FLUSH_ALL: u8 = 17;
    /// [`StreamChange`](crate::keyspace::StreamChange) owns the format of what follows.
    pub(super) const STREAM: u8 = 18;
    pub(super) const HASH_EXPIRE: u8 = 19;
    pub(super) const HASH_PERSIST: u8 = 20;
    /// `keyspace::extension` owns the format of an extension.
    pub(super) const PUT_EXTENDED: u8 = 21;
    pub(super) const MARK: u8 = 22;
    /// Feature levels 10 to 13 wrote this for migrated keys. Its four bytes do not identify their eviction policy, so
    /// they are skipped.
    pub(super) const RAW_USAGE: u8 = 23;
    /// Exists since level 14. The operands are the kind and the count, one byte each, and the idle time in
    /// ticks as a varint.
    pub(super) const USAGE: u8 = 24;
    /// These exist since level 14. The key of `RENAME` and `COPY` is the destination, and their operands
    /// are the source's database and name. `SWAP` has no key, and two databases.
    pub(super) const RENAME: u8 = 25;
    pub(super) const COPY: u8 = 26;
    pub(super) const SWAP: u8 = 27;
    pub(super) const Z_DEL_RANGE: u8 = 28;
    /// These four exist since level 14. A dictionary's ID has eight bytes, and 0 stands for none.
    pub(super) const PUT_COMPRESSED: u8 = 29;
    pub(super) const RECOMPRESS: u8 = 30;
    pub(super) const ADD_DICTIONARY: u8 = 31;
    pub(super) const DROP_DICTIONARY: u8 = 32;
    /// These two exist since level 16. The key of `INDEX` is the name of the index.
    pub(super) const JSON: u8 = 33;
    pub(super) const INDEX: u8 = 34;
    pub(super) const SCRIPT: u8 = 64;
    pub(super) const PINNED_SCRIPT: u8 = 65;
    pub(super) const FLUSH_SCRIPTS: u8 = 66;
    pub(super) const LIBRARIES: u8 = 67;
    /// Exists since level 11. Eight bytes identify the bucket, and one of the three script operations follows.
    pub(super) const BUCKET_SCRIPTS: u8 = 68;
    /// The operations from here on are for slot migrations, and exist since level 4.
    pub(super) const FLUSH_SLOTS: u8 = 80;
    pub(super) const EMPTY_SLOTS: u8 = 81;
    pub(super) const IMPORT: u8 = 82;
    pub(super) const KNOWN_RING: u8 = 83;
    /// Exists since level 8.
    pub(super) const FLUSH_TAG: u8 = 84;
    /// Exists since level 12.
    pub(super) const SOURCE: u8 = 85;
    /// These three exist since level 16. `receipts` owns the format of what follows.
    pub(super) const RECEIPT: u8 = 86;
    pub(super) const FENCE: u8 = 87;
    pub(super) const HORIZON: u8 = 88;
}

/// The effects of one record's content, in order. The iterator ends after the first error.
pub(crate) fn effects(content: &[u8]) -> Effects<'_> {
    let mut rest = content;
    let bad = match take_u8(&mut rest) {
        None | Some(VERSION) => None,
        Some(other) => Some(BadRecord::Version(other)),
    };
    Effects { rest, last_key: None, bad }
}

#[derive(Debug)]
pub(crate) struct Effects<'a> {
    rest: &'a [u8],
    last_key: Option<(Database, &'a [u8])>,
    bad: Option<BadRecord>,
}

impl<'a> Iterator for Effects<'a> {
    type Item = Result<Effect<'a>, BadRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        let result = loop {
            match self.bad.take() {
                Some(bad) => break Err(bad),
                None if self.rest.is_empty() => return None,
                None if self.rest.first().is_some_and(|tagged| tagged & !SAME_KEY == op::RAW_USAGE) => {
                    self.bad = self.skip_raw_usage().is_none().then_some(BadRecord::Short);
                }
                None => break self.read(),
            }
        };
        if result.is_err() {
            self.rest = &[];
        }
        Some(result)
    }
}

impl<'a> Effects<'a> {
    /// Whether no effect is left.
    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_empty() && self.bad.is_none()
    }

    /// Whether the next effect [adds an element](Change::adds_element) to the key of the last one.
    #[inline]
    pub(crate) fn continues_elements(&self) -> bool {
        let adds = |op| matches!(op, op::HASH_SET | op::SET_ADD | op::Z_SET | op::LIST_INSERT);
        self.rest.first().is_some_and(|tagged| adds(tagged ^ SAME_KEY))
    }

    /// Takes the changes for which [`continues_elements`](Self::continues_elements) holds. A malformed one is left as
    /// the next effect's error.
    pub(crate) fn further_elements(&mut self) -> impl Iterator<Item = Change<'a>> {
        std::iter::from_fn(move || {
            let tagged = self.continues_elements().then(|| take_u8(&mut self.rest))??;
            let change = read_change(tagged ^ SAME_KEY, &mut self.rest).ok().flatten();
            if change.is_none() {
                (self.rest, self.bad) = (&[], Some(BadRecord::Short));
            }
            change
        })
    }

    fn read(&mut self) -> Result<Effect<'a>, BadRecord> {
        let rest = &mut self.rest;
        let tagged = take_u8(rest).ok_or(BadRecord::Short)?;
        match tagged {
            op::FLUSH_ALL => return Ok(Effect::Flush { db: None }),
            op::SCRIPT | op::PINNED_SCRIPT => {
                let body = take_bytes(rest).ok_or(BadRecord::Short)?;
                return Ok(Effect::Script { body, is_pinned: tagged == op::PINNED_SCRIPT });
            }
            op::FLUSH_SCRIPTS => return Ok(Effect::FlushScripts),
            op::BUCKET_SCRIPTS => {
                let bucket = BucketId(take_u64(rest).ok_or(BadRecord::Short)?);
                let change = match take_u8(rest).ok_or(BadRecord::Short)? {
                    inner @ (op::SCRIPT | op::PINNED_SCRIPT) => {
                        let body = take_bytes(rest).ok_or(BadRecord::Short)?;
                        CacheChange::Insert { body, is_pinned: inner == op::PINNED_SCRIPT }
                    }
                    op::FLUSH_SCRIPTS => CacheChange::Flush,
                    other => return Err(BadRecord::Operation(other)),
                };
                return Ok(Effect::BucketScripts { bucket, change });
            }
            op::LIBRARIES => return Ok(Effect::Libraries { change: take_bytes(rest).ok_or(BadRecord::Short)? }),
            op::SOURCE => return Ok(Effect::Source { position: take_bytes(rest).ok_or(BadRecord::Short)? }),
            op::FLUSH_DB => return Ok(Effect::Flush { db: Some(take_database(rest).ok_or(BadRecord::Short)?) }),
            op::SWAP => {
                let mut take = || take_database(rest).filter(|db| db.bucket().is_none()).ok_or(BadRecord::Short);
                return Ok(Effect::Swap([take()?, take()?]));
            }
            op::ADD_DICTIONARY | op::DROP_DICTIONARY => return read_dictionary(tagged, rest).ok_or(BadRecord::Short),
            op::RECEIPT..=op::HORIZON => {
                return ReceiptChange::read(tagged, rest).map(Effect::Receipts).ok_or(BadRecord::Short);
            }
            op::FLUSH_SLOTS..=op::FLUSH_TAG => return read_slot_effect(tagged, rest).ok_or(BadRecord::Short),
            _ => {}
        }
        let (db, key) = self.read_key(tagged).ok_or(BadRecord::Short)?;
        let rest = &mut self.rest;
        Ok(match tagged & !SAME_KEY {
            op::USAGE => Effect::Usage { db, key, hint: read_hint(rest).ok_or(BadRecord::Short)? },
            op::INDEX => Effect::Index { db, name: key, definition: take_bytes(rest).ok_or(BadRecord::Short)? },
            op @ (op::RENAME | op::COPY) => {
                let from = take_database(rest).zip(take_bytes(rest)).ok_or(BadRecord::Short)?;
                Effect::Transfer(Transfer { from, to: (db, key), is_copy: op == op::COPY })
            }
            op => Effect::Keyed { db, key, change: read_change(op, rest)?.ok_or(BadRecord::Short)? },
        })
    }

    #[inline]
    fn read_key(&mut self, tagged: u8) -> Option<(Database, &'a [u8])> {
        if tagged & SAME_KEY == 0 {
            self.last_key = Some((take_database(&mut self.rest)?, take_bytes(&mut self.rest)?));
        }
        self.last_key
    }

    #[cold]
    fn skip_raw_usage(&mut self) -> Option<()> {
        let tagged = take_u8(&mut self.rest)?;
        self.read_key(tagged)?;
        self.rest = self.rest.get(size_of::<u32>()..)?;
        Some(())
    }
}

/// Reads a usage hint. If its kind was added by a later version, only the idle time is used.
fn read_hint(rest: &mut &[u8]) -> Option<UsageHint> {
    let kind = UsageKind::ALL.get(usize::from(take_u8(rest)?)).copied().unwrap_or(UsageKind::Recency);
    Some(UsageHint { kind, count: take_u8(rest)?, idle_ticks: take_varint(rest)? })
}

fn read_dictionary<'a>(op: u8, rest: &mut &'a [u8]) -> Option<Effect<'a>> {
    let owner = Owner::of(take_database(rest)?);
    let change = match op {
        op::ADD_DICTIONARY => {
            DictionaryChange::Add { trained_at: UnixMs(take_varint(rest)?), content: take_bytes(rest)? }
        }
        _ => DictionaryChange::Drop(DictionaryId(take_u64(rest)?)),
    };
    Some(Effect::Dictionary(owner, change))
}

/// Reads an effect on whole slots. `None` if the bytes end early or a slot number is invalid.
fn read_slot_effect(op: u8, rest: &mut &[u8]) -> Option<Effect<'static>> {
    Some(match op {
        op::FLUSH_SLOTS => {
            let db = take_varint(rest)?.checked_sub(1).map(u16::try_from).transpose().ok()?;
            let db = db.map(Database::try_from).transpose().ok()?;
            Effect::FlushSlots { db, slots: take_range(rest)? }
        }
        op::FLUSH_TAG => {
            Effect::FlushTag { db: take_database(rest)?, tag: take_u64(rest)?.to_le_bytes(), slots: take_range(rest)? }
        }
        op::EMPTY_SLOTS => Effect::EmptySlots { slots: take_range(rest)? },
        op::IMPORT => Effect::Import(Import {
            slots: take_range(rest)?,
            started_in: RingEpoch(take_varint(rest)?),
            from: ShardId(take_varint(rest)?.try_into().ok()?),
            position: Position { epoch: ShardEpoch(take_varint(rest)?), seq: Seq(take_varint(rest)?) },
            slots_done: take_varint(rest)?.try_into().ok()?,
            ring: RingEpoch(take_varint(rest)?),
        }),
        _ => Effect::KnownRing(RingEpoch(take_varint(rest)?)),
    })
}

fn read_change<'a>(op: u8, rest: &mut &'a [u8]) -> Result<Option<Change<'a>>, BadRecord> {
    let change = || {
        Some(Ok(match op {
            op::PUT => Change::Put { value: take_bytes(rest)?, expires_at: None },
            op::PUT_EXPIRING => {
                let expires_at = Some(UnixMs(take_varint(rest)?));
                Change::Put { value: take_bytes(rest)?, expires_at }
            }
            op::PUT_EXTENDED => {
                let expires_at = take_varint(rest)?.checked_sub(1).map(UnixMs);
                let extension = Extension::read(take_bytes(rest)?)?;
                Change::PutExtended { value: take_bytes(rest)?, expires_at, extension }
            }
            op::PUT_COMPRESSED => Change::PutCompressed {
                expires_at: take_varint(rest)?.checked_sub(1).map(UnixMs),
                extension: Extension::read(take_bytes(rest)?)?,
                frame: Frame { dictionary: DictionaryId(take_u64(rest)?), bytes: take_bytes(rest)? },
            },
            op::RECOMPRESS => {
                let dictionary = Some(take_u64(rest)?).filter(|id| *id != 0).map(DictionaryId);
                Change::Recompress { dictionary, bytes: take_bytes(rest)? }
            }
            op::MARK => Change::Mark { marks: Extension::read(take_bytes(rest)?)?.marks },
            op::SPLICE => Change::Splice { offset: take_varint(rest)?, bytes: take_bytes(rest)? },
            op::JSON => {
                Change::Json { offset: take_varint(rest)?, removed: take_varint(rest)?, text: take_bytes(rest)? }
            }
            op::DEL => Change::Del,
            op::EXPIRE => Change::Expire { at: Some(UnixMs(take_varint(rest)?)) },
            op::PERSIST => Change::Expire { at: None },
            op::HASH_SET => Change::HashSet { field: take_bytes(rest)?, value: take_bytes(rest)? },
            op::HASH_DEL => Change::HashDel { field: take_bytes(rest)? },
            op::HASH_EXPIRE => {
                let at = Some(UnixMs(take_varint(rest)?));
                Change::HashExpire { field: take_bytes(rest)?, at }
            }
            op::HASH_PERSIST => Change::HashExpire { field: take_bytes(rest)?, at: None },
            op::Z_SET => Change::ZSet { score: f64::from_bits(take_u64(rest)?), member: take_bytes(rest)? },
            op::Z_DEL => Change::ZDel { member: take_bytes(rest)? },
            op::Z_DEL_RANGE => {
                let mut take_bound = || Some((f64::from_bits(take_u64(rest)?), take_bytes(rest)?));
                Change::ZDelRange { first: take_bound()?, last: take_bound()? }
            }
            op::SET_ADD => Change::SetAdd { member: take_bytes(rest)? },
            op::SET_DEL => Change::SetDel { member: take_bytes(rest)? },
            op::LIST_INSERT => Change::ListInsert { index: take_varint(rest)?, value: take_bytes(rest)? },
            op::LIST_REPLACE => Change::ListReplace { index: take_varint(rest)?, value: take_bytes(rest)? },
            op::LIST_REMOVE => Change::ListRemove { index: take_varint(rest)?, count: take_varint(rest)? },
            op::STREAM => match StreamChange::read(rest)? {
                Ok(change) => Change::Stream(change),
                Err(error) => return Some(Err(error)),
            },
            other => return Some(Err(BadRecord::Operation(other))),
        }))
    };
    let mut change = change;
    change().transpose()
}
