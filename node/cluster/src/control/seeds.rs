//! Searches the seeds' addresses for other members, when this member has no ring or no leader.
//!
//! All members may search at once: before the ring is formed, or while it has no quorum. So in a large cluster each
//! asks only a few others at random, and the ring spreads as in gossip. Only voters query every address.

use std::future::ready;
use std::time::Duration;

use futures::{StreamExt, stream};
use ringmaster_replica::Mono;
use ringmaster_ring::Address;
use ringmaster_runtime::env::{Env, within};

use super::Control;
use super::membership::PULL_TIMEOUT;
use crate::peer::{Pool, Purpose, Request, Response};

/// With up to this many addresses, each round queries all of them. With more, it queries a random sample.
const QUERY_ALL_MAX: usize = 8;
const SAMPLE: usize = 3;
/// The delay between sampled rounds grows by this step, up to `PAUSE_PER_ADDRESS` times the number of addresses.
const PAUSE_STEP: Duration = Duration::from_millis(250);
const PAUSE_PER_ADDRESS: Duration = Duration::from_millis(15);
/// How many addresses a voter tries at a time.
const CONCURRENT_QUERIES: usize = 32;

/// When the next round of a search is due.
#[derive(Debug, Default)]
pub(super) struct Search {
    next_at: Mono,
    pause: Duration,
}

impl<E: Env> Control<E> {
    /// Runs a round of the search, if one is due. With `is_cut_off`, it also discovers the voters' addresses.
    pub(super) async fn search_seeds(&self, search: &mut Search, is_cut_off: bool) {
        if self.env.now() < search.next_at {
            return;
        }
        let all = self.seed_addresses().await;
        let (targets, pool) = if all.len() <= QUERY_ALL_MAX {
            (all.clone(), self.peers.clone())
        } else {
            let pause_max = PAUSE_PER_ADDRESS.saturating_mul(u32::try_from(all.len()).unwrap_or(u32::MAX));
            search.pause = (search.pause + PAUSE_STEP).min(pause_max);
            search.next_at = self.env.now().plus(search.pause);
            // These connections close after the round, or every member would end up connected to every other.
            (self.sample(&all), Pool::new(self.env.clone(), self.identity.clone(), Purpose::Requests))
        };
        if is_cut_off && self.has_vote() {
            self.discover_voters(&self.peers, &all).await;
        } else if is_cut_off && self.view.ring().is_some() {
            self.discover_voters(&pool, &targets).await;
            self.ask_leader(&Request::FindLeader).await;
        }
        let pulls: stream::FuturesUnordered<_> = targets.iter().map(|address| self.pull_from(&pool, address)).collect();
        pulls.any(|newer| ready(newer == Some(true))).await;
    }

    /// Asks the members at these addresses to identify themselves. Without a leader, no new address can be committed,
    /// and those in the ring may all be outdated, as after a power cut.
    async fn discover_voters(&self, pool: &Pool<E, Request, Response>, addresses: &[Address]) {
        let request = Request::Identify;
        let calls: Vec<_> = addresses.iter().map(|address| pool.call(address, &request, PULL_TIMEOUT)).collect();
        let mut answers = stream::iter(calls).buffer_unordered(CONCURRENT_QUERIES);
        while let Some(answer) = answers.next().await {
            if let Ok(Response::Identified(presence)) = answer {
                self.record_address(&presence);
                self.consensus.override_address(presence.voter, presence.address);
            }
        }
    }

    /// Resolves the seeds to the other members' addresses. Skips a name that does not resolve in time, so that it
    /// cannot delay an announcement.
    async fn seed_addresses(&self) -> Vec<Address> {
        let mut addresses = Vec::new();
        for (name, port) in &self.config.seeds {
            let hosts = within(&self.env, PULL_TIMEOUT, self.env.resolve(name)).await.and_then(Result::ok);
            let at = |host| Address { host, client_port: 0, peer_port: *port, http_port: 0 };
            addresses.extend(hosts.into_iter().flatten().map(at).filter(|address| !self.is_own_address(address)));
        }
        addresses
    }

    fn sample(&self, addresses: &[Address]) -> Vec<Address> {
        let mut shuffled: Vec<&Address> = addresses.iter().collect();
        shuffled.sort_by_cached_key(|_| self.env.random());
        shuffled.into_iter().take(SAMPLE).cloned().collect()
    }
}
