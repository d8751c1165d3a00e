//! The subcommands of each command and their arities, so that a request can be validated before it is executed.

use super::{Arity, CommandSpec, Flags};
use crate::resp::text_of;

const fn exactly(name: &'static str, count: usize) -> (&'static str, Arity) {
    (name, Arity::Exactly(count))
}

const fn at_least(name: &'static str, count: usize) -> (&'static str, Arity) {
    (name, Arity::AtLeast(count))
}

type Subcommands = &'static [(&'static str, Arity)];

/// The container commands and their subcommands, in lower case. Each arity includes the command's name.
pub(super) const CONTAINERS: &[(&str, Subcommands)] = &[
    (
        "acl",
        &[
            at_least("cat", 2),
            at_least("deluser", 3),
            at_least("dryrun", 4),
            at_least("genpass", 2),
            exactly("getuser", 3),
            exactly("help", 2),
            exactly("list", 2),
            exactly("load", 2),
            at_least("log", 2),
            exactly("save", 2),
            at_least("setuser", 3),
            exactly("users", 2),
            exactly("whoami", 2),
        ],
    ),
    (
        "client",
        &[
            exactly("caching", 3),
            at_least("capa", 3),
            // Used only between members: see the server's `proxy` module.
            at_least("forwarded", 2),
            exactly("getname", 2),
            exactly("getredir", 2),
            exactly("help", 2),
            exactly("id", 2),
            exactly("info", 2),
            at_least("kill", 3),
            at_least("list", 2),
            at_least("maint_notifications", 3),
            exactly("no-evict", 3),
            exactly("no-touch", 3),
            at_least("pause", 3),
            exactly("reply", 3),
            exactly("setinfo", 4),
            exactly("setname", 3),
            at_least("tracking", 3),
            exactly("trackinginfo", 2),
            at_least("unblock", 3),
            exactly("unpause", 2),
        ],
    ),
    (
        "cluster",
        &[
            at_least("addslots", 3),
            at_least("addslotsrange", 4),
            exactly("bumpepoch", 2),
            exactly("count-failure-reports", 3),
            exactly("countkeysinslot", 3),
            at_least("delslots", 3),
            at_least("delslotsrange", 4),
            at_least("failover", 2),
            exactly("flushslots", 2),
            exactly("forget", 3),
            exactly("getkeysinslot", 4),
            exactly("help", 2),
            exactly("info", 2),
            exactly("keyslot", 3),
            exactly("links", 2),
            at_least("meet", 4),
            exactly("myid", 2),
            exactly("myshardid", 2),
            exactly("nodes", 2),
            exactly("replicas", 3),
            at_least("replicate", 3),
            at_least("reset", 2),
            exactly("saveconfig", 2),
            exactly("set-config-epoch", 3),
            at_least("setslot", 4),
            exactly("shards", 2),
            exactly("slaves", 3),
            at_least("slot-stats", 4),
            exactly("slots", 2),
        ],
    ),
    (
        "command",
        &[
            exactly("count", 2),
            at_least("docs", 2),
            at_least("getkeys", 3),
            at_least("getkeysandflags", 3),
            exactly("help", 2),
            at_least("info", 2),
            at_least("list", 2),
        ],
    ),
    ("commandlog", &[exactly("get", 4), exactly("help", 2), exactly("len", 3), exactly("reset", 3)]),
    (
        "config",
        &[at_least("get", 3), exactly("help", 2), exactly("resetstat", 2), exactly("rewrite", 2), at_least("set", 4)],
    ),
    (
        "function",
        &[
            exactly("delete", 3),
            exactly("dump", 2),
            at_least("flush", 2),
            exactly("help", 2),
            exactly("kill", 2),
            at_least("list", 2),
            at_least("load", 3),
            at_least("restore", 3),
            exactly("stats", 2),
        ],
    ),
    (
        "latency",
        &[
            exactly("doctor", 2),
            exactly("graph", 3),
            exactly("help", 2),
            at_least("histogram", 2),
            exactly("history", 3),
            exactly("latest", 2),
            at_least("reset", 2),
        ],
    ),
    (
        "memory",
        &[
            exactly("doctor", 2),
            exactly("help", 2),
            exactly("malloc-stats", 2),
            exactly("purge", 2),
            exactly("stats", 2),
            at_least("usage", 3),
        ],
    ),
    (
        "module",
        &[exactly("help", 2), exactly("list", 2), at_least("load", 3), at_least("loadex", 3), exactly("unload", 3)],
    ),
    (
        "object",
        &[
            exactly("encoding", 3),
            // Used only by the bridge of a cluster that migrates from this one.
            exactly("extension", 3),
            exactly("freq", 3),
            exactly("help", 2),
            exactly("idletime", 3),
            exactly("refcount", 3),
        ],
    ),
    (
        "pubsub",
        &[
            at_least("channels", 2),
            exactly("help", 2),
            exactly("numpat", 2),
            at_least("numsub", 2),
            at_least("shardchannels", 2),
            at_least("shardnumsub", 2),
        ],
    ),
    (
        "script",
        &[
            at_least("exists", 3),
            at_least("flush", 2),
            exactly("help", 2),
            exactly("kill", 2),
            exactly("load", 3),
            exactly("show", 3),
        ],
    ),
    ("slowlog", &[at_least("get", 2), exactly("help", 2), exactly("len", 2), exactly("reset", 2)]),
    (
        "xgroup",
        &[
            at_least("create", 5),
            exactly("createconsumer", 5),
            exactly("delconsumer", 5),
            exactly("destroy", 4),
            exactly("help", 2),
            at_least("setid", 5),
        ],
    ),
    ("xinfo", &[exactly("consumers", 4), exactly("groups", 3), exactly("help", 2), at_least("stream", 3)]),
];

/// What is wrong with the subcommand of a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubcommandError {
    #[error("ERR unknown subcommand '{given}'. Try {container} HELP.")]
    Unknown { given: String, container: String },
    #[error("ERR wrong number of arguments for '{container}|{subcommand}' command")]
    Arity { container: &'static str, subcommand: &'static str },
    /// The subcommand is known, but its arguments are invalid.
    #[error("ERR unknown subcommand or wrong number of arguments for '{given}'. Try {container} HELP.")]
    Arguments { given: String, container: String },
}

impl SubcommandError {
    /// The error for a request that passed [`CommandSpec::check_subcommand`] but whose arguments turn out to be
    /// invalid.
    #[must_use]
    pub fn arguments(args: &[&[u8]]) -> Self {
        let [container, given] = [0, 1].map(|at| args.get(at).copied().unwrap_or_default());
        Self::Arguments { given: truncated_name(given), container: text_of(container).to_ascii_uppercase() }
    }
}

/// Truncates a subcommand's name for use in an error message.
fn truncated_name(given: &[u8]) -> String {
    text_of(given.get(..128).unwrap_or(given))
}

impl CommandSpec {
    /// Checks that a request to a container command names a known subcommand and has the right number of arguments for
    /// it.
    ///
    /// # Errors
    /// Returns the error to reply with if the subcommand is unknown or its arity is wrong.
    pub fn check_subcommand(&self, args: &[&[u8]]) -> Result<(), SubcommandError> {
        match args.get(1) {
            Some(given) if self.flags.has(Flags::CONTAINER) => self.check_subcommand_args(given, args.len()),
            // COMMAND is also valid without a subcommand.
            _ => Ok(()),
        }
    }

    pub(super) fn subcommand_arity(&self, subcommand: &str) -> Option<Arity> {
        let (_, subcommands) = CONTAINERS.iter().find(|(container, _)| *container == self.name)?;
        subcommands.iter().find(|(name, _)| *name == subcommand).map(|(_, arity)| *arity)
    }

    #[cold]
    fn check_subcommand_args(&self, given: &[u8], args: usize) -> Result<(), SubcommandError> {
        let listed = CONTAINERS.iter().find(|(container, _)| *container == self.name);
        let subcommands = listed.map_or(&[][..], |(_, subcommands)| subcommands);
        match subcommands.iter().find(|(name, _)| given.eq_ignore_ascii_case(name.as_bytes())) {
            None => Err(SubcommandError::Unknown {
                given: truncated_name(given),
                container: self.name.to_ascii_uppercase(),
            }),
            Some((_, arity)) if arity.accepts(args) => Ok(()),
            Some((subcommand, _)) => Err(SubcommandError::Arity { container: self.name, subcommand }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{commands, lookup};

    #[test]
    fn a_request_is_refused_for_its_subcommand_before_it_is_executed() {
        let check = |words: &str| {
            let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            lookup(args[0]).unwrap().check_subcommand(&args).map_err(|error| error.to_string())
        };
        assert_eq!(check("XGROUP CREATE k g $"), Ok(()));
        assert_eq!(check("GET k"), Ok(()));
        assert_eq!(check("COMMAND"), Ok(()));
        assert_eq!(
            check("xgroup Destroy k"),
            Err("ERR wrong number of arguments for 'xgroup|destroy' command".to_owned())
        );
        assert_eq!(check("OBJECT what k"), Err("ERR unknown subcommand 'what'. Try OBJECT HELP.".to_owned()));
        let containers = commands().filter(|spec| spec.flags.has(Flags::CONTAINER)).map(|spec| spec.name);
        assert!(containers.eq(CONTAINERS.iter().map(|(container, _)| *container)), "flagged and listed");
    }
}
