//! Tests of the leader's rules, one per test.

use std::sync::Arc;

use crate::common::{SHARD, after, announced, at_ms, changed, first, presence, process, ring};
use ringmaster_replica::*;
use ringmaster_ring::*;

/// Settings under which a primary may be silent for 150 ms.
fn quick() -> Settings {
    Settings { lease_ms: 400, failover_after_ms: 150, ..Settings::default() }
}

/// A ring of two members whose processes supported at most `level`.
fn ring_at(level: FeatureLevel) -> Arc<Ring> {
    let mut old = Ring { feature_level: level, ..Ring::clone(&ring(2, quick())) };
    old.members.values_mut().flat_map(|member| &mut member.present).for_each(|it| it.feature_level = level);
    Arc::new(old)
}

/// A leader, and all outputs that it has produced.
struct Leader {
    lead: LeaderCore,
    outputs: Vec<LeadOutput>,
    ring: Arc<Ring>,
}

impl Leader {
    /// Begins to lead at 1 s.
    fn of(ring: Arc<Ring>) -> Self {
        let lead = LeaderCore::default();
        let mut leader = Self { lead, outputs: Vec::new(), ring: ring.clone() };
        leader.handle(LeadInput::Ring(ring), 1_000);
        leader.handle(LeadInput::Leading, 1_000);
        leader
    }

    fn handle(&mut self, input: LeadInput, ms: u64) -> Vec<LeadOutput> {
        if let LeadInput::Ring(ring) = &input {
            self.ring = ring.clone();
        }
        let mut out = Vec::new();
        self.lead.handle(input, at_ms(ms), &mut out);
        self.outputs.extend(out.iter().cloned());
        out
    }

    /// Requests a lease as `holder` and confirms the quorum. Returns `(granted, prev_over)`.
    fn lease(&mut self, holder: Holder, ms: u64) -> (bool, bool) {
        let epoch = self.ring.shards[&SHARD].epoch;
        let route = RouteId(ms);
        let ask = AskId(ms);
        let out = self.handle(LeadInput::LeaseAsk { route, ask, shard: SHARD, epoch, holder }, ms);
        let round =
            out.iter().find_map(|o| if let LeadOutput::ConfirmQuorum { round } = o { Some(*round) } else { None });
        let answers = self.handle(LeadInput::QuorumConfirmed { round: round.unwrap() }, ms);
        let answer = answers.iter().find_map(|output| match output {
            LeadOutput::Answer { granted, prev_over, .. } => Some((*granted, *prev_over)),
            _ => None,
        });
        answer.unwrap()
    }

    /// Ticks every 10 ms while a replica suspects the primary, and answers each probe with `probe`. Returns the first
    /// proposal and its time.
    fn run(&mut self, from_ms: u64, to_ms: u64, probe: impl Fn(MemberId) -> Probe) -> Option<(u64, Command)> {
        let mut proposed = None;
        for ms in (from_ms..to_ms).step_by(10) {
            let suspicion = Suspicion { shard: SHARD, epoch: self.ring.shards[&SHARD].epoch, silent_ms: ms };
            let mut out = self.handle(LeadInput::Suspected(suspicion), ms);
            out.extend(self.handle(LeadInput::Tick, ms));
            for output in std::mem::take(&mut out) {
                match output {
                    LeadOutput::Probe { member } => {
                        out.extend(self.handle(LeadInput::Probed { member, result: probe(member) }, ms));
                    }
                    other => out.push(other),
                }
            }
            let first =
                out.into_iter().find_map(|o| if let LeadOutput::Propose(command) = o { Some(command) } else { None });
            proposed = proposed.or(first.map(|command| (ms, command)));
        }
        proposed
    }
}

fn alive(holder: Holder, seq: u64) -> Probe {
    let position = Position { epoch: ShardEpoch(1), seq: Seq(seq) };
    Probe::Alive { boot: holder.boot, shard_epoch: ShardEpoch(1), position, stale: None }
}

fn change_of(proposed: Option<(u64, Command)>) -> (u64, ShardChange) {
    match proposed {
        Some((ms, Command::Shard { change, .. })) => (ms, change),
        other => panic!("no change of a shard: {other:?}"),
    }
}

#[test]
fn a_lease_needs_a_quorum_round_that_began_after_the_request() {
    let mut leader = Leader::of(ring(2, quick()));
    let ask = |n: u64| LeadInput::LeaseAsk {
        route: RouteId(n),
        ask: AskId(n),
        shard: SHARD,
        epoch: ShardEpoch(1),
        holder: first(0),
    };
    let out = leader.handle(ask(1), 1_000);
    let [LeadOutput::ConfirmQuorum { round }, ..] = out.as_slice() else { panic!("{out:?}") };
    let round = *round;
    let out = leader.handle(ask(2), 1_001);
    assert!(!out.iter().any(|o| matches!(o, LeadOutput::ConfirmQuorum { .. })), "one confirmation at a time");
    let out = leader.handle(LeadInput::QuorumConfirmed { round }, 1_002);
    let answered: Vec<_> = out.iter().filter(|o| matches!(o, LeadOutput::Answer { granted: true, .. })).collect();
    assert!(matches!(answered.as_slice(), [LeadOutput::Answer { route: RouteId(1), .. }]), "{out:?}");
    assert!(out.iter().any(|o| matches!(o, LeadOutput::ConfirmQuorum { .. })), "the other has one of its own");
}

#[test]
fn a_leader_sleeps_only_while_replicas_monitor_every_primary() {
    assert!(Leader::of(ring(1, Settings::default())).lead.sleep_max(at_ms(1_000)).is_zero());
    let mut leader = Leader::of(ring(2, Settings::default()));
    assert_eq!(leader.lead.sleep_max(at_ms(1_000)).as_millis(), 125);
    leader.handle(LeadInput::Suspected(Suspicion { shard: SHARD, epoch: ShardEpoch(1), silent_ms: 125 }), 1_100);
    assert_eq!([1_349, 1_350].map(|ms| leader.lead.sleep_max(at_ms(ms)).is_zero()), [true, false]);
}

#[test]
fn only_the_current_process_of_the_primary_gets_a_lease() {
    let mut leader = Leader::of(ring(2, quick()));
    assert!(leader.lease(first(0), 1_010).0);
    assert!(!leader.lease(first(1), 1_020).0, "a replica");
    assert!(!leader.lease(process(0, 2), 1_030).0, "another process of the primary");
}

#[test]
fn a_failed_confirmation_and_a_lost_leadership_grant_nothing() {
    let mut leader = Leader::of(ring(2, quick()));
    let ask =
        LeadInput::LeaseAsk { route: RouteId(1), ask: AskId(1), shard: SHARD, epoch: ShardEpoch(1), holder: first(0) };
    leader.handle(ask.clone(), 1_000);
    leader.handle(LeadInput::QuorumFailed { round: RoundId(1) }, 1_001);
    leader.handle(ask.clone(), 1_002);
    leader.handle(LeadInput::NotLeading, 1_003);
    leader.handle(LeadInput::QuorumConfirmed { round: RoundId(2) }, 1_004);
    leader.handle(ask, 1_005);
    let answers = leader.outputs.iter().filter(|o| matches!(o, LeadOutput::Answer { .. })).count();
    assert_eq!(answers, 3, "every request is answered");
    assert!(!leader.outputs.iter().any(|o| matches!(o, LeadOutput::Answer { granted: true, .. })));
}

#[test]
fn a_new_leader_renews_the_primary_and_promotes_nobody_before_one_lease() {
    let mut leader = Leader::of(ring(2, quick()));
    assert_eq!(leader.lease(first(0), 1_010), (true, false));
    assert!(leader.lead.is_waiting(at_ms(1_399)) && !leader.lead.is_waiting(at_ms(1_400)));
    let mut leader = Leader::of(ring(2, quick()));
    let probe = |member: MemberId| if member == MemberId(0) { Probe::Refused } else { alive(first(1), 3) };
    let (ms, change) = change_of(leader.run(1_000, 2_000, probe));
    assert_eq!(ms, 1_400);
    assert_eq!(change, ShardChange::Failover { to: first(1), drop_former: true });
}

#[test]
fn a_failover_waits_for_the_last_grant_and_promotes_the_most_advanced_replica() {
    let mut leader = Leader::of(ring(3, quick()));
    assert!(leader.lease(first(0), 2_000).0);
    let probe = |member: MemberId| match member.0 {
        0 => Probe::Refused,
        n => alive(first(n), u64::from(n) * 10),
    };
    let (ms, change) = change_of(leader.run(2_010, 3_000, probe));
    assert_eq!(ms, 2_400, "at the end of the grant, and not later");
    assert_eq!(change, ShardChange::Failover { to: first(2), drop_former: true });
    assert!(!leader.lease(first(0), 2_990).0, "no lease from the proposal to its outcome");
}

#[test]
fn a_failover_takes_a_copy_that_differs_only_to_save_acknowledged_writes() {
    for (members, acks, expected) in [(3, Acks::InSync, 1), (3, Acks::Primary, 2), (2, Acks::InSync, 1)] {
        let mut ring = ring(members, Settings { acks, ..quick() });
        Arc::make_mut(&mut ring).members.get_mut(&MemberId(members - 1)).unwrap().check.differs = true;
        let probe = |member: MemberId| match member.0 {
            0 => Probe::Refused,
            n => alive(first(n), u64::from(n) * 10),
        };
        let (_, change) = change_of(Leader::of(ring).run(1_010, 5_000, probe));
        assert_eq!(change, ShardChange::Failover { to: first(expected), drop_former: true });
    }
}

/// Uses the default settings, and tries every time of death between two lease requests or two probes.
#[test]
fn a_dead_primary_is_detected_before_its_last_lease_expires() {
    let settings = Settings::default();
    let lease_ms = u64::from(settings.lease_ms);
    for died_ms in (2_000..2_200).step_by(10) {
        let mut leader = Leader::of(ring(3, settings.clone()));
        let mut asked_ms = 0;
        for ms in (1_000..died_ms).step_by(10) {
            if ms % 40 == 0 {
                assert!(leader.lease(first(0), ms).0);
                asked_ms = ms;
            }
            assert_eq!(leader.run(ms, ms + 1, |member| alive(first(member.0), 1)), None);
        }
        assert_eq!(leader.lead.next_failover(at_ms(died_ms)), None);
        let probe = |member: MemberId| if member == MemberId(0) { Probe::Refused } else { alive(first(member.0), 1) };
        let ends_ms = asked_ms + lease_ms;
        assert_eq!(leader.run(died_ms, ends_ms, probe), None);
        assert_eq!(leader.lead.next_failover(at_ms(ends_ms - 1)), Some(at_ms(ends_ms)), "it died at {died_ms}");
        let (ms, change) = change_of(leader.run(ends_ms, ends_ms + 100, probe));
        assert_eq!((ms, change), (ends_ms, ShardChange::Failover { to: first(1), drop_former: true }));
    }
}

/// The promoted replica restarts just as the failover is proposed. The old primary may then hold the only copy of the
/// data.
#[test]
fn a_failover_to_a_superseded_process_is_refused_and_blocks_no_lease() {
    let before = ring(2, quick());
    let mut leader = Leader::of(before.clone());
    assert!(leader.lease(first(0), 2_000).0);
    let probe = |member: MemberId| if member == MemberId(0) { Probe::Silent } else { alive(first(1), 1) };
    let (_, change) = change_of(leader.run(2_010, 4_000, probe));
    assert_eq!(change, ShardChange::Failover { to: first(1), drop_former: true });
    assert!(!leader.lease(first(0), 4_010).0);
    let now = announced(&before, process(1, 2));
    let refused = now.apply(&Command::on_shard(&now, SHARD, change).unwrap());
    assert_eq!(refused, Err(Rejection::StaleBoot { member: MemberId(1), boot: first(1).boot }));
    leader.handle(LeadInput::Ring(now), 4_020);
    assert!(leader.lease(first(0), 4_030).0);
}

#[test]
fn a_primary_that_keeps_asking_for_its_lease_stays_whatever_probes_say() {
    let mut leader = Leader::of(ring(2, quick()));
    let mut ms = 2_000;
    while ms < 4_000 {
        leader.lease(first(0), ms);
        let proposed = leader
            .run(ms + 10, ms + 50, |member| if member == MemberId(0) { Probe::Refused } else { alive(first(1), 1) });
        assert_eq!(proposed, None, "at {ms}");
        ms += 50;
    }
}

#[test]
fn a_primary_that_answers_and_yet_asks_for_no_lease_is_replaced_and_stays_a_replica() {
    let mut leader = Leader::of(ring(2, quick()));
    leader.lease(first(0), 2_000);
    let (ms, change) = change_of(leader.run(2_010, 4_000, |member| alive(first(member.0), 1)));
    assert!((2_900..3_100).contains(&ms), "{ms}");
    assert_eq!(change, ShardChange::Failover { to: first(1), drop_former: false });
}

#[test]
fn a_restarted_primary_is_replaced_as_soon_as_its_grant_is_over() {
    let before = ring(2, quick());
    let mut leader = Leader::of(before.clone());
    leader.lease(first(0), 2_000);
    leader.handle(LeadInput::Ring(announced(&before, process(0, 2))), 2_020);
    let probe = |member: MemberId| alive(if member == MemberId(0) { process(0, 2) } else { first(1) }, 1);
    let (ms, change) = change_of(leader.run(2_030, 3_000, probe));
    assert_eq!((ms, change), (2_400, ShardChange::Failover { to: first(1), drop_former: true }));
}

#[test]
fn a_shard_whose_only_copy_restarted_starts_empty_unless_its_owner_wants_to_wait() {
    for on_data_loss in [OnDataLoss::StartEmpty, OnDataLoss::Wait] {
        let settings = Settings { copies: 1, on_data_loss, ..quick() };
        let before = ring(1, settings);
        let mut leader = Leader::of(before.clone());
        leader.lease(first(0), 2_000);
        leader.handle(LeadInput::Ring(announced(&before, process(0, 2))), 2_010);
        let proposed = leader.run(2_020, 3_000, |_| alive(process(0, 2), 0));
        if on_data_loss == OnDataLoss::Wait {
            assert_eq!(proposed, None);
        } else {
            assert_eq!(change_of(proposed), (2_400, ShardChange::StartEmpty { on: process(0, 2) }));
        }
    }
}

/// Members 1 and 2 have left the in-sync set, and member 0 has restarted. Returns the leader's decision and its time,
/// if the two report these epochs and sequence numbers.
fn decision_after_loss(reports: [Option<(u64, u64)>; 2], empty_since: u64) -> (u64, ShardChange) {
    let mut lost = ring(3, quick());
    for member in [1, 2] {
        lost = changed(&lost, ShardChange::Remove(first(member)));
    }
    let ring = Arc::make_mut(&mut lost);
    (ring.settings.on_data_loss, ring.settings.disk_wait_s) = (OnDataLoss::ResumeStale, Some(5));
    ring.shards.values_mut().for_each(|shard| shard.disks.empty_since = ShardEpoch(empty_since));
    let mut leader = Leader::of(announced(&lost, process(0, 2)));
    change_of(leader.run(1_010, 8_000, |MemberId(member)| {
        let (holder, report) = match member {
            0 => (process(0, 2), Some((0, 0))),
            _ => (first(member), reports[member as usize - 1]),
        };
        let stale = report.map(|(epoch, seq)| Position { epoch: ShardEpoch(epoch), seq: Seq(seq) });
        Probe::Alive { boot: holder.boot, shard_epoch: ShardEpoch(1), position: stale.unwrap_or_default(), stale }
    }))
}

#[test]
fn a_lost_shard_resumes_from_the_newest_writes_and_not_from_the_longest_log() {
    let (ms, change) = decision_after_loss([Some((1, 900)), Some((2, 500))], 0);
    assert_eq!((ms, change), (1_400, ShardChange::Resume { on: first(2) }));
}

#[test]
fn a_lost_shard_waits_a_limited_time_for_a_member_that_has_not_reported_its_copy() {
    assert_eq!(decision_after_loss([Some((1, 900)), None], 0), (6_000, ShardChange::Resume { on: first(1) }));
}

#[test]
fn a_lost_shard_starts_empty_if_its_stale_copies_are_incomplete_or_predate_an_empty_start() {
    let (_, change) = decision_after_loss([Some((0, 0)), Some((2, 500))], 3);
    assert_eq!(change, ShardChange::StartEmpty { on: process(0, 2) });
}

#[test]
fn a_shard_without_slots_starts_empty_although_its_owner_wants_to_wait() {
    let mut before = ring(1, Settings { copies: 1, on_data_loss: OnDataLoss::Wait, ..quick() });
    Arc::make_mut(&mut before).shards.values_mut().for_each(|shard| shard.slots.clear());
    let mut leader = Leader::of(before.clone());
    leader.handle(LeadInput::Ring(announced(&before, process(0, 2))), 2_010);
    let (_, change) = change_of(leader.run(2_020, 3_000, |_| alive(process(0, 2), 0)));
    assert_eq!(change, ShardChange::StartEmpty { on: process(0, 2) });
}

#[test]
fn an_empty_start_on_a_superseded_process_is_retried_on_its_successor() {
    let before = ring(1, Settings { copies: 1, ..quick() });
    let mut leader = Leader::of(before.clone());
    let second = announced(&before, process(0, 2));
    leader.handle(LeadInput::Ring(second.clone()), 2_000);
    assert!(leader.run(2_010, 2_500, |_| alive(process(0, 2), 0)).is_some());
    leader.handle(LeadInput::Ring(announced(&second, process(0, 3))), 2_500);
    let (_, change) = change_of(leader.run(2_510, 3_000, |_| alive(process(0, 3), 0)));
    assert_eq!(change, ShardChange::StartEmpty { on: process(0, 3) });
}

#[test]
fn a_handover_whose_successor_dies_returns_to_the_former_primary() {
    let before = ring(3, quick());
    let mut leader = Leader::of(before.clone());
    leader.lease(first(0), 2_000);
    leader.handle(LeadInput::Ring(changed(&before, ShardChange::Handover { to: first(1) })), 2_010);
    let probe = |member: MemberId| match member.0 {
        1 => Probe::Refused,
        2 => alive(first(2), 99),
        n => alive(first(n), 7),
    };
    let (ms, change) = change_of(leader.run(2_020, 3_000, probe));
    assert_eq!((ms, change), (2_400, ShardChange::Failover { to: first(0), drop_former: true }));
}

#[test]
fn a_successor_gets_prev_over_exactly_when_the_former_lease_expires() {
    let before = ring(2, quick());
    let mut leader = Leader::of(before.clone());
    leader.lease(first(0), 2_000);
    leader.handle(LeadInput::Ring(changed(&before, ShardChange::Handover { to: first(1) })), 2_010);
    assert_eq!(leader.lease(first(1), 2_399), (true, false));
    assert!(!leader.lease(first(0), 2_399).0, "the former gets nothing after the commit");
    assert_eq!(leader.lease(first(1), 2_400), (true, true));
}

#[test]
fn a_pause_of_the_leader_does_not_time_out_the_primaries() {
    let mut leader = Leader::of(ring(2, quick()));
    leader.lease(first(0), 2_000);
    let out = leader.handle(LeadInput::Tick, 5_000);
    assert!(!out.iter().any(|o| matches!(o, LeadOutput::Propose(_))), "{out:?}");
    assert_eq!(leader.run(5_010, 5_100, |member| alive(first(member.0), 1)), None);
}

#[test]
fn the_feature_level_rises_once_every_member_supports_it() {
    let mut ring = ring_at(FeatureLevel::PREVIOUS_RELEASE);
    let mut leader = Leader::of(ring.clone());
    ring = announced(&ring, process(0, 2));
    assert!(!leader.handle(LeadInput::Ring(ring.clone()), 1_010).iter().any(|o| matches!(o, LeadOutput::Propose(_))));
    ring = announced(&ring, process(1, 2));
    let out = leader.handle(LeadInput::Ring(ring.clone()), 1_020);
    let raise = Command::RaiseFeatureLevel { to: FeatureLevel::SUPPORTED };
    assert!(out.iter().any(|o| matches!(o, LeadOutput::Propose(command) if *command == raise)), "{out:?}");
    assert_eq!(after(&ring, &raise).feature_level, FeatureLevel::SUPPORTED);
}

#[test]
fn a_shard_that_restarts_as_a_newer_version_resumes_before_long_leases_begin() {
    let raise = Command::RaiseFeatureLevel { to: FeatureLevel::SUPPORTED };
    let stored = ring_at(Feature::Backups.level());
    let ring = [0, 1].into_iter().fold(stored, |ring, member| announced(&ring, process(member, 2)));
    let probe = |member: MemberId| alive(process(member.0, 2), 0);
    let raised_first = Leader::of(after(&ring, &raise)).run(1_000, 92_000, probe);
    assert_eq!(raised_first.map(|(ms, _)| ms), Some(91_000), "the shard would outwait a long lease");

    let mut leader = Leader::of(ring.clone());
    let (_, resume) = leader.run(1_000, 2_000, probe).unwrap();
    assert!(matches!(resume, Command::Shard { .. }), "{resume:?}");
    let out = leader.handle(LeadInput::Ring(after(&ring, &resume)), 2_000);
    assert!(out.iter().any(|o| matches!(o, LeadOutput::Propose(command) if *command == raise)), "{out:?}");

    let stays_down = Leader::of(ring).run(1_000, 92_000, |_| Probe::Silent);
    assert_eq!(stays_down, Some((91_000, raise)), "a shard does not hold the level back for ever");
}

/// Announces a member's second process, with a disk that holds all acknowledged writes and ends at `seq`. With `None`,
/// the disk is still loading.
fn restarted_with_disk(ring: &Arc<Ring>, member: u32, seq: Option<u64>) -> Arc<Ring> {
    let boots = vec![DiskBoot { boot: first(member).boot, is_complete: true }];
    let disk = match seq {
        Some(seq) => DiskClaim { lasts: true, boots, position: disk_position(seq), ..DiskClaim::default() },
        None => DiskClaim { lasts: true, is_loading: true, ..DiskClaim::default() },
    };
    let presence = Presence { disk: Some(disk), ..presence(process(member, 2)) };
    let member = MemberId(member);
    after(ring, &Command::Announce { member, if_version: ring.members[&member].version, presence })
}

fn disk_position(seq: u64) -> Position {
    Position { epoch: ShardEpoch(1), seq: Seq(seq) }
}

#[test]
fn a_complete_disk_waits_a_limited_time_for_another_that_may_go_further() {
    let stopped = after(&ring(2, quick()), &Command::EndGrants(first(0)));
    let loading = restarted_with_disk(&restarted_with_disk(&stopped, 0, Some(101)), 1, None);
    let probe = |member: MemberId| Probe::Alive {
        stale: None,
        boot: process(member.0, 2).boot,
        shard_epoch: ShardEpoch(1),
        position: Position::default(),
    };
    let recover = |ring: &Arc<Ring>, member, seq| {
        Command::on_shard(ring, SHARD, ShardChange::Recover { on: process(member, 2), position: disk_position(seq) })
    };

    let mut leader = Leader::of(loading.clone());
    assert_eq!(leader.run(1_000, 30_000, probe), None);
    let loaded = restarted_with_disk(&loading, 1, Some(200));
    leader.handle(LeadInput::Ring(loaded.clone()), 30_000);
    assert_eq!(leader.run(30_000, 30_500, probe).map(|(_, command)| command), recover(&loaded, 1, 200));

    let proposed = Leader::of(loading.clone()).run(1_000, 122_000, probe);
    assert_eq!(proposed, recover(&loading, 0, 101).map(|command| (121_000, command)), "the other load never ends");
}
