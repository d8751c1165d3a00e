//! Runs FLUSHTAG on all shards. The member that receives the command asks each primary to flush the tag in its slots.
//!
//! A primary flushes only while it serves all requested slots. Refused slots are retried with the newest ring until
//! none is left. So each slot is flushed on its current owner, and if it migrates afterwards, the flush follows it
//! through the log.
//!
//! Clients control the number of flushes, which share the control plane's connections and blocking threads with leases
//! and Raft. So their concurrency is limited, both on the requesting member and on each primary.

use std::sync::Arc;

use futures::future::join_all;
use ringmaster_engine::{Ctx, ExecOutcome, Tag, UnixMs};
use ringmaster_ring::{Database, Shard, Slot, SlotRange};
use ringmaster_runtime::env::{Env, within};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use super::Control;
use super::flushes::{FLUSH_RETRY_DELAY, FLUSH_TIMEOUT, FLUSH_TOTAL_TIMEOUT};
use crate::peer::{FlushTag, Request, Response};

/// How many flushes a member may have in flight: per database, and in total.
const REQUESTS_PER_DATABASE_MAX: usize = 8;
const REQUESTS_MAX: usize = 32;

/// Concurrency limits for flushes. Each semaphore grants permits in FIFO order.
#[derive(Debug)]
pub(super) struct FlushLimits {
    per_database: [Semaphore; 256],
    total: Semaphore,
    /// A flush holds all lanes of its slots, so a second thread would only wait for the first.
    flushing: Arc<Semaphore>,
}

impl FlushLimits {
    pub(super) fn new() -> Self {
        Self {
            per_database: [const { Semaphore::const_new(REQUESTS_PER_DATABASE_MAX) }; 256],
            total: Semaphore::const_new(REQUESTS_MAX),
            flushing: Arc::new(Semaphore::new(1)),
        }
    }

    /// Acquires the database's permit first, so that a busy database's flushes do not queue ahead of those of other
    /// databases.
    async fn acquire(&self, db: Database) -> Option<[SemaphorePermit<'_>; 2]> {
        let own = self.per_database.get(usize::from(db.account()))?.acquire().await.ok()?;
        Some([own, self.total.acquire().await.ok()?])
    }
}

impl<E: Env> Control<E> {
    /// Flushes a database's tag in every slot. Returns whether the flush was executed and committed everywhere.
    pub async fn flush_tag(&self, db: Database, tag: Tag) -> bool {
        let mut left = vec![SlotRange { first: Slot::FIRST, last: Slot::LAST }];
        let until = self.env.now().plus(FLUSH_TOTAL_TIMEOUT);
        let Some(Some(_permits)) = within(&self.env, FLUSH_TOTAL_TIMEOUT, self.flush_limits.acquire(db)).await else {
            return false;
        };
        while self.env.now() < until {
            let Some(ring) = self.view.ring() else { return false };
            let requests = ring.shards.values().filter_map(|shard| {
                let slots = SlotRange::intersection(&left, &shard.slots);
                (!slots.is_empty())
                    .then(|| self.ask_to_flush_tag(shard, FlushTag { slots, db, tag, epoch: shard.epoch }))
            });
            for flushed in join_all(requests).await {
                left = SlotRange::difference(&left, &flushed);
            }
            if left.is_empty() {
                return true;
            }
            self.env.sleep(FLUSH_RETRY_DELAY).await;
        }
        false
    }

    /// Returns the slots that were flushed: either all requested slots, or none.
    async fn ask_to_flush_tag(&self, shard: &Shard, request: FlushTag) -> Vec<SlotRange> {
        let slots = request.slots.clone();
        let is_done = match self.address_of(shard.primary.member) {
            _ if shard.primary == self.driver.holder() => self.flush_tag_here(request).await,
            Some(address) => {
                let answer = self.peers.call(&address, &Request::FlushTag(request), FLUSH_TIMEOUT).await;
                matches!(answer, Ok(Response::Flushed(true)))
            }
            None => false,
        };
        if is_done { slots } else { Vec::new() }
    }

    /// Flushes a tag in slots of this shard. Returns whether the flush was executed and committed.
    pub(super) async fn flush_tag_here(&self, FlushTag { slots, db, tag, epoch }: FlushTag) -> bool {
        // After this timeout, the requesting member has given up and retries.
        let Some(Ok(permit)) =
            within(&self.env, FLUSH_TIMEOUT, Arc::clone(&self.flush_limits.flushing).acquire_owned()).await
        else {
            return false;
        };
        let driver = Arc::clone(&self.driver);
        let now = UnixMs(self.env.wall_ms());
        let (sender, receiver) = oneshot::channel();
        self.env.spawn_blocking(move || {
            let serves = |_| driver.serves_in(epoch);
            let ctx = Ctx { touches: false, ..Ctx::new(now, db, &serves) };
            let executed = driver.engine().flush_tag(&slots, tag, &ctx);
            drop(permit);
            // The requester may have disconnected.
            let _ = sender.send(executed);
        });
        let Ok(ExecOutcome::Replied { after, .. }) = receiver.await else { return false };
        self.await_commit(after, epoch).await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn flushes_are_limited_per_database_and_in_total() {
        let limits = FlushLimits::new();
        let take = |db| {
            std::iter::from_fn(|| limits.acquire(Database::from_byte(db)).now_or_never())
                .take(1_000)
                .collect::<Vec<_>>()
        };
        let busy = take(16);
        let mut next = Box::pin(limits.acquire(Database::from_byte(16)));
        assert_eq!(busy.len(), REQUESTS_PER_DATABASE_MAX);
        assert!(next.as_mut().now_or_never().is_none());
        let others: Vec<_> = (17..100).flat_map(take).collect();
        assert_eq!(others.len(), REQUESTS_MAX - REQUESTS_PER_DATABASE_MAX);
        drop(busy);
        assert!(next.now_or_never().is_some());
    }
}
