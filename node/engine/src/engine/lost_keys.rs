//! Samples the keys that reads miss and that are evicted, for `ringmaster top`. Between measurements, a miss or an
//! eviction costs one atomic load.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use ringmaster_ring::top::{ReportedKey, Sample, Usage};

use crate::keyspace::Key;

const SAMPLE_KEYS: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    Miss,
    Eviction,
}

/// One sample for each kind of [`Loss`].
type Samples = Mutex<[Sample<ReportedKey>; 2]>;

#[derive(Debug, Default)]
pub struct LostKeys {
    is_watched: AtomicBool,
    watchers: Mutex<Vec<Weak<Samples>>>,
}

/// Samples until it is dropped.
#[derive(Debug)]
pub struct LostKeysSample(Arc<Samples>);

impl LostKeys {
    pub fn sample(&self) -> LostKeysSample {
        let samples = Arc::new(Mutex::new([const { Sample::new(SAMPLE_KEYS) }; 2]));
        let mut watchers = self.watchers.lock().unwrap_or_else(PoisonError::into_inner);
        watchers.retain(|watcher| watcher.strong_count() > 0);
        watchers.push(Arc::downgrade(&samples));
        self.is_watched.store(true, Relaxed);
        LostKeysSample(samples)
    }

    #[inline]
    pub(super) fn record(&self, loss: Loss, key: &Key<'_>) {
        if self.is_watched.load(Relaxed) {
            self.offer(loss, key);
        }
    }

    #[cold]
    fn offer(&self, loss: Loss, key: &Key<'_>) {
        let mut watchers = self.watchers.lock().unwrap_or_else(PoisonError::into_inner);
        watchers.retain(|watcher| {
            let Some(samples) = watcher.upgrade() else { return false };
            if let Some(sample) = samples.lock().unwrap_or_else(PoisonError::into_inner).get_mut(loss as usize) {
                sample.offer(1.0, || ReportedKey::new(key.db, key.slot, key.bytes));
            }
            true
        });
        self.is_watched.store(!watchers.is_empty(), Relaxed);
    }
}

impl LostKeysSample {
    /// The sampled keys, with rates over `seconds`.
    #[must_use]
    pub fn finish(self, seconds: f64) -> Vec<(ReportedKey, Usage)> {
        let [misses, evictions] = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let misses = misses.drain().map(|(key, count)| (key, Usage { misses: count / seconds, ..Usage::default() }));
        let evicted = |(key, count)| (key, Usage { evictions: count / seconds, ..Usage::default() });
        misses.chain(evictions.drain().map(evicted)).collect()
    }
}
