//! Applies resources that refer to a cluster, such as buckets and backups, with kubectl.

use anyhow::{Result, ensure};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{run_with_input, try_run};
use serde_json::{Value, json};

/// Resources of one kind. They refer to `cluster` unless their spec names another one.
pub(crate) struct Resources {
    pub(crate) kind: &'static str,
    pub(crate) cluster: &'static str,
}

impl Resources {
    pub(crate) async fn apply(&self, name: &str, spec: Value) -> Result<()> {
        run_with_input("kubectl", &["apply", "-f", "-"], &self.manifest(name, spec)).await.map(drop)
    }

    /// Fails unless the API server refuses the resource with an error that contains `message`.
    pub(crate) async fn ensure_refused(&self, name: &str, spec: Value, message: &str) -> Result<()> {
        let (code, _, stderr) =
            try_run("kubectl", &["apply", "--dry-run=server", "-f", "-"], &self.manifest(name, spec)).await?;
        ensure!(
            code != 0 && stderr.contains(message),
            "the {} {name} is not refused for '{message}': {stderr}",
            self.kind
        );
        Ok(())
    }

    fn manifest(&self, name: &str, mut spec: Value) -> String {
        if spec["cluster"].is_null() {
            spec["cluster"] = json!(self.cluster);
        }
        let metadata = json!({ "name": name, "namespace": NAMESPACE });
        json!({ "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": self.kind, "metadata": metadata, "spec": spec })
            .to_string()
    }
}
