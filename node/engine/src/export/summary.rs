//! The summary of an export, including the data that an RDB file cannot represent, and the errors of an export.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::RdbVersion;
use crate::bloom::Filter;
use crate::keyspace::{Entry, Extension, InstantLost, Kind, ValueRef};
use crate::libraries::Library;

const SHOWN_BYTES_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ExportError {
    #[error("the cluster is being restored, so its data is incomplete: export it when it is ready")]
    Restoring,
    #[error("the cluster follows a source, which still serves the data: export the source, or cut over first")]
    Following,
    #[error("this member is not an in-sync copy of a shard: try again, or connect to a primary")]
    NotInSync,
    #[error("slots are migrating between shards: try again when they have moved")]
    SlotsMoved,
    #[error("this member is busy with other exports: try again later")]
    TooMany,
    #[error("a long script or an unresponsive copy has blocked the data for too long: try again")]
    Blocked,
    #[error("this member cannot read one of its values: check its log and its disk tier")]
    Unreadable,
    #[error(
        "the key {key} ({bytes} bytes) changed during the export, and is too large for the member to copy: \
         pause writes to this key"
    )]
    KeyChanged { key: String, bytes: u64 },
    #[error(
        "clients change keys faster than they are exported, and the member has no room for their old values: \
         pause writes, export over a faster connection, or raise the pod's memory limit"
    )]
    Outrun,
    #[error("a client has flushed or swapped too much data during the export: try again")]
    Flushed,
    #[error("the first hash field got a TTL after the file's version was chosen: try again")]
    NewFieldTtls,
    #[error("the client has stopped reading")]
    ReaderGone,
}

impl From<&InstantLost> for ExportError {
    fn from(why: &InstantLost) -> Self {
        match why {
            InstantLost::NoRoom => Self::Outrun,
            InstantLost::TooLarge { name, bytes } => Self::KeyChanged { key: quote_name(name), bytes: *bytes as u64 },
            InstantLost::Flushed => Self::Flushed,
            InstantLost::SlotsMoved => Self::SlotsMoved,
        }
    }
}

/// A kind of data that some or all RDB versions cannot represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Loss {
    Tags,
    MemcachedFlags,
    BloomFilter,
    FieldTtls,
    ConflictingLibrary,
    ValkeyLibrary,
    SearchIndex,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affected {
    pub count: u64,
    /// The name of one affected item, quoted and escaped.
    pub example: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedLibrary {
    pub name: String,
    pub code: Vec<u8>,
    /// The names of its functions, in lower case.
    pub functions: Vec<String>,
}

impl From<&Library> for ExportedLibrary {
    fn from(library: &Library) -> Self {
        let functions = library.functions.iter().map(|function| function.name.to_ascii_lowercase()).collect();
        Self { name: library.name.clone(), code: library.code.to_vec(), functions }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub keys: u64,
    pub libraries: Vec<ExportedLibrary>,
    pub affected: BTreeMap<Loss, Affected>,
    /// The name of a stream whose encoding depends on [`pads_lengths`](super::ExportRequest::pads_lengths).
    pub unportable_stream: Option<String>,
    /// Only a server with a JSON module loads a file that has JSON documents.
    #[serde(default)]
    pub has_documents: bool,
}

impl Summary {
    /// Adds the summary of other slots. Shards may have different libraries, but a server refuses a whole file in
    /// which two of them conflict, so the first one wins.
    pub fn merge(&mut self, other: Self) {
        self.keys += other.keys;
        self.has_documents |= other.has_documents;
        self.unportable_stream = self.unportable_stream.take().or(other.unportable_stream);
        for (loss, Affected { count, example }) in other.affected {
            self.affected.entry(loss).or_insert(Affected { count: 0, example }).count += count;
        }
        for new in other.libraries {
            let conflicts = |old: &&ExportedLibrary| {
                old.name == new.name || old.functions.iter().any(|name| new.functions.contains(name))
            };
            match self.libraries.iter().find(conflicts) {
                None => self.libraries.push(new),
                Some(old) if old.code == new.code => {}
                Some(_) => self.record_loss(Loss::ConflictingLibrary, new.name.as_bytes()),
            }
        }
    }

    /// Removes the libraries that would make Redis refuse the whole file: its Lua has no `server` object.
    pub fn drop_valkey_libraries(&mut self) {
        for library in std::mem::take(&mut self.libraries) {
            if String::from_utf8_lossy(&library.code).contains("server.register_function") {
                self.record_loss(Loss::ValkeyLibrary, library.name.as_bytes());
            } else {
                self.libraries.push(library);
            }
        }
    }

    /// The most widely supported RDB version that can represent this data.
    #[must_use]
    pub fn default_version(&self) -> RdbVersion {
        if self.affected.contains_key(&Loss::FieldTtls) { RdbVersion::Valkey80 } else { RdbVersion::Redis10 }
    }

    /// One line of text for each kind of data that a file of this RDB version would lose.
    #[must_use]
    pub fn losses(&self, version: RdbVersion) -> Vec<String> {
        let lost = self.affected.iter().filter(|(loss, _)| **loss != Loss::FieldTtls || !version.has_field_ttls());
        lost.map(|(loss, Affected { count, example })| match loss {
            Loss::Tags => format!("keys that lose their tags: {count}, such as {example}"),
            Loss::MemcachedFlags => format!("keys that lose their memcached flags: {count}, such as {example}"),
            Loss::BloomFilter => format!("Bloom filters that become plain strings: {count}, such as {example}"),
            Loss::SearchIndex => format!("search indexes that have to be created again: {count}, such as {example}"),
            Loss::FieldTtls => {
                format!(
                    "hashes that lose their field TTLs, which need valkey-9 or redis-7.4: {count}, such as {example}"
                )
            }
            Loss::ConflictingLibrary => {
                format!("function libraries that conflict with another shard's are left out, such as {example}")
            }
            Loss::ValkeyLibrary => {
                format!("function libraries that call server.register_function are left out, such as {example}")
            }
        })
        .collect()
    }

    pub(super) fn count(&mut self, entry: &Entry, value: ValueRef<'_>) {
        self.keys += 1;
        self.count_extension(entry);
        match value {
            ValueRef::String(bytes) if Filter::read(bytes).is_some() => {
                self.record_loss(Loss::BloomFilter, entry.key())
            }
            ValueRef::Hash(hash) if hash.is_expiring() => self.record_loss(Loss::FieldTtls, entry.key()),
            _ => {}
        }
    }

    pub(super) fn count_extension(&mut self, entry: &Entry) {
        self.has_documents |= entry.value().kind() == Kind::Json;
        let Extension { marks, tags } = entry.extension();
        if !tags.is_empty() {
            self.record_loss(Loss::Tags, entry.key());
        }
        if marks.flags != 0 || marks.bits != 0 {
            self.record_loss(Loss::MemcachedFlags, entry.key());
        }
    }

    pub(super) fn record_loss(&mut self, loss: Loss, name: &[u8]) {
        self.affected.entry(loss).or_insert_with(|| Affected { count: 0, example: quote_name(name) }).count += 1;
    }
}

pub(super) fn quote_name(name: &[u8]) -> String {
    format!("\"{}\"", name.get(..SHOWN_BYTES_MAX).unwrap_or(name).escape_ascii())
}
