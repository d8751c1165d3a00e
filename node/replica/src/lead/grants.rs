//! The leader's pending lease requests, and the leases that it has granted.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{Holder, ShardEpoch, ShardId};

use super::{RoundId, RouteId};
use crate::{AskId, Mono};

/// A lease request that waits for a quorum to confirm the leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseRequest {
    pub(super) route: RouteId,
    pub(super) ask: AskId,
    pub(super) shard: ShardId,
    pub(super) epoch: ShardEpoch,
    pub(super) holder: Holder,
    pub(super) received_at: Mono,
    /// The first quorum check that started after the request arrived. `None` until that check starts.
    round: Option<RoundId>,
}

/// Pending lease requests. One quorum check (a round) runs at a time, and covers all requests that arrived before it
/// started.
#[derive(Debug, Default)]
pub(super) struct LeaseRequests {
    waiting: Vec<LeaseRequest>,
    in_progress: Option<(RoundId, Mono)>,
}

impl LeaseRequests {
    pub(super) fn push(&mut self, route: RouteId, ask: AskId, lease: (ShardId, ShardEpoch, Holder), now: Mono) {
        let (shard, epoch, holder) = lease;
        self.waiting.push(LeaseRequest { route, ask, shard, epoch, holder, received_at: now, round: None });
    }

    /// Starts round `next` if requests are waiting and no round is in progress.
    pub(super) fn begin_round(&mut self, next: RoundId, now: Mono) -> Option<RoundId> {
        if self.in_progress.is_some() || self.waiting.is_empty() {
            return None;
        }
        self.in_progress = Some((next, now));
        for ask in &mut self.waiting {
            ask.round = Some(next);
        }
        Some(next)
    }

    /// Ends `round`, successful or not, and returns the requests that it covered.
    pub(super) fn end_round(&mut self, round: RoundId) -> Vec<LeaseRequest> {
        if self.in_progress.is_none_or(|(in_progress, _)| in_progress != round) {
            return Vec::new();
        }
        self.in_progress = None;
        let (done, waiting) = self.waiting.iter().partition(|ask| ask.round == Some(round));
        self.waiting = waiting;
        done
    }

    /// The current round, if it has taken longer than `max`.
    pub(super) fn overdue(&self, now: Mono, max: Duration) -> Option<RoundId> {
        self.in_progress.filter(|(_, since)| now.since(*since) > max).map(|(round, _)| round)
    }

    pub(super) fn take_all(&mut self) -> Vec<LeaseRequest> {
        self.in_progress = None;
        std::mem::take(&mut self.waiting)
    }
}

/// Until when each process may believe that it has a lease, by this leader's clock.
#[derive(Debug, Default)]
pub(super) struct Grants {
    until: BTreeMap<ShardId, BTreeMap<Holder, Mono>>,
}

impl Grants {
    pub(super) fn grant(&mut self, shard: ShardId, holder: Holder, until: Mono) {
        let granted = self.until.entry(shard).or_default().entry(holder).or_default();
        *granted = (*granted).max(until);
    }

    pub(super) fn remove_expired(&mut self, now: Mono) {
        self.until.retain(|_, grants| {
            grants.retain(|_, until| now < *until);
            !grants.is_empty()
        });
    }

    /// When the last lease granted for the shard expires.
    pub(super) fn end(&self, shard: ShardId) -> Mono {
        self.until.get(&shard).and_then(|grants| grants.values().copied().max()).unwrap_or_default()
    }

    /// Whether every lease granted for the shard has expired, whatever its epoch or member. Ignores the lease of
    /// `except`.
    pub(super) fn have_expired(&self, shard: ShardId, except: Option<Holder>, now: Mono) -> bool {
        self.until.get(&shard).into_iter().flatten().all(|(holder, until)| *until <= now || Some(*holder) == except)
    }
}
