//! Tests that serve, drain, update and kill a cluster on a real Kubernetes. `e2e/run` runs them one at a time, because
//! they share one preloaded cluster. Each test lets that cluster settle before it starts.

// A failed test panics in `run_test`, which clippy does not treat as test code.
#![allow(clippy::panic, clippy::indexing_slicing)]

mod addresses;
mod alerts;
mod backups;
mod buckets;
mod canary;
mod certificates;
mod compare;
mod copies;
mod crashes;
mod defaults;
mod evictions;
mod examples;
mod gitops;
mod install;
mod lifecycle;
mod lost_nodes;
mod memory;
mod migration;
mod mistakes;
mod operator;
mod outside;
mod planned;
mod plugin;
mod quick;
mod quickstart;
mod refused;
mod resize;
mod resources;
mod s3;
mod scale;
mod service;
mod sidecar;
mod smallest;
mod specs;
mod standalone;
mod storage;
mod takeovers;
mod tenants;
mod tls;
mod upgrade;
mod users;
mod volumes;
mod zones;

use std::io::Write;

use anyhow::Result;
use ringmaster_e2e::fixture::{Fixture, SKIPPED};

/// Runs one test with a fixture, and prints diagnostics if it fails.
fn run_test<F>(name: &str, body: impl FnOnce(Fixture) -> F)
where
    F: Future<Output = Result<()>>,
{
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.unwrap_or_else(|error| panic!("no runtime: {error}"));
    let started = std::time::Instant::now();
    let result = runtime.block_on(async {
        let fixture = Fixture::connect().await?;
        eprintln!("--> {name}");
        let result = body(fixture.clone()).await;
        if let Err(error) = &result
            && !error.to_string().starts_with(SKIPPED)
        {
            eprintln!("    {name} failed: {error:#}");
            fixture.describe_failure(name).await.ok();
        }
        result
    });
    match result {
        Ok(()) => eprintln!("    {name} holds ({} s)", started.elapsed().as_secs()),
        Err(error) if error.to_string().starts_with(SKIPPED) => {
            eprintln!("    {error}");
            // `e2e/run` counts these lines, because the test harness cannot skip a test at run time.
            writeln!(std::io::stdout(), "SKIPPED {name}").ok();
        }
        Err(error) => panic!("{name}: {error:#}"),
    }
}
