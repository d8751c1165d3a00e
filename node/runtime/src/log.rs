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

/// Top-level modules of `ringmaster_node` that existing log filters may name, with their current paths. The other
/// top-level modules still have their old names.
const MOVED_MODULES: [(&str, &str); 4] = [
    ("anew", "ringmaster_cluster::restart"),
    ("graveyard", "ringmaster_runtime::lazy_free"),
    ("link", "ringmaster_cluster::replication"),
    ("serve", "ringmaster_server"),
];

/// Inner modules that existing log filters may name, with their current names.
const RENAMED_MODULES: [(&str, &str); 4] = [
    ("::control::errands", "::control::ring_requests"),
    ("::control::lost", "::control::leader_loss"),
    ("::ring_config::owed", "::ring_config::pending"),
    ("::tier::quick", "::tier::async_reads"),
];

/// Extends a log filter, so that `ringmaster_node` stands for all of the node's crates.
#[must_use]
pub fn in_all_crates(filter: &str) -> String {
    let filter = RENAMED_MODULES.iter().fold(filter.to_owned(), |filter, (old, new)| filter.replace(old, new));
    let mut added = String::new();
    for rest in filter.split(',').filter_map(|directive| directive.strip_prefix("ringmaster_node")) {
        let (path, level) = rest.split_at(rest.find(['[', '=']).unwrap_or(rest.len()));
        match MOVED_MODULES.iter().find(|(old, _)| path.split("::").nth(1) == Some(old)) {
            Some((_, new)) => added += &format!("{new}{level},"),
            None => added.extend(["runtime", "cluster", "server"].map(|name| format!("ringmaster_{name}{rest},"))),
        }
    }
    added + &filter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_log_filters_reach_the_code_that_moved() {
        assert_eq!(in_all_crates("info,openraft=error"), "info,openraft=error");
        assert!(in_all_crates("ringmaster_node=debug").contains("ringmaster_server=debug,"));
        assert!(in_all_crates("warn,ringmaster_node::control=info").contains("ringmaster_cluster::control=info,"));
        assert!(in_all_crates("ringmaster_node::link=trace").starts_with("ringmaster_cluster::replication=trace,"));
        assert_eq!(in_all_crates("ringmaster_cluster::control::lost"), "ringmaster_cluster::control::leader_loss");
    }
}
