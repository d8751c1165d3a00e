//! The Kubernetes controller: watches clusters, observes them, and executes the steps that `ringmaster_plan` decides.
//!
//! In: the API server's objects and the members' statuses. Out: changes to those objects and to the ring, events and
//! metrics. The command line uses the parts that only observe.

pub mod certificate;
mod controller;
mod lease;
pub mod metrics;
pub mod reconcile;
mod throttle;

pub use controller::{NodeSummary, Options, run};
