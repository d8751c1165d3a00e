//! The commands that talk to Kubernetes. The same program runs outside the cluster as the plugin `kubectl ringmaster`.

mod backup;
mod check;
#[cfg(feature = "export")]
mod export;
mod forward;
mod migration;
mod plan;
mod pods;
mod port_forward;
mod promote;
mod redis_cli;
mod report;
#[cfg(feature = "node")]
mod run;
mod sidecar;
mod status;
mod top;
mod view;

use clap::Args;
use kube::{Client, Config};
use ringmaster_client::members::Members;
use ringmaster_client::recovery::{self, Consent};
use ringmaster_controller::reconcile;
use ringmaster_plan::crd::{CacheCluster, definitions};

pub(crate) use backup::{Backup, backup};
pub(crate) use check::{Check, check};
#[cfg(feature = "export")]
pub(crate) use export::{Export, export};
pub(crate) use migration::{CopyAgain, CutOver, Verify, copy_again, cut_over, verify};
pub(crate) use plan::{Plan, plan};
pub(crate) use port_forward::{PortForward, port_forward};
pub(crate) use promote::{Promote, promote};
pub(crate) use redis_cli::{RedisCli, redis_cli};
pub(crate) use report::report;
#[cfg(feature = "node")]
pub(crate) use run::{Run, run};
pub(crate) use sidecar::{Sidecar, sidecar};
pub(crate) use status::{Status, status};
pub(crate) use top::{Top, top};
pub(crate) use view::{ViewOptions, view};

#[derive(Debug, Args)]
pub(crate) struct Target {
    /// The name of the CacheCluster.
    name: String,
    /// The namespace of the CacheCluster. Default: the namespace of the current context.
    #[arg(long, short)]
    namespace: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn recover(options: Recover) -> anyhow::Result<()> {
    let Recover { target: Target { name, namespace }, consent } = options;
    blocking(async {
        let (client, members) = (client().await?, Members::default());
        let namespace = namespace.unwrap_or_else(|| client.default_namespace().to_owned());
        let mut site = reconcile::KubernetesSite::new(client, members.clone(), namespace, name);
        recovery::run(&mut site, &members, consent, |text| print!("{text}")).await
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ResourceKind {
    Cachecluster,
    Cachebucket,
    Cachebackup,
}

pub(crate) fn crd(only: Option<ResourceKind>) -> anyhow::Result<()> {
    let kinds = [ResourceKind::Cachecluster, ResourceKind::Cachebucket, ResourceKind::Cachebackup];
    let selected = kinds.into_iter().zip(definitions()).filter(|(kind, _)| only.is_none_or(|only| only == *kind));
    print!("{}", selected.map(|(_, crd)| serde_yaml::to_string(&crd)).collect::<Result<Vec<_>, _>>()?.join("---\n"));
    Ok(())
}

/// Whether this process runs in a pod, and can therefore reach members at their pod IPs.
fn is_in_cluster() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

fn members(client: &Client) -> Members {
    if is_in_cluster() { Members::default() } else { Members::through_api_server(client.clone()) }
}

async fn client() -> anyhow::Result<Client> {
    // The error's text includes its causes already.
    let config = Config::infer().await.map_err(|error| {
        anyhow::anyhow!("this command needs a Kubernetes cluster: check KUBECONFIG and the current context ({error})")
    })?;
    Ok(Client::try_from(with_timeouts(config))?)
}

fn with_timeouts(mut config: Config) -> Config {
    // A failed reconciliation is repeated, and the client's own retries would only delay it.
    config.default_retry = false;
    // Watches end by themselves within five minutes, so a longer silence means a dead connection.
    config.read_timeout = Some(std::time::Duration::from_secs(300));
    config
}

async fn read(client: &Client, target: &Target) -> anyhow::Result<CacheCluster> {
    let namespace = target.namespace.clone().unwrap_or_else(|| client.default_namespace().to_owned());
    let found = reconcile::read(client, &namespace, &target.name).await?;
    found.ok_or_else(|| anyhow::anyhow!("there is no CacheCluster {} in namespace {namespace}", target.name))
}

fn blocking(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_times_out_when_it_is_silent_for_longer_than_any_watch() {
        let config = with_timeouts(Config::new("https://127.0.0.1".parse().unwrap()));
        // kube-runtime asks the API server to end each watch after 290 s.
        let timeout = config.read_timeout.unwrap().as_secs();
        assert!((290..600).contains(&timeout), "{timeout} s");
    }
}
