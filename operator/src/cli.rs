//! The commands that talk to Kubernetes. The same program runs outside the cluster as the plugin `kubectl ringmaster`.

mod backup;
mod check;
pub(crate) mod connection;
#[cfg(feature = "export")]
mod export;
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
use connection::{client, is_in_cluster, kubectl, members};
use kube::Client;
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
        let client = client()?;
        let members = Members::default();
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

async fn read(client: &Client, target: &Target) -> anyhow::Result<CacheCluster> {
    let namespace = target.namespace.clone().unwrap_or_else(|| client.default_namespace().to_owned());
    let found = reconcile::read(client, &namespace, &target.name).await?;
    found.ok_or_else(|| anyhow::anyhow!("there is no CacheCluster {} in namespace {namespace}", target.name))
}

fn blocking(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}
