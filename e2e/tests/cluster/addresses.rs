//! What a client in its defaults waits while every member is replaced, with either value of `addresses`. `e2e/run addresses` runs it by hand: its
//! figures are what docs/adr/0009 decides by.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::bed::{Bed, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::defaults::Client;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::ledgers::PhaseFigures;
use ringmaster_e2e::tools::until;
use serde_json::json;

use crate::claim;

const SETTLES: Duration = Duration::from_secs(300);
/// For so long the client works on after the last member was replaced: it may still know addresses that are gone.
const GOES_ON: Duration = Duration::from_secs(30);

#[test]
fn no_request_of_a_client_in_its_defaults_fails_where_addresses_stay() {
    claim("no_request_of_a_client_in_its_defaults_fails_where_addresses_stay", |bed| async move {
        bed.preloaded().await?;
        let of_pods = roll(&bed, "Pods").await?;
        let of_services = roll(&bed, "Services").await?;
        for (addresses, figures) in [("Pods", &of_pods), ("Services", &of_services)] {
            let PhaseFigures { writes, errors, p50_ms, p999_ms, max_ms, .. } = figures;
            let said = format!(
                "{writes} requests, {errors} failed; the longest took {max_ms} ms, p99.9 {p999_ms} ms, p50 {p50_ms} ms"
            );
            note(&bed.settings, "addresses", &format!("redis-py in a roll, addresses: {addresses}"), said)?;
        }
        ensure!(of_services.errors == 0, "{} requests failed", of_services.errors);
        Ok(())
    });
}

async fn roll(bed: &Bed, addresses: &str) -> Result<PhaseFigures> {
    let cache = Cache::new(&bed.kubernetes, &format!("told-{}", addresses.to_lowercase()));
    cache
        .apply(&json!({
            "shards": 2, "copies": 2, "memory": { "max": "128Mi", "policy": "noeviction" }, "addresses": addresses,
            "resources": { "requests": { "cpu": "200m" } },
            "maintenance": { "lingerSeconds": LINGER_S },
        }))
        .await?;
    cache.settled(SETTLES).await?;
    let shards_named = if addresses == "Services" { 2 } else { 0 };
    until("the ring to name the addresses", Duration::from_secs(60), || async {
        let named = cache.ring().await?.places.addresses.hosts.len();
        Ok(if named == shards_named { Ok(()) } else { Err(format!("those of {named} shards are named")) })
    })
    .await?;
    let before: BTreeSet<String> = cache.pods().await?.into_keys().collect();
    let mut client = Client::start(bed, &cache.name, &cache.name).await?;
    client.phase("control").await?;
    tokio::time::sleep(Duration::from_secs(bed.settings.control_s)).await;
    client.phase("roll").await?;
    cache.patch(&json!({ "resources": { "requests": { "cpu": "201m" } } })).await?;
    cache.settled(SETTLES).await?;
    tokio::time::sleep(GOES_ON).await;
    let figures = client.finish("roll").await?;
    let after: BTreeSet<String> = cache.pods().await?.into_keys().collect();
    ensure!(before.is_disjoint(&after), "some members were not replaced: {before:?} -> {after:?}");
    cache.delete().await?;
    Ok(figures)
}
