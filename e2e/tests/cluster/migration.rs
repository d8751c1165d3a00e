//! Migrates applications from Valkey with the manifests and commands of `docs/migrate/README.md`, and exports the data
//! again.

mod guide;
mod rules;
mod valkey;

use std::time::Duration;

use anyhow::{Result, ensure};
use guide::Guide;
use ringmaster_e2e::bed::{Bed, ROLLS};
use ringmaster_e2e::figures::note;
use ringmaster_e2e::ledgers::UnsampledLedgers;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, until};

use crate::claim;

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
    claim("applications_move_from_sentinel_without_a_failed_request", |bed| scenario.run(bed));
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
    claim("applications_move_from_a_cluster_without_a_failed_request", |bed| scenario.run(bed));
}

impl Scenario {
    async fn run(self, mut bed: Bed) -> Result<()> {
        bed.needs_nodes_at_hand()?;
        // Reduce the load, because one machine executes each write on the source, its replicas and all our copies.
        bed.settings.writes_per_s /= 4;
        bed.with_no_clusters_but(&[]).await?;
        bed.with_ledgers().await?;
        valkey::remove().await?;
        let outcome = self.migrate(&bed).await;
        if outcome.is_err() {
            bed.describe_failure(self.name).await.ok();
            for selector in [BRIDGE, "app=old"] {
                let logs = in_namespace(&["logs", "-l", selector, "--all-containers", "--prefix", "--tail=25"]).await;
                eprintln!("{}", logs.unwrap_or_else(|error| format!("{error:#}")));
            }
        }
        // Delete the cluster, because it has the name of the one that other test groups share.
        outcome.and(bed.cache.delete().await).and(valkey::remove().await)
    }

    async fn migrate(&self, bed: &Bed) -> Result<()> {
        let guide = Guide::open(&bed.settings, self.name)?;
        guide.save_manifest(self.heading)?;
        valkey::start(bed, self.is_cluster).await?;
        let flags = [&["--port", self.port, "--password", PASSWORD], self.ledger_flags].concat();
        let mut ledgers = UnsampledLedgers::start(bed, self.name, "old", &flags).await?;

        ledgers.phase("copy").await?;
        guide.run("kubectl create secret").await?;
        guide.run("kubectl apply").await?;
        guide.run("kubectl wait").await?;
        guide.run("kubectl ringmaster status").await?;
        // Continue after a failed rule check, so that one run shows both results.
        let rules_before = rules::hold_before_the_cut_over().await;

        ledgers.phase("move").await?;
        ledgers.move_one_by_one(&bed.cache.name, self.port).await?;
        guide.run("kubectl ringmaster verify").await?;

        ledgers.phase("cut-over").await?;
        guide.run("kubectl ringmaster cut-over").await?;
        valkey::must_be_fenced(self.is_cluster).await?;
        let held_ms = bed.cache.object().await?["status"]["follow"]["heldMs"].to_string();
        note(&bed.settings, self.name, "requests held by the cut-over, ms", held_ms)?;
        let rules_after = rules::hold_after_the_cut_over().await;

        ledgers.phase("end of following").await?;
        stop_following(bed, &guide).await?;
        valkey::must_be_fenced(self.is_cluster).await?;
        let flawless = ledgers.finish_flawless().await;

        guide.run("kubectl ringmaster export").await?;
        let compared = valkey::load_and_compare(&guide.folder.join("dump.rdb")).await?;
        note(&bed.settings, self.name, "export", compared.trim())?;
        flawless.and(rules_before).and(rules_after)
    }
}

/// Removes `follow`. This stops the bridge, and replaces the members, because they hold the source's credentials.
async fn stop_following(bed: &Bed, guide: &Guide) -> Result<()> {
    let bridges =
        || in_namespace(&["get", "pods", "-l", BRIDGE, "--field-selector=status.phase=Running", "-o", "name"]);
    let followers = async || {
        let pods = serde_json::to_string(&bed.cache.pods().await?)?;
        anyhow::Ok(pods.matches(r#""name":"RINGMASTER_SOURCE_SECRET_DIR""#).count())
    };
    ensure!(!bridges().await?.is_empty(), "no bridge keeps the source fenced");
    ensure!(followers().await? > 0, "no member has the source's credentials");
    guide.run("kubectl patch").await?;
    until("the members to be replaced", ROLLS, || async {
        let left = followers().await?;
        Ok(if left == 0 { Ok(()) } else { Err(format!("{left} have the source's credentials")) })
    })
    .await?;
    bed.cache.settled(Duration::from_secs(180)).await?;
    ensure!(bridges().await?.is_empty(), "the bridge still runs");
    ensure!(bed.cache.ring().await?.settings.following.is_none(), "the ring still names the source");
    Ok(())
}

async fn in_namespace(arguments: &[&str]) -> Result<String> {
    kubectl(&[&["-n", NAMESPACE], arguments].concat()).await
}
