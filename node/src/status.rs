//! What this member reports of itself: status as JSON, metrics for Prometheus. It reads, and changes nothing.

use std::sync::Arc;

use ringmaster_engine::Engine;
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{Holder, LongestWrite, MemberStatus, Position, Ring, RingEpoch, Role, SyncProgress, Work};

use crate::anew::FormerRing;
use crate::control::{Control, Driver};
use crate::env::{Env, RealEnv};
use crate::memory;
use crate::metrics::{self, Connected, Labelled, Sample, SampleValue, gauge};
use crate::serve::CommandTotals;
use crate::storage::StorageReport;

/// What the serving side knows of its clients.
pub trait ClientStats: Send + Sync {
    /// How many are connected.
    fn clients(&self) -> u64;
    /// How many of them use TLS; none where they cannot.
    fn clients_over_tls(&self) -> Option<u64> {
        None
    }
    /// The same, but at least 1 if such a client has left in the last `_within_ms`.
    fn clients_lately_over_tls(&self, _within_ms: u64) -> u64 {
        0
    }
    /// How long ago a client last sent a command, in ms.
    fn last_use_ms(&self) -> Option<u64>;
    /// The longest write of the last minute.
    fn longest_write(&self) -> Option<LongestWrite> {
        None
    }
    /// What was executed for them.
    fn work(&self) -> Work {
        Work::new()
    }
    /// Whether any user needs a password.
    fn has_passwords(&self) -> bool {
        false
    }
    /// Its counters and gauges.
    fn samples(&self) -> Vec<Sample>;
    /// Every command that was sent; none where no client is served.
    fn commands(&self) -> Vec<CommandTotals> {
        Vec::new()
    }
}

pub struct Reporter {
    control: Arc<Control<RealEnv>>,
    clients: Arc<dyn ClientStats>,
    former: Option<FormerRing>,
    memory_beside_data: Option<u64>,
    storage: Option<Arc<StorageReport>>,
}

impl std::fmt::Debug for Reporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reporter").finish_non_exhaustive()
    }
}

impl Reporter {
    /// A process that has begun anew tells the ring that it knew before, until it knows another.
    pub fn new(
        control: Arc<Control<RealEnv>>,
        clients: Arc<dyn ClientStats>,
        former: Option<FormerRing>,
        memory_beside_data: Option<u64>,
    ) -> Self {
        Self { control, clients, former, memory_beside_data, storage: None }
    }

    pub(crate) fn with_storage(self, storage: Option<Arc<StorageReport>>) -> Self {
        Self { storage, ..self }
    }

    pub fn holder(&self) -> Holder {
        self.control.driver().holder()
    }

    pub fn ring(&self) -> Option<Arc<Ring>> {
        self.control.view().ring().or_else(|| self.former.as_ref().map(|former| Arc::clone(&former.ring)))
    }

    pub fn has_passwords(&self) -> bool {
        self.clients.has_passwords()
    }

    pub fn logged_ring(&self) -> Option<Arc<Ring>> {
        self.control.logged_ring()
    }

    pub fn rings_after(&self, epoch: RingEpoch) -> Vec<Arc<Ring>> {
        self.control.rings_after(epoch)
    }

    pub(crate) fn driver(&self) -> &Arc<Driver<RealEnv>> {
        self.control.driver()
    }

    pub fn engine(&self) -> &Arc<Engine> {
        self.control.driver().engine()
    }

    pub fn status(&self) -> MemberStatus {
        let storage = self.storage.as_ref().map(|storage| storage.status(self.control.driver().env().now()));
        let status = MemberStatus {
            room_bytes: memory::room(self.memory_beside_data),
            storage,
            ..self.control.status(&*self.clients)
        };
        match &self.former {
            Some(FormerRing { ring, boot }) if status.ring_epoch.is_none() => {
                MemberStatus { ring_epoch: Some(ring.epoch), former_boot: Some(*boot), ..status }
            }
            Some(_) | None => status,
        }
    }

    /// Metrics in the OpenMetrics text format.
    pub fn metrics(&self) -> String {
        let status = self.status();
        let of_imports = |figure: fn(&SyncProgress) -> u64| {
            status.imports.iter().map(|import| figure(&import.progress)).sum::<u64>() as f64
        };
        let mut samples = vec![
            gauge("keys", "Keys held", status.keys as f64),
            gauge("used_bytes", "Memory that the data occupies", status.used_bytes as f64),
            gauge("max_bytes", "What the data may occupy; 0 for no limit", self.engine().maxmemory_bytes() as f64),
            gauge("in_sync", "1 if the ring has this process in sync", one_if(status.in_sync)),
            gauge("primary", "1 if it is the primary of its shard", one_if(status.role == Role::Primary)),
            gauge("serves", "1 if it is primary and would execute a write now", one_if(status.serves)),
            gauge("lag_records", "Records behind the primary", status.lag_records as f64),
            gauge("imports", "Moves of slots to this shard under way", status.imports.len() as f64),
            gauge("import_done_bytes", "What has arrived of these slots", of_imports(|sync| sync.bytes_done)),
            gauge("import_size_bytes", "About how much they hold", of_imports(|sync| sync.bytes_total)),
            gauge("import_bytes_per_second", "How fast they arrive", of_imports(|sync| sync.bytes_per_second)),
            gauge("sequence", "Sequence of the last record held", status.position.seq.0 as f64),
            gauge("shard_epoch", "Shard epoch of the last record held", status.position.epoch.0 as f64),
            gauge("ring_epoch", "Newest ring known", status.ring_epoch.map_or(0.0, |epoch| epoch.0 as f64)),
            gauge("disk_full", "1 if it gives no votes since its disk is full", one_if(status.disk_full)),
            gauge("ring_leader", "1 if this member leads the ring", one_if(status.ring_leader == Some(status.member))),
        ];
        samples.extend(memory::monitor::samples());
        samples.extend(self.clients.samples());
        samples.extend(self.storage.iter().flat_map(|storage| storage.samples(self.control.driver().env().now())));
        if let Some((encrypted, plain)) = self.control.driver().env().opened() {
            let counter = |name, help, count| Sample { name, help, value: SampleValue::Counter(count) };
            samples.push(counter("peer_tls_connections", "Connections with other members opened with TLS", encrypted));
            samples.push(counter("peer_plain_connections", "Connections with members too old for TLS", plain));
        }
        let over_tls = self.clients.clients_over_tls();
        let labelled = Labelled {
            policy: self.engine().eviction().name(),
            commands: self.clients.commands(),
            storage_problem: status.storage.and_then(|storage| storage.problem).map(|problem| problem.cause),
            clients: Connected { plain: status.clients.saturating_sub(over_tls.unwrap_or(0)), over_tls },
        };
        metrics::text(samples, labelled)
    }
}

impl<E: Env> Control<E> {
    /// What this member says of itself.
    pub fn status(&self, clients: &dyn ClientStats) -> MemberStatus {
        let (driver, ring) = (self.driver(), self.view().ring());
        driver.tell_log_end();
        let (identity, slots) = (self.identity(), driver.engine().slots());
        let shard = self.config().shard;
        let of_shard =
            driver.inspect(|replica| (replica.role(), replica.position(), replica.lag_records(), replica.replicas()));
        let holder = driver.holder();
        let of_witness = || (witness_role(ring.as_deref(), holder), Position::default(), 0, Vec::new());
        let (role, position, lag_records, copies) = of_shard.unwrap_or_else(of_witness);
        let serves = driver.gate().may_execute(Access::Write, driver.env().now()) == Admission::Yes;
        let linger_ms = ring.as_ref().map_or(0, |ring| u64::from(ring.settings.linger_s).saturating_mul(1_000));
        MemberStatus {
            cluster: identity.cluster,
            generation: identity.generation,
            member: identity.member,
            shard,
            presence: self.presence(),
            ring_epoch: ring.as_ref().map(|ring| ring.epoch),
            ring_epoch_of_data: (!slots.is_current()).then(|| slots.named_ring()),
            ring_leader: self.ring_leader().filter(|_| self.ring_leader_is_known()),
            role,
            serves,
            in_sync: ring.as_ref().is_some_and(|ring| shard.is_some() && ring.is_ready(holder)),
            position,
            lag_records,
            sync: driver.sync_progress(),
            copies,
            keys: driver.engine().key_count(),
            used_bytes: driver.engine().used_bytes(),
            clients: clients.clients(),
            clients_over_tls: clients.clients_lately_over_tls(linger_ms),
            last_client_use_ms: self.last_use_ms(clients),
            retired_ms: self.retired_ms(),
            terminating: self.is_leaving(),
            disk_full: self.consensus().disk_is_full(),
            former_boot: None,
            electorates: Some(self.consensus().electorates()),
            imports: driver.import_progress(),
            longest_write: clients.longest_write(),
            work: clients.work(),
            buckets: driver.engine().bucket_uses(),
            room_bytes: None,
            storage: None,
        }
    }
}

fn witness_role(ring: Option<&Ring>, holder: Holder) -> Role {
    let member = ring.and_then(|ring| ring.members.get(&holder.member));
    match member {
        None => Role::Idle,
        Some(member) if member.is_active() => Role::Witness,
        Some(_) => Role::Retired,
    }
}

fn one_if(holds: bool) -> f64 {
    f64::from(u8::from(holds))
}
