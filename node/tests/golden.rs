//! Tests that peer messages and Raft log entries stay readable, back to feature level 1. Adjacent versions run side by
//! side in every upgrade, and a voter starts with the log that its predecessor wrote. See `wire` for what may change.
//!
//! `WRITE_GOLDEN=1 cargo test -p ringmaster-node --test integration golden::` rewrites the files. That is only allowed
//! for a release that nobody runs yet.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Vote};
use ringmaster_node::consensus::{AppendRequest, Proposal};
use ringmaster_node::peer::{
    FlushSlots, LeaseRequest, ProbeReport, ProposalOutcome, RaftRequest, RaftResponse, Request, Response, RingDelta,
    RingUpdate, VoterRequest,
};
use ringmaster_node::wire;
use ringmaster_replica::Suspicion;
use ringmaster_ring::Database;
use ringmaster_ring::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

const HOLDER: Holder = Holder { member: MemberId(1), boot: BootId(101) };

fn presence() -> Presence {
    let address = Address { host: "10.0.0.1".into(), client_port: 6379, peer_port: 7379, http_port: 8379 };
    Presence {
        boot: HOLDER.boot,
        voter: VoterId(u64::MAX),
        address,
        feature_level: FeatureLevel(1),
        pod: None,
        disk: None,
    }
}

fn formation() -> Formation {
    let founder = FoundingMember {
        shard: Some(ShardId(0)),
        template: "t1".into(),
        placement: Placement { zone: "zone-1".into(), node: "node1".into() },
        presence: presence(),
    };
    Formation {
        cluster: ClusterUuid(u128::MAX),
        generation: Generation(1),
        settings: Settings { copies: 1, lease_ms: 400, ..Settings::default() },
        next_serial: MemberId(2),
        users: BTreeMap::new(),
        members: BTreeMap::from([(HOLDER.member, founder)]),
        shards: BTreeMap::from([(ShardId(0), SlotRange::split(1))]),
    }
}

fn ring_update() -> RingUpdate {
    RingUpdate { ring: Arc::new(Ring::form(&formation()).unwrap()), leader: Some(HOLDER.member) }
}

fn requests() -> Vec<Request> {
    vec![
        Request::Update(ring_update()),
        Request::Pull { known: Some((Generation(1), RingEpoch(5))) },
        Request::Propose(Command::Leave(HOLDER)),
        Request::AskLease(LeaseRequest { shard: ShardId(0), epoch: ShardEpoch(2), holder: HOLDER }),
        Request::Identify,
        Request::Probe,
        Request::ProbeFor { member: MemberId(2) },
        Request::Disband,
    ]
}

fn responses() -> Vec<Response> {
    let position = Position { epoch: ShardEpoch(2), seq: Seq(99) };
    vec![
        Response::Done,
        Response::Update(Some(ring_update())),
        Response::Update(None),
        Response::Proposed(ProposalOutcome::Applied(RingEpoch(6))),
        Response::Proposed(ProposalOutcome::Rejected(Rejection::NotFormed)),
        Response::Proposed(ProposalOutcome::Unknown),
        Response::Lease { granted: true, prev_over: false },
        Response::Identified(presence()),
        Response::Probed(ProbeReport::Alive { boot: HOLDER.boot, shard_epoch: ShardEpoch(2), position, stale: None }),
        Response::Probed(ProbeReport::Refused),
        Response::Probed(ProbeReport::Silent),
        Response::NotLeader,
    ]
}

/// The Raft log on disk stores entries in the same encoding.
fn voter_requests() -> Vec<VoterRequest> {
    let log_id = |index| LogId::new(CommittedLeaderId::new(3, 7), index);
    let entry = |index, payload| Entry { log_id: log_id(index), payload };
    let proposal = Proposal { command: Command::Form(Box::new(formation())), if_term: Some(3), proposed_ms: None };
    let append = AppendRequest {
        vote: Vote::new_committed(3, 7),
        prev_log_id: Some(log_id(1)),
        entries: vec![entry(2, EntryPayload::Blank), entry(3, EntryPayload::Normal(proposal))],
        leader_commit: Some(log_id(2)),
    };
    let confirm = RaftRequest::Confirm { leader: VoterId(7), term: 3 };
    [RaftRequest::Append(append), confirm].map(|request| VoterRequest { voter: VoterId(8), request }).into()
}

/// Asserts that the golden file decodes to `sample`.
fn assert_decodes<T: Serialize + DeserializeOwned + Debug>(name: &str, sample: &T) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        std::fs::write(&path, wire::encode(sample).unwrap()).unwrap();
    }
    match wire::decode::<T>(&std::fs::read(&path).unwrap()) {
        Ok(read) => assert_eq!(format!("{read:?}"), format!("{sample:?}"), "{name} means something else now"),
        Err(error) => panic!("{name}: what a release wrote cannot be read any more: {error}"),
    }
}

#[test]
fn requests_of_release_0_1_still_decode() {
    assert_decodes("requests-0.1.msgpack", &requests());
}

#[test]
fn responses_of_release_0_1_still_decode() {
    assert_decodes("responses-0.1.msgpack", &responses());
}

/// These messages were added in feature level 4.
#[test]
fn requests_about_migrated_slots_still_decode() {
    let slots = vec![SlotRange::new(0, 99).unwrap(), SlotRange::new(200, 200).unwrap()];
    let flush = |db| Request::FlushSlots(FlushSlots { slots: slots.clone(), db, epoch: ShardEpoch(2), number: 7 });
    assert_decodes("requests-of-moves.msgpack", &[flush(None), flush(Some(Database::from_byte(15)))]);
    assert_decodes("responses-of-moves.msgpack", &[Response::Flushed(true), Response::Flushed(false)]);
}

#[test]
fn messages_of_level_13_still_decode() {
    let base = ring_update().ring;
    let delta = RingDelta::between(&base, &base.apply(&Command::Leave(HOLDER)).unwrap());
    let suspicion = Suspicion { shard: ShardId(0), epoch: ShardEpoch(2), silent_ms: 300 };
    let requests = [Request::Suspect(suspicion), Request::Delta(Box::new(delta)), Request::FindLeader];
    assert_decodes("requests-of-level-13.msgpack", &requests);
    assert_decodes(
        "responses-of-level-13.msgpack",
        &[Response::LongLease { prev_over: true }, Response::NeedsWholeRing],
    );
}

#[test]
fn messages_of_level_15_still_decode() {
    let shard = |change| Command::Shard { shard: ShardId(0), if_epoch: ShardEpoch(2), if_version: Version(3), change };
    let requests = [
        Request::AwaitRing { generation: Generation(1), epoch: RingEpoch(9) },
        Request::Busy { stream: ringmaster_replica::StreamId(4) },
        Request::Propose(shard(ShardChange::Resume { on: HOLDER })),
    ];
    assert_decodes("requests-of-level-15.msgpack", &requests);
    let position = Position { epoch: ShardEpoch(2), seq: Seq(7) };
    let report = ProbeReport::Alive { boot: HOLDER.boot, shard_epoch: position.epoch, position, stale: Some(position) };
    assert_decodes("responses-of-level-15.msgpack", &[Response::Probed(report)]);
}

#[test]
fn raft_messages_and_log_entries_of_release_0_1_still_decode() {
    assert_decodes("raft-0.1.msgpack", &voter_requests());
    assert_decodes("raft-answers-0.1.msgpack", &[RaftResponse::Confirmed, RaftResponse::Unavailable]);
}

/// A response that fails to decode would close the connection, and fail all other requests on it.
#[test]
fn an_unknown_rejection_from_a_newer_version_decodes_as_a_rejection() {
    let read = |answer: &[u8]| match wire::decode(answer).unwrap() {
        Response::Proposed(ProposalOutcome::Rejected(rejection)) => rejection,
        other => panic!("{other:?}"),
    };
    let later = wire::encode(&json!({"Proposed": {"Rejected": {"slotMoves": {"slot": 7}}}})).unwrap();
    let rejection = read(&later);
    assert!(matches!(&rejection, Rejection::Newer { why } if why.contains("slotMoves")), "{rejection:?}");
    let known = Rejection::StaleBoot { member: HOLDER.member, boot: BootId(u64::MAX) };
    let answer = Response::Proposed(ProposalOutcome::Rejected(known.clone()));
    assert_eq!(read(&wire::encode(&answer).unwrap()), known);
}
