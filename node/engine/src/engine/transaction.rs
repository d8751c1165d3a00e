//! What a transaction is made of: the commands that were queued, what executes those that are not on data alone, and the keys that were
//! watched. [`Engine::execute_transaction_with`] executes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringmaster_ring::{Database, Slot};

use super::{BucketId, CacheChange, Engine, ScriptCall, ScriptFn, Txn};
use crate::keyspace::LANE_COUNT;
use crate::resp::ReplyBuf;
use crate::table::{CommandSpec, Handler, SessionCommand};
use crate::time::UnixMs;

/// One command of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct Queued<'a> {
    pub spec: &'static CommandSpec,
    pub args: &'a [&'a [u8]],
}

impl Queued<'_> {
    /// Whether it is one of those that bring scripts or libraries, or forget them: `SCRIPT LOAD`, `FUNCTION DELETE`.
    #[must_use]
    pub fn changes_scripts(&self) -> bool {
        self.is_about_scripts()
            && self.args.get(1).is_some_and(|what| {
                [&b"load"[..], b"flush", b"delete", b"restore"].iter().any(|change| what.eq_ignore_ascii_case(change))
            })
    }

    pub(super) fn is_about_scripts(&self) -> bool {
        matches!(self.spec.handler, Handler::Session(SessionCommand::Script | SessionCommand::Function))
    }
}

/// Executes the session commands of a transaction: writes one reply, and returns the database if it changed that (SELECT). It is called
/// while lanes are held, so it must neither block nor ask the engine for one.
pub type SessionFn<'a> = &'a mut dyn FnMut(&Queued<'_>, &mut ReplyBuf) -> Option<Database>;

/// Executes one command of a transaction that runs a script, by [`QueuedScript::run`], or is about scripts: writes one reply.
pub type QueuedScriptFn<'a> = &'a mut dyn FnMut(QueuedScript<'_, '_>, &Queued<'_>, &mut ReplyBuf);

/// Asked now and then in a long transaction. It may leave the transaction half-way, its lanes held, if it calls what it is given before that.
pub type RestFn<'a> = &'a mut dyn FnMut(&mut dyn FnMut());

/// Gets the place of a command in its transaction, and its reply.
pub type EndedFn<'a> = &'a mut dyn FnMut(usize, &[u8]);

/// What executes those commands of a transaction that are not on data alone.
pub struct Parts<'a> {
    pub session: SessionFn<'a>,
    pub script: Option<QueuedScriptFn<'a>>,
    /// None if it is to be executed in one go.
    pub rest: Option<RestFn<'a>>,
    /// Told the place of each command once that has ended: the engine has no clock to say how long it took.
    pub ended: Option<EndedFn<'a>>,
}

/// The data that a script of a transaction works on: the lanes of all keys of the transaction.
pub struct QueuedScript<'t, 'e> {
    pub(super) engine: &'e Engine,
    pub(super) txn: &'t mut Txn<'e>,
}

impl QueuedScript<'_, '_> {
    /// Runs a script. It gets no more lanes than it has: a command elsewhere is an error.
    pub fn run(self, call: &ScriptCall<'_>, script: ScriptFn<'_>, reply: &mut ReplyBuf) {
        let (start, db) = (reply.len(), self.txn.db);
        let has_all = self.txn.held_numbers().len() == LANE_COUNT;
        let room = self.engine.check_room_for_queued_script(self.txn);
        if !self.engine.run_script(self.txn, call, room, has_all, script, reply) {
            reply.truncate(start);
            reply.error("ERR a script in a transaction must declare its keys");
        }
        // What it found out and chose is of no use to the commands behind it.
        (self.txn.db, self.txn.slot) = (db, None);
    }

    /// As [`Engine::change_script_cache`].
    pub fn change_cache(self, bucket: Option<BucketId>, change: CacheChange<'_>) {
        self.txn.change_script_cache(bucket, change);
    }
}

/// Knows whether a key has changed since [`Engine::watch`].
#[derive(Clone, Debug)]
pub struct Watch {
    pub(super) changed: Arc<AtomicBool>,
    pub(super) expires_at: Option<UnixMs>,
    pub(super) slot: Slot,
}

impl Watch {
    /// That it has expired meanwhile is a change, too, whether it was taken out or not.
    #[must_use]
    pub fn has_changed(&self, now: UnixMs) -> bool {
        self.changed.load(Ordering::Acquire) || self.expires_at.is_some_and(|at| at <= now)
    }
}
