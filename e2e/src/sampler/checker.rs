//! Checks the sampler's observations.
//!
//! In: rings and statuses, with the times of their requests and responses. Out: for each phase, the fewest copies,
//! slots without exactly one owner, and every instant at which two members certainly served the same shard.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{BootId, FeatureLevel, MemberId, MemberStatus, Ring, Role, ShardEpoch, ShardId, SlotRange};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How many findings are printed and stored. All are counted.
const FINDINGS_MAX: usize = 200;
/// A shard has stalled if another shard acknowledged this many writes between two of its own. A handover costs only a
/// few, and a busy machine slows all shards equally.
const STALL_WRITES: u64 = 50;

/// Accumulates observations, and finds violations in them.
#[derive(Debug)]
pub struct Checker {
    phases: Vec<PhaseSummary>,
    ring_epoch: u64,
    feature_level: FeatureLevel,
    /// The primaries of the shards that were sending or receiving slots in the last ring.
    migrating: BTreeMap<ShardId, MemberId>,
    unreachable: BTreeMap<MemberId, Instant>,
    /// The boots (process runs) seen for each member, oldest first.
    boots: BTreeMap<MemberId, Vec<BootId>>,
    primaries: Vec<PrimaryInterval>,
    /// For each shard, the number of acknowledged probe writes, and the other shards' counts at its last one.
    probes: BTreeMap<ShardId, ProbeCounts>,
    findings: Vec<String>,
}

#[derive(Debug, Default)]
struct ProbeCounts {
    count: u64,
    others_at_last: BTreeMap<ShardId, u64>,
}

/// An interval in which a member certainly served as primary: from receiving the first status that said so to
/// requesting the last one. A member whose lease has expired does not count. It may still report the primary role until
/// it learns of its successor, but it executes nothing.
#[derive(Debug)]
struct PrimaryInterval {
    shard: ShardId,
    member: MemberId,
    boot: BootId,
    epoch: ShardEpoch,
    from: Instant,
    until: Instant,
    is_ongoing: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PhaseSummary {
    pub name: String,
    /// The number of rings checked, and the number of ring epochs that were skipped between them.
    pub rings: u64,
    pub epochs_unseen: u64,
    pub statuses: u64,
    /// Responses that could not be parsed as a status or a ring.
    pub unread: u64,
    /// The fewest in-sync copies of any shard according to the ring, and the fewest in-sync copies with a live process.
    pub fewest_in_sync: Option<usize>,
    pub fewest_present: Option<usize>,
    /// Rings in which a shard had fewer copies than the ring's settings require.
    pub short: u64,
    pub two_primaries: u64,
    /// Rings in which a slot had no owner, or two.
    pub slots_astray: u64,
    /// How often a shard's primary changed while the shard was sending or receiving slots.
    pub takeovers_in_moves: u64,
    /// Rings with a lower feature level than their predecessor.
    pub level_falls: u64,
    /// The number of acknowledged probe writes, and the longest gap between two of them in one shard.
    pub pulses: u64,
    pub longest_pulse_ms: f64,
    /// The longest gap of each shard.
    pub longest_pulses_ms: BTreeMap<ShardId, f64>,
    /// How often one shard accepted no write while another accepted many.
    pub stops: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    pub phases: Vec<PhaseSummary>,
    pub findings: Vec<String>,
}

impl Default for Checker {
    fn default() -> Self {
        Self::new()
    }
}

impl Checker {
    #[must_use]
    pub fn new() -> Self {
        let first = PhaseSummary { name: "all".to_owned(), ..PhaseSummary::default() };
        Self {
            phases: vec![first],
            ring_epoch: 0,
            feature_level: FeatureLevel(0),
            migrating: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            boots: BTreeMap::new(),
            primaries: Vec::new(),
            probes: BTreeMap::new(),
            findings: Vec::new(),
        }
    }

    pub fn begin_phase(&mut self, name: &str) {
        self.phases.push(PhaseSummary { name: name.to_owned(), ..PhaseSummary::default() });
    }

    #[must_use]
    pub fn summary(&self) -> Summary {
        Summary { phases: self.phases.clone(), findings: self.findings.clone() }
    }

    /// Records a ring that has already been superseded. Which processes were alive at its time is unknown.
    pub fn observe_old_ring(&mut self, ring: &Ring) {
        self.check_ring(ring, |_, _| true);
    }

    /// Records the newest ring, which was requested at `sent_at`.
    pub fn observe_ring(&mut self, ring: &Ring, sent_at: Instant) {
        let gone: Vec<(MemberId, BootId)> = (ring.shards.values())
            .flat_map(|shard| shard.in_sync.iter().map(|(id, boot)| (*id, *boot)))
            .filter(|(id, boot)| self.was_gone(*id, *boot, sent_at))
            .collect();
        self.check_ring(ring, |id, boot| !gone.contains(&(id, boot)));
    }

    fn check_ring(&mut self, ring: &Ring, is_alive: impl Fn(MemberId, BootId) -> bool) {
        let required = usize::from(ring.settings.copies);
        let mut fewest_in_sync = usize::MAX;
        let mut fewest_present = usize::MAX;
        let mut short = Vec::new();
        // A shard without slots has no data. Its copies are still being created, or are about to be removed.
        for (shard, state) in ring.shards.iter().filter(|(_, state)| !state.slots.is_empty()) {
            let in_sync = state.in_sync.len();
            let present = state.in_sync.iter().filter(|(id, boot)| is_alive(**id, **boot)).count();
            fewest_in_sync = fewest_in_sync.min(in_sync);
            fewest_present = fewest_present.min(present);
            if present < required {
                let set: Vec<String> = state.in_sync.keys().map(ToString::to_string).collect();
                short.push(format!(
                    "shard {shard} has {in_sync} copies in sync ({}) and {present} of them there, {required} are wanted (ring epoch {})",
                    set.join(", "),
                    ring.epoch
                ));
            }
        }
        let unseen = ring.epoch.0.saturating_sub(self.ring_epoch).saturating_sub(1);
        let is_first = self.ring_epoch == 0;
        self.ring_epoch = ring.epoch.0;
        let former_level = std::mem::replace(&mut self.feature_level, ring.feature_level);
        let has_fallen = ring.feature_level < former_level;
        self.count(|phase| {
            phase.rings += 1;
            phase.epochs_unseen += if is_first { 0 } else { unseen };
            phase.fewest_in_sync = Some(phase.fewest_in_sync.unwrap_or(usize::MAX).min(fewest_in_sync));
            phase.fewest_present = Some(phase.fewest_present.unwrap_or(usize::MAX).min(fewest_present));
            phase.short += u64::from(!short.is_empty());
            phase.level_falls += u64::from(has_fallen);
        });
        if has_fallen {
            self.add_finding(format!("the ring's feature level fell from {former_level} to {}", ring.feature_level));
        }
        for finding in short {
            self.add_finding(finding);
        }
        self.check_slots(ring);
    }

    fn check_slots(&mut self, ring: &Ring) {
        let mut owned: Vec<SlotRange> = ring.shards.values().flat_map(|shard| shard.slots.iter().copied()).collect();
        owned.sort_by_key(|range| range.first.number());
        let follows =
            |next: usize, range: &SlotRange| (usize::from(range.first.number()) == next).then(|| next + range.count());
        if owned.iter().try_fold(0, follows) != Some(SlotRange::ALL.count()) {
            self.count(|phase| phase.slots_astray += 1);
            let owned: Vec<String> = owned.iter().map(ToString::to_string).collect();
            self.add_finding(format!("the shards own the slots {} (ring epoch {})", owned.join(", "), ring.epoch));
        }
        let moving = ring.moves.iter().flat_map(|migration| [migration.from, migration.to]);
        let migrating = moving.filter_map(|shard| Some((shard, ring.shards.get(&shard)?.primary.member))).collect();
        for (shard, former) in std::mem::replace(&mut self.migrating, migrating) {
            let has_changed = self.migrating.get(&shard).is_some_and(|primary| *primary != former);
            self.count(|phase| phase.takeovers_in_moves += u64::from(has_changed));
        }
    }

    /// Records a member's status, with the times of the request and the response.
    pub fn observe_status(&mut self, status: &MemberStatus, sent_at: Instant, received_at: Instant) {
        self.unreachable.remove(&status.member);
        let boots = self.boots.entry(status.member).or_default();
        if boots.last() != Some(&status.presence.boot) {
            boots.push(status.presence.boot);
        }
        self.count(|phase| phase.statuses += 1);
        let Some(shard) = status.shard else { return };
        let boot = status.presence.boot;
        let epoch = status.position.epoch;
        let serves = status.role == Role::Primary && status.serves;
        let ongoing =
            self.primaries.iter_mut().find(|interval| interval.member == status.member && interval.is_ongoing);
        match ongoing {
            Some(interval) if serves && interval.boot == boot && interval.epoch == epoch => {
                interval.until = interval.until.max(sent_at);
            }
            other => {
                if let Some(interval) = other {
                    interval.is_ongoing = false;
                }
                if serves {
                    let member = status.member;
                    self.primaries.push(PrimaryInterval {
                        shard,
                        member,
                        boot,
                        epoch,
                        from: received_at,
                        until: received_at,
                        is_ongoing: true,
                    });
                }
            }
        }
        self.check_single_primary(shard);
    }

    /// Records a response that could not be parsed.
    pub fn observe_parse_error(&mut self, what: &str, error: &serde_json::Error) {
        self.count(|phase| phase.unread += 1);
        self.add_finding(format!("{what} cannot be read: {error}"));
    }

    /// Records that a shard acknowledged a probe write, `since_last` after the previous one.
    pub fn observe_probe(&mut self, shard: ShardId, since_last: Duration) {
        let counts: BTreeMap<ShardId, u64> =
            self.probes.iter().filter(|(id, _)| **id != shard).map(|(id, probes)| (*id, probes.count)).collect();
        let probes = self.probes.entry(shard).or_default();
        probes.count += 1;
        let before = std::mem::replace(&mut probes.others_at_last, counts);
        let meanwhile = probes.others_at_last.iter().map(|(id, count)| count - before.get(id).unwrap_or(count)).max();
        let has_stalled = meanwhile >= Some(STALL_WRITES);
        let since_last_ms = since_last.as_secs_f64() * 1_000.0;
        self.count(|phase| {
            phase.pulses += 1;
            phase.longest_pulse_ms = phase.longest_pulse_ms.max(since_last_ms);
            let longest = phase.longest_pulses_ms.entry(shard).or_default();
            *longest = longest.max(since_last_ms);
            phase.stops += u64::from(has_stalled);
        });
    }

    /// Records that nothing listens at a member's address any more.
    pub fn observe_unreachable(&mut self, member: MemberId, now: Instant) {
        self.unreachable.entry(member).or_insert(now);
    }

    /// Whether this process was known to have exited before `sent_at`. False for a process that has never replied.
    fn was_gone(&self, member: MemberId, boot: BootId, sent_at: Instant) -> bool {
        let Some(boots) = self.boots.get(&member) else { return false };
        let unreachable = self.unreachable.get(&member).is_some_and(|since| *since < sent_at);
        match boots.iter().rposition(|seen| *seen == boot) {
            // A newer process of the member has replied, or nothing listens.
            Some(at) => at.saturating_add(1) < boots.len() || unreachable,
            None => false,
        }
    }

    fn check_single_primary(&mut self, shard: ShardId) {
        let intervals: Vec<&PrimaryInterval> =
            self.primaries.iter().filter(|interval| interval.shard == shard).collect();
        let Some(newest) = intervals.iter().max_by_key(|interval| interval.until) else { return };
        let overlapping = intervals
            .iter()
            .find(|other| other.member != newest.member && other.from.max(newest.from) < other.until.min(newest.until));
        let found = overlapping.map(|other| {
            format!(
                "shard {shard}: {} (epoch {}) and {} (epoch {}) both served for {} ms",
                other.member,
                other.epoch,
                newest.member,
                newest.epoch,
                (other.until.min(newest.until) - other.from.max(newest.from)).as_millis()
            )
        });
        if let Some(found) = found {
            self.count(|phase| phase.two_primaries += 1);
            self.add_finding(found);
        }
        // An interval that ended long ago cannot overlap a future one.
        self.primaries.retain(|interval| interval.is_ongoing || interval.until.elapsed().as_secs() < 30);
    }

    fn count(&mut self, change: impl Fn(&mut PhaseSummary)) {
        if let Some(phase) = self.phases.last_mut() {
            change(phase);
        }
    }

    fn add_finding(&mut self, finding: String) {
        if self.findings.len() < FINDINGS_MAX {
            println!("{}", serde_json::json!({ "kind": "finding", "text": finding }));
            self.findings.push(finding);
        }
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{
        Address, BootId, ClusterUuid, Formation, FoundingMember, Generation, Placement, Position, Presence, RingEpoch,
        Seq, Settings, SlotMove, VoterId,
    };

    use super::*;

    fn status(member: u32, role: Role, epoch: u64) -> MemberStatus {
        MemberStatus {
            has_flushes: false,
            cluster: ClusterUuid(1),
            generation: Generation(1),
            member: MemberId(member),
            shard: Some(ShardId(0)),
            presence: Presence {
                boot: BootId(member.into()),
                voter: VoterId(member.into()),
                address: Address { host: "h".into(), client_port: 1, peer_port: 2, http_port: 3 },
                feature_level: FeatureLevel::SUPPORTED,
                pod: None,
                disk: None,
            },
            ring_epoch: Some(RingEpoch(1)),
            ring_epoch_of_data: None,
            ring_leader: None,
            role,
            serves: role == Role::Primary,
            in_sync: true,
            position: Position { epoch: ShardEpoch(epoch), seq: Seq(0) },
            lag_records: 0,
            sync: None,
            copies: Vec::new(),
            keys: 0,
            used_bytes: 0,
            clients: 0,
            last_client_use_ms: None,
            retired_ms: None,
            terminating: false,
            disk_full: false,
            clients_over_tls: 0,
            connections: ringmaster_ring::ConnectionCounts::default(),
            former_boot: None,
            electorates: Vec::new(),
            imports: Vec::new(),
            longest_write: None,
            buckets: Default::default(),
            work: ringmaster_ring::Work::new(),
            room_bytes: None,
            rates: None,
            hit_curves: Default::default(),
            compression: Default::default(),
            storage: None,
        }
    }

    #[test]
    fn two_primaries_at_one_instant_are_found() {
        let mut checker = Checker::new();
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        checker.observe_status(&status(1, Role::Primary, 1), at(0), at(1));
        checker.observe_status(&status(2, Role::Primary, 2), at(10), at(11));
        checker.observe_status(&status(1, Role::Primary, 1), at(50), at(51));
        checker.observe_status(&status(2, Role::Primary, 2), at(60), at(61));
        assert!(checker.summary().phases.iter().map(|phase| phase.two_primaries).sum::<u64>() > 0);
    }

    #[test]
    fn a_primary_with_an_expired_lease_is_not_a_second_primary() {
        let mut checker = Checker::new();
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let without_lease = MemberStatus { serves: false, ..status(1, Role::Primary, 1) };
        checker.observe_status(&status(1, Role::Primary, 1), at(0), at(1));
        checker.observe_status(&without_lease, at(10), at(11));
        checker.observe_status(&status(2, Role::Primary, 1), at(12), at(13));
        checker.observe_status(&without_lease, at(50), at(51));
        checker.observe_status(&status(2, Role::Primary, 2), at(60), at(61));
        assert_eq!(checker.summary().phases.iter().map(|phase| phase.two_primaries).sum::<u64>(), 0);
    }

    fn ring(epoch: u64, in_sync: &[u32]) -> Ring {
        let founder = |member: u32| FoundingMember {
            shard: Some(ShardId(0)),
            template: String::new(),
            placement: Placement::default(),
            presence: status(member, Role::Replica, 1).presence,
        };
        let formation = Formation {
            cluster: ClusterUuid(1),
            generation: Generation(1),
            settings: Settings { copies: 2, ..Settings::default() },
            members: in_sync.iter().map(|member| (MemberId(*member), founder(*member))).collect(),
            shards: BTreeMap::from([(ShardId(0), SlotRange::split(1))]),
            next_serial: MemberId(9),
            users: BTreeMap::new(),
        };
        Ring { epoch: RingEpoch(epoch), ..Ring::form(&formation).unwrap() }
    }

    fn fewest(checker: &Checker) -> (Option<usize>, Option<usize>) {
        let summary = checker.summary();
        (summary.phases[0].fewest_in_sync, summary.phases[0].fewest_present)
    }

    #[test]
    fn a_missing_copy_is_a_finding_however_briefly_it_was_missing() {
        let mut checker = Checker::new();
        checker.observe_ring(&ring(1, &[1, 2]), Instant::now());
        assert!(checker.summary().findings.is_empty());
        checker.observe_old_ring(&ring(2, &[1]));
        checker.observe_ring(&ring(3, &[1, 2]), Instant::now());
        assert_eq!(fewest(&checker), (Some(1), Some(1)));
        assert_eq!((checker.summary().findings.len(), checker.summary().phases[0].epochs_unseen), (1, 0));
        checker.observe_ring(&ring(6, &[1, 2]), Instant::now());
        assert_eq!(checker.summary().phases[0].epochs_unseen, 2);
    }

    #[test]
    fn a_shard_that_has_no_slots_yet_may_lack_copies() {
        let mut checker = Checker::new();
        let mut ring = ring(1, &[1, 2]);
        let mut new_shard = ring.shards[&ShardId(0)].clone();
        (new_shard.slots, new_shard.in_sync) = (Vec::new(), BTreeMap::from([(MemberId(3), BootId(3))]));
        ring.shards.insert(ShardId(1), new_shard);
        checker.observe_ring(&ring, Instant::now());
        assert_eq!(fewest(&checker), (Some(2), Some(2)));
        assert!(checker.summary().findings.is_empty());
    }

    #[test]
    fn a_slot_without_an_owner_or_with_two_is_a_finding() {
        for (first, last, misowned) in
            [(100, 16_383, 0), (101, 16_383, 1), (99, 16_383, 1), (99, 16_382, 1), (100, 16_382, 1)]
        {
            let mut ring = ring(1, &[1, 2]);
            let mut other = ring.shards[&ShardId(0)].clone();
            other.slots = vec![SlotRange::new(0, 99).unwrap()];
            ring.shards.get_mut(&ShardId(0)).unwrap().slots = vec![SlotRange::new(first, last).unwrap()];
            ring.shards.insert(ShardId(1), other);
            let mut checker = Checker::new();
            checker.observe_old_ring(&ring);
            assert_eq!(checker.summary().phases[0].slots_astray, misowned, "{first} to {last}");
        }
    }

    #[test]
    fn a_primary_change_counts_as_during_a_migration_if_slots_migrate_before_and_after() {
        let migration = SlotMove { slots: SlotRange::ALL, from: ShardId(0), to: ShardId(1), begun: RingEpoch(1) };
        let mut checker = Checker::new();
        for (primary, moves, counted) in [(1, false, 0), (2, true, 0), (2, true, 0), (1, true, 1), (2, false, 1)] {
            let mut ring = ring(1, &[1, 2]);
            ring.shards.get_mut(&ShardId(0)).unwrap().primary.member = MemberId(primary);
            ring.moves.extend(moves.then(|| migration.clone()));
            checker.observe_old_ring(&ring);
            assert_eq!(checker.summary().phases[0].takeovers_in_moves, counted);
        }
    }

    #[test]
    fn a_lowered_feature_level_is_a_finding() {
        let mut checker = Checker::new();
        for (epoch, level, falls) in [(1, 1, 0), (2, 2, 0), (3, 2, 0), (4, 1, 1)] {
            checker.observe_old_ring(&Ring { feature_level: FeatureLevel(level), ..ring(epoch, &[1, 2]) });
            assert_eq!(checker.summary().phases[0].level_falls, falls);
        }
        assert_eq!(checker.summary().findings.len(), 1);
    }

    #[test]
    fn a_copy_whose_process_is_gone_does_not_count() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let both_seen = || {
            let mut checker = Checker::new();
            checker.observe_status(&status(1, Role::Primary, 1), at(0), at(1));
            checker.observe_status(&status(2, Role::Replica, 1), at(0), at(1));
            checker.observe_ring(&ring(1, &[1, 2]), at(10));
            assert_eq!(fewest(&checker), (Some(2), Some(2)));
            checker
        };
        let mut checker = both_seen();
        checker.observe_unreachable(MemberId(2), at(20));
        checker.observe_ring(&ring(1, &[1, 2]), at(30));
        assert_eq!(fewest(&checker), (Some(2), Some(1)), "nothing listens at its address");
        let mut checker = both_seen();
        let mut restarted = status(2, Role::Idle, 1);
        restarted.presence.boot = BootId(77);
        checker.observe_status(&restarted, at(20), at(21));
        checker.observe_ring(&ring(1, &[1, 2]), at(30));
        assert_eq!(fewest(&checker), (Some(2), Some(1)), "another process answers in its place");
    }

    #[test]
    fn a_shard_that_accepts_no_writes_while_another_does_has_stalled() {
        let mut checker = Checker::new();
        let mut take = |shard: u16, writes: u64| {
            (0..writes).for_each(|_| checker.observe_probe(ShardId(shard), Duration::from_millis(6)));
            checker.summary().phases[0].stops
        };
        for _ in 0..STALL_WRITES {
            assert_eq!(take(0, 1) + take(1, 1), 0, "they take turns");
        }
        assert_eq!(take(1, STALL_WRITES - 2) + take(0, 1), 0, "not long enough");
        take(1, STALL_WRITES);
        assert_eq!(take(0, 1), 1);
        assert_eq!(take(0, 1), 1, "that one is over");
    }

    #[test]
    fn a_handover_between_two_samples_is_not_a_finding() {
        let mut checker = Checker::new();
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        checker.observe_status(&status(1, Role::Primary, 1), at(0), at(1));
        checker.observe_status(&status(1, Role::Primary, 1), at(50), at(51));
        checker.observe_status(&status(2, Role::Primary, 2), at(52), at(53));
        checker.observe_status(&status(1, Role::Replica, 2), at(100), at(101));
        checker.observe_status(&status(2, Role::Primary, 2), at(102), at(103));
        assert_eq!(checker.summary().phases.iter().map(|phase| phase.two_primaries).sum::<u64>(), 0);
    }
}
