//! Tests of a terminating member, one behaviour per test.

use std::sync::Arc;

use crate::common::member::{Member, at, primary, proposed};
use crate::common::{SHARD, after, changed, first, presence};
use ringmaster_replica::*;
use ringmaster_ring::*;

/// A terminating primary in a shard of `members`, all in sync.
fn leaving(members: u32) -> (Member, Arc<Ring>) {
    let (mut member, ring) = primary(members);
    for replica in 1..members {
        member.subscribe(first(replica), 1, at(0, 0), false);
    }
    member.handle(Input::Leave);
    let ring = after(&ring, &Command::Leave(first(0)));
    member.learn(&ring);
    (member, ring)
}

/// The handovers that `member` proposes within `ms`, while `replicas` stay caught up.
fn handovers(member: &mut Member, replicas: &[u32], ms: u64) -> Vec<ShardChange> {
    let mut all = Vec::new();
    for _ in 0..ms / 50 {
        all.extend(proposed(&member.run_for(50)));
        for replica in replicas {
            member.ack(first(*replica), 1, 0);
        }
    }
    all.retain(|change| matches!(change, ShardChange::Handover { .. }));
    all.dedup();
    all
}

fn to(member: u32) -> Vec<ShardChange> {
    vec![ShardChange::Handover { to: first(member) }]
}

/// A spare for `replaced` that is announced and in sync.
fn with_spare(member: &mut Member, ring: &Arc<Ring>, replaced: u32) -> Arc<Ring> {
    let spare = first(ring.next_serial.0);
    let reserve = ReserveMember {
        if_next_serial: spare.member,
        shard: Some(SHARD),
        template: String::new(),
        replaces: Some(MemberId(replaced)),
        reason: Some(ReplaceReason::Terminating),
    };
    let ring = after(ring, &Command::ReserveMember(reserve));
    let announce = Command::Announce { member: spare.member, if_version: Version(1), presence: presence(spare) };
    let ring = after(&ring, &announce);
    member.learn(&ring);
    member.subscribe(spare, 1, at(0, 0), true);
    let ring = changed(&ring, ShardChange::Add(spare));
    member.learn(&ring);
    ring
}

#[test]
fn without_an_operator_a_primary_hands_over_within_the_shortest_grace_period() {
    let (mut member, ring) = leaving(2);
    assert_eq!(handovers(&mut member, &[1], 2_500), [], "the operator gets time to act first");
    assert_eq!(handovers(&mut member, &[1], 1_000), to(1));
    member.learn(&changed(&ring, ShardChange::Handover { to: first(1) }));
    assert_eq!(handovers(&mut member, &[1], 5_000), [], "it serves no more");
}

#[test]
fn a_primary_that_is_not_terminating_does_not_hand_over() {
    let (mut member, ring) = primary(2);
    member.subscribe(first(1), 1, at(0, 0), false);
    // The operator marks a member as leaving to move its vote.
    member.learn(&after(&ring, &Command::Leave(first(0))));
    assert_eq!(handovers(&mut member, &[1], 10_000), []);
}

#[test]
fn a_replica_that_leaves_too_or_has_gone_or_is_not_in_sync_does_not_take_over() {
    let (mut member, ring) = leaving(2);
    member.learn(&after(&ring, &Command::Leave(first(1))));
    assert_eq!(handovers(&mut member, &[1], 10_000), []);

    let (mut member, _) = leaving(2);
    member.handle(Input::ReplicaLost { stream: StreamId(1), from: first(1) });
    assert_eq!(handovers(&mut member, &[], 10_000), []);

    let (mut member, ring) = leaving(2);
    let ring = changed(&ring, ShardChange::Remove(first(1)));
    member.learn(&ring);
    assert_eq!(handovers(&mut member, &[1], 10_000), []);
    member.learn(&changed(&ring, ShardChange::Add(first(1))));
    assert_eq!(handovers(&mut member, &[1], 50), to(1), "as soon as it is");
}

#[test]
fn a_replica_that_differs_does_not_take_over() {
    for (members, replicas, expected) in [(2, &[1][..], Vec::new()), (3, &[1, 2], to(2))] {
        let (mut member, ring) = leaving(members);
        let mut ring = Ring { epoch: ring.epoch.next(), ..Ring::clone(&ring) };
        ring.members.get_mut(&MemberId(1)).unwrap().check.differs = true;
        member.learn(&Arc::new(ring));
        assert_eq!(handovers(&mut member, replicas, 10_000), expected);
    }
}

#[test]
fn a_replica_that_stays_takes_over_rather_than_one_that_is_being_replaced() {
    let (mut member, ring) = leaving(3);
    with_spare(&mut member, &ring, 1);
    assert_eq!(handovers(&mut member, &[1, 2, 3], 4_000), to(2));
}

#[test]
fn a_spare_takes_over_only_after_the_discovery_delay() {
    for (tls, too_early_ms) in [(TlsUse::Off, 19_000), (TlsUse::Optional, 44_000)] {
        let (mut member, mut ring) = leaving(1);
        Arc::make_mut(&mut ring).settings.tls = tls;
        assert_eq!(handovers(&mut member, &[], 5_000), []);
        with_spare(&mut member, &ring, 0);
        assert_eq!(handovers(&mut member, &[1], too_early_ms), []);
        assert_eq!(handovers(&mut member, &[1], 2_000), to(1));
    }
}

#[test]
fn a_new_replica_takes_over_within_half_a_minute_also_with_tls() {
    let (mut member, mut ring) = primary(1);
    Arc::make_mut(&mut ring).settings.tls = TlsUse::Optional;
    let ring = with_spare(&mut member, &ring, 0);
    assert_eq!(handovers(&mut member, &[1], 1_000), []);
    member.handle(Input::Leave);
    member.learn(&after(&ring, &Command::Leave(first(0))));
    assert_eq!(handovers(&mut member, &[1], 24_000), []);
    assert_eq!(handovers(&mut member, &[1], 2_000), to(1));
}

/// Both members of a shard are deleted. The replica's spare joins first, and stops being a spare once that replica is
/// retired.
#[test]
fn retiring_the_replaced_member_does_not_shorten_the_discovery_delay() {
    let (mut member, ring) = leaving(2);
    let ring = after(&ring, &Command::Leave(first(1)));
    member.learn(&ring);
    let ring = with_spare(&mut member, &ring, 1);
    assert_eq!(handovers(&mut member, &[1, 2], 5_000), []);
    let if_version = ring.members[&MemberId(1)].version;
    member.learn(&after(&ring, &Command::Retire { member: MemberId(1), if_version }));
    assert_eq!(handovers(&mut member, &[2], 14_000), [], "clients have not discovered it yet");
    assert_eq!(handovers(&mut member, &[2], 2_000), to(2), "20 s after it joined, whatever else changed");
}
