//! Talks to a cluster's members over HTTP. The controller, Jobs and the command line share this code.
//!
//! In: members' endpoints and the ring's token. Out: their statuses, the ring, and the outcomes of proposals, of
//! recoveries and of measurements.

pub mod kubectl;
pub mod members;
pub mod recovery;
pub mod signals;
pub mod top;
