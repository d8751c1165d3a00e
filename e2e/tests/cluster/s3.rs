//! Runs a real S3 server in a pod, defined in `s3/server.yaml`.

use anyhow::Result;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input};
use serde_json::json;

/// Starts the server with the empty bucket `backups`. The Secret `s3` holds its credentials.
pub(crate) async fn start(fixture: &Fixture) -> Result<()> {
    let server = include_str!("s3/server.yaml").replace("IMAGE", &fixture.settings.s3_image);
    run_with_input("kubectl", &["-n", NAMESPACE, "apply", "-f", "-"], &server).await?;
    apply_secret("s3", "secret").await?;
    kubectl(&["-n", NAMESPACE, "wait", "--for=condition=Ready", "--timeout=120s", "pod/s3"]).await?;
    weed("s3.bucket.create -name backups").await.map(drop)
}

pub(crate) async fn delete() -> Result<()> {
    kubectl(&["-n", NAMESPACE, "delete", "pod/s3", "service/s3", "configmap/s3", "--ignore-not-found"]).await.map(drop)
}

/// Runs a command in the SeaweedFS shell, and returns its output.
pub(crate) async fn weed(command: &str) -> Result<String> {
    let shell = ["-n", NAMESPACE, "exec", "-i", "s3", "--", "/weed", "shell", "-master=127.0.0.1:9333"];
    run_with_input("kubectl", &shell, &format!("{command}\n")).await
}

pub(crate) async fn apply_secret(name: &str, key: &str) -> Result<()> {
    let endpoint = format!("http://s3.{NAMESPACE}.svc:8333");
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": { "name": name, "namespace": NAMESPACE },
        "stringData": { "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": key, "AWS_ENDPOINT_URL": endpoint },
    });
    run_with_input("kubectl", &["apply", "-f", "-"], &secret.to_string()).await.map(drop)
}
