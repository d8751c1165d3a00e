//! Client tracking: which connection may have cached which key, so that it gets an invalidation when the key changes.
//!
//! The table is on the member that the client connected to, even when other members execute its requests (ADR 0025). A
//! key is recorded before it is read, so a concurrent change causes an extra invalidation instead of a missed one.
//!
//! The keys are divided among parts with a lock each, so that serving threads rarely wait for each other. Every part
//! lists all connections.

mod delivery;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

pub(crate) use delivery::{Batch, delay_until, resume, suspend, writer};
use parking_lot::{Mutex, MutexGuard};
use ringmaster_engine::{ServedSlots, SlotStates};
use ringmaster_runtime::feed::Namespace;

use super::outbox::Outbox;
use super::registry::{Client, Registry};

/// Once a key has this many readers, those that no longer use tracking are removed.
const READERS_SWEPT_MIN: usize = 16;
pub(crate) const PARTS: usize = 16;

/// The options of CLIENT TRACKING.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) redirect: Option<u64>,
    pub(crate) broadcast: bool,
    pub(crate) opt_in: bool,
    pub(crate) opt_out: bool,
    pub(crate) no_loop: bool,
}

/// A group of clients that receive the same invalidations. As in Valkey, tracking ignores a key's database number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Audience {
    pub(crate) namespace: Namespace,
    /// Clients of the proxy port get invalidations from all primaries. The others get them from this member, even while
    /// it is a replica.
    pub(crate) is_proxied: bool,
}

/// A connection with tracking on.
#[derive(Debug)]
pub(crate) struct Tracker {
    pub(crate) client: Arc<Client>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) audience: Audience,
    pub(crate) options: Options,
    /// The id that marks this connection's own changes, for NOLOOP.
    pub(crate) writer: u64,
    /// The BCAST prefixes. The empty prefix matches all keys.
    pub(crate) prefixes: BTreeSet<Box<[u8]>>,
}

/// What one part knows of an audience.
#[derive(Debug, Default)]
struct Table {
    readers: BTreeMap<u64, Arc<Tracker>>,
    broadcasts: BTreeMap<u64, Arc<Tracker>>,
    keys: BTreeMap<Box<[u8]>, BTreeSet<u64>>,
    /// The number of readers, summed over all keys.
    items: usize,
    /// The number of the audience's keys in all parts.
    all_keys: Arc<AtomicUsize>,
}

type Part = Mutex<BTreeMap<Audience, Table>>;

/// INFO's `tracking_total_*`.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) keys: usize,
    pub(crate) items: usize,
    pub(crate) prefixes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Tracking {
    clients: AtomicUsize,
    /// Some client tracks this member's keys, here or through another member.
    pub(super) is_active: AtomicBool,
    parts: [Part; PARTS],
    hasher: RandomState,
    /// Counts evictions, so that the parts take turns.
    evictions: AtomicUsize,
    /// Updated even while no client uses tracking, so that the first one is not notified of an earlier slot migration.
    were_served: Mutex<ServedSlots>,
    /// 0 for no limit.
    keys_max: AtomicUsize,
}

impl Tracking {
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    pub(crate) fn clients(&self) -> usize {
        self.clients.load(Ordering::Relaxed)
    }

    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for table in self.any_part().lock().values() {
            let prefixes: BTreeSet<_> = table.broadcasts.values().flat_map(|tracker| &tracker.prefixes).collect();
            totals.keys += table.all_keys();
            totals.prefixes += prefixes.len();
        }
        totals.items = self.parts.iter().map(|part| part.lock().values().map(|table| table.items).sum::<usize>()).sum();
        totals
    }

    pub(crate) fn keys_max(&self) -> usize {
        self.keys_max.load(Ordering::Relaxed)
    }

    pub(crate) fn set_keys_max(&self, keys_max: usize) {
        self.keys_max.store(keys_max, Ordering::Relaxed);
        self.evict();
    }

    /// Adds a connection, or replaces its options.
    pub(crate) fn begin(&self, tracker: &Arc<Tracker>) {
        let mut all_keys = None;
        let mut is_new = false;
        for tables in &mut self.lock_all() {
            let table = tables.entry(tracker.audience).or_default();
            table.all_keys = Arc::clone(all_keys.get_or_insert_with(|| Arc::clone(&table.all_keys)));
            let trackers = if tracker.options.broadcast { &mut table.broadcasts } else { &mut table.readers };
            is_new = trackers.insert(tracker.client.id, Arc::clone(tracker)).is_none();
        }
        self.clients.fetch_add(is_new.into(), Ordering::SeqCst);
    }

    pub(crate) fn end(&self, tracker: &Tracker) {
        let id = tracker.client.id;
        let mut was_known = false;
        let mut freed_after_unlocking = Vec::new();
        for tables in &mut self.lock_all() {
            let Some(table) = tables.get_mut(&tracker.audience) else { return };
            was_known = table.readers.remove(&id).or(table.broadcasts.remove(&id)).is_some();
            if table.readers.is_empty() && table.broadcasts.is_empty() {
                freed_after_unlocking.push(tables.remove(&tracker.audience));
            }
        }
        self.clients.fetch_sub(was_known.into(), Ordering::SeqCst);
    }

    /// Records that a connection is about to read a key.
    pub(crate) fn record_read(&self, audience: Audience, client: u64, key: &[u8]) {
        let mut tables = self.part_of(key).lock();
        let Some(table) = tables.get_mut(&audience) else { return };
        let ids = table.keys.entry(key.into()).or_default();
        let is_new = ids.is_empty();
        table.items -= ids.len();
        if ids.insert(client) && ids.len() >= READERS_SWEPT_MIN && ids.len().is_power_of_two() {
            // A key that never changes would collect every connection that ever read it.
            ids.retain(|id| *id == client || table.readers.contains_key(id));
        }
        table.items += ids.len();
        if is_new {
            table.all_keys.fetch_add(1, Ordering::Relaxed);
            let is_full = self.is_over_limit(&tables);
            drop(tables);
            if is_full {
                self.evict();
            }
        }
    }

    /// Invalidates a key for one connection, whether or not it was recorded as a reader.
    pub(crate) fn invalidate_for(&self, audience: Audience, client: u64, key: &[u8]) {
        if let Some(tracker) = self.part_of(key).lock().get(&audience).and_then(|table| table.readers.get(&client)) {
            tracker.invalidate(key, None);
        }
    }

    /// Invalidates a key for one connection, if that connection has read it.
    pub(crate) fn forget_read(&self, audience: Audience, client: u64, key: &[u8]) {
        if let Some(table) = self.part_of(key).lock().get_mut(&audience) {
            table.invalidate(key, |tracker| tracker.client.id != client);
        }
    }

    /// Sends the invalidations for a key that `writer` has changed, or for all keys.
    pub(super) fn invalidate(&self, audience: Audience, key: Option<&[u8]>, writer: u64) {
        match key {
            _ if self.clients() == 0 => {}
            Some(key) => self.changed(audience, key, writer),
            None => self.flush(|other| other == audience),
        }
    }

    /// Sends the invalidations for a key that `writer` has changed.
    pub(crate) fn changed(&self, audience: Audience, key: &[u8], writer: u64) {
        let mut tables = self.part_of(key).lock();
        let Some(table) = tables.get_mut(&audience) else { return };
        let is_own = |tracker: &Tracker| tracker.options.no_loop && tracker.writer == writer;
        // Keep the writer as a reader: it may have read the key again before the event for its own change arrived.
        table.invalidate(key, is_own);
        for tracker in table.broadcasts.values().filter(|tracker| !is_own(tracker)) {
            if let Some(prefix) = tracker.prefixes.iter().position(|prefix| key.starts_with(prefix)) {
                tracker.invalidate(key, Some(prefix));
            }
        }
    }

    /// Tells the selected clients to drop their whole caches.
    pub(crate) fn flush(&self, select: impl Fn(Audience) -> bool) {
        let mut freed_after_unlocking = Vec::new();
        let mut parts = self.lock_all();
        for (number, tables) in parts.iter_mut().enumerate() {
            for (_, table) in tables.iter_mut().filter(|(audience, _)| select(**audience)) {
                freed_after_unlocking.push(std::mem::take(&mut table.keys));
                table.items = 0;
                if number == 0 {
                    table.all_keys.store(0, Ordering::Relaxed);
                    table.readers.values().chain(table.broadcasts.values()).for_each(|tracker| tracker.flush());
                }
            }
        }
    }

    /// The audiences that get invalidations only from this member.
    pub(crate) fn direct_audiences(&self) -> Vec<Audience> {
        self.any_part().lock().keys().copied().filter(|audience| !audience.is_proxied).collect()
    }

    /// Invalidates keys whose slots have left this shard. Checks a part's next `count` keys after `after`, and
    /// returns the last one if there may be more.
    pub(crate) fn forget_moved(
        &self,
        (audience, part): (Audience, usize),
        after: Option<&[u8]>,
        count: usize,
        has_left: impl Fn(&[u8]) -> bool,
    ) -> Option<Box<[u8]>> {
        let mut tables = self.parts.get(part)?.lock();
        let table = tables.get_mut(&audience)?;
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let checked: Vec<_> = table.keys.range::<[u8], _>(range).take(count).map(|(key, _)| key.clone()).collect();
        checked.iter().filter(|key| has_left(key)).for_each(|key| table.invalidate(key, |_| false));
        checked.into_iter().nth(count.saturating_sub(1))
    }

    /// If a slot has left this shard, BCAST clients that do not use the proxy port are told to drop their whole cache,
    /// because it is unknown which keys they cache.
    pub(crate) fn update_slots(&self, slots: &SlotStates) {
        if self.were_served.lock().follow(slots) {
            let tables = self.any_part().lock();
            let direct = tables.iter().filter(|(audience, _)| !audience.is_proxied);
            direct.flat_map(|(_, table)| table.broadcasts.values()).for_each(|tracker| tracker.flush());
        }
    }

    /// Enforces the key limit by evicting from the largest audience, so that one bucket cannot empty other tenants'
    /// caches.
    fn evict(&self) {
        while let Some(part) = self.parts.get(self.evictions.load(Ordering::Relaxed) % PARTS) {
            let mut tables = part.lock();
            if !self.is_over_limit(&tables) {
                return;
            }
            self.evictions.fetch_add(1, Ordering::Relaxed);
            if let Some(table) = tables.values_mut().max_by_key(|table| table.all_keys())
                && let Some(key) = table.keys.keys().next().cloned()
            {
                table.invalidate(&key, |_| false);
            }
        }
    }

    fn is_over_limit(&self, tables: &BTreeMap<Audience, Table>) -> bool {
        (1..tables.values().map(Table::all_keys).sum()).contains(&self.keys_max())
    }

    fn part_of(&self, key: &[u8]) -> &Part {
        self.parts.get(self.hasher.hash_one(key) as usize % PARTS).unwrap_or(self.any_part())
    }

    fn any_part(&self) -> &Part {
        &self.parts[0]
    }

    fn lock_all(&self) -> [MutexGuard<'_, BTreeMap<Audience, Table>>; PARTS] {
        self.parts.each_ref().map(Mutex::lock)
    }
}

impl Table {
    fn all_keys(&self) -> usize {
        self.all_keys.load(Ordering::Relaxed)
    }

    /// Sends an invalidation to a key's readers and forgets them, except for the spared ones.
    fn invalidate(&mut self, key: &[u8], is_spared: impl Fn(&Tracker) -> bool) {
        let Some(ids) = self.keys.get_mut(key) else { return };
        self.items -= ids.len();
        ids.retain(|id| match self.readers.get(id) {
            Some(tracker) if !is_spared(tracker) => {
                tracker.invalidate(key, None);
                false
            }
            spared => spared.is_some(),
        });
        self.items += ids.len();
        if ids.is_empty() {
            self.keys.remove(key);
            self.all_keys.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_never_changes_forgets_readers_that_have_gone() {
        let tracking = Tracking::default();
        let audience = Audience { namespace: None, is_proxied: false };
        tracking.part_of(b"k").lock().insert(audience, Table::default());
        (1..10_000).for_each(|client| tracking.record_read(audience, client, b"k"));
        let readers = tracking.part_of(b"k").lock()[&audience].keys[&b"k"[..]].clone();
        assert!(readers.len() <= 16 && readers.contains(&9_999), "{} readers", readers.len());
        assert_eq!(tracking.totals().items, readers.len());
    }
}
