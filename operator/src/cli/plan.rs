//! `ringmaster plan`: a dry run that shows what the operator would do now, after a change of the resource, or for a
//! node drain.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use ringmaster_controller::{NodeSummary, reconcile};
use ringmaster_plan::crd::{CacheCluster, CacheClusterSpec};
use ringmaster_plan::observed::{Defaults, LocalClock};
use ringmaster_plan::{Bytes, INVALID_SPEC, Observed, SETTLED, Timestamp, names};
use ringmaster_ring::{Member, MemberId, Ring};

use super::status::{describe_progress, mebibytes};
use super::{Target, blocking, client, members, read};
use crate::manifest;

#[derive(Debug, Args)]
pub(crate) struct Plan {
    /// The name of the CacheCluster. Optional with --drain.
    #[arg(required_unless_present = "drain")]
    name: Option<String>,
    /// The namespace of the CacheCluster. Default: the namespace of the current context, or all namespaces with --drain
    /// and no name.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Plan as if the CacheCluster in this file were applied. `-` reads standard input.
    #[arg(long, short, conflicts_with = "drain")]
    file: Option<PathBuf>,
    /// Show what draining this node would do to the members on it.
    #[arg(long, value_name = "NODE")]
    drain: Option<String>,
}

/// A placeholder for the operator's default image, which this command does not know. No object is created from it.
const OPERATORS_IMAGE: &str = "the operator's own image";

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The sync speed that estimates assume (1 Gbit/s), unless the spec sets a lower limit.
const SYNC_BYTES_PER_SECOND: u64 = 125_000_000;

pub(crate) fn plan(options: &Plan) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let nodes = reconcile::list_nodes(&client).await?;
        match &options.drain {
            Some(node) => drain(&client, &nodes, options, node).await,
            None => steps(&client, &nodes, options).await,
        }
    })
}

async fn steps(client: &Client, nodes: &NodeSummary, options: &Plan) -> anyhow::Result<()> {
    let name = options.name.clone().unwrap_or_default();
    let mut cluster = read(client, &Target { name, namespace: options.namespace.clone() }).await?;
    if let Some(path) = &options.file {
        cluster.spec = as_applied(&cluster, manifest::read(path)?.cluster.spec);
    }
    let observed = observe(client, nodes, cluster).await?;
    print!("{}", describe_plan(&ringmaster_plan::plan(&observed, Timestamp::now())));
    println!("{}", observed.cluster.spec.effective());
    Ok(())
}

/// The spec after `kubectl apply`, which removes only the fields that it has set. Up to 0.4.0, the API server stored
/// `storage.type` by itself.
fn as_applied(live: &CacheCluster, mut spec: CacheClusterSpec) -> CacheClusterSpec {
    let applied = live.annotations().get(LAST_APPLIED);
    let applied = applied.and_then(|json| serde_json::from_str::<serde_json::Value>(json).ok());
    if applied.is_none_or(|applied| applied.pointer("/spec/storage/type").is_none()) {
        spec.storage.r#type = spec.storage.r#type.or(live.spec.storage.r#type);
    }
    spec
}

async fn drain(client: &Client, nodes: &NodeSummary, options: &Plan, node: &str) -> anyhow::Result<()> {
    let known: Vec<String> = nodes.current().keys().cloned().collect();
    anyhow::ensure!(
        known.iter().any(|name| name == node),
        "there is no node {node}; the nodes are {}",
        known.join(", ")
    );
    let clusters = match (&options.name, &options.namespace) {
        (Some(name), namespace) => {
            vec![read(client, &Target { name: name.clone(), namespace: namespace.clone() }).await?]
        }
        (None, namespace) => {
            let api: Api<CacheCluster> = match namespace {
                Some(namespace) => Api::namespaced(client.clone(), namespace),
                None => Api::all(client.clone()),
            };
            reconcile::with_timeout("list CacheClusters", api.list(&ListParams::default())).await?.items
        }
    };
    let mut text = String::new();
    for cluster in clusters {
        text += &describe_drain(observe(client, nodes, cluster).await?, node, Timestamp::now());
    }
    if text.is_empty() {
        text = format!("No cache member runs on {node}.\n");
    }
    print!("{text}");
    Ok(())
}

async fn observe(client: &Client, nodes: &NodeSummary, cluster: CacheCluster) -> anyhow::Result<Observed> {
    let defaults = Defaults { image: OPERATORS_IMAGE.to_owned() };
    let passwords = reconcile::Passwords::default();
    let members = members(client);
    let (mut observed, _) = reconcile::observe(client, &members, nodes, &passwords, cluster, defaults).await?;
    if observed.statuses.is_empty() && !observed.workloads.is_empty() {
        let name = observed.cluster.name_any();
        eprintln!("The plan for {name} is made without the ring, because {}\n", members.explain_silence());
    }
    observed.environment.invalid_settings = crate::validation::validate_acl_and_config(&observed.cluster);
    LocalClock::default().translate(&mut observed.workloads, &mut observed.addresses, Timestamp::now());
    Ok(observed)
}

/// Lists the steps of a plan and whatever blocks further steps, including an invalid spec.
fn describe_plan(plan: &ringmaster_plan::Plan) -> String {
    let steps = plan.steps.iter().map(|planned| format!("{:<18} {}\n", reconcile::kind(&planned.step), planned.why));
    let steps = String::from_iter(steps);
    let rest = with_problems(obstacles(plan), plan) + &describe_progress(&plan.status);
    match (steps.is_empty(), rest.is_empty()) {
        (true, true) => "The operator has nothing to do.\n".to_owned(),
        (true, false) => format!("No step can start now.\n{rest}"),
        (false, _) => steps + &rest,
    }
}

/// Adds what `Degraded` reports, unless `text` says it already.
fn with_problems(text: String, plan: &ringmaster_plan::Plan) -> String {
    let degraded = plan.status.conditions.iter().find(|found| found.type_ == "Degraded" && found.status == "True");
    match degraded.filter(|degraded| !text.contains(&degraded.message)) {
        Some(degraded) => format!("{text}{}: {}\n", degraded.reason, degraded.message),
        None => text,
    }
}

fn obstacles(plan: &ringmaster_plan::Plan) -> String {
    let is_harmless = |reason: &str| [SETTLED, "Working", "Replacing"].contains(&reason);
    let found =
        plan.status.conditions.iter().filter(|found| found.type_ == "Progressing" && !is_harmless(&found.reason));
    found.map(|found| format!("{}: {}\n", found.reason, found.message)).collect()
}

/// Describes what a drain of `node` does to a cluster's members, one line each, and what blocks the drain. Empty if the
/// cluster has no member on that node.
fn describe_drain(mut observed: Observed, node: &str, now: Timestamp) -> String {
    let name = observed.cluster.name_any();
    let namespace = observed.cluster.namespace().unwrap_or_default();
    let Some(ring) = observed.ring.clone() else {
        let pods = observed.workloads.values().filter_map(|workload| workload.pod.as_ref());
        return match pods.filter(|pod| pod.node.as_deref() == Some(node)).count() {
            0 => String::new(),
            count => {
                format!("{namespace}/{name}: {}, but no member responds\n", ringmaster_plan::counted(count, "pod"))
            }
        };
    };
    if let Some(node) = Arc::make_mut(&mut observed.nodes).get_mut(node) {
        Arc::make_mut(node).unschedulable = true;
    }
    let on_node: Vec<(&MemberId, &Member)> =
        ring.members.iter().filter(|(id, member)| member.is_active() && runs_on(&observed, **id, node)).collect();
    let lines: String =
        on_node.iter().map(|(id, member)| describe_member(&observed, &ring, &namespace, **id, member)).collect();
    if lines.is_empty() {
        return lines;
    }
    let until = match ring.settings.quick_linger {
        true => "no client needs the replaced members".to_owned(),
        false => format!("the replaced members have been idle for {} s", ring.settings.linger_s),
    };
    let end = format!("{namespace}/{name}: the drain then waits until {until}\n");
    lines + &end + &verdict(&observed, &ringmaster_plan::plan(&observed, now))
}

/// Lists what blocks a drain, and any other problem. Foreign PDBs do not block the operator, but they make the eviction
/// fail.
fn verdict(observed: &Observed, plan: &ringmaster_plan::Plan) -> String {
    let text = obstacles(plan);
    // Drains continue from the last accepted spec.
    let is_only_refused = observed.environment.spec_refusal.is_some() && text.starts_with(INVALID_SPEC);
    let is_blocked = !text.is_empty() && !is_only_refused || !observed.environment.foreign_pdbs.is_empty();
    let text = with_problems(text, plan);
    if is_blocked { text } else { text + "Nothing blocks the drain.\n" }
}

fn runs_on(observed: &Observed, id: MemberId, node: &str) -> bool {
    let pod = observed.workloads.get(&id).and_then(|workload| workload.pod.as_ref());
    pod.is_some_and(|pod| pod.node.as_deref() == Some(node))
}

fn describe_member(observed: &Observed, ring: &Ring, namespace: &str, id: MemberId, member: &Member) -> String {
    let name = names::member(&observed.cluster.name_any(), id);
    let Some(shard) = member.shard else {
        return format!("{namespace}/{name} (witness): its vote moves to another node\n");
    };
    let role = if ring.is_primary(id) { "primary" } else { "replica" };
    let others: BTreeSet<MemberId> = ring.members_of(shard).map(|(id, _)| id).filter(|other| *other != id).collect();
    let is_free = |node: &str| !others.iter().any(|other| runs_on(observed, *other, node));
    let rules = &observed.cluster.spec.placement;
    let free = observed.nodes.iter().filter(|(name, node)| node.admits(name, rules) && is_free(name));
    let free: Vec<&str> = free.map(|(name, _)| name.as_str()).collect();
    let destination = match free.is_empty() {
        true => "every other node has a copy, so the spare will share a node after two minutes".to_owned(),
        false => format!("spare on {}", free.join(" or ")),
    };
    let size = observed.statuses.get(&id).map(|status| {
        let in_tier = status.storage.as_ref().and_then(|storage| storage.tier).map_or(0, |tier| tier.used_bytes);
        sync_estimate(&observed.cluster, status.used_bytes.saturating_add(in_tier))
    });
    format!("{namespace}/{name} (shard {shard}, {role}): {destination}{}\n", size.unwrap_or_default())
}

fn sync_estimate(cluster: &CacheCluster, bytes: u64) -> String {
    let limit = Bytes::parse(&cluster.spec.maintenance.sync_bytes_per_second).map_or(u64::MAX, |limit| limit.0);
    let seconds = bytes.div_ceil(limit.clamp(1, SYNC_BYTES_PER_SECOND)).max(1);
    format!(", {} to sync, about {seconds} s", mebibytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed(spec: &str) -> Observed {
        let mut cluster = CacheCluster::new("sessions", serde_yaml::from_str(spec).unwrap());
        cluster.metadata.uid = Some("6f1e5a4c-0000-4000-8000-000000000001".to_owned());
        Observed {
            cluster,
            defaults: Defaults { image: OPERATORS_IMAGE.to_owned() },
            identity: None,
            bootstrap: None,
            workloads: Default::default(),
            volumes: Default::default(),
            nodes: Default::default(),
            statuses: Default::default(),
            ring: None,
            addresses: Default::default(),
            environment: Default::default(),
        }
    }

    fn plan_of(spec: &str) -> String {
        describe_plan(&ringmaster_plan::plan(&observed(spec), Timestamp::UNIX_EPOCH))
    }

    #[test]
    fn a_plan_for_a_new_cluster_shows_the_first_bootstrap_step() {
        assert_eq!(
            plan_of("{shards: 1, copies: 2}"),
            "IdentityWritten    Creating the Secret with the ring's identity.\n"
        );
    }

    #[test]
    fn a_plan_for_an_invalid_spec_names_the_problem() {
        let text = plan_of("{shards: 0, copies: 2}");
        assert!(text.contains("InvalidSpec: spec.shards: must be between 1 and 200"), "{text}");
    }

    #[test]
    fn a_foreign_pdb_blocks_a_drain() {
        let mut observed = observed("{shards: 1, copies: 2}");
        let describe = |observed: &Observed| verdict(observed, &ringmaster_plan::plan(observed, Timestamp::UNIX_EPOCH));
        assert_eq!(describe(&observed), "Nothing blocks the drain.\n");
        observed.environment.foreign_pdbs.push("everything".to_owned());
        let text = describe(&observed);
        assert!(text.starts_with("SeveralBudgets: ") && text.contains("delete everything"), "{text}");
        assert!(!text.contains("Nothing blocks"), "{text}");
    }

    #[test]
    fn a_sync_takes_as_long_as_the_network_or_the_resource_allows() {
        let describe = |spec: &str| sync_estimate(&observed(spec).cluster, 1 << 30);
        assert_eq!(describe("{shards: 1, copies: 2}"), ", 1.0 GiB to sync, about 9 s");
        let limited = "{shards: 1, copies: 2, maintenance: {syncBytesPerSecond: 16Mi}}";
        assert_eq!(describe(limited), ", 1.0 GiB to sync, about 64 s");
    }

    #[test]
    fn a_file_removes_the_storage_type_only_if_an_earlier_file_set_it() {
        for (applied, is_kept) in [(r#"{"spec":{}}"#, true), (r#"{"spec":{"storage":{"type":"Memory"}}}"#, false)] {
            let mut live = observed("{shards: 1, copies: 2, storage: {type: Memory}}").cluster;
            live.annotations_mut().insert(LAST_APPLIED.to_owned(), applied.to_owned());
            let spec = as_applied(&live, observed("{shards: 1, copies: 2}").cluster.spec);
            assert_eq!(spec.storage.r#type.is_some(), is_kept);
        }
    }

    #[test]
    fn a_drain_is_described_for_each_member_on_the_node() {
        use ringmaster_plan::observed::{Node, Pod, Workload, summarize_nodes};
        let mut observed = observed("{shards: 1, copies: 2}");
        observed.cluster.metadata.namespace = Some("shop".to_owned());
        // Member 3 is the primary of the only shard, and member 2 a replica.
        let ring = include_str!("../../../ring/tests/golden/ring-0.1.json");
        observed.ring = Some(serde_json::from_str(ring).unwrap());
        for (id, node) in [(2, "node2"), (3, "node3")] {
            let pod = Pod { node: Some(node.to_owned()), ..Pod::created(id.to_string()) };
            observed.workloads.insert(MemberId(id), Workload { pod: Some(pod), ..Workload::default() });
        }
        observed.nodes =
            summarize_nodes((1..=4).map(|id| (format!("node{id}"), Node { ready: true, ..Node::default() })));
        let now = Timestamp::UNIX_EPOCH;
        let text = describe_drain(observed.clone(), "node2", now);
        assert!(text.starts_with("shop/sessions-2 (shard 0, replica): spare on node1 or node4\n"), "{text}");
        assert_eq!(describe_drain(observed, "node4", now), "");
    }
}
