//! The arguments and environment variables that give a member its identity and the user's spec, on Kubernetes and in
//! the playground. The launcher adds addresses, ports and paths.

use super::resources::{memory, threads};
use crate::Spec;
use crate::crd::{EvictionPolicy, StorageSync};
use crate::plan::NewMember;

pub(super) const MEMORY_MAX: &str = "--memory-max=";
pub(super) const CLIENT_MEMORY: &str = "RINGMASTER_CLIENT_MEMORY";
pub(super) const LOG_SIZE: &str = "RINGMASTER_LOG_BYTES_MAX";

#[must_use]
pub fn member_arguments(spec: &Spec, new: &NewMember) -> Vec<String> {
    let spec = new.spec(spec);
    let mut arguments = vec![
        format!("--member={}", new.member),
        format!("--cluster={}", spec.ring_uid),
        format!("--generation={}", new.generation),
        format!("--cluster-mode={}", spec.cluster_mode),
    ];
    if let Some(shard) = new.shard {
        arguments.push(format!("--shard={shard}"));
        arguments.push(format!("{MEMORY_MAX}{}", new.memory_max(spec).0));
        arguments.push(format!("--policy={}", policy(spec.policy)));
    }
    if let Some(limit) = spec.sync_bytes_per_second {
        arguments.push(format!("--sync-bytes-per-second={}", limit.0));
    }
    if let Some(threads) = threads(spec, new) {
        arguments.push(format!("--threads={threads}"));
    }
    arguments
}

/// Settings that are passed as environment variables.
#[must_use]
pub fn member_environment(spec: &Spec, new: &NewMember) -> Vec<(&'static str, String)> {
    let spec = new.spec(spec);
    // A witness has no data that clients could ask for.
    let memory = new.shard.map(|_| memory(spec, new));
    let sizes = memory.into_iter().flat_map(|it| [(LOG_SIZE, it.log_size()), (CLIENT_MEMORY, it.client_buffers)]);
    let sizes = sizes.map(|(name, bytes)| (name, bytes.0.to_string()));
    let sync = spec.persistence.as_ref().filter(|_| new.shard.is_some()).map(|persistence| match persistence.sync {
        StorageSync::EverySecond => "every-second",
        StorageSync::Always => "always",
    });
    let sync = sync.map(|sync| ("RINGMASTER_STORAGE_SYNC", sync.to_owned()));
    // Marks the disk as outliving the pod, so that the ring waits for it when the pod is gone.
    let lasts = spec.volumes().map(|_| ("RINGMASTER_STORAGE_LASTS", true.to_string()));
    let tier = spec.tier().filter(|_| new.shard.is_some());
    let tier = tier.map(|size| ("RINGMASTER_STORAGE_TIER_SIZE", size.0.to_string()));
    sizes.chain(sync).chain(lasts).chain(tier).collect()
}

fn policy(policy: EvictionPolicy) -> String {
    serde_json::to_value(policy).ok().and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
}
