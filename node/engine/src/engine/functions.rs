//! Executes changes to the function libraries, and logs them.

use super::{Ctx, Engine, ExecOutcome, QueuedScript, Txn};
use crate::libraries::LibraryChange;
use crate::record::Effect;
use crate::resp::ReplyBuf;

impl Engine {
    /// Changes the libraries, and replicates the change in a record. Replies with an error if the change is refused.
    pub fn change_libraries(&self, change: &LibraryChange, ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        self.change_scripts(ctx, |txn| self.change_libraries_in(txn, change, reply))
    }

    fn change_libraries_in(&self, txn: &mut Txn<'_>, change: &LibraryChange, reply: &mut ReplyBuf) {
        if let Err(error) = self.libraries.check(change) {
            return reply.error(&error);
        }
        if let Err(error) = self.check_room_for_code(self.libraries.growth(change)) {
            return reply.error(error);
        }
        for change in &change.encode() {
            // Apply the change before its record is appended, so that a keyspace scan finds it in the libraries or in
            // the log.
            let applied = self.libraries.apply(change);
            debug_assert!(applied.is_ok(), "what was written is read");
            txn.log_effect(&Effect::Libraries { change });
        }
    }
}

impl QueuedScript<'_, '_> {
    /// Like [`Engine::change_libraries`], inside a transaction.
    pub fn change_libraries(self, change: &LibraryChange, reply: &mut ReplyBuf) {
        self.engine.change_libraries_in(self.txn, change, reply);
    }
}
