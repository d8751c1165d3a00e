//! Decides which requests wait during a pause.

use ringmaster_engine::{Flags, Handler, SessionCommand, TxnCommand};

use super::session::Session;
use super::session::script::declares_no_writes;
use crate::proxy::pool::Sharing;
use crate::state::thread::Thread;

/// Whether a request has to wait for the end of the active pause.
#[cold]
pub(super) fn must_wait(
    thread: &Thread,
    session: &Session,
    request @ TxnCommand { spec, args }: TxnCommand<'_>,
) -> bool {
    // CLIENT UNPAUSE must get through, even when another member forwards it.
    if session.peer.pooled == Some(Sharing::Admin) {
        return false;
    }
    let is_exempt = |word: &&[u8]| word.eq_ignore_ascii_case(b"unpause") || word.eq_ignore_ascii_case(b"forwarded");
    if matches!(spec.handler, Handler::Session(SessionCommand::Client)) && args.get(1).is_some_and(is_exempt) {
        return false;
    }
    !thread.shared.pause.allows_reads() || counts_as_write(thread, session, request)
}

/// Whether `CLIENT PAUSE … WRITE` applies to a request. The rules are Valkey's.
fn counts_as_write(thread: &Thread, session: &Session, request @ TxnCommand { spec, args }: TxnCommand<'_>) -> bool {
    match spec.handler {
        Handler::Session(SessionCommand::Exec) => session.any_queued(|queued| counts_as_write(thread, session, queued)),
        Handler::Session(SessionCommand::Publish | SessionCommand::Spublish) => true,
        Handler::Session(SessionCommand::Script) => false,
        Handler::Session(SessionCommand::Function) => request.changes_scripts(),
        _ if spec.flags.has(Flags::SCRIPT) => {
            !spec.flags.has(Flags::READONLY) && !declares_no_writes(thread, session, spec, args)
        }
        _ => spec.flags.has(Flags::WRITE),
    }
}
