//! The memory, CPU and threads of a member.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::persistence::Medium;
use crate::{Bytes, NewMember, Spec};

/// The most that the process may use in addition to data, log and client buffers. Only very large values and messages
/// need all of it.
const PROCESS: u64 = 128 << 20;
/// What the process holds in addition to data and log, with the buffers of ordinary clients.
const PROCESS_REQUEST: u64 = 32 << 20;
/// The allocator's unused pages do not shrink with the data, so a small member requests this much headroom.
const HEADROOM_REQUEST_MIN: Bytes = Bytes(48 << 20);
/// The log takes a quarter of the data size, within these bounds. The limit always has room for the largest.
const LOG_MIN: u64 = 16 << 20;
const LOG_MAX: u64 = 64 << 20;
const WITNESS_MEMORY_REQUEST: Bytes = Bytes(48 << 20);
const WITNESS_MILLICORES: u64 = 100;
/// A witness may lead the ring, so it gets more CPU when its request is also its limit.
const GUARANTEED_WITNESS_MILLICORES: u64 = 500;
/// A replica applies all writes on one thread, so more serving threads than this need an explicit `threads`.
const AUTOMATIC_THREADS_MAX: u64 = 8;
/// The minimum default for client buffers: enough for two clients that each transfer 40 MB at a time, with room left
/// for others.
const CLIENT_BUFFERS_MIN: u64 = 128 << 20;
/// Buffers for the values that the disk tier's threads are reading and writing.
const TIER_BUFFERS: u64 = 64 << 20;

/// The components of a container's memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberMemory {
    /// `memory.max`: keys and values.
    pub data: Bytes,
    /// A replica evicts nothing by itself, so it has to hold whatever its primary holds at any time.
    pub copy_headroom: Bytes,
    /// Room for the replication log that replicas and spares read.
    pub log: Bytes,
    /// Shared by all clients: requests, unread replies and scripts.
    pub client_buffers: Bytes,
    /// The executable, its threads and the ring.
    pub process: Bytes,
}

impl MemberMemory {
    /// The memory of a member with `data` bytes for keys and values. `client_buffers` is `memory.clients`, if the spec
    /// sets it.
    #[must_use]
    pub fn of(data: Bytes, client_buffers: Option<Bytes>) -> Self {
        Self {
            data,
            copy_headroom: Bytes(data.0 / 4),
            log: Bytes(LOG_MAX),
            client_buffers: client_buffers.unwrap_or(Bytes((data.0 / 8).max(CLIENT_BUFFERS_MIN))),
            process: Bytes(PROCESS),
        }
    }

    /// Like [`Self::of`], with the client buffers and disk tier of `spec`.
    #[must_use]
    pub fn for_spec(spec: &Spec, data: Bytes) -> Self {
        let memory = Self::of(data, spec.client_memory);
        Self { process: Bytes(memory.process.0 + spec.tier().map_or(0, |_| TIER_BUFFERS)), ..memory }
    }

    #[must_use]
    pub fn limit(self) -> Bytes {
        self.sum().round_up_to_mebibytes()
    }

    /// The size that the member's log is given.
    pub(super) fn log_size(self) -> Bytes {
        Bytes((self.data.0 / 4).clamp(LOG_MIN, LOG_MAX))
    }

    /// The memory request: what a full member holds, without bursts of its clients. A store without volumes requests
    /// its whole limit: a node that runs out of memory first evicts the pods above their request, and all copies get
    /// there together.
    pub(super) fn request(self, spec: &Spec) -> Bytes {
        if is_guaranteed(spec) {
            return self.limit();
        }
        if self.data == Bytes(0) {
            return WITNESS_MEMORY_REQUEST;
        }
        if spec.is_store_without_volumes() {
            return self.limit();
        }
        let process = Bytes(self.process.0.saturating_sub(PROCESS - PROCESS_REQUEST));
        let copy_headroom = self.copy_headroom.max(HEADROOM_REQUEST_MIN);
        Self { copy_headroom, log: self.log_size(), client_buffers: Bytes(0), process, ..self }.limit()
    }

    pub(super) fn beside_data(self) -> Bytes {
        Self { data: Bytes(0), copy_headroom: Bytes(0), ..self }.sum()
    }

    fn sum(self) -> Bytes {
        let Self { data, copy_headroom, log, client_buffers, process } = self;
        let parts = [data, copy_headroom, log, client_buffers, process];
        Bytes(parts.iter().fold(0, |sum, part| part.0.saturating_add(sum)))
    }
}

/// The memory breakdown of a new member.
pub(super) fn memory(spec: &Spec, new: &NewMember) -> MemberMemory {
    match new.shard {
        Some(_) => MemberMemory::for_spec(spec, new.memory_max(spec)),
        // A witness stores only the ring, and clients only ask it for the topology.
        None => MemberMemory { client_buffers: Bytes(64 << 20), ..MemberMemory::of(Bytes(0), None) },
    }
}

pub(super) fn resources(spec: &Spec, new: &NewMember) -> ResourceRequirements {
    let amounts = |memory: Bytes, cpu: Option<String>| {
        let memory = ("memory".to_owned(), Quantity(memory.to_string()));
        std::iter::once(memory).chain(cpu.map(|cpu| ("cpu".to_owned(), Quantity(cpu)))).collect::<BTreeMap<_, _>>()
    };
    let memory = memory(spec, new);
    let (cpu_request, cpu_limit) = cpu(spec, new);
    let mut requests = amounts(memory.request(spec), cpu_request);
    let mut limits = amounts(memory.limit(), cpu_limit);
    // `size` does not become a limit: the kubelet evicts without waiting for a spare.
    if let Some(Medium::Ephemeral { size, limit }) = data_medium(spec, new) {
        let entry = |bytes: Bytes| ("ephemeral-storage".to_owned(), Quantity(bytes.to_string()));
        requests.extend(size.map(entry));
        limits.extend(limit.map(entry));
    }
    ResourceRequirements { requests: Some(requests), limits: Some(limits), claims: None }
}

/// Where a member writes its data. None for a witness, and without storage.
pub(super) fn data_medium<'a>(spec: &'a Spec, new: &NewMember) -> Option<&'a Medium> {
    new.shard.and(spec.persistence.as_ref()).map(|persistence| &persistence.medium)
}

/// The serving threads of a member. None for the image's default of one.
pub(super) fn threads(spec: &Spec, new: &NewMember) -> Option<u64> {
    let cores = requested_millicores(spec).map(|millicores| (millicores / 1_000).min(AUTOMATIC_THREADS_MAX));
    new.shard.and(spec.threads.map(u64::from).or(cores.filter(|cores| *cores > 1)))
}

/// The CPU request and limit.
fn cpu(spec: &Spec, new: &NewMember) -> (Option<String>, Option<String>) {
    let most = if is_guaranteed(spec) { GUARANTEED_WITNESS_MILLICORES } else { WITNESS_MILLICORES };
    if new.shard.is_some() || requested_millicores(spec) <= Some(most) {
        return (spec.cpu_request.clone(), spec.cpu_limit.clone());
    }
    let request = Some(format!("{most}m"));
    (request.clone(), if is_guaranteed(spec) { request } else { spec.cpu_limit.clone() })
}

/// Whether the CPU request equals the limit. The pods should then have the QoS class `Guaranteed`, which also requires
/// the memory request to equal its limit.
fn is_guaranteed(spec: &Spec) -> bool {
    spec.cpu_limit.as_deref().is_some_and(|limit| millicores(limit) == requested_millicores(spec))
}

fn requested_millicores(spec: &Spec) -> Option<u64> {
    millicores(spec.cpu_request.as_ref().or(spec.cpu_limit.as_ref())?)
}

fn millicores(cpu: &str) -> Option<u64> {
    Bytes::parse_scaled(cpu, 1_000_000).map(|microcores| microcores.0.div_ceil(1_000))
}
