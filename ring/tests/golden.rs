//! Checks that the JSON of feature level 1 stays readable forever. Members keep the image that they were created with,
//! so a newer operator reads the rings, statuses and rejections of older members, and sends them commands. A new field
//! therefore needs a default (`#[serde(default)]`), and no field or variant may be renamed.
//!
//! `WRITE_GOLDEN=1 cargo test -p ringmaster-ring --test integration golden::` regenerates the files. Do that only for a
//! release that is not in use yet.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;

use ringmaster_ring::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

fn presence(member: u64) -> Presence {
    let address = Address { host: format!("10.0.0.{member}"), client_port: 6379, peer_port: 7379, http_port: 8379 };
    Presence {
        boot: BootId(member + 100),
        voter: VoterId(member + 200),
        address,
        feature_level: FeatureLevel(1),
        pod: None,
        disk: None,
    }
}

fn holder(member: u32) -> Holder {
    Holder { member: MemberId(member), boot: BootId(u64::from(member) + 100) }
}

fn formation() -> Formation {
    let founder = |member: u32| FoundingMember {
        shard: Some(ShardId(0)),
        template: "t1".into(),
        placement: Placement { zone: "zone-1".into(), node: "node1".into() },
        presence: presence(member.into()),
    };
    Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings { copies: 2, lease_ms: 400, ..Settings::default() },
        next_serial: MemberId(3),
        users: BTreeMap::new(),
        members: [1, 2].map(|member| (MemberId(member), founder(member))).into(),
        shards: BTreeMap::from([(ShardId(0), SlotRange::split(1))]),
    }
}

fn reservation() -> ReserveMember {
    ReserveMember {
        if_next_serial: MemberId(3),
        shard: Some(ShardId(0)),
        template: "t2".into(),
        replaces: Some(MemberId(1)),
        reason: Some(ReplaceReason::NodeCordoned),
    }
}

/// A ring in mid-replacement: the spare is in sync, and a handover to it is in progress.
fn ring() -> Ring {
    let mut ring = Ring::form(&formation()).unwrap();
    ring = ring.apply(&Command::ReserveMember(reservation())).unwrap();
    ring = ring.apply(&announcement()).unwrap();
    for change in [ShardChange::Add(holder(3)), ShardChange::Handover { to: holder(3) }] {
        ring = ring.apply(&Command::on_shard(&ring, ShardId(0), change).unwrap()).unwrap();
    }
    ring
}

fn announcement() -> Command {
    Command::Announce { member: MemberId(3), if_version: Version(1), presence: presence(3) }
}

fn status() -> MemberStatus {
    MemberStatus {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        member: MemberId(1),
        shard: Some(ShardId(0)),
        presence: presence(1),
        ring_epoch: Some(RingEpoch(5)),
        ring_epoch_of_data: None,
        has_flushes: false,
        ring_leader: Some(MemberId(2)),
        role: Role::Primary,
        serves: true,
        in_sync: true,
        position: Position { epoch: ShardEpoch(2), seq: Seq(99) },
        lag_records: 0,
        sync: Some(SyncProgress { bytes_done: 1, bytes_total: 2, bytes_per_second: 3 }),
        copies: Vec::new(),
        keys: 5,
        used_bytes: 6,
        clients: 7,
        last_client_use_ms: Some(8),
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

fn commands() -> Vec<Command> {
    let ring = ring();
    let on_shard = |change| Command::on_shard(&ring, ShardId(0), change).unwrap();
    vec![
        Command::Form(Box::new(formation())),
        Command::ReserveMember(reservation()),
        Command::Place { member: MemberId(1), placement: Placement { zone: "z".into(), node: "n".into() } },
        announcement(),
        Command::Leave(holder(1)),
        Command::Stay(holder(1)),
        Command::Gone(holder(1)),
        on_shard(ShardChange::Add(holder(3))),
        on_shard(ShardChange::Remove(holder(3))),
        on_shard(ShardChange::Handover { to: holder(3) }),
        on_shard(ShardChange::Failover { to: holder(3), drop_former: true }),
        on_shard(ShardChange::HandoverDone { start: Position { epoch: ShardEpoch(2), seq: Seq(99) } }),
        on_shard(ShardChange::StartEmpty { on: holder(3) }),
        on_shard(ShardChange::Recover { on: holder(3), position: Position { epoch: ShardEpoch(2), seq: Seq(99) } }),
        Command::Retire { member: MemberId(1), if_version: Version(1) },
        Command::Forget { member: MemberId(1), if_version: Version(1) },
        Command::Configure { if_version: Version(1), settings: Settings { lease_ms: 400, ..Settings::default() } },
        Command::RaiseFeatureLevel { to: FeatureLevel(1) },
    ]
}

/// Asserts that the golden file parses to `sample`.
fn assert_parses_to<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, sample: &T) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        std::fs::write(&path, serde_json::to_string_pretty(sample).unwrap() + "\n").unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    match serde_json::from_str::<T>(&golden) {
        Ok(read) => assert_eq!(&read, sample, "{name} means something else now"),
        Err(error) => panic!("{name}: what feature level 1 wrote cannot be read any more: {error}"),
    }
}

#[test]
fn the_ring_of_a_member_of_0_1_is_read() {
    assert_parses_to("ring-0.1.json", &ring());
}

#[test]
fn the_status_of_a_member_of_0_1_is_read() {
    assert_parses_to("status-0.1.json", &status());
}

#[test]
fn the_commands_of_an_operator_of_0_1_are_read() {
    assert_parses_to("commands-0.1.json", &commands());
}

#[test]
fn a_rejection_from_0_1_is_read() {
    let refusal = ring().apply(&Command::ReserveMember(reservation())).unwrap_err();
    assert_parses_to("refusal-0.1.json", &ProposalFailure { message: "why".into(), rejection: Some(refusal) });
}
