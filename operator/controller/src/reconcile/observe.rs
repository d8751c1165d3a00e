//! Reads all inputs of a plan. The order matters: first the members and their ring, then the Kubernetes objects. So an
//! object that existed when the ring was read can only be missing if it has been deleted since.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, ListParams, ObjectList};
use kube::{Client, ResourceExt};
use ringmaster_client::members::{Endpoint, Members};
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::names;
use ringmaster_plan::observed::{Defaults, Environment, Nodes, Workload, summarize_nodes};
use ringmaster_plan::{Observed, accepted};
use ringmaster_ring::{MemberId, MemberStatus};

use super::environment::observe_environment;
use super::exclusion::{PendingExclusions, unlabelled};
use super::statuses::statuses_of;
use super::{
    ClusterError, Passwords, REQUEST_TIMEOUT, acceptance, addresses, bridge_report, identity, objects, room_checks,
    volumes, with_timeout,
};
use crate::controller::NodeSummary;

pub(super) type Endpoints = BTreeMap<MemberId, Endpoint>;

/// Everything besides the plan that is needed to execute its steps.
pub struct Handles {
    pub(crate) endpoints: BTreeMap<MemberId, Endpoint>,
    /// The token that members of the newest generation accept.
    pub(crate) token: Option<String>,
    pub(crate) services: Vec<Service>,
    pub(crate) pdbs: Vec<PodDisruptionBudget>,
    pub(crate) exclusions: PendingExclusions,
}

pub async fn observe(
    client: &Client,
    members: &Members,
    nodes: &NodeSummary,
    passwords: &Passwords,
    cluster: CacheCluster,
    defaults: Defaults,
) -> Result<(Observed, Handles), ClusterError> {
    observe_at(Known::default(), client, members, nodes, passwords, cluster, defaults).await
}

/// What the caller knows before an observation.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// The members' endpoints a moment ago. If they are unchanged, the pods are listed only once.
    pub(super) endpoints: Option<Endpoints>,
    /// Why the given cluster already has the last accepted spec.
    pub(super) spec_refusal: Option<String>,
}

pub(super) async fn observe_at(
    Known { endpoints: recent, spec_refusal }: Known,
    client: &Client,
    members: &Members,
    nodes: &NodeSummary,
    passwords: &Passwords,
    cluster: CacheCluster,
    defaults: Defaults,
) -> Result<(Observed, Handles), ClusterError> {
    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let uid = cluster.uid().unwrap_or_default();
    let mine = cluster_selector(&uid);
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), &namespace);
    let services: Api<Service> = Api::namespaced(client.clone(), &namespace);
    let pdbs: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), &namespace);

    let identity = identity::newest(client, &cluster).await?;
    let (identity, token) = identity.map_or((None, None), |(identity, token)| (Some(identity), Some(token)));
    let mut may_be_stale = recent.is_some();
    let mut endpoints = match recent {
        Some(recent) => recent,
        None => endpoints_of(members, &with_timeout("list pods", pods.list(&mine)).await?),
    };
    let (statuses, ring, pods) = loop {
        let statuses = statuses_of(members, &endpoints, &cluster).await;
        let ring = members.newest_ring(&endpoints, &statuses, token.as_deref()).await;
        // Pods are listed after the ring is read. Every process in the ring had its pod by then, so a pod that is
        // missing from this list is gone.
        let pods = with_timeout("list pods", pods.list(&mine)).await?;
        let current = endpoints_of(members, &pods);
        if !may_be_stale || current == endpoints {
            break (statuses, ring, pods);
        }
        (endpoints, may_be_stale) = (current, false);
    };
    let sets = with_timeout("list statefulsets", sets.list(&mine)).await?;
    let volumes = volumes::observe(client, &cluster, &sets).await?;
    let nodes = every_node(client, nodes, &pods).await?;
    let (services, pdbs) = tokio::try_join!(
        with_timeout("list services", services.list(&mine)),
        with_timeout("list poddisruptionbudgets", pdbs.list(&mine)),
    )?;
    let bootstrap = match (&identity, &ring) {
        (Some(identity), None) => {
            identity::read_bootstrap(client, &namespace, &name, &uid, identity.generation).await?
        }
        _ => None,
    };
    let mut observed = Observed {
        cluster,
        defaults,
        identity,
        bootstrap,
        workloads: workloads(&pods, &sets),
        volumes: volumes.own,
        nodes,
        statuses,
        ring,
        addresses: addresses::observed(&services),
        environment: Environment::default(),
    };
    // From here on, the Secrets that are read are those of the spec in effect.
    accepted::hold_back(&mut observed);
    let refusal = if spec_refusal.is_some() { spec_refusal } else { acceptance::refusal(client, &observed).await };
    accepted::fall_back(&mut observed, refusal);
    let passwords = passwords.of_users(client, &observed.cluster);
    let (environment, passwords) = tokio::join!(observe_environment(client, &observed, &pods), passwords);
    // A ring that was read without the token omits its users.
    let user_passwords = (members.can_send_tokens() && token.is_some()).then_some(passwords);
    let Environment { spec_refusal, held_back, .. } = observed.environment;
    observed.environment =
        Environment { user_passwords, retained_volumes: volumes.retained, spec_refusal, held_back, ..environment };
    if let Some(token) = token.as_ref().filter(|_| members.can_send_tokens()) {
        observed.environment.bridge = bridge_report(members, &endpoints, token, &observed).await;
    }
    observed.environment.room_checks = room_checks::observe(client, &observed).await?;
    let exclusions = PendingExclusions { sets: unlabelled(sets.iter()), pvcs: volumes.unexcluded };
    Ok((observed, Handles { endpoints, token, services: services.items, pdbs: pdbs.items, exclusions }))
}

/// Returns each member's endpoint and status.
pub async fn query_members(
    client: &Client,
    members: &Members,
    cluster: &CacheCluster,
) -> Result<(BTreeMap<MemberId, Endpoint>, BTreeMap<MemberId, MemberStatus>), ClusterError> {
    let pods: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let uid = cluster.uid().unwrap_or_default();
    let endpoints = endpoints_of(members, &with_timeout("list pods", pods.list(&cluster_selector(&uid))).await?);
    let statuses = statuses_of(members, &endpoints, cluster).await;
    Ok((endpoints, statuses))
}

/// Selects the objects of a cluster.
pub fn cluster_selector(uid: &str) -> ListParams {
    let selector: Vec<String> = names::selector(uid).iter().map(|(key, value)| format!("{key}={value}")).collect();
    ListParams::default().labels(&selector.join(","))
}

/// All nodes. The watch may lag behind the pod list, so any node that a pod refers to but the watch lacks is fetched
/// directly. A node that is missing from the result does not exist.
async fn every_node(client: &Client, watched: &NodeSummary, pods: &ObjectList<Pod>) -> Result<Nodes, ClusterError> {
    let Ok(mut nodes) = tokio::time::timeout(REQUEST_TIMEOUT, watched.listed()).await else {
        return Err(ClusterError::NodesUnknown);
    };
    let named = pods.iter().filter_map(|pod| pod.spec.as_ref()?.node_name.as_deref());
    let unknown: BTreeSet<&str> = named.filter(|name| !nodes.contains_key(*name)).collect();
    let api: Api<Node> = Api::all(client.clone());
    for name in unknown {
        let of_this_name = ListParams::default().fields(&format!("metadata.name={name}"));
        let found = with_timeout("list nodes", api.list(&of_this_name)).await?;
        if let Some(node) = found.iter().find(|node| node.name_any() == name) {
            Arc::make_mut(&mut nodes).insert(name.to_owned(), Arc::new(objects::node(node)));
        }
    }
    Ok(nodes)
}

/// Lists the nodes once, for a command that plans once.
pub async fn list_nodes(client: &Client) -> Result<NodeSummary, ClusterError> {
    let nodes: Api<Node> = Api::all(client.clone());
    let listed = with_timeout("list nodes", nodes.list(&ListParams::default())).await?;
    Ok(NodeSummary::of(summarize_nodes(listed.iter().map(|node| (node.name_any(), objects::node(node))))))
}

fn endpoints_of(members: &Members, pods: &ObjectList<Pod>) -> BTreeMap<MemberId, Endpoint> {
    pods.iter().filter_map(|pod| Some((member_in(pod)?, members.endpoint_of(pod)?))).collect()
}

fn workloads(pods: &ObjectList<Pod>, sets: &ObjectList<StatefulSet>) -> BTreeMap<MemberId, Workload> {
    let mut workloads: BTreeMap<MemberId, Workload> = BTreeMap::new();
    for set in sets {
        let Some(id) = member_of(set.labels()) else { continue };
        let workload = workloads.entry(id).or_default();
        objects::read_labels(workload, set.labels());
        workload.set = Some(objects::stateful_set(set));
    }
    for pod in pods {
        let Some(id) = member_in(pod) else { continue };
        let workload = workloads.entry(id).or_default();
        objects::read_labels(workload, pod.labels());
        workload.pod = Some(objects::pod(pod));
    }
    workloads
}

/// Only the first pod of a StatefulSet is the member. Other pods exist only if someone has scaled it up.
fn member_in(pod: &Pod) -> Option<MemberId> {
    member_of(pod.labels()).filter(|_| pod.name_any().ends_with(&names::pod_of("")))
}

pub(super) fn member_of(labels: &BTreeMap<String, String>) -> Option<MemberId> {
    labels.get(names::LABEL_MEMBER)?.parse().ok()
}
