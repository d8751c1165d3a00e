//! The leader's failure detector, which uses probes and lease requests as heartbeats.
//!
//! If a shard's replicas renew their primary's lease ([`Ring::is_self_sufficient`]), the leader expects no heartbeats
//! from that primary, except while a replica reports it as suspect.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{Holder, MemberId, Position, Ring, ShardEpoch, ShardId};

use super::Probe;
use super::recover::WaitTimes;
use crate::{Gaps, Mono, Suspicion};

/// After this many refused connections in a row, a process counts as dead.
const REFUSALS_FOR_DEAD: u32 = 2;

/// The primary of a shard in one epoch, as the leader sees it.
#[derive(Clone, Copy, Debug)]
struct WatchedPrimary {
    holder: Holder,
    epoch: ShardEpoch,
    is_self_sufficient: bool,
    /// When the latest report from a replica that suspects this primary expires.
    reported_until: Mono,
    /// An in-sync process that has permanently stopped giving and accepting lease renewals, and when this leader
    /// learned that.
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
    /// Since when the shard could recover from a disk that holds every acknowledged write.
    complete_disk_since: Option<Mono>,
}

/// The result and time of a member's last probe.
#[derive(Clone, Copy, Debug)]
struct LastProbe {
    at: Mono,
    result: Probe,
    /// When the member last reported a stale copy.
    had_copy_at: Option<Mono>,
}

/// How long a member may stay silent, and how long a primary may go without a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    pub(super) silence: Duration,
    pub(super) lease: Duration,
    pub(super) probe_interval: Duration,
}

impl Timeouts {
    /// A primary requests its lease every eighth of the lease length. After this long without a request, it may be
    /// dead.
    fn request_timeout(self) -> Duration {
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
pub(super) struct FailureDetector {
    /// Heartbeat gaps, shared by all primaries: whatever slows one primary slows the others too.
    gaps: Gaps,
    primaries: BTreeMap<ShardId, WatchedPrimary>,
    last_probes: BTreeMap<MemberId, LastProbe>,
    probed_at: BTreeMap<MemberId, Mono>,
}

impl FailureDetector {
    /// A new leader has no latency history, so it starts with a longer failure timeout.
    pub(super) fn new(failover_after: Duration, now: Mono) -> Self {
        Self { gaps: Gaps::new(failover_after / 2, now), ..Self::default() }
    }

    /// The current timeouts. A member may stay silent for `failover_after`, or longer if heartbeats have been late.
    pub(super) fn timeouts(&self, failover_after: Duration, lease: Duration, now: Mono) -> Timeouts {
        let silence = self.gaps.timeout(failover_after, now);
        Timeouts { silence, lease, probe_interval: failover_after / 4 }
    }

    /// Updates the watched primaries from a new ring.
    pub(super) fn on_ring(&mut self, ring: &Ring, now: Mono) {
        self.primaries.retain(|shard, _| ring.shards.contains_key(shard));
        for (id, shard) in &ring.shards {
            let same = self.primaries.get(id).is_some_and(|w| w.holder == shard.primary && w.epoch == shard.epoch);
            if !same {
                let watched = WatchedPrimary {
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
            if !ring.has_live_copy(shard) {
                let loads = ring.is_loading_disk(shard);
                let before = watched.without_copy_since.filter(|(_, loaded)| *loaded == loads);
                watched.without_copy_since = before.or(Some((now, loads)));
            }
        }
        self.last_probes.retain(|member, _| ring.members.contains_key(member));
        self.probed_at.retain(|member, _| ring.members.contains_key(member));
    }

    /// Records a primary's lease request.
    pub(super) fn on_lease_request(&mut self, shard: ShardId, holder: Holder, now: Mono) {
        if let Some(watched) = self.primaries.get_mut(&shard).filter(|watched| watched.holder == holder) {
            watched.record_gap(&mut self.gaps, now);
            watched.asked_at = now;
            watched.refusals = 0;
        }
    }

    /// Records that a replica suspects its primary. Returns whether the leader was not monitoring that primary until
    /// now.
    pub(super) fn on_suspicion(&mut self, suspicion: Suspicion, lease: Duration, now: Mono) -> bool {
        let Suspicion { shard, epoch, silent_ms } = suspicion;
        let Some(watched) = self.primaries.get_mut(&shard).filter(|watched| watched.epoch == epoch) else {
            return false;
        };
        let was_trusted = watched.is_trusted(now);
        let mut silence = Duration::from_millis(silent_ms);
        if was_trusted {
            // The fault may be the replica's, so the primary gets time to answer a probe.
            (silence, watched.refusals) = (silence.min(lease / 2), 0);
        }
        watched.asked_at = watched.asked_at.max(now.minus(silence));
        watched.reported_until = now.plus(lease);
        was_trusted
    }

    /// Since when the leader has known that an in-sync process of the shard no longer gives or accepts lease renewals.
    pub(super) fn withdrawn_since(&self, shard: ShardId) -> Option<Mono> {
        Some(self.primaries.get(&shard)?.withdrawn?.1)
    }

    pub(super) fn on_probe(&mut self, member: MemberId, result: Probe, now: Mono) {
        let had_copy_at = match result {
            Probe::Alive { stale: Some(_), .. } => Some(now),
            _ => self.last_probes.get(&member).and_then(|last| last.had_copy_at),
        };
        self.last_probes.insert(member, LastProbe { at: now, result, had_copy_at });
        for watched in self.primaries.values_mut().filter(|watched| watched.holder.member == member) {
            match result {
                Probe::Alive { boot, .. } if boot == watched.holder.boot => {
                    watched.record_gap(&mut self.gaps, now);
                    watched.answered_at = now;
                    watched.refusals = 0;
                }
                Probe::Alive { .. } => watched.is_replaced = true,
                Probe::Refused => watched.refusals = watched.refusals.saturating_add(1),
                Probe::Silent => {}
            }
        }
    }

    /// How long ago a member last reported a stale copy.
    pub(super) fn since_stale_report(&self, member: MemberId, now: Mono) -> Duration {
        self.last_probes.get(&member).and_then(|last| last.had_copy_at).map_or(Duration::MAX, |at| now.since(at))
    }

    /// The members to probe now: every primary that the leader monitors itself, and all members of a shard whose
    /// primary is suspect. A primary is probed at once when its lease request is overdue.
    pub(super) fn due_probes(&mut self, ring: &Ring, now: Mono, timeouts: Timeouts) -> Vec<MemberId> {
        let mut targets = Vec::new();
        for (shard, watched) in &mut self.primaries {
            if watched.is_trusted(now) {
                watched.suspected_at = None;
                continue;
            }
            let suspected = watched.is_suspect(ring, now, timeouts);
            watched.suspected_at = if suspected { watched.suspected_at.or(Some(now)) } else { None };
            targets.push((watched.holder.member, watched.probe_interval(now, timeouts)));
            if suspected {
                let present = ring.members_of(*shard).filter(|(_, member)| member.present.is_some());
                let others = present.map(|(id, _)| id).filter(|id| *id != watched.holder.member);
                targets.extend(others.map(|id| (id, timeouts.probe_interval)));
            }
        }
        targets.retain(|(member, interval)| {
            let due = self.probed_at.get(member).is_none_or(|at| now.since(*at) > *interval);
            if due {
                self.probed_at.insert(*member, now);
            }
            due
        });
        targets.into_iter().map(|(member, _)| member).collect()
    }

    /// Whether the leader monitors no primary itself.
    pub(super) fn trusts_all(&self, now: Mono) -> bool {
        self.primaries.values().all(|watched| watched.is_trusted(now))
    }

    /// Whether the primary of the shard is to be replaced.
    pub(super) fn is_dead(&self, shard: ShardId, ring: &Ring, now: Mono, timeouts: Timeouts) -> bool {
        self.primaries
            .get(&shard)
            .is_some_and(|watched| !watched.is_trusted(now) && watched.is_dead(ring, now, timeouts))
    }

    /// Whether the shard's primary sent any recent heartbeat, even if it did not request a lease.
    pub(super) fn is_responsive(&self, shard: ShardId, ring: &Ring, now: Mono, timeouts: Timeouts) -> bool {
        self.primaries.get(&shard).is_some_and(|watched| !watched.is_gone(ring, now, timeouts))
    }

    pub(super) fn wait_times(&self, shard: ShardId, now: Mono) -> WaitTimes {
        let Some(watched) = self.primaries.get(&shard) else { return WaitTimes::default() };
        let time_since = |since: Option<Mono>| since.map_or(Duration::ZERO, |since| now.since(since));
        WaitTimes {
            without_copy: time_since(watched.without_copy_since.map(|(since, _)| since)),
            with_complete_disk: time_since(watched.complete_disk_since),
        }
    }

    /// The log position of `holder`, if a recent probe found it alive.
    pub(super) fn position(&self, holder: Holder, now: Mono, timeouts: Timeouts) -> Option<Position> {
        Some(self.recent_answer(holder, now, timeouts)?.0)
    }

    /// The position of the stale copy that `holder` keeps for its shard, if it reported one in a recent probe.
    pub(super) fn stale_position(&self, holder: Holder, now: Mono, timeouts: Timeouts) -> Option<Position> {
        self.recent_answer(holder, now, timeouts)?.1
    }

    fn recent_answer(&self, holder: Holder, now: Mono, timeouts: Timeouts) -> Option<(Position, Option<Position>)> {
        match self.last_probes.get(&holder.member).filter(|probe| now.since(probe.at) <= timeouts.silence)?.result {
            Probe::Alive { boot, position, stale, .. } if boot == holder.boot => Some((position, stale)),
            Probe::Alive { .. } | Probe::Refused | Probe::Silent => None,
        }
    }

    /// Whether a probe of `member` has completed since the shard's primary became suspect, or the wait for one has
    /// timed out.
    pub(super) fn is_probed(&self, shard: ShardId, member: MemberId, now: Mono, timeouts: Timeouts) -> bool {
        let Some(suspected_at) = self.primaries.get(&shard).and_then(|watched| watched.suspected_at) else {
            return false;
        };
        let has_result = self.last_probes.get(&member).is_some_and(|probe| probe.at >= suspected_at);
        has_result || now.since(suspected_at) > timeouts.silence
    }

    /// Extends the primaries' deadlines by the time for which this process was paused.
    pub(super) fn extend_deadlines(&mut self, gap: Duration) {
        for watched in self.primaries.values_mut() {
            watched.asked_at = watched.asked_at.plus(gap);
            watched.answered_at = watched.answered_at.plus(gap);
        }
    }
}

impl WatchedPrimary {
    /// Whether the primary's replicas monitor it, and none has reported it recently.
    fn is_trusted(&self, now: Mono) -> bool {
        self.is_self_sufficient && now >= self.reported_until
    }

    fn record_gap(&self, gaps: &mut Gaps, now: Mono) {
        if !self.is_trusted(now) {
            gaps.record(self.silent_for(now), now);
        }
    }

    fn silent_for(&self, now: Mono) -> Duration {
        now.since(self.asked_at.max(self.answered_at))
    }

    /// The maximum age of this primary's last probe before another is due.
    fn probe_interval(&self, now: Mono, timeouts: Timeouts) -> Duration {
        if self.refusals > 0 {
            return timeouts.after_refusal();
        }
        match now.since(self.asked_at).checked_sub(timeouts.request_timeout()) {
            // One probe since the lease request became overdue is enough.
            Some(overdue) => overdue.min(timeouts.probe_interval),
            None => timeouts.probe_interval,
        }
    }

    /// Whether the primary's process is known or presumed to be gone.
    fn is_gone(&self, ring: &Ring, now: Mono, timeouts: Timeouts) -> bool {
        ring.is_superseded(self.holder)
            || self.is_replaced
            || self.refusals >= REFUSALS_FOR_DEAD
            || self.silent_for(now) > timeouts.silence
    }

    fn is_dead(&self, ring: &Ring, now: Mono, timeouts: Timeouts) -> bool {
        self.is_gone(ring, now, timeouts) || now.since(self.asked_at) > timeouts.without_lease()
    }

    fn is_suspect(&self, ring: &Ring, now: Mono, timeouts: Timeouts) -> bool {
        self.refusals > 0 || self.silent_for(now) > timeouts.silence / 2 || self.is_dead(ring, now, timeouts)
    }
}
