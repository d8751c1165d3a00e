//! Reads objects and events that the operator does not own but that affect the members. Anything that cannot be read is
//! omitted, and the planner then waits. `users` reads the Secrets.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, LimitRange, Pod, Secret};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, ListParams, ObjectList};
use kube::core::{Selector, SelectorExt};
use kube::{Client, ResourceExt};
use ringmaster_plan::connection::password_sources;
use ringmaster_plan::crd::{CacheCluster, ClientAddresses, SecretKey};
use ringmaster_plan::observed::{CertificateProblem, Environment, PasswordDigests, PasswordProblem, Workload};
use ringmaster_plan::{Observed, Timestamp, build, names};
use ringmaster_ring::MemberId;

use super::{passwords, with_timeout};
use crate::certificate;

/// The most members whose events are read in one reconciliation. Members that cannot start usually share one cause.
pub(super) const EVENT_QUERIES_MAX: usize = 8;

pub(super) async fn observe_environment(client: &Client, observed: &Observed, pods: &ObjectList<Pod>) -> Environment {
    let cluster = &observed.cluster;
    let namespace = observed.cluster.namespace().unwrap_or_default();
    let (foreign_pdbs, password, default_passwords, certificate, (pod_rejections, pending_scale_ups)) = tokio::join!(
        foreign_pdbs(client, &namespace, pods),
        password_problem(client, &namespace, cluster),
        default_passwords(client, &namespace, observed),
        certificate_problem(client, &namespace, cluster),
        read_events(client, &namespace, &observed.workloads),
    );
    Environment {
        foreign_pdbs,
        password,
        default_passwords,
        certificate,
        pod_rejections,
        pending_scale_ups,
        ..Environment::default()
    }
}

pub(super) async fn limit_ranges(client: &Client, namespace: &str) -> Vec<LimitRange> {
    let api: Api<LimitRange> = Api::namespaced(client.clone(), namespace);
    with_timeout("list limitranges", api.list(&ListParams::default())).await.map(|list| list.items).unwrap_or_default()
}

/// Raises a Job's resources to what its namespace requires.
pub(super) async fn fit_job(client: &Client, job: &mut Job) {
    let ranges = limit_ranges(client, &job.namespace().unwrap_or_default()).await;
    if let Some(pod) = job.spec.as_mut().and_then(|spec| spec.template.spec.as_mut()) {
        build::fit_limit_ranges(pod, &ranges);
    }
}

async fn foreign_pdbs(client: &Client, namespace: &str, pods: &ObjectList<Pod>) -> Vec<String> {
    let api: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), namespace);
    let of_others = ListParams::default().labels(&format!("app.kubernetes.io/managed-by!={}", names::MANAGER));
    let Ok(pdbs) = with_timeout("list poddisruptionbudgets", api.list(&of_others)).await else { return Vec::new() };
    let selects_members = |pdb: &PodDisruptionBudget| {
        let selector = pdb.spec.as_ref().and_then(|spec| spec.selector.clone());
        let selector = selector.and_then(|selector| Selector::try_from(selector).ok());
        selector.is_some_and(|selector| pods.iter().any(|pod| selector.matches(pod.labels())))
    };
    pdbs.iter().filter(|pdb| selects_members(pdb)).map(ResourceExt::name_any).collect()
}

async fn password_problem(client: &Client, namespace: &str, cluster: &CacheCluster) -> Option<PasswordProblem> {
    let generated = cluster.generated_password();
    let SecretKey { name, key } = generated.as_ref().or(cluster.spec.auth.password_secret.as_ref())?;
    let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret = with_timeout("get secret", api.get_opt(name)).await.ok()?;
    // A missing generated password is about to be created.
    passwords(secret.as_ref(), key).err().filter(|_| secret.is_some() || generated.is_none())
}

async fn default_passwords(
    client: &Client,
    namespace: &str,
    observed: &Observed,
) -> BTreeMap<SecretKey, Result<PasswordDigests, PasswordProblem>> {
    let sources: Vec<SecretKey> = password_sources(observed).into_iter().flatten().collect();
    let api = Api::<Secret>::namespaced(client.clone(), namespace);
    let mut found = BTreeMap::new();
    for source in sources.iter().filter(|_| sources.len() > 1) {
        if let Ok(secret) = with_timeout("get secret", api.get_opt(&source.name)).await {
            found.insert(source.clone(), passwords(secret.as_ref(), &source.key));
        }
    }
    found
}

async fn certificate_problem(client: &Client, namespace: &str, cluster: &CacheCluster) -> Option<CertificateProblem> {
    let of_ca = async {
        let name = cluster.spec.tls.as_ref()?.client_ca_secret()?;
        let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
        let secret = with_timeout("get secret", api.get_opt(name)).await.ok()?;
        certificate::check_client_ca(name, secret.map(|secret| secret.data.unwrap_or_default()).as_ref())
    };
    let (of_ca, of_server) = tokio::join!(of_ca, server_certificate_problem(client, namespace, cluster));
    of_ca.or(of_server)
}

async fn server_certificate_problem(
    client: &Client,
    namespace: &str,
    cluster: &CacheCluster,
) -> Option<CertificateProblem> {
    let name = &cluster.spec.tls.as_ref()?.secret_name;
    let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret = with_timeout("get secret", api.get_opt(name)).await.ok()?;
    let secret = secret.map(|secret| secret.data.unwrap_or_default());
    let problem = |host: &str| certificate::check_secret(name, secret.as_ref(), host, Timestamp::now());
    let host = names::tls_host(&cluster.name_any(), namespace, cluster.spec.cluster_mode);
    // Unless the spec explicitly asks for Services, the certificate need not cover their names: TLS clients are then
    // given pod names.
    let advertises_services = cluster.spec.cluster_mode && cluster.spec.addresses == Some(ClientAddresses::Services);
    let of_address = || names::host_of_address(&cluster.name_any(), namespace);
    problem(&host).or_else(|| advertises_services.then(of_address).and_then(|host| problem(&host)))
}

/// Finds out why pods are not being created, and for which members an autoscaler is starting a node. Only events show
/// either.
async fn read_events(
    client: &Client,
    namespace: &str,
    workloads: &BTreeMap<MemberId, Workload>,
) -> (BTreeMap<MemberId, String>, BTreeSet<MemberId>) {
    let waiting = workloads.iter().filter_map(|(id, workload)| match (&workload.set, &workload.pod) {
        (Some(set), None) if !set.deleting => Some((*id, set.uid.clone())),
        (_, Some(pod)) if pod.node.is_none() && pod.problem.is_some() => Some((*id, pod.uid.clone())),
        _ => None,
    });
    // Each request owns its arguments, because the compiler cannot prove that borrowed ones outlive the stream.
    let queries: Vec<(MemberId, String)> = waiting.take(EVENT_QUERIES_MAX).collect();
    let answers = futures::stream::iter(queries)
        .map(|(id, uid)| async move { (id, events_about(client, namespace, &uid).await) });
    let answers: Vec<(MemberId, Vec<Event>)> = answers.buffer_unordered(EVENT_QUERIES_MAX).collect().await;
    let mut rejections = BTreeMap::new();
    let mut pending_scale_ups = BTreeSet::new();
    for (id, events) in answers {
        let newest = events
            .iter()
            .filter(|event| has_reason(event, "FailedCreate"))
            .max_by_key(|event| event.last_timestamp.as_ref().map(|at| at.0));
        if let Some(message) = newest.and_then(|event| event.message.as_deref()) {
            let why = message.split_once(" failed error: ").map_or(message, |(_, why)| why);
            rejections.insert(id, why.to_owned());
        }
        // The events of Cluster Autoscaler and Karpenter, respectively.
        if events.iter().any(|event| has_reason(event, "TriggeredScaleUp") || has_reason(event, "Nominated")) {
            pending_scale_ups.insert(id);
        }
    }
    (rejections, pending_scale_ups)
}

/// Empty if the events cannot be read.
pub(super) async fn events_about(client: &Client, namespace: &str, uid: &str) -> Vec<Event> {
    let api: Api<Event> = Api::namespaced(client.clone(), namespace);
    let about = ListParams::default().fields(&format!("involvedObject.uid={uid}"));
    with_timeout("list events", api.list(&about)).await.map(|events| events.items).unwrap_or_default()
}

fn has_reason(event: &Event, reason: &str) -> bool {
    event.reason.as_deref() == Some(reason)
}
