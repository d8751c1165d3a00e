//! The servers of `valkey.yaml`: the source of a migration, and the Valkey that loads the export.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{run, run_with_input, wait_for};

use super::{PASSWORD, in_namespace};

const MANIFEST: &str = include_str!("valkey.yaml");
const CLIENT: &str = include_str!("client.py");
const PODS: [&str; 3] = ["old-0", "old-1", "old-2"];
const TIMEOUT: Duration = Duration::from_secs(90);

/// Starts and fills three shards, or a primary with two replicas and three Sentinels.
pub(super) async fn start(fixture: &Fixture, is_cluster: bool) -> Result<()> {
    let manifest = MANIFEST.replace("CLUSTER_ENABLED", if is_cluster { "yes" } else { "no" });
    run_with_input("kubectl", &["-n", NAMESPACE, "apply", "-f", "-"], &manifest).await?;
    in_namespace(&["rollout", "status", "statefulset/old", "--timeout=120s"]).await?;
    in_namespace(&["wait", "pod/exported", "--for=condition=Ready", "--timeout=120s"]).await?;
    let mut hosts = Vec::new();
    for pod in PODS {
        let status = fixture.kubernetes.pods().get(pod).await?.status;
        hosts.push(status.and_then(|status| status.pod_ip).context("a pod has no address")?);
    }
    if is_cluster {
        form_cluster(&hosts).await?
    } else {
        form_sentinel_group(&hosts[0]).await?
    }
    client("fill", &hosts[0], Path::new("/dev/null")).await?;
    wait_for_reply(PODS[0], "valkey", "-h old ping", "PONG").await
}

async fn form_cluster(hosts: &[String]) -> Result<()> {
    let addresses: Vec<String> = hosts.iter().map(|host| format!("{host}:6379")).collect();
    cli(PODS[0], "valkey", &format!("--cluster create {} --cluster-yes", addresses.join(" "))).await?;
    for pod in PODS {
        wait_for_reply(pod, "valkey", "cluster info", "cluster_state:ok").await?;
    }
    Ok(())
}

async fn form_sentinel_group(primary: &str) -> Result<()> {
    for pod in &PODS[1..] {
        cli(pod, "valkey", &format!("replicaof {primary} 6379")).await?;
        wait_for_reply(pod, "valkey", "info replication", "master_link_status:up").await?;
    }
    for pod in PODS {
        cli(pod, "sentinel", &format!("-p 26379 sentinel monitor mymaster {primary} 6379 2")).await?;
        cli(pod, "sentinel", &format!("-p 26379 sentinel set mymaster auth-pass {PASSWORD}")).await?;
    }
    for pod in PODS {
        wait_for_reply(pod, "sentinel", "-p 26379 info sentinel", "slaves=2,sentinels=3").await?;
    }
    Ok(())
}

/// Checks that every primary refuses writes, and that every replica would after a failover.
pub(super) async fn check_fenced(is_cluster: bool) -> Result<()> {
    // The slots of these keys are in the first, second and third shard.
    for (pod, key) in PODS.into_iter().zip(["b", "c", "a"]) {
        let (command, expected) = match is_cluster || pod == PODS[0] {
            true => (format!("-c set {key} forgotten"), "NOREPLICAS"),
            false => ("config get min-replicas-to-write".to_owned(), "99"),
        };
        let reply = cli(pod, "valkey", &command).await?;
        anyhow::ensure!(reply.contains(expected), "{pod} is not fenced: `{command}` got {reply}");
    }
    Ok(())
}

/// Loads an RDB file into an empty Valkey, and checks that it then holds the same data as the CacheCluster.
pub(super) async fn load_and_compare(file: &Path) -> Result<String> {
    client("compare", "sessions", file).await
}

pub(super) async fn remove() -> Result<()> {
    let objects = ["statefulset/old", "service/old", "secret/old", "pod/exported"];
    let delete = ["delete", "--ignore-not-found", "--cascade=foreground", "--timeout=120s"];
    in_namespace(&[delete, objects].concat()).await.map(drop)
}

async fn client(action: &str, host: &str, input: &Path) -> Result<String> {
    let script = format!(r#"kubectl -n {NAMESPACE} exec -i exported -c client -- python3 -c "$@" <"$0""#);
    run("bash", &["-c", &script, &input.to_string_lossy(), CLIENT, action, host, PASSWORD]).await
}

async fn wait_for_reply(pod: &str, container: &str, command: &str, expected: &str) -> Result<()> {
    wait_for(&format!("{expected} at {pod}"), TIMEOUT, || async {
        let reply = cli(pod, container, command).await?;
        Ok(if reply.contains(expected) { Ok(()) } else { Err(reply) })
    })
    .await
}

async fn cli(pod: &str, container: &str, command: &str) -> Result<String> {
    let words = ["exec", pod, "-c", container, "--", "valkey-cli"].into_iter().chain(command.split(' '));
    in_namespace(&words.collect::<Vec<_>>()).await
}
