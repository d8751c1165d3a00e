//! The leader's failure detector, which uses probes and lease requests as heartbeats.
//!
//! The leader expects no heartbeats from the primary of a [self-sufficient](Ring::is_self_sufficient) shard, except
//! while a replica reports it as suspect.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{BootId, Holder, MemberId, Position, Ring, ShardEpoch, ShardId};

use super::Probe;
use super::recover::Waited;
use crate::{Gaps, Mono, Suspicion};

/// After this many refused connections in a row, a process counts as dead.
const REFUSALS_FOR_DEAD: u32 = 2;

/// The primary of a shard in one epoch, as the leader sees it.
#[derive(Clone, Copy, Debug)]
struct Watched {
    holder: Holder,
    epoch: ShardEpoch,
    is_self_sufficient: bool,
    /// When the latest replica report against this primary expires.
    reported_until: Mono,
    /// An in-sync process that has withdrawn from grants, and when this leader learned that.
    withdrawn: Option<(Holder, Mono)>,
    /// When the primary last requested its lease, or a replica found it healthy. Initially, when watching began.
    asked_at: Mono,
    /// When the primary last answered a probe. Initially, when watching began.
    answered_at: Mono,
    refusals: u32,
    /// A different process of the same member answered a probe.
    is_replaced: bool,
    /// When the primary became suspect, which starts the search for a successor.
    suspected_at: Option<Mono>,
    /// Since when every in-sync process of the shard is proven gone, and whether a disk is loading. The time restarts
    /// when that flag changes.
    without_copy_since: Option<(Mono, bool)>,
    /// Since when the shard has had an eligible complete disk.
    complete_disk_since: Option<Mono>,
}

/// The result and time of a member's last probe.
#[derive(Clone, Copy, Debug)]
struct Found {
    at: Mono,
    alive: Option<(BootId, Position)>,
}

/// How long a member may stay silent, and how long a primary may go without a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Patience {
    pub(super) silence: Duration,
    pub(super) lease: Duration,
    pub(super) between_probes: Duration,
}

impl Patience {
    /// A primary requests its lease every eighth of the lease length. After this long without a request, it may be
    /// dead.
    fn between_asks(self) -> Duration {
        self.lease / 4
    }

    /// How soon to probe a member again after a refused connection. Short enough to confirm a primary's death before
    /// its last lease expires.
    fn after_refusal(self) -> Duration {
        self.lease / 16
    }

    /// A primary that answers probes but requests no lease for this long counts as stuck.
    fn without_lease(self) -> Duration {
        self.lease * 2 + self.silence
    }
}

#[derive(Debug, Default)]
pub(super) struct Watch {
    /// Heartbeat gaps, shared by all primaries: whatever slows one primary slows the others too.
    gaps: Gaps,
    primaries: BTreeMap<ShardId, Watched>,
    found: BTreeMap<MemberId, Found>,
    probed_at: BTreeMap<MemberId, Mono>,
}

impl Watch {
    /// A new leader has no latency history, so it starts with a longer failure timeout.
    pub(super) fn new(failover_after: Duration, now: Mono) -> Self {
        Self { gaps: Gaps::new(failover_after / 2, now), ..Self::default() }
    }

    /// The current timeouts. A member may stay silent for `failover_after`, or longer if heartbeats have been late.
    pub(super) fn patience(&self, failover_after: Duration, lease: Duration, now: Mono) -> Patience {
        let silence = self.gaps.patience(failover_after, now);
        Patience { silence, lease, between_probes: failover_after / 4 }
    }

    /// Updates the watched primaries from a new ring.
    pub(super) fn see(&mut self, ring: &Ring, now: Mono) {
        self.primaries.retain(|shard, _| ring.shards.contains_key(shard));
        for (id, shard) in &ring.shards {
            let same = self.primaries.get(id).is_some_and(|w| w.holder == shard.primary && w.epoch == shard.epoch);
            if !same {
                let watched = Watched {
                    holder: shard.primary,
                    epoch: shard.epoch,
                    is_self_sufficient: false,
                    reported_until: Mono::ZERO,
                    withdrawn: None,
                    asked_at: now,
                    answered_at: now,
                    refusals: 0,
                    is_replaced: false,
                    suspected_at: None,
                    without_copy_since: None,
                    complete_disk_since: None,
                };
                self.primaries.insert(*id, watched);
            }
            let Some(watched) = self.primaries.get_mut(id) else { continue };
            let is_self_sufficient = ring.is_self_sufficient(shard);
            if watched.is_trusted(now) && !is_self_sufficient {
                watched.asked_at = now;
            }
            watched.is_self_sufficient = is_self_sufficient;
            let withdrawn = watched.withdrawn.filter(|(holder, _)| shard.has_in_sync(*holder));
            watched.withdrawn = withdrawn.or_else(|| Some((shard.withdrawn_copy()?, now)));
            let is_complete = ring.eligible_disks(*id).any(|disk| disk.is_complete);
            watched.complete_disk_since = is_complete.then(|| watched.complete_disk_since.unwrap_or(now));
            let is_gone =
                |(member, boot): (&MemberId, &BootId)| ring.is_superseded(Holder { member: *member, boot: *boot });
            if shard.in_sync.iter().all(is_gone) {
                let loads = ring.is_loading_disk(shard);
                let before = watched.without_copy_since.filter(|(_, loaded)| *loaded == loads);
                watched.without_copy_since = before.or(Some((now, loads)));
            }
        }
        self.found.retain(|member, _| ring.members.contains_key(member));
        self.probed_at.retain(|member, _| ring.members.contains_key(member));
    }

    /// Records a primary's lease request.
    pub(super) fn asked(&mut self, shard: ShardId, holder: Holder, now: Mono) {
        if let Some(watched) = self.primaries.get_mut(&shard).filter(|watched| watched.holder == holder) {
            watched.note_gap(&mut self.gaps, now);
            watched.asked_at = now;
            watched.refusals = 0;
        }
    }

    /// Records a replica's report against its primary. Returns whether the primary was trusted until now.
    pub(super) fn suspected(&mut self, suspicion: Suspicion, lease: Duration, now: Mono) -> bool {
        let Suspicion { shard, epoch, silent_ms } = suspicion;
        let Some(watched) = self.primaries.get_mut(&shard).filter(|watched| watched.epoch == epoch) else {
            return false;
        };
        let (is_news, mut silence) = (watched.is_trusted(now), Duration::from_millis(silent_ms));
        if is_news {
            // The fault may be the replica's, so the primary gets time to answer a probe.
            (silence, watched.refusals) = (silence.min(lease / 2), 0);
        }
        watched.asked_at = watched.asked_at.max(now.minus(silence));
        watched.reported_until = now.plus(lease);
        is_news
    }

    /// Since when an in-sync process of the shard is known to have withdrawn from grants.
    pub(super) fn withdrawn_since(&self, shard: ShardId) -> Option<Mono> {
        Some(self.primaries.get(&shard)?.withdrawn?.1)
    }

    pub(super) fn probed(&mut self, member: MemberId, result: Probe, now: Mono) {
        let alive = match result {
            Probe::Alive { boot, shard_epoch: _, position } => Some((boot, position)),
            Probe::Refused | Probe::Silent => None,
        };
        self.found.insert(member, Found { at: now, alive });
        for watched in self.primaries.values_mut().filter(|watched| watched.holder.member == member) {
            match result {
                Probe::Alive { boot, .. } if boot == watched.holder.boot => {
                    watched.note_gap(&mut self.gaps, now);
                    watched.answered_at = now;
                    watched.refusals = 0;
                }
                Probe::Alive { .. } => watched.is_replaced = true,
                Probe::Refused => watched.refusals = watched.refusals.saturating_add(1),
                Probe::Silent => {}
            }
        }
    }

    /// The members to probe now: every primary that is not trusted, and all members of a shard whose primary is
    /// suspect. A primary is probed at once when its lease request is overdue.
    pub(super) fn due_probes(&mut self, ring: &Ring, now: Mono, patience: Patience) -> Vec<MemberId> {
        let mut wanted = Vec::new();
        for (shard, watched) in &mut self.primaries {
            if watched.is_trusted(now) {
                watched.suspected_at = None;
                continue;
            }
            let suspected = watched.is_suspect(ring, now, patience);
            watched.suspected_at = if suspected { watched.suspected_at.or(Some(now)) } else { None };
            wanted.push((watched.holder.member, watched.between_probes(now, patience)));
            if suspected {
                let present = ring.members_of(*shard).filter(|(_, member)| member.present.is_some());
                let others = present.map(|(id, _)| id).filter(|id| *id != watched.holder.member);
                wanted.extend(others.map(|id| (id, patience.between_probes)));
            }
        }
        wanted.retain(|(member, pause)| {
            let due = self.probed_at.get(member).is_none_or(|at| now.since(*at) > *pause);
            if due {
                self.probed_at.insert(*member, now);
            }
            due
        });
        wanted.into_iter().map(|(member, _)| member).collect()
    }

    /// Whether the primary of the shard is to be replaced.
    pub(super) fn is_dead(&self, shard: ShardId, ring: &Ring, now: Mono, patience: Patience) -> bool {
        self.primaries
            .get(&shard)
            .is_some_and(|watched| !watched.is_trusted(now) && watched.is_dead(ring, now, patience))
    }

    /// Whether the shard's primary sent any recent heartbeat, even if it did not request a lease.
    pub(super) fn answers(&self, shard: ShardId, ring: &Ring, now: Mono, patience: Patience) -> bool {
        self.primaries.get(&shard).is_some_and(|watched| !watched.is_gone(ring, now, patience))
    }

    pub(super) fn waited(&self, shard: ShardId, now: Mono) -> Waited {
        let Some(watched) = self.primaries.get(&shard) else { return Waited::default() };
        let time_since = |since: Option<Mono>| since.map_or(Duration::ZERO, |since| now.since(since));
        Waited {
            without_copy: time_since(watched.without_copy_since.map(|(since, _)| since)),
            with_complete_disk: time_since(watched.complete_disk_since),
        }
    }

    /// The log position of `holder`, if a recent probe found it alive.
    pub(super) fn position(&self, holder: Holder, now: Mono, patience: Patience) -> Option<Position> {
        let found = self.found.get(&holder.member).filter(|found| now.since(found.at) <= patience.silence)?;
        found.alive.filter(|(boot, _)| *boot == holder.boot).map(|(_, position)| position)
    }

    /// Whether a probe of `member` has completed since the shard's primary became suspect, or the wait for one has
    /// timed out.
    pub(super) fn is_known(&self, shard: ShardId, member: MemberId, now: Mono, patience: Patience) -> bool {
        let Some(suspected_at) = self.primaries.get(&shard).and_then(|watched| watched.suspected_at) else {
            return false;
        };
        let found = self.found.get(&member).is_some_and(|found| found.at >= suspected_at);
        found || now.since(suspected_at) > patience.silence
    }

    /// Extends the primaries' deadlines by the time for which this process was paused.
    pub(super) fn forgive(&mut self, gap: Duration) {
        for watched in self.primaries.values_mut() {
            watched.asked_at = watched.asked_at.plus(gap);
            watched.answered_at = watched.answered_at.plus(gap);
        }
    }
}

impl Watched {
    /// Whether the primary's replicas monitor it, and none has reported it recently.
    fn is_trusted(&self, now: Mono) -> bool {
        self.is_self_sufficient && now >= self.reported_until
    }

    fn note_gap(&self, gaps: &mut Gaps, now: Mono) {
        if !self.is_trusted(now) {
            gaps.saw(self.silent_for(now), now);
        }
    }

    fn silent_for(&self, now: Mono) -> Duration {
        now.since(self.asked_at.max(self.answered_at))
    }

    /// The maximum age of this primary's last probe before another is due.
    fn between_probes(&self, now: Mono, patience: Patience) -> Duration {
        if self.refusals > 0 {
            return patience.after_refusal();
        }
        match now.since(self.asked_at).checked_sub(patience.between_asks()) {
            // One probe since the lease request became overdue is enough.
            Some(overdue) => overdue.min(patience.between_probes),
            None => patience.between_probes,
        }
    }

    /// Whether the primary's process is known or presumed to be gone.
    fn is_gone(&self, ring: &Ring, now: Mono, patience: Patience) -> bool {
        ring.is_superseded(self.holder)
            || self.is_replaced
            || self.refusals >= REFUSALS_FOR_DEAD
            || self.silent_for(now) > patience.silence
    }

    fn is_dead(&self, ring: &Ring, now: Mono, patience: Patience) -> bool {
        self.is_gone(ring, now, patience) || now.since(self.asked_at) > patience.without_lease()
    }

    fn is_suspect(&self, ring: &Ring, now: Mono, patience: Patience) -> bool {
        self.refusals > 0 || self.silent_for(now) > patience.silence / 2 || self.is_dead(ring, now, patience)
    }
}
