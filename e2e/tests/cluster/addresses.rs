//! What cluster clients in their defaults notice of a roll and of a lost node, with both values of `addresses` side by side. `e2e/run addresses` runs it
//! by hand: its figures are what docs/internals/adr/0009 decides by.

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
/// This library fails by chance, whichever addresses it is told: after a redirection it gives up if the connection that it tries first was closed,
/// as that to a replaced replica is. The claim tolerates that once, and no other error.
const GIVES_UP: (&str, &str) = ("redis-rs", "unexpected end of file");
const SHARDS: usize = 3;
const SETTLES: Duration = Duration::from_secs(400);
/// For so long nothing happens: what the way through a Service adds to a request is read from this time.
const AT_REST: Duration = Duration::from_secs(10);
/// For so long clients work on after the last member was replaced: they may still know addresses that are gone.
const GOES_ON: Duration = Duration::from_secs(30);
/// So much longer a roll may take where clients are told of pods. Lettuce keeps retired members there for ten minutes, and spares may wait for their nodes.
const ROLLS_LONGER: Duration = Duration::from_secs(60);
/// After so long every shard has a primary again, and Kubernetes knows that the node is lost.
const LOST: Duration = Duration::from_secs(25);
/// From then on clients have so long to go on. Lettuce gives a request up after a minute, and go-redis reads the topology once in as long.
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

/// One library after the other: all at once they would starve the members, and miss their own timeouts. What they saw meanwhile does not count.
async fn start_applications(bed: &Bed, pods: &mut Side, services: &mut Side) -> Result<()> {
    for library in LIBRARIES {
        tokio::try_join!(pods.start(bed, library), services.start(bed, library))?;
    }
    for application in pods.applications.iter_mut().chain(&mut services.applications) {
        application.take_tally()?;
    }
    Ok(())
}

/// A node without the operator that has a primary of each cluster. Where it has a replica, that one is promoted.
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
    /// The address of its Service.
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

    /// Notes which clients do not get their answers, from all shards, within this time. Returns their names.
    async fn silent(&self, bed: &Bed, event: &str, patience: Duration) -> Result<Vec<&'static str>> {
        let work = self.applications.iter().map(|application| application.works_within(patience));
        let verdicts = self.applications.iter().zip(futures::future::join_all(work).await);
        let silent: Vec<_> =
            verdicts.filter(|(_, works)| works.is_err()).map(|(application, _)| application.name).collect();
        note(&bed.settings, "addresses", &format!("{event}, {}, do not go on", self.addresses), format!("{silent:?}"))?;
        Ok(silent)
    }

    /// Begins a roll. Returns the members that have to go.
    async fn roll(&self) -> Result<Vec<MemberId>> {
        let before = self.cache.ring().await?.members.into_keys().collect();
        self.cache.patch(&json!({ "resources": { "requests": { "cpu": "101m" } } })).await?;
        Ok(before)
    }

    /// Waits until these members are retired. Some stay for ten minutes more, since Lettuce goes on asking them.
    async fn has_replaced(&self, former: &[MemberId], patience: Duration) -> Result<()> {
        until("every member to be replaced", patience, || async {
            // Each look starts a kubectl, which takes the processor from the clients that are measured.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let members = self.cache.ring().await?.members;
            let left = members.iter().filter(|(id, member)| member.is_active() && former.contains(id)).count();
            Ok(if left == 0 { Ok(()) } else { Err(format!("{left} are left with {}", self.addresses)) })
        })
        .await
    }

    /// A member on this node: a primary, if there is one.
    async fn member_on(&self, node: &str) -> Result<Option<MemberId>> {
        let (ring, pods) = (self.cache.ring().await?, self.cache.pods().await?);
        let is_there = |id: &MemberId| pods.get(&self.cache.pod_name(*id)).and_then(node_of) == Some(node);
        let copies = ring.shards.values().flat_map(|shard| shard.in_sync.keys().copied());
        Ok(copies.filter(is_there).max_by_key(|id| ring.is_primary(*id)))
    }

    /// Notes what each client has seen. Returns their errors, each with its library.
    fn report(&mut self, bed: &Bed, event: &str) -> Result<Vec<(&'static str, String)>> {
        let mut errors = Vec::new();
        for application in &mut self.applications {
            // That a library ends its application is a figure, too.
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
