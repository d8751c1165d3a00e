//! Measures how a rolling update and a lost node affect cluster clients with default settings, for both values of
//! `addresses` side by side. Run it by hand with `e2e/run addresses`. The decision in docs/internals/adr/0009 rests on
//! its results.

mod subscribers;
mod swap;

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::applications::{Application, Network};
use ringmaster_e2e::bed::{Bed, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, until};
use ringmaster_ring::MemberId;
use serde_json::json;

use crate::claim;

const LIBRARIES: [&str; 7] = ["redis-py", "ioredis", "node-redis", "go-redis", "Jedis", "Lettuce", "redis-rs"];
/// redis-rs fails at random with either kind of address: after a redirect it gives up if the first connection that it
/// tries was closed, such as the one to a replaced replica. The test tolerates this error once, and no other error.
const GIVES_UP: (&str, &str) = ("redis-rs", "unexpected end of file");
const SHARDS: usize = 3;
const SETTLES: Duration = Duration::from_secs(400);
/// A period without events, in which the test measures the latency that a Service adds to a request.
const AT_REST: Duration = Duration::from_secs(10);
/// How long clients keep running after the last member was replaced. They may still have cached addresses that no
/// longer exist.
const GOES_ON: Duration = Duration::from_secs(30);
/// How much longer a rolling update may take with `addresses: Pods`. There, Lettuce keeps retired members lingering for
/// ten minutes, and spares may have to wait for their nodes.
const ROLLS_LONGER: Duration = Duration::from_secs(60);
/// This long after a node is killed, every shard has a primary again, and Kubernetes has noticed the loss.
const LOST: Duration = Duration::from_secs(25);
/// How long clients then have to recover. Lettuce times a request out after a minute, and go-redis refreshes the
/// topology once per minute.
const COMES_BACK: Duration = Duration::from_secs(75);

#[test]
fn no_request_of_a_client_in_its_defaults_fails_in_a_roll_where_addresses_stay() {
    claim("no_request_of_a_client_in_its_defaults_fails_in_a_roll_where_addresses_stay", |bed| async move {
        let (mut pods, mut services) = both(&bed).await?;
        start_applications(&bed, &mut pods, &mut services).await?;
        tokio::time::sleep(AT_REST).await;
        pods.report(&bed, "at rest")?;
        services.report(&bed, "at rest")?;
        let began = Instant::now();
        let (of_pods, of_services) = tokio::try_join!(pods.roll(), services.roll())?;
        let rolled = services.has_replaced(&of_services, SETTLES).await;
        note(&bed.settings, "addresses", "roll, Services", verdict(&rolled, began))?;
        note(
            &bed.settings,
            "addresses",
            "roll, Pods",
            verdict(&pods.has_replaced(&of_pods, ROLLS_LONGER).await, began),
        )?;
        tokio::time::sleep(GOES_ON).await;
        let (_, silent) = tokio::try_join!(pods.silent(&bed, "roll", AT_REST), services.silent(&bed, "roll", AT_REST))?;
        pods.report(&bed, "roll")?;
        let errors = services.report(&bed, "roll")?;
        rolled?;
        let is_its_own_fault = |(name, error): &(&str, String)| *name == GIVES_UP.0 && error.contains(GIVES_UP.1);
        let (own, others): (Vec<_>, Vec<_>) = errors.into_iter().partition(is_its_own_fault);
        ensure!(others.is_empty(), "{} requests failed, first {:?}", others.len(), others.first());
        ensure!(own.len() <= 1, "{} gave up {} times", GIVES_UP.0, own.len());
        ensure!(silent.is_empty(), "{silent:?} do not go on");
        tokio::try_join!(pods.end(), services.end()).map(drop)
    });
}

#[test]
fn clients_in_their_defaults_go_on_while_a_node_is_lost_where_addresses_stay() {
    claim("clients_in_their_defaults_go_on_while_a_node_is_lost_where_addresses_stay", |bed| async move {
        let (mut pods, mut services) = both(&bed).await?;
        let node = node_with_primaries(&bed, &pods, &services).await?;
        start_applications(&bed, &mut pods, &mut services).await?;
        node_tool(&bed.settings.root, &["kill", &node]).await?;
        let while_lost = async {
            tokio::time::sleep(LOST).await;
            let event = "lost node";
            let (_, silent) =
                tokio::try_join!(pods.silent(&bed, event, COMES_BACK), services.silent(&bed, event, COMES_BACK))?;
            pods.report(&bed, event)?;
            services.report(&bed, event)?;
            Ok::<_, anyhow::Error>(silent)
        };
        let silent = while_lost.await;
        node_tool(&bed.settings.root, &["start", &node]).await?;
        let silent = silent?;
        ensure!(silent.is_empty(), "{silent:?} did not go on while the node was lost");
        tokio::try_join!(pods.end(), services.end()).map(drop)
    });
}

async fn both(bed: &Bed) -> Result<(Side, Side)> {
    bed.needs_nodes_at_hand()?;
    bed.with_no_clusters_but(&[]).await?;
    tokio::try_join!(Side::new(bed, "Pods"), Side::new(bed, "Services"))
}

/// Starts one library at a time. All at once, they would starve the members of CPU and hit their own timeouts. Errors
/// during startup are discarded.
async fn start_applications(bed: &Bed, pods: &mut Side, services: &mut Side) -> Result<()> {
    for library in LIBRARIES {
        tokio::try_join!(pods.start(bed, library), services.start(bed, library))?;
    }
    for application in pods.applications.iter_mut().chain(&mut services.applications) {
        application.take_tally()?;
    }
    Ok(())
}

/// Finds a node without the operator that hosts a member of each cluster, and promotes those members if they are
/// replicas.
async fn node_with_primaries(bed: &Bed, pods: &Side, services: &Side) -> Result<String> {
    let operators = bed.kubernetes.operator_pods().await?;
    for node in bed.kubernetes.workers().await? {
        if operators.iter().all(|operator| node_of(operator) != Some(node.as_str()))
            && let (Some(one), Some(other)) = (pods.member_on(&node).await?, services.member_on(&node).await?)
        {
            tokio::try_join!(pods.cache.promote(one), services.cache.promote(other))?;
            return Ok(node);
        }
    }
    bail!("no node without the operator has a member of each cluster")
}

fn verdict(result: &Result<()>, began: Instant) -> String {
    result
        .as_ref()
        .map_or_else(|error| format!("{error:#}"), |()| format!("done within {} s", began.elapsed().as_secs()))
}

/// A cluster with one value of `addresses`, and its clients.
struct Side {
    addresses: &'static str,
    cache: Cache,
    /// The IP address of the cluster's Service.
    host: String,
    applications: Vec<Application>,
}

impl Side {
    async fn new(bed: &Bed, addresses: &'static str) -> Result<Self> {
        let cache = Cache::new(&bed.kubernetes, &format!("told-{}", addresses.to_lowercase()));
        let maintenance = if addresses == "Pods" { json!({ "lingerSeconds": LINGER_S }) } else { json!({}) };
        cache
            .apply(&json!({
                "shards": SHARDS, "copies": 2, "memory": { "max": "128Mi", "policy": "noeviction" }, "addresses": addresses,
                "resources": { "requests": { "cpu": "100m" } },
                "maintenance": maintenance,
            }))
            .await?;
        cache.settled(SETTLES).await?;
        cache.names_addresses_of(if addresses == "Services" { SHARDS } else { 0 }).await?;
        let host =
            kubectl(&["-n", NAMESPACE, "get", "service", &cache.name, "-o", "jsonpath={.spec.clusterIP}"]).await?;
        Ok(Self { addresses, cache, host, applications: Vec::new() })
    }

    async fn start(&mut self, bed: &Bed, library: &'static str) -> Result<()> {
        let application = Application::start(&bed.settings, library, Network::Cluster, &self.host, 6379)?;
        application.works().await?;
        self.applications.push(application);
        Ok(())
    }

    async fn end(self) -> Result<()> {
        drop(self.applications);
        self.cache.delete().await
    }

    /// Records and returns the names of the clients that do not get replies from all shards within `timeout`.
    async fn silent(&self, bed: &Bed, event: &str, patience: Duration) -> Result<Vec<&'static str>> {
        let work = self.applications.iter().map(|application| application.works_within(patience));
        let verdicts = self.applications.iter().zip(futures::future::join_all(work).await);
        let silent: Vec<_> =
            verdicts.filter(|(_, works)| works.is_err()).map(|(application, _)| application.name).collect();
        note(&bed.settings, "addresses", &format!("{event}, {}, do not go on", self.addresses), format!("{silent:?}"))?;
        Ok(silent)
    }

    /// Starts a rolling update. Returns the members that it will replace.
    async fn roll(&self) -> Result<Vec<MemberId>> {
        let before = self.cache.ring().await?.members.into_keys().collect();
        self.cache.patch(&json!({ "resources": { "requests": { "cpu": "101m" } } })).await?;
        Ok(before)
    }

    /// Waits until these members are retired. Some linger for ten more minutes, because Lettuce keeps sending them
    /// requests.
    async fn has_replaced(&self, former: &[MemberId], patience: Duration) -> Result<()> {
        until("every member to be replaced", patience, || async {
            // Poll slowly, because each poll takes CPU time from the clients being measured.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let members = self.cache.ring().await?.members;
            let left = members.iter().filter(|(id, member)| member.is_active() && former.contains(id)).count();
            Ok(if left == 0 { Ok(()) } else { Err(format!("{left} are left with {}", self.addresses)) })
        })
        .await
    }

    /// A member on this node, preferably a primary.
    async fn member_on(&self, node: &str) -> Result<Option<MemberId>> {
        let (ring, pods) = (self.cache.ring().await?, self.cache.pods().await?);
        let is_there = |id: &MemberId| pods.get(&self.cache.pod_name(*id)).and_then(node_of) == Some(node);
        let copies = ring.shards.values().flat_map(|shard| shard.in_sync.keys().copied());
        Ok(copies.filter(is_there).max_by_key(|id| ring.is_primary(*id)))
    }

    /// Records each client's statistics. Returns their errors, each with the library's name.
    fn report(&mut self, bed: &Bed, event: &str) -> Result<Vec<(&'static str, String)>> {
        let mut errors = Vec::new();
        for application in &mut self.applications {
            // An application that has exited counts as a result, not as a test failure.
            let (seen, own) = match application.take_tally() {
                Ok(tally) => (tally.to_string(), tally.errors),
                Err(error) => (format!("{error:#}"), vec![format!("{error:#}")]),
            };
            errors.extend(own.into_iter().map(|error| (application.name, error)));
            let what = format!("{event}, {}, {}", self.addresses, application.name);
            note(&bed.settings, "addresses", &what, seen)?;
        }
        Ok(errors)
    }
}
