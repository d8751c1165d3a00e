//! Measures how long a drain and a rolling update take with the default `maintenance`, for busy and idle clients.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture, SHARDS};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use crate::run_test;

const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn automatic_waits_fail_neither_busy_clients_nor_idle_pools() {
    run_test("automatic_waits_fail_neither_busy_clients_nor_idle_pools", |fixture| async move {
        fixture.delete_clusters_except(&[]).await?;
        fixture.ensure_ledgers().await?;
        let cache = Cache::new(&fixture.kubernetes, "quick");
        let memory = json!({ "max": "256Mi", "policy": "noeviction" });
        cache.apply(&json!({ "shards": SHARDS, "copies": COPIES, "memory": memory })).await?;
        cache.wait_settled(TIMEOUT).await?;
        cache.wait_for_stable_addresses(SHARDS.into()).await?;
        ensure!(cache.ring().await?.settings.quick_linger, "a new cluster does not linger automatically");
        let node = node_of_a_primary(&fixture, &cache).await?;
        let mut pools = IdlePools::start(&fixture.ledger_pod(&[]).await?, &cache.name)?;
        pools.use_once().await?;
        let mut run = Run::start(&fixture, &cache, "quick", &[]).await?;
        run.control_phase().await?;
        let record_time = |metric: &str, started: Instant| {
            record(&fixture.settings, "quick", metric, format!("took {:.0} s", started.elapsed().as_secs_f64()))
        };

        run.phase("drain").await?;
        let started = Instant::now();
        fixture.kubernetes.drain(&node, TIMEOUT.as_secs()).await?;
        record_time("drain of a node with a primary", started)?;
        pools.use_once().await?;
        fixture.kubernetes.uncordon_all().await?;
        cache.wait_settled(TIMEOUT).await?;

        run.phase("roll").await?;
        let before = cache.pods().await?;
        let started = Instant::now();
        cache.patch(&json!({ "resources": { "requests": { "cpu": "101m" } } })).await?;
        cache.wait_settled(TIMEOUT).await?;
        record_time("rolling update of 3 x 2, until the last old pod is gone", started)?;
        ensure!(cache.pods().await?.keys().all(|pod| !before.contains_key(pod)), "some members were not replaced");
        pools.use_once().await?;

        run.finish().await?.check_no_disruption(COPIES)?;
        cache.delete().await
    });
}

/// Prefers a node without the operator, because rescheduling the operator would add to the measured time.
async fn node_of_a_primary(fixture: &Fixture, cache: &Cache) -> Result<String> {
    let ring = cache.ring().await?;
    let pods = cache.pods().await?;
    let operator = fixture.kubernetes.leading_operator().await?;
    let nodes = ring.shards.values().filter_map(|shard| node_of(pods.get(&cache.pod_name(shard.primary.member))?));
    let node = nodes.min_by_key(|node| node_of(&operator) == Some(node));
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
        let mut reply = [0; 3];
        let read = self.0.stdout.as_mut().context("no output")?.read_exact(&mut reply);
        tokio::time::timeout(TIMEOUT, read).await?.context("an idle pool failed")?;
        ensure!(&reply == b"ok\n", "the idle pools said {reply:?}");
        Ok(())
    }
}
