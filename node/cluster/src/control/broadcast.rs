//! Sends each new ring from the leader to all members (ADR 0031).
//!
//! A member gets a delta from the ring version that it was last sent, or else from an earlier one. It gets the whole
//! ring only if it has none of those versions. Each message is encoded once. Only one message per member is in flight,
//! so a slow member gets several commits in one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{Address, Member, MemberId, Ring, RingEpoch};
use ringmaster_runtime::env::Env;
use ringmaster_runtime::wire::{self, WireError};

use super::Control;
use crate::peer::{CallError, Request, Response, RingDelta, RingUpdate};

/// How long a member may take to receive a ring.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times to try sending a ring when the connection breaks or times out. After that, the member has to pull it.
const SEND_TRIES: u8 = 3;
/// How many versions of the ring are kept. A new leader may have applied commits that no leader has sent yet.
const RECENT_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Broadcast {
    /// The last versions of the ring, the newest first.
    recent: VecDeque<Arc<Ring>>,
    /// The encoded messages for the newest ring, keyed by the delta's base epoch. `None` is the key of the whole ring.
    encoded: BTreeMap<Option<RingEpoch>, Vec<u8>>,
    /// The members to which a task is currently sending, and how many tries are left for each.
    recipients: BTreeMap<Address, u8>,
}

impl Broadcast {
    /// Makes `ring` the newest one, and returns its predecessor.
    fn advance(&mut self, ring: &Arc<Ring>) -> Arc<Ring> {
        debug_assert!(
            self.recent.front().is_none_or(|last| (last.generation, last.epoch) <= (ring.generation, ring.epoch)),
            "the ring that is broadcast never goes back to an earlier version"
        );
        self.encoded.clear();
        let base = Arc::clone(self.recent.front().unwrap_or(ring));
        self.recent.retain(|recent| recent.epoch < ring.epoch);
        self.recent.push_front(Arc::clone(ring));
        self.recent.truncate(RECENT_MAX);
        base
    }

    /// The newest known version that is older than `ring`.
    fn version_before(&self, ring: &Ring) -> Option<Arc<Ring>> {
        self.recent.iter().find(|recent| recent.epoch < ring.epoch).cloned()
    }

    /// Returns the newest ring and its message for a member that has `base`, or `None` if no tries are left.
    fn next_try(&mut self, to: &Address, base: Option<&Ring>, leader: MemberId) -> Option<(Arc<Ring>, Vec<u8>)> {
        let tries_left = self.recipients.get_mut(to)?;
        let ring = Arc::clone(self.recent.front()?);
        *tries_left = tries_left.checked_sub(1)?;
        let bytes =
            self.encode(&ring, base, leader).inspect_err(|error| tracing::error!(%error, "cannot send the ring"));
        Some((ring, bytes.ok()?))
    }

    fn encode(&mut self, ring: &Arc<Ring>, base: Option<&Ring>, leader: MemberId) -> Result<Vec<u8>, WireError> {
        let bytes = self.encoded.entry(base.map(|base| base.epoch)).or_default();
        if bytes.is_empty() {
            *bytes = wire::encode(&match base {
                Some(base) => Request::Delta(Box::new(RingDelta::between(base, ring))),
                None => Request::Update(RingUpdate { ring: Arc::clone(ring), leader: Some(leader) }),
            })?;
        }
        Ok(bytes.clone())
    }
}

impl<E: Env> Control<E> {
    /// Sends the newest ring to every member if this member is the leader. Otherwise only remembers the ring, to
    /// compute a later delta from it.
    pub(super) fn broadcast_ring(self: &Arc<Self>) {
        let Some(ring) = self.view.ring() else { return };
        let mut broadcast = self.broadcast.lock();
        let base = broadcast.advance(&ring);
        if !self.is_leader() {
            return;
        }
        let mut members: Vec<&Member> =
            ring.members.iter().filter(|(id, _)| **id != self.identity.member).map(|(_, member)| member).collect();
        // Send to the members of changed shards first, because clients may be waiting for them.
        members.sort_by_cached_key(|member| member.shard.is_none_or(|id| base.shards.get(&id) == ring.shards.get(&id)));
        for presence in members.into_iter().filter_map(|member| member.present.as_ref()) {
            if broadcast.recipients.insert(presence.address.clone(), SEND_TRIES).is_none() {
                self.env.spawn(Arc::clone(self).send_ring(presence.address.clone(), Arc::clone(&base)));
            }
        }
    }

    /// Sends until the member at `to` has the newest ring. This runs on the control thread, like `broadcast_ring`.
    async fn send_ring(self: Arc<Self>, to: Address, base: Arc<Ring>) {
        let mut base = Some(base);
        while self.is_leader() {
            let next = self.broadcast.lock().next_try(&to, base.as_deref(), self.identity.member);
            let Some((ring, bytes)) = next else { break };
            let answer = self.peers.call_encoded(&to, bytes, SEND_TIMEOUT).await;
            let mut broadcast = self.broadcast.lock();
            let earlier = base.as_ref().and_then(|base| broadcast.version_before(base));
            let Some(tries_left) = broadcast.recipients.get_mut(&to) else { break };
            let is_due_again = *tries_left == SEND_TRIES;
            match answer {
                Ok(Response::NeedsWholeRing) if base.is_some() => (base, *tries_left) = (earlier, SEND_TRIES),
                Err(CallError::Broken | CallError::TimedOut) => {}
                _ if is_due_again => base = Some(ring),
                _ => break,
            }
        }
        self.broadcast.lock().recipients.remove(&to);
    }

    pub(super) fn apply_delta(&self, leader: MemberId, delta: RingDelta) -> Response {
        self.view.set_leader(Some(leader));
        if self.view.version() < Some(delta.version()) {
            let Some(ring) = self.view.ring().and_then(|known| delta.apply(&known)) else {
                return Response::NeedsWholeRing;
            };
            self.view.offer(&Arc::new(ring));
        }
        Response::Done
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_runtime::fixture::ring_of_one;

    use super::*;

    #[test]
    fn a_new_leader_falls_back_to_the_versions_before_its_last_commit() {
        let mut broadcast = Broadcast::default();
        // It passes the newest ring again when it starts to lead.
        let bases = [1, 2, 3, 5, 6, 6]
            .map(|epoch| broadcast.advance(&Arc::new(Ring { epoch: RingEpoch(epoch), ..ring_of_one() })));
        let tried = std::iter::successors(bases.last().cloned(), |base| broadcast.version_before(base));
        assert_eq!(Vec::from_iter(tried.map(|base| base.epoch.0)), [6, 5, 3, 2]);
    }
}
