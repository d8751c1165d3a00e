//! Measures how a rolling update and a lost node affect cluster clients with default settings, for both values of
//! `addresses` side by side. Run it by hand with `e2e/run addresses`. The decision in docs/internals/adr/0009 rests on
//! its results.

mod subscribers;
mod swap;

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::applications::{Application, Network};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{Fixture, LINGER_S};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, wait_for};
use ringmaster_ring::MemberId;
use serde_json::json;

use crate::run_test;

const LIBRARIES: [&str; 7] = ["redis-py", "ioredis", "node-redis", "go-redis", "Jedis", "Lettuce", "redis-rs"];
/// redis-rs fails at random with either kind of address: after a redirect it gives up if the first connection that it
/// tries was closed, such as the one to a replaced replica. The test tolerates this error once, and no other error.
const TOLERATED_ERROR: (&str, &str) = ("redis-rs", "unexpected end of file");
const SHARDS: usize = 3;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(400);
/// A period without events, in which the test measures the latency that a Service adds to a request.
const BASELINE_TIME: Duration = Duration::from_secs(10);
/// How long clients keep running after the last member was replaced. They may still have cached addresses that no
/// longer exist.
const AFTER_ROLLOUT_TIME: Duration = Duration::from_secs(30);
/// How much longer a rolling update may take with `addresses: Pods`. There, Lettuce keeps retired members lingering for
/// ten minutes, and spares may have to wait for their nodes.
const PODS_EXTRA_TIMEOUT: Duration = Duration::from_secs(60);
/// This long after a node is killed, every shard has a primary again, and Kubernetes has noticed the loss.
const NODE_LOSS_TIME: Duration = Duration::from_secs(25);
/// How long clients then have to recover. Lettuce times a request out after a minute, and go-redis refreshes the
/// topology once per minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(75);

#[test]
fn default_clients_see_no_error_in_a_rollout_with_stable_addresses() {
    run_test("default_clients_see_no_error_in_a_rollout_with_stable_addresses", |fixture| async move {
        let (mut pods, mut services) = create_both(&fixture).await?;
        start_applications(&fixture, &mut pods, &mut services).await?;
        tokio::time::sleep(BASELINE_TIME).await;
        pods.report(&fixture, "at rest")?;
        services.report(&fixture, "at rest")?;
        let started = Instant::now();
        let (old_pods, old_services) = tokio::try_join!(pods.start_rollout(), services.start_rollout())?;
        let rollout = services.wait_replaced(&old_services, SETTLE_TIMEOUT).await;
        record(&fixture.settings, "addresses", "roll, Services", describe_result(&rollout, started))?;
        record(
            &fixture.settings,
            "addresses",
            "roll, Pods",
            describe_result(&pods.wait_replaced(&old_pods, PODS_EXTRA_TIMEOUT).await, started),
        )?;
        tokio::time::sleep(AFTER_ROLLOUT_TIME).await;
        let (_, stalled) = tokio::try_join!(
            pods.stalled_clients(&fixture, "roll", BASELINE_TIME),
            services.stalled_clients(&fixture, "roll", BASELINE_TIME)
        )?;
        pods.report(&fixture, "roll")?;
        let errors = services.report(&fixture, "roll")?;
        rollout?;
        let is_tolerated =
            |(name, error): &(&str, String)| *name == TOLERATED_ERROR.0 && error.contains(TOLERATED_ERROR.1);
        let (tolerated, others): (Vec<_>, Vec<_>) = errors.into_iter().partition(is_tolerated);
        ensure!(others.is_empty(), "{} requests failed, first {:?}", others.len(), others.first());
        ensure!(tolerated.len() <= 1, "{} gave up {} times", TOLERATED_ERROR.0, tolerated.len());
        ensure!(stalled.is_empty(), "{stalled:?} do not go on");
        tokio::try_join!(pods.delete(), services.delete()).map(drop)
    });
}

#[test]
fn default_clients_recover_from_a_lost_node_with_stable_addresses() {
    run_test("default_clients_recover_from_a_lost_node_with_stable_addresses", |fixture| async move {
        let (mut pods, mut services) = create_both(&fixture).await?;
        let node = node_with_primaries(&fixture, &pods, &services).await?;
        start_applications(&fixture, &mut pods, &mut services).await?;
        node_tool(&fixture.settings.root, &["kill", &node]).await?;
        let while_lost = async {
            tokio::time::sleep(NODE_LOSS_TIME).await;
            let event = "lost node";
            let (_, stalled) = tokio::try_join!(
                pods.stalled_clients(&fixture, event, RECOVERY_TIMEOUT),
                services.stalled_clients(&fixture, event, RECOVERY_TIMEOUT)
            )?;
            pods.report(&fixture, event)?;
            services.report(&fixture, event)?;
            Ok::<_, anyhow::Error>(stalled)
        };
        let stalled = while_lost.await;
        node_tool(&fixture.settings.root, &["start", &node]).await?;
        let stalled = stalled?;
        ensure!(stalled.is_empty(), "{stalled:?} did not go on while the node was lost");
        tokio::try_join!(pods.delete(), services.delete()).map(drop)
    });
}

async fn create_both(fixture: &Fixture) -> Result<(Variant, Variant)> {
    fixture.require_node_access()?;
    fixture.delete_clusters_except(&[]).await?;
    tokio::try_join!(Variant::new(fixture, "Pods"), Variant::new(fixture, "Services"))
}

/// Starts one library at a time. All at once, they would starve the members of CPU and hit their own timeouts. Errors
/// during startup are discarded.
async fn start_applications(fixture: &Fixture, pods: &mut Variant, services: &mut Variant) -> Result<()> {
    for library in LIBRARIES {
        tokio::try_join!(pods.start(fixture, library), services.start(fixture, library))?;
    }
    for application in pods.applications.iter_mut().chain(&mut services.applications) {
        application.take_tally()?;
    }
    Ok(())
}

/// Finds a node without the operator that hosts a member of each cluster, and promotes those members if they are
/// replicas.
async fn node_with_primaries(fixture: &Fixture, pods: &Variant, services: &Variant) -> Result<String> {
    let operator = fixture.kubernetes.leading_operator().await?;
    for node in fixture.kubernetes.workers().await? {
        if node_of(&operator) != Some(node.as_str())
            && let (Some(one), Some(other)) = (pods.member_on(&node).await?, services.member_on(&node).await?)
        {
            tokio::try_join!(pods.cache.promote(one), services.cache.promote(other))?;
            return Ok(node);
        }
    }
    bail!("no node without the operator has a member of each cluster")
}

fn describe_result(result: &Result<()>, started: Instant) -> String {
    result
        .as_ref()
        .map_or_else(|error| format!("{error:#}"), |()| format!("done within {} s", started.elapsed().as_secs()))
}

/// A cluster with one value of `addresses`, and its clients.
struct Variant {
    addresses: &'static str,
    cache: Cache,
    /// The IP address of the cluster's Service.
    host: String,
    applications: Vec<Application>,
}

impl Variant {
    async fn new(fixture: &Fixture, addresses: &'static str) -> Result<Self> {
        let cache = Cache::new(&fixture.kubernetes, &format!("told-{}", addresses.to_lowercase()));
        let maintenance = if addresses == "Pods" { json!({ "lingerSeconds": LINGER_S }) } else { json!({}) };
        cache
            .apply(&json!({
                "shards": SHARDS, "copies": 2, "memory": { "max": "128Mi", "policy": "noeviction" }, "addresses": addresses,
                "resources": { "requests": { "cpu": "100m" } },
                "maintenance": maintenance,
            }))
            .await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        cache.wait_for_stable_addresses(if addresses == "Services" { SHARDS } else { 0 }).await?;
        let host =
            kubectl(&["-n", NAMESPACE, "get", "service", &cache.name, "-o", "jsonpath={.spec.clusterIP}"]).await?;
        Ok(Self { addresses, cache, host, applications: Vec::new() })
    }

    async fn start(&mut self, fixture: &Fixture, library: &'static str) -> Result<()> {
        let application = Application::start(&fixture.settings, library, Network::Cluster, &self.host, 6379)?;
        application.wait_working().await?;
        self.applications.push(application);
        Ok(())
    }

    async fn delete(self) -> Result<()> {
        drop(self.applications);
        self.cache.delete().await
    }

    /// Records and returns the names of the clients that do not get replies from all shards within `timeout`.
    async fn stalled_clients(&self, fixture: &Fixture, event: &str, timeout: Duration) -> Result<Vec<&'static str>> {
        let work = self.applications.iter().map(|application| application.wait_working_within(timeout));
        let results = self.applications.iter().zip(futures::future::join_all(work).await);
        let stalled: Vec<_> =
            results.filter(|(_, result)| result.is_err()).map(|(application, _)| application.name).collect();
        record(
            &fixture.settings,
            "addresses",
            &format!("{event}, {}, do not go on", self.addresses),
            format!("{stalled:?}"),
        )?;
        Ok(stalled)
    }

    /// Starts a rolling update. Returns the members that it will replace.
    async fn start_rollout(&self) -> Result<Vec<MemberId>> {
        let before = self.cache.ring().await?.members.into_keys().collect();
        self.cache.patch(&json!({ "resources": { "requests": { "cpu": "101m" } } })).await?;
        Ok(before)
    }

    /// Waits until these members are retired. Some linger for ten more minutes, because Lettuce keeps sending them
    /// requests.
    async fn wait_replaced(&self, former: &[MemberId], timeout: Duration) -> Result<()> {
        wait_for("every member to be replaced", timeout, || async {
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
        let ring = self.cache.ring().await?;
        let pods = self.cache.pods().await?;
        let is_on_node = |id: &MemberId| pods.get(&self.cache.pod_name(*id)).and_then(node_of) == Some(node);
        let copies = ring.shards.values().flat_map(|shard| shard.in_sync.keys().copied());
        Ok(copies.filter(is_on_node).max_by_key(|id| ring.is_primary(*id)))
    }

    /// Records each client's statistics. Returns their errors, each with the library's name.
    fn report(&mut self, fixture: &Fixture, event: &str) -> Result<Vec<(&'static str, String)>> {
        let mut errors = Vec::new();
        for application in &mut self.applications {
            // An application that has exited counts as a result, not as a test failure.
            let (summary, own_errors) = match application.take_tally() {
                Ok(tally) => (tally.to_string(), tally.errors),
                Err(error) => (format!("{error:#}"), vec![format!("{error:#}")]),
            };
            errors.extend(own_errors.into_iter().map(|error| (application.name, error)));
            let metric = format!("{event}, {}, {}", self.addresses, application.name);
            record(&fixture.settings, "addresses", &metric, summary)?;
        }
        Ok(errors)
    }
}
