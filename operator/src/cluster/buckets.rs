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
use ringmaster_plan::buckets::{self, BucketVerdict, BucketsPlan, DesiredBucket, KEY_OF_PASSWORD, plan_buckets};
use ringmaster_plan::crd::{CacheBucket, CacheCluster};
use ringmaster_plan::{Blocker, Observed, Timestamp};
use ringmaster_ring::BucketPassword;

use super::guards::{belongs_to, keep_one};
use super::named::NamedClusters;
use super::observe::Handles;
use super::refusals::{reason, said};
use super::status::write_status;
use super::users::{BELIEVED, READ_AT_A_TIME};
use super::{ActOutcome, ClusterError, Context, within};
use crate::members::way_to_ring;

/// 32 alphanumeric characters give 190 bits.
const PASSWORD_LENGTH: usize = 32;

/// Caches that only save API requests. Correctness does not depend on them.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownBuckets {
    pub(crate) named: NamedClusters,
    /// Keyed by the bucket's UID. Needed because a busy cluster is reconciled every second.
    looks: Arc<Mutex<BTreeMap<String, LastRead>>>,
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

impl KnownBuckets {
    fn look_at(&self, bucket: &CacheBucket) -> Option<LastRead> {
        let is_of_present = |look: &&LastRead| {
            look.at.elapsed() < BELIEVED
                && (look.generation, &look.annotations) == (bucket.metadata.generation, bucket.annotations())
        };
        self.looks().get(&bucket.uid()?).filter(is_of_present).cloned()
    }

    fn looks(&self) -> MutexGuard<'_, BTreeMap<String, LastRead>> {
        self.looks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn new_password() -> String {
    Alphanumeric.sample_string(&mut rand::thread_rng(), PASSWORD_LENGTH)
}

/// Reconciles a cluster's buckets, and merges the result into the cluster's outcome. A failure here does not block the
/// cluster.
pub(super) async fn follow(context: &Context, observed: &Observed, handles: &Handles, outcome: &mut ActOutcome) {
    if let Err(error) = try_to_follow(context, observed, handles, outcome).await {
        tracing::warn!(cluster = %observed.cluster.name_any(), %error, "failed to reconcile buckets, will retry");
        outcome.failed.get_or_insert(error.kind());
    }
}

/// Updates the status of buckets whose cluster does not exist.
pub(super) async fn tell_of_absence(context: &Context, namespace: &str, cluster: &str) -> Result<(), ClusterError> {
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

async fn try_to_follow(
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
    let ring_has_some = observed.ring.as_ref().is_some_and(|ring| !ring.buckets.is_empty());
    let resources = list(context, &cluster.namespace().unwrap_or_default(), &cluster.name_any(), ring_has_some).await?;
    let read = futures::stream::iter(resources).map(|resource| with_password(context, cluster, resource));
    let wanted: Vec<DesiredBucket> = read.buffered(READ_AT_A_TIME).collect().await;
    let services = services(&context.client, observed, &wanted).await?;
    let BucketsPlan { change, verdicts } = plan_buckets(observed, &wanted, &services, Timestamp::now());
    if let (Some(change), Some(token), Some(endpoint)) =
        (change, &handles.token, way_to_ring(&observed.statuses, &handles.endpoints))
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
    let shown = futures::stream::iter(wanted.into_iter().zip(verdicts));
    let shown = shown.map(|(bucket, verdict)| show(context, observed, bucket.resource, verdict));
    shown.buffer_unordered(READ_AT_A_TIME).collect::<Vec<_>>().await.into_iter().collect()
}

/// The buckets of a cluster, except those that are being deleted. They are listed from the API server, because a watch
/// may lag, and any bucket missing from this list is removed from the ring.
async fn list(
    context: &Context,
    namespace: &str,
    cluster: &str,
    in_any_case: bool,
) -> Result<Vec<CacheBucket>, ClusterError> {
    let request = async {
        context.buckets.looks().retain(|_, look| look.at.elapsed() < BELIEVED);
        let api: Api<CacheBucket> = Api::namespaced(context.client.clone(), namespace);
        let is_wanted =
            |bucket: &CacheBucket| bucket.spec.cluster == cluster && bucket.metadata.deletion_timestamp.is_none();
        Ok(within("list cachebuckets", api.list(&ListParams::default())).await?.into_iter().filter(is_wanted).collect())
    };
    context.buckets.named.list(namespace, cluster, in_any_case, request).await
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
    Ok(within("list services", api.list(&ListParams::default().labels(buckets::LABEL_SELECTOR))).await?.items)
}

async fn with_password(context: &Context, cluster: &CacheCluster, resource: CacheBucket) -> DesiredBucket {
    if let Some(look) = context.buckets.look_at(&resource) {
        return DesiredBucket { resource, password: Ok(look.password) };
    }
    let password = password(&context.client, cluster, &resource).await;
    if let Ok(password) = &password {
        let (generation, annotations) = (resource.metadata.generation, resource.annotations().clone());
        let look = LastRead { at: Instant::now(), generation, annotations, password: password.clone(), service: None };
        context.buckets.looks().insert(resource.uid().unwrap_or_default(), look);
    }
    DesiredBucket { resource, password }
}

/// Reads the password from a bucket's Secret, creating the Secret if it is missing.
async fn password(client: &Client, cluster: &CacheCluster, bucket: &CacheBucket) -> Result<BucketPassword, Blocker> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &bucket.namespace().unwrap_or_default());
    let name = bucket.name_any();
    // Deleting the Secret of a bucket in use revokes its password, even while maintenance is paused.
    let is_in_use = bucket.status.as_ref().is_some_and(|status| status.binding.is_some());
    let secret = match within("get secret", api.get_opt(&name)).await.map_err(|error| refusal(&error))? {
        Some(secret) => secret,
        None if cluster.spec.maintenance.paused && !is_in_use => {
            return Err(Blocker {
                reason: "Paused".to_owned(),
                message: "the cluster's maintenance.paused is set".to_owned(),
            });
        }
        None => {
            let new = buckets::secret(bucket, cluster, &new_password());
            within("create secret", api.create(&PostParams::default(), &new)).await.map_err(|error| refusal(&error))?
        }
    };
    // The Secret may be left over from a deleted bucket with the same name. Its password must not open this bucket.
    if !belongs_to(&secret, &bucket.uid().unwrap_or_default()) {
        return Err(refusal(&ClusterError::name_taken(&secret, &secret)));
    }
    let password = secret.data.as_ref().and_then(|data| buckets::password_of(&data.get(KEY_OF_PASSWORD)?.0));
    let message =
        format!("the key {KEY_OF_PASSWORD} of the Secret {name} is empty: delete the Secret to get a new password");
    password.ok_or(Blocker { reason: "PasswordMissing".to_owned(), message })
}

/// Reconciles a bucket's Service, and writes its status.
async fn show(
    context: &Context,
    observed: &Observed,
    bucket: CacheBucket,
    mut verdict: BucketVerdict,
) -> Result<(), ClusterError> {
    let (uid, mut used) = (bucket.uid().unwrap_or_default(), None);
    if let Some(in_force) = &verdict.applied {
        let service = buckets::service(&bucket, &observed.cluster, in_force);
        if context.buckets.look_at(&bucket).and_then(|look| look.service).as_ref() != Some(&service) {
            // Usage changes constantly, so it is only written when the Service is checked.
            used = buckets::usage(observed, in_force);
            let is_paused = observed.cluster.spec.maintenance.paused;
            match if is_paused { Ok(false) } else { keep_one(&context.client, &uid, &service, &[]).await } {
                Ok(_) => {
                    if let Some(look) = context.buckets.looks().get_mut(&uid) {
                        look.service = Some(service);
                    }
                }
                Err(error) => verdict.outage = Some(refusal(&error)),
            }
        }
    }
    write_status(&context.client, &bucket, &buckets::status(&bucket, &verdict, used, Timestamp::now())).await
}

fn refusal(error: &ClusterError) -> Blocker {
    let message = match error {
        ClusterError::NameTaken { kind, name } => {
            format!(
                "the {kind} {name} already exists and does not belong to this bucket: delete it, or rename the bucket"
            )
        }
        other => said(other),
    };
    Blocker { reason: reason(error), message }
}
