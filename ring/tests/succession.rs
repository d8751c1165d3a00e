//! Tests of forming a new ring from the survivors of permanent quorum loss.

use std::collections::BTreeMap;

use ringmaster_ring::*;

const FIRST: ShardId = ShardId(0);
const SECOND: ShardId = ShardId(1);

fn presence(member: u32, boot: u64) -> Presence {
    let address = Address { host: format!("10.0.0.{member}"), client_port: 6379, peer_port: 7379, http_port: 8379 };
    serde_json::from_value(serde_json::json!({
        "boot": BootId(boot), "voter": VoterId(boot), "address": address, "featureLevel": FeatureLevel(2),
    }))
    .unwrap()
}

fn at(epoch: u64, seq: u64) -> Position {
    Position { epoch: ShardEpoch(epoch), seq: Seq(seq) }
}

/// Members 1 to 3 form the first shard, and 4 to 6 the second. Each member's boot ID equals its member number.
fn former() -> Ring {
    let members = (1..=6).map(|member| {
        let shard = if member <= 3 { FIRST } else { SECOND };
        let founding = FoundingMember {
            shard: Some(shard),
            template: "t1".into(),
            placement: Placement::default(),
            presence: presence(member, member.into()),
        };
        (MemberId(member), founding)
    });
    let shards = SlotRange::split(2).into_iter().map(|range| vec![range]);
    let ring = Ring::form(&Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings { copies: 3, ..Settings::default() },
        members: members.collect(),
        shards: [FIRST, SECOND].into_iter().zip(shards).collect(),
        next_serial: MemberId(7),
        users: BTreeMap::new(),
    });
    ring.unwrap()
}

fn change(ring: &Ring, shard: ShardId, change: ShardChange) -> Ring {
    ring.apply(&Command::on_shard(ring, shard, change).unwrap()).unwrap()
}

/// Each survivor is given as its member number, its boot ID in the former ring, and its log position. Its new boot ID
/// is its member number plus 100.
fn succession(former: Ring, survivors: &[(u32, u64, Position)]) -> Succession {
    let survivors = survivors.iter().map(|(member, former_boot, position)| {
        let presence = presence(*member, u64::from(*member) + 100);
        (MemberId(*member), Survivor { former_boot: BootId(*former_boot), presence, position: *position })
    });
    Succession {
        generation: Generation(2),
        survivors: survivors.collect(),
        former,
        is_former_outdated: false,
        takes_stale: false,
        template: "t2".into(),
        next_serial: MemberId(9),
    }
}

fn holder(member: u32) -> Holder {
    Holder { member: MemberId(member), boot: BootId(u64::from(member) + 100) }
}

#[test]
fn each_shard_continues_with_its_in_sync_copies_and_the_most_advanced_serves() {
    let former = change(&former(), SECOND, ShardChange::Remove(Holder { member: MemberId(5), boot: BootId(5) }));
    let succession =
        succession(former.clone(), &[(2, 2, at(1, 7)), (3, 3, at(1, 9)), (4, 4, at(1, 5)), (5, 5, at(1, 6))]);
    let ring = Ring::succeed(&succession).unwrap();
    assert_eq!(ring.check(), Ok(()));
    let first = &ring.shards[&FIRST];
    let second = &ring.shards[&SECOND];
    assert_eq!(first.primary, holder(3));
    assert_eq!(first.in_sync, BTreeMap::from([2, 3].map(|id| (holder(id).member, holder(id).boot))));
    // Member 5 is ahead, but it was out of sync, so it may lack acknowledged writes.
    assert_eq!((second.primary, second.in_sync.len()), (holder(4), 1));
    for (id, shard) in &ring.shards {
        assert!(shard.epoch > former.shards[id].epoch && shard.version > former.shards[id].version);
        assert_eq!((&shard.slots, shard.losses), (&former.shards[id].slots, 0));
    }
    assert_eq!((ring.generation, &ring.settings), (Generation(2), &former.settings));
    assert_eq!((ring.members.len(), ring.next_serial, ring.voters.len()), (4, MemberId(9), 0));
    assert!(ring.epoch > former.epoch, "whoever tells the ring of before is not taken for the newest");
}

#[test]
fn a_half_done_slot_move_is_not_carried_into_the_next_generation() {
    let mut former = former();
    let slots = former.shards[&FIRST].slots[0];
    former.moves = vec![SlotMove { slots, from: FIRST, to: SECOND, begun: RingEpoch(1) }];
    let ring = Ring::succeed(&succession(former, &[(1, 1, at(1, 9)), (4, 4, at(1, 1))])).unwrap();
    assert_eq!((ring.moves, &ring.shards[&FIRST].slots), (Vec::new(), &vec![slots]));
}

/// A replica may hold records that a lost primary wrote under a ring that the replica never received.
#[test]
fn the_ring_begins_above_epochs_that_records_of_survivors_may_name() {
    let succeed = |level: u32| {
        let mut succession = succession(former(), &[(1, 1, at(1, 9)), (4, 4, at(1, 1))]);
        for survivor in succession.survivors.values_mut() {
            survivor.presence.feature_level = FeatureLevel(level);
        }
        Ring::succeed(&succession).unwrap().epoch.0 - succession.former.epoch.0
    };
    assert!(succeed(Feature::SlotMoves.level().0) > 100_000);
    assert_eq!(succeed(3), 1, "members of before make the same ring of it");
}

#[test]
fn an_epoch_is_above_any_that_a_survivor_has_seen() {
    let ring = Ring::succeed(&succession(former(), &[(1, 1, at(1, 9)), (2, 99, at(50, 3)), (4, 4, at(1, 1))])).unwrap();
    assert_eq!(ring.shards[&FIRST].primary, holder(1));
    assert!(ring.shards[&FIRST].epoch > ShardEpoch(50));
}

#[test]
fn an_out_of_sync_copy_is_used_only_on_request_and_counts_as_a_loss() {
    // Members 4 and 6 have restarted since the former ring recorded their boot IDs.
    let mut succession = succession(former(), &[(1, 1, at(1, 9)), (4, 77, at(1, 3)), (6, 78, at(1, 4))]);
    assert_eq!(succession.surviving_data(SECOND), SurvivingData::Stale(MemberId(6)));
    let without = Ring::succeed(&succession).unwrap();
    assert!(without.is_superseded(without.shards[&SECOND].primary), "it is lost");
    succession.takes_stale = true;
    let ring = Ring::succeed(&succession).unwrap();
    let shard = &ring.shards[&SECOND];
    assert_eq!((shard.primary, shard.in_sync.len(), shard.losses), (holder(6), 1, 1));
    assert_eq!(ring.shards[&FIRST].losses, 0);
    assert_eq!(ring.check(), Ok(()));
}

#[test]
fn no_copy_counts_as_in_sync_if_the_lost_members_knew_a_newer_ring() {
    let mut succession = succession(former(), &[(1, 1, at(1, 9)), (2, 2, at(1, 8)), (4, 4, at(1, 3))]);
    succession.is_former_outdated = true;
    assert_eq!(succession.surviving_data(FIRST), SurvivingData::Stale(MemberId(1)));
    succession.takes_stale = true;
    let ring = Ring::succeed(&succession).unwrap();
    let shard = &ring.shards[&FIRST];
    assert_eq!((shard.primary, shard.in_sync.len(), shard.losses), (holder(1), 1, 1));
    assert_eq!(ring.check(), Ok(()));
}

#[test]
fn a_shard_without_surviving_data_starts_empty_on_a_new_member() {
    let succession = succession(former(), &[(1, 1, at(1, 9)), (5, 50, Position::default())]);
    assert_eq!(succession.surviving_data(SECOND), SurvivingData::Nothing);
    let ring = Ring::succeed(&succession).unwrap();
    assert_eq!(ring.check(), Ok(()));
    let lost = ring.shards[&SECOND].primary;
    assert_eq!((lost.member, ring.next_serial), (MemberId(9), MemberId(10)));
    assert_eq!(ring.members[&lost.member].template, "t2");
    assert!(ring.is_superseded(lost));
    let announce = Command::Announce { member: lost.member, if_version: Version(1), presence: presence(9, 109) };
    let ring = ring.apply(&announce).unwrap();
    let ring = change(&ring, SECOND, ShardChange::StartEmpty { on: holder(9) });
    assert_eq!((ring.shards[&SECOND].losses, ring.shards[&FIRST].losses), (1, 0));
    assert!(ring.is_ready(holder(9)) && ring.is_ready(holder(1)));
}

#[test]
fn a_succession_needs_known_survivors_and_a_later_generation() {
    let refused = |succession: &Succession| matches!(Ring::succeed(succession), Err(Rejection::BadFormation { .. }));
    let good = succession(former(), &[(1, 1, at(1, 9))]);
    assert!(!refused(&good));
    assert!(refused(&Succession { generation: Generation(1), ..good.clone() }));
    assert!(refused(&Succession { survivors: BTreeMap::new(), ..good.clone() }));
    assert!(refused(&succession(former(), &[(8, 8, at(1, 9))])), "a stranger");
    let ring = Ring::succeed(&good).unwrap();
    assert_eq!(ring.apply(&Command::Succeed(Box::new(good))), Err(Rejection::AlreadyFormed));
}
