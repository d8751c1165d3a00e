//! The serving side: clients' sockets, and the threads that execute their commands where they arrive.
//!
//! Owns connections from accept to close. In: bytes of clients; the gate and the ring, which the control side publishes. Out: calls
//! of the engine, and replies, each held back until the gate lets it go.
//!
//! ```text
//! listener ─ connection ─┬─ input    what was read and is not done with
//!   (one a thread)       ├─ dispatch one request: engine or session, under the gate
//!                        ├─ session  commands about the connection, the ring or the process
//!                        └─ pending  replies, in order, until they may leave
//! wake: gate published ─▶ threads with waiting connections ─▶ those whose answer is due
//! ```
//!
//! Serving threads share the engine, the gate and a few counters, and never wait for each other or for a control thread: a request
//! that cannot be executed now is parked in its connection, without an error, for as long as its client waits.

mod acl;
mod blocked;
mod buckets;
mod command_log;
mod config;
mod connection;
mod dispatch;
mod flush;
mod forward;
mod http_api;
mod input;
mod last_call;
mod latency;
mod limits;
mod listener;
mod longest;
mod mail;
mod memcached;
mod monitors;
mod news;
mod notifications;
mod pause;
mod pending;
mod ports;
mod process;
mod pubsub;
mod pulse;
mod registry;
mod retirement;
mod ring_config;
mod scripts;
mod session;
mod spare;
mod stats;
mod stream;
mod thread;
mod tls;
mod topology;
mod tracking;
mod wake;
mod way_back;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{Changed, Engine, Tag};
use ringmaster_replica::{Admission, Gate, Mono};
use ringmaster_ring::{Command, Holder, LongestWrite, ReplicaStatus, Ring, SyncProgress};
use tokio::sync::{Notify, watch};

pub use acl::{Acl, RuleError, UserFileError, UserFiles, user_problem};
pub use buckets::keep_buckets;
pub use config::setting_problem;
pub use flush::Flushed;
pub use forward::frames::{Frames, NoReply, Piece};
pub use limits::{ClientLimits, OutputLimit, set_limit};
pub use listener::{ServeError, ServeHandle, start};
pub use ports::ProtocolPort;
pub use pulse::Pulses;
pub use ring_config::OnProposed;
pub use stats::{CommandTotals, Stats, Times, Totals};
pub use tls::Tls;

use crate::bus::{Bus, Message, Scope};
use crate::env::boot_now;
use crate::metrics::{Sample, SampleValue};
use crate::peer::Secrets;
use crate::status::ClientStats;
use crate::storage::StorageReport;
use command_log::CommandLogs;
use config::Kept;
use flush::FlushElsewhere;
use forward::Detours;
use latency::LatencyMonitor;
use limits::Limits;
use monitors::Monitors;
use notifications::Notifications;
use pause::Pause;
use pubsub::PubSub;
use registry::Registry;
use retirement::Retirement;
use ring_config::RingConfig;
use scripts::Scripts;
use stats::Rates;
use tracking::Tracking;
use wake::WakeHub;

/// The version of Redis whose commands and replies are meant: clients choose their features by it.
pub(crate) const REDIS_VERSION: &str = "7.2.4";

/// How clients are served.
#[derive(Clone, Debug)]
pub struct ServeConfig {
    /// The address to listen on.
    pub bind: String,
    /// 0 lets the system choose: see [`ServeHandle::port`].
    pub client_port: u16,
    /// Where the whole cluster looks like one server, whether clients see Redis Cluster at the other port or not.
    pub outside_port: OutsidePort,
    /// Another port, for clients that came by an address that no member has: see `way_back`.
    pub guest_port: Option<u16>,
    /// Where clients of memcached and of HTTP are served.
    pub memcached_port: ProtocolPort,
    pub http_api_port: ProtocolPort,
    /// After how long without a reply their requests get an error. Clients of memcached wait for a second as a rule, and then avoid the server for long.
    pub memcached_patience_ms: u64,
    pub http_patience_ms: u64,
    pub threads: usize,
    /// Whether clients see Redis Cluster.
    pub cluster_mode: bool,
    /// What clients may take, until CONFIG SET says otherwise.
    pub limits: ClientLimits,
    /// No further request of a client is executed while this much of its replies waits to be sent.
    pub reply_backlog_bytes_max: usize,
    /// After how long requests that wait for a script are told that the member is busy, and SCRIPT KILL ends it; 0 for never.
    pub busy_reply_threshold_ms: u64,
    /// What one script may use.
    pub script_memory_bytes_max: usize,
    /// A client that takes nothing of what is sent to it for so long is closed.
    pub write_stall_ms_max: u64,
    /// Who may use DEBUG.
    pub debug_command: DebugCommand,
}

/// Whether there is an outside port, and which.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutsidePort {
    None,
    /// None if somebody else has it: nobody asked for it.
    IfFree(u16),
    /// 0 lets the system choose: see [`ServeHandle::outside_port`].
    At(u16),
}

/// Who may use DEBUG.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DebugCommand {
    No,
    /// Clients that connect from this machine.
    Local,
    Yes,
}

impl DebugCommand {
    fn name(self) -> &'static str {
        match self {
            Self::No => "no",
            Self::Local => "local",
            Self::Yes => "yes",
        }
    }
}

/// How a client has the member replaced, and asks whether somebody has.
struct Leaving {
    begin: Box<dyn Fn() + Send + Sync>,
    has_begun: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Default for ServeConfig {
    fn default() -> Self {
        Self {
            bind: "127.0.0.1".into(),
            client_port: 6379,
            outside_port: OutsidePort::None,
            guest_port: None,
            memcached_port: ProtocolPort::None,
            http_api_port: ProtocolPort::None,
            memcached_patience_ms: 800,
            http_patience_ms: 3_000,
            threads: 1,
            cluster_mode: true,
            limits: ClientLimits::default(),
            reply_backlog_bytes_max: 1 << 20,
            busy_reply_threshold_ms: 5_000,
            script_memory_bytes_max: 256 << 20,
            write_stall_ms_max: 60_000,
            debug_command: DebugCommand::No,
        }
    }
}

/// What the serving threads and the control side have in common.
pub struct Shared {
    pub(crate) holder: Holder,
    pub(crate) engine: Arc<Engine>,
    pub(crate) gate: Arc<Gate>,
    rings: OnceLock<watch::Receiver<Option<Arc<Ring>>>>,
    replication: OnceLock<Box<dyn Fn() -> Replication + Send + Sync>>,
    storage: OnceLock<Arc<StorageReport>>,
    leaving: OnceLock<Leaving>,
    hub: WakeHub,
    acl: Acl,
    registry: Arc<Registry>,
    pubsub: Arc<PubSub>,
    scripts: Scripts,
    tracking: Tracking,
    notifications: Notifications,
    observing: Mutex<()>,
    pause: Pause,
    bucket_rates: buckets::BucketRates,
    command_logs: CommandLogs,
    latency: LatencyMonitor,
    monitors: Monitors,
    kept: Kept,
    limits: Limits,
    bus: OnceLock<Bus>,
    /// By these, members know each other. None where nothing is forwarded.
    secrets: OnceLock<Secrets>,
    /// None where the member has no certificate.
    tls: OnceLock<Arc<Tls>>,
    ring_config: RingConfig,
    flush_elsewhere: FlushElsewhere,
    stats: Stats,
    rates: Rates,
    /// The most that the data has ever taken, in bytes.
    used_bytes_peak: AtomicU64,
    /// What the process occupied before it held any data.
    startup_bytes: u64,
    /// The gate's role when it was last published, and the ring by which the slots were last shared out.
    role: AtomicU64,
    slots_by: AtomicU64,
    /// Slots may have left: the connections have to be told that may have their keys in caches.
    slots_shared_out: Notify,
    started: Mono,
    /// When a client last sent a command on data, in ms after `started`, plus one; 0 for never.
    last_use: AtomicU64,
    announce_writes: OnceLock<Box<dyn Fn() + Send + Sync>>,
    last_call: last_call::LastCall,
    retirement: Retirement,
    detours: Detours,
}

/// What INFO, ROLE and WAIT say about replication, beyond what the ring says.
#[derive(Clone, Debug, Default)]
pub struct Replication {
    /// At a primary: who follows it, and how far they are.
    pub copies: Vec<ReplicaStatus>,
    /// At a replica: the full sync under way.
    pub sync: Option<SyncProgress>,
    /// At a replica: whether records or heartbeats of the primary arrive.
    pub linked: bool,
}

impl Shared {
    #[must_use]
    pub fn new(holder: Holder, engine: Arc<Engine>, gate: Arc<Gate>) -> Arc<Self> {
        let shared = Arc::new(Self {
            holder,
            engine,
            gate,
            rings: OnceLock::new(),
            replication: OnceLock::new(),
            storage: OnceLock::new(),
            leaving: OnceLock::new(),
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
            kept: Kept::default(),
            limits: Limits::default(),
            bus: OnceLock::new(),
            secrets: OnceLock::new(),
            tls: OnceLock::new(),
            ring_config: RingConfig::default(),
            flush_elsewhere: FlushElsewhere::default(),
            stats: Stats::default(),
            rates: Rates::default(),
            used_bytes_peak: AtomicU64::new(0),
            startup_bytes: crate::memory::resident_bytes().unwrap_or(0),
            role: AtomicU64::new(0),
            slots_by: AtomicU64::new(0),
            slots_shared_out: Notify::new(),
            started: boot_now(),
            last_use: AtomicU64::new(0),
            announce_writes: OnceLock::new(),
            last_call: last_call::LastCall::default(),
            retirement: Retirement::default(),
            detours: Detours::default(),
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
    fn limit_clients<T>(&self, change: impl FnOnce(&mut ClientLimits) -> T) -> T {
        self.limits.change(|limits| {
            let result = change(limits);
            self.pubsub.limit(limits.messages.hard_bytes());
            self.engine.set_string_bytes_max(limits.argument_bytes_max);
            result
        })
    }

    /// Has the engine tell of changes if anybody wants to hear of them.
    fn observe(&self) {
        // Two threads must not each ask before the other acts.
        let _in_turn = self.observing.lock();
        self.engine.observe(self.tracking.is_active() || self.notifications.are_on());
    }

    /// A key has changed. Called while its lane is held.
    fn note_change(&self, changed: &Changed<'_>) {
        // Whoever tracks keys or listens to their events is of no bucket.
        if ringmaster_ring::BUCKET_DATABASES.contains(&changed.db) {
            return;
        }
        self.tracking.changed(changed.key, |id| self.registry.find(id));
        if self.notifications.are_on() {
            self.notifications.tell(changed, &self.pubsub);
        }
    }

    /// Names where rings come from. To be called before [`start`]; later calls change nothing.
    ///
    /// A ring must be sent before the gate that follows from it is published: a request that the gate sends elsewhere is redirected by
    /// the ring that is found then.
    pub fn follow_ring(&self, rings: watch::Receiver<Option<Arc<Ring>>>) {
        let _first_wins = self.rings.set(rings);
    }

    /// Whether another member serves the shard by the newest ring, and expects no more records of this one.
    fn has_successor(&self) -> bool {
        let Some(ring) = self.rings.get().and_then(|rings| rings.borrow().clone()) else { return false };
        let shard = ring.shard_of_member(self.holder.member);
        shard.is_none_or(|(_, shard)| shard.primary != self.holder && shard.pending_from.is_none())
    }

    /// Names what answers questions about replication. Later calls change nothing.
    pub fn report_replication(&self, report: impl Fn() -> Replication + Send + Sync + 'static) {
        let _first_wins = self.replication.set(Box::new(report));
    }

    /// Names what answers questions about the disk. Later calls change nothing.
    pub(crate) fn report_storage(&self, report: Arc<StorageReport>) {
        let _first_wins = self.storage.set(report);
    }

    pub(crate) fn storage(&self) -> Option<&StorageReport> {
        self.storage.get().map(Arc::as_ref)
    }

    /// Names what has this member replaced, for SHUTDOWN, and what says whether that was asked for. Later calls change nothing.
    pub fn leave_by(
        &self,
        begin: impl Fn() + Send + Sync + 'static,
        has_begun: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        let _first_wins = self.leaving.set(Leaving { begin: Box::new(begin), has_begun: Box::new(has_begun) });
    }

    /// Asks to be replaced. Says whether there is anybody to ask.
    fn leave(&self) -> bool {
        let leaving = self.leaving.get();
        leaving.inspect(|leaving| (leaving.begin)()).is_some()
    }

    fn is_leaving(&self) -> bool {
        self.leaving.get().is_some_and(|leaving| (leaving.has_begun)())
    }

    /// Names what proposes to the ring what clients set for all members. Without it, each member has settings of its own. Later calls change
    /// nothing.
    pub fn propose_by(&self, propose: impl Fn(Command, OnProposed) + Send + Sync + 'static) {
        self.ring_config.propose_by(propose);
    }

    /// Names what flushes slots that have left this shard, where they are now: see [`Flushed`]. It says whether there are any. Later calls change
    /// nothing.
    pub fn flush_elsewhere_by(&self, begin: impl Fn(Option<u8>, Flushed) -> bool + Send + Sync + 'static) {
        self.flush_elsewhere.begin_by(begin);
    }

    /// Names what flushes a tag of a database in all shards. Later calls change nothing.
    pub fn flush_tags_by(&self, begin: impl Fn(u8, Tag, Flushed) + Send + Sync + 'static) {
        self.flush_elsewhere.begin_tags_by(begin);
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

    /// Delivers what was published at another member.
    pub fn deliver(&self, message: &Message) {
        let _reached = self.reach(message);
    }

    /// Sends a message to the subscribers of this member. Returns how many there are.
    fn reach(&self, message: &Message) -> usize {
        let Message { scope, channel, payload } = message;
        match scope {
            Scope::Ring => self.pubsub.publish(channel, payload),
            Scope::Shard => self.pubsub.publish_in_shard(channel, payload),
        }
    }

    /// Sends a message to all members in its scope. Returns how many subscribers of this member it reached.
    fn publish(&self, message: Message) -> usize {
        let reached = self.reach(&message);
        if let Some(bus) = self.bus.get() {
            bus.send(message);
        }
        reached
    }

    /// Has each serving thread call `announce` after a batch of writes. To be called before the threads begin.
    pub fn announce_writes_by(&self, announce: impl Fn() + Send + Sync + 'static) {
        self.announce_writes.get_or_init(|| Box::new(announce));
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
            self.tracking.note_slots(self.engine.slots(), |id| self.registry.find(id));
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
    pub(crate) fn defragments(&self) -> bool {
        config::defragments(self)
    }

    /// How much more memory clients may take than they hold now.
    pub(crate) fn client_bytes_left(&self) -> u64 {
        let most = Some(self.limits.memory_bytes_max()).filter(|most| *most > 0).unwrap_or(usize::MAX);
        most.saturating_sub(self.registry.memory_bytes()) as u64
    }

    /// The users, which may be changed while clients are served.
    pub fn acl(&self) -> &Acl {
        &self.acl
    }

    /// To be called after users have changed: closes the connections of those that are no more, and has subscribers look at what they may hear.
    /// Connections that are spared get a reply first.
    fn users_changed(&self, spared: &[u64]) {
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

    /// How long ago a client last sent a command on data, in ms; none if none ever did. Questions about the connection, the ring or
    /// the process do not count: monitoring would keep a retired member for ever.
    #[must_use]
    pub fn last_use_ms(&self) -> Option<u64> {
        let at = self.last_use.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.now_ms().saturating_sub(at))
    }

    fn note_use(&self, now: Mono) {
        let at = self.ms_of(now).saturating_add(1);
        // The line is shared by all threads: it is written once a millisecond at most.
        if self.last_use.load(Ordering::Relaxed) < at {
            self.last_use.store(at, Ordering::Relaxed);
        }
    }

    fn replication(&self) -> Replication {
        self.replication.get().map(|report| report()).unwrap_or_default()
    }

    /// Looks how much the data takes now. Returns the most that it has ever taken, as far as anybody looked.
    fn note_used_bytes(&self) -> u64 {
        let used = self.engine.used_bytes();
        self.used_bytes_peak.fetch_max(used, Ordering::Relaxed).max(used)
    }

    fn uptime_ms(&self) -> u64 {
        self.now_ms()
    }

    /// Milliseconds since the start, as connections note times.
    fn now_ms(&self) -> u64 {
        self.ms_of(boot_now())
    }

    fn ms_of(&self, now: Mono) -> u64 {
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

fn gate_access(access: ringmaster_engine::Access) -> ringmaster_replica::Access {
    match access {
        ringmaster_engine::Access::Read => ringmaster_replica::Access::Read,
        ringmaster_engine::Access::Write => ringmaster_replica::Access::Write,
    }
}

impl ClientStats for Shared {
    fn has_passwords(&self) -> bool {
        self.acl.has_passwords()
    }

    fn clients(&self) -> u64 {
        self.registry.count() as u64
    }

    fn clients_over_tls(&self) -> Option<u64> {
        self.tls.get().map(|_| self.registry.over_tls() as u64)
    }

    fn clients_lately_over_tls(&self, within_ms: u64) -> u64 {
        self.tls.get().map_or(0, |_| self.registry.lately_over_tls(within_ms) as u64)
    }

    fn last_use_ms(&self) -> Option<u64> {
        Self::last_use_ms(self)
    }

    fn longest_write(&self) -> Option<LongestWrite> {
        self.stats.longest_write(boot_now())
    }

    fn work(&self) -> ringmaster_ring::Work {
        self.stats.work()
    }

    fn samples(&self) -> Vec<Sample> {
        let Totals {
            commands,
            connections_accepted,
            connections_refused,
            bytes_read,
            bytes_written,
            moved,
            forwarded,
            parked,
            rerun,
            unanswerable,
            protocol_errors,
            slow_readers,
            auth_failures,
            errors,
            keyspace_hits,
            keyspace_misses,
        } = self.stats();
        let counters = [
            ("commands", "Requests executed or refused", commands),
            ("connections_accepted", "Connections taken in", connections_accepted),
            ("connections_refused", "Connections turned away: too many", connections_refused),
            ("read_bytes", "Bytes read from clients", bytes_read),
            ("written_bytes", "Bytes written to clients", bytes_written),
            ("moved", "Requests redirected to another member", moved),
            ("forwarded", "Connections whose requests another member executes, since they began", forwarded),
            ("parked", "Requests that waited for a change of role", parked),
            ("rerun", "Reads executed again after a change of role", rerun),
            ("unanswerable", "Connections closed because a request could not be answered any more", unanswerable),
            ("protocol_errors", "Connections closed because they broke the protocol", protocol_errors),
            ("slow_readers", "Connections closed because they did not read their replies", slow_readers),
            ("auth_failures", "Wrong passwords", auth_failures),
            ("error_replies", "Replies that were errors", errors),
            (
                "messages_dropped",
                "Messages that some member of the ring did not get",
                self.bus.get().map_or(0, Bus::dropped),
            ),
            ("expired_keys", "Keys taken out because they had expired", self.engine.expired_keys()),
            ("evicted_keys", "Keys taken out to make room", self.engine.evicted_keys()),
            ("refill_tokens", "Refill tokens given to clients", self.engine.refill_counts().given),
            ("refills_refused", "Refills whose tokens were void", self.engine.refill_counts().refused),
            ("keyspace_hits", "Reads that found something", keyspace_hits),
            ("keyspace_misses", "Reads that found nothing", keyspace_misses),
            ("clients_evicted", "Connections closed because clients held too much together", self.registry.evicted()),
        ];
        let counters = counters.into_iter().chain(self.tls.get().into_iter().flat_map(|tls| tls.counters()));
        let counters = counters.map(|(name, help, value)| Sample { name, help, value: SampleValue::Counter(value) });
        let waiting = "Connections whose oldest request waits for a role or for acknowledgements";
        let longest_write_s = self.longest_write().map_or(0.0, |write| write.took_us as f64 / 1e6);
        let gauges = [
            ("clients_blocked", waiting, self.registry.blocked() as f64),
            ("client_bytes", "Memory that clients hold together", self.registry.memory_bytes() as f64),
            ("longest_write_seconds", "The longest write of the last minute", longest_write_s),
        ];
        let validity_s = self.tls.get().and_then(|tls| tls.validity_s());
        let certificate = validity_s.map(|(not_before_s, not_after_s)| {
            [
                ("certificate_not_before_timestamp_seconds", "From when the certificate is valid", not_before_s as f64),
                ("certificate_not_after_timestamp_seconds", "Until when the certificate is valid", not_after_s as f64),
            ]
        });
        let gauges = gauges.into_iter().chain(certificate.into_iter().flatten());
        let gauges = gauges.map(|(name, help, value)| Sample { name, help, value: SampleValue::Gauge(value) });
        counters.chain(gauges).collect()
    }

    fn commands(&self) -> Vec<CommandTotals> {
        self.stats.by_command()
    }
}
