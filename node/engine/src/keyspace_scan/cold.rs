//! Completes a chunk with its cold values (values that are only on disk). Their disk locations are collected while the
//! lane is held, and the values are read afterwards. This is safe because the bytes at a location never change.

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use ringmaster_ring::Database;

use super::{ChunkInfo, ScanError};
use crate::dictionary::DictionaryId;
use crate::engine::{Engine, Fetches, UnreadableValue};
use crate::keyspace::{Cold, Entry, Extension, Kind, Locator, Marks, Tag, UsageHint, describe_cold};
use crate::record::{Change, Effect, RecordWriter};
use crate::time::UnixMs;

/// A cold entry as it was when its chunk was started.
#[derive(Debug)]
pub(super) struct ColdEntry {
    db: Database,
    key: Box<[u8]>,
    kind: Kind,
    dictionary: Option<DictionaryId>,
    expires_at: Option<UnixMs>,
    marks: Marks,
    tags: Box<[Tag]>,
    locator: Locator,
    pub(super) hint: Option<UsageHint>,
}

impl ColdEntry {
    pub(super) fn new(entry: &Entry, cold: &Cold) -> Self {
        let Extension { marks, tags } = entry.extension();
        let kind = entry.value().kind();
        let db = entry.db();
        let key = entry.key().into();
        let expires_at = entry.expires_at();
        let dictionary = cold.dictionary().map(|dictionary| dictionary.id);
        let locator = cold.locator().clone();
        Self { db, key, kind, dictionary, expires_at, marks, tags: tags.into(), locator, hint: None }
    }
}

/// A chunk that is complete except for the values that are being read from the disk tier.
#[derive(Debug)]
pub struct PendingChunk {
    info: ChunkInfo,
    writer: RecordWriter,
    cold: Vec<ColdEntry>,
    fetches: Fetches,
}

impl PendingChunk {
    pub(super) fn new(engine: &Engine, info: ChunkInfo, writer: RecordWriter, mut cold: Vec<ColdEntry>) -> Self {
        // Values that moved to disk together are adjacent there, and can be fetched in one read.
        cold.sort_unstable_by_key(|entry| entry.locator.id());
        let fetches = Fetches::default();
        cold.iter().for_each(|entry| engine.tier.fetch_for_scan(&entry.locator, &fetches));
        Self { info, writer, cold, fetches }
    }

    /// Ready once [`finish`](Self::finish) would not wait.
    pub fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        self.fetches.poll(cx)
    }

    /// Appends the chunk to `out`. On an error nothing is written.
    pub fn finish(self, out: &mut Vec<u8>) -> Result<ChunkInfo, ScanError> {
        let (info, chunk) = self.into_bytes()?;
        out.extend_from_slice(&chunk);
        Ok(info)
    }

    /// Like [`finish`](Self::finish), without a copy.
    pub fn into_bytes(self) -> Result<(ChunkInfo, Bytes), ScanError> {
        let Self { info, mut writer, cold, fetches } = self;
        fetches.wait(Duration::MAX);
        for ColdEntry { db, key, kind, dictionary, expires_at, marks, tags, locator, hint } in &cold {
            let mut push = |change: Change<'_>| writer.push(&Effect::Keyed { db: *db, key, change });
            if *kind != Kind::String {
                push(Change::Del);
            }
            let payload = fetches.payload(locator)?;
            let extension = Extension { marks: *marks, tags };
            describe_cold((*kind, *dictionary, &payload), *expires_at, extension, push).ok_or(UnreadableValue)?;
            if let Some(hint) = *hint {
                writer.push(&Effect::Usage { db: *db, key, hint });
            }
        }
        Ok((info, writer.into_content()))
    }
}
