//! Extends FLUSHALL and FLUSHDB to the slots that have migrated away from this shard.
//!
//! A client flushes a cluster by sending the command to each primary that it knows. It misses a slot whose new shard
//! it does not know, or that migrates between the two shards' flushes. So the former shard asks the slot's new shard to
//! flush it, and the client's reply waits for that.
//!
//! This applies to every flush that runs here, whether alone, in a transaction or in a script.
//!
//! FLUSHTAG waits in the same way, for all shards.

use std::sync::Arc;

use parking_lot::Mutex;
use ringmaster_engine::{CommandSpec, Tag};
use ringmaster_ring::Database;
use ringmaster_runtime::control_plane::{ControlPlane, OnFlushed};

use super::registry::Client;

/// The other shards' answer: `None` while pending, then whether the flush succeeded.
#[derive(Debug, Default)]
pub(crate) struct PendingFlush(Mutex<Option<bool>>);

impl PendingFlush {
    /// Flushes a tag in all shards, and wakes the client when the outcome is known. `None` if this server cannot reach
    /// any shard.
    pub(crate) fn of_tag(
        control: &dyn ControlPlane,
        db: Database,
        tag: Tag,
        client: &Arc<Client>,
    ) -> Option<Arc<Self>> {
        let (flushing, flushed) = Self::awaited_by(client);
        control.flush_tag(db, tag, flushed).then_some(flushing)
    }

    /// Flushes the slots that have left this shard, and wakes the client when the outcome is known. `None` if there are
    /// no such slots.
    pub(crate) fn of_moved_slots(
        control: &dyn ControlPlane,
        databases: Vec<Option<Database>>,
        client: &Arc<Client>,
    ) -> Option<Arc<Self>> {
        let (flushing, flushed) = Self::awaited_by(client);
        control.flush_moved_slots(databases, flushed).then_some(flushing)
    }

    /// Creates a pending flush, and the callback that stores its outcome and wakes the client.
    fn awaited_by(client: &Arc<Client>) -> (Arc<Self>, OnFlushed) {
        let flushing = Arc::<Self>::default();
        let client = Arc::clone(client);
        let answered = Arc::clone(&flushing);
        let on_flushed = move |is_done| {
            *answered.0.lock() = Some(is_done);
            client.poke();
        };
        (flushing, Box::new(on_flushed))
    }

    pub(crate) fn outcome(&self) -> Option<bool> {
        *self.0.lock()
    }
}

/// The databases that a request has flushed on this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flush {
    /// A database of the client's bucket, or of the cluster.
    pub(crate) within: Database,
    /// A bit for each database number. None after FLUSHALL.
    pub(crate) numbers: Option<u16>,
    /// The request did nothing else, so the client may retry it.
    pub(crate) is_alone: bool,
}

impl Flush {
    /// What FLUSHDB or FLUSHALL flushes in a transaction or a script.
    pub(crate) fn of(spec: &CommandSpec, db: Database) -> Self {
        Self { within: db, numbers: (spec.name == "flushdb").then_some(1 << db.number()), is_alone: false }
    }

    /// Merges in the same request's earlier flushes.
    pub(crate) fn and(self, before: Option<Self>) -> Self {
        Self { numbers: before.map_or(self.numbers, |before| Some(before.numbers? | self.numbers?)), ..self }
    }

    /// The databases that other shards have to flush. `None` stands for all, including those of buckets.
    pub(crate) fn databases(self) -> Vec<Option<Database>> {
        if self.numbers.is_none() && self.within.bucket().is_none() {
            return vec![None];
        }
        let is_flushed = |db: &Database| self.numbers.is_none_or(|numbers| numbers >> db.number() & 1 == 1);
        self.within.siblings().filter(is_flushed).map(Some).collect()
    }

    /// The error for the client if the migrated slots could not be flushed.
    pub(crate) fn failure(self) -> &'static str {
        if self.is_alone {
            "TRYAGAIN Slots that have left this shard could not be flushed where they are"
        } else {
            "ERR The request was executed, but slots that have left this shard could not be flushed where they are"
        }
    }
}

/// Whether a request is a FLUSHDB or FLUSHALL with valid arguments.
pub(crate) fn is_flush(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    let is = |arg: &[u8], word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    matches!(spec.name, "flushall" | "flushdb")
        && match args {
            [_] => true,
            [_, word] => is(word, "sync") || is(word, "async"),
            _ => false,
        }
}
