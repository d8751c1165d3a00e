//! The command table: the single source for dispatch, arity and key checks, the replies of `COMMAND`, and the command
//! reference in the docs.
//!
//! It maps a command name to its [`CommandSpec`], the command's static metadata. A data command's spec holds its
//! handler function. A command that acts on a connection, the ring or the process holds a [`SessionCommand`], which the
//! server executes.

mod acl;
mod key_flags;
mod reply;
mod routing;
mod rows;
mod subcommands;

use std::fmt;
use std::ops::Range;
use std::sync::LazyLock;

use crate::commands::DataCommand;

pub use acl::{ACL_CATEGORIES, Channels, KeyUse, commands_of_category, is_valkey_command};
pub use reply::{
    write_command, write_command_count, write_command_docs, write_command_getkeys, write_command_getkeysandflags,
    write_command_info, write_command_list,
};
pub use routing::{Merge, Routing};
pub use subcommands::SubcommandError;

/// The metadata and handler of one command.
#[derive(Clone, Debug)]
pub struct CommandSpec {
    /// In lower case.
    pub name: &'static str,
    pub arity: Arity,
    pub flags: Flags,
    pub keys: Keys,
    /// The command family, which also gives an ACL category. [`CommandSpec::acl_categories`] adds the categories that
    /// follow from the flags.
    pub group: Group,
    pub since: &'static str,
    pub complexity: &'static str,
    pub summary: &'static str,
    pub handler: Handler,
}

/// The component that executes a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// Executed by [`Engine::execute`](crate::Engine::execute), on the lanes of the command's keys, or on all lanes if
    /// it has no keys.
    Data(DataCommand),
    /// Executed by the server, outside the engine.
    Session(SessionCommand),
}

/// The commands that are about a connection, the ring or the process rather than about data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SessionCommand {
    Acl,
    Asking,
    Auth,
    Bgsave,
    Client,
    Cluster,
    Clusterscan,
    Command,
    Commandlog,
    Config,
    Debug,
    Discard,
    Eval,
    EvalRo,
    Evalsha,
    EvalshaRo,
    Exec,
    Fcall,
    FcallRo,
    Flushtag,
    Function,
    Hello,
    Info,
    Lastsave,
    Latency,
    Module,
    Monitor,
    Multi,
    Ping,
    Psubscribe,
    Psync,
    Publish,
    Pubsub,
    Punsubscribe,
    Quit,
    Readonly,
    Readwrite,
    Replconf,
    Replicaof,
    Reset,
    Role,
    Save,
    Script,
    Select,
    Shutdown,
    Slaveof,
    Slowlog,
    Spublish,
    Ssubscribe,
    Subscribe,
    Sunsubscribe,
    Sync,
    Time,
    Unsubscribe,
    Unwatch,
    Wait,
    Watch,
}

/// How many arguments a command takes, its name included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arity {
    Exactly(usize),
    AtLeast(usize),
}

impl Arity {
    fn accepts(self, args: usize) -> bool {
        match self {
            Self::Exactly(count) => args == count,
            Self::AtLeast(count) => args >= count,
        }
    }
}

/// Where a command's keys are among its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    None,
    /// Every `step`th argument from `first` to `last`. A negative `last` counts from the end, so -1 is the last
    /// argument.
    Range {
        first: usize,
        last: isize,
        step: usize,
    },
    /// The argument at `count_at` is the number of keys, which follow it `step` apart. `extra_key` is the index of one
    /// more key (a destination), or 0 if there is none.
    Counted {
        count_at: usize,
        extra_key: usize,
        step: usize,
    },
    /// The first argument, and the argument after a STORE or STOREDIST option. The search for that option starts at
    /// index `from`.
    WithStore {
        from: usize,
    },
    /// The argument after the subcommand, if there is one. `OBJECT HELP` has none.
    Subcommand,
    /// The first half of the arguments after the keyword STREAMS, which follows the options. The second half are IDs.
    /// `COMMAND` reports `from` as the index at which clients should start searching for the keyword.
    Streams {
        from: usize,
    },
}

/// A command family. It determines the group in `COMMAND DOCS` and an ACL category.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Cluster,
    Connection,
    Generic,
    Geo,
    Hash,
    HyperLogLog,
    Bitmap,
    Bloom,
    Json,
    List,
    Memcached,
    PubSub,
    Scripting,
    Search,
    Server,
    Set,
    SortedSet,
    Stream,
    String,
    Transactions,
}

/// A set of properties of a command.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Flags(u32);

impl Flags {
    pub const NONE: Self = Self(0);
    /// May change data.
    pub const WRITE: Self = Self(1);
    /// Reads data and changes none.
    pub const READONLY: Self = Self(1 << 1);
    /// May increase memory usage, so it is refused when no memory is left.
    pub const DENYOOM: Self = Self(1 << 2);
    /// Constant or logarithmic time.
    pub const FAST: Self = Self(1 << 3);
    pub const ADMIN: Self = Self(1 << 4);
    pub const NOSCRIPT: Self = Self(1 << 5);
    /// May be used before AUTH.
    pub const NO_AUTH: Self = Self(1 << 6);
    /// Served while the member is loading or not in sync.
    pub const LOADING: Self = Self(1 << 7);
    pub const STALE: Self = Self(1 << 8);
    /// Not queued by MULTI.
    pub const NO_MULTI: Self = Self(1 << 9);
    /// ACL category `dangerous`.
    pub const DANGEROUS: Self = Self(1 << 10);
    /// ACL category `keyspace`.
    pub const KEYSPACE: Self = Self(1 << 11);

    /// May block the connection.
    pub const BLOCKING: Self = Self(1 << 12);
    /// Runs a script, which may write unless the command is also READONLY.
    pub const SCRIPT: Self = Self(1 << 14);
    /// A Pub/Sub command.
    pub const PUBSUB: Self = Self(1 << 13);
    /// A container of subcommands, such as CONFIG.
    pub const CONTAINER: Self = Self(1 << 15);
    /// May block the connection if the request has the WAIT option. The command is not reported as blocking to clients
    /// or to ACL rules.
    pub const WAIT_OPTION: Self = Self(1 << 16);

    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl fmt::Debug for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.names()).finish()
    }
}

impl Flags {
    const NAMES: [(Self, &'static str); 12] = [
        (Self::WRITE, "write"),
        (Self::READONLY, "readonly"),
        (Self::DENYOOM, "denyoom"),
        (Self::ADMIN, "admin"),
        (Self::PUBSUB, "pubsub"),
        (Self::NOSCRIPT, "noscript"),
        (Self::LOADING, "loading"),
        (Self::STALE, "stale"),
        (Self::FAST, "fast"),
        (Self::NO_AUTH, "no_auth"),
        (Self::BLOCKING, "blocking"),
        (Self::NO_MULTI, "no_multi"),
    ];

    /// The names that `COMMAND INFO` shows.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Self::NAMES.into_iter().filter(move |(flag, _)| self.has(*flag)).map(|(_, name)| name)
    }
}

impl Keys {
    /// The keys of most commands: the first argument alone.
    pub const FIRST: Self = Self::Range { first: 1, last: 1, step: 1 };
}

/// The reason why a request's keys cannot be determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeysError {
    #[error("ERR The command has no key arguments")]
    NoKeys,
    #[error("ERR Invalid arguments specified for command")]
    Arguments,
}

impl CommandSpec {
    /// Whether `args` is a valid number of arguments, including the command's name. If not, reply with
    /// [`wrong_arity`](Self::wrong_arity).
    #[must_use]
    pub fn accepts(&self, args: usize) -> bool {
        self.arity.accepts(args)
    }

    /// The error line for a request that has too few or too many arguments.
    #[must_use]
    pub fn wrong_arity(&self) -> String {
        format!("ERR wrong number of arguments for '{}' command", self.name)
    }

    /// The index of the timeout argument after WAIT, if the command supports that option and the request uses it.
    #[inline]
    #[must_use]
    pub fn wait_option(&self, args: &[&[u8]]) -> Option<usize> {
        if !self.flags.has(Flags::WAIT_OPTION) {
            return None;
        }
        // Each option after the key takes exactly one argument.
        (3..args.len()).step_by(2).find(|at| args.get(at - 1).is_some_and(|word| word.eq_ignore_ascii_case(b"WAIT")))
    }

    /// Whether a request may block its connection.
    #[inline]
    #[must_use]
    pub fn may_block(&self, args: &[&[u8]]) -> bool {
        self.flags.has(Flags::BLOCKING) || self.wait_option(args).is_some()
    }

    /// The keys of a request. Empty for a command without keys.
    pub fn keys_of<'a, 'b>(
        &self,
        args: &'b [&'a [u8]],
    ) -> Result<impl Iterator<Item = &'a [u8]> + use<'a, 'b>, KeysError> {
        let (extra_key, range, step) = self.key_positions(args)?;
        let extra_key = extra_key.and_then(|at| args.get(at));
        Ok(extra_key.into_iter().chain(args.get(range).unwrap_or_default().iter().step_by(step)).copied())
    }

    /// The first BY or GET pattern through which SORT reads keys that the request does not name. SORT builds those key
    /// names from the pattern and each element.
    #[must_use]
    pub fn key_pattern<'a>(&self, args: &[&'a [u8]]) -> Option<&'a [u8]> {
        let Keys::WithStore { from } = self.keys else { return None };
        let patterns = options_with_keys(args, from).filter(|(option, _)| *option == KeyOption::Pattern);
        patterns.filter_map(|(_, at)| args.get(at).copied()).find(|pattern| pattern.contains(&b'*'))
    }

    /// Returns the index of one separate key, if any, the index range of the other keys, and the step between them.
    fn key_positions(&self, args: &[&[u8]]) -> Result<(Option<usize>, Range<usize>, usize), KeysError> {
        match self.keys {
            Keys::None => Ok((None, 0..0, 1)),
            Keys::Range { first, last, step } => {
                let last = if last < 0 { args.len().checked_add_signed(last) } else { usize::try_from(last).ok() };
                match last {
                    Some(last) if first <= last && last < args.len() => Ok((None, first..last.saturating_add(1), step)),
                    _ => Err(KeysError::Arguments),
                }
            }
            Keys::Counted { count_at, extra_key, step } => {
                let count = args.get(count_at).and_then(|text| crate::resp::parse_int(text));
                let count = count.and_then(|count| usize::try_from(count).ok()).ok_or(KeysError::Arguments)?;
                let first = count_at.saturating_add(1);
                let end = count.checked_mul(step).and_then(|len| first.checked_add(len));
                let end = end.filter(|&end| end <= args.len()).ok_or(KeysError::Arguments)?;
                Ok(((extra_key > 0).then_some(extra_key), first..end, step))
            }
            Keys::WithStore { from } => {
                let destination = options_with_keys(args, from).filter(|(word, _)| word.is_destination()).last();
                Ok((Some(1), destination.map_or(0..0, |(_, at)| at..at.saturating_add(1)), 1))
            }
            Keys::Subcommand => Ok((None, 2..args.len().clamp(2, 3), 1)),
            Keys::Streams { .. } => stream_keys(args).map(|range| (None, range, 1)).ok_or(KeysError::Arguments),
        }
    }
}

/// An option of SORT or GEORADIUS whose argument refers to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyOption {
    Store,
    /// BY or GET, whose argument is a key pattern.
    Pattern,
}

impl KeyOption {
    fn is_destination(self) -> bool {
        self == Self::Store
    }
}

/// Yields each option that refers to keys, with the index of its argument.
fn options_with_keys(args: &[&[u8]], from: usize) -> impl Iterator<Item = (KeyOption, usize)> {
    let mut at = from;
    std::iter::from_fn(move || {
        loop {
            let word = args.get(at)?;
            let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
            at = at.saturating_add(1);
            let option = match () {
                () if is(b"LIMIT") => {
                    at = at.saturating_add(2);
                    continue;
                }
                () if is(b"STORE") || is(b"STOREDIST") => KeyOption::Store,
                () if is(b"BY") || is(b"GET") => KeyOption::Pattern,
                () => continue,
            };
            let found = at;
            at = at.saturating_add(1);
            return (found < args.len()).then_some((option, found));
        }
    })
}

/// The index range of the keys of XREAD or XREADGROUP. Options are skipped one by one, because a group or consumer may
/// have the same name as a keyword.
fn stream_keys(args: &[&[u8]]) -> Option<Range<usize>> {
    const OPTIONS: [(&[u8], usize); 5] = [(b"COUNT", 2), (b"CLAIM", 2), (b"BLOCK", 2), (b"GROUP", 3), (b"NOACK", 1)];
    let mut at = 1;
    while !args.get(at)?.eq_ignore_ascii_case(b"STREAMS") {
        let option = args.get(at)?;
        at += OPTIONS.iter().find(|(name, _)| option.eq_ignore_ascii_case(name))?.1;
    }
    let first = at + 1;
    let count = args.len().checked_sub(first).filter(|count| *count > 0 && count.is_multiple_of(2))? / 2;
    Some(first..first.checked_add(count)?)
}

impl Group {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Connection => "connection",
            Self::Generic => "generic",
            Self::Geo => "geo",
            Self::Hash => "hash",
            Self::HyperLogLog => "hyperloglog",
            Self::Bitmap => "bitmap",
            Self::Bloom => "bloom",
            Self::Json => "json",
            Self::List => "list",
            Self::Memcached => "memcached",
            Self::PubSub => "pubsub",
            Self::Scripting => "scripting",
            Self::Search => "search",
            Self::Server => "server",
            Self::Set => "set",
            Self::SortedSet => "sorted-set",
            Self::Stream => "stream",
            Self::String => "string",
            Self::Transactions => "transactions",
        }
    }

    fn acl_category(self) -> Option<&'static str> {
        match self {
            Self::Generic => Some("keyspace"),
            Self::Memcached => Some("string"),
            Self::SortedSet => Some("sortedset"),
            Self::Transactions => Some("transaction"),
            Self::Cluster | Self::Server => None,
            Self::Bitmap
            | Self::Bloom
            | Self::Connection
            | Self::Geo
            | Self::Hash
            | Self::HyperLogLog
            | Self::Json
            | Self::List
            | Self::PubSub
            | Self::Scripting
            | Self::Search
            | Self::Set
            | Self::Stream
            | Self::String => Some(self.name()),
        }
    }
}

/// All commands, sorted by name.
pub fn commands() -> impl ExactSizeIterator<Item = &'static CommandSpec> {
    rows::ROWS.iter()
}

/// Finds a command by name, ignoring case.
#[must_use]
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    let word = name_word(name);
    let mut at = name_hash(word);
    loop {
        let (own_word, spec) = INDEX.get(at & (INDEX_SIZE - 1)).copied().flatten()?;
        let own = spec.name.as_bytes();
        if own_word == word && own.len() == name.len() && (name.len() <= 8 || own.eq_ignore_ascii_case(name)) {
            return Some(spec);
        }
        at = at.wrapping_add(1);
    }
}

/// The size of the hash index of names. It is a power of two and several times the number of commands, so most lookups
/// need one probe.
const INDEX_SIZE: usize = 2048;

static INDEX: LazyLock<[Option<(u64, &CommandSpec)>; INDEX_SIZE]> = LazyLock::new(|| {
    let mut index = [None; INDEX_SIZE];
    for spec in rows::ROWS.iter() {
        let word = name_word(spec.name.as_bytes());
        let mut at = name_hash(word);
        while let Some(Some(_)) = index.get(at & (INDEX_SIZE - 1)) {
            at = at.wrapping_add(1);
        }
        if let Some(cell) = index.get_mut(at & (INDEX_SIZE - 1)) {
            *cell = Some((word, spec));
        }
    }
    index
});

/// The last eight bytes of a name, in lower case.
fn name_word(name: &[u8]) -> u64 {
    let last = name.last_chunk::<8>().map_or(name, |last| last);
    last.iter().fold(0, |word, byte| word << 8 | u64::from(byte.to_ascii_lowercase()))
}

/// A Fibonacci hash. The index holds only a small, fixed set of names, so clients cannot cause collisions in it.
fn name_hash(word: u64) -> usize {
    (word.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_found_under_any_case() {
        for spec in commands() {
            assert_eq!(lookup(spec.name.as_bytes()).map(|s| s.name), Some(spec.name));
            assert_eq!(lookup(spec.name.to_ascii_uppercase().as_bytes()).map(|s| s.name), Some(spec.name));
        }
        assert!(lookup(b"nosuch").is_none());
        assert!(lookup(b"").is_none());
    }

    #[test]
    fn the_table_is_sorted_and_consistent() {
        let names: Vec<_> = commands().map(|spec| spec.name).collect();
        assert!(names.is_sorted_by(|a, b| a < b), "sorted, no name twice");
        assert!(names.len() * 4 <= INDEX_SIZE, "the index is to stay sparse");
        for spec in commands() {
            let write = spec.flags.has(Flags::WRITE);
            let read = spec.flags.has(Flags::READONLY);
            assert!(!(write && read), "{} cannot be both", spec.name);
            assert!(!spec.flags.has(Flags::DENYOOM) || write, "{}: only writes need memory", spec.name);
            if matches!(spec.handler, Handler::Data(_)) && spec.keys != Keys::None {
                assert!(write || read, "{} touches keys", spec.name);
            }
        }
    }

    #[test]
    fn keys_are_found_where_the_table_says() {
        let keys = |args: &[&'static str]| {
            let args: Vec<&[u8]> = args.iter().map(|a| a.as_bytes()).collect();
            let spec = lookup(args[0]).unwrap();
            spec.keys_of(&args).map(|k| k.map(|k| String::from_utf8(k.to_vec()).unwrap()).collect::<Vec<_>>())
        };
        assert_eq!(keys(&["get", "a"]).unwrap(), ["a"]);
        assert_eq!(keys(&["mset", "a", "1", "b", "2"]).unwrap(), ["a", "b"]);
        assert_eq!(keys(&["del", "a", "b", "c"]).unwrap(), ["a", "b", "c"]);
        assert_eq!(keys(&["rename", "a", "b"]).unwrap(), ["a", "b"]);
        assert!(keys(&["dbsize"]).unwrap().is_empty());
        assert_eq!(keys(&["get"]), Err(KeysError::Arguments));
        assert_eq!(keys(&["zunionstore", "to", "2", "a", "b", "WEIGHTS", "1", "2"]).unwrap(), ["to", "a", "b"]);
        assert_eq!(keys(&["msetex", "2", "a", "1", "b", "2", "EX", "5"]).unwrap(), ["a", "b"]);
        assert_eq!(keys(&["msetex", "2", "a", "1", "b"]), Err(KeysError::Arguments));
        assert_eq!(keys(&["sort", "a", "BY", "store", "limit", "0", "store", "STORE", "b"]).unwrap(), ["a", "b"]);
        assert_eq!(keys(&["georadius", "a", "1", "2", "3", "m", "STORE", "b", "storedist", "c"]).unwrap(), ["a", "c"]);
        assert_eq!(keys(&["object", "encoding", "a"]).unwrap(), ["a"]);
        assert!(keys(&["object", "help"]).unwrap().is_empty());
        assert_eq!(keys(&["xread", "count", "2", "streams", "a", "b", "0", "0"]).unwrap(), ["a", "b"]);
        for options in [&["group", "streams", "c"][..], &["count", "1", "group", "streams", "STREAMS", "noack"]] {
            let request = [&["xreadgroup"], options, &["STREAMS", "a", ">"]].concat();
            assert_eq!(keys(&request).unwrap(), ["a"], "{request:?}");
        }
    }
}
