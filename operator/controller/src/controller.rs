//! Decides when each cluster is reconciled: when one of its objects or its ring changes, when a node changes in a way
//! that affects it, every second while an operation is in progress, and otherwise every 30 seconds (less often with
//! hundreds of clusters). The reconciliation itself is in `reconcile`.

mod backoff;
mod nodes;
mod rings;
mod turns;
mod wakeups;
mod watched;

use std::collections::HashMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, PartialObjectMeta};
use kube::runtime::controller::{Action, Config as ControllerConfig};
use kube::runtime::events::{Recorder, Reporter};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher::{self, Event, watcher};
use kube::runtime::{Controller, WatchStreamExt, reflector};
use kube::{Client, Resource, ResourceExt};
use ringmaster_client::members::Members;
use ringmaster_plan::backups::JobSettings;
use ringmaster_plan::crd::{CacheBackup, CacheBucket, CacheCluster};
use ringmaster_plan::names;
use ringmaster_plan::observed::Defaults;

use crate::lease::Elector;
use crate::metrics::{self, Metrics};
use crate::reconcile::{
    self, ActOutcome, BucketCache, Clocks, ClusterError, Context, Passwords, ReferencedClusters, Tokens, TtlCache,
    Validator,
};
use crate::throttle::throttled;
pub(crate) use backoff::Failures;
pub use nodes::NodeSummary;
pub(crate) use rings::RingWatches;
pub(crate) use turns::Turns;
pub(crate) use wakeups::{ClusterKey, Wakeups};
pub(crate) use watched::MaybeDecoded;

/// The requeue delay after a change, when the next step may be possible at once.
const CHANGED_INTERVAL: Duration = Duration::from_millis(200);
/// The requeue delay while an operation is in progress.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The requeue delay of an idle cluster.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// With many clusters, the average time between two idle reconciliations across all of them. This keeps a thousand
/// quiet clusters from loading the operator or the API server: each takes a dozen requests, and 1% of a core allows 5
/// ms for them.
const IDLE_SPACING: Duration = Duration::from_millis(500);
/// Events within this time are merged into one reconciliation.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// The requeue delay while the plan is blocked by something that only time or a person can resolve.
const STUCK_INTERVAL: Duration = Duration::from_secs(5);
/// The retry delay at startup while the API server does not respond.
const STARTUP_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The operator's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// The namespaces to watch. Empty means all namespaces.
    pub namespaces: Vec<String>,
    /// The namespace of the leader election Lease.
    pub lease_namespace: String,
    pub lease: String,
    pub identity: String,
    /// How long another operator waits before it takes over from one that has stopped renewing the Lease.
    pub lease_duration: Duration,
    /// The address for metrics and health checks. Defaults to port 8080 on all addresses.
    pub listen: Option<SocketAddr>,
    pub defaults: Defaults,
    pub validator: Validator,
    /// This program's image, which Jobs run.
    pub own_image: String,
    /// Members and Jobs log in the same format as the operator.
    pub logs_json: bool,
}

type Metadata<K> = MaybeDecoded<PartialObjectMeta<K>>;
type Trigger = Metadata<CacheCluster>;

/// Runs the operator until the process is told to terminate. Clusters are reconciled only while it holds the Lease.
pub async fn run(client: Client, options: Options) -> anyhow::Result<()> {
    let metrics = Arc::new(Metrics::default());
    let listener = metrics::listen(options.listen).await?;
    let mut serve = tokio::spawn(metrics::serve(listener, metrics.clone()));
    // The Lease is not throttled: a pause would end the leadership, and the next leader would list everything again.
    let leases = Api::namespaced(client.clone(), &options.lease_namespace);
    let mut elector = Elector::new(leases, &options.lease, options.identity.clone(), options.lease_duration);
    let client = throttled(&client);
    let mut terminated = std::pin::pin!(ringmaster_client::signals::termination()?);
    tokio::select! {
        checked = check_crd(&client, &options) => checked?,
        () = &mut terminated => return Ok(()),
    }
    let tokens = Tokens::default();
    loop {
        tokio::select! {
            () = elector.acquire() => {}
            () = &mut terminated => return Ok(()),
        }
        tracing::info!(identity = %options.identity, "became the leader");
        metrics.set_leader(true);
        let result = tokio::select! {
            () = lead(&client, &options, &metrics, &tokens) => Some(Err(anyhow::anyhow!("the watches ended"))),
            // The Lease is lost and another operator may be acting, so all work in progress is dropped. The process
            // does not exit: with the restart back-off, a briefly slow API server would cost minutes.
            () = elector.hold() => None,
            () = &mut terminated => Some(Ok(())),
            served = &mut serve => Some(Err(anyhow::anyhow!("the metrics and health server stopped: {served:?}"))),
        };
        metrics.set_leader(false);
        metrics.clusters.forget_all();
        if let Some(result) = result {
            elector.release().await;
            return result;
        }
    }
}

/// Reconciles all clusters. Only the tokens carry over from an earlier term as leader, because the Secrets of clusters
/// that are being deleted may be gone.
async fn lead(client: &Client, options: &Options, metrics: &Arc<Metrics>, tokens: &Tokens) {
    let mut wakeups = Wakeups::default();
    let scopes: Vec<_> = options.scopes().into_iter().map(|scope| (scope, wakeups.subscribe(scope))).collect();
    let context = Arc::new(Context {
        client: client.clone(),
        nodes: NodeSummary::default(),
        rings: RingWatches::default(),
        wakeups,
        failures: Failures::default(),
        members: Members::default(),
        recorder: Recorder::new(
            client.clone(),
            Reporter { controller: names::MANAGER.to_owned(), instance: Some(options.identity.clone()) },
        ),
        metrics: metrics.clone(),
        defaults: options.defaults.clone(),
        validator: options.validator,
        endpoints: TtlCache::default(),
        connection_secrets: TtlCache::default(),
        reported_pods: TtlCache::default(),
        reported_flushes: TtlCache::default(),
        rendered: TtlCache::default(),
        tokens: tokens.clone(),
        clocks: Clocks::default(),
        passwords: Passwords::default(),
        buckets: BucketCache::default(),
        backups: ReferencedClusters::default(),
        jobs: JobSettings { image: options.own_image.clone(), logs_json: options.logs_json },
        turns: Arc::new(Turns::new()),
    });
    let controllers = scopes.into_iter().map(|(scope, woken)| control(client, scope, &context, woken));
    // These futures never finish by themselves.
    tokio::select! {
        () = context.nodes.watch(client.clone(), &context.wakeups) => {}
        _ = futures::future::join_all(controllers) => {}
    }
}

impl Options {
    /// The scope of each watch: one namespace, or `None` for all.
    fn scopes(&self) -> Vec<Option<&str>> {
        match self.namespaces.as_slice() {
            [] => vec![None],
            namespaces => namespaces.iter().map(|namespace| Some(namespace.as_str())).collect(),
        }
    }
}

/// Runs the controller of one scope.
async fn control(
    client: &Client,
    namespace: Option<&str>,
    context: &Arc<Context>,
    woken: impl Stream<Item = ClusterKey> + Send + 'static,
) {
    let of_cluster = watch_config().labels("app.kubernetes.io/component=cache");
    let (clusters_store, writer) = reflector::store();
    let clusters = watcher(scoped::<Trigger>(client, namespace), watch_config()).default_backoff();
    let metrics = Arc::clone(&context.metrics);
    let scope = namespace.unwrap_or_default().to_owned();
    // Every attempt begins with `Init`, even one that fails.
    let clusters = clusters.inspect(move |event| match event {
        Ok(Event::Init) => {}
        event => metrics.record_watch(&scope, event.is_ok()),
    });
    let clusters = relevant_changes(clusters.reflect(writer), resource_fingerprint);
    let sets = watcher(scoped::<Metadata<StatefulSet>>(client, namespace), of_cluster.clone());
    let services = watcher(scoped::<Metadata<Service>>(client, namespace), of_cluster.clone());
    let pdbs = watcher(scoped::<Metadata<PodDisruptionBudget>>(client, namespace), of_cluster.clone());
    let pods = watcher(scoped::<MaybeDecoded<Pod>>(client, namespace), of_cluster).default_backoff();
    let pods = relevant_changes(pods, pod_fingerprint);
    let buckets = watch_optional::<MaybeDecoded<CacheBucket>>(scoped(client, namespace));
    let known = context.buckets.named.clone();
    let backups = watch_optional::<MaybeDecoded<CacheBackup>>(scoped(client, namespace));
    let known_backups = context.backups.clone();
    Controller::for_stream(clusters, clusters_store)
        .with_config(ControllerConfig::default().debounce(DEBOUNCE).concurrency(0))
        .owns_stream(sets.default_backoff().touched_objects())
        .owns_stream(services.default_backoff().touched_objects())
        .owns_stream(pdbs.default_backoff().touched_objects())
        .watches_stream(pods, |pod| cluster_of(&pod))
        .watches_stream(buckets, move |bucket| {
            let namespace = bucket.namespace()?;
            let bucket = bucket.readable()?;
            known.record(&namespace, &bucket.spec.cluster);
            Some(ObjectRef::new(&bucket.spec.cluster).within(&namespace))
        })
        .watches_stream(backups, move |backup| {
            let namespace = backup.namespace()?;
            let backup = backup.readable()?;
            known_backups.record(&namespace, &backup.spec.cluster);
            Some(ObjectRef::new(&backup.spec.cluster).within(&namespace))
        })
        .reconcile_on(woken.map(|(namespace, name)| ObjectRef::new(&name).within(&namespace)))
        .run(reconcile, after_failure, context.clone())
        .for_each_concurrent(None, async |result| {
            match result {
                // `after_failure` has logged the error.
                Ok(_) | Err(kube::runtime::controller::Error::ReconcilerFailed(..)) => {}
                // Tell the members of a deleted cluster not to wait for replacements. This is not spawned as a task,
                // which would keep running after the Lease is lost.
                Err(kube::runtime::controller::Error::ObjectNotFound(gone)) => {
                    let namespace = gone.namespace.unwrap_or_default();
                    if let Err(error) = reconcile::reconcile(context, &namespace, &gone.name).await {
                        tracing::warn!(cluster = %gone.name, %namespace, %error, "failed to clean up after a deleted cluster");
                    }
                }
                Err(error) => tracing::warn!(%error, "watch failed"),
            }
        })
        .await;
}

/// Watches an optional kind: clusters work without the CRDs of buckets and backups, and without permission to list
/// them. If either is missing, the watch keeps retrying and warns once.
fn watch_optional<K>(api: Api<K>) -> impl Stream<Item = watcher::Result<K>> + Send + use<K>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + serde::de::DeserializeOwned + Send + 'static,
{
    let mut has_warned = false;
    let events = watcher(api, watch_config()).default_backoff().filter(move |event| {
        if let Err(error) = event
            && !has_warned
        {
            tracing::warn!(%error, "cannot watch {}s: check that their CRD is installed and that the operator may list them", K::kind(&()));
        }
        has_warned = event.is_err() || has_warned && matches!(event, Ok(Event::Init));
        std::future::ready(event.is_ok())
    });
    relevant_changes(events, resource_fingerprint)
}

fn scoped<K>(client: &Client, namespace: Option<&str>) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
{
    match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

async fn reconcile(cluster: Arc<Trigger>, context: Arc<Context>) -> Result<Action, ClusterError> {
    let key = key_of(&cluster);
    let (namespace, name) = &key;
    // The controller's own concurrency limit would let the same clusters go first every time.
    let _turn = context.turns.take(namespace).await;
    // Boxed, or every cluster that waits for its turn would hold the memory of a whole reconciliation's future.
    let outcome = match Box::pin(reconcile::reconcile(&context, namespace, name)).await {
        Ok(outcome) => outcome,
        Err(error) => {
            let failures = context.failures.record(&key);
            if failures > 1 {
                context.metrics.clusters.withdraw(namespace, name);
            }
            // The status may still show a healthy cluster, so an event reports the failure, but ever more rarely.
            if failures.is_power_of_two() {
                Box::pin(reconcile::report_failure(&context, &cluster.object_ref(&()), &error)).await;
            }
            return Err(error);
        }
    };
    context.metrics.record_reconciliation(outcome.failed.unwrap_or("ok"));
    if outcome.failed.is_none() || outcome.changed {
        context.failures.forget(&key);
    }
    let after = match outcome {
        ActOutcome { changed: true, .. } => CHANGED_INTERVAL,
        // Checked before `failed`, so that the timeouts of a blocked step are noticed in time.
        ActOutcome { stuck: true, .. } => STUCK_INTERVAL,
        // The step that fails may have nothing to do with the drain that is in progress.
        ActOutcome { failed: Some(_), busy: true, .. } => backoff::FIRST_DELAY,
        ActOutcome { failed: Some(_), .. } => backoff::delay(context.failures.record(&key)),
        ActOutcome { busy: true, .. } => BUSY_INTERVAL,
        ActOutcome { quiet: true, .. } => idle_interval(context.clocks.clusters()),
        ActOutcome { .. } => IDLE_INTERVAL,
    };
    Ok(Action::requeue(outcome.due_in.map_or(after, |due_in| due_in.min(after))))
}

fn key_of(cluster: &Trigger) -> ClusterKey {
    (cluster.namespace().unwrap_or_default(), cluster.name_any())
}

fn idle_interval(clusters: usize) -> Duration {
    IDLE_SPACING.saturating_mul(u32::try_from(clusters).unwrap_or(u32::MAX)).max(IDLE_INTERVAL)
}

fn after_failure(cluster: Arc<Trigger>, error: &ClusterError, context: Arc<Context>) -> Action {
    context.metrics.record_reconciliation(error.kind());
    tracing::warn!(cluster = %cluster.name_any(), namespace = ?cluster.namespace(), %error, "reconciliation failed, will retry");
    match error {
        // Only a change of the resource can help, and that triggers a reconciliation.
        ClusterError::Undecodable { .. } => Action::requeue(IDLE_INTERVAL),
        ClusterError::Api(_)
        | ClusterError::Timeout(_)
        | ClusterError::NodesUnknown
        | ClusterError::CrdsOutdated
        | ClusterError::Orphaned { .. }
        | ClusterError::NameTaken { .. } => Action::requeue(backoff::delay(context.failures.count(&key_of(&cluster)))),
    }
}

/// Yields the objects that are new, deleted, or whose `fingerprint` has changed.
fn relevant_changes<K>(
    events: impl Stream<Item = watcher::Result<Event<K>>> + Send,
    fingerprint: fn(&K) -> u64,
) -> impl Stream<Item = watcher::Result<K>> + Send
where
    K: Resource<DynamicType = ()> + Send,
{
    let mut known = HashMap::new();
    events.filter_map(move |event| {
        let object = match event {
            Ok(Event::Apply(object) | Event::InitApply(object)) => {
                let hash = fingerprint(&object);
                let before = known.insert(ObjectRef::from_obj(&object), hash);
                (before != Some(hash)).then_some(Ok(object))
            }
            // A deletion is always relevant.
            Ok(Event::Delete(object)) => {
                known.remove(&ObjectRef::from_obj(&object));
                Some(Ok(object))
            }
            // The watch has restarted, and events may have been missed.
            Ok(Event::Init) => {
                known.clear();
                None
            }
            Ok(Event::InitDone) => None,
            Err(error) => Some(Err(error)),
        };
        std::future::ready(object)
    })
}

/// Ignores the status: the operator writes it, and every progress update would otherwise trigger another reconciliation
/// at once.
fn resource_fingerprint<K: Resource>(resource: &K) -> u64 {
    let meta = resource.meta();
    let mut hasher = DefaultHasher::new();
    (&meta.uid, meta.generation, &meta.labels, &meta.annotations).hash(&mut hasher);
    meta.deletion_timestamp.as_ref().map(|time| time.0).hash(&mut hasher);
    hasher.finish()
}

fn cluster_of(pod: &MaybeDecoded<Pod>) -> Option<ObjectRef<Trigger>> {
    let name = pod.labels().get("app.kubernetes.io/instance")?;
    Some(ObjectRef::new(name).within(&pod.namespace()?))
}

fn pod_fingerprint(pod: &MaybeDecoded<Pod>) -> u64 {
    let Some(pod) = pod.readable() else { return 0 };
    let mut hasher = DefaultHasher::new();
    format!("{:?}", reconcile::pod(pod)).hash(&mut hasher);
    pod.status.as_ref().and_then(|status| status.pod_ip.as_deref()).hash(&mut hasher);
    hasher.finish()
}

/// Checks at startup that the `CacheCluster` CRD is installed, since a failing watch would not explain why. If the API
/// server does not respond or has not loaded its roles yet, this retries instead of exiting into a restart back-off.
/// One readable namespace is enough, since another may have been deleted with its Role.
async fn check_crd(client: &Client, options: &Options) -> anyhow::Result<()> {
    loop {
        for scope in options.scopes() {
            match scoped::<Trigger>(client, scope).list(&kube::api::ListParams::default().limit(1)).await {
                Ok(_) => return Ok(()),
                Err(kube::Error::Api(answer)) if answer.code == 404 => {
                    anyhow::bail!("CacheClusters cannot be listed (is the CRD installed?): {answer}");
                }
                Err(error) => tracing::warn!(%error, namespace = scope, "CacheClusters cannot be listed yet"),
            }
        }
        tokio::time::sleep(STARTUP_RETRY_INTERVAL).await;
    }
}

/// A watch whose connection was dropped silently is noticed only when it times out, by default after five minutes.
fn watch_config() -> watcher::Config {
    watcher::Config::default().timeout(30)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(change: impl FnOnce(&mut Trigger)) -> Trigger {
        let mut cluster: Trigger = serde_json::from_value(serde_json::json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheCluster",
            "metadata": {"name": "sessions", "namespace": "shop", "uid": "a", "generation": 1, "resourceVersion": "1"},
        }))
        .unwrap();
        change(&mut cluster);
        cluster
    }

    /// How many of these events trigger a reconciliation.
    async fn reconciliations(events: Vec<Event<Trigger>>) -> usize {
        relevant_changes(futures::stream::iter(events.into_iter().map(Ok)), resource_fingerprint).count().await
    }

    #[test]
    fn the_idle_interval_grows_with_the_number_of_clusters() {
        assert_eq!([1, 60, 1_000].map(idle_interval), [30, 30, 500].map(Duration::from_secs));
    }

    #[tokio::test]
    async fn a_status_update_triggers_no_reconciliation() {
        let created = cluster(|_| {});
        let written = cluster(|cluster| cluster.meta_mut().resource_version = Some("2".to_owned()));
        assert_eq!(reconciliations(vec![Event::Apply(created), Event::Apply(written)]).await, 1);
    }

    #[tokio::test]
    async fn user_changes_and_deletions_trigger_a_reconciliation() {
        let created = || Event::Apply(cluster(|_| {}));
        let specified = cluster(|cluster| cluster.meta_mut().generation = Some(2));
        let labelled = cluster(|cluster| drop(cluster.labels_mut().insert("team".to_owned(), "shop".to_owned())));
        for changed in [Event::Apply(specified), Event::Apply(labelled), Event::Delete(cluster(|_| {}))] {
            assert_eq!(reconciliations(vec![created(), changed]).await, 2);
        }
        assert_eq!(reconciliations(vec![created(), Event::Delete(cluster(|_| {})), created()]).await, 3);
    }
}
