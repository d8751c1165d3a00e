//! A short-lived cache with one value per cluster. It saves requests while a busy cluster is reconciled every second.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Values and their expiry times, by the cluster's UID. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct TtlCache<T>(Arc<Mutex<BTreeMap<String, (Instant, T)>>>);

impl<T: Clone> TtlCache<T> {
    pub(super) fn get(&self, uid: &str) -> Option<T> {
        let values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        values.get(uid).filter(|(expiry, _)| Instant::now() < *expiry).map(|(_, value)| value.clone())
    }

    pub(super) fn insert(&self, uid: &str, value: T, lifetime: Duration) {
        let mut values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        values.retain(|_, (expiry, _)| now < *expiry);
        values.insert(uid.to_owned(), (now + lifetime, value));
    }
}
