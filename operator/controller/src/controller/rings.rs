//! Watches each cluster's ring, so that a failover or a lost copy is reconciled at once. Kubernetes sends no event for
//! either until it notices the node, which takes most of a minute.
//!
//! A watch is a long poll at two members that do not fail together. It ends with the first change, and the
//! reconciliation that follows starts the next one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringmaster_client::members::{Endpoint, Members};
use ringmaster_plan::Observed;
use ringmaster_ring::{ClusterUuid, Generation, MemberId, Ring, RingEpoch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::ClusterKey;

/// The pause before a new watch. It bounds the reconciliations that clients can cause, for example with `ACL SETUSER`.
const START_DELAY: Duration = Duration::from_millis(200);
/// The shortest time between two polls of a member that fails.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// With many clusters, that time is this much for each of them.
const POLL_SPACING: Duration = Duration::from_millis(25);

/// Dropping the last clone ends all watches.
#[derive(Clone, Debug, Default)]
pub(crate) struct RingWatches(Arc<Mutex<BTreeMap<ClusterKey, Watch>>>);

#[derive(Debug)]
struct Watch {
    target: Target,
    task: AbortHandle,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    cluster: ClusterUuid,
    version: (Generation, RingEpoch),
    endpoints: [Endpoint; 2],
    poll_interval: Duration,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RingWatches {
    /// Calls `wake` once the ring is newer than the observed one. This replaces the cluster's previous watch.
    pub(crate) fn watch(
        &self,
        key: &ClusterKey,
        (observed, endpoints): (&Observed, &BTreeMap<MemberId, Endpoint>),
        members: &Members,
        wake: impl Fn() + Send + 'static,
    ) {
        let mut watches = self.lock();
        let spacing = POLL_SPACING.saturating_mul(u32::try_from(watches.len()).unwrap_or(u32::MAX));
        let target = observed.ring.as_ref().and_then(|ring| {
            let [first, second] = choose(ring, observed)?.map(|id| endpoints.get(&id).cloned());
            let version = (ring.generation, ring.epoch);
            let poll_interval = spacing.max(POLL_INTERVAL);
            Some(Target { cluster: ring.cluster, version, endpoints: [first?, second?], poll_interval })
        });
        let Some(target) = target else { return drop(watches.remove(key)) };
        if watches.get(key).is_some_and(|watch| watch.target == target && !watch.task.is_finished()) {
            return;
        }
        let members = members.clone();
        let watched = target.clone();
        let task = tokio::spawn(async move {
            sleep(START_DELAY).await;
            let [first, second] = &watched.endpoints;
            tokio::select! {
                () = watched.changed(&members, first) => {}
                () = watched.changed(&members, second), if second != first => {}
            }
            wake();
        });
        watches.insert(key.clone(), Watch { target, task: task.abort_handle() });
    }

    pub(crate) fn forget(&self, key: &ClusterKey) {
        self.lock().remove(key);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ClusterKey, Watch>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Target {
    async fn changed(&self, members: &Members, endpoint: &Endpoint) {
        loop {
            let began = Instant::now();
            // A member of another cluster may have reused the address.
            let status = members.status_after(endpoint, self.version).await.filter(|it| it.cluster == self.cluster);
            if status.and_then(|status| Some((status.generation, status.ring_epoch?))) > Some(self.version) {
                return;
            }
            sleep_until(began + self.poll_interval).await;
        }
    }
}

/// Two members that have responded, in different zones or else on different nodes. Voters are preferred, because they
/// learn of a change first. A sole member is named twice.
fn choose(ring: &Ring, observed: &Observed) -> Option<[MemberId; 2]> {
    let responding =
        ring.members.iter().filter(|(id, member)| member.is_active() && observed.statuses.contains_key(id));
    let candidates = responding
        .map(|(id, member)| (*id, &member.placement, member.voter().is_some_and(|voter| ring.voters.contains(&voter))));
    let (first, place, _) = candidates.clone().max_by_key(|(_, _, votes)| *votes)?;
    let (second, ..) = candidates
        .max_by_key(|(id, other, votes)| (other.zone != place.zone, other.node != place.node, *id != first, *votes))?;
    Some([first, second])
}
