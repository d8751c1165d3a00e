//! `ringmaster run`: the operator's options, logging and runtime.

use std::io::IsTerminal;
use std::net::SocketAddr;

use clap::Args;
use ringmaster_node::LogFormat;
use ringmaster_plan::observed::Defaults;
use tracing_subscriber::EnvFilter;

use super::client;
use crate::controller;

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

pub(crate) fn run(options: Run) -> anyhow::Result<()> {
    ringmaster_node::heap::begin_with_small_pages();
    let log = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(&options.log)?)
        .with_target(false)
        .with_ansi(std::io::stdout().is_terminal());
    options.log_format.install(log);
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
        // The random suffix keeps two processes with the same name from both believing that they hold the Lease.
        let identity = format!("{identity}-{:08x}", rand::random::<u32>());
        let options = controller::Options {
            namespaces,
            lease_namespace,
            lease,
            identity,
            listen,
            defaults,
            own_image,
            logs_json: log_format == LogFormat::Json,
        };
        controller::run(client, options).await
    })
}
