//! The log output format (text for people, JSON for log collectors) and log filters.

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{DefaultFields, Format, Full};
use tracing_subscriber::fmt::{MakeWriter, SubscriberBuilder};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl LogFormat {
    /// Installs the logger for the rest of the process's life.
    pub fn install<W>(self, log: SubscriberBuilder<DefaultFields, Format<Full>, EnvFilter, W>)
    where
        W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
    {
        match self {
            Self::Text => log.init(),
            Self::Json => log.json().flatten_event(true).init(),
        }
    }
}

/// Modules that only releases before 0.4.0 had, with their successors. A filter that names one would match nothing.
const FORMER_MODULES: [(&str, &str); 8] = [
    ("ringmaster_node::anew", "ringmaster_cluster::restart"),
    ("ringmaster_node::graveyard", "ringmaster_runtime::lazy_free"),
    ("ringmaster_node::link", "ringmaster_cluster::replication"),
    ("ringmaster_node::serve", "ringmaster_server"),
    ("control::errands", "control::ring_requests"),
    ("control::lost", "control::leader_loss"),
    ("ring_config::owed", "ring_config::pending"),
    ("tier::quick", "tier::async_reads"),
];

/// Parses a log filter, in which `ringmaster_node` stands for all of the node's crates.
///
/// # Errors
/// What is wrong with the filter.
pub fn parse_filter(filter: &str) -> Result<EnvFilter, String> {
    let is_named = |module: &str| filter.split(module).skip(1).any(|rest| !rest.starts_with(char::is_alphabetic));
    if let Some((former, successor)) = FORMER_MODULES.iter().find(|(former, _)| is_named(former)) {
        return Err(format!("the module {former} is now called {successor}"));
    }
    let of_node = filter.split(',').filter_map(|directive| directive.strip_prefix("ringmaster_node"));
    let added =
        of_node.flat_map(|rest| ["runtime", "cluster", "server"].map(|name| format!("ringmaster_{name}{rest},")));
    EnvFilter::try_new(added.collect::<String>() + filter).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_the_node_covers_all_its_crates() {
        let parsed = |filter| parse_filter(filter).unwrap().to_string();
        assert!(parsed("ringmaster_node=debug").contains("ringmaster_server=debug"));
        assert!(parsed("warn,ringmaster_node::control=info").contains("ringmaster_cluster::control=info"));
    }

    #[test]
    fn a_filter_for_a_former_module_is_refused() {
        let refusal = parse_filter("info,ringmaster_node::link=trace").unwrap_err();
        assert_eq!(refusal, "the module ringmaster_node::link is now called ringmaster_cluster::replication");
        assert!(parse_filter("ringmaster_node::server=debug").is_ok());
    }
}
