//! Sends shards the commands of a replication stream or of an append-only file, which have the same format.

use std::sync::Arc;

use futures::future::join_all;
use ringmaster_engine::{FollowSteps, SourcePosition, SourceState};
use ringmaster_replay::{Rewriter, Router};
use ringmaster_ring::SlotRange;

use crate::backup::Failure;
use crate::bridge::Bridge;
use crate::bridge::loader::blocking;
use crate::bridge::sink::Sink;

/// The replay of an append-only file.
pub(in crate::bridge) struct Replay {
    router: Router,
    sinks: Vec<Sink>,
}

impl Replay {
    /// Starts a replay on top of the data that the shards already have.
    pub(in crate::bridge) async fn begin(bridge: &Arc<Bridge>) -> Result<Self, Failure> {
        // A random offset ensures that a delayed piece from an earlier attempt does not match.
        let mut sinks = Sink::open_all(bridge, &[SlotRange::ALL]).await?;
        let offset = rand::random::<u64>() >> 1;
        for sink in &mut sinks {
            let slots = sink.position.slots.clone();
            let state = SourceState::Copying;
            sink.reset_to(FollowSteps::default(), SourcePosition { slots, state, offset, ..Default::default() })
                .await?;
        }
        Ok(Self { router: router_for(bridge, &sinks), sinks })
    }

    /// Returns once the shards have committed every command that is complete so far.
    pub(in crate::bridge) async fn feed(self, bytes: &[u8]) -> Result<Self, Failure> {
        let Self { mut router, mut sinks } = self;
        router.feed(bytes);
        loop {
            router = send_next(router, &mut sinks).await?;
            if !router.has_more() {
                return Ok(Self { router, sinks });
            }
        }
    }

    pub(in crate::bridge) fn is_complete(&self) -> bool {
        self.router.is_complete()
    }
}

/// A router that continues at the sinks' positions.
pub(super) fn router_for(bridge: &Bridge, sinks: &[Sink]) -> Router {
    let cluster_mode = sinks.iter().any(|sink| sink.initial.cluster_mode);
    let rewriter = Rewriter { skip_keys: bridge.task.skip_keys.clone(), cluster_mode };
    Router::new(rewriter, sinks.iter().map(|sink| sink.position.clone()).collect())
}

/// Sends each shard its next piece.
pub(super) async fn send_next(mut router: Router, sinks: &mut [Sink]) -> Result<Router, Failure> {
    let (pieces, router) = blocking(move || Ok((router.next_pieces()?, router))).await?;
    let mut sent = Vec::new();
    for (sink, (steps, to)) in sinks.iter_mut().zip(pieces) {
        sent.extend((sink.position != to).then(|| sink.advance(steps, to)));
    }
    join_all(sent).await.into_iter().collect::<Result<(), _>>().map(|()| router)
}
