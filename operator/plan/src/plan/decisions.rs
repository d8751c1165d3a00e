//! What to do about a cluster. In: the facts. Out: steps in the [`Draft`](draft::Draft), with what
//! they wait for and what blocks them.

pub(super) mod addresses;
mod adoption;
mod backups;
pub(super) mod bootstrap;
pub(super) mod cleanup;
pub(super) mod copies;
pub(super) mod draft;
mod following;
mod memory;
mod new_member;
pub(super) mod ownership;
pub(super) mod pause;
mod preemption;
pub(super) mod readiness;
pub(super) mod recovery;
pub(super) mod replace;
pub(super) mod resize;
pub(super) mod settings;
pub(super) mod shards;
pub(super) mod step;
pub(super) mod users;
pub(super) mod volumes;
