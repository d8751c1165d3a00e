//! Tests of a member's rules, one per test.

use std::sync::Arc;

use crate::common::member::{Member, at, follow_of, has, held, primary, proposed};
use crate::common::{SHARD, after, announced, at_ms, changed, first, presence, process, ring};
use ringmaster_replica::*;
use ringmaster_ring::*;

#[test]
fn a_sole_copy_counts_its_own_log_and_only_under_a_lease() {
    let (mut member, _) = primary(1);
    member.handle(Input::LogEnd(Seq(5)));
    assert_eq!(member.gate().committed, Seq(5));
    member.ms += 400;
    member.handle(Input::LogEnd(Seq(6)));
    assert_eq!(member.gate().committed, Seq(5), "the lease is over");
}

#[test]
fn a_commit_waits_for_every_in_sync_replica() {
    let (mut member, _) = primary(3);
    member.subscribe(first(1), 1, at(0, 0), false);
    member.subscribe(first(2), 1, at(0, 0), false);
    member.handle(Input::LogEnd(Seq(4)));
    member.ack(first(1), 1, 4);
    assert_eq!(member.gate().committed, Seq(0));
    member.ack(first(2), 1, 3);
    assert_eq!(member.gate().committed, Seq(3));
    let reported: Vec<(Seq, bool)> =
        member.core.replicas().iter().map(|replica| (replica.acknowledged.seq, replica.follows)).collect();
    assert_eq!(reported, [(Seq(4), true), (Seq(3), true)]);
}

#[test]
fn a_late_replica_is_removed_and_counts_until_the_removal_commits() {
    let (mut member, ring) = primary(2);
    member.subscribe(first(1), 1, at(0, 0), false);
    member.ack(first(1), 1, 0);
    member.handle(Input::LogEnd(Seq(1)));
    let out = member.run_for(850);
    assert_eq!(proposed(&out), []);
    // A replica may lag for one second, of which the last part is reserved for the commit.
    let out = member.run_for(100);
    assert!(proposed(&out).contains(&ShardChange::Remove(first(1))));
    assert_eq!(member.gate().committed, Seq(0), "the removal is not seen");
    member.learn(&changed(&ring, ShardChange::Remove(first(1))));
    assert_eq!(member.gate().committed, Seq(1));
}

#[test]
fn a_replica_in_the_middle_of_a_long_record_is_not_late_and_one_that_has_stopped_is() {
    let (mut member, _) = primary(2);
    member.subscribe(first(1), 1, at(0, 0), false);
    member.ack(first(1), 1, 0);
    member.handle(Input::LogEnd(Seq(1)));
    for _ in 0..10 {
        assert_eq!(proposed(&member.run_for(500)), []);
        member.ack(first(1), 1, 0);
        member.handle(Input::Busy { stream: StreamId(1), from: first(1) });
    }
    assert!(proposed(&member.run_for(950)).contains(&ShardChange::Remove(first(1))));
}

#[test]
fn a_replica_whose_stream_broke_is_removed_unless_it_reconnects_soon() {
    let (mut member, _) = primary(2);
    member.subscribe(first(1), 7, at(0, 0), true);
    member.ack(first(1), 7, 0);
    member.handle(Input::ReplicaLost { stream: StreamId(7), from: first(1) });
    assert!(proposed(&member.run_for(200)).is_empty(), "the replica has time to reconnect");
    assert_eq!(proposed(&member.run_for(100)), vec![ShardChange::Remove(first(1))]);
    let (mut member, _) = primary(2);
    member.subscribe(first(1), 7, at(0, 0), true);
    member.handle(Input::ReplicaLost { stream: StreamId(7), from: first(1) });
    member.subscribe(first(1), 8, at(0, 0), true);
    member.ack(first(1), 8, 0);
    assert!(proposed(&member.run_for(400)).is_empty(), "the replica reconnected");
}

#[test]
fn a_superseded_primary_removes_no_replica_and_requests_no_lease() {
    let (mut member, ring) = primary(2);
    member.subscribe(first(1), 7, at(0, 0), true);
    member.ack(first(1), 7, 0);
    member.learn(&announced(&ring, process(0, 2)));
    // The replica disconnects to follow the newer process.
    member.handle(Input::ReplicaLost { stream: StreamId(7), from: first(1) });
    let out = member.run_for(2_000);
    assert_eq!(proposed(&out), []);
    assert!(!has(&out, |o| matches!(o, Output::AskLease { .. })));
}

#[test]
fn a_replica_that_restarted_is_removed_at_once() {
    let (mut member, ring) = primary(2);
    let out = member.learn(&announced(&ring, process(1, 2)));
    assert_eq!(proposed(&out), [ShardChange::Remove(first(1))]);
}

#[test]
fn a_pause_of_the_primary_does_not_make_its_replicas_late() {
    let (mut member, _) = primary(2);
    member.subscribe(first(1), 1, at(0, 0), false);
    member.ack(first(1), 1, 0);
    member.handle(Input::LogEnd(Seq(1)));
    member.ms += 5_000;
    assert_eq!(proposed(&member.handle(Input::Tick)), []);
}

#[test]
fn a_former_primary_that_resumes_its_shard_acknowledges_no_earlier_write() {
    let (mut member, ring) = primary(2);
    let gate = Gate::default();
    let _ = gate.publish(&member.gate());
    let ticket = gate.ticket(Access::Write);
    member.handle(Input::LogEnd(Seq(1)));

    let ring = changed(&ring, ShardChange::Failover { to: first(1), drop_former: true });
    let ring = changed(&announced(&ring, process(1, 2)), ShardChange::Resume { on: first(0) });
    member.learn(&ring);
    let _ = gate.publish(&member.gate());
    assert_eq!(gate.answer(&ticket, Seq(1), at_ms(member.ms)), Answer::Close);
}

#[test]
fn a_replica_that_was_paused_serves_no_stale_reads() {
    let mut member = Member::new(first(1), HeldLog::default());
    let (stream, ..) = follow_of(&member.learn(&ring(2, Settings::default())));
    member.handle(Input::Accepted { stream, epoch: ShardEpoch(1), start: StreamStart::After(Seq(0)) });
    let fresh_until = member.gate().fresh_until;
    assert_eq!(fresh_until, at_ms(member.ms + u64::from(Settings::default().copy_fresh_ms)));
    member.ms += 60_000;
    assert!(
        !has(&member.handle(Input::Tick), |o| matches!(o, Output::Unfollow { .. })),
        "that is not its primary's silence"
    );
    assert_eq!(member.gate().fresh_until, fresh_until);
}

#[test]
fn a_proposal_is_repeated_while_it_is_wanted_and_no_longer() {
    let (mut member, ring) = primary(2);
    let ring = announced(&ring, process(1, 2));
    member.learn(&ring);
    let again = proposed(&member.run_for(1_000)).len();
    assert!((4..=10).contains(&again), "{again}");
    member.learn(&changed(&ring, ShardChange::Remove(first(1))));
    assert_eq!(proposed(&member.run_for(1_000)), []);
}

/// A ring in which member 1 is announced and outside the in-sync set.
fn with_spare() -> (Member, Arc<Ring>) {
    let (mut member, ring) = primary(2);
    let ring = changed(&ring, ShardChange::Remove(first(1)));
    member.learn(&ring);
    (member, ring)
}

#[test]
fn a_replica_is_added_once_it_holds_what_was_committed_and_is_needed_from_then_on() {
    let (mut member, ring) = with_spare();
    member.handle(Input::LogEnd(Seq(3)));
    assert_eq!(member.gate().committed, Seq(3));
    member.subscribe(first(1), 1, at(0, 0), true);
    assert_eq!(proposed(&member.ack(first(1), 1, 2)), []);
    assert_eq!(proposed(&member.ack(first(1), 1, 3)), [ShardChange::Add(first(1))]);
    member.handle(Input::LogEnd(Seq(4)));
    assert_eq!(member.gate().committed, Seq(3), "it may be in the set already");
    member.run_for(600);
    assert_eq!(member.gate().committed, Seq(3), "time is no outcome");
    let ring = changed(&ring, ShardChange::Remove(first(1)));
    member.learn(&ring);
    assert_eq!(member.gate().committed, Seq(4), "the version passed the addition by");
}

/// Nothing was written since the replica's last message, so it still holds all committed records.
#[test]
fn a_replica_removed_for_silence_is_added_again_only_after_it_acknowledges() {
    let (mut member, ring) = primary(2);
    member.subscribe(first(1), 1, at(0, 0), false);
    member.ack(first(1), 1, 0);
    assert!(proposed(&member.run_for(1_200)).contains(&ShardChange::Remove(first(1))));
    let out = member.learn(&changed(&ring, ShardChange::Remove(first(1))));
    assert_eq!(proposed(&out), []);
    assert_eq!(proposed(&member.run_for(1_000)), []);
    assert_eq!(proposed(&member.ack(first(1), 1, 0)), [ShardChange::Add(first(1))]);
}

#[test]
fn an_addition_whose_replica_falls_silent_is_withdrawn_on_the_same_version() {
    let (mut member, ring) = with_spare();
    member.subscribe(first(1), 1, at(0, 0), true);
    let added = member.ack(first(1), 1, 0);
    assert_eq!(proposed(&added), [ShardChange::Add(first(1))]);
    let out = member.run_for(1_500);
    let withdrawal = Command::on_shard(&ring, SHARD, ShardChange::Remove(first(1))).unwrap();
    assert!(has(&out, |o| matches!(o, Output::Propose(command) if *command == withdrawal)), "{out:?}");
}

#[test]
fn an_acknowledgement_of_a_former_stream_counts_for_nothing() {
    let (mut member, _) = with_spare();
    member.handle(Input::LogEnd(Seq(3)));
    member.subscribe(first(1), 1, at(0, 0), true);
    member.subscribe(first(1), 2, at(0, 0), true);
    let out = member.ack(first(1), 1, 3);
    assert_eq!(proposed(&out), []);
    assert!(has(&out, |o| matches!(o, Output::CloseStream { stream: StreamId(1), .. })));
    let out = member.subscribe(first(1), 1, at(0, 0), true);
    assert!(has(&out, |o| matches!(o, Output::RefuseStream { stream: StreamId(1), .. })), "it came late");
    assert_eq!(proposed(&member.ack(first(1), 2, 3)), [ShardChange::Add(first(1))]);
}

#[test]
fn an_in_sync_replica_with_a_tail_of_its_own_leaves_before_it_discards() {
    let (mut member, ring) = primary(2);
    let out = member.subscribe(first(1), 1, at(1, 7), false);
    assert!(has(&out, |o| matches!(o, Output::RefuseStream { reason: RefuseReason::MustLeave, .. })), "{out:?}");
    assert_eq!(proposed(&out), [ShardChange::Remove(first(1))]);
    member.learn(&changed(&ring, ShardChange::Remove(first(1))));
    let out = member.subscribe(first(1), 2, at(1, 7), true);
    assert!(has(&out, |o| matches!(o, Output::OpenStream { start: StreamStart::Walk, .. })), "{out:?}");
}

#[test]
fn a_replica_keeps_its_data_until_it_has_seen_itself_outside_the_set() {
    let ring = ring(2, Settings::default());
    let mut member = Member::new(first(1), held(7));
    let (stream, last, may_discard) = follow_of(&member.learn(&ring));
    assert_eq!((last, may_discard), (at(1, 7), false));
    let full_sync = |stream| Input::Accepted { stream, epoch: ShardEpoch(1), start: StreamStart::Walk };
    let out = member.handle(full_sync(stream));
    assert!(!has(&out, |o| matches!(o, Output::Discard)) && has(&out, |o| matches!(o, Output::Unfollow { .. })));
    let (stream, _, may_discard) = follow_of(&member.learn(&changed(&ring, ShardChange::Remove(first(1)))));
    assert!(may_discard);
    let out = member.handle(full_sync(stream));
    assert!(matches!(out.as_slice(), [.., Output::Publish(GateState { lineage: 1, .. }), Output::Discard]), "{out:?}");
    assert!(!has(&out, |o| matches!(o, Output::BeginScan { .. })), "nothing is applied to data that is being dropped");
    assert!(has(&member.handle(Input::Discarded), |o| matches!(o, Output::BeginScan { .. })));
}

#[test]
fn a_full_sync_acknowledges_nothing_until_it_is_done_and_restarts_when_it_breaks() {
    let ring = changed(&ring(2, Settings::default()), ShardChange::Remove(first(1)));
    let mut member = Member::new(first(1), HeldLog::default());
    let (stream, ..) = follow_of(&member.learn(&ring));
    let out = member.handle(Input::Accepted { stream, epoch: ShardEpoch(1), start: StreamStart::Walk });
    assert!(has(&out, |o| matches!(o, Output::BeginScan { .. })));
    let beat = |stream| Input::Heartbeat { stream, epoch: ShardEpoch(1), end: Seq(9), committed: Seq(9) };
    assert!(member.handle(beat(stream)).is_empty());
    let out = member.handle(Input::StreamLost { stream });
    assert!(has(&out, |o| matches!(o, Output::Discard)), "{out:?}");
    member.handle(Input::Discarded);
    let (stream, last, _) = follow_of(&member.run_for(50));
    assert_eq!(last, at(0, 0));
    member.handle(Input::Accepted { stream, epoch: ShardEpoch(1), start: StreamStart::Walk });
    let HeldLog { history, end: _ } = held(9);
    let out = member.handle(Input::ScanDone { stream, epoch: ShardEpoch(1), end: at(1, 9), history });
    assert!(has(&out, |o| matches!(o, Output::SendAck { seq: Seq(9), .. })), "{out:?}");
    assert_eq!(member.core.position(), at(1, 9));
}

#[test]
fn records_are_applied_in_order_and_acknowledged_once_they_are() {
    let mut member = Member::new(first(1), HeldLog::default());
    let (stream, ..) = follow_of(&member.learn(&ring(2, Settings::default())));
    member.handle(Input::Accepted { stream, epoch: ShardEpoch(1), start: StreamStart::After(Seq(0)) });
    let records = |first: u64, last: u64| Input::Records {
        stream,
        epoch: ShardEpoch(1),
        entry_epoch: ShardEpoch(1),
        first: Seq(first),
        last: Seq(last),
        committed: Seq(1),
    };
    let out = member.handle(records(1, 2));
    assert!(matches!(out.as_slice(), [Output::Apply { first: Seq(1), last: Seq(2), .. }]), "{out:?}");
    let out = member.handle(Input::Applied { last: at(1, 2) });
    assert!(has(&out, |o| matches!(o, Output::SendAck { seq: Seq(2), .. })));
    assert_eq!(member.gate().replica_mark, Seq(1), "READONLY reads show what is committed");
    let out = member.handle(records(4, 4));
    assert!(has(&out, |o| matches!(o, Output::Unfollow { .. })) && !has(&out, |o| matches!(o, Output::Apply { .. })));
}

#[test]
fn a_handover_freezes_drains_and_only_then_releases() {
    let (mut member, ring) = primary(2);
    member.subscribe(first(1), 1, at(0, 0), false);
    let out = member.learn(&changed(&ring, ShardChange::Handover { to: first(1) }));
    assert!(
        matches!(
            out.as_slice(),
            [Output::Slots(_), Output::Publish(GateState { phase: Phase::Frozen, .. }), Output::Barrier]
        ),
        "{out:?}"
    );
    let out = member.handle(Input::Barrier { end: Seq(3) });
    let last = at(1, 3);
    assert!(has(&out, |o| matches!(o, Output::Release { epoch: ShardEpoch(2), last: l, .. } if *l == last)), "{out:?}");
    let (_, position, _) = follow_of(&out);
    assert_eq!(position, last, "it follows its successor with all that it executed");
    assert_eq!(member.gate().phase, Phase::Frozen, "until the successor says that it serves");
}

#[test]
fn a_successor_serves_on_the_release_once_it_holds_the_last_record() {
    let before = ring(2, Settings::default());
    let mut member = Member::new(first(1), HeldLog::default());
    let (stream, ..) = follow_of(&member.learn(&before));
    member.handle(Input::Accepted { stream, epoch: ShardEpoch(1), start: StreamStart::After(Seq(0)) });
    // The old primary's report that it has stopped arrives before the ring that contains the handover.
    member.handle(Input::Release { stream, epoch: ShardEpoch(2), last: at(1, 1) });
    let out = member.learn(&changed(&before, ShardChange::Handover { to: first(1) }));
    assert!(!has(&out, |o| matches!(o, Output::Serve { .. })), "the last record is missing");
    assert_eq!(member.gate().phase, Phase::Pending);
    member.handle(Input::Records {
        stream,
        epoch: ShardEpoch(2),
        entry_epoch: ShardEpoch(1),
        first: Seq(1),
        last: Seq(1),
        committed: Seq(0),
    });
    let out = member.handle(Input::Applied { last: at(1, 1) });
    let start = at(1, 1);
    assert!(has(&out, |o| matches!(o, Output::Serve { epoch: ShardEpoch(2), start: s } if *s == start)), "{out:?}");
    assert_eq!(proposed(&out), [], "the former primary must first learn which writes survived");
    let out = member.grant(&out);
    assert_eq!(proposed(&out), []);
    member.handle(Input::Subscribe {
        stream: StreamId(1),
        from: first(0),
        epoch: ShardEpoch(2),
        last: at(1, 1),
        may_discard: false,
        kept_after: Seq(0),
        log_end: Seq(1),
    });
    let out = member.handle(Input::Ack { stream: StreamId(1), from: first(0), epoch: ShardEpoch(2), seq: Seq(1) });
    assert_eq!(member.gate().committed, Seq(1));
    assert_eq!(proposed(&out), [ShardChange::HandoverDone { start: at(1, 1) }]);
}

/// The former primary of a shard with three members. It has handed over to member 1 and requested a stream, and has no
/// answer yet.
fn handed_over(records: u64) -> (Member, Arc<Ring>, StreamId) {
    let settings = Settings { copies: 2, ..Settings::default() };
    let before = ring(3, settings);
    let mut member = Member::new(first(0), HeldLog::default());
    let out = member.learn(&before);
    member.grant(&out);
    member.subscribe(first(1), 1, at(0, 0), false);
    let handover = changed(&before, ShardChange::Handover { to: first(1) });
    member.learn(&handover);
    let (stream, ..) = follow_of(&member.handle(Input::Barrier { end: Seq(records) }));
    (member, handover, stream)
}

#[test]
fn a_former_primary_that_is_retired_at_once_answers_what_the_handover_kept() {
    let (mut member, handover, _) = handed_over(3);
    assert_eq!(member.gate().replica_mark, Seq(0));
    let done = changed(&handover, ShardChange::HandoverDone { start: at(1, 3) });
    let retired =
        after(&done, &Command::Retire { member: MemberId(0), if_version: done.members[&MemberId(0)].version });
    // The member never received the intermediate ring.
    let out = member.learn(&retired);
    assert!(has(&out, |o| matches!(o, Output::Discard)));
    member.handle(Input::Discarded);
    let GateState { phase, lineage, replica_mark, .. } = member.gate();
    assert_eq!((phase, lineage, replica_mark), (Phase::Retired, 0, Seq(3)));
}

#[test]
fn a_former_primary_that_already_follows_learns_from_the_ring_which_writes_survived() {
    let (mut member, handover, stream) = handed_over(3);
    let start = StreamStart::After(Seq(3));
    member.handle(Input::Accepted { stream, epoch: ShardEpoch(2), start });
    assert_eq!((member.gate().phase, member.gate().replica_mark), (Phase::Replica, Seq(0)));
    member.learn(&changed(&handover, ShardChange::HandoverDone { start: at(1, 3) }));
    assert_eq!(member.gate().replica_mark, Seq(3));
}

#[test]
fn a_former_primary_answers_nothing_that_its_successor_does_not_hold() {
    let (mut member, handover, _) = handed_over(3);
    // The successor waited for the end of the lease, and began without the last records.
    let done = changed(&handover, ShardChange::HandoverDone { start: at(1, 2) });
    member.learn(&done);
    assert_eq!(member.gate().replica_mark, Seq(2));
    let (mut member, handover, _) = handed_over(3);
    member.learn(&changed(&handover, ShardChange::HandoverDone { start: at(0, 2) }));
    assert_eq!(member.gate().replica_mark, Seq(0), "another log than the one here");
}

#[test]
fn replicas_that_subscribe_before_the_successor_serves_are_accepted_when_it_does() {
    let before = ring(3, Settings::default());
    let mut member = Member::new(first(1), HeldLog::default());
    let (stream, ..) = follow_of(&member.learn(&before));
    member.handle(Input::Accepted { stream, epoch: ShardEpoch(1), start: StreamStart::After(Seq(0)) });
    member.learn(&changed(&before, ShardChange::Handover { to: first(1) }));
    let out = member.handle(Input::Subscribe {
        stream: StreamId(7),
        from: first(2),
        epoch: ShardEpoch(2),
        last: at(0, 0),
        may_discard: false,
        kept_after: Seq(0),
        log_end: Seq(0),
    });
    assert!(!has(&out, |o| matches!(o, Output::OpenStream { .. } | Output::RefuseStream { .. })), "{out:?}");
    let out = member.handle(Input::Release { stream, epoch: ShardEpoch(2), last: at(0, 0) });
    assert!(has(&out, |o| matches!(o, Output::OpenStream { stream: StreamId(7), .. })), "{out:?}");
}

#[test]
fn a_restarted_process_holds_no_role_and_parks_what_others_may_serve_soon() {
    let ring = ring(2, Settings::default());
    let mut member = Member::new(process(0, 2), held(5));
    let out = member.learn(&ring);
    assert!(!has(&out, |o| matches!(o, Output::Serve { .. } | Output::AskLease { .. })), "{out:?}");
    assert_eq!(member.gate().phase, Phase::Pending);
}

#[test]
fn a_retired_member_stops_and_then_drops_its_data() {
    let mut member = Member::new(first(1), held(5));
    let before = ring(2, Settings { copies: 1, ..Settings::default() });
    member.learn(&before);
    let version = before.members[&MemberId(1)].version;
    let out = member.learn(&after(&before, &Command::Retire { member: MemberId(1), if_version: version }));
    assert!(matches!(
        out.as_slice(),
        [.., Output::Publish(GateState { phase: Phase::Retired, lineage: 0, .. }), Output::Discard]
    ));
    assert!(member.handle(Input::Discarded).is_empty());
    assert!(member.run_for(1_000).is_empty(), "it asks for nothing any more");
}

#[test]
fn a_shard_that_starts_empty_drops_what_its_new_primary_still_held() {
    let before = ring(1, Settings { copies: 1, ..Settings::default() });
    let restarted = process(0, 2);
    let empty = changed(&announced(&before, restarted), ShardChange::StartEmpty { on: restarted });
    let mut member = Member::new(restarted, held(5));
    let out = member.learn(&empty);
    assert!(
        has(&out, |o| matches!(o, Output::Discard)) && !has(&out, |o| matches!(o, Output::Serve { .. })),
        "{out:?}"
    );
    let out = member.handle(Input::Discarded);
    assert!(
        has(&out, |o| matches!(o, Output::Serve { epoch: ShardEpoch(2), start } if start.seq == Seq(0))),
        "{out:?}"
    );
}

#[test]
fn a_recovered_shard_serves_what_its_disk_held_and_nothing_else() {
    let before = ring(1, Settings { copies: 1, ..Settings::default() });
    let on = process(0, 2);
    let recovered = changed(&announced(&before, on), ShardChange::Recover { on, position: at(1, 5) });
    let mut member = Member::new(on, held(5));
    let serves = |out: &[Output]| has(out, |o| matches!(o, Output::Serve { .. }));
    assert!(serves(&member.learn(&recovered)));
    let mut other = Member::new(on, held(6));
    assert!(!serves(&other.learn(&recovered)), "that is not what was agreed on");
}

#[test]
fn too_few_copies_refuse_writes() {
    let settings = Settings { min_in_sync: 2, ..Settings::default() };
    let ring = ring(2, settings);
    let mut member = Member::new(first(0), HeldLog::default());
    member.learn(&ring);
    assert!(!member.gate().writes_refused);
    member.learn(&changed(&ring, ShardChange::Remove(first(1))));
    assert!(member.gate().writes_refused);
}

#[test]
fn a_terminating_process_proposes_leave_until_the_ring_shows_it() {
    let (mut member, ring) = primary(2);
    let wanted = Command::Leave(first(0));
    assert!(has(&member.handle(Input::Leave), |o| matches!(o, Output::Propose(command) if *command == wanted)));
    assert!(has(&member.run_for(200), |o| matches!(o, Output::Propose(command) if *command == wanted)));
    member.learn(&after(&after(&ring, &wanted), &Command::EndGrants(first(0))));
    assert!(!has(&member.run_for(500), |o| matches!(o, Output::Propose(_))));
    let withdrawn = Command::Stay(first(0));
    assert!(has(&member.handle(Input::Stay), |o| matches!(o, Output::Propose(command) if *command == withdrawn)));
}

#[test]
fn a_spare_that_the_primary_does_not_know_yet_is_kept_waiting_and_not_refused() {
    let (mut member, ring) = primary(1);
    let spare = first(1);
    let subscribe = |member: &mut Member| member.subscribe(spare, 1, at(0, 0), true);
    assert!(!has(&subscribe(&mut member), |o| matches!(o, Output::RefuseStream { .. })));
    let reserve = ReserveMember {
        if_next_serial: MemberId(1),
        shard: Some(SHARD),
        template: String::new(),
        replaces: None,
        reason: None,
    };
    let ring = after(&ring, &Command::ReserveMember(reserve));
    let announce = Command::Announce { member: spare.member, if_version: Version(1), presence: presence(spare) };
    member.learn(&ring);
    let out = member.learn(&after(&ring, &announce));
    assert!(has(&out, |o| matches!(o, Output::OpenStream { .. })), "{out:?}");
}

#[test]
fn the_final_log_includes_unreported_records_but_no_partial_full_sync() {
    let ring = ring(2, Settings::default());
    let follow = |held: HeldLog, ring: &Arc<Ring>, start: StreamStart| {
        let mut member = Member::new(first(1), held);
        let (stream, ..) = follow_of(&member.learn(ring));
        member.handle(Input::Accepted { stream, epoch: ShardEpoch(1), start });
        (member, stream)
    };
    let (mut replica, stream) = follow(held(4), &ring, StreamStart::After(Seq(4)));
    let epoch = ShardEpoch(1);
    let committed = Seq(0);
    replica.handle(Input::Records { stream, epoch, entry_epoch: epoch, first: Seq(5), last: Seq(6), committed });
    assert_eq!(replica.core.into_held(Seq(6)), Some(held(6)));
    let (member, _) = primary(1);
    assert_eq!(member.core.into_held(Seq(3)), Some(held(3)));
    let outside = changed(&ring, ShardChange::Remove(first(1)));
    let (syncing, _) = follow(HeldLog::default(), &outside, StreamStart::Walk);
    assert_eq!(syncing.core.into_held(Seq(0)), None);
}
