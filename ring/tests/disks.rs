//! Tests of how the ring handles the disks that members announce.

use std::collections::BTreeMap;

use ringmaster_ring::*;

const SHARD: ShardId = ShardId(0);

fn at(epoch: u64, seq: u64) -> Position {
    Position { epoch: ShardEpoch(epoch), seq: Seq(seq) }
}

/// The `nth` process of a member.
fn process(member: u32, nth: u64) -> Holder {
    Holder { member: MemberId(member), boot: BootId(u64::from(member) * 100 + nth) }
}

/// A disk that holds the data of the member's first process, up to `position`.
fn claim(member: u32, position: Position, is_complete: bool) -> DiskClaim {
    let boots = vec![DiskBoot { boot: process(member, 1).boot, is_complete }];
    DiskClaim { lasts: true, is_loading: false, boots, position, written_ms: 1_800_000_000_000 }
}

fn presence(holder: Holder, disk: DiskClaim, level: FeatureLevel) -> Presence {
    let address = Address { host: "h".to_owned(), client_port: 1, peer_port: 2, http_port: 3 };
    let voter = VoterId(holder.member.0.into());
    Presence { boot: holder.boot, voter, address, feature_level: level, pod: None, disk: Some(disk) }
}

/// Members 1 and 2 with empty volumes.
fn formation(level: FeatureLevel, settings: Settings) -> Formation {
    let founder = |member| FoundingMember {
        shard: Some(SHARD),
        template: String::new(),
        placement: Placement::default(),
        presence: presence(process(member, 1), DiskClaim { lasts: true, ..DiskClaim::default() }, level),
    };
    Formation {
        cluster: ClusterUuid(1),
        generation: Generation(1),
        settings,
        members: [1, 2].map(|member| (MemberId(member), founder(member))).into(),
        shards: BTreeMap::from([(SHARD, SlotRange::split(1))]),
        next_serial: MemberId(3),
        users: BTreeMap::new(),
    }
}

fn ring() -> Ring {
    Ring::form(&formation(Feature::Storage.level(), Settings::default())).unwrap()
}

fn restarted(ring: &Ring, member: u32, disk: DiskClaim) -> Ring {
    let presence = presence(process(member, 2), disk, FeatureLevel::SUPPORTED);
    let member = MemberId(member);
    ring.apply(&Command::Announce { member, if_version: ring.members[&member].version, presence }).unwrap()
}

fn recover(ring: &Ring, member: u32, position: Position) -> Result<Ring, Rejection> {
    ring.apply(&Command::on_shard(ring, SHARD, ShardChange::Recover { on: process(member, 2), position }).unwrap())
}

#[test]
fn recovery_from_an_incomplete_disk_waits_until_every_process_is_gone_and_is_recorded() {
    let one = restarted(&ring(), 2, claim(2, at(1, 9), false));
    assert_eq!(one.recovery_outlook(SHARD), Some(RecoveryOutlook::MayLive));
    assert_eq!(recover(&one, 2, at(1, 9)), Err(Rejection::CopyMayExist { shard: SHARD, member: MemberId(1) }));
    let gone = one.apply(&Command::Gone(process(1, 1))).unwrap();
    let best = gone.eligible_disk(MemberId(2));
    assert_eq!(gone.recovery_outlook(SHARD), Some(RecoveryOutlook::AwaitsDisks { members: vec![MemberId(1)], best }));
    let both = restarted(&gone, 1, claim(1, at(1, 7), false));
    assert_eq!(both.recovery_outlook(SHARD), best.map(RecoveryOutlook::Recovers));
    let after = recover(&both, 2, at(1, 9)).unwrap();
    let shard = &after.shards[&SHARD];
    assert_eq!((after.check(), shard.losses, shard.primary), (Ok(()), 0, process(2, 2)));
    let expected = serde_json::json!({
        "recovery": {
            "epoch": 2, "member": 2, "boot": "00000000000000ca", "position": {"epoch": 1, "seq": 9},
            "writtenMs": 1_800_000_000_000_u64, "isComplete": false,
        },
        "tailsLost": 1,
        "emptySince": 0,
    });
    assert_eq!(serde_json::to_value(shard.disks).unwrap(), expected);
    assert_eq!(after.eligible_disks(SHARD).count(), 0);
}

#[test]
fn with_acks_at_the_primary_no_disk_of_a_replica_is_complete() {
    let settings = Settings { acks: Acks::Primary, ..Settings::default() };
    let ring = Ring::form(&formation(Feature::Storage.level(), settings)).unwrap();
    let ring = restarted(&restarted(&ring, 1, claim(1, at(1, 9), true)), 2, claim(2, at(1, 9), true));
    let complete: Vec<bool> = ring.eligible_disks(SHARD).map(|disk| disk.is_complete).collect();
    assert_eq!(complete, [true, false]);
}

#[test]
fn a_shard_does_not_wait_for_an_ephemeral_or_empty_disk() {
    let mut formation = formation(Feature::Storage.level(), Settings::default());
    formation.members.get_mut(&MemberId(1)).unwrap().presence.disk = Some(DiskClaim::default());
    let ring = Ring::form(&formation).unwrap().apply(&Command::Gone(process(1, 1))).unwrap();
    let ring = restarted(&ring, 2, DiskClaim { lasts: true, ..DiskClaim::default() });
    assert_eq!(ring.recovery_outlook(SHARD), Some(RecoveryOutlook::Lost));
    assert_eq!(ring.apply(&Command::Gone(process(2, 2))).unwrap().recovery_outlook(SHARD), Some(RecoveryOutlook::Lost));
}

#[test]
fn the_ring_ignores_disks_below_their_feature_level() {
    let settings = Settings { disk_wait_s: Some(5), ..Settings::default() };
    let ring = Ring::form(&formation(FeatureLevel(7), settings)).unwrap();
    let after = restarted(&ring, 2, claim(2, at(1, 9), true));
    assert_eq!(after.shards, ring.shards);
    assert!(!serde_json::to_string(&after).unwrap().contains("disk"));
}

#[test]
fn no_empty_ring_is_formed_over_data() {
    let mut formation = formation(Feature::Storage.level(), Settings::default());
    formation.members.get_mut(&MemberId(2)).unwrap().presence.disk = Some(claim(2, at(4, 9), false));
    assert!(matches!(Ring::form(&formation), Err(Rejection::BadFormation { .. })));
}

#[test]
fn the_next_generation_takes_a_disk_that_was_in_sync_and_no_other() {
    let succession = |former: Ring, is_former_outdated| {
        let presence = presence(process(2, 3), claim(2, at(1, 9), true), FeatureLevel::SUPPORTED);
        let survivor = Survivor { former_boot: process(2, 2).boot, presence, position: at(1, 9) };
        Succession {
            generation: Generation(2),
            former,
            is_former_outdated,
            survivors: BTreeMap::from([(MemberId(2), survivor)]),
            takes_stale: false,
            template: String::new(),
            next_serial: MemberId(3),
        }
    };
    let next = Ring::succeed(&succession(ring(), false)).unwrap();
    let shard = &next.shards[&SHARD];
    assert_eq!((next.check(), shard.primary, shard.losses, shard.disks.tails_lost), (Ok(()), process(2, 3), 0, 0));
    assert_eq!(shard.disks.recovery.map(|from| (from.epoch, from.is_complete)), Some((shard.epoch, true)));

    let removed = ring().apply(&Command::on_shard(&ring(), SHARD, ShardChange::Remove(process(2, 1))).unwrap());
    for stale in [succession(removed.unwrap(), false), succession(ring(), true)] {
        assert_eq!(stale.surviving_data(SHARD), SurvivingData::Stale(MemberId(2)));
    }
}

#[test]
fn an_unknown_storage_cause_is_parsed_as_an_io_error() {
    let status = serde_json::json!({"state": "Stopped", "problem": {"cause": "Molten", "message": "m"}});
    let status: StorageStatus = serde_json::from_value(status).unwrap();
    assert_eq!(status.problem.map(|problem| problem.cause), Some(StorageCause::IoError));
}
