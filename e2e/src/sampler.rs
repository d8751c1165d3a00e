//! The sampler monitors a ring from outside during a run, and reports whether any shard ever had too few copies or two
//! primaries. It takes the in-sync sets from the ring, and polls each member to check that its process is alive.
//!
//! In: a host name that resolves to members, and phase names on standard input. Out: JSON lines, and a summary.

mod checker;
mod digests;
mod http;
mod probe;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use ringmaster_ring::{Address, MemberId, MemberStatus, Ring, RingEpoch, ShardId};
use tokio::sync::watch;
use tokio::time::Instant;

pub use checker::{Checker, PhaseSummary, Summary};
pub use digests::compare_digests;
pub use http::{Http, HttpError};
pub(crate) use probe::first_slot_to_migrate;

/// How long a member may take to reply before it counts as unresponsive.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long to wait for one voter's list of rings. It can be short, because the other voters have the same list.
const RINGS_TIMEOUT: Duration = Duration::from_millis(300);

/// Monitors the ring until `stopped` resolves, and passes every observation to `checker`.
pub async fn watch(
    seed: &str,
    period: Duration,
    checker: Arc<Mutex<Checker>>,
    stopped: impl Future<Output = ()>,
) -> Result<()> {
    let first = find_ring(seed).await?;
    let shards: Vec<ShardId> = first.shards.keys().copied().collect();
    let rings = watch::Sender::new(first.clone());
    let probes = shards.into_iter().map(|shard| probe::run(shard, rings.subscribe(), Arc::clone(&checker)));
    let probes = futures::future::join_all(probes);
    let mut watcher = Watcher { checker, period, members: BTreeMap::new(), rings };
    watcher.update_members(&first);
    tokio::select! {
        () = stopped => {}
        () = watcher.follow_rings(first) => {}
        _ = probes => bail!("no shard of the ring has slots"),
    }
    Ok(())
}

/// Fetches the ring from any member behind `seed`.
pub async fn find_ring(seed: &str) -> Result<Ring> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let error = match fetch_ring(seed).await {
            Ok(ring) => return Ok(ring),
            Err(error) => error,
        };
        if Instant::now() > deadline {
            return Err(error.context(format!("no member behind {seed} gives a ring")));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn fetch_ring(seed: &str) -> Result<Ring> {
    let mut last = anyhow::anyhow!("the name has no addresses");
    for address in tokio::net::lookup_host(seed).await.with_context(|| format!("cannot resolve {seed}"))? {
        match Http::new(&address.ip().to_string(), address.port()).get("/v1/ring", REQUEST_TIMEOUT).await {
            Ok(body) => return serde_json::from_slice(&body).context("a member's ring cannot be read"),
            Err(error) => last = anyhow::anyhow!("{address}: {error:?}"),
        }
    }
    Err(last)
}

struct Watcher {
    checker: Arc<Mutex<Checker>>,
    period: Duration,
    /// The polling task of each member, with the address that it polls.
    members: BTreeMap<MemberId, (Address, tokio::task::AbortHandle)>,
    /// The newest ring, for the write probes.
    rings: watch::Sender<Ring>,
}

impl Watcher {
    /// Polls all voters for the rings committed since the last poll, so that even a short-lived ring is seen.
    async fn follow_rings(&mut self, first: Ring) {
        let mut clients: BTreeMap<Address, Http> = BTreeMap::new();
        let mut newest = first;
        loop {
            let voters = addresses_of_voters(&newest);
            clients.retain(|address, _| voters.contains(address));
            for address in voters {
                clients.entry(address).or_insert_with_key(|address| Http::new(&address.host, address.http_port));
            }
            let path = format!("/v1/rings?after={}", newest.epoch);
            let sent_at = Instant::now();
            let responses = clients.values_mut().map(|http| http.get(&path, RINGS_TIMEOUT));
            let responses = futures::future::join_all(responses).await;
            let has_response = responses.iter().any(Result::is_ok);
            let mut rings: BTreeMap<RingEpoch, Ring> = BTreeMap::new();
            for body in responses.into_iter().flatten() {
                match serde_json::from_slice::<Vec<Ring>>(&body) {
                    Ok(all) => rings.extend(all.into_iter().map(|ring| (ring.epoch, ring))),
                    Err(error) => lock(&self.checker).observe_parse_error("a list of rings", &error),
                }
            }
            let last = rings.pop_last().map(|(_, ring)| ring);
            for ring in rings.values() {
                lock(&self.checker).observe_old_ring(ring);
            }
            if let Some(ring) = last {
                self.update_members(&ring);
                self.rings.send_replace(ring.clone());
                newest = ring;
            }
            if has_response {
                lock(&self.checker).observe_ring(&newest, sent_at);
            }
            tokio::time::sleep(self.period).await;
        }
    }

    /// Starts and stops tasks so that exactly the members of this ring are polled, each at its newest address.
    fn update_members(&mut self, ring: &Ring) {
        let addresses: BTreeMap<MemberId, Address> = ring
            .members
            .iter()
            .filter_map(|(id, member)| Some((*id, member.present.as_ref()?.address.clone())))
            .collect();
        self.members.retain(|id, (address, task)| {
            let is_current = addresses.get(id) == Some(address);
            if !is_current {
                task.abort();
            }
            is_current
        });
        for (id, address) in addresses {
            if !self.members.contains_key(&id) {
                let task = tokio::spawn(poll_member(id, address.clone(), self.period, Arc::clone(&self.checker)));
                self.members.insert(id, (address, task.abort_handle()));
            }
        }
    }
}

fn addresses_of_voters(ring: &Ring) -> Vec<Address> {
    let present = ring.members.values().filter_map(|member| member.present.as_ref());
    present.filter(|present| ring.voters.contains(&present.voter)).map(|present| present.address.clone()).collect()
}

async fn poll_member(id: MemberId, address: Address, period: Duration, checker: Arc<Mutex<Checker>>) {
    let mut http = Http::new(&address.host, address.http_port);
    loop {
        let sent_at = Instant::now();
        match http.get("/v1/status", REQUEST_TIMEOUT).await {
            Ok(body) => match serde_json::from_slice::<MemberStatus>(&body) {
                Ok(status) => lock(&checker).observe_status(&status, sent_at, Instant::now()),
                Err(error) => lock(&checker).observe_parse_error("a status", &error),
            },
            Err(HttpError::Unreachable(_)) => lock(&checker).observe_unreachable(id, Instant::now()),
            Err(HttpError::NoResponse(_)) => {}
        }
        tokio::time::sleep(period).await;
    }
}

/// Ignores poisoning: each observation is recorded in one step, so the checker stays consistent if a task panics.
pub fn lock(checker: &Mutex<Checker>) -> std::sync::MutexGuard<'_, Checker> {
    checker.lock().unwrap_or_else(PoisonError::into_inner)
}
