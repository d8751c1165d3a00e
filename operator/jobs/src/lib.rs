//! The work of the operator's Jobs: backups, restores, and the bridge. None of it uses the API server.
//!
//! In: members' addresses, the ring's token, and a location in object storage or a source. Out: a backup or a filled
//! cluster, and a report for the controller.

pub mod backup;
mod bridge;
