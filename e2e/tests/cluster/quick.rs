//! Measures how long a drain and a rolling update take with the default `maintenance`, for busy and idle clients.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, SHARDS};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use crate::claim;

const PATIENCE: Duration = Duration::from_secs(300);

#[test]
fn automatic_waits_fail_neither_busy_clients_nor_idle_pools() {
    claim("automatic_waits_fail_neither_busy_clients_nor_idle_pools", |bed| async move {
        bed.with_no_clusters_but(&[]).await?;
        bed.with_ledgers().await?;
        let cache = Cache::new(&bed.kubernetes, "quick");
        let memory = json!({ "max": "256Mi", "policy": "noeviction" });
        cache.apply(&json!({ "shards": SHARDS, "copies": COPIES, "memory": memory })).await?;
        cache.settled(PATIENCE).await?;
        cache.names_addresses_of(SHARDS.into()).await?;
        ensure!(cache.ring().await?.settings.quick_linger, "a new cluster does not linger automatically");
        let node = node_of_a_primary(&bed, &cache).await?;
        let mut pools = IdlePools::start(&bed.ledger_pod(&[]).await?, &cache.name)?;
        pools.use_once().await?;
        let mut run = Run::start(&bed, &cache, "quick", &[]).await?;
        run.control().await?;
        let took = |what: &str, began: Instant| {
            note(&bed.settings, "quick", what, format!("took {:.0} s", began.elapsed().as_secs_f64()))
        };

        run.phase("drain").await?;
        let began = Instant::now();
        bed.kubernetes.drain(&node, PATIENCE.as_secs()).await?;
        took("drain of a node with a primary", began)?;
        pools.use_once().await?;
        bed.kubernetes.uncordon_all().await?;
        cache.settled(PATIENCE).await?;

        run.phase("roll").await?;
        let (before, began) = (cache.pods().await?, Instant::now());
        cache.patch(&json!({ "resources": { "requests": { "cpu": "101m" } } })).await?;
        cache.settled(PATIENCE).await?;
        took("rolling update of 3 x 2, until the last old pod is gone", began)?;
        ensure!(cache.pods().await?.keys().all(|pod| !before.contains_key(pod)), "some members were not replaced");
        pools.use_once().await?;

        run.finish().await?.must_be_flawless(COPIES)?;
        cache.delete().await
    });
}

/// Prefers a node without the operator, because rescheduling the operator would add to the measured time.
async fn node_of_a_primary(bed: &Bed, cache: &Cache) -> Result<String> {
    let (ring, pods, operators) = (cache.ring().await?, cache.pods().await?, bed.kubernetes.operator_pods().await?);
    let nodes = ring.shards.values().filter_map(|shard| node_of(pods.get(&cache.pod_name(shard.primary.member))?));
    let node = nodes.min_by_key(|node| operators.iter().any(|operator| node_of(operator) == Some(node)));
    node.map(str::to_owned).context("no primary has a node")
}

struct IdlePools(Child);

impl IdlePools {
    fn start(pod: &str, host: &str) -> Result<Self> {
        let mut command = Command::new("kubectl");
        // A WebSocket stream is dropped if a busy machine delays its pong.
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", "false");
        command.args(["-n", NAMESPACE, "exec", "-i", pod, "--", "python3", "/clients/python/idle_pools.py", host]);
        Ok(Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?))
    }

    async fn use_once(&mut self) -> Result<()> {
        self.0.stdin.as_mut().context("no input")?.write_all(b"\n").await?;
        let mut answer = [0; 3];
        let read = self.0.stdout.as_mut().context("no output")?.read_exact(&mut answer);
        tokio::time::timeout(PATIENCE, read).await?.context("an idle pool failed")?;
        ensure!(&answer == b"ok\n", "the idle pools said {answer:?}");
        Ok(())
    }
}
