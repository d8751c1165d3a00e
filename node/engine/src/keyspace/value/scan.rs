//! Writes one value into a chunk of a keyspace scan. A large collection is spread over several chunks.

use serde::{Deserialize, Serialize};

use super::StreamPosition;
use crate::keyspace::{Entry, Seed};
use crate::record::{Change, Effect, RecordWriter};

/// The progress of a scan inside one collection. At most one field is set. It is part of a [`Cursor`](crate::Cursor),
/// so the order of its fields decides how cursors sort and how they are encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ScanPosition {
    /// The hash of the next element of a hash, set or sorted set.
    pub element: u64,
    /// The index of the next element of a list. Pushes and pops during the scan adjust it. It is not serialized, so a
    /// scan that resumes from another member's cursor sends the list again from its start.
    #[serde(skip)]
    pub index: u64,
    /// The next part of a partly sent stream. Like `index`, it is not sent to other members.
    #[serde(skip)]
    pub stream: Option<StreamPosition<'static>>,
}

/// The entry that is being scanned, and the chunk that receives it.
pub(crate) struct ValueScan<'a> {
    pub(crate) entry: &'a Entry,
    pub(crate) seed: Seed,
    pub(crate) writer: &'a mut RecordWriter,
    /// The chunk is full once its content has this many bytes.
    pub(crate) full_at: usize,
}

impl ValueScan<'_> {
    /// Writes elements until the chunk is full. Each comes with its position in the collection's order, and `write`
    /// pushes its changes. Returns the position at which to resume, if elements are left. The key's expiry follows the
    /// last element.
    pub(super) fn add_elements<P: PartialEq, E>(
        &mut self,
        is_first_piece: bool,
        elements: impl Iterator<Item = (P, E)>,
        write: impl Fn(&mut Self, E),
    ) -> Option<P> {
        self.begin_piece(is_first_piece);
        let mut last = None;
        for (position, element) in elements {
            // Elements with the same position stay together, because the cursor cannot point between them.
            if last.is_some_and(|last| last != position) && self.is_full() {
                return Some(position);
            }
            last = Some(position);
            write(self, element);
        }
        self.end_value();
        None
    }

    pub(super) fn begin_piece(&mut self, is_first_piece: bool) {
        if is_first_piece {
            // The receiver may hold this key from an interrupted attempt.
            self.push(Change::Del);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.writer.content().len() >= self.full_at
    }

    /// Writes the key's expiry, which follows the last element.
    pub(super) fn end_value(&mut self) {
        if let at @ Some(_) = self.entry.expires_at() {
            self.push(Change::Expire { at });
        }
    }

    /// Like [`add_elements`](Self::add_elements), for elements that are ordered by their hashes.
    pub(super) fn add_in_hash_order<E>(
        &mut self,
        from: &ScanPosition,
        elements: impl Iterator<Item = (u64, E)>,
        write: impl Fn(&mut Self, E),
    ) -> Option<ScanPosition> {
        self.add_elements(from.element == 0, elements, write)
            .map(|element| ScanPosition { element, ..ScanPosition::default() })
    }

    pub(super) fn push(&mut self, change: Change<'_>) {
        self.writer.push(&Effect::Keyed { db: self.entry.db(), key: self.entry.key(), change });
    }
}
