//! Tests of read leases, one rule per test.

use std::sync::Arc;
use std::time::Duration;

use crate::common::member::{Member, at, follow_of, has, proposed};
use crate::common::{SHARD, after, at_ms, changed, first, ring};
use ringmaster_replica::*;
use ringmaster_ring::*;

const EPOCH: ShardEpoch = ShardEpoch(1);

/// The next ring, with any change.
fn edited(ring: &Ring, change: impl FnOnce(&mut Ring)) -> Arc<Ring> {
    let mut next = Ring { epoch: RingEpoch(ring.epoch.0 + 1), ..ring.clone() };
    change(&mut next);
    Arc::new(next)
}

fn default_ring(members: u32) -> Arc<Ring> {
    ring(members, Settings::default())
}

/// A primary with a lease, whose replicas have each acknowledged stream 1.
fn primary_of(ring: &Arc<Ring>) -> Member {
    let mut member = Member::new(first(0), HeldLog::default());
    let out = member.learn(ring);
    member.grant(&out);
    for replica in ring.shards[&SHARD].in_sync.keys().skip(1) {
        member.subscribe(first(replica.0), 1, at(0, 0), false);
        member.ack(first(replica.0), 1, 0);
    }
    member
}

pub fn ask(primary: &mut Member, replica: u32, stream: u64) -> Option<ReadLease> {
    let stream = StreamId(stream);
    let from = first(replica);
    let log_end = Seq(0);
    let out = primary.handle(Input::ReadLeaseAsked { stream, from, asked_at: Mono(7), log_end });
    out.iter().find_map(|output| if let Output::SendReadLease { lease, .. } = output { Some(*lease) } else { None })
}

fn give_back(primary: &mut Member, replica: u32, stream: u64) -> Vec<Output> {
    primary.handle(Input::ReadLeaseReturned { stream: StreamId(stream), from: first(replica) })
}

fn replica_of(ring: &Arc<Ring>) -> (Member, StreamId) {
    let mut member = Member::new(first(1), HeldLog::default());
    let (stream, ..) = follow_of(&member.learn(ring));
    member.handle(Input::Accepted { stream, epoch: EPOCH, start: StreamStart::After(Seq(0)) });
    (member, stream)
}

/// Whether the replica asks for a read lease when its primary asks for a grant.
fn asks(replica: &mut Member, stream: StreamId) -> bool {
    let out =
        replica.handle(Input::GrantAsked { stream, request: GrantRequest { asked_at: Mono(1), is_stuck: false } });
    has(&out, |output| matches!(output, Output::AskReadLease { .. }))
}

fn lease_at(ms: u64, ring: &Ring, end: u64) -> ReadLease {
    ReadLease { asked_at: at_ms(ms), length: Duration::from_millis(200), ring: ring.epoch, end: Seq(end) }
}

#[test]
fn a_replica_asks_only_while_it_has_readers() {
    let (mut replica, stream) = replica_of(&default_ring(2));
    assert!(!asks(&mut replica, stream));
    replica.handle(Input::HasReaders);
    assert!(asks(&mut replica, stream));
    replica.ms += 5_000;
    assert!(!asks(&mut replica, stream));
}

#[test]
fn a_read_lease_runs_from_the_request_and_needs_the_ring_and_the_log_that_it_names() {
    let ring = default_ring(2);
    let (mut replica, stream) = replica_of(&ring);
    let newer = edited(&ring, |_| {});
    replica.handle(Input::ReadLease { stream, lease: lease_at(950, &newer, 0) });
    assert_eq!(replica.gate().read_until, Mono::ZERO);
    replica.learn(&newer);
    assert_eq!(replica.gate().read_until, Mono(1_149_800_000), "200 ms, less the drift");

    replica.handle(Input::ReadLease { stream, lease: lease_at(1_000, &newer, 1) });
    let first = Seq(1);
    let last = Seq(1);
    replica.handle(Input::Records { stream, epoch: EPOCH, entry_epoch: EPOCH, first, last, committed: Seq(0) });
    assert_eq!(replica.gate().read_until, Mono(1_149_800_000));
    replica.handle(Input::Applied { last: at(1, 1) });
    assert_eq!(replica.gate().read_until, Mono(1_199_800_000));
}

#[test]
fn a_replica_stops_reading_before_it_gives_its_lease_back_and_ignores_one_in_flight() {
    let ring = default_ring(3);
    let (mut replica, stream) = replica_of(&ring);
    replica.handle(Input::HasReaders);
    assert!(asks(&mut replica, stream));
    replica.handle(Input::ReadLease { stream, lease: lease_at(1_000, &ring, 0) });
    let out = replica.learn(&changed(&ring, ShardChange::Handover { to: first(2) }));
    let [Output::Publish(state), Output::ReturnReadLease { .. }, Output::Unfollow { .. }, ..] = out.as_slice() else {
        panic!("{out:?}")
    };
    replica.handle(Input::ReadLease { stream, lease: lease_at(1_000, &ring, 0) });
    assert_eq!([state.read_until, replica.gate().read_until], [Mono::ZERO; 2]);
}

#[test]
fn a_read_lease_ends_with_the_primarys_own_and_names_its_log() {
    let ring = default_ring(2);
    let mut primary = primary_of(&ring);
    primary.ms += 100;
    primary.handle(Input::LogEnd(Seq(3)));
    let length = primary.gate().lease_until.since(at_ms(primary.ms));
    assert_eq!(ask(&mut primary, 1, 1), Some(ReadLease { asked_at: Mono(7), length, ring: ring.epoch, end: Seq(3) }));
    assert_eq!(ask(&mut primary, 1, 2), None, "another stream");
    primary.ms += 150;
    assert_eq!(ask(&mut primary, 1, 1), None);
}

#[test]
fn commits_wait_for_a_removed_holder_until_its_lease_expires() {
    let ring = default_ring(2);
    let mut primary = primary_of(&ring);
    assert!(ask(&mut primary, 1, 1).is_some());
    primary.handle(Input::ReplicaLost { stream: StreamId(1), from: first(1) });
    primary.learn(&changed(&ring, ShardChange::Remove(first(1))));
    primary.handle(Input::LogEnd(Seq(1)));
    primary.run_for(200);
    assert_eq!((primary.gate().committed, ask(&mut primary, 1, 1)), (Seq(0), None));
    assert_eq!(primary.core.next_deadline(at_ms(primary.ms)), Some(primary.core.read_leases_end()));
    primary.run_for(50);
    assert_eq!(primary.gate().committed, Seq(1));
}

#[test]
fn a_retired_holder_acknowledges_writes_until_it_gives_its_lease_back() {
    let ring = default_ring(3);
    let mut primary = primary_of(&ring);
    assert!(ask(&mut primary, 2, 1).is_some());
    let if_version = ring.members[&MemberId(2)].version;
    primary.learn(&after(&ring, &Command::Retire { member: MemberId(2), if_version }));
    primary.handle(Input::LogEnd(Seq(2)));
    primary.ack(first(1), 1, 2);
    primary.ack(first(2), 1, 1);
    assert_eq!(primary.gate().committed, Seq(1));
    give_back(&mut primary, 2, 1);
    assert_eq!((primary.gate().committed, primary.core.replicas().len()), (Seq(2), 1));
}

#[test]
fn a_message_of_an_older_stream_gives_no_lease_back() {
    let mut primary = primary_of(&default_ring(2));
    assert!(ask(&mut primary, 1, 1).is_some());
    primary.subscribe(first(1), 2, at(0, 0), false);
    assert!(ask(&mut primary, 1, 2).is_some());
    give_back(&mut primary, 1, 1);
    assert!(primary.core.read_leases_end() > at_ms(primary.ms));
    give_back(&mut primary, 1, 2);
    assert_eq!(primary.core.read_leases_end(), Mono::ZERO);
}

#[test]
fn a_release_waits_for_the_lease_of_every_replica_but_the_successor() {
    let ring = default_ring(3);
    let mut primary = primary_of(&ring);
    assert!(ask(&mut primary, 1, 1).is_some() && ask(&mut primary, 2, 1).is_some());
    let mut out = primary.learn(&changed(&ring, ShardChange::Handover { to: first(1) }));
    out.extend(primary.handle(Input::Barrier { end: Seq(0) }));
    assert!(!has(&out, |output| matches!(output, Output::Release { .. } | Output::CloseStream { .. })), "{out:?}");
    assert_eq!(ask(&mut primary, 2, 1), None);
    assert!(has(&give_back(&mut primary, 2, 1), |output| matches!(output, Output::Release { .. })));
}

#[test]
fn an_addition_waits_until_the_shortened_lease_covers_the_read_leases() {
    let ring = changed(&default_ring(3), ShardChange::Remove(first(2)));
    let mut primary = Member::new(first(0), HeldLog::default());
    let out = primary.learn(&ring);
    let ask_id = out.iter().find_map(|it| if let Output::AskLease { ask, .. } = it { Some(*ask) } else { None });
    primary.handle(Input::LeaseGranted { ask: ask_id.unwrap(), prev_over: false, is_long: true });
    primary.subscribe(first(1), 1, at(0, 0), false);
    primary.ack(first(1), 1, 0);
    primary.ms += 100;
    let grant_of = |replica| Input::Granted { from: first(replica), epoch: EPOCH, asked_at: at_ms(1_100) };
    primary.handle(grant_of(1));
    assert!(ask(&mut primary, 1, 1).is_some());
    primary.subscribe(first(2), 1, at(0, 0), true);
    assert_eq!(proposed(&primary.ack(first(2), 1, 0)), []);
    assert_eq!(proposed(&primary.handle(grant_of(2))), [ShardChange::Add(first(2))]);
}

#[test]
fn acks_at_the_primary_begin_once_the_read_leases_have_expired() {
    let ring = default_ring(2);
    let mut primary = primary_of(&ring);
    assert!(ask(&mut primary, 1, 1).is_some());
    primary.learn(&edited(&ring, |ring| ring.settings.acks = Acks::Primary));
    primary.run_for(200);
    assert_eq!((primary.gate().acks, ask(&mut primary, 1, 1)), (Acks::InSync, None));
    primary.run_for(50);
    assert_eq!(primary.gate().acks, Acks::Primary);
}
