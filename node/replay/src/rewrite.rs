//! Translates a replicated command into actions for our shards. Most commands pass unchanged; some are dropped, split
//! or rejected.

use ringmaster_engine::{CommandSpec, Group, LibraryChange, lookup, matches_glob, parse_int, read_libraries};
use ringmaster_ring::{DATABASES, Database, Slot, SlotRange};

use crate::{COMMAND_FAILED, NEEDS_ONE_SERVER, ReplayError, compile};

const LIBRARIES_BYTES_MAX: usize = 64 << 20;
const EXCERPT_BYTES: usize = 100;
const NAME_PREFIX_BYTES: usize = 5;

pub struct Rewriter {
    /// Glob patterns of keys that are left out.
    pub skip_keys: Vec<String>,
    pub cluster_mode: bool,
}

pub(super) enum Action<'a> {
    /// `name` is the name of the source's command, and `slot` is the slot of its first key.
    Command {
        name: &'static str,
        db: Database,
        slot: Option<Slot>,
        args: Vec<&'a [u8]>,
    },
    Flush(Option<Database>, Vec<SlotRange>),
    Libraries(LibraryChange),
}

impl Rewriter {
    pub(super) fn rewrite<'a>(&self, db: u64, args: &[&'a [u8]]) -> Result<Vec<Action<'a>>, ReplayError> {
        let Some((name, rest)) = args.split_first() else { return Ok(Vec::new()) };
        let db = u8::try_from(db).ok().filter(|db| *db < DATABASES).map(Database::from_byte);
        let action = match (&name.to_ascii_lowercase()[..], rest) {
            (b"flushall", _) => Some(Action::Flush(None, vec![SlotRange::ALL])),
            (b"flushdb", _) => db.map(|db| Action::Flush(Some(db), vec![SlotRange::ALL])),
            (b"trimslots", [_, _, ends @ ..]) | (b"sflush", ends) => Some(Action::Flush(None, parse_ranges(ends))),
            (b"cluster", [subcommand, slot, ..]) if is_keyword(subcommand, "flushslot") => {
                Some(Action::Flush(None, parse_ranges(&[slot, slot])))
            }
            (b"function", _) => Some(Action::Libraries(library_change(rest).map_err(|why| failed(args, &why))?)),
            (b"swapdb", _) if self.cluster_mode => return Err(needs_one_server(args, "needs all slots")),
            // PFCOUNT is replicated only because it updates its cached count.
            (b"ping" | b"replconf" | b"publish" | b"spublish" | b"script" | b"cluster" | b"pfcount", _) => None,
            // Module commands contain a dot. A module's values differ from ours, even if Ringmaster has the same
            // commands. Only JSON documents are the same.
            (name, _) => match lookup(name).filter(|spec| !name.contains(&b'.') || spec.group == Group::Json) {
                Some(spec) => return self.data_command(spec, db, args),
                None if rest.first().is_some_and(|key| self.skips(key)) => None,
                None if name.contains(&b'.') => {
                    return Err(failed(args, "Ringmaster cannot replay a module's command"));
                }
                None => return Err(unknown(args)),
            },
        };
        Ok(action.into_iter().collect())
    }

    fn data_command<'a>(
        &self,
        spec: &CommandSpec,
        db: Option<Database>,
        args: &[&'a [u8]],
    ) -> Result<Vec<Action<'a>>, ReplayError> {
        let keys: Vec<&[u8]> = spec.keys_of(args).map_err(|_| failed(args, "its keys cannot be found"))?.collect();
        let skipped = keys.iter().filter(|key| self.skips(key)).count();
        let written = destination_index(spec.name).and_then(|index| keys.get(index));
        if skipped > 0 && (skipped == keys.len() || written.is_some_and(|key| self.skips(key))) {
            return Ok(Vec::new());
        }
        let db = db.ok_or_else(|| failed(args, "its database is above 15"))?;
        let command = |slot, args| Action::Command { name: spec.name, db, slot, args };
        let slot = keys.first().map(|key| Slot::of_key(key));
        let spans_slots = self.cluster_mode && keys.iter().skip(1).any(|key| Some(Slot::of_key(key)) != slot);
        if skipped == 0 && !spans_slots {
            return Ok(vec![command(slot, with_fields_last(spec.name, without_trim_limit(spec.name, args)))]);
        }
        let Some(parts) = split(spec.name, args, keys.len()) else {
            return match (spec.name, &keys[..]) {
                _ if spans_slots => Err(needs_one_server(args, "has keys in several slots")),
                ("rename" | "renamenx", [from, to]) if self.skips(to) => Ok(vec![command(slot, vec![b"DEL", from])]),
                _ => Err(failed(args, "skipKeys covers only some of its keys")),
            };
        };
        let kept = keys.iter().zip(parts).filter(|(key, _)| !self.skips(key));
        Ok(kept.map(|(key, args)| command(Some(Slot::of_key(key)), args)).collect())
    }

    fn skips(&self, key: &[u8]) -> bool {
        self.skip_keys.iter().any(|pattern| matches_glob(pattern.as_bytes(), key))
    }
}

/// For a command that stores a result in one key and only reads the others, returns the index of that destination key.
pub(super) fn destination_index(name: &str) -> Option<usize> {
    match name {
        "copy" | "sort" | "georadius" | "georadiusbymember" => Some(1),
        "bitop" | "pfmerge" => Some(0),
        "restore" => None,
        _ => name.ends_with("store").then_some(0),
    }
}

/// Splits a command into one per key, if its keys are independent. NX and XX are dropped: the command would not have
/// been replicated unless the condition was met.
fn split<'a>(name: &str, args: &[&'a [u8]], keys: usize) -> Option<Vec<Vec<&'a [u8]>>> {
    let (part, width, rest): (&[u8], _, _) = match name {
        "del" | "unlink" => (b"UNLINK", 1, args.get(1..)?),
        "mset" | "msetnx" => (b"SET", 2, args.get(1..)?),
        "json.mset" => (b"JSON.SET", 3, args.get(1..)?),
        "msetex" => (b"SET", 2, args.get(2..)?),
        _ => return None,
    };
    let (groups, options) = rest.split_at_checked(keys * width)?;
    let options: Vec<_> =
        options.iter().copied().filter(|word| !is_keyword(word, "nx") && !is_keyword(word, "xx")).collect();
    Some(groups.chunks(width).map(|group| [&[part], group, &options].concat()).collect())
}

/// Removes the LIMIT from XADD and XTRIM. Servers replicate `MAXLEN ~ 5 LIMIT 10` with `=` and the resulting length,
/// and their replicas ignore the limit.
fn without_trim_limit<'a>(name: &str, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let mut args = args.to_vec();
    let mut at = 2;
    while matches!(name, "xadd" | "xtrim")
        && let Some([word, next, ..]) = args.get(at..)
    {
        match &word.to_ascii_lowercase()[..] {
            b"limit" => drop(args.drain(at..at + 2)),
            b"maxlen" | b"minid" => at += if *next == b"=" { 3 } else { 2 },
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => at += 1,
            _ => break,
        }
    }
    args
}

/// Moves FIELDS to the end. Redis 8.8 accepts the options of a hash command after its fields, and may replicate them
/// there.
fn with_fields_last<'a>(name: &str, mut args: Vec<&'a [u8]>) -> Vec<&'a [u8]> {
    let width = match name {
        "hsetex" => 2,
        "hgetex" | "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => 1,
        _ => return args,
    };
    let start = args.iter().skip(2).position(|word| is_keyword(word, "fields")).map(|at| at + 2);
    if let Some(rest @ [_, _, ..]) = start.and_then(|start| args.get_mut(start..)) {
        let count = rest.get(1).and_then(|count| usize::try_from(parse_int(count)?).ok()).unwrap_or(usize::MAX);
        rest.rotate_left(count.saturating_mul(width).saturating_add(2).min(rest.len()));
    }
    args
}

fn library_change(args: &[&[u8]]) -> Result<LibraryChange, String> {
    let (codes, flush) = match args {
        [subcommand, ..] if is_keyword(subcommand, "flush") => return Ok(LibraryChange::Flush),
        [subcommand, name] if is_keyword(subcommand, "delete") => {
            return Ok(LibraryChange::Delete { name: String::from_utf8_lossy(name).into() });
        }
        [subcommand, .., code] if is_keyword(subcommand, "load") => (vec![code.to_vec()], false),
        [subcommand, payload, policy @ ..] if is_keyword(subcommand, "restore") => {
            (read_libraries(payload, LIBRARIES_BYTES_MAX)?, policy.iter().any(|word| is_keyword(word, "flush")))
        }
        _ => return Err("Ringmaster does not have this subcommand".to_owned()),
    };
    let libraries = codes.iter().map(|code| compile(code).map_err(|error| error.message));
    Ok(LibraryChange::Put { libraries: libraries.collect::<Result<_, _>>()?, flush, replace: true })
}

/// Reads pairs of first and last slots, up to the first option.
fn parse_ranges(ends: &[&[u8]]) -> Vec<SlotRange> {
    let slot = |word| u16::try_from(parse_int(word)?).ok();
    ends.as_chunks().0.iter().map_while(|[first, last]| SlotRange::new(slot(first)?, slot(last)?)).collect()
}

fn is_keyword(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

fn failed(args: &[&[u8]], why: &str) -> ReplayError {
    ReplayError::new(COMMAND_FAILED, format!("{} failed: {why}", excerpt(args)))
}

/// The error for an unknown command. The name of a renamed command is a secret, so only its prefix is shown.
fn unknown(args: &[&[u8]]) -> ReplayError {
    let name = args.first().copied().unwrap_or_default();
    let short = name.get(..NAME_PREFIX_BYTES).filter(|start| *start != name).map(|start| [start, b"..."].concat());
    let args: Vec<&[u8]> = [short.as_deref().unwrap_or(name)].into_iter().chain(args.get(1).copied()).collect();
    failed(&args, "Ringmaster lacks this command, or the source has renamed it")
}

fn needs_one_server(args: &[&[u8]], why: &str) -> ReplayError {
    ReplayError::new(
        NEEDS_ONE_SERVER,
        format!("{} {why}, which only a cluster with clusterMode: false allows", excerpt(args)),
    )
}

/// Formats a command's name and first argument for a message, without any values.
fn excerpt(args: &[&[u8]]) -> String {
    let words = args.iter().take(2).map(|word| word.get(..EXCERPT_BYTES).unwrap_or(word).escape_ascii().to_string());
    words.collect::<Vec<_>>().join(" ")
}
