//! Transactions while the cluster migrates from a source. This member queues the commands, and EXEC sends them to the
//! source together.
//!
//! Queued commands about the connection or the member are executed here beforehand, and never reach the source.

use ringmaster_engine::{Handler, Protocol, ReplyBuf, TxnCommand};
use ringmaster_replica::Access;
use ringmaster_ring::ShardEpoch;

use super::{Transaction, recheck_permissions, run_session_command};
use crate::commands::diversion::Diversion;
use crate::commands::session::following::translate::{CommandClass, append, classify};
use crate::commands::session::following::{NextStep, SourceWait, access_of, admit, send};
use crate::commands::session::{Call, RequestOutcome, Session};
use crate::proxy::source::relay::Operation;
use crate::proxy::source::request::{Edit, NEEDS_ONE_SHARD, Request, Watch, error};
use crate::proxy::upstream::NOT_PRIMARY;

impl Session {
    /// Records a WATCH that the source executes.
    pub(in crate::commands::session) fn watch_at_source(&mut self, epoch: ShardEpoch) -> Watch {
        if std::mem::replace(&mut self.watched.is_at_source, true) {
            return Watch::Further;
        }
        self.watched.epoch = epoch;
        Watch::First
    }
}

/// Whether EXEC would execute anything. If not, EXEC fails locally, as in any other cluster.
pub(in crate::commands::session) fn is_executable(call: &Call<'_>) -> bool {
    let Session { transaction, watched, peer, .. } = &*call.session;
    let has_lost_watch =
        watched.is_lost || watched.is_at_source && watched.epoch != call.shared().gate.ticket(Access::Read).epoch;
    !peer.at_proxy_port && !has_lost_watch && transaction.as_ref().is_some_and(|it| !it.refused && !it.crosses_slots)
}

pub(in crate::commands::session) fn exec(call: &mut Call<'_>, protocol: Protocol) -> Result<RequestOutcome, Diversion> {
    let transaction = call.session.transaction.take().unwrap_or_default();
    let sent = match forward(call, &transaction, protocol) {
        Err(Diversion::Forward(Some(slot))) if !transaction.can_forward() => {
            Err(Diversion::redirect(call.thread, &call.session.client, slot))
        }
        sent => sent,
    };
    match sent {
        Err(Diversion::Park | Diversion::Forward(_)) => call.session.transaction = Some(transaction),
        _ => call.session.abort_transaction(),
    }
    sent
}

fn forward(call: &mut Call<'_>, transaction: &Transaction, protocol: Protocol) -> Result<RequestOutcome, Diversion> {
    let args = transaction.args();
    let mut queued = transaction.queued(&args);
    let needs = |access: &Access| queued.iter().any(|command| access_of(call, *command) == Some(*access));
    let access = [Access::Write, Access::Read].into_iter().find(needs).unwrap_or(Access::ReplicaRead);
    let permit = admit(call, transaction.slot, Some(access))?;
    let watch = if call.session.watched.is_at_source { Watch::WatchedExec } else { Watch::UnwatchedExec };
    let mut request = Request { watch, selects: transaction.db.is_some(), ..Request::default() };
    for command in &queued {
        match classify(call, *command) {
            CommandClass::Refused(error) => return Err(error.into()),
            CommandClass::Keyspace(_) if call.topology().is_some_and(|it| it.is_sharded()) => {
                return Err(NEEDS_ONE_SHARD.into());
            }
            CommandClass::Keyspace(_) => request.needs_one_shard = true,
            _ => {}
        }
    }
    let mut denials = recheck_permissions(call.thread, call.session, &mut queued);
    let selected = queued.iter().rev().find_map(|it| call.session.selected_by(call.thread, it.spec, it.args));
    request.commands.add(&[b"MULTI"]);
    let edits = queued.iter().enumerate().map(|(at, command)| match denials.remove(&at) {
        Some(denial) => Edit::Insert(error(&denial)),
        None => add(call, *command, protocol, &mut request),
    });
    request.edit = Edit::Elements(edits.collect());
    request.commands.add(&[b"EXEC"]);
    let proxied = send(call, Operation::Request(request), Some(permit), protocol);
    Ok(match selected {
        Some(db) => RequestOutcome::AtSource(Box::new(SourceWait { proxied, next: NextStep::Select(db) })),
        None => RequestOutcome::Proxied(proxied),
    })
}

/// Adds a queued command to the request, or answers it here.
fn add(
    call: &mut Call<'_>,
    command @ TxnCommand { spec, args }: TxnCommand<'_>,
    protocol: Protocol,
    request: &mut Request,
) -> Edit {
    if matches!(classify(call, command), CommandClass::Single | CommandClass::Keyspace(_))
        || matches!(spec.handler, Handler::Data(_))
        || call.session.selected_by(call.thread, spec, args).is_some()
    {
        call.session.track_reads(call.thread, (spec, args), protocol, false);
        call.session.track_reads(call.thread, (spec, args), protocol, true);
        return append(call, command, protocol, request).unwrap_or_else(|refusal| Edit::Insert(error(refusal)));
    }
    let mut answer = ReplyBuf::new(protocol);
    (call.session.request.in_transaction, call.session.request.ignores_restore) = (true, spec.name == "script");
    let moment = call.moment();
    run_session_command(call.thread, call.session, &command, moment, &mut answer);
    (call.session.request.in_transaction, call.session.request.ignores_restore) = (false, false);
    if answer.is_empty() || answer.as_bytes() == NOT_PRIMARY {
        return Edit::Insert(error("TRYAGAIN the shard's primary is changing, and this command was not executed"));
    }
    Edit::Insert(answer.take())
}
