//! What the serving threads share: clients, users, settings, channels, tracked keys and counters.

pub(crate) mod acl;
pub(crate) mod buckets;
pub(crate) mod command_log;
pub(crate) mod config;
mod events;
pub(crate) mod flush;
pub(crate) mod following;
pub(crate) mod handovers;
pub(crate) mod last_call;
pub(crate) mod latency;
pub(crate) mod limits;
pub(crate) mod longest;
pub(crate) mod mail;
pub(crate) mod monitors;
pub(crate) mod notifications;
pub(crate) mod options;
pub(crate) mod pause;
pub(crate) mod process;
pub(crate) mod pubsub;
pub(crate) mod registry;
pub(crate) mod retirement;
pub(crate) mod ring_config;
pub(crate) mod samples;
pub(crate) mod scripts;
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
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use acl::Acl;
use command_log::CommandLogs;
use config::Kept;
use handovers::Handovers;
use latency::LatencyMonitor;
use limits::{ClientLimits, Limits};
use monitors::Monitors;
use notifications::Notifications;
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
use scripts::Scripts;
use stats::{Rates, Stats, Totals};
use tls::Tls;
use tokio::sync::{Notify, watch};
use tracking::Tracking;
use wake::WakeHub;

/// The version of Redis whose commands and replies are meant: clients choose their features by it.
pub(crate) const REDIS_VERSION: &str = "7.2.4";

/// What the serving threads and the control side have in common.
pub struct Shared {
    pub(crate) holder: Holder,
    pub(crate) engine: Arc<Engine>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) rings: OnceLock<watch::Receiver<Option<Arc<Ring>>>>,
    pub(crate) storage: OnceLock<Arc<dyn Persistence>>,
    pub(crate) hub: WakeHub,
    pub(crate) acl: Acl,
    pub(crate) registry: Arc<Registry>,
    pub(crate) pubsub: Arc<PubSub>,
    pub(crate) scripts: Scripts,
    pub(crate) tracking: Tracking,
    pub(crate) notifications: Notifications,
    pub(crate) observing: Mutex<()>,
    pub(crate) pause: Pause,
    pub(crate) bucket_rates: buckets::BucketRates,
    pub(crate) command_logs: CommandLogs,
    pub(crate) latency: LatencyMonitor,
    pub(crate) monitors: Monitors,
    pub(crate) traffic: traffic::Traffic,
    pub(crate) kept: Kept,
    pub(crate) limits: Limits,
    pub(crate) bus: OnceLock<Bus>,
    /// By these, members know each other. None where nothing is forwarded.
    pub(crate) secrets: OnceLock<Secrets>,
    /// None where the member has no certificate.
    pub(crate) tls: OnceLock<Arc<Tls>>,
    pub(crate) ring_config: RingConfig,
    pub(crate) stats: Stats,
    pub(crate) rates: Rates,
    /// The most that the data has ever taken, in bytes.
    pub(crate) used_bytes_peak: AtomicU64,
    /// What the process occupied before it held any data.
    pub(crate) startup_bytes: u64,
    /// The gate's role when it was last published, and the ring by which the slots were last shared out.
    pub(crate) role: AtomicU64,
    pub(crate) slots_by: AtomicU64,
    /// Slots may have left: the connections have to be told that may have their keys in caches.
    pub(crate) slots_shared_out: Notify,
    pub(crate) started: Mono,
    /// When a client last sent a command on data, in ms after `started`, plus one; 0 for never.
    pub(crate) last_use: AtomicU64,
    control: OnceLock<Box<dyn ControlPlane>>,
    pub(crate) last_call: last_call::LastCall,
    pub(crate) retirement: Retirement,
    pub(crate) handovers: Handovers,
    pub(crate) following: following::Following,
}

impl Shared {
    #[must_use]
    pub fn new(holder: Holder, engine: Arc<Engine>, gate: Arc<Gate>) -> Arc<Self> {
        let shared = Arc::new(Self {
            holder,
            engine,
            gate,
            rings: OnceLock::new(),
            storage: OnceLock::new(),
            hub: WakeHub::default(),
            acl: Acl::default(),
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
            kept: Kept::default(),
            limits: Limits::default(),
            bus: OnceLock::new(),
            secrets: OnceLock::new(),
            tls: OnceLock::new(),
            ring_config: RingConfig::default(),
            stats: Stats::default(),
            rates: Rates::default(),
            used_bytes_peak: AtomicU64::new(0),
            startup_bytes: ringmaster_runtime::memory::resident_bytes().unwrap_or(0),
            role: AtomicU64::new(0),
            slots_by: AtomicU64::new(0),
            slots_shared_out: Notify::new(),
            started: boot_now(),
            last_use: AtomicU64::new(0),
            control: OnceLock::new(),
            last_call: last_call::LastCall::default(),
            retirement: Retirement::default(),
            handovers: Handovers::default(),
            following: following::Following::default(),
        });
        let observer = Arc::downgrade(&shared);
        shared.engine.on_change(move |changed| {
            if let Some(shared) = observer.upgrade() {
                shared.note_change(changed);
            }
        });
        shared
    }

    /// Changes what clients may take, for those that are connected too.
    pub(crate) fn limit_clients<T>(&self, change: impl FnOnce(&mut ClientLimits) -> T) -> T {
        self.limits.change(|limits| {
            let result = change(limits);
            self.pubsub.limit(limits.messages.hard_bytes());
            self.engine.set_string_bytes_max(limits.argument_bytes_max);
            result
        })
    }

    /// Names where rings come from. To be called before [`start`]; later calls change nothing.
    ///
    /// A ring must be sent before the gate that follows from it is published: a request that the gate sends elsewhere is redirected by
    /// the ring that is found then.
    pub fn follow_ring(&self, rings: watch::Receiver<Option<Arc<Ring>>>) {
        let _first_wins = self.rings.set(rings);
    }

    /// Whether another member serves the shard by the newest ring, and expects no more records of this one.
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

    /// Names what answers questions about the disk. Later calls change nothing.
    pub fn report_storage(&self, report: Arc<dyn Persistence>) {
        let _first_wins = self.storage.set(report);
    }

    pub fn storage(&self) -> Option<&dyn Persistence> {
        self.storage.get().map(Arc::as_ref)
    }

    /// Names the ring's secrets: members that know them may speak for their clients. Later calls change nothing.
    pub fn trust(&self, secrets: Secrets) {
        let _first_wins = self.secrets.set(secrets);
    }

    /// Offers TLS to clients that come from now on. Later calls change nothing.
    pub fn offer_tls(&self, tls: Arc<Tls>) {
        let _first_wins = self.tls.set(tls);
    }

    /// Names what carries messages to other members. Later calls change nothing.
    pub fn send_messages_by(&self, bus: Bus) {
        let _first_wins = self.bus.set(bus);
    }

    /// To be called after the gate was published, if [`Gate::publish`] said so, and after the slots were shared out.
    pub fn wake(&self) {
        self.hub.wake();
        let (role, ring) = (self.gate.role(), self.engine.slots().ring().0);
        // Most calls come because writes were committed: these are not to write to another shared line.
        let has_other_slots =
            self.slots_by.load(Ordering::SeqCst) != ring && self.slots_by.swap(ring, Ordering::SeqCst) != ring;
        if self.role.swap(role, Ordering::SeqCst) != role || has_other_slots {
            self.registry.poke_role_listeners();
        }
        if has_other_slots {
            self.traffic.reset_foreign(self.engine.slots());
            self.tracking.note_slots(self.engine.slots());
            if self.tracking.is_active() {
                self.slots_shared_out.notify_one();
            }
        }
    }

    /// Has writes wait for so long from now on, as CLIENT PAUSE does.
    pub fn hold_writes(&self, span: Duration) {
        let now = boot_now();
        self.pause.begin(self.ms_of(now.plus(span)), true, self.ms_of(now));
    }

    /// The setting `activedefrag`.
    pub fn defragments(&self) -> bool {
        config::defragments(self)
    }

    /// How much more memory clients may take than they hold now.
    pub fn client_bytes_left(&self) -> u64 {
        let most = Some(self.limits.memory_bytes_max()).filter(|most| *most > 0).unwrap_or(usize::MAX);
        most.saturating_sub(self.registry.memory_bytes()) as u64
    }

    /// The longest string that a client can read and change.
    pub fn string_bytes_max(&self) -> usize {
        let limits = self.limits.present();
        limits.argument_bytes_max.min(limits.replies.hard_bytes())
    }

    /// The users, which may be changed while clients are served.
    pub fn acl(&self) -> &Acl {
        &self.acl
    }

    /// To be called after users have changed: closes the connections of those that are no more, and has subscribers look at what they may hear.
    /// Connections that are spared get a reply first.
    pub(crate) fn users_changed(&self, spared: &[u64]) {
        for client in self.registry.all() {
            if spared.contains(&client.id) {
                continue;
            }
            if self.acl.user(&client.names.lock().user).is_none() {
                client.ask_to_close();
            } else if client.is_subscriber() {
                client.poke();
            }
        }
    }

    /// The sums of what all serving threads have counted.
    #[must_use]
    pub fn stats(&self) -> Totals {
        self.stats.totals()
    }

    /// The hits and misses in a bucket, or outside buckets.
    #[must_use]
    pub fn lookups(&self, bucket: Option<u8>) -> ringmaster_engine::Lookups {
        self.stats.lookups_of_bucket(bucket.unwrap_or(0))
    }

    /// How long ago a client last sent a command on data, in ms; none if none ever did. Questions about the connection, the ring or
    /// the process do not count: monitoring would keep a retired member for ever.
    #[must_use]
    pub fn last_use_ms(&self) -> Option<u64> {
        let at = self.last_use.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.now_ms().saturating_sub(at))
    }

    pub(crate) fn note_use(&self, now: Mono) {
        let at = self.ms_of(now).saturating_add(1);
        // The line is shared by all threads: it is written once a millisecond at most.
        if self.last_use.load(Ordering::Relaxed) < at {
            self.last_use.store(at, Ordering::Relaxed);
            ringmaster_runtime::threads::idle::note_activity();
        }
    }

    /// Looks how much the data takes now. Returns the most that it has ever taken, as far as anybody looked.
    pub(crate) fn note_used_bytes(&self) -> u64 {
        let used = self.engine.used_bytes();
        self.used_bytes_peak.fetch_max(used, Ordering::Relaxed).max(used)
    }

    pub(crate) fn uptime_ms(&self) -> u64 {
        self.now_ms()
    }

    /// Milliseconds since the start, as connections note times.
    pub(crate) fn now_ms(&self) -> u64 {
        self.ms_of(boot_now())
    }

    pub(crate) fn ms_of(&self, now: Mono) -> u64 {
        now.ms_since(self.started)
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

/// Whether the gate lets the engine do something that no client asked for, or that a client may do at the primary alone.
#[must_use]
pub fn permits(gate: &Gate, access: ringmaster_engine::Access, now: Mono) -> bool {
    gate.may_execute(gate_access(access), now) == Admission::Yes
}

pub(crate) fn gate_access(access: ringmaster_engine::Access) -> ringmaster_replica::Access {
    match access {
        ringmaster_engine::Access::Read => ringmaster_replica::Access::Read,
        ringmaster_engine::Access::Write => ringmaster_replica::Access::Write,
    }
}
