//! What clients of a single server ask of its process: SHUTDOWN, MODULE, REPLICAOF. Here most of it is for the operator to do.

use ringmaster_engine::ReplyBuf;

use super::persistence::NO_SNAPSHOTS;
use super::{Call, RequestOutcome};

const NOT_FOR_CLIENTS: &str = "ERR REPLICAOF is not allowed: the operator decides which member copies which. Change 'copies' of the CacheCluster to \
                               have more or fewer copies; cordon or drain a node to move its primaries elsewhere";

pub(super) fn replicaof(reply: &mut ReplyBuf) {
    reply.error(NOT_FOR_CLIENTS);
}

/// `MODULE`: libraries of clients and desktop tools ask for the list, to learn what they can use.
pub(super) fn module(call: &Call<'_>, reply: &mut ReplyBuf) {
    match call.subcommand().as_str() {
        "LIST" => reply.array(0),
        "HELP" => super::client::write_help("MODULE", &["LIST"], reply),
        _ => reply.error("ERR members load no modules: their image has all commands that there are"),
    }
}

/// `SHUTDOWN [NOSAVE|SAVE] [NOW] [FORCE] [ABORT]`: as SIGTERM. The member asks to be replaced and serves until it is; the client waits, and is
/// disconnected at the end. NOW and FORCE are about copies that lag, which is for the ring to judge.
pub(super) fn shutdown(call: &Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let (mut save, mut nosave, mut hurried, mut abort) = (false, false, false, false);
    for option in call.args_from(1) {
        match option.to_ascii_uppercase().as_slice() {
            b"SAVE" => save = true,
            b"NOSAVE" => nosave = true,
            b"NOW" | b"FORCE" => hurried = true,
            b"ABORT" => abort = true,
            _ => {
                reply.error("ERR syntax error");
                return RequestOutcome::Replied;
            }
        }
    }
    let shared = call.shared();
    match (save, nosave) {
        _ if abort && (save || nosave || hurried) => reply.error("ERR syntax error"),
        _ if abort && shared.control().is_leaving() => {
            reply.error("ERR this member has asked to be replaced, which cannot be taken back: another one follows it");
        }
        _ if abort => reply.error("ERR No shutdown in progress."),
        (true, true) => reply.error("ERR syntax error"),
        // A member with a disk closes its files at its end in any case.
        (true, false) if shared.storage.get().is_none() => reply.error(NO_SNAPSHOTS),
        _ if shared.control().leave() => return RequestOutcome::Parked,
        _ => reply.error("ERR Errors trying to SHUTDOWN. Check logs."),
    }
    RequestOutcome::Replied
}
