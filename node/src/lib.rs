//! The data node. It starts the threads of the cluster and server crates, and reports their state over HTTP.
//!
//! The main thread monitors memory. `docs/internals/components.md` lists the other threads.

mod cli;
mod compressor;
mod health;
mod hit_curves;
mod http;
mod indexer;
mod memory_monitor;
mod metrics;
mod options;
mod redis_cli;
mod run;
mod sidecar;
mod standalone;
mod status;

pub use cli::run;
pub use options::{Options, OptionsError, Policy, StorageSync};
pub use ringmaster_cluster::{bus, consensus, control, export, peer};
pub use ringmaster_runtime::log::LogFormat;
pub use ringmaster_runtime::stats::{ClientStats, SampleValue};
pub use ringmaster_runtime::{env, heap, wire};
pub use ringmaster_server as serve;
pub use ringmaster_tls::{Certificate, CertificateFiles, CertificateProblem};
pub use run::raise_file_limit;
