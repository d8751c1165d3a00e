//! One address for all shards: clients without cluster support work by it while the members change behind it.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, until};
use serde_json::{Value, json};

use crate::claim;

const DRAIN_S: u64 = 240;
const SETTLES: Duration = Duration::from_secs(240);

#[test]
fn plain_clients_notice_no_drain_at_the_address_for_all_shards() {
    claim("plain_clients_notice_no_drain_at_the_address_for_all_shards", |bed| async move {
        bed.preloaded().await?;
        bed.cache.patch(&json!({ "expose": { "annotations": { "example.com/team": "shop" } } })).await?;
        has_service(&bed, |service| service["metadata"]["annotations"]["example.com/team"] == "shop").await?;
        let mut run = Run::start_outside(&bed, &bed.cache, "outside").await?;
        run.control().await?;
        for node in bed.kubernetes.workers().await? {
            run.phase(&format!("drain {node}")).await?;
            bed.kubernetes.drain(&node, DRAIN_S).await?;
            bed.kubernetes.uncordon_all().await?;
            bed.cache.settled(SETTLES).await?;
        }
        run.finish().await?.must_be_flawless(COPIES)?;
        // It is changed and removed live.
        bed.cache.patch(&json!({ "expose": { "type": "NodePort", "annotations": Value::Null } })).await?;
        has_service(&bed, |service| {
            service["spec"]["type"] == "NodePort" && service["metadata"]["annotations"]["example.com/team"].is_null()
        })
        .await?;
        bed.cache.patch(&json!({ "expose": Value::Null })).await?;
        has_service(&bed, Value::is_null).await
    });
}

/// Waits until this holds of the Service; null stands for none.
async fn has_service(bed: &Bed, holds: impl Fn(&Value) -> bool) -> Result<()> {
    let name = format!("{}-outside", bed.cache.name);
    until("the Service to be as the resource says", Duration::from_secs(60), || async {
        let found = kubectl(&["-n", NAMESPACE, "get", "service", &name, "--ignore-not-found", "-o", "json"]).await?;
        let service = if found.trim().is_empty() { Value::Null } else { serde_json::from_str(&found)? };
        Ok(if holds(&service) { Ok(()) } else { Err(format!("it is {service}")) })
    })
    .await?;
    ensure!(bed.cache.ring().await?.shards.len() > 1, "there is one shard alone");
    Ok(())
}
