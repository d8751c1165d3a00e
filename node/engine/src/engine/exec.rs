//! Executes MULTI/EXEC transactions, and starts their watches. `transaction` defines their inputs.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ringmaster_ring::Database;

use super::cold_load::ColdStubs;
use super::lanes::Lanes;
use super::{
    Ctx, Engine, ExecOutcome, LaneBusy, QueuedScript, SessionFn, TransactionHooks, TxnCommand, Watch, access_of, run,
    script,
};
use crate::commands::CommandError;
use crate::invariant::OrBug;
use crate::keyspace::{Key, is_bucket, lane_of};
use crate::permit::Access;
use crate::resp::ReplyBuf;
use crate::slots::SlotState;
use crate::table::{Flags, Handler};
use crate::time::UnixMs;

/// A long transaction gets a chance to be suspended each time it has run this many commands.
pub(super) const COMMANDS_PER_SUSPEND_CHECK: usize = 64;

impl Engine {
    /// Executes the queued commands of an EXEC as one record. If a watched key has changed, nothing is executed and the
    /// reply is null.
    ///
    /// The arity and the subcommand of each command were checked when it was queued. If a command fails, its reply is
    /// the error, and the other commands are still executed.
    pub fn execute_transaction(
        &self,
        queued: &[TxnCommand<'_>],
        watches: &[Watch],
        ctx: &Ctx<'_>,
        session: SessionFn<'_>,
        reply: &mut ReplyBuf,
    ) -> ExecOutcome {
        let mut run_session = |command: &TxnCommand<'_>, reply: &mut ReplyBuf| session(command, reply);
        self.execute_transaction_with(
            queued,
            watches,
            ctx,
            &mut TransactionHooks { session: &mut run_session, script: None, suspend: None, on_reply: None },
            reply,
        )
    }

    /// Like [`execute_transaction`](Self::execute_transaction), with callbacks to run scripts, suspend and time
    /// commands.
    pub fn execute_transaction_with(
        &self,
        queued: &[TxnCommand<'_>],
        watches: &[Watch],
        ctx: &Ctx<'_>,
        hooks: &mut TransactionHooks<'_>,
        reply: &mut ReplyBuf,
    ) -> ExecOutcome {
        let TransactionHooks { session, script, suspend, on_reply } = hooks;
        let runs_scripts = queued.iter().any(|command| command.spec.flags.has(Flags::SCRIPT));
        let _running =
            (runs_scripts || suspend.is_some()).then(|| script::RunningGuard::begin(&self.lanes.suspensions));
        let may_use_any_key = runs_scripts && ctx.db.slot().is_none();
        let mut needs_all_lanes = may_use_any_key && self.queued_scripts_need_all_lanes(ctx.db, queued);
        let mut numbers = Vec::with_capacity(queued.len());
        for command in queued {
            if let Some(slot) = ctx.db.slot() {
                numbers.extend((command.spec.accesses_data() || command.changes_scripts()).then(|| lane_of(slot)));
                continue;
            }
            if command.changes_scripts() {
                // A keyspace scan starts in lane 0, and copies all script bodies while it holds that lane.
                numbers.push(0);
            }
            match self.lanes_of(ctx.db, command.spec, command.args) {
                // A script may use any key. With lane 0, it can lock other lanes later: see `script::locking`.
                Ok(lanes) if command.spec.flags.has(Flags::SCRIPT) => numbers.extend(lanes.numbers().chain([0])),
                Ok(Lanes::None) if access_of(command.spec).is_some() => needs_all_lanes = true,
                Ok(lanes) => numbers.extend(lanes.numbers()),
                Err(_) => needs_all_lanes = true,
            }
        }
        let writes =
            queued.iter().any(|command| access_of(command.spec) == Some(Access::Write) || command.changes_scripts());
        if !numbers.is_empty() {
            // Without these lanes, two transactions that each write the other's watched key could both commit.
            numbers.extend(watches.iter().map(|watch| lane_of(watch.slot)));
        }
        let lanes = if needs_all_lanes { Lanes::all() } else { Lanes::many(numbers) };
        let Ok(mut txn) = self.begin_unless_busy(lanes, ctx) else { return ExecOutcome::NotPermitted };
        if txn.holds_lanes()
            && !txn.request_access(if writes { Access::Write } else { Access::Read })
            && !txn.request_deletion(queued.iter().map(|command| command.spec))
        {
            return ExecOutcome::NotPermitted;
        }
        let is_parked = |watch: &Watch| self.slots.of(watch.slot) == SlotState::Parked;
        if may_use_any_key && self.slots.has_parked() || watches.iter().any(is_parked) {
            return ExecOutcome::NotPermitted;
        }
        if let Some(outcome) = self.recall(&txn, reply) {
            return outcome;
        }
        let reply_start = reply.len();
        let growing = queued.iter().filter(|command| command.spec.flags.has(Flags::DENYOOM));
        let added_bytes = growing.flat_map(|command| command.args).map(|arg| arg.len()).sum();
        txn.can_defer = true;
        // Evict before checking the watches: an evicted key may be watched.
        let room = txn.reserve_record(added_bytes).and_then(|()| {
            let first = queued.iter().find(|command| command.spec.flags.has(Flags::DENYOOM));
            if let Some(command) = first {
                self.make_room(&mut txn, command.spec, command.args)?;
                return txn.check_hard_limit(added_bytes);
            }
            if runs_scripts && txn.write_permit().is_some() {
                // A script runs even if memory is full. It gets the error only if it adds data.
                _ = self.make_room_for_script(&mut txn, None);
            }
            Ok(())
        });
        let load = |()| {
            txn.await_indexes(queued)?;
            if self.tier.is_attached() { txn.load_for_transaction(queued, writes) } else { Ok(ColdStubs::default()) }
        };
        let stubs = match room.and_then(load) {
            Ok(stubs) => stubs,
            Err(CommandError::NotPermitted) => return self.defer(&mut txn),
            Err(error) => {
                reply.error(&format!("EXECABORT Transaction discarded because of: {error}"));
                return self.finish_request(&mut txn, reply, reply_start);
            }
        };
        txn.can_defer = false;
        // If a watched key's slot has migrated, the new owner may have changed the key.
        let has_migrated = |watch: &Watch| self.slots.of(watch.slot) == SlotState::Elsewhere;
        if watches.iter().any(|watch| watch.has_changed(ctx.now) || has_migrated(watch)) {
            reply.null_array();
            txn.restore_stubs(stubs);
            return self.finish_request(&mut txn, reply, reply_start);
        }
        reply.array(queued.len());
        let mut suspension = None;
        for (number, command) in queued.iter().enumerate() {
            if let Some(suspend) = suspend
                && (number + 1).is_multiple_of(COMMANDS_PER_SUSPEND_CHECK)
            {
                suspend(&mut || {
                    suspension.get_or_insert_with(|| script::SuspendGuard::begin(self, txn.held_numbers()));
                });
            }
            let start = reply.len();
            if (command.spec.flags.has(Flags::SCRIPT) || command.manages_scripts())
                && let Some(script) = script
            {
                script(QueuedScript { engine: self, txn: &mut txn }, command, reply);
            } else if matches!(command.spec.handler, Handler::Session(_)) {
                if let Some(db) = session(command, reply) {
                    txn.db = db;
                }
            } else {
                let grows_bucket = is_bucket(txn.db) && command.spec.flags.has(Flags::DENYOOM);
                let room = if grows_bucket { self.check_room_in_transaction(txn.db, command.args) } else { Ok(()) };
                if let Err(error) = room.and_then(|()| run(command.spec, command.args, &mut txn, reply)) {
                    reply.truncate(start);
                    reply.error(&error.to_string());
                }
            }
            if on_reply.as_mut().is_some_and(|on_reply| on_reply(number, reply.as_bytes().get(start..).or_bug())) {
                txn.unreported.mute();
            }
        }
        txn.restore_stubs(stubs);
        self.finish_request(&mut txn, reply, reply_start)
    }

    /// Starts watching a key for WATCH. The returned [`Watch`] detects every later change of the key.
    pub fn watch(&self, db: Database, key: &[u8], now: UnixMs) -> Result<Watch, LaneBusy> {
        let key = Key::new(self.seed, db, key);
        let changed = Arc::new(AtomicBool::new(false));
        let expires_at = self.lanes.lock_unless_busy(lane_of(key.slot))?.watch(&key, &changed, now);
        Ok(Watch { changed, expires_at, slot: key.slot })
    }
}
