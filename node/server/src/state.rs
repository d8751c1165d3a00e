//! The state that serving threads share: clients, users, settings, channels, tracked keys and counters.

pub(crate) mod acl;
pub(crate) mod audit;
pub(crate) mod buckets;
pub(crate) mod client_quirks;
pub(crate) mod client_totals;
mod clock;
pub(crate) mod command_log;
pub(crate) mod config;
mod events;
pub(crate) mod flush;
pub(crate) mod following;
pub(crate) mod handovers;
pub(crate) mod last_call;
pub(crate) mod latency;
pub(crate) mod limits;
pub(crate) mod log_budget;
pub(crate) mod long_requests;
pub(crate) mod longest;
pub(crate) mod mail;
pub(crate) mod monitors;
pub(crate) mod notifications;
pub(crate) mod options;
pub(crate) mod outbox;
pub(crate) mod pause;
pub(crate) mod process;
pub(crate) mod pubsub;
pub(crate) mod refusals;
pub(crate) mod registry;
pub(crate) mod retirement;
pub(crate) mod ring_config;
pub(crate) mod samples;
pub(crate) mod scripts;
pub(crate) mod sender;
pub(crate) mod sidecar_nodes;
mod slow_commands;
pub(crate) mod stats;
pub(crate) mod thread;
pub(crate) mod tls;
pub(crate) mod topology;
pub(crate) mod tracking;
pub(crate) mod traffic;
pub(crate) mod unblock;
pub(crate) mod wake;
pub(crate) mod watchdog;

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use acl::Acl;
use audit::AuditLog;
use clock::Clock;
use command_log::CommandLogs;
use config::StoredSettings;
use handovers::Handovers;
use latency::LatencyMonitor;
use limits::{ClientLimits, Limits};
use long_requests::LongRequests;
use monitors::Monitors;
use notifications::Notifications;
use outbox::Outbox;
use parking_lot::Mutex;
use pause::Pause;
use pubsub::PubSub;
use registry::Registry;
use retirement::Retirement;
use ring_config::RingConfig;
use ringmaster_engine::Engine;
use ringmaster_replica::{Admission, Gate, Mono};
use ringmaster_ring::{Holder, Ring};
use ringmaster_runtime::bus::Bus;
use ringmaster_runtime::control_plane::{ControlPlane, Persistence};
use ringmaster_runtime::env::boot_now;
use ringmaster_runtime::peer::Secrets;
pub(crate) use ringmaster_script::REDIS_VERSION;
use scripts::Scripts;
use slow_commands::SlowCommands;
use stats::{MemoryStats, Rates, Stats};
use tls::Tls;
use tokio::sync::watch;
use tracking::Tracking;
use wake::{Assignment, WakeHub};

/// The optional services that the process provides to its server.
#[derive(Default)]
pub struct Services {
    /// The ring's secrets. Members that know them may act on behalf of their clients.
    pub secrets: Option<Secrets>,
    /// The certificate with which clients are offered TLS.
    pub tls: Option<Arc<Tls>>,
    /// Carries pub/sub messages to other members.
    pub bus: Option<Bus>,
    pub storage: Option<Arc<dyn Persistence>>,
    /// The directory with the credentials of the migration source.
    pub source_secret_dir: Option<PathBuf>,
}

/// The state shared by the serving threads and the control plane.
pub struct Shared {
    pub(crate) holder: Holder,
    pub(crate) engine: Arc<Engine>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) rings: OnceLock<watch::Receiver<Option<Arc<Ring>>>>,
    storage: Option<Arc<dyn Persistence>>,
    pub(crate) hub: WakeHub,
    /// The users, which may be changed while clients are served.
    pub acl: Acl,
    pub audit: AuditLog,
    pub(crate) slow_commands: SlowCommands,
    pub(crate) long_requests: LongRequests,
    pub(crate) registry: Arc<Registry>,
    pub(crate) pubsub: Arc<PubSub>,
    pub(crate) scripts: Scripts,
    pub(crate) tracking: Tracking,
    pub(crate) notifications: Notifications,
    pub(crate) outbox: Arc<Outbox>,
    /// Held while the engine's change reports are turned on or off.
    observing: Mutex<()>,
    pub(crate) pause: Pause,
    pub(crate) bucket_rates: buckets::BucketRates,
    pub(crate) command_logs: CommandLogs,
    pub(crate) latency: LatencyMonitor,
    pub(crate) monitors: Monitors,
    pub(crate) traffic: traffic::Traffic,
    pub(crate) stored_settings: StoredSettings,
    /// The setting `linearizable-replica-reads`.
    pub(crate) reads_own_copy: AtomicBool,
    /// The `maxmemory` that a client of a standalone server has set.
    pub memory_max_of_clients: Mutex<Option<u64>>,
    pub(crate) limits: Limits,
    pub(crate) bus: Option<Bus>,
    pub(crate) secrets: Option<Secrets>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) ring_config: RingConfig,
    pub stats: Stats,
    pub(crate) rates: Rates,
    pub(crate) memory: MemoryStats,
    pub(crate) assignment: Assignment,
    pub(crate) clock: Clock,
    control: OnceLock<Box<dyn ControlPlane>>,
    pub(crate) retirement: Retirement,
    /// How many sessions that sidecars have offered were not resumed.
    pub(crate) refusals: refusals::Refusals,
    pub(crate) handovers: Handovers,
    pub(crate) following: following::Following,
}

impl Shared {
    #[must_use]
    pub fn new(holder: Holder, engine: Arc<Engine>, gate: Arc<Gate>, services: Services) -> Arc<Self> {
        let Services { secrets, tls, bus, storage, source_secret_dir } = services;
        let shared = Arc::new(Self {
            holder,
            engine,
            outbox: Arc::new(Outbox::new(Arc::clone(&gate))),
            gate,
            rings: OnceLock::new(),
            storage,
            hub: WakeHub::default(),
            acl: Acl::default(),
            audit: AuditLog::default(),
            slow_commands: SlowCommands::default(),
            long_requests: LongRequests::default(),
            registry: Arc::default(),
            pubsub: Arc::default(),
            scripts: Scripts::default(),
            tracking: Tracking::default(),
            notifications: Notifications::default(),
            observing: Mutex::default(),
            pause: Pause::default(),
            bucket_rates: buckets::BucketRates::default(),
            command_logs: CommandLogs::default(),
            latency: LatencyMonitor::default(),
            monitors: Monitors::default(),
            traffic: traffic::Traffic::default(),
            stored_settings: StoredSettings::default(),
            reads_own_copy: AtomicBool::new(true),
            memory_max_of_clients: Mutex::default(),
            limits: Limits::default(),
            bus,
            secrets,
            tls,
            ring_config: RingConfig::default(),
            stats: Stats::default(),
            rates: Rates::default(),
            memory: MemoryStats::at_startup(),
            assignment: Assignment::default(),
            clock: Clock::start(),
            control: OnceLock::new(),
            retirement: Retirement::default(),
            refusals: refusals::Refusals::default(),
            handovers: Handovers::default(),
            following: following::Following::new(source_secret_dir),
        });
        let observer = Arc::downgrade(&shared);
        shared.engine.notifier.on_changes(move |changes, after| {
            if let Some(shared) = observer.upgrade() {
                shared.on_key_changes(changes, after);
            }
        });
        shared
    }

    /// Changes the client limits, including for existing connections.
    pub(crate) fn limit_clients<T>(&self, change: impl FnOnce(&mut ClientLimits) -> T) -> T {
        self.limits.change(|limits| {
            let result = change(limits);
            self.pubsub.limit(limits.messages.hard_bytes());
            self.engine.limits.set_string_bytes_max(limits.argument_bytes_max);
            result
        })
    }

    /// Sets the channel on which new rings arrive. Call this before [`start`]. Later calls have no effect.
    ///
    /// A ring must be sent before the gate state derived from it is published, because a request that the gate rejects
    /// is redirected using the ring that is current at that moment.
    pub fn follow_ring(&self, rings: watch::Receiver<Option<Arc<Ring>>>) {
        let _first_wins = self.rings.set(rings);
    }

    /// Whether, in the newest ring, another member serves the shard and expects no more log records from this member.
    pub(crate) fn has_successor(&self) -> bool {
        let Some(ring) = self.ring() else { return false };
        let shard = ring.shard_of_member(self.holder.member);
        shard.is_none_or(|(_, shard)| shard.primary != self.holder && shard.pending_from.is_none())
    }

    /// Connects the server to its cluster, which is started later because it needs the server. Later calls change
    /// nothing.
    pub fn attach(&self, control: impl ControlPlane + 'static) {
        let _first_wins = self.control.set(Box::new(control));
    }

    pub(crate) fn control(&self) -> &dyn ControlPlane {
        struct Detached;
        impl ControlPlane for Detached {}
        self.control.get().map_or(&Detached, Box::as_ref)
    }

    pub fn storage(&self) -> Option<&dyn Persistence> {
        self.storage.as_deref()
    }

    /// Wakes waiting connections. Call this after publishing the gate, if [`Gate::publish`] asks for it, and after
    /// slots are reassigned.
    pub fn wake(&self) {
        self.hub.wake();
        self.outbox.wake();
        let role = self.gate.role();
        let ring = self.engine.slots().ring().0;
        let has_other_slots = self.assignment.update_slots(ring);
        if self.assignment.update_role(role) || has_other_slots {
            self.registry.poke_role_listeners();
        }
        if has_other_slots {
            self.traffic.reset_foreign(self.engine.slots());
            self.tracking.update_slots(self.engine.slots());
            if self.tracking.is_active() {
                self.assignment.slots_reassigned.notify_one();
            }
        }
    }

    /// Pauses writes for `duration`, as CLIENT PAUSE does.
    pub fn hold_writes(&self, duration: Duration) {
        let now = boot_now();
        self.pause.begin(self.clock.ms_of(now.plus(duration)), true, self.clock.ms_of(now));
    }

    /// Whether a CLIENT PAUSE is active. The data must then stay as it is, so no key may be expired or evicted.
    pub fn is_paused_by_client(&self) -> bool {
        self.pause.is_requested(self.clock.now_ms())
    }

    /// Whether a MONITOR or a CLIENT PAUSE here has to cover every read of the shard, so that replicas may answer none.
    pub fn wants_all_reads(&self) -> bool {
        let now_ms = self.clock.now_ms();
        self.monitors.is_wanted(now_ms) || self.pause.is_requested(now_ms) && !self.pause.allows_reads()
    }

    /// The setting `activedefrag`.
    pub fn defragments(&self) -> bool {
        self.stored_settings.defragments()
    }

    /// How much more memory clients may use before they reach their limit.
    pub fn client_bytes_left(&self) -> u64 {
        let most = Some(self.limits.memory_bytes_max()).filter(|most| *most > 0).unwrap_or(usize::MAX);
        most.saturating_sub(self.registry.memory_bytes()) as u64
    }

    /// The longest string that a client can read and change.
    pub fn string_bytes_max(&self) -> usize {
        let limits = self.limits.current();
        limits.argument_bytes_max.min(limits.replies.hard_bytes())
    }

    /// Call this after users have changed. Closes the connections of deleted users, and has subscribers recheck their
    /// channel permissions. The connections in `spared` are skipped, so that they can send a reply first.
    pub(crate) fn users_changed(&self, spared: &[u64]) {
        for client in self.registry.all() {
            if spared.contains(&client.id) {
                continue;
            }
            if self.acl.user(&client.names.lock().user).is_none() {
                client.request_close();
            } else if client.is_subscriber() {
                client.poke();
            }
        }
    }

    /// How long ago a client last sent a data command, in ms, or `None` if never. Commands about the connection, the
    /// ring or the process do not count, because monitoring would keep a retired member alive forever.
    #[must_use]
    pub fn last_use_ms(&self) -> Option<u64> {
        self.clock.last_use_ms()
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("holder", &self.holder)
            .field("clients", &self.registry.count())
            .finish_non_exhaustive()
    }
}

/// Whether the gate allows an access that is not a client's replica read: an internal access, or one that only the
/// primary may serve.
#[must_use]
pub fn permits(gate: &Gate, access: ringmaster_engine::Access, now: Mono) -> bool {
    gate.may_execute(gate_access(access), now) == Admission::Yes
}

pub(crate) fn gate_access(access: ringmaster_engine::Access) -> ringmaster_replica::Access {
    match access {
        ringmaster_engine::Access::Read => ringmaster_replica::Access::Read,
        ringmaster_engine::Access::Write | ringmaster_engine::Access::Delete => ringmaster_replica::Access::Write,
    }
}
