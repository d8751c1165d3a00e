//! The routing rule of every command and subcommand, for clients that see a sharded cluster as one server.

use super::{CommandSpec, Flags, Handler, Keys};

/// Which members a request must be sent to for a complete answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// The primary of the request's keys, which share a slot.
    Key,
    /// The primaries of the request's keys. Each primary receives the keys in its own slots.
    Keys(Merge),
    /// The primary of the slot in the request's cursor.
    Cursor,
    /// Any primary, because all give the same answer.
    AnyShard,
    AllShards(Merge),
    /// The primary of the cluster's only shard. With several shards the request is refused, because their answers
    /// cannot be merged.
    OnlyShard,
    /// Every member, because each has its own clients.
    AllMembers(Merge),
    /// The member that the client is connected to. The request concerns that connection, or state that all members
    /// share.
    Connection,
    /// The primaries that served the connection's earlier requests.
    History,
    /// The request is refused with this error, which names an alternative.
    Refused(&'static str),
}

/// How the replies of several members are merged into one. If any member returns an error, that error is the reply,
/// unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// All replies are the same.
    Same,
    Sum,
    /// The minimum of the numbers, or the element-wise minimum of arrays.
    Min,
    /// The arrays or texts are concatenated.
    Concat,
    /// One element for each key, in the order of the request.
    ByKey,
    /// One of the replies that are not null.
    Random,
    /// Any successful reply, even if other members return errors.
    AnySuccess,
    /// Log entries, newest first, limited to the count in the first argument after the subcommand.
    Newest,
    Info,
}

impl Routing {
    /// The error for a request that only one member could answer.
    pub const ONE_MEMBER: &str =
        "ERR this command covers only one member, and this port covers the cluster: send it to a member's port 6379";
}

impl CommandSpec {
    /// The routing rule for a request whose subcommand is valid. `None` means that a rule is missing, which a test
    /// prevents.
    #[must_use]
    pub fn routing(&self, args: &[&[u8]]) -> Option<Routing> {
        match (self.handler, self.keys) {
            (Handler::Data(_), Keys::Range { first: 1, last: 1, .. }) => Some(Routing::Key),
            _ if self.flags.has(Flags::CONTAINER) => {
                let subcommand = args.get(1).map(|name| name.to_ascii_lowercase()).unwrap_or_default();
                subcommand_rule(self.name, std::str::from_utf8(&subcommand).ok()?, args.len())
            }
            (_, keys) => command_rule(self.name).or((keys != Keys::None).then_some(Routing::Key)),
        }
    }
}

/// The rules for commands without keys, and for commands whose keys alone do not determine the routing.
fn command_rule(name: &str) -> Option<Routing> {
    use Routing::{AllShards, AnyShard, Connection, Cursor, History, Keys, Refused};
    Some(match name {
        "json.mget" | "mget" => Keys(Merge::ByKey),
        "del" | "exists" | "touch" | "unlink" => Keys(Merge::Sum),
        "mset" => Keys(Merge::Same),
        "scan" => Cursor,
        "dbsize" => AllShards(Merge::Sum),
        "keys" => AllShards(Merge::Concat),
        "randomkey" => AllShards(Merge::Random),
        "bgsave" | "flushall" | "flushdb" => AllShards(Merge::Same),
        "lastsave" | "waitaof" => AllShards(Merge::Min),
        "info" => AllShards(Merge::Info),
        // Some clients write only to a server whose role is master.
        "lolwut" | "role" => AnyShard,
        // Every primary refuses these in cluster mode, except in a single-shard bucket.
        "ft._list" | "ft.create" | "ft.dropindex" | "ft.info" | "ft.search" | "swapdb" => AnyShard,
        "exec" | "wait" | "watch" => History,
        "asking" | "auth" | "discard" | "echo" | "hello" | "multi" | "ping" | "quit" | "readonly" | "readwrite"
        | "reset" | "select" | "time" | "unwatch" => Connection,
        // The member that receives these commands propagates them to all other members.
        "flushtag" | "psubscribe" | "publish" | "punsubscribe" | "ssubscribe" | "subscribe" | "sunsubscribe"
        | "unsubscribe" => Connection,
        // Every member gives the same fixed reply to these commands.
        "clusterscan" | "replicaof" | "save" | "slaveof" => Connection,
        "psync" | "replconf" | "sync" => Connection,
        "debug" | "monitor" | "shutdown" => Refused(Routing::ONE_MEMBER),
        _ => return None,
    })
}

fn subcommand_rule(name: &str, subcommand: &str, arg_count: usize) -> Option<Routing> {
    use Routing::{AllMembers, AllShards, AnyShard, Connection, Key, OnlyShard, Refused};
    Some(match (name, subcommand) {
        ("object" | "xgroup" | "xinfo", _) | ("memory", "usage" | "help") => Key,
        (_, "help") | ("cluster" | "command" | "module", _) => Connection,
        ("acl", "log") => AllMembers(Merge::Newest),
        ("acl", "cat" | "deluser" | "dryrun" | "genpass" | "getuser" | "list" | "setuser" | "users" | "whoami") => {
            Connection
        }
        ("acl", "load" | "save") => Refused(Routing::ONE_MEMBER),
        ("client", "kill") if arg_count == 3 => AllMembers(Merge::AnySuccess),
        ("client", "kill") => AllMembers(Merge::Sum),
        ("client", "list") => AllMembers(Merge::Concat),
        ("client", "pause" | "unpause") | ("config", "resetstat") => AllMembers(Merge::Same),
        ("client", "unblock") => Refused("ERR clients cannot be unblocked on this port: use CLIENT KILL"),
        ("client", "caching" | "getredir" | "tracking" | "trackinginfo") => Connection,
        ("client", "capa" | "forwarded" | "getname" | "id" | "info" | "no-evict" | "no-touch" | "reply") => Connection,
        ("client", "maint_notifications" | "setinfo" | "setname") | ("config", "get" | "rewrite" | "set") => Connection,
        ("pubsub", "channels" | "numpat" | "numsub" | "shardchannels" | "shardnumsub") => Connection,
        ("commandlog" | "slowlog", "get") => AllShards(Merge::Newest),
        ("commandlog" | "slowlog", "len") | ("latency", "reset") => AllShards(Merge::Sum),
        ("commandlog" | "slowlog", "reset") | ("memory", "purge") => AllShards(Merge::Same),
        ("function", "delete" | "flush" | "load" | "restore") | ("script", "flush" | "load") => AllShards(Merge::Same),
        ("function", "dump" | "list") | ("memory", "malloc-stats") => AnyShard,
        ("function" | "script", "kill") | ("script", "show") => AllShards(Merge::AnySuccess),
        ("script", "exists") => AllShards(Merge::Min),
        ("latency" | "memory", "doctor") => AllShards(Merge::Concat),
        ("latency", "graph" | "histogram" | "history" | "latest") | ("function" | "memory", "stats") => OnlyShard,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::super::subcommands::CONTAINERS;
    use super::*;
    use crate::{commands, lookup};

    #[test]
    fn every_command_and_subcommand_has_a_rule() {
        for spec in commands().filter(|spec| !spec.flags.has(Flags::CONTAINER)) {
            assert!(spec.routing(&[spec.name.as_bytes()]).is_some(), "{} has no routing rule", spec.name);
        }
        for (name, subcommands) in CONTAINERS {
            for (subcommand, _) in *subcommands {
                let rule = lookup(name.as_bytes()).unwrap().routing(&[name.as_bytes(), subcommand.as_bytes()]);
                assert!(rule.is_some(), "{name} {subcommand} has no routing rule");
            }
        }
    }
}
