//! Search indexes, as the keyspace knows them: their definitions, and the keys that have changed since each last read
//! them (docs/internals/adr/0056).
//!
//! A write only adds its key to the *backlog* of each index that covers it. `engine::indexing` reads these keys later,
//! and always before a search. The definition belongs to one slot, its *home*, and travels with that slot's keys.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::task::Waker;

use ringmaster_ring::{Database, Slot};
use ringmaster_search::{Index, Schema};

use super::buckets::BucketTallies;
use super::{Entry, Key, Kind, Lane, SLOTS_PER_LANE, is_bucket, lanes_of};
use crate::record::Change;

/// The memory of a key in a backlog, beside its bytes.
const PENDING_KEY_BYTES: usize = 80;
/// An index with a longer backlog is too far behind for its member to count as in sync.
const BACKLOG_KEYS_MAX: usize = 1_000;

/// The slot that holds the definitions of a database's indexes. Only a cluster with one shard has indexes outside
/// single-shard buckets.
pub(crate) fn home_of(db: Database) -> Slot {
    db.slot().unwrap_or(Slot::FIRST)
}

/// Lock order: `contents`, then lanes, then `backlog`. A transaction holds its lanes first, so no thread may wait long
/// for a lane while it holds `contents`.
#[derive(Debug)]
pub(crate) struct SearchIndex {
    pub(crate) db: Database,
    pub(crate) name: Box<[u8]>,
    /// The arguments of FT.CREATE, as [`Effect::Index`](crate::record::Effect::Index) holds them.
    pub(crate) definition: Box<[u8]>,
    pub(crate) schema: Arc<Schema>,
    pub(crate) contents: RwLock<Index>,
    /// How many executions need `contents` and cannot be deferred. The indexer's search gives way to them.
    pub(crate) urgent_users: Arc<AtomicUsize>,
    backlog: Mutex<Backlog>,
    shared: Arc<IndexesShared>,
}

/// What all indexes of an engine share.
#[derive(Debug, Default)]
pub(crate) struct IndexesShared {
    pub(crate) bytes: AtomicU64,
    /// Wakes the thread that updates the indexes, if there is one.
    pub(crate) waker: OnceLock<Waker>,
    /// That thread sleeps until it is woken.
    pub(crate) is_idle: AtomicBool,
    pub(crate) tallies: Arc<BucketTallies>,
}

/// The work that remains until an index is up to date.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    keys: BTreeMap<Arc<[u8]>, Transition>,
    /// The same keys, oldest first.
    queue: VecDeque<Arc<[u8]>>,
    /// The memory of these keys, and how many more documents the index will have after it has read them.
    key_bytes: usize,
    growth: isize,
    contents_bytes: usize,
    /// How many keys have left the queue so far.
    taken: u64,
    /// Where the search for existing documents continues, while the index is being built.
    pub(crate) build: Option<BuildCursor>,
    /// The contents describe keys that a flush or a swap has replaced.
    pub(crate) needs_reset: bool,
    pub(crate) is_dropped: bool,
    pub(crate) status: IndexStatus,
}

/// Whether a key was a document before its changes, and whether it is one after them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transition {
    before: bool,
    after: bool,
}

impl Transition {
    pub(super) const ADDED: Self = Self { before: false, after: true };

    fn growth(self) -> isize {
        isize::from(self.after) - isize::from(self.before)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct IndexStatus {
    pub(crate) documents: usize,
    /// The memory that is counted for the index.
    pub(crate) bytes: usize,
    /// How often a document was left out, and the last one's key and cause.
    pub(crate) failures: usize,
    pub(crate) last_failure: Option<(Box<[u8]>, String)>,
    /// The next document waits for free memory.
    pub(crate) lacks_memory: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BuildCursor {
    pub(crate) lane: usize,
    slot_index: usize,
    hash: u64,
    /// The build continues once the backlog has [reached](Backlog::has_reached) this position.
    pub(crate) after: u64,
}

impl IndexesShared {
    pub(crate) fn has_indexer(&self) -> bool {
        self.waker.get().is_some()
    }

    pub(crate) fn wake(&self) {
        self.waker.get().into_iter().for_each(Waker::wake_by_ref);
    }

    fn wake_if_idle(&self) {
        if self.is_idle.load(Ordering::SeqCst) && self.is_idle.swap(false, Ordering::SeqCst) {
            self.wake();
        }
    }
}

impl SearchIndex {
    pub(crate) fn new(
        (db, name): (Database, &[u8]),
        definition: &[u8],
        schema: Schema,
        shared: &Arc<IndexesShared>,
    ) -> Self {
        let schema = Arc::new(schema);
        let contents = RwLock::new(Index::new(Arc::clone(&schema)));
        let shared = Arc::clone(shared);
        let index = Self {
            db,
            name: name.into(),
            definition: definition.into(),
            schema,
            contents,
            urgent_users: Arc::default(),
            backlog: Mutex::default(),
            shared,
        };
        index.rebuild();
        index
    }

    pub(crate) fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The type of the documents.
    pub(crate) fn kind(&self) -> Kind {
        if self.schema.is_json { Kind::Json } else { Kind::Hash }
    }

    /// Call it after the contents have changed. Contents that are about to be freed count as nothing.
    pub(crate) fn count_contents(&self, backlog: &mut Backlog, contents: &Index) {
        if !backlog.needs_reset {
            backlog.status.documents = contents.keys().len();
            backlog.contents_bytes = contents.bytes();
        }
        self.count_bytes(backlog);
    }

    /// Counts the memory that the index will have once it is up to date. Otherwise an eviction would seem to free only
    /// its key, and far too many would follow.
    fn count_bytes(&self, backlog: &mut Backlog) {
        let document_bytes = backlog.contents_bytes.checked_div(backlog.status.documents).unwrap_or(0);
        let expected = backlog.contents_bytes.saturating_add_signed(backlog.growth * document_bytes.cast_signed());
        // A definition is kept as text, and parsed.
        let bytes = if backlog.is_dropped { 0 } else { expected + backlog.key_bytes + 8 * self.definition.len() };
        let difference = (bytes as u64).wrapping_sub(std::mem::replace(&mut backlog.status.bytes, bytes) as u64);
        self.shared.bytes.fetch_add(difference, Ordering::Relaxed);
        if is_bucket(self.db) {
            self.shared.tallies.add_index_bytes(self.db, difference);
        }
    }

    pub(crate) fn holds(&self, entry: &Entry) -> bool {
        entry.db() == self.db && self.schema.covers(entry.key()) && entry.value().kind() == self.kind()
    }

    /// Forgets all documents, and begins to look for them again.
    fn rebuild(&self) {
        let mut backlog = self.backlog();
        let taken = backlog.end();
        let build = Some(BuildCursor { lane: lanes_of(self.db).start, ..BuildCursor::default() });
        let status = IndexStatus { bytes: backlog.status.bytes, ..IndexStatus::default() };
        *backlog = Backlog { taken, build, needs_reset: true, status, ..Backlog::default() };
        self.count_bytes(&mut backlog);
        self.shared.wake_if_idle();
    }

    fn mark_dropped(&self) {
        let mut backlog = self.backlog();
        backlog.is_dropped = true;
        self.count_bytes(&mut backlog);
        self.shared.wake_if_idle();
    }
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn has_work(&self) -> bool {
        self.build.is_some() || self.len() > 0
    }

    /// Whether a search would have to wait for more than a moment, and waiting helps.
    pub(crate) fn is_behind(&self) -> bool {
        (self.build.is_some() || self.len() > BACKLOG_KEYS_MAX) && !self.status.lacks_memory
    }

    /// Whether a search would have to wait for a build or for memory.
    pub(crate) fn is_held_up(&self) -> bool {
        self.build.is_some() || self.status.lacks_memory
    }

    /// The position after the newest key.
    pub(crate) fn end(&self) -> u64 {
        self.taken + self.queue.len() as u64
    }

    pub(crate) fn has_reached(&self, position: u64) -> bool {
        self.taken >= position
    }

    /// Whether the index may have outdated values of a key.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.needs_reset || self.keys.contains_key(key)
    }

    pub(crate) fn first(&self) -> Option<Arc<[u8]>> {
        self.queue.front().cloned()
    }

    fn push(&mut self, key: &[u8], transition: Transition) {
        if let Some(earlier) = self.keys.get_mut(key) {
            self.growth += isize::from(transition.after) - isize::from(earlier.after);
            earlier.after = transition.after;
            return;
        }
        self.growth += transition.growth();
        self.key_bytes += key.len() + PENDING_KEY_BYTES;
        let key: Arc<[u8]> = key.into();
        self.keys.insert(Arc::clone(&key), transition);
        self.queue.push_back(key);
    }

    /// Removes the first key, unless a rebuild has done so.
    pub(crate) fn take(&mut self, first: &Arc<[u8]>) {
        if self.queue.pop_front_if(|front| Arc::ptr_eq(front, first)).is_some() {
            self.growth -= self.keys.remove(first).map_or(0, Transition::growth);
            self.key_bytes -= first.len() + PENDING_KEY_BYTES;
            self.taken += 1;
        }
        if self.queue.is_empty() {
            self.queue.shrink_to(64);
        }
    }
}

impl Lane {
    /// The indexes of a database that can have keys in this lane.
    pub(crate) fn indexes_of(&self, db: Database) -> &[Arc<SearchIndex>] {
        self.indexes.get(&db).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn all_indexes(&self) -> impl Iterator<Item = &Arc<SearchIndex>> {
        self.indexes.values().flatten()
    }

    pub(crate) fn add_index(&mut self, index: &Arc<SearchIndex>) {
        self.indexes.entry(index.db).or_default().push(Arc::clone(index));
        self.is_observed = true;
    }

    pub(crate) fn drop_indexes(&mut self, is_dropped: impl Fn(&SearchIndex) -> bool) {
        for indexes in self.indexes.values_mut() {
            indexes.extract_if(.., |index| is_dropped(index)).for_each(|index| index.mark_dropped());
        }
        self.indexes.retain(|_, indexes| !indexes.is_empty());
    }

    /// Call it when the keys of the selected databases are removed or replaced without a change to each.
    pub(super) fn rebuild_indexes(&self, is_selected: impl Fn(Database) -> bool) {
        self.all_indexes().filter(|index| is_selected(index.db)).for_each(|index| index.rebuild());
    }

    pub(super) fn is_indexed(&self, entry: &Entry) -> bool {
        self.indexes_of(entry.db()).iter().any(|index| index.holds(entry))
    }

    /// Call it before a key changes.
    pub(super) fn notify_indexes(&self, key: &Key<'_>, change: &Change<'_>) {
        self.notify_indexes_of(key, || match (self.entry(key), change) {
            (Some(entry), _) => {
                let after = !matches!(change, Change::Del | Change::Put { .. });
                Some((entry.value().kind(), Transition { before: true, after }))
            }
            (None, Change::HashSet { .. }) => Some((Kind::Hash, Transition::ADDED)),
            (None, Change::Json { .. }) => Some((Kind::Json, Transition::ADDED)),
            (None, _) => None,
        });
    }

    /// Adds a key to the backlogs of the indexes that cover it, if it has or gets their type.
    pub(super) fn notify_indexes_of(&self, key: &Key<'_>, describe: impl Fn() -> Option<(Kind, Transition)>) {
        for index in self.indexes_of(key.db).iter().filter(|index| index.schema.covers(key.bytes)) {
            if let Some((_, transition)) = describe().filter(|(kind, _)| *kind == index.kind()) {
                let mut backlog = index.backlog();
                backlog.push(key.bytes, transition);
                index.count_bytes(&mut backlog);
                index.shared.wake_if_idle();
            }
        }
    }

    /// Takes one step of an index's build in this lane: visits up to `count` entries, and adds the documents among them
    /// to the backlog. Returns how many it visited.
    pub(crate) fn continue_build(&self, index: &SearchIndex, backlog: &mut Backlog, count: usize) -> usize {
        let Some(from) = backlog.build else { return 0 };
        let tables =
            (from.slot_index..SLOTS_PER_LANE).filter_map(|at| Some((at, &self.table_at(index.db, at)?.entries)));
        let mut entries = tables.filter(|(_, table)| !table.is_empty()).flat_map(|(slot_index, table)| {
            let start = if slot_index == from.slot_index { from.hash } else { 0 };
            table.iter_from(self.seed, start).map(move |(hash, entry)| (slot_index, hash, entry))
        });
        let visited = entries.by_ref().take(count).inspect(|(.., entry)| {
            if index.holds(entry) {
                backlog.push(entry.key(), Transition::ADDED);
            }
        });
        let visited = visited.count();
        let after = backlog.end();
        backlog.build = match entries.next() {
            Some((slot_index, hash, _)) => Some(BuildCursor { slot_index, hash, after, ..from }),
            None => Some(BuildCursor { lane: from.lane + 1, after, ..BuildCursor::default() }),
        };
        visited
    }
}
