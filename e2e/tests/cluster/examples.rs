//! Applies every manifest in `docs/examples` to a real API server, and deletes it again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::tools::{kubectl, wait_for};
use serde_json::Value;

use crate::run_test;

/// The examples get their own namespace, because one has the name of the cluster that other tests share.
const NAMESPACE: &str = "ringmaster-examples";

#[test]
fn every_example_is_accepted_and_can_be_deleted() {
    run_test("every_example_is_accepted_and_can_be_deleted", |fixture| async move {
        fixture.ensure_operator().await?;
        let files: Vec<_> =
            std::fs::read_dir(fixture.settings.root.join("docs/examples"))?.collect::<Result<_, _>>()?;
        ensure!(!files.is_empty(), "there are no examples");
        kubectl(&["create", "namespace", NAMESPACE]).await?;
        let outcome = async {
            for file in &files {
                let path = file.path().to_string_lossy().into_owned();
                create_and_delete(&path).await.context(path)?;
            }
            Ok(())
        };
        let outcome = outcome.await;
        // Without its CacheCluster a member stops at once, and does not wait for a replacement.
        kubectl(&["-n", NAMESPACE, "delete", "cacheclusters", "--all"]).await?;
        kubectl(&["delete", "namespace", NAMESPACE, "--timeout=180s"]).await?;
        outcome
    });
}

async fn create_and_delete(path: &str) -> Result<()> {
    kubectl(&["-n", NAMESPACE, "apply", "--validate=strict", "-f", path]).await?;
    // The operator validates the spec again, and creates members only if it is valid.
    wait_for("the operator to create members", Duration::from_secs(60), || async {
        let list = kubectl(&["-n", NAMESPACE, "get", "cacheclusters", "-o", "json"]).await?;
        let list: Value = serde_json::from_str(&list)?;
        let status = &list["items"][0]["status"];
        Ok(if status["members"][0].is_object() { Ok(()) } else { Err(status.to_string()) })
    })
    .await?;
    kubectl(&["-n", NAMESPACE, "delete", "-f", path, "--timeout=120s"]).await?;
    Ok(())
}
