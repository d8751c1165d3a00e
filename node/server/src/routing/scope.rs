//! With cluster mode off all members together are one server: which requests its primary answers.

use ringmaster_engine::SessionCommand;
use ringmaster_ring::Feature;

use super::is_primary;
use crate::state::thread::Thread;

/// Whether another member has to answer what is asked of the server.
pub(crate) fn is_for_primary(thread: &Thread) -> bool {
    !thread.config.cluster_mode && thread.rings.newest().is_some_and(|topology| !is_primary(thread, &topology))
}

/// Whether clients that listen are connected to the primary, directly or through another member. An older primary does not tell its messages
/// from its replies, so a client would lose its connection with each primary: below the feature's level they listen where they are.
pub(crate) fn listeners_follow(thread: &Thread) -> bool {
    !thread.config.cluster_mode
        && thread.rings.newest().is_some_and(|topology| topology.ring.has(Feature::ForwardedListeners))
}

/// Whether the answer depends on the connection alone, or on what the member that executes it decides by itself.
pub(super) fn is_of_connection(command: SessionCommand, args: &[&[u8]]) -> bool {
    use SessionCommand::{
        Acl, Asking, Auth, Bgsave, Client, Cluster, Command, Debug, Discard, Eval, EvalRo, Evalsha, EvalshaRo, Exec,
        Fcall, FcallRo, Flushtag, Hello, Ping, Quit, Readonly, Readwrite, Replicaof, Reset, Save, Select, Shutdown,
        Slaveof, Unwatch, Wait, Watch,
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
        Acl | Asking | Auth | Bgsave | Cluster | Command | Debug | Discard | Eval | EvalRo | Evalsha | EvalshaRo
        | Exec | Fcall | FcallRo | Flushtag | Hello | Ping | Quit | Readonly | Readwrite | Replicaof | Reset | Save
        | Select | Shutdown | Slaveof | Unwatch | Wait | Watch => true,
        _ => false,
    }
}

/// Whether a command is confirmed by messages, one for each name, and has no reply besides.
pub(crate) fn is_confirmed_by_messages(command: SessionCommand) -> bool {
    use SessionCommand::{Psubscribe, Punsubscribe, Ssubscribe, Subscribe, Sunsubscribe, Unsubscribe};
    matches!(command, Psubscribe | Punsubscribe | Ssubscribe | Subscribe | Sunsubscribe | Unsubscribe)
}

pub(super) fn is_about_messages(command: SessionCommand) -> bool {
    use SessionCommand::{Publish, Pubsub, Spublish};
    is_confirmed_by_messages(command) || matches!(command, Publish | Pubsub | Spublish)
}
