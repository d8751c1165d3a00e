//! Builds the status of a `CacheBucket`.

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use ringmaster_ring::{Bucket, BucketUse, CompressionUse};

use super::blocker;
use super::objects::host;
use crate::crd::{CacheBucket, CacheBucketStatus};
use crate::plan::{health, whole_seconds};
use crate::{Blocker, Observed, Timestamp};

/// Problems that only the user can fix.
const PERMANENT: [&str; 5] = ["InvalidSpec", "NoRoom", "TooManyBuckets", "NameTaken", "PasswordMissing"];

/// The planner's result for one bucket.
#[derive(Clone, Debug, PartialEq)]
pub struct BucketVerdict {
    /// The bucket's current entry in the ring.
    pub applied: Option<Bucket>,
    /// Why that entry differs from the spec.
    pub refusal: Option<Blocker>,
    /// Why clients cannot use the bucket although it is in the ring.
    pub outage: Option<Blocker>,
}

impl BucketVerdict {
    pub(super) fn refused(why: Blocker) -> Self {
        Self { applied: None, refusal: Some(why), outage: None }
    }

    #[must_use]
    pub fn without_cluster(cluster: &str) -> Self {
        Self::refused(blocker("ClusterMissing", format!("there is no CacheCluster {cluster} in this namespace")))
    }

    /// Whether the verdict is expected to change soon without user action.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.refusal.as_ref().is_some_and(|why| why.reason == "Pending")
            || self.applied.is_some() && self.outage.is_some()
    }
}

/// The bucket's usage, summed over all primaries. `None` unless all of them have reported.
#[must_use]
pub fn usage(observed: &Observed, bucket: &Bucket) -> Option<(BucketUse, CompressionUse)> {
    let mut sum = BucketUse::default();
    let mut compressed = CompressionUse::default();
    for shard in observed.ring.as_ref()?.shards.values() {
        let status = observed.statuses.get(&shard.primary.member)?;
        let own = status.buckets.get(&bucket.db).copied().unwrap_or_default();
        sum = BucketUse { keys: sum.keys.saturating_add(own.keys), bytes: sum.bytes.saturating_add(own.bytes) };
        compressed += status.compression.get(&bucket.db).copied().unwrap_or_default();
    }
    Some((sum, compressed))
}

/// Builds the status. If `used` is `None`, the previous key and byte counts are kept.
#[must_use]
pub fn status(
    resource: &CacheBucket,
    verdict: &BucketVerdict,
    used: Option<(BucketUse, CompressionUse)>,
    now: Timestamp,
) -> CacheBucketStatus {
    let former = resource.status.clone().unwrap_or_default();
    let BucketVerdict { applied, refusal, outage } = verdict;
    let not_ready = if applied.is_some() { outage } else { refusal };
    let served = blocker("Served", "the bucket is available".to_owned());
    let accepted = blocker("Accepted", "the spec is applied".to_owned());
    let condition = |kind: &str, problem: &Option<Blocker>, fine: &Blocker| {
        let status = if problem.is_none() { "True" } else { "False" };
        let same = former.conditions.iter().find(|former| former.type_ == kind && former.status == status);
        let Blocker { reason, message } = problem.as_ref().unwrap_or(fine).clone();
        Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason,
            message,
            observed_generation: resource.metadata.generation,
            last_transition_time: same.map_or_else(|| whole_seconds(now), |same| same.last_transition_time.clone()),
        }
    };
    let Blocker { reason: state, message } = not_ready.as_ref().or(refusal.as_ref()).unwrap_or(&served).clone();
    let count =
        |of: fn(BucketUse) -> u64, former| used.map_or(former, |(used, _)| i64::try_from(of(used)).unwrap_or(i64::MAX));
    // Once a bucket has an endpoint it keeps it, even while the ring is unknown.
    let has_objects = applied.is_some() || former.binding.is_some();
    let mut conditions = vec![condition("Ready", not_ready, &served), condition("Accepted", refusal, &accepted)];
    conditions.extend(conditions.iter().rfind(|condition| condition.status == "False").map(|cause| {
        let kind = if PERMANENT.contains(&cause.reason.as_str()) { health::STALLED } else { health::RECONCILING };
        health::summary(kind, cause, &former.conditions, now)
    }));
    CacheBucketStatus {
        observed_generation: resource.metadata.generation.unwrap_or_default(),
        state,
        message,
        conditions,
        endpoint: if has_objects { host(resource) } else { String::new() },
        binding: has_objects.then(|| LocalObjectReference { name: resource.name_any() }),
        keys: count(|used| used.keys, former.keys),
        bytes: count(|used| used.bytes, former.bytes),
        compression_ratio: used.map_or(former.compression_ratio, |(used, compressed)| {
            compressed.ratio(used.bytes.saturating_add(compressed.dictionary_bytes))
        }),
    }
}
