//! FLUSHALL and FLUSHDB of slots that have just left this shard. A client flushes one primary after the other, and slots that move in between would
//! keep their keys. So their former primary has their new one flush them, unless a client has flushed them there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{Ctx, Executed, UnixMs};
use ringmaster_ring::{Database, Holder, Seq, Shard, ShardEpoch, SlotRange};
use ringmaster_runtime::env::{Env, within};
use tokio::sync::oneshot;

use super::{Control, Driver};
use crate::peer::{FlushSlots, Request, Response};

/// How long a shard may take to flush slots for another one, how long all of them may take, and the pause before one is asked again.
pub(super) const FLUSH_LIMIT: Duration = Duration::from_millis(500);
pub(super) const FLUSHES_LIMIT: Duration = Duration::from_secs(5);
pub(super) const FLUSH_AGAIN: Duration = Duration::from_millis(5);

/// Requests have numbers, so that one that comes late removes nothing that was written since.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    last_asked: AtomicU64,
    /// The last that was carried out for each process of other shards.
    last_done: Mutex<BTreeMap<Holder, u64>>,
}

impl<E: Env> Driver<E> {
    /// Slots that a client means, too, which flushes this shard: they left it a moment ago.
    pub fn slots_that_left(&self) -> Vec<SlotRange> {
        let now = self.env().now();
        self.inspect(|replica| replica.slots_that_left(now)).unwrap_or_default()
    }

    /// Flushes slots, if this member serves them in the epoch that the request names. Returns the record that has to be kept.
    fn flush_slots(&self, from: Holder, asked: &FlushSlots) -> Option<Seq> {
        let FlushSlots { slots, db, epoch, number } = asked;
        let mut flushed_for = self.moves().flushes.last_done.lock();
        if flushed_for.get(&from).is_some_and(|last| last >= number) {
            return None;
        }
        let permit = |_| self.serves_in(*epoch);
        let ctx = Ctx {
            now: UnixMs(self.env().wall_ms()),
            db: Database::ZERO,
            touches: false,
            permit: &permit,
            fetches: None,
        };
        match self.engine().flush_slots(slots, *db, &ctx) {
            Executed::Replied { after, .. } => {
                flushed_for.insert(from, *number);
                Some(after)
            }
            Executed::NotPermitted => None,
        }
    }
}

impl<E: Env> Control<E> {
    /// Flushes databases (`None` for all) in slots that have left this shard, wherever they are now. Returns whether
    /// that is done.
    pub async fn flush_elsewhere(&self, left: Vec<SlotRange>, databases: Vec<Option<Database>>) -> bool {
        for db in databases {
            if !self.flush_one_elsewhere(left.clone(), db).await {
                return false;
            }
        }
        true
    }

    async fn flush_one_elsewhere(&self, mut left: Vec<SlotRange>, db: Option<Database>) -> bool {
        let until = self.env.now().plus(FLUSHES_LIMIT);
        while self.env.now() < until {
            let Some(ring) = self.view.ring() else { return false };
            for shard in ring.shards.values() {
                let slots = SlotRange::difference(&left, &SlotRange::difference(&left, &shard.slots));
                let is_done = slots.is_empty() || self.ask_to_flush(shard, slots.clone(), db).await;
                if is_done {
                    left = SlotRange::difference(&left, &slots);
                }
            }
            if left.is_empty() {
                return true;
            }
            self.env.sleep(FLUSH_AGAIN).await;
        }
        false
    }

    async fn ask_to_flush(&self, shard: &Shard, slots: Vec<SlotRange>, db: Option<Database>) -> bool {
        let number = self.driver.moves().flushes.last_asked.fetch_add(1, Ordering::Relaxed) + 1;
        let asked = FlushSlots { slots, db, epoch: shard.epoch, number };
        if shard.primary == self.driver.holder() {
            // They have come back.
            return self.flush_for(shard.primary, asked).await;
        }
        let Some(address) = self.address_of(shard.primary.member) else { return false };
        let answer = self.peers.call(&address, &Request::FlushSlots(asked), FLUSH_LIMIT).await;
        matches!(answer, Ok(Response::Flushed(true)))
    }

    /// Flushes slots of this shard for a member of another one. Says whether that was done and is kept.
    pub(super) async fn flush_for(&self, from: Holder, asked: FlushSlots) -> bool {
        let (epoch, driver, (tell, told)) = (asked.epoch, Arc::clone(&self.driver), oneshot::channel());
        self.env.spawn_blocking(move || {
            // Whoever asked may have hung up.
            let _ = tell.send(driver.flush_slots(from, &asked));
        });
        let Ok(Some(seq)) = told.await else { return false };
        self.is_kept(seq, epoch).await
    }

    /// Waits until every copy in sync holds a record, or this member serves the epoch no more. Says whether the record is kept.
    pub(super) async fn is_kept(&self, seq: Seq, epoch: ShardEpoch) -> bool {
        loop {
            let news = self.driver.committed_news();
            let is_committed = self.driver.committed() >= seq;
            if is_committed || !self.driver.serves_in(epoch) {
                return is_committed && self.driver.serves_in(epoch);
            }
            within(&self.env, FLUSH_AGAIN, news).await;
        }
    }
}
