//! The client with which a Job finds the members of its cluster and reads or changes the ring, even while members are
//! replaced. It does not use the API server.

mod data;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context as _;
use futures::StreamExt;
use rand::seq::SliceRandom;
use ringmaster_client::members::{Cluster, Endpoint, Members};
use ringmaster_ring::{ClusterUuid, Command, MemberId, Ring, Settings, ShardId};

use super::Failure;
pub(super) use data::SnapshotBody;

/// How many members' rings are collected. The newest one is used. If even that is outdated, the members reject any
/// request based on it, and the request is retried.
const RINGS_TO_COLLECT: usize = 5;
const CONCURRENT_REQUESTS: usize = 16;

pub struct RingClient {
    pub(crate) cluster: ClusterUuid,
    pub(crate) token: String,
    pub(crate) members: Members,
    /// The members' HTTP addresses, as `host:port`. One name may resolve to many members.
    seeds: Vec<String>,
    has_tls: bool,
    newest: Mutex<Option<Arc<Ring>>>,
}

impl RingClient {
    pub fn new(cluster: ClusterUuid, token: &str, seeds: Vec<String>, has_tls: bool) -> Self {
        let members = Members::default();
        let token = token.trim().to_owned();
        Self { cluster, token, members, seeds, has_tls, newest: Mutex::default() }
    }

    /// Asks the members for the ring, and returns the newest one seen so far.
    pub(crate) async fn ring(&self) -> Result<Arc<Ring>, Failure> {
        let (endpoints, mut problem) = self.candidates().await;
        let requests = futures::stream::iter(endpoints).map(|endpoint| self.fetch_ring(endpoint));
        let mut answers = requests.buffer_unordered(CONCURRENT_REQUESTS);
        let mut rings = Vec::new();
        while rings.len() < RINGS_TO_COLLECT
            && let Some(answer) = answers.next().await
        {
            match answer {
                Ok(ring) => rings.extend(ring.map(Arc::new)),
                Err(why) => problem = why,
            }
        }
        if rings.is_empty() {
            return Err(Failure::of_member(&format!(
                "no member returned the ring; check that no NetworkPolicy blocks the Job. {problem}"
            )));
        }
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        *newest = rings.into_iter().chain(newest.take()).max_by_key(|ring| (ring.generation, ring.epoch));
        newest.clone().ok_or_else(|| Failure::of_member(&problem))
    }

    pub(crate) fn endpoint(&self, ring: &Ring, member: MemberId) -> Option<Endpoint> {
        let address = &ring.members.get(&member)?.present.as_ref()?.address;
        Some(Endpoint::new(&address.host, address.http_port, self.has_tls))
    }

    /// Changes the settings of `ring`, unless they have changed since.
    pub(crate) async fn configure(&self, ring: &Ring, settings: Settings) -> Result<(), Failure> {
        self.propose(ring, &Command::Configure { if_version: ring.settings_version, settings }).await
    }

    pub(crate) fn primary(&self, ring: &Ring, shard: ShardId) -> Result<Endpoint, Failure> {
        let primary = ring.shards.get(&shard).and_then(|shard| self.endpoint(ring, shard.primary.member));
        primary.ok_or_else(|| Failure::of_member(&format!("shard {shard} has no primary")))
    }

    pub(crate) async fn propose(&self, ring: &Ring, command: &Command) -> Result<(), Failure> {
        let primaries: Vec<MemberId> = ring.shards.values().map(|shard| shard.primary.member).collect();
        let endpoint = primaries.choose(&mut rand::thread_rng()).and_then(|member| self.endpoint(ring, *member));
        let endpoint = endpoint.ok_or_else(|| Failure::of_member(&"the ring has no primary"))?;
        self.members
            .propose(&endpoint, &self.token, command)
            .await
            .map(drop)
            .map_err(|error| Failure::of_member(&error))
    }

    async fn fetch_ring(&self, endpoint: Endpoint) -> Result<Option<Ring>, String> {
        let ring = self.members.ring(&endpoint, Some(&self.token)).await.map_err(|error| error.to_string())?;
        Ok(ring.filter(|ring| ring.cluster == self.cluster))
    }

    /// Returns the endpoints to ask, and the last DNS error, if any. The in-sync members of the last ring are included,
    /// in case the seeds have been replaced.
    async fn candidates(&self) -> (Vec<Endpoint>, String) {
        let mut endpoints = BTreeSet::new();
        let mut problem = String::new();
        for seed in &self.seeds {
            match tokio::net::lookup_host(seed).await {
                Ok(addresses) => endpoints.extend(
                    addresses.map(|address| Endpoint::new(&address.ip().to_string(), address.port(), self.has_tls)),
                ),
                Err(error) => problem = format!("{seed}: {error}"),
            }
        }
        if let Some(ring) = &*self.newest.lock().unwrap_or_else(PoisonError::into_inner) {
            let in_sync = ring.shards.values().flat_map(|shard| shard.in_sync.keys());
            endpoints.extend(in_sync.filter_map(|member| self.endpoint(ring, *member)));
        }
        (endpoints.into_iter().collect(), problem)
    }
}

impl Cluster for RingClient {
    fn token(&self) -> &str {
        &self.token
    }

    async fn newest_ring(&mut self) -> anyhow::Result<Arc<Ring>> {
        Ok(self.ring().await?)
    }

    async fn connect(&mut self, ring: &Ring, member: MemberId) -> anyhow::Result<Endpoint> {
        self.endpoint(ring, member).with_context(|| format!("member {member} has no address"))
    }
}
