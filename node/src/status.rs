//! Reports this member's state: its status as JSON, and metrics for Prometheus. Read-only.

use std::sync::Arc;

use ringmaster_cluster::control::{Control, Driver};
use ringmaster_cluster::restart::FormerRing;
use ringmaster_cluster::storage::StorageReport;
use ringmaster_engine::Engine;
use ringmaster_ring::{Generation, Holder, MemberStatus, Ring, RingEpoch, Role, SyncProgress};
use ringmaster_runtime::control_plane::Persistence;
use ringmaster_runtime::env::{Env, RealEnv};
use ringmaster_runtime::memory;
use ringmaster_runtime::stats::{ClientStats, Sample, SampleValue, gauge};
use ringmaster_server::Shared;

use crate::metrics::{self, ClientCounts, LabelledMetrics};

pub struct Reporter {
    control: Arc<Control<RealEnv>>,
    clients: Arc<Shared>,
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
    /// After an in-process restart, the reporter serves the `former` ring until the member has a new one.
    pub fn new(
        control: Arc<Control<RealEnv>>,
        clients: Arc<Shared>,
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

    pub(crate) async fn wait_for_ring_after(&self, generation: Generation, epoch: RingEpoch) {
        let is_newer = |ring: &Arc<Ring>| (ring.generation, ring.epoch) > (generation, epoch);
        // The sender lives as long as `control`.
        let _ = self.control.view().subscribe().wait_for(|ring| ring.as_ref().is_some_and(is_newer)).await;
    }

    pub(crate) fn accepts_digest(&self, digest: &str) -> bool {
        self.clients.acl.default_accepts_digest(digest.as_bytes())
    }

    pub(crate) fn requires_authentication(&self) -> bool {
        self.clients.acl.is_authentication_required()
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

    pub(crate) fn server(&self) -> &Shared {
        &self.clients
    }

    pub fn engine(&self) -> &Arc<Engine> {
        self.control.driver().engine()
    }

    pub fn status(&self) -> MemberStatus {
        let storage = self.storage.as_ref().map(|storage| storage.status(self.control.driver().env().now()));
        let status = MemberStatus {
            room_bytes: memory::room(self.memory_beside_data),
            storage,
            hit_curves: crate::hit_curves::by_name(self.engine(), self.ring().as_deref()),
            compression: self.engine().compression.usage(),
            has_flushes: self.clients.audit.has_flushes(),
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
        let sum_imports = |field: fn(&SyncProgress) -> u64| {
            status.imports.iter().map(|import| field(&import.progress)).sum::<u64>() as f64
        };
        let mut samples = vec![
            gauge("keys", "Keys held", status.keys as f64),
            gauge("used_bytes", "Memory that the data occupies", status.used_bytes as f64),
            gauge(
                "max_bytes",
                "What the data may occupy; 0 for no limit",
                self.engine().limits.maxmemory_bytes() as f64,
            ),
            gauge("clients_with_sidecar", "Connections through a sidecar", status.connections.with_sidecar as f64),
            gauge(
                "clients_without_sidecar",
                "Other connections of applications",
                status.connections.without_sidecar as f64,
            ),
            gauge("in_sync", "1 if the ring has this process in sync", one_if(status.in_sync)),
            gauge("primary", "1 if it is the primary of its shard", one_if(status.role == Role::Primary)),
            gauge("serves", "1 if it is primary and would execute a write now", one_if(status.serves)),
            gauge("lag_records", "Records behind the primary", status.lag_records as f64),
            gauge("imports", "Moves of slots to this shard under way", status.imports.len() as f64),
            gauge("import_done_bytes", "What has arrived of these slots", sum_imports(|sync| sync.bytes_done)),
            gauge("import_size_bytes", "About how much they hold", sum_imports(|sync| sync.bytes_total)),
            gauge("import_bytes_per_second", "How fast they arrive", sum_imports(|sync| sync.bytes_per_second)),
            gauge("sequence", "Sequence of the last record held", status.position.seq.0 as f64),
            gauge("shard_epoch", "Shard epoch of the last record held", status.position.epoch.0 as f64),
            gauge("ring_epoch", "Newest ring known", status.ring_epoch.map_or(0.0, |epoch| epoch.0 as f64)),
            gauge("disk_full", "1 if it gives no votes since its disk is full", one_if(status.disk_full)),
            gauge("ring_leader", "1 if this member leads the ring", one_if(status.ring_leader == Some(status.member))),
        ];
        samples.extend(crate::memory_monitor::samples());
        samples.extend(self.clients.samples());
        samples.extend(self.storage.iter().flat_map(|storage| storage.samples(self.control.driver().env().now())));
        if let Some((encrypted, plain)) = self.control.driver().env().opened() {
            let counter = |name, help, count| Sample { name, help, value: SampleValue::Counter(count) };
            samples.push(counter("peer_tls_connections", "Connections with other members opened with TLS", encrypted));
            samples.push(counter("peer_plain_connections", "Connections with other members opened without TLS", plain));
        }
        let over_tls = self.clients.clients_over_tls();
        let ring = self.ring();
        let buckets = ring.iter().flat_map(|ring| &ring.buckets.buckets);
        let buckets =
            buckets.filter_map(|(name, bucket)| Some((name.clone(), self.engine().bucket_counts(bucket.db)?)));
        let labelled = LabelledMetrics {
            policy: self.engine().limits.eviction().name(),
            commands: self.clients.commands(),
            storage_problem: status.storage.and_then(|storage| storage.problem).map(|problem| problem.cause),
            clients: ClientCounts { plain: status.clients.saturating_sub(over_tls.unwrap_or(0)), over_tls },
            hit_curves: status.hit_curves,
            compression: crate::compressor::by_name(&status.compression, ring.as_deref()),
            buckets: buckets.collect(),
        };
        metrics::text(samples, self.driver().check_counters(), labelled)
    }
}

fn one_if(condition: bool) -> f64 {
    f64::from(u8::from(condition))
}
