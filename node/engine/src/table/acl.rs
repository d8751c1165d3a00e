//! The command metadata for ACL checks: the categories of commands and subcommands, whether a request reads or writes
//! each of its keys, and which channels it names.
//!
//! Most of this follows from a command's flags and group. The exceptions are listed here by name.

use std::ops::Range;

use super::subcommands::CONTAINERS;
use super::{CommandSpec, Flags, Group, Handler, Keys, SessionCommand, commands};

/// Every category, in the order in which `ACL CAT` lists them.
pub const ACL_CATEGORIES: [&str; 24] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "bloom",
    "json",
    "search",
];

/// Commands that are in the `connection` category although they belong to another group.
const CONNECTION: [&str; 6] = ["asking", "command", "readonly", "readwrite", "wait", "waitaof"];

/// Commands that are in the `admin` category although they lack the ADMIN flag.
const ADMIN: [&str; 1] = ["lastsave"];

/// The `admin` subcommands of containers that lack the ADMIN flag.
const ADMIN_SUBCOMMANDS: [(&str, &[&str]); 3] = [
    ("acl", &["deluser", "dryrun", "getuser", "list", "load", "log", "save", "setuser", "users"]),
    ("client", &["kill", "list", "no-evict", "pause", "unblock", "unpause"]),
    (
        "cluster",
        &[
            "addslots",
            "addslotsrange",
            "bumpepoch",
            "count-failure-reports",
            "delslots",
            "delslotsrange",
            "failover",
            "flushslots",
            "forget",
            "meet",
            "replicas",
            "replicate",
            "reset",
            "saveconfig",
            "set-config-epoch",
            "setslot",
            "slaves",
        ],
    ),
];

/// The sorting commands, which are in the `list`, `set` and `sortedset` categories.
const SORTING: [&str; 2] = ["sort", "sort_ro"];

/// The `write` subcommands of containers that lack the WRITE flag.
const WRITING_SUBCOMMANDS: [(&str, &[&str]); 1] = [("function", &["delete", "flush", "load", "restore"])];

/// Container commands whose HELP subcommand has the ACL category of the command's group.
const HELP_IN_GROUP: [&str; 7] = ["client", "command", "object", "script", "xgroup", "xinfo", "function"];

/// How a request accesses one of its keys. If it neither reads nor writes, it only queries metadata, such as existence,
/// type or size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUse {
    pub reads: bool,
    pub writes: bool,
}

const METADATA: KeyUse = KeyUse { reads: false, writes: false };
const READS: KeyUse = KeyUse { reads: true, writes: false };
const WRITES: KeyUse = KeyUse { reads: false, writes: true };
const READS_WRITES: KeyUse = KeyUse { reads: true, writes: true };

/// How a command accesses its first key (a destination counts as first) and its other keys. Lists only the commands
/// that differ from the default, in which READONLY commands read and WRITE commands write.
const KEY_USES: &[(KeyUse, KeyUse, &[&str])] = &[
    (
        METADATA,
        METADATA,
        &[
            "exists",
            "hexists",
            "hlen",
            "hstrlen",
            "llen",
            "memory",
            "object",
            "scard",
            "sismember",
            "strlen",
            "touch",
            "type",
            "watch",
            "xlen",
            "zcard",
        ],
    ),
    (READS, READS, &["pfcount", "xreadgroup"]),
    (
        READS_WRITES,
        READS_WRITES,
        &[
            "blmpop",
            "blpop",
            "brpop",
            "bzmpop",
            "bzpopmax",
            "bzpopmin",
            "decr",
            "decrby",
            "delifeq",
            "eval",
            "evalsha",
            "fcall",
            "getdel",
            "getex",
            "getset",
            "hgetdel",
            "hgetex",
            "hincrby",
            "hincrbyfloat",
            "incr",
            "incrby",
            "incrbyfloat",
            "increx",
            "lmpop",
            "lpop",
            "mc.incr",
            "mc.touch",
            "move",
            "rpop",
            "setbit",
            "spop",
            "zincrby",
            "zmpop",
            "zpopmax",
            "zpopmin",
        ],
    ),
    // A filter in a path tells about the document.
    (
        READS_WRITES,
        READS_WRITES,
        &[
            "json.arrappend",
            "json.arrinsert",
            "json.arrpop",
            "json.arrtrim",
            "json.clear",
            "json.del",
            "json.forget",
            "json.merge",
            "json.mset",
            "json.numincrby",
            "json.nummultby",
            "json.numpowby",
            "json.set",
            "json.strappend",
            "json.toggle",
        ],
    ),
    (READS_WRITES, WRITES, &["blmove", "brpoplpush", "lmove", "rename", "renamenx", "rpoplpush", "smove"]),
    (READS_WRITES, READS, &["pfmerge"]),
    (READS, WRITES, &["copy", "georadius", "georadiusbymember", "sort"]),
    (
        WRITES,
        READS,
        &[
            "bitop",
            "geosearchstore",
            "sdiffstore",
            "sinterstore",
            "sunionstore",
            "zdiffstore",
            "zinterstore",
            "zrangestore",
            "zunionstore",
        ],
    ),
];

/// The subcommands of MEMORY that take no key.
const MEMORY_WITHOUT_KEY: [&str; 4] = ["doctor", "malloc-stats", "purge", "stats"];

/// The channels that a request names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Channels {
    pub args: Range<usize>,
    /// Whether the arguments are patterns. An ACL rule must list such a pattern literally.
    pub are_patterns: bool,
}

impl CommandSpec {
    /// The ACL categories of the command, without their `@`. A container has few of its own: see
    /// [`Self::subcommand_categories`].
    pub fn acl_categories(&self) -> impl Iterator<Item = &'static str> {
        let flags = self.flags;
        let is_container = flags.has(Flags::CONTAINER);
        let runs_scripts = flags.has(Flags::SCRIPT);
        let is_connection = CONNECTION.contains(&self.name);
        let sorts = SORTING.contains(&self.name);
        let by_flag = [
            (!is_container && flags.has(Flags::WRITE), "write"),
            (!is_container && flags.has(Flags::READONLY) && !runs_scripts, "read"),
            (flags.has(Flags::FAST), "fast"),
            (!flags.has(Flags::FAST), "slow"),
            (!is_container && (flags.has(Flags::ADMIN) || ADMIN.contains(&self.name)), "admin"),
            (!is_container && (flags.has(Flags::ADMIN) || flags.has(Flags::DANGEROUS)), "dangerous"),
            (!is_container && flags.has(Flags::KEYSPACE), "keyspace"),
            (flags.has(Flags::BLOCKING), "blocking"),
            (is_connection, "connection"),
            (sorts, "list"),
            (sorts, "set"),
            (sorts, "sortedset"),
        ];
        let group = if is_container || is_connection || sorts { None } else { self.group.acl_category() };
        group.into_iter().chain(by_flag.into_iter().filter(|(holds, _)| *holds).map(|(_, name)| name))
    }

    /// The ACL categories of one of the command's subcommands.
    pub fn subcommand_categories(&self, subcommand: &str) -> impl Iterator<Item = &'static str> {
        let flags = self.flags;
        let is_help = subcommand == "help";
        let has_key = !is_help && !MEMORY_WITHOUT_KEY.contains(&subcommand);
        let is_listed = |of: &[(&str, &[&str])]| {
            of.iter().any(|(container, subcommands)| *container == self.name && subcommands.contains(&subcommand))
        };
        let listed = ADMIN_SUBCOMMANDS.iter().find(|(container, _)| *container == self.name);
        let is_admin = match listed {
            Some((_, subcommands)) => subcommands.contains(&subcommand),
            None => flags.has(Flags::ADMIN) && !is_help,
        };
        let group = match self.group.acl_category() {
            _ if CONNECTION.contains(&self.name) => Some("connection"),
            group if !is_help || HELP_IN_GROUP.contains(&self.name) => group,
            _ => None,
        };
        let by_flag = [
            (flags.has(Flags::WRITE) && has_key || is_listed(&WRITING_SUBCOMMANDS), "write"),
            (flags.has(Flags::READONLY) && has_key, "read"),
            (is_admin, "admin"),
            (true, "slow"),
            (is_admin, "dangerous"),
        ];
        group.into_iter().chain(by_flag.into_iter().filter(|(holds, _)| *holds).map(|(_, name)| name))
    }

    /// The names of the command's subcommands. Empty unless the command is a container.
    pub fn subcommands(&self) -> impl Iterator<Item = &'static str> {
        let found = CONTAINERS.iter().find(|(container, _)| *container == self.name);
        found.into_iter().flat_map(|(_, subcommands)| subcommands.iter().map(|(name, _)| *name))
    }

    /// The keys of a request, and how the request accesses each. Empty if the keys cannot be determined, in which case
    /// the request fails later anyway.
    pub fn key_uses<'a, 'b>(&self, args: &'b [&'a [u8]]) -> impl Iterator<Item = (&'a [u8], KeyUse)> + use<'a, 'b> {
        let (first, others) = self.uses(args);
        // The cursor of CLUSTERSCAN determines the slot, but is not a key.
        let is_cursor = matches!(self.handler, Handler::Session(SessionCommand::Clusterscan));
        let keys = if is_cursor || self.channels(args).is_some() { None } else { self.keys_of(args).ok() };
        let uses = std::iter::once(first).chain(std::iter::repeat(others));
        keys.into_iter().flatten().zip(uses)
    }

    fn uses(&self, args: &[&[u8]]) -> (KeyUse, KeyUse) {
        match self.name {
            "set" => {
                let gets = args.iter().skip(3).any(|arg| arg.eq_ignore_ascii_case(b"get"));
                return if gets { (READS_WRITES, READS_WRITES) } else { (WRITES, WRITES) };
            }
            "delex" if args.len() > 2 => return (READS_WRITES, READS_WRITES),
            "bitfield" => {
                return if is_read_only_bitfield(args) { (READS, READS) } else { (READS_WRITES, READS_WRITES) };
            }
            _ => {}
        }
        let listed = KEY_USES.iter().find(|(_, _, names)| names.contains(&self.name));
        match listed {
            Some((first, others, _)) => (*first, *others),
            None if self.flags.has(Flags::WRITE) => (WRITES, WRITES),
            None => (READS, READS),
        }
    }

    /// The channels that a request subscribes or publishes to. Unsubscribing needs no channel permission, so its range
    /// is empty.
    #[must_use]
    pub fn channels(&self, args: &[&[u8]]) -> Option<Channels> {
        let Handler::Session(command) = self.handler else { return None };
        let (args, are_patterns) = match command {
            SessionCommand::Publish | SessionCommand::Spublish => (1..2, false),
            SessionCommand::Subscribe | SessionCommand::Ssubscribe => (1..args.len(), false),
            SessionCommand::Psubscribe => (1..args.len(), true),
            SessionCommand::Unsubscribe | SessionCommand::Sunsubscribe | SessionCommand::Punsubscribe => (0..0, false),
            _ => return None,
        };
        Some(Channels { args, are_patterns })
    }

    /// Whether the command accesses a database's contents, rather than the connection or the process.
    #[must_use]
    pub fn accesses_data(&self) -> bool {
        let has_keys = self.keys != Keys::None && self.group != Group::PubSub;
        has_keys || [Flags::READONLY, Flags::WRITE, Flags::KEYSPACE].into_iter().any(|flag| self.flags.has(flag))
    }
}

/// The ACL categories of every Valkey 9.1 command, from its `COMMAND INFO`. Each line is `name|subcommand category…`.
const VALKEY: &str = include_str!("valkey_categories.txt");

/// Whether Valkey has a command, or a subcommand written as `function|load`, even if Ringmaster does not. `name` must
/// be in lower case.
#[must_use]
pub fn is_valkey_command(name: &str) -> bool {
    VALKEY.lines().any(|line| line.split_once(' ').is_some_and(|(known, _)| known == name))
}

/// Whether BITFIELD changes nothing.
fn is_read_only_bitfield(args: &[&[u8]]) -> bool {
    let mut rest = args.get(2..).unwrap_or_default();
    loop {
        rest = match rest {
            [] => return true,
            [word, _, _, rest @ ..] if word.eq_ignore_ascii_case(b"get") => rest,
            [word, _, rest @ ..] if word.eq_ignore_ascii_case(b"overflow") => rest,
            _ => return false,
        };
    }
}

/// Every command and subcommand in a category, with subcommands written as `config|get`. Returns `None` if the category
/// does not exist.
#[must_use]
pub fn commands_of_category(category: &str) -> Option<Vec<String>> {
    if !ACL_CATEGORIES.contains(&category) {
        return None;
    }
    let mut names = Vec::new();
    for spec in commands() {
        if spec.acl_categories().any(|of| of == category) {
            names.push(spec.name.to_owned());
        }
        for subcommand in spec.subcommands() {
            if spec.subcommand_categories(subcommand).any(|of| of == category) {
                names.push(format!("{}|{subcommand}", spec.name));
            }
        }
    }
    Some(names)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::table::lookup;

    #[test]
    fn acl_categories_match_valkey() {
        let mut seen = 0;
        for line in VALKEY.lines() {
            let (name, expected) = line.split_once(' ').unwrap();
            let expected: BTreeSet<&str> = expected.split(' ').collect();
            let (container, subcommand) = name.split_once('|').unwrap_or((name, ""));
            let Some(spec) = lookup(container.as_bytes()) else { continue };
            let categories: BTreeSet<&str> = if subcommand.is_empty() {
                spec.acl_categories().collect()
            } else if spec.subcommands().any(|known| known == subcommand) {
                spec.subcommand_categories(subcommand).collect()
            } else {
                continue;
            };
            assert_eq!(categories, expected, "{name}");
            assert!(categories.iter().all(|category| ACL_CATEGORIES.contains(category)));
            seen += 1;
        }
        assert!(seen > commands().len(), "{seen} commands and subcommands");
    }

    fn letter(KeyUse { reads, writes }: KeyUse) -> &'static str {
        match (reads, writes) {
            (true, true) => "RW",
            (true, false) => "R",
            (false, true) => "W",
            (false, false) => "-",
        }
    }

    #[test]
    fn each_key_is_read_or_written_as_expected() {
        let uses = |words: &str| {
            let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            let uses = lookup(args[0]).unwrap().key_uses(&args);
            uses.map(|(key, of)| format!("{}:{}", String::from_utf8_lossy(key), letter(of)))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(uses("get a"), "a:R");
        assert_eq!(uses("set a 1"), "a:W");
        assert_eq!(uses("set a 1 GET"), "a:RW");
        assert_eq!(uses("delifeq a 1"), "a:RW", "its reply tells whether a guess is right");
        assert_eq!(uses("strlen a"), "a:-");
        assert_eq!(uses("object encoding a"), "a:-");
        assert_eq!(uses("copy a b"), "a:R b:W");
        assert_eq!(uses("sort a by b* store c"), "a:R c:W");
        assert_eq!(uses("rename a b"), "a:RW b:W");
        assert_eq!(uses("zunionstore to 2 a b"), "to:W a:R b:R");
        assert_eq!(uses("bitop and to a b"), "to:W a:R b:R");
        assert_eq!(uses("bitfield a get u8 0 overflow wrap"), "a:R");
        assert_eq!(uses("bitfield a get u8 0 set u8 0 1"), "a:RW");
        assert_eq!(uses("eval x 2 a b"), "a:RW b:RW");
        assert_eq!(uses("eval_ro x 1 a"), "a:R");
        assert_eq!(uses("xreadgroup group g c streams a 0"), "a:R");
        assert_eq!(uses("ssubscribe a"), "", "a channel is no key");
        for (_, _, names) in KEY_USES {
            assert!(names.is_sorted(), "{names:?}");
        }
    }

    /// Compares with the `COMMAND` output of Valkey 9.1. SET, BITFIELD and SORT are skipped because their access
    /// depends on options. DELIFEQ is skipped because its reply reveals whether a guessed value is right, so it needs
    /// read permission here, as in later versions of Valkey.
    #[test]
    fn keys_are_used_as_in_valkey() {
        let mut seen = 0;
        let mut mismatches = Vec::new();
        for line in include_str!("valkey_key_uses.txt").lines() {
            let (name, expected) = line.split_once(' ').unwrap();
            let Some(spec) = lookup(name.as_bytes()) else { continue };
            if ["set", "bitfield", "sort", "delifeq"].contains(&name) {
                continue;
            }
            let (first, others) = spec.uses(&[]);
            let uses: Vec<&str> = std::iter::once(first)
                .chain(std::iter::repeat(others))
                .map(letter)
                .take(expected.split(' ').count())
                .collect();
            if uses.join(" ") != expected {
                mismatches.push(format!("{name} {} for {expected}", uses.join(" ")));
            }
            seen += 1;
        }
        assert_eq!(mismatches, [""; 0]);
        assert!(seen > 100, "{seen} commands");
    }
}
