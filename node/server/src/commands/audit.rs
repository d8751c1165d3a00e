//! Decides which requests go into the [audit log](crate::state::audit). The member that executes a request logs it.

use ringmaster_engine::{CommandSpec, ReplyBuf, TxnCommand};
use ringmaster_runtime::env::wall_now_ms;

use super::session::{Call, RequestOutcome, Session};
use crate::state::Shared;
use crate::state::audit::{Action, Entry};
use crate::state::command_log::redacted;
use crate::state::flush::{Flush, is_flush};
use crate::state::log_budget::{EXCERPT_BYTES, excerpt};

/// Logs the flushes of one request, which may be a transaction or a script.
#[cold]
pub(crate) fn log_flush(shared: &Shared, session: &Session, flush: &Flush) {
    let command = match flush.numbers {
        None => "FLUSHALL".to_owned(),
        Some(numbers) => {
            let flushed = (0..u16::BITS).filter(|number| numbers >> number & 1 == 1);
            format!("FLUSHDB in database {}", Vec::from_iter(flushed.map(|number| number.to_string())).join(", "))
        }
    };
    log(shared, session, Action::Flush, command.as_bytes());
}

/// The name of the widest flush in a request for the migration source. Call this before EXEC ends the transaction.
pub(super) fn flush_for_source(session: &Session, spec: &'static CommandSpec, args: &[&[u8]]) -> Option<&'static str> {
    ["FLUSHALL", "FLUSHDB"].into_iter().find(|name| {
        let is_named = |it: TxnCommand<'_>| is_flush(it.spec, it.args) && it.spec.name.eq_ignore_ascii_case(name);
        is_named(TxnCommand { spec, args }) || session.any_queued(is_named)
    })
}

/// Runs CONFIG or ACL, and logs a change. One that waits is logged at once, since its client may leave meanwhile.
pub(super) fn run_and_log(
    call: &mut Call<'_>,
    run: fn(&mut Call<'_>, &mut ReplyBuf) -> RequestOutcome,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let is_retry = call.session.pending.awaits_change();
    let mark = reply.len();
    let outcome = run(call, reply);
    let action = match (call.spec.name, call.subcommand().as_str()) {
        _ if is_retry || reply.as_bytes().get(mark) == Some(&b'-') => return outcome,
        ("config", "SET") => Action::ChangeSettings,
        ("acl", "SETUSER" | "DELUSER" | "LOAD") => Action::ChangeUsers,
        _ => return outcome,
    };
    let words: Vec<_> = redacted(call.spec, call.args).take(EXCERPT_BYTES).map(excerpt).collect();
    log(&call.thread.shared, call.session, action, words.join(" ").as_bytes());
    outcome
}

pub(super) fn log(shared: &Shared, session: &Session, action: Action, command: &[u8]) {
    let [command, user] = [command, session.identity.user().name()].map(|it| excerpt(it).into_owned());
    let addr = session.client.sender().addr;
    shared.audit.record(Entry { action, command, user, addr }, wall_now_ms());
}
