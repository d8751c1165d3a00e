//! What cluster clients in their defaults notice of a roll and of a lost node, with both values of `addresses` side by side. `e2e/run addresses` runs it
//! by hand: its figures are what docs/adr/0009 decides by.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::applications::{Application, Network};
use ringmaster_e2e::bed::{Bed, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, until};
use serde_json::json;

use crate::claim;

const LIBRARIES: [&str; 7] = ["redis-py", "ioredis", "node-redis", "go-redis", "Jedis", "Lettuce", "redis-rs"];
const SHARDS: usize = 3;
const SETTLES: Duration = Duration::from_secs(400);
/// For so long clients work on after the last member was replaced: they may still know addresses that are gone.
const GOES_ON: Duration = Duration::from_secs(45);
/// For so long a node is lost.
const LOST: Duration = Duration::from_secs(70);

#[test]
fn no_request_of_a_client_in_its_defaults_fails_in_a_roll_where_addresses_stay() {
    claim("no_request_of_a_client_in_its_defaults_fails_in_a_roll_where_addresses_stay", |bed| async move {
        let (mut pods, mut services) = both(&bed).await?;
        tokio::try_join!(pods.roll(), services.roll())?;
        tokio::time::sleep(GOES_ON).await;
        pods.report(&bed, "roll")?;
        let errors = services.report(&bed, "roll")?;
        services.all_work().await?;
        tokio::try_join!(pods.cache.delete(), services.cache.delete())?;
        ensure!(errors == 0, "{errors} requests failed");
        Ok(())
    });
}

#[test]
fn clients_in_their_defaults_go_on_after_a_lost_node_where_addresses_stay() {
    claim("clients_in_their_defaults_go_on_after_a_lost_node_where_addresses_stay", |bed| async move {
        let (mut pods, mut services) = both(&bed).await?;
        let operators = bed.kubernetes.operator_pods().await?;
        let others = services.nodes_of_primaries().await?;
        let node = pods.nodes_of_primaries().await?.into_iter().find(|node| {
            others.contains(node) && !operators.iter().any(|operator| node_of(operator) == Some(node.as_str()))
        });
        let node = node.context("no node without the operator has a primary of each cluster")?;
        node_tool(&bed.settings.root, &["kill", &node]).await?;
        tokio::time::sleep(LOST).await;
        pods.report(&bed, "lost node")?;
        services.report(&bed, "lost node")?;
        node_tool(&bed.settings.root, &["start", &node]).await?;
        services.all_work().await?;
        tokio::try_join!(pods.cache.delete(), services.cache.delete())?;
        Ok(())
    });
}

async fn both(bed: &Bed) -> Result<(Side, Side)> {
    bed.needs_nodes_at_hand()?;
    bed.with_operator().await?;
    let (mut pods, mut services) = tokio::try_join!(Side::new(bed, "Pods"), Side::new(bed, "Services"))?;
    for application in pods.applications.iter_mut().chain(&mut services.applications) {
        application.take_tally()?;
    }
    Ok((pods, services))
}

/// A cluster with one value of `addresses`, and its clients.
struct Side {
    addresses: &'static str,
    cache: Cache,
    applications: Vec<Application>,
}

impl Side {
    async fn new(bed: &Bed, addresses: &'static str) -> Result<Self> {
        let cache = Cache::new(&bed.kubernetes, &format!("told-{}", addresses.to_lowercase()));
        cache
            .apply(&json!({
                "shards": SHARDS, "copies": 2, "memory": { "max": "128Mi", "policy": "noeviction" }, "addresses": addresses,
                "resources": { "requests": { "cpu": "100m" } },
                "maintenance": { "lingerSeconds": LINGER_S },
            }))
            .await?;
        cache.settled(SETTLES).await?;
        cache.names_addresses_of(if addresses == "Services" { SHARDS } else { 0 }).await?;
        let host =
            kubectl(&["-n", NAMESPACE, "get", "service", &cache.name, "-o", "jsonpath={.spec.clusterIP}"]).await?;
        let start = |name| Application::start(&bed.settings, name, Network::Cluster, &host, 6379);
        let side = Self { addresses, cache, applications: LIBRARIES.into_iter().map(start).collect::<Result<_>>()? };
        side.all_work().await?;
        Ok(side)
    }

    async fn all_work(&self) -> Result<()> {
        futures::future::try_join_all(self.applications.iter().map(Application::works)).await.map(drop)
    }

    /// Returns when every member is retired. Some stay for ten minutes more, since Lettuce goes on asking them.
    async fn roll(&self) -> Result<()> {
        let before = self.cache.ring().await?.members;
        self.cache.patch(&json!({ "resources": { "requests": { "cpu": "101m" } } })).await?;
        until("every member to be replaced", SETTLES, || async {
            let members = self.cache.ring().await?.members;
            let left = members.iter().filter(|(id, member)| member.is_active() && before.contains_key(id)).count();
            Ok(if left == 0 { Ok(()) } else { Err(format!("{left} are left with {}", self.addresses)) })
        })
        .await
    }

    async fn nodes_of_primaries(&self) -> Result<Vec<String>> {
        let ring = self.cache.ring().await?;
        let primaries = ring.members.iter().filter(|(id, _)| ring.is_primary(**id));
        Ok(primaries.map(|(_, member)| member.placement.node.clone()).collect())
    }

    /// Notes what each client has seen. Returns the number of their errors.
    fn report(&mut self, bed: &Bed, event: &str) -> Result<usize> {
        let mut errors = 0;
        for application in &mut self.applications {
            let tally = application.take_tally()?;
            errors += tally.errors.len();
            let what = format!("{event}, {}, {}", self.addresses, application.name);
            note(&bed.settings, "addresses", &what, tally.to_string())?;
        }
        Ok(errors)
    }
}
