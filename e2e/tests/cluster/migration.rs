//! Migrates applications from Valkey with the manifests and commands of `docs/migrate/README.md`, and exports the data
//! again.

mod guide;
mod rules;
mod valkey;

use std::time::Duration;

use anyhow::{Result, ensure};
use guide::Guide;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{Fixture, ROLLOUT_TIMEOUT};
use ringmaster_e2e::ledgers::UnsampledLedgers;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, wait_for};

use crate::{run_test, volumes};

/// Must match the password in `migration/valkey.yaml`.
const PASSWORD: &str = "of-the-data";
const BRIDGE: &str = "app.kubernetes.io/component=restore";

struct Scenario {
    name: &'static str,
    /// The guide's manifest follows this heading.
    heading: &'static str,
    is_cluster: bool,
    /// The port that applications use, before and after they move.
    port: &'static str,
    ledger_flags: &'static [&'static str],
}

#[test]
fn applications_move_from_sentinel_without_a_failed_request() {
    let scenario = Scenario {
        name: "from-sentinel",
        heading: "### From Sentinel",
        is_cluster: false,
        port: "26379",
        ledger_flags: &["--sentinel", "mymaster"],
    };
    run_test("applications_move_from_sentinel_without_a_failed_request", |fixture| scenario.run(fixture));
}

#[test]
fn applications_move_from_a_cluster_without_a_failed_request() {
    let scenario = Scenario {
        name: "from-cluster",
        heading: "### From a cluster",
        is_cluster: true,
        port: "6379",
        ledger_flags: &[],
    };
    run_test("applications_move_from_a_cluster_without_a_failed_request", |fixture| scenario.run(fixture));
}

impl Scenario {
    async fn run(self, mut fixture: Fixture) -> Result<()> {
        fixture.require_node_access()?;
        // Reduce the load, because one machine executes each write on the source, its replicas and all our copies.
        fixture.settings.writes_per_s /= 4;
        fixture.delete_clusters_except(&[]).await?;
        fixture.ensure_ledgers().await?;
        valkey::remove().await?;
        // The guide's clusters are stores.
        volumes::create_default_volumes(&fixture, 6).await?;
        let outcome = self.migrate(&fixture).await;
        if outcome.is_err() {
            fixture.describe_failure(self.name).await.ok();
            for selector in [BRIDGE, "app=old"] {
                let logs = in_namespace(&["logs", "-l", selector, "--all-containers", "--prefix", "--tail=25"]).await;
                eprintln!("{}", logs.unwrap_or_else(|error| format!("{error:#}")));
            }
        }
        // Delete the cluster, because it has the name of the one that other test groups share.
        outcome.and(volumes::clear(&fixture.cache).await).and(valkey::remove().await)
    }

    async fn migrate(&self, fixture: &Fixture) -> Result<()> {
        let guide = Guide::open(&fixture.settings, self.name)?;
        guide.save_manifest(self.heading)?;
        valkey::start(fixture, self.is_cluster).await?;
        let flags = [&["--port", self.port, "--password", PASSWORD], self.ledger_flags].concat();
        let mut ledgers = UnsampledLedgers::start(fixture, self.name, "old", &flags).await?;

        ledgers.phase("copy").await?;
        guide.run("kubectl create secret").await?;
        guide.run("kubectl apply").await?;
        guide.run("kubectl wait").await?;
        guide.run("kubectl ringmaster status").await?;
        // Continue after a failed rule check, so that one run shows both results.
        let rules_before = rules::check_before_cut_over().await;

        ledgers.phase("move").await?;
        ledgers.move_one_by_one(&fixture.cache.name, self.port).await?;
        guide.run("kubectl ringmaster verify").await?;

        ledgers.phase("cut-over").await?;
        guide.run("kubectl ringmaster cut-over").await?;
        valkey::check_fenced(self.is_cluster).await?;
        let held_ms = fixture.cache.object().await?["status"]["follow"]["heldMs"].to_string();
        record(&fixture.settings, self.name, "requests held by the cut-over, ms", held_ms)?;
        let rules_after = rules::check_after_cut_over().await;

        ledgers.phase("end of following").await?;
        stop_following(fixture, &guide).await?;
        valkey::check_fenced(self.is_cluster).await?;
        let ledger_result = ledgers.finish_and_check().await;

        guide.run("kubectl ringmaster export").await?;
        let compared = valkey::load_and_compare(&guide.folder.join("dump.rdb")).await?;
        record(&fixture.settings, self.name, "export", compared.trim())?;
        ledger_result.and(rules_before).and(rules_after)
    }
}

/// Removes `follow`. This stops the bridge, and replaces the members, because they hold the source's credentials.
async fn stop_following(fixture: &Fixture, guide: &Guide) -> Result<()> {
    let bridges =
        || in_namespace(&["get", "pods", "-l", BRIDGE, "--field-selector=status.phase=Running", "-o", "name"]);
    let followers = async || {
        let pods = serde_json::to_string(&fixture.cache.pods().await?)?;
        anyhow::Ok(pods.matches(r#""name":"RINGMASTER_SOURCE_SECRET_DIR""#).count())
    };
    ensure!(!bridges().await?.is_empty(), "no bridge keeps the source fenced");
    ensure!(followers().await? > 0, "no member has the source's credentials");
    guide.run("kubectl patch").await?;
    wait_for("the members to be replaced", ROLLOUT_TIMEOUT, || async {
        let left = followers().await?;
        Ok(if left == 0 { Ok(()) } else { Err(format!("{left} have the source's credentials")) })
    })
    .await?;
    fixture.cache.wait_settled(Duration::from_secs(180)).await?;
    ensure!(bridges().await?.is_empty(), "the bridge still runs");
    ensure!(fixture.cache.ring().await?.settings.following.is_none(), "the ring still names the source");
    Ok(())
}

async fn in_namespace(arguments: &[&str]) -> Result<String> {
    kubectl(&[&["-n", NAMESPACE], arguments].concat()).await
}
