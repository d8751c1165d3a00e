//! Proposes a client's change of users or settings, and waits until the members that serve clients know of it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ringmaster_ring::{Command, Generation, RingEpoch};
use ringmaster_runtime::env::{Env, within};

use super::Control;
use crate::peer::{ProposalOutcome, Request};

/// A member that takes longer is not waited for. It applies the change when the ring reaches it.
const RING_TIMEOUT: Duration = Duration::from_secs(1);

impl<E: Env> Control<E> {
    pub(super) async fn propose_for_client(self: &Arc<Self>, command: Command) -> ProposalOutcome {
        let outcome = self.propose(command).await;
        if let ProposalOutcome::Applied(epoch) = outcome
            && let Some(ring) = self.view.ring()
        {
            let request = Request::AwaitRing { generation: ring.generation, epoch };
            let copies = ring.shards.values().flat_map(|shard| shard.in_sync.keys());
            let others = copies.filter(|member| **member != self.identity.member);
            let addresses: Vec<_> = others.filter_map(|member| self.address_of(*member)).collect();
            join_all(addresses.iter().map(|address| self.peers.call(address, &request, RING_TIMEOUT))).await;
        }
        outcome
    }

    pub(super) async fn await_ring(&self, version: (Generation, RingEpoch)) {
        let mut rings = self.view.subscribe();
        let arrived = async { while self.view.version() < Some(version) && rings.changed().await.is_ok() {} };
        within(&self.env, RING_TIMEOUT, arrived).await;
    }
}
