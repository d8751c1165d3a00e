//! The counters of memcached's `stats`, for one bucket or for all databases outside buckets. They count the commands
//! that this member executed as a primary.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Each counter is spread over this many cache lines, so that threads seldom write to the same one.
const STRIPES: usize = 16;

macro_rules! counters {
    ($($counter:ident $name:literal)*) => {
        #[derive(Clone, Copy, Debug)]
        pub(crate) enum Counter { $($counter),* }

        /// memcached's names of the counters.
        pub const COUNTER_NAMES: &[&str] = &[$($name),*];
    };
}

counters! {
    Sets "cmd_set"
    Flushes "cmd_flush"
    GetHits "get_hits"
    GetMisses "get_misses"
    DeleteHits "delete_hits"
    DeleteMisses "delete_misses"
    IncrHits "incr_hits"
    IncrMisses "incr_misses"
    DecrHits "decr_hits"
    DecrMisses "decr_misses"
    CasHits "cas_hits"
    CasMisses "cas_misses"
    CasMismatches "cas_badval"
    TouchHits "touch_hits"
    TouchMisses "touch_misses"
    StoredItems "total_items"
    Evictions "evictions"
}

/// Allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct Counters(OnceLock<Box<[Stripe; STRIPES]>>);

#[derive(Debug, Default)]
#[repr(align(64))]
struct Stripe([AtomicU64; COUNTER_NAMES.len()]);

impl Counters {
    pub(crate) fn increment(&self, counter: Counter, key_hash: u64) {
        let stripe = self.0.get_or_init(Box::default).get(key_hash as usize % STRIPES);
        if let Some(count) = stripe.and_then(|stripe| stripe.0.get(counter as usize)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        COUNTER_NAMES.iter().enumerate().map(|(index, name)| {
            let counts = self.stripes().filter_map(|stripe| stripe.0.get(index));
            (*name, counts.map(|count| count.load(Ordering::Relaxed)).sum())
        })
    }

    pub(crate) fn reset(&self) {
        self.stripes().flat_map(|stripe| &stripe.0).for_each(|count| count.store(0, Ordering::Relaxed));
    }

    fn stripes(&self) -> impl Iterator<Item = &Stripe> {
        self.0.get().into_iter().flat_map(|stripes| stripes.iter())
    }
}
