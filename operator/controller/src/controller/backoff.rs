//! Counts each cluster's consecutive failures, and spaces its retries by them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::Rng;

use super::ClusterKey;

pub(super) const FIRST_DELAY: Duration = Duration::from_secs(2);
/// A failover during an outage of the API server waits this long afterwards, at most.
const DELAY_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(crate) struct Failures(Arc<Mutex<BTreeMap<ClusterKey, u32>>>);

impl Failures {
    pub(crate) fn count(&self, cluster: &ClusterKey) -> u32 {
        self.lock().get(cluster).copied().unwrap_or(0)
    }

    /// Returns the new count.
    pub(super) fn record(&self, cluster: &ClusterKey) -> u32 {
        *self.lock().entry(cluster.clone()).and_modify(|count| *count = count.saturating_add(1)).or_insert(1)
    }

    pub(crate) fn forget(&self, cluster: &ClusterKey) {
        self.lock().remove(cluster);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ClusterKey, u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The delay after this many failures. It doubles with each, and up to half of it is left out at random, so that
/// clusters that failed together do not retry together.
pub(super) fn delay(failures: u32) -> Duration {
    let doubled = FIRST_DELAY.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)));
    doubled.min(DELAY_MAX).mul_f64(rand::thread_rng().gen_range(0.5..=1.0))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn delays_double_up_to_a_limit_and_are_spread() {
        for (failures, seconds) in [(1, 2), (2, 4), (4, 16), (5, 30), (u32::MAX, 30)] {
            let delays: BTreeSet<_> = (0..50).map(|_| delay(failures)).collect();
            let most = Duration::from_secs(seconds);
            assert!(delays.len() > 25 && delays.iter().all(|delay| (most / 2..=most).contains(delay)), "{delays:?}");
        }
    }
}
