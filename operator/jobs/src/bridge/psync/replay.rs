//! Replays the commands of an append-only file, which have the same format as a replication stream.

use std::sync::Arc;

use ringmaster_engine::{FollowSteps, SourcePosition, SourceState};
use ringmaster_ring::SlotRange;

use super::rewrite::Rewriter;
use super::router::Router;
use crate::backup::Failure;
use crate::bridge::Bridge;
use crate::bridge::sink::Sink;

pub(in crate::bridge) struct Replay {
    router: Router,
    sinks: Vec<Sink>,
}

impl Replay {
    /// Starts a replay on top of the data that the shards already have.
    pub(in crate::bridge) async fn begin(bridge: &Arc<Bridge>) -> Result<Self, Failure> {
        // A random offset ensures that a delayed piece from an earlier attempt does not match.
        let (mut sinks, offset) = (Sink::open_all(bridge, &[SlotRange::ALL]).await?, rand::random::<u64>() >> 1);
        for sink in &mut sinks {
            let (slots, state) = (sink.position.slots.clone(), SourceState::Copying);
            sink.reset_to(FollowSteps::default(), SourcePosition { slots, state, offset, ..Default::default() })
                .await?;
        }
        let router =
            Router::new(Rewriter::of(bridge, &sinks), sinks.iter().map(|sink| sink.position.clone()).collect());
        Ok(Self { router, sinks })
    }

    /// Returns once the shards have committed every command that is complete so far.
    pub(in crate::bridge) async fn feed(self, bytes: &[u8]) -> Result<Self, Failure> {
        let Self { mut router, mut sinks } = self;
        router.feed(bytes);
        loop {
            router = router.send_next(&mut sinks).await?;
            if !router.has_more() {
                return Ok(Self { router, sinks });
            }
        }
    }

    pub(in crate::bridge) fn is_complete(&self) -> bool {
        self.router.is_complete()
    }
}
