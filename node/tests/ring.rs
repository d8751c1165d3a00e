//! Tests the control planes of real members in one process, with loopback sockets and real directories.

mod disk;
mod large;
mod leaving;
mod levels;
mod votes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringmaster_engine::{Ctx, Engine, EngineConfig, ExecOutcome, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_node::consensus::{Leadership, RaftTiming};
use ringmaster_node::control::{Control, MemberConfig, MemberParts};
use ringmaster_node::env::{RealEnv, boot_now};
use ringmaster_node::peer::{Identity, ProposalOutcome, Secrets};
use ringmaster_replica::{Access, Admission, Gate, HeldLog, LeaderCore, MemberCore, MemberCoreConfig};
use ringmaster_ring::{
    Address, BootId, ClusterUuid, Command, Database, FeatureLevel, Formation, FoundingMember, Generation, MemberId,
    Placement, ReserveMember, Settings, ShardId, Slot, SlotRange,
};
use ringmaster_testkit::ports::free_port;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};

use disk::TestDisk;

const TIMEOUT: Duration = Duration::from_secs(20);
const LOG_BYTES_MAX: usize = 1 << 20;

struct TestMember {
    control: Arc<Control<RealEnv>>,
    engine: Arc<Engine>,
    disk_is_full: Arc<AtomicBool>,
    /// Until when the control plane wants client writes to be paused.
    held_until: Arc<Mutex<Instant>>,
    /// The fatal error with which the process would have exited.
    failure: Arc<Mutex<Option<String>>>,
}

fn directory(test: &str, member: MemberId) -> PathBuf {
    std::env::temp_dir().join(format!("ringmaster-ring-{test}-{}-{member}", std::process::id()))
}

async fn start(test: &str, member: MemberId, shard: ShardId, seeds: Vec<(String, u16)>, secret: &str) -> TestMember {
    start_on_host("127.0.0.1", test, member, shard, seeds, secret).await
}

/// Starts a member that advertises `host`, which must forward to 127.0.0.1.
async fn start_on_host(
    host: &str,
    test: &str,
    member: MemberId,
    shard: ShardId,
    seeds: Vec<(String, u16)>,
    secret: &str,
) -> TestMember {
    start_at_level(FeatureLevel::SUPPORTED, host, test, member, shard, seeds, secret).await
}

/// Starts a member that supports at most `feature_level`.
async fn start_at_level(
    feature_level: FeatureLevel,
    host: &str,
    test: &str,
    member: MemberId,
    shard: ShardId,
    seeds: Vec<(String, u16)>,
    secret: &str,
) -> TestMember {
    let boot = BootId(rand::random());
    let identity = Identity {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        member,
        boot,
        secrets: Secrets::parse(secret).unwrap(),
    };
    let disk = TestDisk::open(&directory(test, member));
    let disk_is_full = Arc::clone(&disk.is_full);
    let env = RealEnv::new("127.0.0.1", disk);
    let address = Address { host: host.into(), client_port: 1, peer_port: free_port(), http_port: 2 };
    let engine = Arc::new(Engine::new(EngineConfig { log_bytes_max: LOG_BYTES_MAX, ..EngineConfig::default() }));
    let held_until = Arc::new(Mutex::new(Instant::now()));
    let held = Arc::clone(&held_until);
    let failure = Arc::new(Mutex::new(None));
    let failed = Arc::clone(&failure);
    let replica =
        MemberCore::new(MemberCoreConfig { me: member, boot, shard, drift_ppm: 1_000, held: HeldLog::default() });
    let parts = MemberParts {
        env: env.clone(),
        identity,
        config: MemberConfig {
            shard: Some(shard),
            address,
            seeds,
            zone: String::new(),
            node: String::new(),
            feature_level,
            pod: Some(format!("pod-{boot}")),
            raft: RaftTiming::default(),
            sync_bytes_per_second: 0,
        },
        engine: Arc::clone(&engine),
        gate: Arc::new(Gate::default()),
        replica: Some(replica),
        lead: LeaderCore::default(),
        wake: Box::new(|| {}),
        hold_writes: Box::new(move |duration| *held.lock().unwrap() = Instant::now() + duration),
        wants_all_reads: Box::new(|| false),
        free_data: Box::new(drop),
        fatal: Box::new(move |why| {
            eprintln!("member {member} ends: {why}");
            *failed.lock().unwrap() = Some(why.to_owned());
        }),
    };
    let (control, streams) = Control::start(parts).await.unwrap();
    tokio::spawn(Arc::clone(&control).run_streams(env, streams));
    TestMember { control, engine, disk_is_full, held_until, failure }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let waited = tokio::time::timeout(TIMEOUT, async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    assert!(waited.await.is_ok(), "not within {TIMEOUT:?}: {what}");
}

fn formation(members: &[TestMember]) -> Formation {
    let shards = SlotRange::split(1).into_iter();
    Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings { copies: 2, ..Settings::default() },
        members: members
            .iter()
            .map(|member| {
                let founding = FoundingMember {
                    shard: Some(ShardId(0)),
                    template: String::new(),
                    placement: Placement::default(),
                    presence: member.control.presence(),
                };
                (member.control.identity().member, founding)
            })
            .collect(),
        shards: shards.map(|range| (ShardId(0), vec![range])).collect::<BTreeMap<_, _>>(),
        next_serial: MemberId(10),
        users: BTreeMap::new(),
    }
}

async fn form_ring(test: &str) -> Vec<TestMember> {
    let mut members = Vec::new();
    for serial in 1..=3 {
        members.push(start(test, MemberId(serial), ShardId(0), Vec::new(), "secret").await);
    }
    let proposed = members[0].control.form(formation(&members)).await.unwrap();
    assert!(matches!(proposed, ProposalOutcome::Applied(_)), "{proposed:?}");
    members
}

fn remove_directories(test: &str) {
    for serial in 1..=10 {
        let _ = std::fs::remove_dir_all(directory(test, MemberId(serial)));
    }
}

#[tokio::test]
async fn a_formed_ring_reaches_every_member_and_gets_three_voters() {
    let members = form_ring("forms").await;
    let wanted: BTreeSet<_> = members.iter().map(|m| m.control.consensus().voter()).collect();
    for member in &members {
        until("each member knows three voters", || {
            member.control.view().ring().is_some_and(|ring| ring.voters == wanted)
        })
        .await;
    }
    // Forming the ring again changes nothing. An operator does that if it missed the response.
    let again = members[0].control.form(formation(&members)).await.unwrap();
    assert!(matches!(again, ProposalOutcome::Applied(_)), "{again:?}");
    remove_directories("forms");
}

#[tokio::test]
async fn any_member_forwards_a_proposal_to_the_leader() {
    let members = form_ring("proposes").await;
    until("the last member knows the ring", || members[2].control.view().ring().is_some()).await;
    let placement = Placement { zone: "zone-1".into(), node: "node-1".into() };
    let command = Command::Place { member: MemberId(1), placement: placement.clone() };
    let proposed = members[2].control.propose(command).await;
    assert!(matches!(proposed, ProposalOutcome::Applied(_)), "{proposed:?}");
    for member in &members {
        until("each member sees the change", || {
            member.control.view().ring().is_some_and(|ring| ring.members[&MemberId(1)].placement == placement)
        })
        .await;
    }
    remove_directories("proposes");
}

#[tokio::test]
async fn a_leader_that_resigns_confirms_leases_until_another_one_leads() {
    let members = form_ring("resigns").await;
    until("three vote", || members.iter().all(|m| m.control.view().ring().is_some_and(|r| r.voters.len() == 3))).await;
    let leading = || {
        members.iter().find_map(|member| match member.control.consensus().leadership() {
            Leadership::Leading { term } => Some((term, member.control.consensus())),
            Leadership::NotLeading { .. } => None,
        })
    };
    until("somebody leads", || leading().is_some()).await;
    let (term, leader) = leading().unwrap();
    let others: BTreeSet<_> = members.iter().map(|member| member.control.consensus().voter()).collect();
    let resigning = async {
        // Resigning may fail on a busy machine, so retry.
        while !leader.resign(leader.most_advanced(&others).unwrap()).await {}
    };
    let confirming = async {
        let mut confirmed = 0;
        loop {
            confirmed += usize::from(leader.confirm_quorum(term).await.is_ok());
            if !matches!(leader.leadership(), Leadership::Leading { .. }) {
                return confirmed;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let ((), confirmed) = tokio::join!(resigning, confirming);
    assert!(confirmed > 1, "{confirmed} times while the others heard no heartbeat");
    until("another one leads", || leading().is_some_and(|(_, new)| new.voter() != leader.voter())).await;
    remove_directories("resigns");
}

/// Relays connections from 127.0.0.2 to 127.0.0.1, and limits each connection's responses to `bytes_per_second`.
async fn slow_link(port: u16, bytes_per_second: u32) {
    let piece_bytes = bytes_per_second / 200;
    let listener = TcpListener::bind(("127.0.0.2", port)).await.unwrap();
    loop {
        let (near, _) = listener.accept().await.unwrap();
        let far = TcpSocket::new_v4().unwrap();
        far.set_recv_buffer_size(piece_bytes).unwrap();
        let far = far.connect(([127, 0, 0, 1], port).into()).await.unwrap();
        let (mut near_in, mut near_out) = near.into_split();
        let (mut far_in, mut far_out) = far.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut near_in, &mut far_out).await });
        tokio::spawn(async move {
            let mut piece = vec![0; piece_bytes as usize];
            while let Ok(count @ 1..) = far_in.read(&mut piece).await {
                if near_out.write_all(&piece[..count]).await.is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_secs(1) * count as u32 / bytes_per_second).await;
            }
        });
    }
}

/// Writes at five times the bandwidth of the link to the replica, except while writes are paused.
fn write_until(stop: &AtomicBool, engine: &Engine, held_until: &Mutex<Instant>) {
    let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
    let value = [b'x'; 1_000];
    let mut keys = (0..KEYS).cycle().map(|key| key.to_string());
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(1));
        if Instant::now() < *held_until.lock().unwrap() {
            continue;
        }
        for key in keys.by_ref().take(5 * LINK_BYTES_PER_SECOND as usize / 1_000 / value.len()) {
            let mut reply = ReplyBuf::new(Protocol::Resp2);
            engine.execute(lookup(b"SET").unwrap(), &[b"SET", key.as_bytes(), &value], &ctx, &mut reply);
        }
    }
}

const LINK_BYTES_PER_SECOND: u32 = 4_000_000;
const KEYS: u32 = 5_000;

#[tokio::test]
async fn a_full_sync_finishes_although_writes_exceed_the_links_bandwidth() {
    let primary = start_on_host("127.0.0.2", "paces", MemberId(1), ShardId(0), Vec::new(), "secret").await;
    let port = primary.control.config().address.peer_port;
    tokio::spawn(slow_link(port, LINK_BYTES_PER_SECOND));
    let control = Arc::clone(&primary.control);
    let mut alone = formation(std::slice::from_ref(&primary));
    alone.settings.copies = 1;
    control.form(alone).await.unwrap();
    let serves = || primary.control.driver().gate().may_execute(Access::Write, boot_now()) == Admission::Yes;
    until("the first member serves", serves).await;
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let engine = Arc::clone(&primary.engine);
    let held = Arc::clone(&primary.held_until);
    let writer = std::thread::spawn(move || write_until(&stopped, &engine, &held));
    until("there is much to send", || primary.engine.lanes.key_count() == u64::from(KEYS)).await;
    let spare = ReserveMember {
        if_next_serial: MemberId(10),
        shard: Some(ShardId(0)),
        template: String::new(),
        replaces: None,
        reason: None,
    };
    let reserved = control.propose(Command::ReserveMember(spare)).await;
    assert!(matches!(reserved, ProposalOutcome::Applied(_)), "{reserved:?}");
    let copy = start("paces", MemberId(10), ShardId(0), vec![("127.0.0.2".into(), port)], "secret").await;
    let written_before = primary.engine.log().end().seq;
    until("the copy is in sync", || {
        control.view().ring().is_some_and(|ring| ring.shards[&ShardId(0)].has_in_sync(copy.control.driver().holder()))
    })
    .await;
    let written = primary.engine.log().end().seq.0 - written_before.0;
    assert!(written > 1_000, "only {written} writes meanwhile: they were stopped, not slowed");
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    remove_directories("paces");
}

/// Sending each record takes twice as long as a replica is allowed to lag.
#[tokio::test]
async fn a_replica_that_gets_long_records_stays_in_sync() {
    const LINK_BYTES_PER_SECOND: u32 = 10_000_000;
    const MEMORY_MAX: u64 = 64 << 20;
    let primary = start_on_host("127.0.0.2", "long", MemberId(1), ShardId(0), Vec::new(), "secret").await;
    tokio::spawn(slow_link(primary.control.config().address.peer_port, LINK_BYTES_PER_SECOND));
    let members = [primary, start("long", MemberId(2), ShardId(0), Vec::new(), "secret").await];
    let [primary, replica] = &members;
    members.iter().for_each(|member| member.engine.limits.set_memory_limit(MEMORY_MAX));
    primary.control.form(formation(&members)).await.unwrap();
    let gate = primary.control.driver().gate();
    until("the first member serves", || gate.may_execute(Access::Write, boot_now()) == Admission::Yes).await;
    let run = async |args: &[&[u8]]| {
        let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        let executed = loop {
            match primary.engine.execute(lookup(args[0]).unwrap(), args, &ctx, &mut reply) {
                // Retry, as the server does with a client's request.
                ExecOutcome::NotPermitted => tokio::time::sleep(Duration::from_millis(10)).await,
                executed => break executed,
            }
        };
        assert!(
            matches!(executed, ExecOutcome::Replied { wrote: true, .. }) && reply.as_bytes()[0] != b'-',
            "{executed:?}"
        );
        let end = primary.engine.log().end().seq;
        until("the replica holds it", || gate.committed() >= end).await;
        drop((primary.engine.lanes.take_garbage(), replica.engine.lanes.take_garbage()));
    };
    run(&[b"SET", b"short", b"value"]).await;
    let in_sync = || primary.control.view().ring().unwrap().shards[&ShardId(0)].version;
    let before = in_sync();
    run(&[b"SET", b"long", &vec![b'x'; 2 * LINK_BYTES_PER_SECOND as usize]]).await;
    run(&[b"RENAME", b"long", b"other"]).await;
    run(&[b"COPY", b"other", b"long"]).await;
    assert_eq!(in_sync(), before, "nobody had to leave");
    for member in &members {
        assert!(member.engine.used_bytes() < MEMORY_MAX);
        assert_eq!(member.engine.lanes.key_count(), 3);
    }
    let digests = |engine: &Engine| Slot::all().map(|slot| engine.lanes.slot_digest(slot)).collect::<Vec<_>>();
    assert_eq!(digests(&replica.engine), digests(&primary.engine));
    remove_directories("long");
}

#[tokio::test]
async fn a_member_without_the_secret_does_not_get_the_ring() {
    let members = form_ring("stranger").await;
    let seed = ("127.0.0.1".to_owned(), members[0].control.config().address.peer_port);
    let stranger = start("stranger", MemberId(9), ShardId(0), vec![seed.clone()], "another").await;
    let friend = start("stranger", MemberId(8), ShardId(0), vec![seed], "secret").await;
    until("who knows the secret gets the ring", || friend.control.view().ring().is_some()).await;
    assert!(stranger.control.view().ring().is_none());
    remove_directories("stranger");
}

/// Proposes a new zone for member 1, and retries until the proposal is applied.
async fn set_zone(on: &TestMember, zone: &str) {
    let placement = Placement { zone: zone.into(), node: "node".into() };
    let command = Command::Place { member: MemberId(1), placement };
    loop {
        if matches!(on.control.propose(command.clone()).await, ProposalOutcome::Applied(_)) {
            return;
        }
    }
}

#[tokio::test]
async fn a_proposal_reaches_a_leader_that_is_only_reachable_through_the_seeds() {
    let leader = start("found", MemberId(1), ShardId(0), Vec::new(), "secret").await;
    leader.control.form(formation(std::slice::from_ref(&leader))).await.unwrap();
    set_zone(&leader, "formed").await;
    until("it knows the ring", || leader.control.view().ring().is_some() && zone_known_to(&leader) == "formed").await;
    // Announce another boot of the leader, at an address where nothing listens. That supersedes the leader's process,
    // so it cannot correct the address.
    let mut presence = leader.control.presence();
    (presence.boot, presence.address.peer_port) = (BootId(1), free_port());
    let if_version = leader.control.view().ring().unwrap().members[&MemberId(1)].version;
    let proposed = leader.control.propose(Command::Announce { member: MemberId(1), if_version, presence }).await;
    assert!(matches!(proposed, ProposalOutcome::Applied(_)), "{proposed:?}");
    let seed = ("127.0.0.1".to_owned(), leader.control.config().address.peer_port);
    let other = start("found", MemberId(8), ShardId(0), vec![seed], "secret").await;
    tokio::time::timeout(TIMEOUT, set_zone(&other, "found")).await.unwrap();
    assert_eq!(zone_known_to(&leader), "found");
    remove_directories("found");
}

fn zone_known_to(member: &TestMember) -> String {
    member.control.view().ring().unwrap().members[&MemberId(1)].placement.zone.clone()
}

#[tokio::test]
async fn a_voter_with_a_full_disk_keeps_running_without_voting_until_there_is_space() {
    let members = form_ring("full-disk").await;
    until("three vote", || members.iter().all(|m| m.control.view().ring().is_some_and(|r| r.voters.len() == 3))).await;
    let leads = |member: &&TestMember| member.control.ring_leader() == Some(member.control.identity().member);
    until("one leads", || members.iter().any(|member| leads(&member))).await;
    let (full, others): (Vec<_>, Vec<_>) = members.iter().partition(leads);
    let full = full[0];
    // Fill the leader's disk. This is the hardest case, because another voter has to take over.
    full.disk_is_full.store(true, Ordering::SeqCst);
    set_zone(others[0], "without").await;
    assert!(full.control.consensus().is_disk_full(), "it says so");
    until("it learns of the ring all the same", || zone_known_to(full) == "without").await;
    until("it knows who leads", || full.control.ring_leader().is_some_and(|id| id != full.control.identity().member))
        .await;
    full.disk_is_full.store(false, Ordering::SeqCst);
    until("it writes again", || !full.control.consensus().is_disk_full()).await;
    // Fill another disk, so that the first member's vote is needed.
    others[0].disk_is_full.store(true, Ordering::SeqCst);
    set_zone(others[1], "needed").await;
    until("all know", || members.iter().all(|member| zone_known_to(member) == "needed")).await;
    remove_directories("full-disk");
}

/// The entry that it cannot write is on no other disk, and no other member can take over, so it keeps serving its
/// clients.
#[tokio::test]
async fn a_single_member_stays_leader_while_its_disk_is_full() {
    let members = [start("full-alone", MemberId(1), ShardId(0), Vec::new(), "secret").await];
    members[0].control.form(formation(&members)).await.unwrap();
    let leads = || matches!(members[0].control.consensus().leadership(), Leadership::Leading { .. });
    until("it leads", leads).await;
    members[0].disk_is_full.store(true, Ordering::SeqCst);
    let control = Arc::clone(&members[0].control);
    let placement = Placement { zone: "a".into(), node: "node".into() };
    tokio::spawn(async move { control.propose(Command::Place { member: MemberId(1), placement }).await });
    until("a change waits for space", || members[0].control.consensus().is_disk_full()).await;
    // Check for longer than any lease lasts.
    for _ in 0..100 {
        assert!(leads());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    members[0].disk_is_full.store(false, Ordering::SeqCst);
    until("the change is made", || zone_known_to(&members[0]) == "a").await;
    remove_directories("full-alone");
}
