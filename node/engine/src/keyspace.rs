//! The keyspace: 16,384 slots in 256 lanes, and the only code that changes them.
//!
//! Owns entries, their tables, their expiry and their memory accounting. In: a [`Change`] to a key, from a command on
//! the primary or from a log record on a replica. Out: entries to read. A `Lane` contains no lock and no log: `engine`
//! wraps it in a lock and writes the log.

mod block;
mod buckets;
mod change;
mod cold;
mod databases;
mod defrag;
mod entry;
mod evict;
mod expire;
mod extension;
mod garbage;
mod hash;
mod hints;
mod indexes;
#[cfg(debug_assertions)]
mod invariants;
mod key_counts;
mod lane;
mod layout;
mod packed;
mod policy;
mod prefetch;
mod preimages;
mod queues;
mod relocator;
mod sampling;
mod sequence;
mod size_class;
mod slabs;
mod sparse_pages;
mod table;
mod tables;
mod tagged;
mod tags;
mod thin;
mod tokens;
mod touch;
mod undo;
mod usage;
mod value;
mod waiting;
mod watches;

pub(crate) use buckets::{ELEMENT_BYTES, is_bucket};
pub use change::KeyEvent;
pub(crate) use cold::{Cold, SampleTotals, TierCandidate, describe_cold};
pub use cold::{Locator, OutgoingValue, Segment};
pub(crate) use databases::swapped;
pub use defrag::DefragPass;
pub(crate) use entry::Entry;
pub(crate) use evict::DEAD_RANK;
pub(crate) use expire::KeyNames;
pub(crate) use extension::{Extension, Marks};
pub use extension::{Tag, tag_of};
pub(crate) use garbage::Garbage;
pub(crate) use hash::{Rng, Seed, sip};
pub use hints::HintCursor;
pub(crate) use indexes::{IndexStatus, IndexesShared, SearchIndex, home_of};
pub(crate) use key_counts::{KeyCounts, PublishedCounts};
pub(crate) use lane::{Lane, LaneShared, SlotTable};
pub(crate) use layout::{CandidateSlots, LANE_COUNT, SLOTS_PER_LANE, index_in_lane, lane_of, lanes_of, slot_at};
pub use policy::{Eviction, UnknownEviction};
pub(crate) use prefetch::{prefetch, prefetch_bytes};
pub(crate) use preimages::{ColdValue, InstantLost, Preimage, Preimages, Reader};
pub(crate) use queues::protect_small_queue;
pub(crate) use sampling::{Hand, Pool};
pub use sparse_pages::{Page, SparsePages};
pub(crate) use table::{Element, HashTable, PREFETCH_STEPS, SCAN_SHIFT};
pub(crate) use tags::FLUSH_BYTES;
pub(crate) use tokens::{TOKEN_KEY_BYTES, TokenCounts, Tokens};
pub(crate) use undo::{LockedLanes, UndoLog};
pub(crate) use usage::{Usage, UsageHint, UsageKind};
pub use value::ScanPosition;
pub(crate) use value::*;
pub(crate) use waiting::{BlockedRequest, DbKey};

use ringmaster_ring::{Database, Slot};

/// The maximum length of a string, for commands and payloads alike.
pub(crate) const STRING_BYTES_MAX: usize = 512 << 20;

/// A key with its database and its precomputed slot and hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Key<'a> {
    pub(crate) db: Database,
    pub(crate) slot: Slot,
    pub(crate) hash: u64,
    pub(crate) bytes: &'a [u8],
}

impl<'a> Key<'a> {
    pub(crate) fn new(seed: Seed, db: Database, bytes: &'a [u8]) -> Self {
        Self::in_slot(seed, db, db.slot_of(bytes), bytes)
    }

    /// Like [`Key::new`], for a key whose slot is already known.
    pub(crate) fn in_slot(seed: Seed, db: Database, slot: Slot, bytes: &'a [u8]) -> Self {
        debug_assert_eq!(slot, db.slot_of(bytes), "a key in another slot");
        Self { db, slot, hash: seed.hash_key(db, bytes), bytes }
    }
}
