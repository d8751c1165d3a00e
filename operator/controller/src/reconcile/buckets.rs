//! Reconciles a cluster's buckets on Kubernetes: their Secrets, Services, entries in the ring, and statuses.
//!
//! Buckets are reconciled together with their cluster, after its ring has been read. They therefore need no finalizer:
//! a bucket in the ring whose resource is gone is noticed even if the deletion event was missed. A cluster without
//! buckets costs no API request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{Secret, Service};
use kube::api::{Api, ListParams, PostParams};
use kube::{Client, ResourceExt};
use rand::distributions::{Alphanumeric, DistString};
use ringmaster_client::members::proposal_endpoint;
use ringmaster_plan::buckets::{self, BucketVerdict, BucketsPlan, DesiredBucket, KEY_OF_PASSWORD, plan_buckets};
use ringmaster_plan::crd::{CacheBucket, CacheCluster};
use ringmaster_plan::{Blocker, Observed, Timestamp};
use ringmaster_ring::BucketPassword;

use super::guards::{belongs_to, reconcile_one};
use super::observe::Handles;
use super::referenced::ReferencedClusters;
use super::refusals::{describe, reason};
use super::status::write_status;
use super::users::{CACHE_TTL, CONCURRENT_READS};
use super::{ActOutcome, ClusterError, Context, with_timeout};

/// 32 alphanumeric characters give 190 bits.
const PASSWORD_LENGTH: usize = 32;

/// Caches that only save API requests. Correctness does not depend on them.
#[derive(Clone, Debug, Default)]
pub(crate) struct BucketCache {
    pub(crate) named: ReferencedClusters,
    /// Keyed by the bucket's UID. Needed because a busy cluster is reconciled every second.
    reads: Arc<Mutex<BTreeMap<String, LastRead>>>,
}

/// The result of the last read of a bucket's Secret and Service.
#[derive(Clone, Debug)]
struct LastRead {
    at: Instant,
    /// The generation and annotations of the `CacheBucket`. Users can annotate it to force an immediate reread.
    generation: Option<i64>,
    annotations: BTreeMap<String, String>,
    password: BucketPassword,
    /// The Service that has been applied since this read.
    service: Option<Service>,
}

impl BucketCache {
    fn fresh_read(&self, bucket: &CacheBucket) -> Option<LastRead> {
        let is_fresh = |cached: &&LastRead| {
            cached.at.elapsed() < CACHE_TTL
                && (cached.generation, &cached.annotations) == (bucket.metadata.generation, bucket.annotations())
        };
        self.reads().get(&bucket.uid()?).filter(is_fresh).cloned()
    }

    fn reads(&self) -> MutexGuard<'_, BTreeMap<String, LastRead>> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub fn new_password() -> String {
    Alphanumeric.sample_string(&mut rand::thread_rng(), PASSWORD_LENGTH)
}

/// Reconciles a cluster's buckets, and merges the result into the cluster's outcome. A failure here does not block the
/// cluster.
pub(super) async fn reconcile(context: &Context, observed: &Observed, handles: &Handles, outcome: &mut ActOutcome) {
    if let Err(error) = try_reconcile(context, observed, handles, outcome).await {
        tracing::warn!(cluster = %observed.cluster.name_any(), %error, "failed to reconcile buckets, will retry");
        outcome.failed.get_or_insert(error.kind());
    }
}

/// Updates the status of buckets whose cluster does not exist.
pub(super) async fn report_missing_cluster(
    context: &Context,
    namespace: &str,
    cluster: &str,
) -> Result<(), ClusterError> {
    for bucket in list(context, namespace, cluster, false).await? {
        let status = buckets::status(
            &bucket,
            &BucketVerdict::without_cluster(cluster),
            Some(Default::default()),
            Timestamp::now(),
        );
        write_status(&context.client, &bucket, &status).await?;
    }
    Ok(())
}

async fn try_reconcile(
    context: &Context,
    observed: &Observed,
    handles: &Handles,
    outcome: &mut ActOutcome,
) -> Result<(), ClusterError> {
    let cluster = &observed.cluster;
    // A ring that was read without the token omits its buckets.
    if handles.token.is_none() && observed.ring.is_some() || cluster.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }
    let ring_has_buckets = observed.ring.as_ref().is_some_and(|ring| !ring.buckets.is_empty());
    let resources =
        list(context, &cluster.namespace().unwrap_or_default(), &cluster.name_any(), ring_has_buckets).await?;
    let read = futures::stream::iter(resources).map(|resource| with_password(context, cluster, resource));
    let wanted: Vec<DesiredBucket> = read.buffered(CONCURRENT_READS).collect().await;
    let services = services(&context.client, observed, &wanted).await?;
    let BucketsPlan { change, verdicts } = plan_buckets(observed, &wanted, &services, Timestamp::now());
    if let (Some(change), Some(token), Some(endpoint)) =
        (change, &handles.token, proposal_endpoint(&observed.statuses, &handles.endpoints))
    {
        match context.members.propose(endpoint, token, &change).await {
            Ok(_) => {
                tracing::info!(cluster = %cluster.name_any(), namespace = ?cluster.namespace(), "Updating the buckets from their resources.");
                // The next reconciliation follows at once, and writes the statuses from the updated ring.
                outcome.changed = true;
                return Ok(());
            }
            Err(error) => {
                tracing::info!(cluster = %cluster.name_any(), %error, "the ring rejected the change of buckets");
                outcome.busy = true;
            }
        }
    }
    outcome.busy |= verdicts.iter().any(BucketVerdict::is_pending);
    // A cluster with buckets is never quiet, so that passwords and usage are read twice a minute, however many clusters
    // there are.
    outcome.quiet &= wanted.is_empty();
    let updates = futures::stream::iter(wanted.into_iter().zip(verdicts));
    let updates =
        updates.map(|(bucket, verdict)| update_service_and_status(context, observed, bucket.resource, verdict));
    updates.buffer_unordered(CONCURRENT_READS).collect::<Vec<_>>().await.into_iter().collect()
}

/// The buckets of a cluster, except those that are being deleted. They are listed from the API server, because a watch
/// may lag, and any bucket missing from this list is removed from the ring.
async fn list(
    context: &Context,
    namespace: &str,
    cluster: &str,
    force: bool,
) -> Result<Vec<CacheBucket>, ClusterError> {
    let request = async {
        context.buckets.reads().retain(|_, cached| cached.at.elapsed() < CACHE_TTL);
        let api: Api<CacheBucket> = Api::namespaced(context.client.clone(), namespace);
        let is_wanted =
            |bucket: &CacheBucket| bucket.spec.cluster == cluster && bucket.metadata.deletion_timestamp.is_none();
        Ok(with_timeout("list cachebuckets", api.list(&ListParams::default()))
            .await?
            .into_iter()
            .filter(is_wanted)
            .collect())
    };
    context.buckets.named.list(namespace, cluster, force, request).await
}

/// The namespace's bucket Services. They are only listed if some bucket still needs a database number.
async fn services(
    client: &Client,
    observed: &Observed,
    wanted: &[DesiredBucket],
) -> Result<Vec<Service>, ClusterError> {
    let Some(ring) = &observed.ring else { return Ok(Vec::new()) };
    let is_in_ring = |bucket: &DesiredBucket| {
        let known = ring.buckets.buckets.get(&bucket.resource.name_any());
        known.is_some_and(|known| known.uid == buckets::uid_in_ring(&observed.cluster, &bucket.resource))
    };
    if wanted.iter().all(is_in_ring) {
        return Ok(Vec::new());
    }
    let api: Api<Service> = Api::namespaced(client.clone(), &observed.cluster.namespace().unwrap_or_default());
    Ok(with_timeout("list services", api.list(&ListParams::default().labels(buckets::LABEL_SELECTOR))).await?.items)
}

async fn with_password(context: &Context, cluster: &CacheCluster, resource: CacheBucket) -> DesiredBucket {
    if let Some(cached) = context.buckets.fresh_read(&resource) {
        return DesiredBucket { resource, password: Ok(cached.password) };
    }
    let password = password(&context.client, cluster, &resource).await;
    if let Ok(password) = &password {
        let generation = resource.metadata.generation;
        let annotations = resource.annotations().clone();
        let cached =
            LastRead { at: Instant::now(), generation, annotations, password: password.clone(), service: None };
        context.buckets.reads().insert(resource.uid().unwrap_or_default(), cached);
    }
    DesiredBucket { resource, password }
}

/// Reads the password from a bucket's Secret, creating the Secret if it is missing.
async fn password(client: &Client, cluster: &CacheCluster, bucket: &CacheBucket) -> Result<BucketPassword, Blocker> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &bucket.namespace().unwrap_or_default());
    let name = bucket.name_any();
    // Deleting the Secret of a bucket in use revokes its password, even while maintenance is paused.
    let is_in_use = bucket.status.as_ref().is_some_and(|status| status.binding.is_some());
    let secret = match with_timeout("get secret", api.get_opt(&name)).await.map_err(|error| to_blocker(&error))? {
        Some(secret) => secret,
        None if cluster.spec.maintenance.paused && !is_in_use => {
            return Err(Blocker {
                reason: "Paused".to_owned(),
                message: "the cluster's maintenance.paused is set".to_owned(),
            });
        }
        None => {
            let new = buckets::secret(bucket, cluster, &new_password());
            with_timeout("create secret", api.create(&PostParams::default(), &new))
                .await
                .map_err(|error| to_blocker(&error))?
        }
    };
    // The Secret may be left over from a deleted bucket with the same name. Its password must not open this bucket.
    if !belongs_to(&secret, &bucket.uid().unwrap_or_default()) {
        return Err(to_blocker(&ClusterError::name_taken(&secret, &secret)));
    }
    let password = secret.data.as_ref().and_then(|data| buckets::password_of(&data.get(KEY_OF_PASSWORD)?.0));
    let message =
        format!("the key {KEY_OF_PASSWORD} of the Secret {name} is empty: delete the Secret to get a new password");
    password.ok_or(Blocker { reason: "PasswordMissing".to_owned(), message })
}

/// Reconciles a bucket's Service, and writes its status.
async fn update_service_and_status(
    context: &Context,
    observed: &Observed,
    bucket: CacheBucket,
    mut verdict: BucketVerdict,
) -> Result<(), ClusterError> {
    let uid = bucket.uid().unwrap_or_default();
    let mut used = None;
    if let Some(applied) = &verdict.applied {
        let service = buckets::service(&bucket, &observed.cluster, applied);
        if context.buckets.fresh_read(&bucket).and_then(|cached| cached.service).as_ref() != Some(&service) {
            // Usage changes constantly, so it is only written when the Service is checked.
            used = buckets::usage(observed, applied);
            let is_paused = observed.cluster.spec.maintenance.paused;
            match if is_paused { Ok(false) } else { reconcile_one(&context.client, &uid, &service, &[]).await } {
                Ok(_) => {
                    if let Some(cached) = context.buckets.reads().get_mut(&uid) {
                        cached.service = Some(service);
                    }
                }
                Err(error) => verdict.outage = Some(to_blocker(&error)),
            }
        }
    }
    write_status(&context.client, &bucket, &buckets::status(&bucket, &verdict, used, Timestamp::now())).await
}

fn to_blocker(error: &ClusterError) -> Blocker {
    let message = match error {
        ClusterError::NameTaken { kind, name } => {
            format!(
                "the {kind} {name} already exists and does not belong to this bucket: delete it, or rename the bucket"
            )
        }
        other => describe(other),
    };
    Blocker { reason: reason(error), message }
}
