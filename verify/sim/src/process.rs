//! Simulated machines and their processes. A member's process runs the production control plane, replica core and
//! engine, and a simplified server, on its own runtime.
//!
//! In: the scenario's actions, such as start, kill and stop. Out: the state that the checks inspect. Processes share
//! nothing but the network.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_cluster::consensus::RaftTiming;
use ringmaster_cluster::control::{Control, MemberConfig, MemberParts};
use ringmaster_cluster::peer::{Identity, Secrets};
use ringmaster_engine::{Ctx, Engine, EngineConfig, Eviction, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_replica::{Gate, HeldLog, LeaderCore, MemberCore, MemberCoreConfig, Mono};
use ringmaster_ring::{
    Address, BootId, ClusterUuid, Database, FeatureLevel, Generation, Holder, MemberId, MemberStatus, Ring, Seq,
    ShardEpoch, ShardId, VoterId,
};
use ringmaster_runtime::env::Env as _;
use ringmaster_store::Origin;
use tokio::sync::Notify;

use crate::cache::run_maintenance;
use crate::client::MEMBERS;
use crate::disk::SimDisk;
use crate::env::{Clock, Directory, EnvParts, SimEnv};
use crate::net::{HostId, Net, ProcessId};
use crate::runtime::SimRuntime;
use crate::serve::{CLIENT_PORT, ClientState, Server};
use crate::time::TrueTime;
use crate::volume::Volume;

pub(crate) const PEER_PORT: u16 = 7379;
const HTTP_PORT: u16 = 8379;
const SECRET: &str = "simulated";

/// The UUID of the simulated cluster.
pub const CLUSTER: ClusterUuid = ClusterUuid(0x51);

/// Settings shared by all members of a run.
#[derive(Clone, Debug)]
pub struct MemberSettings {
    pub raft: RaftTiming,
    pub long_lease: Duration,
    pub log_bytes_max: usize,
    pub sync_bytes_per_second: u64,
    /// The clock drift that leases allow for, in parts per million.
    pub drift_ppm: u32,
    /// How many in 1,000 iterations of a serving thread are stalled for a long time.
    pub stalls_per_mille: u32,
    /// Whether members set up buckets and free flushed keys.
    pub runs_maintenance: bool,
}

/// A machine with a disk and clocks, for one member.
#[derive(Debug)]
pub struct Machine {
    pub host: HostId,
    pub member: MemberId,
    pub generation: Generation,
    pub shard: Option<ShardId>,
    /// The feature level that this machine's image supports.
    pub feature_level: FeatureLevel,
    /// UID of the pod.
    pub pod: String,
    pub clock: Clock,
    pub disk: SimDisk,
    /// `None` if the member keeps its data in memory only. The volume is lost with the pod.
    pub volume: Option<Volume>,
    pub process: Option<Process>,
    /// The voter whose Raft log is on the disk. `None` until a process has started.
    pub voter: Option<VoterId>,
    /// Powered off, so it responds to no packets.
    pub is_down: bool,
    /// The disk is lost, and the machine never comes back.
    pub is_lost: bool,
}

/// A member's process.
pub struct Process {
    pub holder: Holder,
    runtime: SimRuntime,
    clock: Clock,
    volume: Option<Volume>,
    node: Arc<NodeParts>,
}

/// The components of a running process.
pub(crate) struct NodeParts {
    engine: Arc<Engine>,
    gate: Arc<Gate>,
    control: Mutex<Option<Arc<Control<SimEnv>>>>,
    pub(crate) clients: ClientState,
    failure: Mutex<Option<String>>,
}

impl std::fmt::Debug for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Process").field("holder", &self.holder).finish_non_exhaustive()
    }
}

/// The arguments of [`Machine::start`].
#[derive(Clone, Debug)]
pub struct StartOptions {
    pub net: Net,
    pub directory: Directory,
    pub time: TrueTime,
    pub process: ProcessId,
    pub boot: BootId,
    pub seed: u64,
    pub settings: MemberSettings,
}

impl Machine {
    /// Starts the member's process.
    ///
    /// # Errors
    /// A tokio runtime could not be created.
    pub fn start(&mut self, start: StartOptions) -> std::io::Result<()> {
        let StartOptions { net, directory, time, process, boot, seed, settings } = start;
        self.is_down = false;
        net.host_up(self.host);
        net.process_started(self.host, process);
        let runtime = SimRuntime::new(&time)?;
        let holder = Holder { member: self.member, boot };
        let env = SimEnv::new(EnvParts {
            net,
            host: self.host,
            process,
            disk: self.disk.clone(),
            clock: self.clock,
            timers: runtime.timers().clone(),
            directory,
            seed,
        });
        let engine = Arc::new(Engine::new(EngineConfig {
            hash_seed: [seed, u64::from(self.member.0)],
            maxmemory_bytes: 0,
            eviction: Eviction::NoEviction,
            log_bytes_max: settings.log_bytes_max,
            cluster_mode: true,
        }));
        let node = Arc::new(NodeParts {
            engine: Arc::clone(&engine),
            gate: Arc::new(Gate::default()),
            control: Mutex::default(),
            clients: ClientState::new(env.clone()),
            failure: Mutex::default(),
        });
        let info = MemberInfo {
            generation: self.generation,
            shard: self.shard,
            feature_level: self.feature_level,
            pod: self.pod.clone(),
            address: self.address(),
            volume: self.volume.clone(),
            time,
        };
        runtime.spawn(run_member(env, holder, info, settings, Arc::clone(&node)));
        self.process = Some(Process { holder, runtime, clock: self.clock, volume: self.volume.clone(), node });
        Ok(())
    }

    /// Kills the process. The machine stays up, and refuses connections.
    pub fn kill(&mut self, net: &Net) {
        net.process_died(self.host);
        self.volume.iter().for_each(|volume| volume.files.restart());
        self.disk.crash();
        self.process = None;
    }

    /// Powers off the machine, so that it responds to no packets.
    pub fn power_off(&mut self, net: &Net) {
        net.host_down(self.host);
        self.volume.iter().for_each(|volume| volume.files.cut_power());
        self.disk.crash();
        self.process = None;
        self.is_down = true;
    }

    /// Destroys the disk, and marks the machine as permanently lost.
    pub fn lose_disk(&mut self) {
        self.disk.lose();
        self.volume = None;
        self.voter = None;
        self.is_lost = true;
    }

    /// Whether the process has work to do.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.runtime.is_due())
    }

    /// Runs the process until all its tasks are waiting.
    pub fn take_turn(&mut self) {
        let Some(process) = &mut self.process else { return };
        process.runtime.run_turn();
        if self.voter.is_none() {
            self.voter = process.control().map(|control| control.consensus().voter());
        }
    }

    /// Whether the process that the ring lists for this member belongs to a different pod, and is marked as gone.
    pub(crate) fn is_displaced(&self, ring: &Ring) -> bool {
        let Some(member) = ring.members.get(&self.member) else { return false };
        let Some(named) = member.present.as_ref().filter(|named| member.gone == Some(named.boot)) else { return false };
        named.pod.as_ref().is_some_and(|pod| *pod != self.pod)
    }

    /// The address that the member advertises.
    #[must_use]
    pub fn address(&self) -> Address {
        address_of(self.host)
    }
}

/// A member's identity and its machine's resources, as passed to [`run_member`].
struct MemberInfo {
    generation: Generation,
    shard: Option<ShardId>,
    feature_level: FeatureLevel,
    pod: String,
    address: Address,
    volume: Option<Volume>,
    time: TrueTime,
}

fn address_of(host: HostId) -> Address {
    Address { host: host.name(), client_port: CLIENT_PORT, peer_port: PEER_PORT, http_port: HTTP_PORT }
}

async fn run_member(
    env: SimEnv,
    holder: Holder,
    MemberInfo { generation, shard, feature_level, pod, address, volume, time }: MemberInfo,
    settings: MemberSettings,
    node: Arc<NodeParts>,
) {
    let Some(secrets) = Secrets::parse(SECRET) else { return };
    let Holder { member, boot } = holder;
    let MemberSettings {
        raft,
        long_lease,
        log_bytes_max: _,
        sync_bytes_per_second,
        drift_ppm,
        stalls_per_mille,
        runs_maintenance,
    } = settings;
    let wakeup = Arc::new(Notify::new());
    let on_publish = Arc::clone(&wakeup);
    let on_hold_end = Arc::clone(&wakeup);
    // Weak references, so that a reference cycle does not keep a dead process and its data in memory.
    let fatal_node = Arc::downgrade(&node);
    let hold_node = Arc::downgrade(&node);
    let hold_env = env.clone();
    let replica = shard.map(|shard| {
        MemberCore::new(MemberCoreConfig { me: member, boot, shard, drift_ppm, held: HeldLog::default() })
    });
    let replica = replica.map(|core| core.with_long_lease(long_lease)).map(|core| match &volume {
        Some(volume) => core.with_disk(volume.sync, false),
        None => core,
    });
    let parts = MemberParts {
        env: env.clone(),
        identity: Identity { cluster: CLUSTER, generation, member, boot, secrets },
        config: MemberConfig {
            shard,
            address,
            seeds: vec![(MEMBERS.to_owned(), PEER_PORT)],
            zone: String::new(),
            node: String::new(),
            feature_level,
            pod: Some(pod),
            raft,
            sync_bytes_per_second,
        },
        engine: Arc::clone(&node.engine),
        gate: Arc::clone(&node.gate),
        replica,
        lead: LeaderCore::default().with_long_lease(long_lease),
        wake: Box::new(move || on_publish.notify_waiters()),
        hold_writes: Box::new(move |duration| {
            let Some(live_node) = hold_node.upgrade() else { return };
            live_node.clients.hold_writes(duration);
            let timer_env = hold_env.clone();
            let wakeup = Arc::clone(&on_hold_end);
            hold_env.spawn(async move {
                timer_env.sleep(duration).await;
                wakeup.notify_waiters();
            });
        }),
        wants_all_reads: Box::new(|| false),
        free_data: Box::new(drop),
        fatal: Box::new(move |why| {
            if let Some(failing_node) = fatal_node.upgrade() {
                *failing_node.failure.lock() = Some(why.to_owned());
            }
        }),
    };
    let (control, streams) = match Control::start(parts).await {
        Ok(started) => started,
        Err(error) => {
            *node.failure.lock() = Some(error.to_string());
            return;
        }
    };
    *node.control.lock() = Some(Arc::clone(&control));
    if let (Some(shard), Some(volume)) = (shard, volume) {
        let origin = Origin { cluster: CLUSTER, generation, shard, member, boot };
        let storage = volume.run(Arc::clone(control.driver()), origin, time);
        let node = Arc::clone(&node);
        tokio::spawn(async move {
            if let Err(error) = storage.await {
                *node.failure.lock() = Some(error.to_string());
            }
        });
    }
    if let Some(shard) = shard {
        if runs_maintenance {
            tokio::spawn(run_maintenance(env.clone(), Arc::clone(&node.engine)));
        }
        let view = control.view().clone();
        let server = Server {
            env: env.clone(),
            holder,
            shard,
            engine: Arc::clone(&node.engine),
            gate: Arc::clone(&node.gate),
            ring: Box::new(move || view.ring()),
            control: Arc::clone(&control),
            wakeup,
            stalls_per_mille,
            node: Arc::clone(&node),
        };
        tokio::spawn(Arc::new(server).run());
    }
    control.run_streams(env, streams).await;
}

impl Process {
    /// SIGSTOP.
    pub fn stop(&mut self) {
        self.runtime.is_stopped = true;
    }

    /// SIGCONT.
    pub fn resume(&mut self) {
        self.runtime.is_stopped = false;
    }

    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.runtime.is_stopped
    }

    /// The control plane, once it has started.
    #[must_use]
    pub fn control(&self) -> Option<Arc<Control<SimEnv>>> {
        self.node.control.lock().clone()
    }

    /// The status that the member reports. `None` until it has started.
    #[must_use]
    pub fn status(&self) -> Option<MemberStatus> {
        let control = self.control()?;
        let storage = self.volume.as_ref().map(Volume::status);
        Some(MemberStatus { storage, ..self.runtime.enter(|| control.status(&self.node.clients)) })
    }

    /// SIGTERM.
    pub fn terminate(&self) {
        if let Some(control) = self.control() {
            self.runtime.enter(|| control.leave());
        }
    }

    /// Whether the process received SIGTERM, and is no longer needed.
    #[must_use]
    pub fn can_exit(&self) -> bool {
        let Some(control) = self.control() else { return false };
        self.runtime.enter(|| control.is_leaving() && control.may_exit(&self.node.clients))
    }

    /// Runs a task in the process.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.node.engine
    }

    #[must_use]
    pub fn gate(&self) -> &Gate {
        &self.node.gate
    }

    /// Whether the process ran at this time.
    pub(crate) fn ran_at(&self, true_ms: u64) -> bool {
        self.runtime.ran_at(true_ms)
    }

    /// Whether the process's data includes the write at this position.
    pub(crate) fn has_write(&self, epoch: ShardEpoch, seq: Seq) -> bool {
        let control = self.node.control.lock();
        let copy_epoch = control.as_ref().and_then(|control| control.driver().inspect(|r| r.history().epoch_at(seq)));
        copy_epoch.is_some_and(|found| found == Some(epoch)) && self.node.engine.log().end().seq >= seq
    }

    /// Reads a key directly from the engine, as a number. Returns 0 if it is missing.
    pub(crate) fn value_of(&self, key: &str) -> u64 {
        let Some(get) = lookup(b"GET") else { return 0 };
        let context = Ctx { touches: false, ..Ctx::new(UnixMs(1), Database::ZERO, &|_| true) };
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        self.node.engine.execute(get, &[b"GET", key.as_bytes()], &context, &mut reply);
        String::from_utf8_lossy(reply.as_bytes()).lines().nth(1).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// The fatal error that ended the process, if any.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.node.failure.lock().clone()
    }

    /// The newest ring that the process knows.
    #[must_use]
    pub fn ring(&self) -> Option<Arc<Ring>> {
        self.node.control.lock().as_ref()?.view().ring()
    }

    /// The reading of the monotonic clock (time since boot) at simulation time `now_ms`.
    #[must_use]
    pub fn now(&self, now_ms: u64) -> Mono {
        self.clock.mono(now_ms * 1_000_000)
    }
}
