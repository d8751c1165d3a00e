//! Shared state while the cluster migrates from a source: the source's servers, and the requests in flight to it.
//!
//! Three rules keep a cut-over from losing a write that the source has acknowledged:
//!
//! 1. A request counts as in flight before the lease and the migration stage are checked ([`Permit::new`]).
//! 2. Its reply is passed on only while that lease is valid, or soon afterwards ([`Permit::is_valid`]).
//! 3. A primary confirms that it has paused for the cut-over only when nothing is in flight ([`Shared::is_held`]).

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};

use ringmaster_replica::{Access, Admission, Gate, Mono};
use ringmaster_ring::{FollowStage, LATE_REPLY_MAX, Ring, ShardEpoch, Version};
use ringmaster_runtime::env::boot_now;
use ringmaster_runtime::jobs::verify::BarrierId;
use ringmaster_source::{Source, SourceTopology};
use tokio::sync::{Notify, watch};

use super::Shared;

#[derive(Debug, Default)]
pub(crate) struct Following {
    /// Set once a ring shows that the cluster serves its own data. Never cleared.
    is_over: AtomicBool,
    in_flight: AtomicUsize,
    /// The directory with the source's credentials.
    pub(crate) secret_dir: Option<PathBuf>,
    /// The last discovered servers, or the error if discovery has never succeeded. `None` until the first attempt
    /// finishes.
    pub(crate) servers: watch::Sender<Option<Result<Arc<Servers>, String>>>,
    /// Asks for the servers to be discovered again.
    pub(crate) rediscover: Notify,
    barriers: watch::Sender<Barriers>,
}

/// The numbers of the newest [`BarrierId`] that a client's `WAIT` has requested, and that the bridge has reached.
#[derive(Debug, Default)]
struct Barriers {
    requested: u64,
    reached: u64,
}

#[derive(Debug)]
pub(crate) struct Servers {
    pub(crate) source: Arc<Source>,
    pub(crate) topology: SourceTopology,
}

impl Servers {
    pub(crate) fn is_primary(&self, address: &str) -> bool {
        self.topology.shards.iter().any(|shard| shard.primary == address)
    }
}

impl Following {
    pub(super) fn new(secret_dir: Option<PathBuf>) -> Self {
        Self { secret_dir, ..Self::default() }
    }

    /// Returns the source's servers, waiting for the first discovery if necessary.
    pub(crate) async fn servers(&self) -> Result<Arc<Servers>, String> {
        let found = self.servers.subscribe().wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        found.unwrap_or_else(|| Err("this member is shutting down".into()))
    }

    /// Asks the bridge for a barrier, and returns its number.
    pub(crate) fn request_barrier(&self) -> u64 {
        let mut number = 0;
        self.barriers.send_modify(|barriers| {
            barriers.requested += 1;
            number = barriers.requested;
        });
        number
    }

    /// Returns once all copies have every write that the source had acknowledged when this barrier was requested.
    pub(crate) async fn await_barrier(&self, number: u64) {
        drop(self.barriers.subscribe().wait_for(|barriers| barriers.reached >= number).await);
    }
}

/// Whether the source still has the authoritative data.
pub(crate) fn follows(ring: &Ring) -> bool {
    ring.settings.stage().is_some_and(|stage| !stage.is_serving())
}

impl Shared {
    pub(crate) fn ring(&self) -> Option<Arc<Ring>> {
        self.rings.get()?.borrow().clone()
    }

    /// Applies [`follows`] to the newest ring.
    pub(crate) fn is_following(&self) -> bool {
        if self.following.is_over.load(Ordering::Relaxed) {
            return false;
        }
        let Some(is_following) = self.ring().as_deref().map(follows) else { return false };
        self.following.is_over.fetch_or(!is_following, Ordering::Relaxed);
        is_following
    }

    /// Records the barrier that the bridge has reached, and waits until a client needs another one.
    pub async fn next_barrier(&self, reached: Option<BarrierId>) -> BarrierId {
        let boot = self.holder.boot;
        let barriers = &self.following.barriers;
        if let Some(BarrierId { number, .. }) = reached.filter(|reached| reached.boot == boot) {
            barriers.send_modify(|barriers| barriers.reached = barriers.reached.max(number));
        }
        let mut changes = barriers.subscribe();
        let pending = changes.wait_for(|barriers| barriers.requested > barriers.reached).await;
        BarrierId { boot, number: pending.map_or(0, |barriers| barriers.requested) }
    }

    /// Whether this member serves its shard in `epoch`, and has stopped forwarding to the source for the hold (the
    /// pause before a cut-over) that began with this settings version.
    #[must_use]
    pub fn is_held(&self, version: Version, epoch: ShardEpoch) -> bool {
        let ring = self.ring().filter(|ring| ring.settings_version == version);
        let is_holding = ring.is_some_and(|ring| ring.settings.stage() == Some(&FollowStage::Holding));
        // Pairs with the fence in `Permit::new`: either the request sees the pause before the cut-over, or this check
        // sees the request.
        fence(Ordering::SeqCst);
        is_holding
            && self.following.in_flight.load(Ordering::SeqCst) == 0
            && leased_epoch(&self.gate, boot_now()) == Some(epoch)
    }
}

/// The epoch in which this member is a primary with a lease.
fn leased_epoch(gate: &Gate, now: Mono) -> Option<ShardEpoch> {
    let epoch = || gate.ticket(Access::Read).epoch;
    let before = epoch();
    (gate.may_execute(Access::Read, now) == Admission::Yes && epoch() == before).then_some(before)
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    shared: Arc<Shared>,
    /// `None` without a lease, which pub/sub messages and stale reads do not need.
    pub(crate) epoch: Option<ShardEpoch>,
    leased_at: Cell<Mono>,
}

impl Permit {
    /// Counts a request as in flight. The caller must check the migration stage afterwards.
    pub(crate) fn new(shared: &Arc<Shared>, now: Mono) -> Self {
        shared.following.in_flight.fetch_add(1, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        Self { shared: Arc::clone(shared), epoch: leased_epoch(&shared.gate, now), leased_at: Cell::new(now) }
    }

    /// Whether a reply that arrived before `now` may be passed on.
    pub(crate) fn is_valid(&self, now: Mono) -> bool {
        if self.epoch.is_none() || leased_epoch(&self.shared.gate, now) == self.epoch {
            self.leased_at.set(now);
        }
        now.since(self.leased_at.get()) < LATE_REPLY_MAX
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shared.following.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::{Engine, EngineConfig};
    use ringmaster_replica::{GateState, Phase};
    use ringmaster_ring::{FollowRequests, ShardId};
    use ringmaster_runtime::fixture::{ME, ring_with_slot_migration};

    use super::*;
    use crate::state::Services;

    const EPOCH: ShardEpoch = ShardEpoch(3);

    fn publish(shared: &Shared, phase: Phase, epoch: ShardEpoch) {
        let _woken =
            shared.gate.publish(&GateState { phase, epoch, lease_until: Mono(u64::MAX), ..GateState::default() });
    }

    fn primary(stage: FollowStage) -> (Arc<Shared>, Version) {
        let shared =
            Shared::new(ME, Arc::new(Engine::new(EngineConfig::default())), Arc::default(), Services::default());
        let mut ring = ring_with_slot_migration(ShardId(0));
        let url = String::new();
        let wanted = FollowRequests::default();
        let version = ring.settings_version;
        ring.settings.following = Some(Box::new(ringmaster_ring::FollowSettings { url, stage, wanted }));
        shared.follow_ring(watch::channel(Some(Arc::new(ring))).1);
        publish(&shared, Phase::Primary, EPOCH);
        (shared, version)
    }

    #[test]
    fn a_hold_needs_its_stage_version_epoch_and_lease_and_nothing_in_flight() {
        let (shared, version) = primary(FollowStage::Forwarding);
        assert!(!shared.is_held(version, EPOCH));
        let (shared, version) = primary(FollowStage::Holding);
        let permit = Permit::new(&shared, Mono::ZERO);
        assert!(!shared.is_held(version, EPOCH));
        drop(permit);
        assert!(shared.is_held(version, EPOCH));
        assert!(!shared.is_held(version.next(), EPOCH) && !shared.is_held(version, ShardEpoch(2)));
        publish(&shared, Phase::Frozen, EPOCH);
        assert!(!shared.is_held(version, EPOCH));
    }

    #[test]
    fn a_reply_is_valid_only_shortly_after_the_lease_of_its_epoch() {
        for phase in [Phase::Replica, Phase::Primary] {
            let (shared, _) = primary(FollowStage::Forwarding);
            let permit = Permit::new(&shared, Mono::ZERO);
            let last_leased = Mono::ZERO.plus(LATE_REPLY_MAX * 9);
            assert!(permit.is_valid(last_leased));
            publish(&shared, phase, ShardEpoch(5));
            assert!(permit.is_valid(last_leased.plus(LATE_REPLY_MAX / 2)));
            assert!(!permit.is_valid(last_leased.plus(LATE_REPLY_MAX)));
        }
    }
}
