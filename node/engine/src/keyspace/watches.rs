//! The WATCH registrations on a lane's keys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use ringmaster_ring::Database;

use super::{Entry, Key, Lane};
use crate::time::UnixMs;

#[derive(Debug, Default)]
pub(crate) struct Watches {
    by_key: BTreeMap<(Database, Box<[u8]>), Vec<Watcher>>,
    /// The bytes added since the last sweep of abandoned watches, and the bytes that remained after it.
    added_bytes: usize,
    kept_bytes: usize,
}

/// The approximate overhead of a watched key, in addition to its name.
const WATCHED_BYTES: usize = 128;
/// No sweep runs until this many bytes have been added.
const SWEPT_BYTES_MIN: usize = 64 << 10;

#[derive(Debug)]
struct Watcher {
    changed: Weak<AtomicBool>,
    /// The key had already expired when it was watched, so removing it does not count as a change.
    found_expired: bool,
}

/// The effect of an operation on a watched key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchEffect {
    Changed,
    /// The key had expired, and is removed.
    ExpiredRemoved,
    /// The key was absent or had expired, and is replaced by one that has expired.
    ExpiredArrived,
    /// The operation does not affect the key.
    Unaffected,
}

impl WatchEffect {
    /// The effect of removing this entry.
    pub(super) fn of_removal(entry: &Entry, now: UnixMs) -> Self {
        if entry.is_expired(now) { Self::ExpiredRemoved } else { Self::Changed }
    }
}

impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Registers `changed` to be set when the key changes, unless the watcher has dropped it by then.
    pub(super) fn add(&mut self, key: &Key<'_>, changed: &Arc<AtomicBool>, found_expired: bool) {
        self.added_bytes += key.bytes.len() + WATCHED_BYTES;
        if self.added_bytes > self.kept_bytes.max(SWEPT_BYTES_MIN) {
            self.sweep();
        }
        let watchers = self.by_key.entry((key.db, key.bytes.into())).or_default();
        watchers.retain(|watcher| watcher.changed.strong_count() > 0);
        watchers.push(Watcher { changed: Arc::downgrade(changed), found_expired });
    }

    /// Removes the keys that are no longer watched. Otherwise a key that never changes would stay here forever.
    fn sweep(&mut self) {
        self.by_key.retain(|_, watchers| watchers.iter().any(|watcher| watcher.changed.strong_count() > 0));
        self.kept_bytes = self.by_key.keys().map(|(_, bytes)| bytes.len() + WATCHED_BYTES).sum();
        self.added_bytes = 0;
    }

    pub(super) fn notify(&mut self, key: &Key<'_>, effect: WatchEffect) {
        let name = (key.db, key.bytes.into());
        if self.by_key.get_mut(&name).is_some_and(|watchers| notify(watchers, effect)) {
            self.by_key.remove(&name);
        }
    }

    /// Notifies the watchers of all keys. `effect` computes how each key is affected, from its database and name.
    pub(super) fn notify_all(&mut self, effect: impl Fn(Database, &[u8]) -> WatchEffect) {
        self.by_key.retain(|(db, bytes), watchers| !notify(watchers, effect(*db, bytes)));
    }
}

impl Lane {
    /// Like [`Watches::notify_all`], for an effect that depends on the lane's data.
    pub(super) fn notify_watchers(&mut self, effect: impl Fn(&Self, &Key<'_>) -> WatchEffect) {
        if !self.watches.is_empty() {
            let mut watches = std::mem::take(&mut self.watches);
            watches.notify_all(|db, bytes| effect(self, &Key::new(self.seed, db, bytes)));
            self.watches = watches;
        }
    }
}

/// Applies an effect to a key's watchers. Returns whether no watchers remain.
fn notify(watchers: &mut Vec<Watcher>, effect: WatchEffect) -> bool {
    if matches!(effect, WatchEffect::Unaffected | WatchEffect::ExpiredArrived) {
        watchers.iter_mut().for_each(|watcher| watcher.found_expired |= effect == WatchEffect::ExpiredArrived);
        return false;
    }
    watchers.retain_mut(|watcher| {
        let was_gone = std::mem::take(&mut watcher.found_expired) && effect == WatchEffect::ExpiredRemoved;
        if let Some(changed) = watcher.changed.upgrade().filter(|_| !was_gone) {
            changed.store(true, Ordering::Release);
        }
        was_gone
    });
    watchers.is_empty()
}
