//! What is known about a cluster. In: the observed state, the spec, the last status and the time.
//! Out: answers to pure queries, most of them on a [`View`](view::View).

pub(super) mod disks;
pub(super) mod following;
pub(super) mod image;
pub(super) mod inputs;
pub(super) mod last_status;
pub(super) mod loss;
pub(super) mod members;
pub(super) mod migrations;
pub(super) mod node_interest;
pub(super) mod placement;
pub(super) mod reasons;
pub(super) mod retirement;
pub(super) mod rounding;
pub(super) mod shards;
pub(super) mod stale;
pub(super) mod startup;
pub(super) mod tls;
pub(super) mod users;
pub(super) mod view;
pub(super) mod vocabulary;
pub(super) mod volumes;
