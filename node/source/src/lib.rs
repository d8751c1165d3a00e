//! Finds the Redis or Valkey servers that a cluster migrates from, and connects to them. Members and the bridge both
//! use it.

mod connect;
mod secret;
mod topology;

use std::path::PathBuf;
use std::sync::Mutex;

pub use connect::{CLIENT_NAME, Connection, Socket, Stream};
use ringmaster_ring::SourceUrl;
pub use topology::{FOLLOWS_FIELD, SourceShard, SourceTopology, address_of};

/// When a source that is itself a Ringmaster cluster receives `INFO follow TOKEN`, it publishes TOKEN on this channel,
/// after all keyspace notifications that it sent before.
pub const BARRIER_CHANNEL: &str = "ringmaster:follow";
/// The message on [`BARRIER_CHANNEL`] that signals that notifications may have been lost.
pub const EVENTS_LOST: &str = "lost";
/// The field of `INFO` whose value changes whenever a Ringmaster may have lost data, in any of its shards.
pub const HISTORY_FIELD: &str = "ringmaster_history";

/// A standalone server, a Sentinel group or a cluster.
#[derive(Debug)]
pub struct Source {
    url: SourceUrl,
    secret: secret::Secret,
    known: Mutex<topology::KnownServers>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    #[error("cannot reach the source at {address}: {why}")]
    Unreachable { address: String, why: String },
    #[error(
        "the source at {address} refused the credentials: {why}. Check the key `{key}` of the Secret that secretName names"
    )]
    Denied { address: String, why: String, key: &'static str },
    #[error("the source at {address} {why}")]
    Unsuitable { address: String, why: String },
    #[error("the source's Secret is not usable: {0}")]
    Secret(String),
}

impl SourceError {
    /// The reason in a status condition.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "SourceUnreachable",
            Self::Denied { .. } | Self::Secret(_) => "SourceCredentials",
            Self::Unsuitable { .. } => "SourceUnsuitable",
        }
    }

    fn unreachable(address: &str, why: impl ToString) -> Self {
        Self::Unreachable { address: address.to_owned(), why: why.to_string() }
    }

    fn unsuitable(address: &str, why: impl ToString) -> Self {
        Self::Unsuitable { address: address.to_owned(), why: why.to_string() }
    }
}

impl Source {
    /// `secret` is a folder with any of the files `username`, `password`, `sentinel-username`, `sentinel-password`,
    /// `password.USER`, `ca.crt`, `tls.crt` and `tls.key`. Each new connection reads them, so they can be rotated.
    #[must_use]
    pub fn new(url: SourceUrl, secret: Option<PathBuf>) -> Self {
        Self {
            known: Mutex::new(topology::KnownServers { hosts: url.hosts.clone(), node_ids: Vec::new() }),
            url,
            secret: secret::Secret::new(secret),
        }
    }

    /// The user, if there is one, and the password.
    pub fn login(&self) -> Result<Option<Vec<Vec<u8>>>, SourceError> {
        self.secret.login()
    }

    /// The user and its password, if the Secret has the key `password.USER`.
    pub fn login_of(&self, user: &[u8]) -> Result<Option<Vec<Vec<u8>>>, SourceError> {
        self.secret.login_of(user)
    }

    #[must_use]
    pub fn url(&self) -> &SourceUrl {
        &self.url
    }
}
