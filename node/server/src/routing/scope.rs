//! With cluster mode off, all members together act as one server. This file decides which requests go to the primary.

use ringmaster_engine::SessionCommand;

use super::is_primary;
use crate::state::thread::Thread;

/// Whether cluster mode is off and another member is the primary, which must answer requests about the server.
pub(crate) fn forwards_to_primary(thread: &Thread) -> bool {
    !thread.config.cluster_mode && thread.rings.newest().is_some_and(|topology| !is_primary(thread, &topology))
}

/// Whether a command is dispatched locally: it depends only on the connection, or its handler does its own routing.
pub(super) fn is_dispatched_locally(command: SessionCommand, args: &[&[u8]]) -> bool {
    use SessionCommand::{
        Acl, Asking, Auth, Client, Cluster, Command, Debug, Discard, Eval, EvalRo, Evalsha, EvalshaRo, Exec, Fcall,
        FcallRo, Flushtag, Hello, Ping, Quit, Readonly, Readwrite, Replicaof, Reset, Save, Select, Shutdown, Slaveof,
        Unwatch, Wait, Watch,
    };
    match command {
        Client => {
            let own: [&[u8]; 10] = [
                b"capa",
                b"forwarded",
                b"getname",
                b"help",
                b"maint_notifications",
                b"no-evict",
                b"no-touch",
                b"reply",
                b"setinfo",
                b"setname",
            ];
            args.get(1).is_some_and(|sub| own.iter().any(|own| sub.eq_ignore_ascii_case(own)))
        }
        // Any in-sync copy can write an RDB file.
        SessionCommand::Psync | SessionCommand::Replconf | SessionCommand::Sync => true,
        // HELLO is executed here first, and then by the primary.
        Acl | Asking | Auth | Cluster | Command | Debug | Discard | Eval | EvalRo | Evalsha | EvalshaRo | Exec
        | Fcall | FcallRo | Flushtag | Hello | Ping | Quit | Readonly | Readwrite | Replicaof | Reset | Save
        | Select | Shutdown | Slaveof | Unwatch | Wait | Watch => true,
        _ => false,
    }
}

/// Whether a command replies only with confirmation messages, one per channel or pattern.
pub(crate) fn is_subscription_command(command: SessionCommand) -> bool {
    use SessionCommand::{Psubscribe, Punsubscribe, Ssubscribe, Subscribe, Sunsubscribe, Unsubscribe};
    matches!(command, Psubscribe | Punsubscribe | Ssubscribe | Subscribe | Sunsubscribe | Unsubscribe)
}
