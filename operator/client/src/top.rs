//! Asks all in-sync members for their busiest and largest keys and clients, for `ringmaster top` and the live page.

mod prefixes;
mod tables;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::{Args, value_parser};
use futures::StreamExt;
use hyper::{Method, StatusCode};
use ringmaster_ring::top::{TopReport, TopRequest};
use ringmaster_ring::{MemberId, Ring};
pub use tables::KeyNames;

use crate::members::{Cluster, Members, unexpected};

/// Outside Kubernetes, each concurrent request needs a `kubectl port-forward` process.
const CONCURRENT_REQUESTS: usize = 16;
/// The time that a member may take in addition to the duration of the measurement.
const GRACE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Args)]
pub struct TopOptions {
    /// How long each member counts requests and searches for large keys, from 1 to 45.
    #[arg(long, default_value_t = Self::DEFAULT.seconds)]
    #[arg(value_parser = value_parser!(u8).range(1..=i64::from(TopRequest::SECONDS_MAX)))]
    seconds: u8,
    /// The number of rows in each table, from 1 to 100.
    #[arg(long, default_value_t = Self::DEFAULT.count)]
    #[arg(value_parser = value_parser!(u8).range(1..=i64::from(TopRequest::COUNT_MAX)))]
    count: u8,
    /// Measure only this shard. Default: all shards.
    #[arg(long)]
    shard: Option<u16>,
}

impl TopOptions {
    pub const DEFAULT: Self = Self { seconds: 3, count: 10, shard: None };
}

pub struct Measurement {
    ring: Arc<Ring>,
    options: TopOptions,
    report: TopReport,
    /// One line for each member that is missing from the report.
    failures: Vec<String>,
}

/// Measures the cluster. Calls `connect` once per member, because a [`Cluster`] reaches one member at a time. Fails if
/// no member reports.
pub async fn measure<C: Cluster>(connect: impl Fn() -> C, options: TopOptions) -> anyhow::Result<Measurement> {
    let TopOptions { seconds, count, shard: only } = options;
    let ring = connect().newest_ring().await?;
    let mut requests = Vec::new();
    for (id, shard) in ring.shards.iter().filter(|(id, _)| only.is_none_or(|only| only == id.0)) {
        for &member in shard.in_sync.keys() {
            let request = TopRequest { seconds, count, with_sizes: member == shard.primary.member };
            let cluster = connect();
            let ring = Arc::clone(&ring);
            let role = if request.with_sizes { "the primary" } else { "a replica" };
            let name = format!("Member {member}, {role} of shard {id},");
            requests.push(async move { (name, query(cluster, &ring, member, request).await) });
        }
    }
    ensure!(!requests.is_empty(), "there is no such shard: the cluster has {}, numbered from 0", ring.shards.len());
    let total = requests.len();
    let mut report = TopReport::default();
    let mut failures = Vec::new();
    let mut answers = futures::stream::iter(requests).buffered(CONCURRENT_REQUESTS);
    while let Some((name, answer)) = answers.next().await {
        match answer {
            Ok(part) => report.merge(part),
            Err(error) => failures.push(format!("{name} is missing from all figures: {error:#}")),
        }
    }
    if let Some(first) = failures.first().filter(|_| failures.len() == total) {
        bail!("no member could be measured. {first}");
    }
    report.rank(count.into());
    Ok(Measurement { ring, options, report, failures })
}

async fn query(
    mut cluster: impl Cluster,
    ring: &Ring,
    member: MemberId,
    request: TopRequest,
) -> anyhow::Result<TopReport> {
    let endpoint = cluster.connect(ring, member).await?;
    let members = Members::default();
    let body = serde_json::to_vec(&request)?;
    let timeout = Duration::from_secs(request.seconds.into()) + GRACE;
    match members.send(&endpoint, Method::POST, "/v1/top", Some(cluster.token()), body.into(), timeout).await? {
        (StatusCode::OK, body) => Ok(serde_json::from_slice(&body)?),
        (status, body) => Err(unexpected(&endpoint, status, &body).into()),
    }
}
