//! `ringmaster run`: the operator's options, logging and runtime.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use ringmaster_node::LogFormat;
use ringmaster_plan::observed::Defaults;
use tracing_subscriber::EnvFilter;

use super::client;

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
    /// How long a standby waits for a leader that has stopped renewing the Lease, in seconds. The leader needs answers
    /// from the API server within a third of this time.
    #[arg(long, env = "RINGMASTER_LEASE_SECONDS", default_value_t = 15, value_parser = clap::value_parser!(u64).range(6..=600))]
    lease_seconds: u64,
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

/// Modules that existing log filters may name, with their current paths. `ringmaster` alone needs no entry: a filter's
/// target is a prefix, so it matches every `ringmaster_*` crate.
const MOVED_MODULES: [(&str, &str); 4] = [
    ("ringmaster::cluster", "ringmaster_controller::reconcile"),
    ("ringmaster::controller", "ringmaster_controller::controller"),
    ("ringmaster::lease", "ringmaster_controller::lease"),
    ("ringmaster::members", "ringmaster_client::members"),
];

pub(crate) fn run(options: Run) -> anyhow::Result<()> {
    ringmaster_node::heap::begin_with_small_pages();
    // The watch on each ring keeps two connections open.
    ringmaster_node::raise_file_limit();
    let log = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(with_moved_modules(&options.log))?)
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
        lease_seconds,
        identity,
        listen,
        log: _,
        log_format,
    } = options;
    runtime.block_on(async {
        let client = client()?;
        let defaults = Defaults { image: node_image };
        // The random suffix keeps two processes with the same name from both believing that they hold the Lease.
        let identity = format!("{identity}-{:08x}", rand::random::<u32>());
        let options = ringmaster_controller::Options {
            namespaces,
            lease_namespace,
            lease,
            lease_duration: Duration::from_secs(lease_seconds),
            identity,
            listen,
            defaults,
            validator: crate::validation::validate_acl_and_config,
            own_image,
            logs_json: log_format == LogFormat::Json,
        };
        ringmaster_controller::run(client, options).await
    })
}

/// Extends a log filter, so that its directives for [`MOVED_MODULES`] also apply at the modules' current paths.
fn with_moved_modules(filter: &str) -> String {
    let mut added = String::new();
    let mut directives: Vec<&str> =
        filter.split(',').filter(|directive| directive.starts_with("ringmaster:")).collect();
    // The last directive for a target wins, so the most specific one must come last.
    directives.sort_by_key(|directive| directive.find(['[', '=']).unwrap_or(directive.len()));
    for directive in directives {
        let (target, level) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
        for (old, new) in MOVED_MODULES {
            if let Some(rest) = directive.strip_prefix(old) {
                added += &format!("{new}{rest},");
            } else if old.starts_with(target) {
                added += &format!("{new}{level},");
            }
        }
    }
    added + filter
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    /// Whether the filter passes debug messages of a reconciliation, the Lease and the client for members.
    fn passes(filter: &str) -> [bool; 3] {
        let log = tracing_subscriber::fmt().with_env_filter(EnvFilter::try_new(with_moved_modules(filter)).unwrap());
        let _default = tracing::subscriber::set_default(log.finish());
        [
            enabled!(target: "ringmaster_controller::reconcile::act", Level::DEBUG),
            enabled!(target: "ringmaster_controller::lease", Level::DEBUG),
            enabled!(target: "ringmaster_client::members", Level::DEBUG),
        ]
    }

    #[test]
    fn released_log_filters_reach_the_code_that_moved() {
        assert_eq!(passes("info"), [false; 3]);
        assert_eq!(passes("ringmaster=debug,info"), [true; 3]);
        assert_eq!(passes("info,ringmaster::cluster=debug"), [true, false, false]);
        assert_eq!(passes("ringmaster::cluster::act,ringmaster::members=debug"), [true, false, true]);
        assert_eq!(passes("ringmaster=debug,ringmaster::lease=warn"), [true, false, true]);
        assert_eq!(passes("ringmaster::lease=warn,ringmaster::=debug"), [true, false, true]);
        assert_eq!(passes("ringmaster::=warn,ringmaster::c=debug"), [true, false, false]);
    }
}
