//! Extends FLUSHALL and FLUSHDB to the slots that have migrated away from this shard. A client flushes the primaries
//! that it knows, one by one, so it would miss a new shard, or a slot that migrates in between. The former shard's
//! primary therefore asks the current one to flush those slots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{Ctx, ExecOutcome, UnixMs};
use ringmaster_ring::{Database, Holder, Seq, Shard, ShardEpoch, SlotRange};
use ringmaster_runtime::env::{Env, within};
use tokio::sync::oneshot;

use super::{Control, Driver};
use crate::peer::{FlushSlots, Request, Response};

/// The timeout for one shard's flush, the timeout for all shards together, and the delay before a retry.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
pub(super) const FLUSH_TOTAL_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Numbers flush requests, so that a delayed request cannot delete data that was written since.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    last_sent: AtomicU64,
    /// The number of the last executed request, for each requesting process.
    last_done: Mutex<BTreeMap<Holder, u64>>,
}

impl<E: Env> Driver<E> {
    /// Flushes slots, if this member is their primary in the request's epoch. Returns the log sequence number that must
    /// be committed before replying.
    fn flush_slots(&self, from: Holder, request: &FlushSlots) -> Option<Seq> {
        let FlushSlots { slots, db, epoch, number } = request;
        let mut flushed_for = self.moves().flushes.last_done.lock();
        if flushed_for.get(&from).is_some_and(|last| last >= number) {
            return None;
        }
        let permit = |_| self.serves_in(*epoch);
        let ctx = Ctx { touches: false, ..Ctx::new(UnixMs(self.env().wall_ms()), Database::ZERO, &permit) };
        match self.engine().flush_slots(slots, *db, &ctx) {
            ExecOutcome::Replied { after, .. } => {
                flushed_for.insert(from, *number);
                Some(after)
            }
            ExecOutcome::NotPermitted => None,
        }
    }
}

impl<E: Env> Control<E> {
    /// Flushes databases (`None` for all) in slots that have left this shard, on their current owners. Returns whether
    /// that succeeded.
    pub async fn flush_elsewhere(&self, left: Vec<SlotRange>, databases: Vec<Option<Database>>) -> bool {
        for db in databases {
            if !self.flush_one_elsewhere(left.clone(), db).await {
                return false;
            }
        }
        true
    }

    async fn flush_one_elsewhere(&self, mut left: Vec<SlotRange>, db: Option<Database>) -> bool {
        if let Some(slot) = db.and_then(Database::slot) {
            // A bucket on one shard must not depend on the other shards.
            left = SlotRange::intersection(&left, &[SlotRange { first: slot, last: slot }]);
        }
        let until = self.env.now().plus(FLUSH_TOTAL_TIMEOUT);
        while self.env.now() < until {
            let Some(ring) = self.view.ring() else { return false };
            for shard in ring.shards.values() {
                let slots = SlotRange::intersection(&left, &shard.slots);
                let is_done = slots.is_empty() || self.ask_to_flush(shard, slots.clone(), db).await;
                if is_done {
                    left = SlotRange::difference(&left, &slots);
                }
            }
            if left.is_empty() {
                return true;
            }
            self.env.sleep(FLUSH_RETRY_DELAY).await;
        }
        false
    }

    async fn ask_to_flush(&self, shard: &Shard, slots: Vec<SlotRange>, db: Option<Database>) -> bool {
        let number = self.driver.moves().flushes.last_sent.fetch_add(1, Ordering::Relaxed) + 1;
        let request = FlushSlots { slots, db, epoch: shard.epoch, number };
        if shard.primary == self.driver.holder() {
            // The slots have migrated back to this shard.
            return self.flush_for(shard.primary, request).await;
        }
        let Some(address) = self.address_of(shard.primary.member) else { return false };
        let answer = self.peers.call(&address, &Request::FlushSlots(request), FLUSH_TIMEOUT).await;
        matches!(answer, Ok(Response::Flushed(true)))
    }

    /// Flushes slots of this shard on behalf of another shard's member. Returns whether the flush was executed and
    /// committed.
    pub(super) async fn flush_for(&self, from: Holder, request: FlushSlots) -> bool {
        let epoch = request.epoch;
        let driver = Arc::clone(&self.driver);
        let (sender, receiver) = oneshot::channel();
        self.env.spawn_blocking(move || {
            // The requester may have disconnected.
            let _ = sender.send(driver.flush_slots(from, &request));
        });
        let Ok(Some(seq)) = receiver.await else { return false };
        self.await_commit(seq, epoch).await
    }

    /// Waits until every in-sync copy holds the record, or this member stops serving `epoch`. Returns whether the
    /// record was committed while this member still serves.
    pub(super) async fn await_commit(&self, seq: Seq, epoch: ShardEpoch) -> bool {
        loop {
            let commit = self.driver.next_commit();
            let is_committed = self.driver.committed() >= seq;
            if is_committed || !self.driver.serves_in(epoch) {
                return is_committed && self.driver.serves_in(epoch);
            }
            within(&self.env, FLUSH_RETRY_DELAY, commit).await;
        }
    }
}
