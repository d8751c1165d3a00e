//! Tests of which shards have their leases renewed by replicas, and when `LONG_LEASE` must expire before a shard
//! resumes.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::*;

const SHARD: ShardId = ShardId(0);
const OTHER: ShardId = ShardId(1);
const LEVEL: FeatureLevel = Feature::ReplicaLeases.level();
const ONE_LEASE: Duration = Duration::from_millis(250);

fn first(member: u32) -> Holder {
    Holder { member: MemberId(member), boot: BootId(1) }
}

/// Every process of a member has the same volume, and so the same voter.
fn presence(member: u32, boot: u64, pod: &str) -> Presence {
    let address = Address { host: format!("10.0.0.{member}"), client_port: 1, peer_port: 2, http_port: 3 };
    let voter = VoterId(member.into());
    let pod = Some(format!("{pod}-{member}"));
    Presence { boot: BootId(boot), voter, address, feature_level: LEVEL, pod, disk: None }
}

/// Two shards, whose members are numbered from 0 and from 10.
fn ring(copies: u16) -> Ring {
    let founder = |member: u32| FoundingMember {
        shard: Some(if member < 10 { SHARD } else { OTHER }),
        template: String::new(),
        placement: Placement::default(),
        presence: presence(member, 1, "old"),
    };
    let members = (0..u32::from(copies)).flat_map(|copy| [copy, copy + 10]);
    let formation = Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings { copies, ..Settings::default() },
        members: members.map(|member| (MemberId(member), founder(member))).collect(),
        shards: [SHARD, OTHER].into_iter().zip(SlotRange::split(2).into_iter().map(|range| vec![range])).collect(),
        next_serial: MemberId(20),
        users: BTreeMap::new(),
    };
    Ring::form(&formation).unwrap()
}

fn older_ring() -> Ring {
    Ring { feature_level: FeatureLevel(LEVEL.0 - 1), ..ring(2) }
}

fn changed(ring: &Ring, change: ShardChange) -> Ring {
    ring.apply(&Command::on_shard(ring, SHARD, change).unwrap()).unwrap()
}

fn announced(ring: &Ring, member: u32, boot: u64, pod: &str) -> Ring {
    let presence = presence(member, boot, pod);
    let member = MemberId(member);
    ring.apply(&Command::Announce { member, if_version: ring.members[&member].version, presence }).unwrap()
}

fn withdrawn(ring: &Ring) -> Option<Holder> {
    ring.shards[&SHARD].withdrawn_copy()
}

/// Each survivor is given as its member number, its boot ID in the former ring, and its pod.
fn succession(former: Ring, survivors: &[(u32, u64, &str)]) -> Succession {
    let position = Position { epoch: ShardEpoch(1), seq: Seq(1) };
    let survivors = survivors.iter().map(|&(member, boot, pod)| {
        (MemberId(member), Survivor { former_boot: BootId(boot), presence: presence(member, 9, pod), position })
    });
    Succession {
        generation: Generation(2),
        former,
        is_former_outdated: false,
        survivors: survivors.collect(),
        takes_stale: true,
        template: String::new(),
        next_serial: MemberId(20),
    }
}

#[test]
fn only_a_settled_shard_with_a_replica_is_self_sufficient() {
    let pair = ring(2);
    assert!(pair.is_self_sufficient(&pair.shards[&SHARD]));
    for (why, ring) in [
        ("one copy", ring(1)),
        ("an older level", older_ring()),
        ("no replica", changed(&pair, ShardChange::Remove(first(1)))),
        ("a handover", changed(&pair, ShardChange::Handover { to: first(1) })),
        ("a gone copy", pair.apply(&Command::Gone(first(1))).unwrap()),
        ("a withdrawn copy", pair.apply(&Command::EndGrants(first(1))).unwrap()),
    ] {
        assert!(!ring.is_self_sufficient(&ring.shards[&SHARD]), "{why}");
    }
}

#[test]
fn a_withdrawal_counts_while_that_process_is_in_sync() {
    let after = ring(2).apply(&Command::EndGrants(first(1))).unwrap();
    assert_eq!(withdrawn(&after), Some(first(1)));
    assert_eq!(after.shards[&SHARD].version, ring(2).shards[&SHARD].version, "pending proposals stay valid");
    assert_eq!(withdrawn(&after.apply(&Command::Stay(first(1))).unwrap()), Some(first(1)));
    assert_eq!(withdrawn(&changed(&after, ShardChange::Remove(first(1)))), None);
}

#[test]
fn only_the_process_itself_can_withdraw() {
    let other_boot = Command::EndGrants(Holder { boot: BootId(2), ..first(1) });
    for command in [Command::Leave(first(1)), Command::Gone(first(1)), other_boot, Command::EndGrants(first(7))] {
        assert_eq!(ring(2).apply(&command).unwrap().shards[&SHARD].leases, ShardLeases::default(), "{command:?}");
    }
}

#[test]
fn only_a_new_process_in_the_same_pod_proves_a_death() {
    assert_eq!(withdrawn(&announced(&ring(2), 1, 2, "old")), Some(first(1)));
    assert_eq!(withdrawn(&announced(&ring(2), 1, 1, "old")), None);
    let moved = announced(&ring(2), 1, 2, "new");
    assert_eq!(withdrawn(&moved), None);
    assert_eq!(withdrawn(&announced(&moved, 1, 3, "new")), None);
}

#[test]
fn a_ring_of_an_older_level_records_nothing() {
    assert_eq!(older_ring().apply(&Command::EndGrants(first(1))), Err(Rejection::FeatureUnsupported { level: LEVEL }));
    assert!(!serde_json::to_string(&announced(&older_ring(), 1, 2, "old")).unwrap().contains("leases"));
}

#[test]
fn long_leases_are_remembered_after_a_reduction_to_one_copy() {
    let single = ring(1);
    let pair = ring(2);
    assert!(!single.may_have_long_lease(&single.shards[&SHARD]));
    let reduced =
        pair.apply(&Command::Configure { if_version: pair.settings_version, settings: single.settings }).unwrap();
    let stored: Ring = serde_json::from_str(&serde_json::to_string(&reduced).unwrap()).unwrap();
    assert!(!stored.has_replica_leases() && stored.may_have_long_lease(&stored.shards[&SHARD]));
}

#[test]
fn a_new_generation_waits_out_the_long_lease_if_two_processes_of_a_resuming_shard_may_run() {
    let moving = Command::MoveSlots { slots: SlotRange::split(4)[0], from: SHARD, to: OTHER };
    for (why, former, survivors, wait) in [
        ("one of two survives", ring(2), &[(1, 1, "old")][..], ONE_LEASE),
        ("one of two restarted in its pod", ring(2), &[(1, 2, "old")], ONE_LEASE),
        ("one of two restarted elsewhere", ring(2), &[(1, 2, "new")], LONG_LEASE),
        ("the same at an older level", older_ring(), &[(1, 2, "new")], ONE_LEASE),
        ("two of three survive", ring(3), &[(0, 1, "old"), (1, 1, "old")], ONE_LEASE),
        ("one of three may have missed its removal", ring(3), &[(1, 1, "old")], LONG_LEASE),
        ("a replaced process may run", announced(&ring(3), 0, 2, "new"), &[(0, 2, "new"), (1, 1, "old")], LONG_LEASE),
        ("a lost shard may have taken slots", ring(2).apply(&moving).unwrap(), &[(1, 1, "old")], LONG_LEASE),
    ] {
        assert_eq!(succession(former, survivors).lease_wait(), wait, "{why}");
    }
    let outdated = Succession { is_former_outdated: true, ..succession(ring(2), &[(1, 1, "old")]) };
    assert_eq!(outdated.lease_wait(), LONG_LEASE);
}

#[test]
fn a_lost_shard_leaves_the_wait_to_the_next_leader() {
    for (pod, skips_wait) in [("old", true), ("new", false)] {
        let succession = Succession { takes_stale: false, ..succession(ring(2), &[(1, 2, pod)]) };
        assert_eq!(succession.lease_wait(), ONE_LEASE);
        assert_eq!(withdrawn(&Ring::succeed(&succession).unwrap()).is_some(), skips_wait, "{pod}");
    }
}
