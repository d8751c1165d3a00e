//! Routes one client's requests to the servers of the source, and retries those that were not executed.
//!
//! A write whose outcome is unknown is never sent again, and no request is repeated after a later write has
//! overtaken it.

mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ringmaster_engine::Protocol;
use ringmaster_ring::Slot;
use ringmaster_runtime::env::boot_now;
use server::{Outcome, Redirect, Server};

use super::request::{NEEDS_ONE_SHARD, Request, Watch, error};
use crate::proxy::merge::is_error;
use crate::routing::CROSS_SLOT;
use crate::state::Shared;
use crate::state::following::{Permit, Servers};

/// How long requests are retried while none of them gets a reply.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a retry grows by this much each time.
const PAUSE_STEP: Duration = Duration::from_millis(5);

/// A reply for the client, or why an operation ended early.
pub(super) type Answer = Result<Vec<u8>, Failure>;

#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// An encoded error reply.
    Error(Vec<u8>),
    UnknownOutcome,
}

/// What a request needs besides its commands.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) shared: &'a Shared,
    pub(super) permit: Option<&'a Permit>,
    /// See [`Request::user`].
    pub(super) user: Option<&'a [u8]>,
    pub(super) db: u8,
    pub(super) protocol: Protocol,
    pub(super) reply_bytes_max: usize,
}

impl Context<'_> {
    pub(super) fn is_permitted(&self) -> bool {
        self.permit.is_none_or(|permit| permit.is_valid(boot_now()))
    }

    pub(super) async fn servers(&self) -> Result<Arc<Servers>, Failure> {
        self.shared.following.servers().await.map_err(|why| not_executed(&why))
    }
}

#[derive(Default)]
pub(super) struct Router {
    servers: BTreeMap<String, Server>,
    /// The slot of each WATCH since the last transaction.
    watched: Vec<Option<Slot>>,
}

/// A request without an answer.
struct PendingRequest<'a> {
    index: usize,
    request: &'a Request,
    redirect: Option<Redirect>,
    /// Why the last attempt failed.
    why: String,
}

impl Router {
    pub(super) async fn call(&mut self, context: Context<'_>, request: &Request) -> Answer {
        self.call_all(context, &[request]).await.pop().unwrap_or(Err(Failure::UnknownOutcome))
    }

    /// Sends requests as a pipeline, and returns an answer for each.
    pub(super) async fn call_all(&mut self, context: Context<'_>, requests: &[&Request]) -> Vec<Answer> {
        requests.iter().for_each(|request| self.record_watch(request));
        let mut answers = vec![Err(Failure::UnknownOutcome); requests.len()];
        let mut answer = |index: usize, given| {
            if let Some(answer) = answers.get_mut(index) {
                *answer = given;
            }
        };
        let new = |(index, request)| PendingRequest {
            index,
            request,
            redirect: None,
            why: "this member lost its lease".into(),
        };
        let mut pending: Vec<_> = requests.iter().copied().enumerate().map(new).collect();
        let mut progress_at = boot_now();
        let mut pause = Duration::ZERO;
        while !pending.is_empty() && context.is_permitted() {
            let before = pending.len();
            match context.shared.following.servers().await {
                Ok(servers) => pending = self.attempt(context, &servers, pending, &mut answer).await,
                Err(why) => pending.iter_mut().for_each(|pending| pending.why.clone_from(&why)),
            }
            if pending.len() < before {
                (progress_at, pause) = (boot_now(), Duration::ZERO);
            } else if boot_now().since(progress_at) < RETRY_TIMEOUT {
                tokio::time::sleep(pause).await;
                pause += PAUSE_STEP;
            } else {
                break;
            }
        }
        pending.into_iter().for_each(|pending| answer(pending.index, Err(not_executed(&pending.why))));
        answers
    }

    fn record_watch(&mut self, request: &Request) {
        if request.watch == Watch::First {
            self.watched.clear();
            self.servers.values_mut().for_each(Server::forget_watches);
        }
        if matches!(request.watch, Watch::First | Watch::Further) {
            self.watched.push(request.slot);
        }
    }

    /// Makes one round trip, and returns the requests that need another.
    async fn attempt<'a>(
        &mut self,
        context: Context<'_>,
        servers: &Servers,
        mut pending: Vec<PendingRequest<'a>>,
        answer: &mut impl FnMut(usize, Answer),
    ) -> Vec<PendingRequest<'a>> {
        let is_cluster = servers.topology.is_cluster;
        let unsent = pending.split_off(if is_cluster { safe_to_pipeline(&pending) } else { pending.len() });
        let mut outcomes = self.send(context, servers, pending).await.into_iter();
        let mut again = Vec::<PendingRequest<'a>>::new();
        let mut is_lost = false;
        while let Some((pending, outcome)) = outcomes.next() {
            let PendingRequest { index, request, .. } = pending;
            let conflicts = |other: &PendingRequest<'_>| !is_cluster || !request.keys.is_disjoint(&other.request.keys);
            let overtakes = |(later, outcome): &(PendingRequest<'_>, Outcome)| {
                later.request.writes && !matches!(outcome, Outcome::Retry { .. }) && conflicts(later)
            };
            let (why, redirect) =
                match (outcome, again.iter().find(|earlier| earlier.request.writes && conflicts(earlier))) {
                    (Outcome::Retry { why, redirect }, _) => (why, redirect),
                    // A read has to see the write before it.
                    (Outcome::Replied(_), Some(earlier)) if !request.writes => (earlier.why.clone(), None),
                    (Outcome::Replied(reply), _) => {
                        answer(
                            index,
                            if is_error(&reply) { Err(Failure::Error(reply)) } else { Ok(request.edit.apply(reply)) },
                        );
                        continue;
                    }
                    (Outcome::Unknown, _) => {
                        is_lost = true;
                        continue;
                    }
                };
            if redirect.as_ref().is_none_or(|redirect| !redirect.is_ask) {
                context.shared.following.rediscover.notify_one();
            }
            match outcomes.as_slice().iter().any(overtakes) {
                true => answer(index, Err(not_executed(&why))),
                false => again.push(PendingRequest { index, request, redirect, why }),
            }
        }
        // An unknown outcome closes the client's connection, so retry nothing.
        if is_lost { Vec::new() } else { again.into_iter().chain(unsent).collect() }
    }

    /// Sends the requests to all their servers concurrently. The outcomes are in the order of the requests.
    async fn send<'a>(
        &mut self,
        context: Context<'_>,
        servers: &Servers,
        pending: Vec<PendingRequest<'a>>,
    ) -> Vec<(PendingRequest<'a>, Outcome)> {
        let mut by_server = BTreeMap::<String, Vec<PendingRequest<'a>>>::new();
        let mut outcomes = Vec::new();
        for pending in pending {
            match self.address_for(servers, &pending) {
                Ok(address) => by_server.entry(address).or_default().push(pending),
                Err(refusal) => outcomes.push((pending, Outcome::Replied(error(refusal)))),
            }
        }
        for address in by_server.keys() {
            self.servers.entry(address.clone()).or_insert_with(|| Server::new(address.clone()));
        }
        let watches = self.watched.len();
        let trips = self.servers.iter_mut().filter_map(|(address, server)| {
            let batch = by_server.remove(address)?;
            Some(async move {
                let outcomes = server.round_trip(context, servers, &batch, watches).await;
                batch.into_iter().zip(outcomes)
            })
        });
        outcomes.extend(join_all(trips).await.into_iter().flatten());
        outcomes.sort_by_key(|(pending, _)| pending.index);
        outcomes
    }

    fn address_for(&self, servers: &Servers, pending: &PendingRequest<'_>) -> Result<String, &'static str> {
        let PendingRequest { request, redirect, .. } = pending;
        let owner =
            |slot: Option<Slot>| servers.topology.shard_of(slot.unwrap_or(Slot::FIRST)).map(|shard| &shard.primary);
        let watched = if request.watch == Watch::WatchedExec { self.watched.as_slice() } else { &[] };
        let primary = owner(request.slot.or(watched.first().copied().flatten()));
        if watched.iter().any(|slot| owner(*slot) != primary) {
            return Err(CROSS_SLOT);
        }
        if request.needs_one_shard && servers.topology.shards.len() > 1 {
            return Err(NEEDS_ONE_SHARD);
        }
        redirect
            .as_ref()
            .map(|redirect| &redirect.address)
            .or(primary)
            .cloned()
            .ok_or("CLUSTERDOWN Hash slot not served")
    }
}

/// How many requests can go to a cluster together. While a slot migrates, a request with several keys may be refused
/// although a later one with one of those keys is executed.
fn safe_to_pipeline(pending: &[PendingRequest<'_>]) -> usize {
    let mut at_risk = BTreeSet::new();
    let is_safe = |request: &&Request| match request.keys.len() {
        0 | 1 => request.keys.iter().all(|key| !at_risk.contains(key)),
        _ => request.keys.iter().all(|key| at_risk.insert(key.clone())),
    };
    pending.iter().map(|pending| pending.request).take_while(is_safe).count()
}

fn not_executed(why: &str) -> Failure {
    Failure::Error(error(&format!("MASTERDOWN The request was not executed: {why}")))
}
