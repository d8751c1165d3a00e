//! CAS values for memcached clients, and the operations on refill tokens that only these clients need.
//!
//! Every CAS value is below 2^63, because some clients read it as a signed number. The CAS values of writes grow with
//! time. Those derived from refill tokens are smaller than all of them.

use std::sync::atomic::Ordering;

use super::Txn;
use crate::keyspace::{Key, is_bucket};
use crate::record::Change;
use crate::time::UnixMs;

/// The low bits of a CAS value, which distinguish the writes of one millisecond.
const SEQUENCE_BITS: u32 = 20;
/// The number of bits in a CAS value derived from refill tokens. The CAS value of any write since 2004 has more bits.
const TOKEN_BITS: u32 = 60;

/// The kind of item for which a client got a CAS value derived from refill tokens. The kind is mixed into the CAS
/// value, which must change when the item expires, is evicted or has a tag flushed, although the tokens stay valid.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ItemKind {
    StoredItem = 1,
    /// The placeholder item that `mg` with `N` returns for an absent key.
    EmptyItem = 2,
}

impl Txn<'_> {
    /// A CAS value that no earlier write of the key has had: each write advanced the lane's sequence number, or its
    /// bucket's counter.
    pub(crate) fn new_cas(&self, key: &Key<'_>) -> u64 {
        // The sequence number would reveal to a bucket how much other buckets write, so buckets use a counter. Each new
        // primary starts that counter at a different offset, because its clock may repeat a millisecond of the old
        // primary's.
        let count = if is_bucket(key.db) {
            self.engine
                .buckets
                .next_cas_count(key.db)
                .wrapping_add(self.engine.refills.mask(self.engine.refills.tenure() ^ u64::from(key.db.account())))
        } else {
            self.lane(key).changed_seq().0
        };
        self.now.0 << SEQUENCE_BITS | count & ((1 << SEQUENCE_BITS) - 1)
    }

    /// A CAS value for an item that had already expired when it was stored. Such a write advances no sequence number,
    /// so `new_cas` could return the same value for the next write.
    pub(crate) fn unused_cas(&self) -> u64 {
        1 << 62 | self.engine.random() >> 2
    }

    /// A CAS value that is valid for as long as the key's current refill tokens are. `None` if the key has none.
    pub(crate) fn token_cas(&mut self, key: &Key<'_>, kind: ItemKind) -> Option<u64> {
        if let (ItemKind::EmptyItem, Some(cas @ 1..)) = (kind, self.tokens(key).chosen_cas(key).copied()) {
            return Some(cas);
        }
        let first = self.tokens(key).first(key)?;
        Some(self.engine.refills.token(key, first).signature >> (u64::BITS - TOKEN_BITS) & !3 | kind as u64)
    }

    /// Like [`Txn::token_cas`], but issues a token if the key has none. That token does not delay any client's refill.
    pub(crate) fn ensure_token_cas(&mut self, key: &Key<'_>, kind: ItemKind) -> u64 {
        let engine = self.engine;
        let now = self.now;
        if self.tokens(key).first(key).is_none() {
            // The token's exclusive period ends slightly in the past, because other threads may have read the clock
            // earlier than this one.
            self.tokens(key).issue(key, UnixMs(now.0.saturating_sub(1_000)), engine.limits.token_keys_max());
            engine.refills.needs_cycle.store(true, Ordering::Relaxed);
        }
        self.token_cas(key, kind).unwrap_or(0)
    }

    /// Sets a client-chosen CAS value for the placeholder item of the key's current tokens.
    pub(crate) fn set_token_cas(&mut self, key: &Key<'_>, cas: u64) {
        if let Some(chosen) = self.tokens(key).chosen_cas(key) {
            *chosen = cas;
        }
    }

    pub(crate) fn refill_held_until(&mut self, key: &Key<'_>) -> Option<UnixMs> {
        self.tokens(key).held_until(key)
    }

    /// Like [`Txn::apply`], but keeps the key's tokens. For changes that do not make a pending refill's value stale.
    pub(crate) fn apply_keeping_tokens(&mut self, key: &Key<'_>, change: &Change<'_>) {
        let issued = self.tokens(key).set_aside(key);
        self.apply(key, change);
        if let Some(issued) = issued {
            // If this member has become primary in a new epoch meanwhile, the next access invalidates these tokens.
            self.lane_mut(key).tokens.put_back(key, issued);
        }
    }
}
