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
use ringmaster_engine::{CommandSpec, Tag};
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
    pub(crate) fn flush_tag(&self, db: u8, tag: Tag, client: &Arc<Client>) -> Option<Arc<Flushing>> {
        let (flushing, flushed) = Flushing::awaited_by(client);
        self.control().flush_tag(db, tag, flushed).then_some(flushing)
    }

    /// Has slots flushed that have left this shard. The client is poked once there is an outcome. None if there are no such slots.
    pub(crate) fn flush_moved_slots(&self, db: Option<u8>, client: &Arc<Client>) -> Option<Arc<Flushing>> {
        let (flushing, flushed) = Flushing::awaited_by(client);
        self.control().flush_moved_slots(db, flushed).then_some(flushing)
    }
}

/// What a request has flushed here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flush {
    /// None for all databases.
    pub(crate) db: Option<u8>,
    /// It did nothing else, so the client may send it again.
    pub(crate) is_alone: bool,
}

impl Flush {
    /// What a transaction or a script in a database has flushed once it has executed a flush, after `before`.
    pub(crate) fn and(before: Option<Self>, spec: &CommandSpec, db: u8) -> Self {
        let is_of_db = spec.name == "flushdb" && before.is_none_or(|before| before.db.is_some());
        Self { db: is_of_db.then_some(db), is_alone: false }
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
