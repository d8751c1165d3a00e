//! End-to-end tests on a real Kubernetes.
//!
//! In: a KUBECONFIG for a cluster whose nodes have the chart's images. The script `run` sets up both. Out: test
//! results, and a table of measurements.
//!
//! `sampler` monitors the copies from inside the cluster, and `../clients` holds the ledgers that write there. The
//! other modules are the building blocks of `../tests`: a fixture (chart, cluster, clients), runs under load, and
//! measurements.

// Indexing a JSON value returns null for a missing field. Nothing else is indexed here.
#![allow(clippy::indexing_slicing)]

pub mod applications;
pub mod cache;
pub mod figures;
pub mod fixture;
pub mod kubernetes;
pub mod ledgers;
pub mod prometheus;
pub mod proposer;
pub mod run;
pub mod sampler;
pub mod settings;
pub mod tools;
pub mod trial;
