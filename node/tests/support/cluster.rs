//! Runs complete members in the test process, each with its control plane, replication streams and serving threads,
//! over loopback sockets.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use ringmaster_engine::{Engine, EngineConfig};
use ringmaster_node::bus::Bus;
use ringmaster_node::consensus::RaftTiming;
use ringmaster_node::control::{Control, ControlHandle, MemberConfig, MemberParts};
use ringmaster_node::env::{RealDisk, RealEnv};
use ringmaster_node::peer::{Identity, ProposalOutcome, Secrets};
use ringmaster_node::serve::{self, ProtocolPort, ProxyPort, ServeConfig, ServeHandle, Services, Shared};
use ringmaster_replica::{Gate, HeldLog, LeaderCore, MemberCore, MemberCoreConfig};
use ringmaster_ring::*;
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::wait::Wait;
use tempfile::TempDir;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

/// Generous, because the test machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTER: ClusterUuid = ClusterUuid(9);
/// The replication backlog is small, so that tests expose streams that fall behind.
const LOG_BYTES_MAX: usize = 4 << 20;

pub struct Member {
    pub id: MemberId,
    pub control: Arc<Control<RealEnv>>,
    pub engine: Arc<Engine>,
    port: u16,
    /// The port for clients that connect through an unassigned stable address.
    pub guest_port: u16,
    runtime: Handle,
    shared: Arc<Shared>,
    serving: Option<ServeHandle>,
    shutdown: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
    failure: Arc<Mutex<Option<String>>>,
}

/// The layout of a test cluster. The slots are split evenly over the shards, which are numbered from 0.
#[derive(Clone, Copy)]
pub struct Shape {
    pub shards: u16,
    /// How many members each shard has, all in sync. `copies` is the minimum that the ring requires.
    pub members: u16,
    pub copies: u16,
    /// The bandwidth limit for full syncs, or 0 for none. Slot migrations get a part of it.
    pub sync_bytes_per_second: u64,
    /// The feature level that all members support.
    pub level: FeatureLevel,
    /// Whether members have the shared secret, which they need to forward client requests to each other.
    pub have_secret: bool,
    /// Whether to use long timeouts, so that a member that stalls on a busy machine neither causes a failover nor
    /// leaves the in-sync set.
    pub long_timeouts: bool,
    /// Whether each server is attached to its control plane. If not, each has its own users and settings.
    pub is_attached: bool,
    pub cluster_mode: bool,
    /// See [`ServeConfig::moves_after_requests`].
    pub moves_after_requests: Option<u64>,
}

pub const SHAPE: Shape = Shape {
    shards: 2,
    members: 2,
    copies: 2,
    sync_bytes_per_second: 0,
    level: FeatureLevel::SUPPORTED,
    have_secret: true,
    long_timeouts: false,
    is_attached: true,
    cluster_mode: true,
    moves_after_requests: None,
};

impl Member {
    fn start(folder: &TempDir, id: MemberId, shard: ShardId, shape: Shape, seeds: Vec<(String, u16)>) -> Self {
        let boot = BootId(rand::random());
        let holder = Holder { member: id, boot };
        let secrets = Secrets::parse("secret").unwrap();
        let hash_seed = secrets.hash_seed(CLUSTER);
        let identity = Identity { cluster: CLUSTER, generation: Generation(1), member: id, boot, secrets };
        let engine = Arc::new(Engine::new(EngineConfig {
            log_bytes_max: LOG_BYTES_MAX,
            hash_seed,
            cluster_mode: shape.cluster_mode,
            ..EngineConfig::default()
        }));
        let gate = Arc::new(Gate::default());
        let (bus, outgoing) = Bus::new();
        let secrets = shape.have_secret.then(|| Secrets::parse("secret").unwrap());
        let services = Services { secrets, bus: Some(bus), ..Services::default() };
        let shared = Shared::new(holder, Arc::clone(&engine), Arc::clone(&gate), services);
        let port = free_port();
        let env = RealEnv::new("127.0.0.1", RealDisk::open(&folder.path().join(id.to_string())).unwrap());
        let failure = Arc::new(Mutex::new(None));
        let wake = Arc::clone(&shared);
        let hold = Arc::clone(&shared);
        let failed = Arc::clone(&failure);
        let watched = Arc::clone(&shared);
        let parts = MemberParts {
            env: env.clone(),
            identity,
            config: MemberConfig {
                shard: Some(shard),
                address: Address { host: "127.0.0.1".into(), client_port: port, peer_port: free_port(), http_port: 2 },
                seeds,
                zone: String::new(),
                node: String::new(),
                feature_level: shape.level,
                pod: None,
                raft: RaftTiming::default(),
                sync_bytes_per_second: shape.sync_bytes_per_second,
            },
            engine: Arc::clone(&engine),
            gate,
            replica: Some(MemberCore::new(MemberCoreConfig {
                me: id,
                boot,
                shard,
                drift_ppm: 1_000,
                held: HeldLog::default(),
            })),
            lead: LeaderCore::default(),
            wake: Box::new(move || wake.wake()),
            hold_writes: Box::new(move |duration| hold.hold_writes(duration)),
            wants_all_reads: Box::new(move || watched.wants_all_reads()),
            free_data: Box::new(drop),
            fatal: Box::new(move |why| {
                eprintln!("member {id} ends: {why}");
                *failed.lock().unwrap() = Some(why.to_owned());
            }),
        };
        let shutdown = watch::Sender::new(false);
        let (started, start) = std::sync::mpsc::channel();
        let mut ended = shutdown.subscribe();
        let control_thread = std::thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            let (control, streams) = runtime.block_on(Control::start(parts)).unwrap();
            started.send((control, streams, runtime.handle().clone())).unwrap();
            let _ = runtime.block_on(ended.wait_for(|ended| *ended));
            runtime.shutdown_background();
        });
        let (control, streams, runtime) = start.recv().unwrap();
        let streaming = Arc::clone(&control);
        let mut ended = shutdown.subscribe();
        let messages = Arc::clone(&control).run_messages(env.clone(), outgoing, shared.clone());
        let streams_thread = std::thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            runtime.spawn(messages);
            runtime.spawn(streaming.run_streams(env, streams));
            let _ = runtime.block_on(ended.wait_for(|ended| *ended));
            runtime.shutdown_background();
        });
        shared.follow_ring(control.view().subscribe());
        if shape.is_attached {
            shared.attach(ControlHandle::new(&control, runtime.clone()));
        }
        let guest_port = free_port();
        let config = ServeConfig {
            cluster_mode: shape.cluster_mode,
            moves_after_requests: shape.moves_after_requests,
            client_port: port,
            proxy_port: ProxyPort::At(0),
            guest_port: Some(guest_port),
            memcached_port: ProtocolPort::At(0),
            http_api_port: ProtocolPort::At(0),
            memcached_timeout_ms: TIMEOUT.as_millis() as u64,
            http_timeout_ms: TIMEOUT.as_millis() as u64,
            ..ServeConfig::default()
        };
        let serving = Some(serve::start(config, Arc::clone(&shared)).unwrap());
        let threads = vec![control_thread, streams_thread];
        Self { id, control, engine, port, guest_port, runtime, shared, serving, shutdown, threads, failure }
    }

    /// Stops the member as if its process were killed, without notifying the others.
    pub fn kill(&mut self) {
        self.shutdown.send_replace(true);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        drop(self.serving.take());
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn proxy_port(&self) -> u16 {
        self.serving.as_ref().and_then(ServeHandle::proxy_port).unwrap()
    }

    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    pub fn serving(&self) -> &ServeHandle {
        self.serving.as_ref().unwrap()
    }

    pub fn shard(&self) -> ShardId {
        self.control.config().shard.unwrap()
    }

    pub fn is_killed(&self) -> bool {
        self.serving.is_none()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

pub struct InProcessCluster {
    pub members: Vec<Member>,
    folder: TempDir,
}

impl InProcessCluster {
    pub fn new(test: &'static str, shape: Shape) -> Self {
        let Shape { shards, members, copies, .. } = shape;
        let folder = TempDir::with_prefix(format!("ringmaster-{test}-")).unwrap();
        let start = |number: u16| {
            let id = MemberId(u32::from(number) + 1);
            let shard = ShardId(number / members);
            Member::start(&folder, id, shard, shape, Vec::new())
        };
        let members: Vec<Member> = (0..shards * members).map(start).collect();
        let founders = members.iter().map(|member| {
            let founder = FoundingMember {
                shard: Some(member.shard()),
                template: String::new(),
                placement: Placement::default(),
                presence: member.control.presence(),
            };
            (member.id, founder)
        });
        let slots = SlotRange::split(shards).into_iter().zip(0..);
        let defaults = Settings { copies, ..Settings::default() };
        let settings = if shape.long_timeouts {
            Settings { failover_after_ms: 20_000, copy_lag_ms_max: 20_000, ..defaults }
        } else {
            defaults
        };
        let formation = Formation {
            cluster: CLUSTER,
            generation: Generation(1),
            settings,
            members: founders.collect(),
            shards: slots.map(|(range, shard)| (ShardId(shard), vec![range])).collect::<BTreeMap<_, _>>(),
            next_serial: MemberId(100),
            users: BTreeMap::new(),
        };
        let formed = members[0].runtime.block_on(members[0].control.form(formation)).unwrap();
        assert!(matches!(formed, ProposalOutcome::Applied(_)), "{formed:?}");
        let cluster = Self { members, folder };
        let has_ring = |member: &Member| member.control.view().ring().is_some();
        Wait::up_to(TIMEOUT).until("every member has the ring", || cluster.members.iter().all(has_ring));
        cluster
    }

    /// The newest ring that any live member has.
    pub fn ring(&self) -> Arc<Ring> {
        let rings = self.members.iter().filter(|member| !member.is_killed()).filter_map(|m| m.control.view().ring());
        rings.max_by_key(|ring| ring.epoch).unwrap()
    }

    pub fn until(&self, what: &str, holds: impl Fn(&Ring) -> bool) {
        Wait::up_to(TIMEOUT).until(fmt::from_fn(|f| write!(f, "{what}; {:#?}", self.ring())), || {
            if holds(&self.ring()) {
                return true;
            }
            for member in &self.members {
                assert_eq!(*member.failure.lock().unwrap(), None, "member {} ended", member.id);
            }
            false
        });
    }

    pub fn propose(&self, command: Command) -> ProposalOutcome {
        let member = self.members.iter().find(|member| !member.is_killed()).unwrap();
        member.runtime.block_on(member.control.propose(command))
    }

    /// Builds `command` from the newest ring and proposes it, until `holds` is true. Retries are needed because the
    /// ring may change concurrently, and a response may be lost.
    pub fn propose_until(&self, what: &str, holds: impl Fn(&Ring) -> bool, command: impl Fn(&Ring) -> Command) {
        Wait::up_to(TIMEOUT).every_ms(5).until(what, || {
            if holds(&self.ring()) { Ok(()) } else { Err(format!("{:?}", self.propose(command(&self.ring())))) }
        });
    }

    /// Starts a spare for the member `replaced`, and waits until the spare is in sync.
    pub fn start_spare(&mut self, replaced: MemberId) -> MemberId {
        let id = self.ring().next_serial;
        let shard = self.ring().members[&replaced].shard.unwrap();
        let is_reserved = |ring: &Ring| ring.members.contains_key(&id);
        self.propose_until("a spare is reserved", is_reserved, |_| {
            Command::ReserveMember(ReserveMember {
                if_next_serial: id,
                shard: Some(shard),
                template: String::new(),
                replaces: Some(replaced),
                reason: Some(ReplaceReason::NodeCordoned),
            })
        });
        let living = self.members.iter().filter(|member| !member.is_killed());
        let seeds = living.map(|member| ("127.0.0.1".to_owned(), member.control.config().address.peer_port));
        let spare = Member::start(&self.folder, id, shard, SHAPE, seeds.collect());
        self.members.push(spare);
        self.until("the spare is in sync", |ring| ring.is_advertised(id));
        id
    }

    pub fn begin_move(&self, slots: SlotRange, from: ShardId, to: ShardId) {
        let begun = self.propose(Command::MoveSlots { slots, from, to });
        assert!(matches!(begun, ProposalOutcome::Applied(_)), "{begun:?}");
    }

    /// Migrates slots, and waits until the target shard owns them.
    pub fn move_slots(&self, slots: SlotRange, from: ShardId, to: ShardId) {
        self.begin_move(slots, from, to);
        self.until("the slots have moved", |ring| owns(ring, to, slots));
    }

    pub fn primary_of(&self, shard: ShardId) -> &Member {
        let id = self.ring().shards[&shard].primary.member;
        self.members.iter().find(|member| member.id == id).unwrap()
    }

    /// Hands a shard over to an in-sync replica, and waits until the new primary serves.
    pub fn hand_over(&self, shard: ShardId) {
        let before = self.ring().shards[&shard].epoch;
        // Retry, because the shard may change concurrently.
        while self.ring().shards[&shard].epoch == before {
            let ring = self.ring();
            let now = &ring.shards[&shard];
            // A replica that stalls on a busy machine is dropped from the in-sync set, and rejoins later.
            let Some(other) = now.in_sync.iter().find(|(member, _)| **member != now.primary.member) else {
                self.until("a replica is in sync", |ring| ring.shards[&shard].in_sync.len() > 1);
                continue;
            };
            let change = ShardChange::Handover { to: Holder { member: *other.0, boot: *other.1 } };
            let _repeated = self.propose(Command::on_shard(&ring, shard, change).unwrap());
        }
        self.until("the handover is done", |ring| ring.shards[&shard].pending_from.is_none());
    }

    /// Kills the primary of a shard without notice.
    pub fn kill_primary_of(&mut self, shard: ShardId) {
        let id = self.primary_of(shard).id;
        self.members.iter_mut().find(|member| member.id == id).unwrap().kill();
    }

    pub fn ports(&self) -> Vec<u16> {
        self.members.iter().filter(|member| !member.is_killed()).map(|member| member.port).collect()
    }
}

/// Whether a shard owns all of these slots.
pub fn owns(ring: &Ring, shard: ShardId, slots: SlotRange) -> bool {
    SlotRange::difference(&[slots], &ring.shards[&shard].slots).is_empty()
}
