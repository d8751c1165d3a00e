//! SYNC, PSYNC and REPLCONF, for tools that fetch an RDB file. No commands follow the file, so replicas are refused.

use ringmaster_engine::{ReplyBuf, lookup, text_of};

use super::{Call, RequestOutcome};

const NO_REPLICAS: &str = "ERR Ringmaster does not replicate to other servers: \
                           fetch an RDB file with `ringmaster export` or `valkey-cli --rdb`";
const SEVERAL_SHARDS: &str = "ERR SYNC covers one shard, and this port covers several: \
                              use `ringmaster export`, or `valkey-cli --cluster backup` on port 6379";

/// A client's REPLCONF options, and its pending RDB transfer.
#[derive(Debug, Default)]
pub(crate) struct SyncState {
    /// The client has announced a port, as every replica does.
    has_listening_port: bool,
    rdb_only: bool,
    functions_only: bool,
    /// The RDB transfer that the connection starts after its last reply.
    pub(crate) transfer: Option<Transfer>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) is_psync: bool,
    pub(crate) functions_only: bool,
}

/// `REPLCONF [option value]…`
pub(super) fn replconf(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    let (pairs, []) = call.args_from(1).as_chunks::<2>() else { return reply.error("ERR syntax error") };
    let state = &mut call.session.sync;
    for [option, value] in pairs {
        match (option.to_ascii_lowercase().as_slice(), value.to_ascii_lowercase().as_slice()) {
            (b"listening-port", _) => state.has_listening_port = true,
            (b"rdb-only", flag @ (b"0" | b"1")) => state.rdb_only = flag == b"1",
            (b"rdb-filter-only", b"functions") => state.functions_only = true,
            (b"rdb-only" | b"rdb-filter-only", _) => {
                return reply.error(&format!("ERR Unsupported {} option: {}", text_of(option), text_of(value)));
            }
            (b"capa" | b"ip-address" | b"version", _) => {}
            _ => return reply.error(&format!("ERR Unrecognized REPLCONF option: {}", text_of(option))),
        }
    }
    reply.ok();
}

/// `SYNC`, and `PSYNC id offset`.
pub(super) fn sync(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    if let Some(refusal) = refusal(call) {
        reply.error(&refusal);
        return RequestOutcome::Replied;
    }
    let state = &mut call.session.sync;
    state.transfer = Some(Transfer { is_psync: call.spec.name == "psync", functions_only: state.functions_only });
    RequestOutcome::Close
}

fn refusal(call: &mut Call<'_>) -> Option<String> {
    // A replica ignores errors from REPLCONF. If its user may not send REPLCONF, it would be mistaken for a tool.
    let shared = call.shared();
    if let Some(denial) = lookup(b"replconf").and_then(|spec| call.session.denial(shared, spec, &[b"replconf"])) {
        return Some(format!("NOPERM {denial}"));
    }
    let session = &*call.session;
    let topology = call.topology();
    let refusal = match topology.as_ref().map(|topology| &topology.ring) {
        _ if session.sync.has_listening_port && !session.sync.rdb_only => NO_REPLICAS,
        Some(ring) if session.peer.at_proxy_port && ring.shards.len() > 1 && !session.sync.functions_only => {
            SEVERAL_SHARDS
        }
        _ => return None,
    };
    Some(refusal.to_owned())
}
