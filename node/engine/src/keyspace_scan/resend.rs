//! The keys behind a scan's cursor that it must send again (docs/internals/adr/0039).
//!
//! A record of RENAME or COPY does not contain the value. If the receiver lacks the source, it deletes the destination
//! instead, and the scan sends that key later. Until then, changes to the key are filtered like those at the cursor.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmaster_ring::{Database, Slot};

use crate::keyspace::{Key, ScanPosition, Seed, swapped};
use crate::record::Change;

/// Up to this many keys wait for the end of the scan, so that a key that is renamed all the time is sent only once.
const WAITING_KEYS_MAX: usize = 256;
/// By then, chunks have been as large as memory allows for many rounds.
const RESTARTS_MAX: u32 = 64;

/// The part of a [`Cursor`](super::Cursor) that concerns keys to be sent again. It is not sent to other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Resend {
    /// By slot and hash. All of them are behind the cursor.
    pub(super) keys: BTreeMap<(Slot, u64), ResentKey>,
    /// Whether the scan must go on even at the end of the keyspace. Only a chunk clears it, so that the scan ends with
    /// a chunk, and filters every record before that.
    pub(super) is_open: bool,
    /// Whether the last chunk was one of these keys.
    pub(super) had_turn: bool,
    /// How often a partly sent value was replaced or the waiting keys became more, since no key was last waiting.
    pub(super) restarts: u32,
    /// How many keys the last chunk of them left waiting.
    pub(super) left_waiting: usize,
    /// The name of the key at which the last chunk stopped. The cursor can separate only this name's keys in
    /// different databases.
    pub(super) name_at_cursor: Option<Arc<[u8]>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ResentKey {
    pub(super) db: Database,
    pub(super) name: Arc<[u8]>,
    /// The part of the value that the receiver has.
    pub(super) in_value: ScanPosition,
}

impl Resend {
    pub(super) fn contains(&self, key: &Key<'_>) -> bool {
        self.keys.contains_key(&(key.slot, key.hash))
    }

    /// Adds a key of which the receiver has nothing.
    pub(super) fn insert(&mut self, key: &Key<'_>) {
        self.remove(key);
        let resent = ResentKey { db: key.db, name: key.bytes.into(), in_value: ScanPosition::default() };
        self.keys.insert((key.slot, key.hash), resent);
        self.is_open = true;
    }

    pub(super) fn remove(&mut self, key: &Key<'_>) {
        let had_begun = self.keys.remove(&(key.slot, key.hash)).is_some_and(|resent| resent.in_value.has_begun());
        self.restarts += u32::from(had_begun);
    }

    /// Returns the part of a change behind the cursor that applies to the receiver's data.
    pub(super) fn filter_change<'a>(&mut self, seed: Seed, key: &Key<'_>, change: Change<'a>) -> Option<Change<'a>> {
        match (self.keys.get_mut(&(key.slot, key.hash)), change) {
            (None, _) => {}
            (Some(_), Change::Del) => self.remove(key),
            (Some(resent), _) => return resent.in_value.filter_change(seed, change),
        }
        Some(change)
    }

    /// Follows a swap of two databases, which the receiver also applies to the parts that it has.
    pub(super) fn swap(&mut self, seed: Seed, pair: [Database; 2]) {
        let moved = std::mem::take(&mut self.keys).into_iter().map(|((slot, _), resent)| {
            let db = swapped(resent.db, pair);
            ((slot, seed.hash_key(db, &resent.name)), ResentKey { db, ..resent })
        });
        self.keys = moved.collect();
    }

    /// Whether the next chunk should contain these keys, although the cursor has not reached the end.
    pub(super) fn is_due(&self) -> bool {
        self.keys.len() > WAITING_KEYS_MAX && !self.had_turn
    }

    /// Call this before each chunk, once only these keys are left. More keys than after the last one count as a restart.
    pub(super) fn check_progress(&mut self) {
        self.restarts += u32::from(self.had_turn && self.keys.len() > self.left_waiting);
    }

    pub(super) fn is_outrun(&self) -> bool {
        self.restarts > RESTARTS_MAX
    }

    /// The size of a chunk of these keys. It doubles with each restart, so that the scan outruns clients that keep
    /// renaming.
    pub(super) fn chunk_bytes(&self, usual_bytes: usize) -> usize {
        usual_bytes.max(1).saturating_mul(2_usize.saturating_pow(self.restarts))
    }
}
