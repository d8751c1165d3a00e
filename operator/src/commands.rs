//! The commands that talk to Kubernetes. Outside of a cluster they are `kubectl ringmaster`: the same program by another name.

mod backup;
mod cli;
mod export;
mod forward;
mod migration;
mod plan;
mod port_forward;
mod promote;
mod report;
mod status;
mod view;

use std::io::IsTerminal;
use std::net::SocketAddr;

use clap::Args;
use kube::core::CustomResourceExt;
use kube::{Client, Config};
use ringmaster_node::LogFormat;
use ringmaster_plan::crd::{CacheBackup, CacheBucket, CacheCluster};
use ringmaster_plan::observed::Defaults;
use tracing_subscriber::EnvFilter;

use crate::members::Members;
use crate::recovery::{self, Consent};
use crate::{cluster, controller};

pub(crate) use backup::{Backup, backup};
pub(crate) use cli::{Cli, cli};
pub(crate) use export::{Export, export};
pub(crate) use migration::{CutOver, Verify, cut_over, verify};
pub(crate) use plan::{Plan, plan};
pub(crate) use port_forward::{PortForward, port_forward};
pub(crate) use promote::{Promote, promote};
pub(crate) use report::report;
pub(crate) use status::status;
pub(crate) use view::{ViewOptions, view};

#[derive(Debug, Args)]
pub(crate) struct Run {
    /// The default node image for new clusters that do not set `spec.image`.
    #[arg(long, env = "RINGMASTER_NODE_IMAGE", default_value = "")]
    node_image: String,
    /// The operator's own image, which backup and restore Jobs run.
    #[arg(long, env = "RINGMASTER_OPERATOR_IMAGE", default_value = "")]
    operator_image: String,
    /// A comma-separated list of namespaces to watch. Default: all namespaces.
    #[arg(long = "namespace", env = "RINGMASTER_NAMESPACE", value_delimiter = ',')]
    namespaces: Vec<String>,
    /// The namespace of the leader election Lease.
    #[arg(long, env = "POD_NAMESPACE", default_value = "default")]
    lease_namespace: String,
    /// The name of the leader election Lease. Operators that watch the same clusters must use the same Lease.
    #[arg(long, env = "RINGMASTER_LEASE", default_value = "ringmaster")]
    lease: String,
    /// The name of this process in the leader election.
    #[arg(long, env = "POD_NAME", default_value = "ringmaster")]
    identity: String,
    /// The address on which to serve metrics and health checks. Default: port 8080 on all addresses.
    #[arg(long, env = "RINGMASTER_LISTEN")]
    listen: Option<SocketAddr>,
    /// The log filter, for example `info` or `ringmaster=debug,info`.
    #[arg(long, env = "RINGMASTER_LOG", default_value = "info")]
    log: String,
    /// The log format.
    #[arg(long, env = "RINGMASTER_LOG_FORMAT", value_enum, default_value_t)]
    log_format: LogFormat,
}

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

pub(crate) fn run(options: Run) -> anyhow::Result<()> {
    ringmaster_node::heap::begin_with_small_pages();
    let log = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(&options.log)?)
        .with_target(false)
        .with_ansi(std::io::stdout().is_terminal());
    options.log_format.begin(log);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let Run {
        node_image,
        operator_image: own_image,
        namespaces,
        lease_namespace,
        lease,
        identity,
        listen,
        log: _,
        log_format,
    } = options;
    runtime.block_on(async {
        let client = client().await?;
        let defaults = Defaults { image: node_image };
        // Two processes of one name must not take each other for themselves.
        let identity = format!("{identity}-{:08x}", rand::random::<u32>());
        let options = controller::Options {
            namespaces,
            lease_namespace,
            lease,
            identity,
            listen,
            defaults,
            own_image,
            log_format,
        };
        controller::run(client, options).await
    })
}

pub(crate) fn recover(options: Recover) -> anyhow::Result<()> {
    let Recover { target: Target { name, namespace }, consent } = options;
    blocking(async {
        let (client, members) = (client().await?, Members::new());
        let namespace = namespace.unwrap_or_else(|| client.default_namespace().to_owned());
        let mut site = cluster::KubernetesSite::new(client, members.clone(), namespace, name);
        recovery::carry_out(&mut site, &members, consent, |text| print!("{text}")).await
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ResourceKind {
    Cachecluster,
    Cachebucket,
    Cachebackup,
}

pub(crate) fn crd(only: Option<ResourceKind>) -> anyhow::Result<()> {
    let all = [
        (ResourceKind::Cachecluster, CacheCluster::crd()),
        (ResourceKind::Cachebucket, CacheBucket::crd()),
        (ResourceKind::Cachebackup, CacheBackup::crd()),
    ];
    let asked = all.iter().filter(|(kind, _)| only.is_none_or(|only| only == *kind));
    print!("{}", asked.map(|(_, crd)| serde_yaml::to_string(crd)).collect::<Result<Vec<_>, _>>()?.join("---\n"));
    Ok(())
}

/// Whether this process runs in a pod, and so reaches members at their own addresses.
fn is_in_cluster() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

fn members(client: &Client) -> Members {
    if is_in_cluster() { Members::new() } else { Members::through(client.clone()) }
}

async fn client() -> anyhow::Result<Client> {
    Ok(Client::try_from(with_patience(Config::infer().await?))?)
}

fn with_patience(mut config: Config) -> Config {
    // A failed reconciliation is repeated within two seconds: hidden retries would only delay that.
    config.default_retry = false;
    // Watches end after less than five minutes by themselves; one that is silent for longer is a dead connection.
    config.read_timeout = Some(std::time::Duration::from_secs(300));
    config
}

async fn read(client: &Client, target: &Target) -> anyhow::Result<CacheCluster> {
    let namespace = target.namespace.clone().unwrap_or_else(|| client.default_namespace().to_owned());
    let found = cluster::read(client, &namespace, &target.name).await?;
    found.ok_or_else(|| anyhow::anyhow!("there is no CacheCluster {} in namespace {namespace}", target.name))
}

fn blocking(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_given_up_when_it_is_silent_for_longer_than_any_watch() {
        let config = with_patience(Config::new("https://127.0.0.1".parse().unwrap()));
        // kube-runtime has the API server end each watch after 290 s.
        let patience = config.read_timeout.unwrap().as_secs();
        assert!((290..600).contains(&patience), "{patience} s");
    }
}
