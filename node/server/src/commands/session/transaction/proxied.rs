//! Transactions at the proxy port, and at a replica with cluster mode off. The member queues them, and EXEC sends them
//! to the primaries of their keys.

use ringmaster_engine::{CommandSpec, Flags, Handler, Protocol, Routing, TxnCommand};
use ringmaster_ring::{Database, Slot};

use super::Transaction;
use crate::commands::proxying::{Transport, is_repeatable};
use crate::commands::session::Session;
use crate::proxy::merge::Join;
use crate::proxy::proxied::{Part, Target};
use crate::proxy::split;
use crate::routing::{CROSS_SLOT, ClientMode, Route, route, slot_of};
use crate::state::config::StoredSettings;
use crate::state::thread::Thread;

const TRANSACTION_CROSS_SLOT: &str = "CROSSSLOT A transaction can only use keys of one slot: give them the same {tag}";
const COVERS_ALL_SHARDS: &str =
    "ERR this command covers all shards, and cannot be a part of a transaction on this port";
const NOT_DATA_COMMAND: &str = "ERR on this port a transaction can only change data and publish messages";
const SELECT_AFTER_WATCH: &str =
    "ERR on this port a transaction cannot use SELECT after WATCH: select the database first";

/// Checks whether a request can be queued at the proxy port. Returns its slot if it has exactly one.
pub(super) fn slot_to_queue(
    settings: &StoredSettings,
    db: Database,
    spec: &CommandSpec,
    args: &[&[u8]],
) -> Result<Option<Slot>, &'static str> {
    match route(ClientMode::Proxy { is_sharded: true }, db, spec, args) {
        Route::Refused(error) => Err(error),
        Route::AllShards(_) | Route::AllMembers(_) => Err(COVERS_ALL_SHARDS),
        Route::Split if settings.splits_transactions() => Ok(None),
        _ if db.slot().is_some() => Ok(db.slot()),
        _ if spec.routing(args) == Some(Routing::Cursor) => Err(COVERS_ALL_SHARDS),
        _ => slot_of(db, spec, args, true).map_err(|_| CROSS_SLOT),
    }
}

impl Transaction {
    fn pooled(&self, slot: Slot, commands: &[TxnCommand<'_>]) -> Transport {
        let mut requests = self.as_requests();
        requests.add(&[b"EXEC"]);
        let is_read = commands.iter().copied().all(is_repeatable);
        Transport::Pooled(vec![Part::of_requests(Target::Slot(slot), requests, is_read)], Join::ONE)
    }
}

impl Session {
    /// How EXEC is sent to the primaries. `None` if its reply is already known.
    pub(in crate::commands) fn exec_transport(&self, thread: &Thread) -> Option<Transport> {
        let transaction = self.transaction.as_ref()?;
        let may_have_receipt = self.request.is_in_doubt() && !transaction.crosses_slots && transaction.db.is_none();
        let is_null = self.has_lost_watch() && !may_have_receipt;
        if transaction.refused || self.proxy_error(thread, transaction).is_some() || is_null {
            return None;
        }
        let args = transaction.args();
        let commands = transaction.queued(&args);
        let watched = self.forwarding.watched();
        if transaction.crosses_slots {
            let (parts, join) = split::transaction(&commands);
            return Some(Transport::Pooled(parts, join));
        }
        let slot = transaction.slot.or(watched).or(self.db.slot()).unwrap_or(Slot::FIRST);
        if !self.has_lost_watch() && (watched.is_some() || commands.iter().any(|command| command.spec.name == "select"))
        {
            return Some(Transport::Pinned(slot));
        }
        Some(transaction.pooled(slot, &commands))
    }

    /// Like [`Self::exec_transport`], with cluster mode off.
    pub(in crate::commands) fn exec_transport_to_primary(&self) -> Option<Transport> {
        let transaction = self.transaction.as_ref().filter(|transaction| !transaction.refused)?;
        Some(match transaction.is_stateless() {
            true => transaction.pooled(Slot::FIRST, &transaction.queued(&transaction.args())),
            false => Transport::Pinned(Slot::FIRST),
        })
    }

    /// Whether the open transaction may be suspended while it runs.
    pub(in crate::commands) fn has_sliced_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.is_sliced())
    }

    /// Whether the open transaction publishes a message.
    pub(in crate::commands) fn has_queued_publish(&self) -> bool {
        self.transaction
            .as_ref()
            .is_some_and(|it| it.commands.iter().any(|command| command.spec.flags.has(Flags::PUBSUB)))
    }

    /// The error for a transaction that cannot be proxied.
    pub(super) fn proxy_error(&self, thread: &Thread, transaction: &Transaction) -> Option<&'static str> {
        let watched = self.forwarding.watched();
        let specs = || transaction.commands.iter().map(|command| command.spec);
        let may_split = || {
            watched.is_none()
                && specs().all(|spec| spec.flags.has(Flags::WRITE))
                && thread.shared.stored_settings.splits_transactions()
        };
        let watches_other = transaction.slot.zip(watched).is_some_and(|(slot, watched)| slot != watched);
        if watches_other || transaction.crosses_slots && !may_split() {
            return Some(TRANSACTION_CROSS_SLOT);
        }
        if !specs().all(runs_at_primary) {
            return Some(NOT_DATA_COMMAND);
        }
        (watched.is_some() && transaction.db.is_some()).then_some(SELECT_AFTER_WATCH)
    }

    /// The database that the open transaction selects, if it has a SELECT.
    pub(crate) fn selected_in_transaction(&self) -> Option<Database> {
        self.transaction.as_ref()?.db
    }

    /// Tracks the keys that the queued commands are about to read at their primary.
    pub(crate) fn track_queued_reads(&mut self, thread: &Thread, protocol: Protocol) {
        let is_tracked = self.is_tracked();
        let Some(transaction) = self.transaction.take_if(|_| is_tracked) else { return };
        for TxnCommand { spec, args } in transaction.queued(&transaction.args()) {
            self.track_reads(thread, (spec, args), protocol, false);
            // Any invalidation that this call causes is queued behind the reply.
            self.track_reads(thread, (spec, args), protocol, true);
        }
        self.transaction = Some(transaction);
    }
}

/// Whether a queued command depends on no connection state other than the selected database.
fn runs_at_primary(spec: &CommandSpec) -> bool {
    matches!(spec.handler, Handler::Data(_))
        || spec.flags.has(Flags::SCRIPT)
        || matches!(spec.name, "info" | "ping" | "publish" | "script" | "select" | "spublish" | "time" | "unwatch")
}
