//! FLUSHALL and FLUSHDB where slots have left this shard lately.
//!
//! A client flushes a cluster by asking each primary in turn. A slot that moves meanwhile would escape: its new shard was asked before the slot
//! came, and its former shard after it left. So the former shard has it flushed where it is now, and the client's reply waits for that.
//!
//! In: a flush that was executed here, by itself, in a transaction or by a script. Out: whether its reply may leave.
//!
//! FLUSHTAG waits in the same way, for all shards.

use std::sync::Arc;

use parking_lot::Mutex;
use ringmaster_engine::{CommandSpec, Engine, Tag};
use ringmaster_ring::Database;
use ringmaster_runtime::control_plane::Flushed;

use super::Shared;
use super::registry::Client;

/// What other shards have answered: nothing yet, or whether they flushed the slots.
#[derive(Debug, Default)]
pub(crate) struct Flushing(Mutex<Option<bool>>);

impl Flushing {
    /// A flush without an outcome, and what notes that and pokes the client.
    fn awaited_by(client: &Arc<Client>) -> (Arc<Self>, Flushed) {
        let (flushing, client) = (Arc::<Self>::default(), Arc::clone(client));
        let answered = Arc::clone(&flushing);
        let note = move |is_done| {
            *answered.0.lock() = Some(is_done);
            client.poke();
        };
        (flushing, Box::new(note))
    }

    pub(crate) fn outcome(&self) -> Option<bool> {
        *self.0.lock()
    }
}

impl Shared {
    /// Has a tag flushed in all shards. The client is poked once there is an outcome. None if nothing reaches them.
    pub(crate) fn flush_tag(&self, db: Database, tag: Tag, client: &Arc<Client>) -> Option<Arc<Flushing>> {
        let (flushing, flushed) = Flushing::awaited_by(client);
        self.control().flush_tag(db, tag, flushed).then_some(flushing)
    }

    /// Has slots flushed that have left this shard. The client is poked once there is an outcome. None if there are no such slots.
    pub(crate) fn flush_moved_slots(
        &self,
        databases: Vec<Option<Database>>,
        client: &Arc<Client>,
    ) -> Option<Arc<Flushing>> {
        let (flushing, flushed) = Flushing::awaited_by(client);
        self.control().flush_moved_slots(databases, flushed).then_some(flushing)
    }
}

/// What a request has flushed here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flush {
    /// A database of the client's bucket, or of the cluster.
    pub(crate) within: Database,
    /// A bit for each database number. None after FLUSHALL.
    pub(crate) numbers: Option<u16>,
    /// It did nothing else, so the client may send it again.
    pub(crate) is_alone: bool,
}

impl Flush {
    /// What FLUSHDB or FLUSHALL flushes in a transaction or a script.
    pub(crate) fn of(spec: &CommandSpec, db: Database) -> Self {
        Self { within: db, numbers: (spec.name == "flushdb").then_some(1 << db.number()), is_alone: false }
    }

    /// Adds what the same request has flushed before.
    pub(crate) fn and(self, before: Option<Self>) -> Self {
        Self { numbers: before.map_or(self.numbers, |before| Some(before.numbers? | self.numbers?)), ..self }
    }

    /// The databases that other shards have to flush. `None` stands for all, including those of buckets.
    pub(crate) fn databases(self, engine: &Engine) -> Vec<Option<Database>> {
        if self.numbers.is_none() && self.within.bucket().is_none() {
            return vec![None];
        }
        let is_flushed = |db: &Database| self.numbers.is_none_or(|numbers| numbers >> db.number() & 1 == 1);
        self.within.siblings().filter(|db| is_flushed(db) && engine.has_database(*db)).map(Some).collect()
    }

    /// What the client is told if slots that have left were not flushed.
    pub(crate) fn failure(self) -> &'static str {
        if self.is_alone {
            "TRYAGAIN Slots that have just left this shard could not be flushed where they are"
        } else {
            "ERR The request was executed, but slots that have just left this shard could not be flushed where they are"
        }
    }
}

/// Whether a request removes all keys of a database, or of all. If its arguments are wrong, it does not.
pub(crate) fn is_flush(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    let is = |arg: &[u8], word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    matches!(spec.name, "flushall" | "flushdb")
        && match args {
            [_] => true,
            [_, word] => is(word, "sync") || is(word, "async"),
            _ => false,
        }
}
