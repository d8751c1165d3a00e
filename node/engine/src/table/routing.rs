//! The routing rule of every command and subcommand, for clients that see a sharded cluster as one server.

use super::{CommandSpec, Flags, Handler, Keys};

/// Which members have the whole answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// The primary of its keys, which share a slot.
    Key,
    /// The primaries of its keys. Each gets the keys of its own slots.
    Keys(Merge),
    /// The primary of the slot in its cursor.
    Cursor,
    /// Any primary, because all give the same answer.
    AnyShard,
    AllShards(Merge),
    /// The primary that has all the data. Where several share it, the request is refused, because their answers cannot
    /// be merged.
    OnlyShard,
    /// Every member, because each has its own clients.
    AllMembers(Merge),
    /// The member that the client reached: the request is about its connection, or about what all members share.
    Connection,
    /// The primaries of the connection's earlier requests.
    History,
    /// Nobody. The error names the alternative.
    Refused(&'static str),
}

/// How the replies of several members become one. An error of one member is the reply, unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// All replies are alike.
    Same,
    Sum,
    /// The least number, or the least of each column of arrays.
    Least,
    /// One array or text after the other.
    Concat,
    /// One element for each key, in the order of the request.
    ByKey,
    /// One of the replies that are not null.
    Random,
    /// One reply that is no error is enough.
    AnySuccess,
    /// Log entries, newest first, and as many as the first argument after the subcommand asks for.
    Newest,
    Info,
}

impl Routing {
    /// The error for a request that only one member could answer.
    pub const ONE_MEMBER: &str =
        "ERR this command covers only one member, and this port covers the cluster: send it to a member's port 6379";
}

impl CommandSpec {
    /// The rule for a request with a valid subcommand. None is a gap in the table, which a test rules out.
    #[must_use]
    pub fn routing(&self, args: &[&[u8]]) -> Option<Routing> {
        match (self.handler, self.keys) {
            (Handler::Data(_), Keys::Range { first: 1, last: 1, .. }) => Some(Routing::Key),
            _ if self.flags.has(Flags::CONTAINER) => {
                let subcommand = args.get(1).map(|name| name.to_ascii_lowercase()).unwrap_or_default();
                of_subcommand(self.name, std::str::from_utf8(&subcommand).ok()?, args.len())
            }
            (_, keys) => of_command(self.name).or((keys != Keys::None).then_some(Routing::Key)),
        }
    }
}

/// Commands without keys, and those whose keys do not decide alone.
fn of_command(name: &str) -> Option<Routing> {
    use Routing::{AllShards, AnyShard, Connection, Cursor, History, Keys, OnlyShard, Refused};
    Some(match name {
        "mget" => Keys(Merge::ByKey),
        "del" | "exists" | "touch" | "unlink" => Keys(Merge::Sum),
        "mset" => Keys(Merge::Same),
        "scan" => Cursor,
        "dbsize" => AllShards(Merge::Sum),
        "keys" => AllShards(Merge::Concat),
        "randomkey" => AllShards(Merge::Random),
        "bgsave" | "flushall" | "flushdb" => AllShards(Merge::Same),
        "lastsave" => AllShards(Merge::Least),
        "info" => AllShards(Merge::Info),
        // Some clients write only to a server whose role is master.
        "lolwut" | "role" => AnyShard,
        "swapdb" => OnlyShard,
        "exec" | "wait" | "watch" => History,
        "asking" | "auth" | "discard" | "echo" | "hello" | "multi" | "ping" | "quit" | "readonly" | "readwrite"
        | "reset" | "select" | "time" | "unwatch" => Connection,
        // The member passes these on to all others by itself.
        "flushtag" | "psubscribe" | "publish" | "punsubscribe" | "ssubscribe" | "subscribe" | "sunsubscribe"
        | "unsubscribe" => Connection,
        // Every member gives these the same fixed answer.
        "clusterscan" | "replicaof" | "save" | "slaveof" | "waitaof" => Connection,
        "psync" | "replconf" | "sync" => Connection,
        "debug" | "monitor" | "shutdown" => Refused(Routing::ONE_MEMBER),
        _ => return None,
    })
}

fn of_subcommand(name: &str, subcommand: &str, arg_count: usize) -> Option<Routing> {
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
        ("function", "dump" | "list") => AnyShard,
        ("function" | "script", "kill") | ("script", "show") => AllShards(Merge::AnySuccess),
        ("script", "exists") => AllShards(Merge::Least),
        ("latency" | "memory", "doctor") | ("memory", "malloc-stats") => AllShards(Merge::Concat),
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
