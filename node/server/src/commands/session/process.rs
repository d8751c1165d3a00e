//! Commands that manage a single server's process: SHUTDOWN, MODULE, REPLICAOF. Here the operator does most of that.

use ringmaster_engine::ReplyBuf;

use super::persistence::NO_SNAPSHOTS;
use super::{Call, RequestOutcome};

/// The modules of Redis 8.0 whose commands are built in, and whose presence libraries check.
const BUILT_IN_MODULES: [&str; 2] = ["ReJSON", "search"];
const MODULE_VERSION: i64 = 80_000;
const NO_REPLICAOF: &str = "ERR REPLICAOF is not allowed: the operator decides which member copies which. Change 'copies' of the CacheCluster to \
                               have more or fewer copies; cordon or drain a node to move its primaries elsewhere";

pub(super) fn replicaof(call: &Call<'_>, reply: &mut ReplyBuf) {
    let is_alone = call.thread.config.is_standalone;
    reply.error(if is_alone {
        "ERR REPLICAOF is not allowed: a standalone server has no replication"
    } else {
        NO_REPLICAOF
    });
}

/// `MODULE`: client libraries and desktop tools list the modules to detect features.
pub(super) fn module(call: &Call<'_>, reply: &mut ReplyBuf) {
    match call.subcommand().as_str() {
        "LIST" => {
            reply.array(BUILT_IN_MODULES.len());
            for name in BUILT_IN_MODULES {
                reply.map(4);
                ["name", name, "ver"].iter().for_each(|word| reply.bulk(word.as_bytes()));
                reply.integer(MODULE_VERSION);
                ["path", "", "args"].iter().for_each(|word| reply.bulk(word.as_bytes()));
                reply.array(0);
            }
        }
        "HELP" => super::client::write_help("MODULE", &["LIST"], reply),
        _ => reply.error("ERR members load no modules: their image has all commands that there are"),
    }
}

/// `SHUTDOWN [NOSAVE|SAVE] [NOW] [FORCE] [ABORT]`: acts like SIGTERM. The member asks to be replaced and keeps serving
/// until then. The client waits, and is disconnected when the process exits. NOW and FORCE have no effect: they skip
/// waiting for lagging replicas, and here the ring decides that.
pub(super) fn shutdown(call: &Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let mut save = false;
    let mut nosave = false;
    let mut force = false;
    let mut abort = false;
    for option in call.args_from(1) {
        match option.to_ascii_uppercase().as_slice() {
            b"SAVE" => save = true,
            b"NOSAVE" => nosave = true,
            b"NOW" | b"FORCE" => force = true,
            b"ABORT" => abort = true,
            _ => {
                reply.error("ERR syntax error");
                return RequestOutcome::Replied;
            }
        }
    }
    let shared = call.shared();
    match (save, nosave) {
        _ if abort && (save || nosave || force) => reply.error("ERR syntax error"),
        _ if abort && shared.control().is_leaving() => {
            reply.error("ERR this member has asked to be replaced, which cannot be taken back: another one follows it");
        }
        _ if abort => reply.error("ERR No shutdown in progress."),
        (true, true) => reply.error("ERR syntax error"),
        // A member with a disk always closes its files on exit, so SAVE needs no extra work there.
        (true, false) if shared.storage().is_none() => reply.error(NO_SNAPSHOTS),
        _ if shared.control().leave() => return RequestOutcome::Parked,
        _ => reply.error("ERR Errors trying to SHUTDOWN. Check logs."),
    }
    RequestOutcome::Replied
}
