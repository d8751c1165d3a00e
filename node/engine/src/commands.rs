//! The implementations of the data commands, with one file per command family.
//!
//! A command receives its arguments, including its name, and a [`Txn`] that holds the lanes of its keys. Arity and
//! subcommand have already been checked. The command first runs every check that can fail, then changes keys through
//! [`Txn::apply`], then replies. It fails by returning a [`CommandError`], whose text becomes the reply.

mod bits;
mod blocking;
mod bloom_filters;
mod bounded_counters;
mod cluster_scan;
mod comparisons;
mod databases;
mod dump;
mod error;
mod expiry;
mod geo;
mod geohash;
mod glob;
mod hash_expiry;
mod hashes;
mod hyperloglogs;
mod json;
mod keys;
mod lcs;
mod lists;
mod memcached;
mod objects;
mod options;
mod refills;
mod scan;
mod search;
mod server;
mod sets;
mod sort;
mod sorted_set_operations;
mod sorted_set_ranges;
mod sorted_sets;
mod stream_claims;
mod stream_deletion;
mod stream_groups;
mod stream_info;
mod stream_limits;
mod stream_options;
mod streams;
mod strings;

use std::fmt;

use crate::engine::Txn;
use crate::resp::ReplyBuf;

pub use cluster_scan::ClusterCursor;
pub(crate) use error::CommandError;
pub use glob::{matches as matches_glob, matches_any_case as matches_glob_any_case};
pub use options::parse_database;
pub use ringmaster_ring::DATABASES;
pub use scan::{scan_cursor_of, slot_of_scan};
pub use sort::sort_refusal_in_cluster;
pub(crate) use sorted_set_ranges::count_between;

/// The handler of a data command, as stored in the command table. Only [`Engine::execute`](crate::Engine::execute) can
/// call it.
#[derive(Clone, Copy)]
pub struct DataCommand(pub(crate) DataFn);

pub(crate) type DataFn = fn(&mut Txn<'_>, &[&[u8]], &mut ReplyBuf) -> CommandResult;
pub(crate) type CommandResult = Result<(), CommandError>;

impl fmt::Debug for DataCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataCommand")
    }
}

/// The handlers that the command table refers to.
pub(crate) mod run {
    pub(crate) use super::bits::*;
    pub(crate) use super::blocking::*;
    pub(crate) use super::bloom_filters::*;
    pub(crate) use super::bounded_counters::*;
    pub(crate) use super::comparisons::*;
    pub(crate) use super::databases::*;
    pub(crate) use super::dump::*;
    pub(crate) use super::geo::*;
    pub(crate) use super::hash_expiry::*;
    pub(crate) use super::hashes::*;
    pub(crate) use super::hyperloglogs::*;
    pub(crate) use super::json::*;
    pub(crate) use super::keys::*;
    pub(crate) use super::lcs::*;
    pub(crate) use super::lists::*;
    pub(crate) use super::memcached::memcached;
    pub(crate) use super::objects::*;
    pub(crate) use super::scan::*;
    pub(crate) use super::search::*;
    pub(crate) use super::server::*;
    pub(crate) use super::sets::*;
    pub(crate) use super::sort::*;
    pub(crate) use super::sorted_set_operations::*;
    pub(crate) use super::sorted_set_ranges::*;
    pub(crate) use super::sorted_sets::*;
    pub(crate) use super::stream_claims::*;
    pub(crate) use super::stream_deletion::*;
    pub(crate) use super::stream_groups::*;
    pub(crate) use super::stream_info::*;
    pub(crate) use super::streams::*;
    pub(crate) use super::strings::*;
}
