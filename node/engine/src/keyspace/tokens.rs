//! Tracks which refill tokens are valid for the keys of a lane. A client gets a token on a cache miss, and can store
//! the value with it only if the key has not changed since.
//!
//! One counter numbers the tokens of all lanes and the tag flushes. For each key, a lane stores the first and the last
//! number issued since the key's last change, and a change removes that entry. Forgetting an entry is therefore always
//! safe: its refills are refused. Nothing here is replicated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ringmaster_ring::{Database, Slot};

use super::{Key, LANE_COUNT};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, require};
use crate::time::UnixMs;

/// The most memory that a key with tokens takes in `by_key` and `by_age`, whose nodes may be half empty.
pub(crate) const TOKEN_KEY_BYTES: usize = 160;

/// A lane's refill tokens. Empty unless refills are in progress, so a write usually pays only an emptiness check.
#[derive(Debug, Default)]
pub(crate) struct Tokens {
    by_key: BTreeMap<KeyId, IssuedTokens>,
    /// The same keys by their [`Database::account`] and the number of their last token.
    by_age: BTreeMap<(u8, u64), KeyId>,
    /// The tenure (this process's time as primary in one epoch) in which these tokens were issued.
    tenure: u64,
    counter: Arc<AtomicU64>,
    counts: Arc<TokenCounts>,
}

/// How many keys have tokens in all lanes.
#[derive(Debug)]
pub(crate) struct TokenCounts {
    total: AtomicUsize,
    by_account: [AtomicUsize; 256],
}

impl Default for TokenCounts {
    fn default() -> Self {
        Self { total: AtomicUsize::new(0), by_account: [const { AtomicUsize::new(0) }; 256] }
    }
}

impl TokenCounts {
    pub(crate) fn total(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    fn of(&self, db: Database) -> usize {
        self.by_account.get(usize::from(db.account())).map_or(0, |count| count.load(Ordering::Relaxed))
    }

    fn add(&self, db: Database) {
        for count in self.by_account.get(usize::from(db.account())).into_iter().chain([&self.total]) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn subtract(&self, db: Database) {
        for count in self.by_account.get(usize::from(db.account())).into_iter().chain([&self.total]) {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Identifies a key by its hash, so that a long name costs no more than a short one. Two keys with the same hash would
/// invalidate each other's tokens, which is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyId {
    hash: u64,
    db: Database,
    slot: Slot,
}

#[derive(Debug)]
pub(crate) struct IssuedTokens {
    first: u64,
    last: u64,
    /// No other caller gets a token before this time.
    held_until: UnixMs,
    /// The CAS value that the client with the token chose with memcached's flag `E`, or 0.
    chosen_cas: u64,
}

impl KeyId {
    fn of(key: &Key<'_>) -> Self {
        Self { hash: key.hash, db: key.db, slot: key.slot }
    }
}

impl Tokens {
    pub(crate) fn counted_in(counts: Arc<TokenCounts>, counter: Arc<AtomicU64>) -> Self {
        Self { by_key: BTreeMap::new(), by_age: BTreeMap::new(), tenure: 0, counter, counts }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Invalidates all tokens if they were issued in another `tenure`, that is, another period of this process as
    /// primary.
    pub(crate) fn enter(&mut self, tenure: u64) {
        if std::mem::replace(&mut self.tenure, tenure) != tenure {
            self.void_where(|_, _| true);
        }
    }

    /// Whether the last client that got a token still has the exclusive right to refill the key.
    pub(crate) fn is_held(&self, key: &Key<'_>, now: UnixMs) -> bool {
        self.by_key.get(&KeyId::of(key)).is_some_and(|issued| now < issued.held_until)
    }

    /// Issues a token and returns its number. All lanes together keep tokens for about `keys_max` keys, but each lane
    /// can keep at least one key per database.
    pub(crate) fn issue(&mut self, key: &Key<'_>, held_until: UnixMs, keys_max: usize) -> u64 {
        let name = KeyId::of(key);
        let last = self.counter.fetch_add(1, Ordering::Relaxed) + 1;
        let first = self.remove(name).map_or(last, |before| before.first);
        // Any lane may use half of the capacity, since hash tags put many keys into one lane. The other half is divided
        // among the lanes, so that a full lane does not starve the others.
        let half = keys_max / 2;
        if self.counts.total() >= half && self.by_key.len() >= half / LANE_COUNT {
            self.evict_for(name.db);
            // Evict again if an earlier call found nothing to evict, and so left the lane with one key too many.
            if self.counts.total() >= keys_max {
                self.evict_for(name.db);
            }
        }
        self.put_back(key, IssuedTokens { first, last, held_until, chosen_cas: 0 });
        last
    }

    /// Makes room for a key of `db`: forgets the tokens of the oldest key in the database that has the most tokens.
    /// Never takes from a database that has fewer tokens than `db`.
    fn evict_for(&mut self, db: Database) {
        let own = self.counts.of(db);
        let counted = self.oldest_of_each().map(|(_, name)| (self.counts.of(name.db), name));
        if let Some((_, name)) = counted.filter(|(count, name)| name.db.account() == db.account() || *count > own).max()
        {
            self.remove(name);
        }
    }

    pub(crate) fn accepts(&self, key: &Key<'_>, number: u64) -> bool {
        self.by_key.get(&KeyId::of(key)).is_some_and(|issued| (issued.first..=issued.last).contains(&number))
    }

    /// Returns whether the key had tokens.
    #[inline]
    pub(super) fn void(&mut self, key: &Key<'_>) -> bool {
        !self.is_empty() && self.remove(KeyId::of(key)).is_some()
    }

    /// Invalidates the tokens of the keys whose database and slot match the predicate.
    pub(crate) fn void_where(&mut self, is_match: impl Fn(Database, Slot) -> bool) {
        self.by_age.retain(|_, name| !is_match(name.db, name.slot));
        self.by_key.retain(|name, _| {
            let is_void = is_match(name.db, name.slot);
            if is_void {
                self.counts.subtract(name.db);
            }
            !is_void
        });
    }

    /// Forgets the tokens of each database's oldest keys. Stops at the first key whose exclusive refill period ends at
    /// or after `instant`.
    pub(crate) fn forget_before(&mut self, instant: UnixMs) {
        let mut db = Some(0);
        while let Some((_, oldest)) = db.and_then(|db| self.oldest_from(db)) {
            if self.by_key.get(&oldest).is_some_and(|issued| issued.held_until < instant) {
                self.remove(oldest);
            } else {
                db = oldest.db.account().checked_add(1);
            }
        }
    }

    /// The lowest number among the latest tokens of all keys.
    pub(crate) fn oldest_number(&self) -> Option<u64> {
        self.oldest_of_each().map(|(number, _)| number).min()
    }

    /// The number of the first token since the key's last change.
    pub(crate) fn first(&self, key: &Key<'_>) -> Option<u64> {
        self.by_key.get(&KeyId::of(key)).map(|issued| issued.first)
    }

    pub(crate) fn held_until(&self, key: &Key<'_>) -> Option<UnixMs> {
        self.by_key.get(&KeyId::of(key)).map(|issued| issued.held_until)
    }

    pub(crate) fn chosen_cas(&mut self, key: &Key<'_>) -> Option<&mut u64> {
        self.by_key.get_mut(&KeyId::of(key)).map(|issued| &mut issued.chosen_cas)
    }

    /// Removes a key's tokens temporarily, for a change that must not invalidate them.
    pub(crate) fn set_aside(&mut self, key: &Key<'_>) -> Option<IssuedTokens> {
        self.remove(KeyId::of(key))
    }

    pub(crate) fn put_back(&mut self, key: &Key<'_>, issued: IssuedTokens) {
        self.by_age.insert((key.db.account(), issued.last), KeyId::of(key));
        self.by_key.insert(KeyId::of(key), issued);
        self.counts.add(key.db);
    }

    /// The oldest key, and its last token's number, in the first database from `db` on that has tokens.
    fn oldest_from(&self, db: u8) -> Option<(u64, KeyId)> {
        self.by_age.range((db, 0)..).next().map(|((_, number), name)| (*number, *name))
    }

    fn oldest_of_each(&self) -> impl Iterator<Item = (u64, KeyId)> {
        std::iter::successors(self.oldest_from(0), |(_, name)| self.oldest_from(name.db.account().checked_add(1)?))
    }

    #[inline(never)]
    fn remove(&mut self, name: KeyId) -> Option<IssuedTokens> {
        let issued = self.by_key.remove(&name)?;
        self.by_age.remove(&(name.db.account(), issued.last));
        self.counts.subtract(name.db);
        Some(issued)
    }
}

#[cfg(debug_assertions)]
impl Tokens {
    pub(super) fn check(&self) -> Checked {
        let is_listed = |(name, issued): (&KeyId, &IssuedTokens)| {
            issued.first <= issued.last && self.by_age.get(&(name.db.account(), issued.last)) == Some(name)
        };
        let is_same = self.by_key.len() == self.by_age.len() && self.by_key.iter().all(is_listed);
        require(is_same, "the refill tokens by key are those by age")
    }
}
