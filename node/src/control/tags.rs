//! FLUSHTAG in all shards. The member that a client asks has each primary flush the tag in its slots.
//!
//! A primary does so only while it serves all slots that it is asked for. Slots that it refuses are asked for again by the newest ring, until none
//! is left. So each slot is flushed at its owner of that moment, however slots move meanwhile: from there the flush travels with the slot's log.

use std::sync::Arc;

use futures::future::join_all;
use ringmaster_engine::{Ctx, Executed, Tag, UnixMs};
use ringmaster_ring::{Shard, Slot, SlotRange};
use tokio::sync::oneshot;

use super::Control;
use super::moves::{FLUSH_AGAIN, FLUSH_LIMIT, FLUSHES_LIMIT};
use crate::env::Env;
use crate::peer::{FlushTag, Request, Response};

impl<E: Env> Control<E> {
    /// Has a tag of a database flushed in every slot. Says whether that is done and kept.
    pub async fn flush_tag(&self, db: u8, tag: Tag) -> bool {
        let mut left = vec![SlotRange { first: Slot::FIRST, last: Slot::LAST }];
        let until = self.env.now().plus(FLUSHES_LIMIT);
        while self.env.now() < until {
            let Some(ring) = self.view.ring() else { return false };
            let asked = ring.shards.values().filter_map(|shard| {
                let slots = SlotRange::difference(&left, &SlotRange::difference(&left, &shard.slots));
                (!slots.is_empty())
                    .then(|| self.ask_to_flush_tag(shard, FlushTag { slots, db, tag, epoch: shard.epoch }))
            });
            for flushed in join_all(asked).await {
                left = SlotRange::difference(&left, &flushed);
            }
            if left.is_empty() {
                return true;
            }
            self.env.sleep(FLUSH_AGAIN).await;
        }
        false
    }

    /// Returns the slots that were flushed: all of those asked for, or none.
    async fn ask_to_flush_tag(&self, shard: &Shard, asked: FlushTag) -> Vec<SlotRange> {
        let slots = asked.slots.clone();
        let is_done = match self.address_of(shard.primary.member) {
            _ if shard.primary == self.driver.holder() => self.flush_tag_here(asked).await,
            Some(address) => {
                let answer = self.peers.call(&address, &Request::FlushTag(asked), FLUSH_LIMIT).await;
                matches!(answer, Ok(Response::Flushed(true)))
            }
            None => false,
        };
        if is_done { slots } else { Vec::new() }
    }

    /// Flushes a tag in slots of this shard. Says whether that was done and is kept.
    pub(super) async fn flush_tag_here(&self, FlushTag { slots, db, tag, epoch }: FlushTag) -> bool {
        let (driver, now, (tell, told)) = (Arc::clone(&self.driver), UnixMs(self.env.wall_ms()), oneshot::channel());
        self.env.spawn_blocking(move || {
            let ctx = Ctx { now, db, touches: false, permit: &|_| driver.serves_in(epoch) };
            // Whoever asked may have hung up.
            let _ = tell.send(driver.engine().flush_tag(&slots, tag, &ctx));
        });
        let Ok(Executed::Replied { after, .. }) = told.await else { return false };
        self.is_kept(after, epoch).await
    }
}
