//! CAS values for clients of memcached, and what else these need of refill tokens.
//!
//! Every value is below 2^63, since some clients read it as a signed number. Those of writes grow with the time, and those that stand for tokens are
//! smaller than all of them.

use std::sync::atomic::Ordering;

use super::Txn;
use crate::keyspace::{Key, is_bucket};
use crate::record::Change;
use crate::time::UnixMs;

/// So many bits tell apart the writes of one millisecond.
const SEQUENCE_BITS: u32 = 20;
/// A time since 2004 makes a larger value than this many bits hold.
const TOKEN_BITS: u32 = 60;

/// What a client was shown with a value that stands for tokens. Tokens outlast an item that expires, is evicted or loses a tag, and its CAS value must not.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shown {
    StoredItem = 1,
    /// The one that `mg` with `N` shows for an absent key.
    EmptyItem = 2,
}

impl Txn<'_> {
    /// A value that no earlier write of the key has had: each one advanced the lane's sequence, or the count of its bucket.
    pub(crate) fn new_cas(&self, key: &Key<'_>) -> u64 {
        // The sequence would show a bucket how much its neighbours write. Each tenure begins the count elsewhere, since the clock of the
        // next primary may repeat a millisecond.
        let count = if is_bucket(key.db) {
            self.engine
                .buckets
                .next_cas_count(key.db)
                .wrapping_add(self.engine.mask(self.engine.tenure() ^ u64::from(key.db.account())))
        } else {
            self.lane(key).changed_seq().0
        };
        self.now.0 << SEQUENCE_BITS | count & ((1 << SEQUENCE_BITS) - 1)
    }

    /// A value for an item that has expired before it was stored. That advanced no sequence, so the next write may get what `new_cas` gave.
    pub(crate) fn unused_cas(&self) -> u64 {
        1 << 62 | self.engine.random() >> 2
    }

    /// A value that lasts for as long as the key's present tokens do. `None` if it has none.
    pub(crate) fn cas_of_tokens(&mut self, key: &Key<'_>, shown: Shown) -> Option<u64> {
        if let (Shown::EmptyItem, Some(cas @ 1..)) = (shown, self.tokens(key).chosen_cas(key).copied()) {
            return Some(cas);
        }
        let first = self.tokens(key).first(key)?;
        Some(self.engine.token(key, first).seal >> (u64::BITS - TOKEN_BITS) & !3 | shown as u64)
    }

    /// The same for any key. A token that is made for this holds up nobody's refill.
    pub(crate) fn give_cas_of_tokens(&mut self, key: &Key<'_>, shown: Shown) -> u64 {
        let (engine, now) = (self.engine, self.now);
        if self.tokens(key).first(key).is_none() {
            // The time is a little past, since other threads may have read theirs before this one did.
            self.tokens(key).give(key, UnixMs(now.0.saturating_sub(1_000)), engine.token_keys_max());
            engine.refills.needs_cycle.store(true, Ordering::Relaxed);
        }
        self.cas_of_tokens(key, shown).unwrap_or(0)
    }

    /// Gives the empty item that stands for the key's present tokens a value of the client's choice.
    pub(crate) fn choose_cas_of_tokens(&mut self, key: &Key<'_>, cas: u64) {
        if let Some(chosen) = self.tokens(key).chosen_cas(key) {
            *chosen = cas;
        }
    }

    pub(crate) fn refill_held_until(&mut self, key: &Key<'_>) -> Option<UnixMs> {
        self.tokens(key).held_until(key)
    }

    /// As [`Txn::apply`], for a change that does not make what a refill is about to store any older.
    pub(crate) fn apply_keeping_tokens(&mut self, key: &Key<'_>, change: &Change<'_>) {
        let given = self.tokens(key).set_aside(key);
        self.apply(key, change);
        if let Some(given) = given {
            // A tenure that has begun meanwhile voids them at the next look.
            self.lane_mut(key).tokens.put_back(key, given);
        }
    }
}
