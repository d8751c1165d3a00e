//! Reconciles one `CacheCluster` on Kubernetes: observe, plan, act. `reconcile` is the outline of the whole operator.

mod acceptance;
mod act;
mod addresses;
mod backups;
mod buckets;
mod connection;
mod deletion;
mod environment;
mod exclusion;
mod guards;
mod identity;
mod objects;
mod observe;
mod recovery;
mod referenced;
mod refusals;
mod restore;
mod room_checks;
mod status;
mod statuses;
#[cfg(test)]
mod tests;
mod ttl_cache;
mod users;
mod volumes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use kube::api::Api;
use kube::core::Resource;
use kube::runtime::events::Recorder;
use kube::{Client, ResourceExt};
use ringmaster_client::members::Members;
use ringmaster_plan::backups::JobSettings;
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::observed::{Defaults, LocalClock};
use ringmaster_plan::{Observed, SpecProblem, Timestamp};

use crate::controller::{Failures, MaybeDecoded, NodeSummary, RingWatches, Turns, Wakeups};
use crate::metrics::Metrics;

pub use act::kind;
pub(crate) use act::{ActOutcome, new_loss, report_failure};
pub(crate) use buckets::BucketCache;
pub use buckets::new_password;
pub(crate) use deletion::{Tokens, disband};
pub use identity::token;
pub(crate) use objects::{node, pod};
pub use observe::{cluster_selector, list_nodes, observe, query_members};
pub use recovery::KubernetesSite;
pub(crate) use referenced::ReferencedClusters;
pub use refusals::describe;
pub use restore::bridge_report;
pub(crate) use ttl_cache::TtlCache;
pub use users::Passwords;
pub(crate) use users::passwords;

/// Finds the ACL rules and settings of a cluster that members would reject.
pub type Validator = fn(&CacheCluster) -> Vec<SpecProblem>;

/// The state that all reconciliations share.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) nodes: NodeSummary,
    pub(crate) rings: RingWatches,
    pub(crate) wakeups: Wakeups,
    pub(crate) failures: Failures,
    pub(crate) members: Members,
    pub(crate) recorder: Recorder,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) defaults: Defaults,
    pub(crate) validator: Validator,
    pub(crate) tokens: Tokens,
    pub(crate) clocks: Clocks,
    pub(crate) passwords: Passwords,
    /// The members' endpoints as of the last reconciliation.
    pub(crate) endpoints: TtlCache<observe::Endpoints>,
    /// The clusters whose connection Secret was up to date a moment ago.
    pub(crate) connection_secrets: TtlCache<connection::Revision>,
    /// A hash of each cluster's Services and PDBs as of the last time that they were successfully reconciled.
    pub(crate) rendered: TtlCache<u64>,
    /// The pods of deleted clusters that the log has said cannot be told to exit.
    pub(crate) reported_pods: TtlCache<()>,
    /// The clusters whose flushes became events a moment ago.
    pub(crate) reported_flushes: TtlCache<()>,
    pub(crate) buckets: BucketCache,
    /// The clusters that have backups.
    pub(crate) backups: ReferencedClusters,
    pub(crate) jobs: JobSettings,
    /// Limits how many clusters are reconciled at the same time.
    pub(crate) turns: Arc<Turns>,
}

/// For each cluster (by namespace and name), translates its objects' timestamps to this machine's clock. This is only a
/// cache: after the operator restarts, timestamps are taken as written.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clocks(Arc<Mutex<BTreeMap<(String, String), LocalClock>>>);

impl Clocks {
    /// The number of managed clusters.
    pub(crate) fn clusters(&self) -> usize {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    fn translate(&self, namespace: &str, name: &str, observed: &mut Observed, now: Timestamp) {
        let mut clocks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let clock = clocks.entry((namespace.to_owned(), name.to_owned())).or_default();
        clock.translate(&mut observed.workloads, &mut observed.addresses, now);
    }

    fn forget(&self, namespace: &str, name: &str) {
        let mut clocks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        clocks.remove(&(namespace.to_owned(), name.to_owned()));
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("API request failed: {0}")]
    Api(#[from] kube::Error),
    #[error("API request timed out: {0}")]
    Timeout(&'static str),
    /// The watch logs the cause.
    #[error("the operator cannot watch nodes and would miss cordons: see its log, and check its ClusterRole")]
    NodesUnknown,
    #[error("the CRDs are older than the operator, so parts of the status are dropped: apply the CRDs of this version")]
    CrdsOutdated,
    #[error("{name} cannot be decoded: {why}")]
    Undecodable { name: String, why: String },
    #[error(
        "the {kind} {name} already exists and does not belong to this cluster: delete it, or rename the CacheCluster"
    )]
    NameTaken { kind: String, name: String },
    #[error(
        "objects of an earlier CacheCluster with this name are in the way. They were restored or copied from a backup of a \
        namespace, or left by --cascade=orphan, and the operator does not manage them. Save any data that their pods still \
        serve, then run `kubectl delete statefulsets,pods,services,pdb,networkpolicies -n {namespace} -l ringmaster.dev/cluster={uid} --grace-period=1`. \
        This cluster does not take over that data"
    )]
    Orphaned { namespace: String, uid: String },
}

impl ClusterError {
    /// The error for an existing object (`present`) that has the name of the `wanted` one.
    fn name_taken<K: Resource<DynamicType = ()>>(present: &K, wanted: &K) -> Self {
        let instance = |object: &K| object.labels().get("app.kubernetes.io/instance").cloned();
        let uid = |object: &K| object.labels().get(ringmaster_plan::names::LABEL_CLUSTER).cloned();
        let is_orphan = present.owner_references().is_empty() && instance(present) == instance(wanted);
        match uid(present).zip(uid(wanted)).filter(|(former, own)| is_orphan && former != own) {
            Some((uid, _)) => Self::Orphaned { namespace: wanted.namespace().unwrap_or_default(), uid },
            None => Self::NameTaken { kind: K::kind(&()).into_owned(), name: present.name_any() },
        }
    }

    /// Whether the API server did not answer, or answered that it is overloaded or failing.
    fn is_transient(&self) -> bool {
        match self {
            Self::Api(kube::Error::Api(status)) => status.code >= 429,
            other => matches!(other, Self::Api(_) | Self::Timeout(_)),
        }
    }

    /// The error's label in metrics.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Api(_) | Self::CrdsOutdated => "api",
            Self::Timeout(_) => "timeout",
            Self::NodesUnknown => "nodes_unknown",
            Self::Undecodable { .. } => "undecodable",
            Self::NameTaken { .. } | Self::Orphaned { .. } => "name_taken",
        }
    }
}

/// Observes a cluster, computes a plan, and executes the steps that are possible now.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> Result<ActOutcome, ClusterError> {
    let key = (namespace.to_owned(), name.to_owned());
    let Some(found) = get(&context.client, namespace, name).await? else {
        context.nodes.forget(&key);
        context.rings.forget(&key);
        context.failures.forget(&key);
        context.clocks.forget(namespace, name);
        context.metrics.clusters.forget(namespace, name);
        disband(context, namespace, name, None).await?;
        buckets::report_missing_cluster(context, namespace, name).await?;
        backups::report_missing_cluster(context, namespace, name).await?;
        return Ok(ActOutcome::default());
    };
    let (cluster, spec_refusal) = acceptance::usable(context, found).await?;
    let uid = cluster.metadata.uid.clone().unwrap_or_default();
    let is_deleting = cluster.metadata.deletion_timestamp.is_some();
    let members = &context.members;
    let passwords = &context.passwords;
    let defaults = context.defaults.clone();
    let known = observe::Known { endpoints: context.endpoints.get(&uid), spec_refusal };
    let (mut observed, handles) = match observe::observe_at(
        known,
        &context.client,
        members,
        &context.nodes,
        passwords,
        cluster.clone(),
        defaults,
    )
    .await
    {
        Ok(observed) => observed,
        Err(error) => {
            // An API server may fail for a moment, and the retry follows within seconds.
            if !error.is_transient() || context.failures.count(&key) > 0 {
                act::report_standstill(context, &cluster, &error).await;
            }
            return Err(error);
        }
    };
    observed.environment.invalid_settings = (context.validator)(&observed.cluster);
    context.rings.watch(&key, (&observed, &handles.endpoints), members, context.wakeups.of(&key));
    context.endpoints.insert(&uid, handles.endpoints.clone(), ENDPOINTS_TTL);
    if let (Some(identity), Some(token)) = (&observed.identity, &handles.token) {
        context.tokens.remember(&cluster, identity, token);
    }
    if !is_deleting {
        match identity::restore(context, &observed).await {
            Ok(true) => return Ok(ActOutcome { changed: true, ..ActOutcome::default() }),
            Ok(false) => {}
            // The plan reports the missing Secret.
            Err(error) => tracing::warn!(cluster = %name, %namespace, %error, "failed to restore the ring's Secret"),
        }
    }
    if is_deleting || observed.ring.is_none() {
        // Members of a former cluster with this name may still occupy names that the new cluster's objects need.
        disband(context, namespace, name, None).await?;
    }
    if !is_deleting {
        observed.environment.connection_secret = connection::reconcile(context, &observed, &handles).await;
    }
    let backups = backups::observe(context, &mut observed).await;
    let now = Timestamp::now();
    context.clocks.translate(namespace, name, &mut observed, now);
    let plan = ringmaster_plan::plan(&observed, now);
    if context.nodes.track(&key, plan.nodes.clone(), &observed.nodes) {
        context.wakeups.wake(&key);
    }
    let mut outcome = act::act(context, &observed, &handles, &plan, now).await?;
    outcome.quiet &= observed.environment.connection_secret.is_some() || plan.desired.is_none();
    if outcome.namespace_terminating {
        // Kubernetes deletes the resource only after the namespace's pods are gone, but those pods would wait for
        // spares.
        disband(context, namespace, name, Some(&uid)).await?;
    }
    buckets::reconcile(context, &observed, &handles, &mut outcome).await;
    backups::reconcile(context, (&observed, &plan), backups, &mut outcome).await;
    Ok(outcome)
}

/// Reads a cluster. If it cannot be decoded, the error names the field.
pub async fn read(client: &Client, namespace: &str, name: &str) -> Result<Option<CacheCluster>, ClusterError> {
    get(client, namespace, name).await?.map(decoded).transpose()
}

async fn get(client: &Client, namespace: &str, name: &str) -> Result<Option<MaybeDecoded<CacheCluster>>, ClusterError> {
    with_timeout("get CacheCluster", Api::namespaced(client.clone(), namespace).get_opt(name)).await
}

fn decoded(cluster: MaybeDecoded<CacheCluster>) -> Result<CacheCluster, ClusterError> {
    match cluster {
        MaybeDecoded::Readable(cluster) => Ok(cluster),
        MaybeDecoded::Unreadable(object) => {
            Err(ClusterError::Undecodable { name: object.metadata.name.unwrap_or_default(), why: object.why })
        }
    }
}

/// Long enough to reach the next reconciliation of a busy cluster, but short, because other pods may reuse the IPs.
const ENDPOINTS_TTL: std::time::Duration = std::time::Duration::from_secs(3);

/// How long one request to the API server may take.
const REQUEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

pub async fn with_timeout<T>(
    operation: &'static str,
    request: impl Future<Output = Result<T, kube::Error>>,
) -> Result<T, ClusterError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(answer) => Ok(answer?),
        Err(_) => Err(ClusterError::Timeout(operation)),
    }
}

/// The object that events about a cluster refer to.
pub(crate) fn reference(cluster: &CacheCluster) -> k8s_openapi::api::core::v1::ObjectReference {
    cluster.object_ref(&())
}
