//! The ring, which records which member serves which slots, and the rules by which it may change.
//!
//! Owns [`Ring`], the [`Command`]s that change it, [`Ring::apply`], and the ID types.
//! In: a ring and a command. Out: the next ring, or a [`Rejection`] with the rule that the command would break. The
//! crate is pure: it has no clock, randomness or I/O, and `apply` is deterministic and total.

mod apply;
mod bridge_report;
mod buckets;
mod check;
mod command;
mod compression;
mod config;
mod copy_check;
mod database;
mod disks;
mod document;
mod following;
pub mod frames;
mod ids;
mod leases;
mod levels;
mod moves;
mod rejection;
mod rules;
mod slots;
mod source_url;
mod stable_addresses;
mod stale;
mod status;
mod succession;
pub mod top;
mod traffic;
mod users;
mod voters;
mod work;

pub use bridge_report::*;
pub use buckets::*;
pub use check::*;
pub use command::*;
pub use compression::*;
pub use config::*;
pub use copy_check::*;
pub use database::*;
pub use disks::*;
pub use document::*;
pub use following::*;
pub use ids::*;
pub use leases::*;
pub use levels::*;
pub use rejection::*;
pub use rules::*;
pub use slots::*;
pub use source_url::*;
pub use stable_addresses::*;
pub use stale::*;
pub use status::*;
pub use succession::*;
pub use traffic::*;
pub use users::*;
pub use voters::*;
pub use work::*;
