//! How a member that has no ring, or no leader, searches the addresses behind its seeds.
//!
//! All members may search at once: before the ring is formed, or while it has no quorum. So in a large cluster each asks
//! only a few others at random, and the ring spreads as in gossip. Only the voters look at every address.

use std::future::ready;
use std::time::Duration;

use futures::{StreamExt, stream};
use ringmaster_replica::Mono;
use ringmaster_ring::{Address, Feature};
use ringmaster_runtime::env::{Env, within};

use super::Control;
use super::membership::PULL_LIMIT;
use crate::peer::{Pool, Purpose, Request, Response};

/// Up to so many addresses are all asked in each round. Of more, a sample is.
const ASKED_ALL_MAX: usize = 8;
const SAMPLE: usize = 3;
/// The pause after a sample grows by this in each round, up to so much for each address.
const PAUSE_STEP: Duration = Duration::from_millis(250);
const PAUSE_PER_ADDRESS: Duration = Duration::from_millis(15);
/// How many addresses a voter tries at a time.
const ASKED_AT_A_TIME: usize = 32;

/// When the next round of a search is due.
#[derive(Debug, Default)]
pub(super) struct Search {
    next_at: Mono,
    pause: Duration,
}

impl<E: Env> Control<E> {
    /// Runs a round of the search, if one is due. A member that `is_cut_off` looks for the voters, too.
    pub(super) async fn search_seeds(&self, search: &mut Search, is_cut_off: bool) {
        if self.env.now() < search.next_at {
            return;
        }
        let all = self.seed_addresses().await;
        let (asked, pool) = if all.len() <= ASKED_ALL_MAX {
            (all.clone(), self.peers.clone())
        } else {
            let pause_max = PAUSE_PER_ADDRESS.saturating_mul(u32::try_from(all.len()).unwrap_or(u32::MAX));
            search.pause = (search.pause + PAUSE_STEP).min(pause_max);
            search.next_at = self.env.now().plus(search.pause);
            // These connections close after the round, or every member would end up connected to every other.
            (self.sample(&all), Pool::new(self.env.clone(), self.identity.clone(), Purpose::Requests))
        };
        if is_cut_off && self.has_vote() {
            self.look_for_voters(&self.peers, &all).await;
        } else if is_cut_off && let Some(ring) = self.view.ring() {
            self.look_for_voters(&pool, &asked).await;
            if ring.has(Feature::LargeRings) {
                self.ask_leader(&Request::FindLeader).await;
            }
        }
        let pulls: stream::FuturesUnordered<_> = asked.iter().map(|address| self.pull_from(&pool, address)).collect();
        pulls.any(|newer| ready(newer == Some(true))).await;
    }

    /// Without a leader no new address can be committed, and the known ones may all be wrong, as after a power cut. So
    /// the members at these addresses are asked who they are.
    async fn look_for_voters(&self, pool: &Pool<E, Request, Response>, addresses: &[Address]) {
        let request = Request::Identify;
        let calls: Vec<_> = addresses.iter().map(|address| pool.call(address, &request, PULL_LIMIT)).collect();
        let mut answers = stream::iter(calls).buffer_unordered(ASKED_AT_A_TIME);
        while let Some(answer) = answers.next().await {
            if let Ok(Response::Identified(presence)) = answer {
                self.note_found(&presence);
                self.consensus.found_at(presence.voter, presence.address);
            }
        }
    }

    /// The other members' addresses. A name that does not resolve in time has none, so that it delays no announcement.
    async fn seed_addresses(&self) -> Vec<Address> {
        let mut addresses = Vec::new();
        for (name, port) in &self.config.seeds {
            let hosts = within(&self.env, PULL_LIMIT, self.env.resolve(name)).await.and_then(Result::ok);
            let at = |host| Address { host, client_port: 0, peer_port: *port, http_port: 0 };
            addresses.extend(hosts.into_iter().flatten().map(at).filter(|address| !self.is_own(address)));
        }
        addresses
    }

    fn sample(&self, addresses: &[Address]) -> Vec<Address> {
        let mut shuffled: Vec<&Address> = addresses.iter().collect();
        shuffled.sort_by_cached_key(|_| self.env.random());
        shuffled.into_iter().take(SAMPLE).cloned().collect()
    }
}
