//! Parse, don't validate: a `CacheCluster` becomes a [`Spec`], the only form of it that anything else reads.

mod embedded;
mod migration;
mod network;
mod pod;
mod validate;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::LocalObjectReference;
use ringmaster_ring::{Acks, ClusterUuid, OnDataLoss, Settings, ShardId, TlsUse};

use crate::crd::{self, CacheCluster, CacheClusterSpec, OnCordon, OnNoRoom};
use crate::persistence::{Medium, Persistence, Volumes};
use crate::window::MaintenanceWindow;
use crate::{Bytes, TemplateHash, names};
pub use network::AllowedPeers;
pub use pod::PodExtras;

/// The validated spec of a cluster, with all defaults filled in and all values parsed.
#[derive(Clone, Debug, PartialEq)]
pub struct Spec {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    /// See [`CacheCluster::ring_uid`]. `uuid` is the same UID, parsed into a number.
    pub ring_uid: String,
    pub uuid: ClusterUuid,
    pub observed_generation: i64,
    pub shards: u16,
    pub copies: u16,
    pub image: String,
    pub image_pull_secrets: Vec<LocalObjectReference>,
    pub template: TemplateHash,
    pub memory_max: Bytes,
    /// The buffer memory shared by all clients of a member. `None` derives it from `memory_max`.
    pub client_memory: Option<Bytes>,
    pub policy: crd::EvictionPolicy,
    pub cpu_request: Option<String>,
    pub cpu_limit: Option<String>,
    /// `None` derives the number of threads from the CPU request.
    pub threads: Option<u16>,
    pub min_in_sync: u16,
    pub acks: Acks,
    pub on_data_loss: OnDataLoss,
    pub copy_lag_ms_max: u32,
    /// `None` if data is kept only in memory.
    pub persistence: Option<Persistence>,
    pub placement: crd::PlacementRules,
    pub pod: crd::PodSettings,
    pub pod_extras: PodExtras,
    pub service: crd::ServiceSettings,
    pub network_policy: Option<AllowedPeers>,
    pub on_cordon: OnCordon,
    pub on_no_room: OnNoRoom,
    /// Whether `maintenance.paused` suspends the operator's changes.
    pub paused: bool,
    /// When routine replacements may start. `None` means at any time.
    pub window: Option<MaintenanceWindow>,
    /// None for automatic.
    pub surge_max: Option<usize>,
    /// How long a canary runs as a replica, and then as a primary. 0 disables the canary.
    pub canary_s: u32,
    pub repair_after_s: u32,
    pub linger_s: u32,
    pub sync_bytes_per_second: Option<Bytes>,
    pub password: Option<crd::SecretKey>,
    pub users: Vec<crd::User>,
    /// Server settings, by their lowercase `CONFIG SET` names.
    pub config: BTreeMap<String, String>,
    pub tls: Option<crd::Tls>,
    pub expose: Option<crd::Expose>,
    pub memcached: bool,
    /// The name under which Sentinel clients ask for the primary.
    pub sentinel: Option<String>,
    pub cluster_mode: bool,
    pub addresses: Option<crd::ClientAddresses>,
    /// The resource's spec that this was parsed from, with the effective image filled in.
    source: CacheClusterSpec,
}

/// Something in the resource that the operator cannot act on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct SpecProblem {
    pub field: &'static str,
    pub why: String,
}

pub(crate) fn describe_problems(problems: &[SpecProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// The greatest number of members that a cluster may ask for.
pub const MEMBERS_MAX: i32 = 400;
/// Names of pods and Services add a suffix to the cluster's, within 63 characters.
pub const NAME_LENGTH_MAX: usize = 40;

impl Spec {
    /// Parses and validates a resource. `image` is the default if the resource names none.
    ///
    /// # Errors
    /// All problems found, not just the first.
    pub fn of(cluster: &CacheCluster, image: &str) -> Result<Self, Vec<SpecProblem>> {
        let cluster = &*cluster.with_password_secret();
        let mut problems = Vec::new();
        let mut reject = |field: &'static str, why: &str| problems.push(SpecProblem { field, why: why.to_owned() });
        let meta = &cluster.metadata;
        let spec = &cluster.spec;
        let CacheClusterSpec { consistency, maintenance, .. } = spec;
        // The status lists problems in the order of these calls.
        let (name, uuid) = validate::identity(cluster, &mut reject);
        validate::member_counts(spec, &mut reject);
        let memory_max = validate::memory_max(&spec.memory.max, &mut reject);
        let persistence = validate::storage(spec, memory_max, &mut reject);
        let client_memory = validate::client_memory(&spec.memory.clients, &mut reject);
        let (cpu_request, cpu_limit) = validate::cpu(spec, &mut reject);
        let (sync_bytes_per_second, window) = validate::maintenance(maintenance, &mut reject);
        let pod_extras = pod::read(&spec.pod, &mut reject);
        let service = spec.service.clone().unwrap_or_default();
        network::check_annotations(&service, &mut reject);
        let network_policy = spec.network_policy.as_ref().map(|policy| network::peers(policy, &mut reject));
        validate::auth(spec, &mut reject);
        migration::check(spec, &mut reject);
        let config = validate::config(spec, &mut reject);
        let image = validate::image(&spec.image, image, &mut reject);
        let Some(uuid) = uuid.filter(|_| problems.is_empty()) else { return Err(problems) };
        let on_data_loss = spec.on_data_loss();
        Ok(Self {
            name,
            namespace: meta.namespace.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            ring_uid: cluster.ring_uid().to_owned(),
            uuid,
            observed_generation: meta.generation.unwrap_or_default(),
            shards: saturating_u16(spec.shards),
            copies: saturating_u16(spec.copies),
            image: image.to_owned(),
            image_pull_secrets: spec.image_pull_secrets.clone(),
            template: TemplateHash::of(spec, image),
            memory_max,
            client_memory,
            policy: spec.memory.policy,
            cpu_request,
            cpu_limit,
            threads: Some(saturating_u16(spec.threads)).filter(|threads| *threads > 0),
            min_in_sync: saturating_u16(consistency.min_in_sync),
            acks: match consistency.acks {
                crd::Acks::InSync => Acks::InSync,
                crd::Acks::Primary => Acks::Primary,
            },
            on_data_loss: match on_data_loss {
                crd::OnDataLoss::Wait => OnDataLoss::Wait,
                crd::OnDataLoss::StartEmpty => OnDataLoss::StartEmpty,
                crd::OnDataLoss::ResumeStale => OnDataLoss::ResumeStale,
            },
            copy_lag_ms_max: u32::try_from(consistency.copy_lag_ms).unwrap_or(1_000).max(1),
            persistence,
            placement: spec.placement.clone(),
            pod: spec.pod.clone(),
            pod_extras,
            service,
            network_policy,
            on_cordon: maintenance.on_cordon,
            on_no_room: maintenance.on_no_room.unwrap_or_default(),
            paused: maintenance.paused,
            window,
            surge_max: maintenance.surge_max(),
            repair_after_s: u32::try_from(maintenance.repair_after_seconds).unwrap_or(1).max(1),
            canary_s: u32::try_from(maintenance.canary_seconds).unwrap_or(0),
            linger_s: maintenance.linger_s().unwrap_or(Settings::default().linger_s),
            sync_bytes_per_second,
            password: spec.auth.password_secret.clone(),
            users: spec.auth.users.clone(),
            config,
            tls: spec.tls.clone(),
            expose: spec.expose.clone(),
            memcached: spec.memcached,
            sentinel: spec.sentinel.as_ref().map(|sentinel| sentinel.name.clone()),
            cluster_mode: spec.cluster_mode,
            addresses: spec.addresses,
            source: CacheClusterSpec {
                image: image.to_owned(),
                consistency: crd::Consistency { on_data_loss: Some(on_data_loss), ..consistency.clone() },
                storage: crd::Storage { r#type: Some(spec.storage_type()), ..spec.storage.clone() },
                // Users and config are stored in the ring, not in a member's spec.
                auth: crd::Auth { password_secret: spec.auth.password_secret.clone(), ..crd::Auth::default() },
                config: BTreeMap::new(),
                // These fields do not affect members.
                backup: None,
                restore_from: None,
                service: None,
                network_policy: None,
                ..spec.clone()
            },
        })
    }

    /// Whether this spec and `former` create members that differ only in their image.
    pub(crate) fn only_changes_image_of(&self, former: &Self) -> bool {
        TemplateHash::of(&former.source, &self.image) == self.template
    }

    /// This spec with a password that the resource no longer names, but that new members still need.
    pub(crate) fn with_password(self, password: crd::SecretKey) -> Self {
        let auth = crd::Auth { password_secret: Some(password.clone()), ..self.source.auth };
        let source = CacheClusterSpec { auth, ..self.source };
        Self { template: TemplateHash::of(&source, &self.image), password: Some(password), source, ..self }
    }

    /// This spec with a `follow` that the resource no longer has, for members that still forward to the source.
    pub(crate) fn with_follow(self, follow: crd::Follow) -> Self {
        let source = CacheClusterSpec { follow: Some(follow), ..self.source };
        Self { template: TemplateHash::of(&source, &self.image), source, ..self }
    }

    /// The Secret with which members log in at the server that the cluster follows.
    pub(crate) fn source_secret(&self) -> Option<&str> {
        self.source.follow.as_ref().map(|follow| follow.secret_name.as_str()).filter(|name| !name.is_empty())
    }

    /// This spec adapted to a member's existing volumes, with or without a log volume. `None` if it already matches
    /// them.
    pub(crate) fn with_volumes(&self, has_log: bool) -> Option<Self> {
        if self.volumes().is_some_and(|volumes| volumes.log.is_some() == has_log) {
            return None;
        }
        let r#type = Some(crd::StorageType::Volume);
        let log_volume = has_log.then(crd::LogVolume::default);
        let storage = crd::Storage { r#type, log_volume, limit: crd::Amount::default(), ..self.source.storage.clone() };
        let source = CacheClusterSpec { storage, ..self.source.clone() };
        let persistence = Persistence::of(&source, self.memory_max).ok()?;
        Some(Self { template: TemplateHash::of(&source, &self.image), persistence, source, ..self.clone() })
    }

    /// The recipe: this spec serialized, to be stored with a member so that a later member can be created like it. See
    /// [`Spec::from_recipe`].
    #[must_use]
    pub fn recipe(&self) -> String {
        serde_json::to_string(&self.source).unwrap_or_default()
    }

    /// Parses the spec that a member of this cluster was created from. Fields that do not affect a member, such as
    /// `copies`, come from the current spec.
    #[must_use]
    pub fn from_recipe(cluster: &CacheCluster, recipe: &str) -> Option<Self> {
        let former = CacheClusterSpec::from_record(recipe)?;
        let CacheClusterSpec { shards, copies, consistency, maintenance, expose, addresses, .. } = cluster.spec.clone();
        // The current `acks` may conflict with the old `storage.sync`. Overriding it is safe, because `acks` is not
        // part of a member's template.
        let acks =
            if former.storage.sync == Some(crd::StorageSync::Always) { crd::Acks::InSync } else { consistency.acks };
        let consistency = crd::Consistency { acks, ..consistency };
        let spec = CacheClusterSpec { shards, copies, consistency, maintenance, expose, addresses, ..former };
        Self::of(&CacheCluster { metadata: cluster.metadata.clone(), spec, status: None }, "").ok()
    }

    /// By how much the data of a shard may exceed its memory. `None` without a disk tier.
    pub(crate) fn tier(&self) -> Option<Bytes> {
        self.persistence.as_ref()?.tier
    }

    /// The `storage.size` that a full tier needs, if the spec sets a smaller one.
    #[must_use]
    pub fn advised_storage_size(&self) -> Option<Bytes> {
        self.persistence.as_ref()?.advised_size(self.memory_max)
    }

    /// How much data a shard may hold, in memory and in its disk tier.
    pub(crate) fn data_max(&self) -> Bytes {
        Bytes(self.memory_max.0.saturating_add(self.tier().unwrap_or_default().0))
    }

    /// Whether this spec and `former` create members that differ only by a larger `memory.max` or larger volumes.
    pub(crate) fn only_enlarges(&self, former: &Self) -> bool {
        let mut raised = former.source.clone();
        let wanted = &self.source;
        raised.memory.max = wanted.memory.max.clone();
        if self.volumes().zip(former.volumes()).is_some_and(|(now, former)| !now.are_at_least(former)) {
            return false;
        }
        if self.volumes().is_some() {
            raised.storage.size = wanted.storage.size.clone();
            if let (Some(raised), Some(wanted)) = (&mut raised.storage.log_volume, &wanted.storage.log_volume) {
                raised.size = wanted.size.clone();
            }
        }
        former.memory_max <= self.memory_max && TemplateHash::of(&raised, &former.image) == self.template
    }

    /// The volumes of each member; none unless `storage.type` is `Volume`.
    #[must_use]
    pub fn volumes(&self) -> Option<&Volumes> {
        match &self.persistence.as_ref()?.medium {
            Medium::Volumes(volumes) => Some(volumes),
            Medium::Ephemeral { .. } => None,
        }
    }

    /// [`Self::data_max`] if the cluster is a store.
    pub(crate) fn store_size(&self) -> Option<Bytes> {
        self.source.is_store().then(|| self.data_max())
    }

    /// Whether the data matters, and exists only as long as the pods do.
    pub(crate) fn is_store_without_volumes(&self) -> bool {
        self.source.is_store() && self.volumes().is_none()
    }

    pub fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(ShardId)
    }

    /// Whether the cluster gets a witness. Two members cannot tell a partition from a failure, and need a third vote.
    #[must_use]
    pub fn wants_witness(&self) -> bool {
        u32::from(self.shards) * u32::from(self.copies) == 2
    }

    /// The settings that the ring should have. Settings that users cannot set are taken from `present`, and so is
    /// `copies`: `plan/decisions/settings.rs` decides when that changes.
    #[must_use]
    pub fn settings(&self, present: &Settings) -> Settings {
        Settings {
            copies: present.copies,
            min_in_sync: self.min_in_sync.min(present.copies),
            acks: self.acks,
            on_data_loss: self.on_data_loss,
            copy_lag_ms_max: self.copy_lag_ms_max,
            linger_s: self.linger_s,
            // A load balancer may route to a pod long after it stopped being ready.
            quick_linger: self.source.maintenance.linger_s().is_none() && self.source.expose.is_none(),
            memory_bytes_max: Some(self.memory_max.0),
            compresses: !self.source.memory.compression.is_none(),
            disk_wait_s: (self.volumes().is_some() || self.on_data_loss == OnDataLoss::ResumeStale)
                .then_some(self.repair_after_s),
            tls: match self.tls.as_ref().map(|tls| tls.mode) {
                None => TlsUse::Off,
                Some(crd::TlsMode::Optional) => TlsUse::Optional,
                Some(crd::TlsMode::Required) => TlsUse::Required,
            },
            ..present.clone()
        }
    }

    /// The hostname at which TLS clients reach a member, with [`names::ANY_MEMBER`] in place of its serial.
    #[must_use]
    pub fn tls_host(&self) -> String {
        names::tls_host(&self.name, &self.namespace, self.cluster_mode)
    }

    #[must_use]
    pub fn member_name(&self, member: ringmaster_ring::MemberId) -> String {
        names::member(&self.name, member)
    }
}

/// A UID as Kubernetes writes it: a UUID with or without hyphens.
#[must_use]
pub fn parse_uid(uid: &str) -> Option<ClusterUuid> {
    let digits: String = uid.chars().filter(|c| *c != '-').collect();
    if digits.len() == 32 { digits.parse().ok() } else { None }
}

fn saturating_u16(number: i32) -> u16 {
    u16::try_from(number.max(0)).unwrap_or(u16::MAX)
}
