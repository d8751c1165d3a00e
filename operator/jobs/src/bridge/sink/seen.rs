//! Remembers which keys a full copy has written, as 8 bytes per key in a temporary file.
//!
//! The hashes are grouped by slot, because a shard lists its keys in that order. Memory holds one unfinished block for
//! each slot, and later the hashes of one slot at a time.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmaster_ring::Slot;
use ringmaster_runtime::jobs::verify::KeyName;

use crate::backup::Failure;
use crate::bridge::spool_failed;

/// The unfinished blocks of all slots take at most 16 MiB.
const BLOCK_BYTES: usize = 1 << 10;

type Hash = [u8; 8];

/// Its methods block on the file. A key that was not seen counts as seen if it shares its slot and its 64-bit hash with
/// one that was. The hash has a random seed, so nobody can choose such keys.
pub(in crate::bridge) struct SeenKeys {
    file: File,
    hasher: RandomState,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    file_bytes: u64,
    slots: BTreeMap<Slot, Blocks>,
}

#[derive(Default)]
struct Blocks {
    offsets: Vec<u64>,
    unfinished: Vec<u8>,
}

/// The sorted hashes of the slot that was read last. It lacks the keys that were seen since.
#[derive(Default)]
pub(super) struct LoadedSlot(Option<Slot>, Vec<Hash>);

impl SeenKeys {
    pub(super) fn new(folder: &Path) -> Result<Self, Failure> {
        let file = tempfile::tempfile_in(folder).map_err(spool_failed)?;
        Ok(Self { file, hasher: RandomState::new(), index: Mutex::default() })
    }

    pub(in crate::bridge) fn insert(&self, db: u64, name: &[u8]) -> Result<(), Failure> {
        let Index { file_bytes, slots } = &mut *self.index();
        let Blocks { offsets, unfinished } = slots.entry(Slot::of_key(name)).or_default();
        if unfinished.len() == BLOCK_BYTES {
            self.file.write_all_at(unfinished, *file_bytes).map_err(spool_failed)?;
            offsets.push(*file_bytes);
            *file_bytes += BLOCK_BYTES as u64;
            unfinished.clear();
        }
        unfinished.extend(self.hash(db, name));
        Ok(())
    }

    /// Returns those of `keys` that were not seen. They should be ordered by slot.
    pub(super) fn unseen(&self, keys: Vec<KeyName>, loaded: &mut LoadedSlot) -> Result<Vec<KeyName>, Failure> {
        let mut unseen = Vec::new();
        for key in keys {
            let slot = Slot::of_key(&key.name);
            if loaded.0 != Some(slot) {
                *loaded = LoadedSlot(Some(slot), self.load(slot).map_err(spool_failed)?);
            }
            if loaded.1.binary_search(&self.hash(key.db, &key.name)).is_err() {
                unseen.push(key);
            }
        }
        Ok(unseen)
    }

    fn load(&self, slot: Slot) -> io::Result<Vec<Hash>> {
        let index = self.index();
        let Some(Blocks { offsets, unfinished }) = index.slots.get(&slot) else { return Ok(Vec::new()) };
        let mut hashes = unfinished.as_chunks().0.to_vec();
        let mut block = [0; BLOCK_BYTES];
        hashes.reserve_exact(offsets.len() * BLOCK_BYTES / size_of::<Hash>());
        for offset in offsets {
            self.file.read_exact_at(&mut block, *offset)?;
            hashes.extend_from_slice(block.as_chunks().0);
        }
        hashes.sort_unstable();
        Ok(hashes)
    }

    fn hash(&self, db: u64, name: &[u8]) -> Hash {
        self.hasher.hash_one((db, name)).to_le_bytes()
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_other_keys_are_unseen_and_memory_holds_a_block_per_slot() {
        let seen = SeenKeys::new(&std::env::temp_dir()).unwrap();
        let key = |tag: u64, number: u64| KeyName { db: number % 2, name: format!("{{{tag}}}{}", number / 2).into() };
        let keys = |tags: u64| (0..tags).flat_map(move |tag| (0..1_000).map(move |number| (tag, number)));
        let is_seen = |(tag, number): &(u64, u64)| *tag < 3 && number % 3 != 0;
        let mut written: Vec<_> = keys(4).filter(is_seen).collect();
        written.sort_by_key(|(_, number)| *number);
        for KeyName { db, name } in written.into_iter().map(|(tag, number)| key(tag, number)) {
            seen.insert(db, &name).unwrap();
        }
        let all = keys(4).map(|(tag, number)| key(tag, number)).collect();
        let expected: Vec<_> = keys(4).filter(|it| !is_seen(it)).map(|(tag, number)| key(tag, number)).collect();
        assert_eq!(seen.unseen(all, &mut LoadedSlot::default()).unwrap(), expected);
        assert!(seen.index().slots.values().all(|slot| slot.unfinished.capacity() <= BLOCK_BYTES));
    }
}
