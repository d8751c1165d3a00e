//! The inputs of a MULTI/EXEC transaction: its queued commands, its watched keys, and the callbacks for session
//! commands and scripts. [`Engine::execute_transaction_with`] executes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringmaster_ring::{Database, Slot};

use super::script::Locking;
use super::{Engine, ScriptCall, ScriptFn, Txn};
use crate::keyspace::LANE_COUNT;
use crate::record::{BucketId, CacheChange};
use crate::resp::ReplyBuf;
use crate::table::{CommandSpec, Handler, SessionCommand};
use crate::time::UnixMs;

/// One command of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct TxnCommand<'a> {
    pub spec: &'static CommandSpec,
    pub args: &'a [&'a [u8]],
}

impl TxnCommand<'_> {
    /// Whether the command adds or removes scripts or libraries, such as `SCRIPT LOAD` or `FUNCTION DELETE`.
    #[must_use]
    pub fn changes_scripts(&self) -> bool {
        self.manages_scripts()
            && self.args.get(1).is_some_and(|name| {
                [&b"load"[..], b"flush", b"delete", b"restore"].iter().any(|change| name.eq_ignore_ascii_case(change))
            })
    }

    pub(super) fn manages_scripts(&self) -> bool {
        matches!(self.spec.handler, Handler::Session(SessionCommand::Script | SessionCommand::Function))
    }
}

/// Executes a session command of a transaction and writes its reply. Returns the new database if the command changed it
/// (SELECT). It is called while lanes are held, so it must neither block nor lock a lane.
pub type SessionFn<'a> = &'a mut dyn FnMut(&TxnCommand<'_>, &mut ReplyBuf) -> Option<Database>;

/// Executes a command of a transaction that runs a script (with [`QueuedScript::run`]) or manages scripts, and writes
/// its reply.
pub type QueuedScriptFn<'a> = &'a mut dyn FnMut(QueuedScript<'_, '_>, &TxnCommand<'_>, &mut ReplyBuf);

/// Called periodically during a long transaction. It may suspend the transaction with its lanes held, but must first
/// call the function that it is passed.
pub type SuspendFn<'a> = &'a mut dyn FnMut(&mut dyn FnMut());

/// Receives the index of a command in its transaction, and its reply. Returns whether to mute the changes so far.
pub type OnReplyFn<'a> = &'a mut dyn FnMut(usize, &[u8]) -> bool;

/// The callbacks that the engine needs to execute a transaction.
pub struct TransactionHooks<'a> {
    pub session: SessionFn<'a>,
    pub script: Option<QueuedScriptFn<'a>>,
    /// `None` if the transaction must not be suspended.
    pub suspend: Option<SuspendFn<'a>>,
    /// Called after each command, so that the caller can time it: the engine has no clock.
    pub on_reply: Option<OnReplyFn<'a>>,
}

/// A script's access to the transaction that contains it, and to the lanes that the transaction holds.
pub struct QueuedScript<'t, 'e> {
    pub(super) engine: &'e Engine,
    pub(super) txn: &'t mut Txn<'e>,
}

impl QueuedScript<'_, '_> {
    /// Runs a script. The transaction holds all lanes, or the one lane of its bucket, or lane 0.
    pub fn run(self, call: &ScriptCall<'_>, script: ScriptFn<'_>, reply: &mut ReplyBuf) {
        let start = reply.len();
        let db = self.txn.db;
        let locking = match db.slot() {
            Some(_) => Locking::Fixed,
            None if self.txn.held().count() == LANE_COUNT => Locking::All,
            None => Locking::OnDemand,
        };
        let memory_check = self.engine.check_room_for_queued_script(self.txn);
        if !self.engine.run_script(self.txn, call, memory_check, (locking, false), script, reply) {
            reply.truncate(start);
            reply.error("ERR a script in a transaction must declare its keys");
        }
        // The script's selected database and cached slot must not affect the following commands.
        (self.txn.db, self.txn.slot) = (db, None);
    }

    /// Like [`Engine::change_script_cache`], inside a transaction.
    pub fn change_cache(self, bucket: Option<BucketId>, change: CacheChange<'_>) {
        self.txn.change_script_cache(bucket, change);
    }
}

/// Detects whether a key has changed since [`Engine::watch`].
#[derive(Clone, Debug)]
pub struct Watch {
    pub(super) changed: Arc<AtomicBool>,
    pub(super) expires_at: Option<UnixMs>,
    pub(super) slot: Slot,
}

impl Watch {
    /// Stands for watches in `slot` whose changes can no longer be detected, so it counts as changed.
    #[must_use]
    pub fn lost(slot: Slot) -> Self {
        Self { changed: Arc::new(AtomicBool::new(true)), expires_at: None, slot }
    }

    /// Expiry also counts as a change, whether or not the key has been deleted yet.
    #[must_use]
    pub fn has_changed(&self, now: UnixMs) -> bool {
        self.changed.load(Ordering::Acquire) || self.expires_at.is_some_and(|at| at <= now)
    }
}
