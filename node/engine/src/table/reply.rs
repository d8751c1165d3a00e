//! Builds the replies of `COMMAND` and its subcommands from the command table.

use super::key_flags::key_flags;
use super::{Arity, CommandSpec, Flags, Keys, KeysError, commands, lookup};
use crate::resp::ReplyBuf;

/// `COMMAND`: the details of every command.
pub fn write_command(reply: &mut ReplyBuf) {
    reply.array(commands().len());
    commands().for_each(|spec| write_details(&Details::of(spec), reply));
}

pub fn write_command_count(reply: &mut ReplyBuf) {
    reply.count(commands().len());
}

/// `COMMAND LIST`: the commands and subcommands that `filter` accepts, given the name and the ACL categories.
pub fn write_command_list(filter: impl Fn(&str, &[&str]) -> bool, reply: &mut ReplyBuf) {
    let all = commands().flat_map(|spec| std::iter::once(Details::of(spec)).chain(subcommands_of(spec)));
    let listed: Vec<Details> = all.filter(|details| filter(&details.name, &details.categories)).collect();
    reply.array(listed.len());
    listed.iter().for_each(|details| reply.bulk(details.name.as_bytes()));
}

/// `COMMAND INFO name…`: null for each unknown name; all commands if no name is given.
pub fn write_command_info(names: &[&[u8]], reply: &mut ReplyBuf) {
    if names.is_empty() {
        return write_command(reply);
    }
    reply.array(names.len());
    for name in names {
        match Details::find(name) {
            Some(details) => write_details(&details, reply),
            None => reply.null_array(),
        }
    }
}

/// `COMMAND DOCS name…`: unknown names are left out; all commands if no name is given.
pub fn write_command_docs(names: &[&[u8]], reply: &mut ReplyBuf) {
    let requested: Vec<Details> = match names {
        [] => commands().map(Details::of).collect(),
        _ => names.iter().filter_map(|name| Details::find(name)).collect(),
    };
    reply.map(requested.len());
    for Details { name, spec, .. } in requested {
        reply.bulk(name.as_bytes());
        let fields = [
            ("summary", spec.summary),
            ("since", spec.since),
            ("group", spec.group.name()),
            ("complexity", spec.complexity),
        ];
        reply.map(fields.len());
        for (name, text) in fields {
            reply.bulk(name.as_bytes());
            reply.bulk(text.as_bytes());
        }
    }
}

/// `COMMAND GETKEYS name arg…`. `request` is the arguments after `GETKEYS`.
pub fn write_command_getkeys(request: &[&[u8]], reply: &mut ReplyBuf) {
    match find_keys(request) {
        Ok((_, keys)) => {
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.bulk(key));
        }
        Err(error) => reply.error(&error),
    }
}

/// `COMMAND GETKEYSANDFLAGS name arg…`. `request` is the arguments after `GETKEYSANDFLAGS`.
pub fn write_command_getkeysandflags(request: &[&[u8]], reply: &mut ReplyBuf) {
    let (spec, keys) = match find_keys(request) {
        Ok(found) => found,
        Err(error) => return reply.error(&error),
    };
    let uses: Vec<_> = spec.key_uses(request).collect();
    if uses.len() < keys.len() {
        // A shard channel or a cursor determines the slot, but is not a key.
        return reply.error(&KeysError::NoKeys.to_string());
    }
    reply.array(uses.len());
    for (key, used) in uses {
        reply.array(2);
        reply.bulk(key);
        let flags = key_flags(spec, request, used);
        reply.set(flags.len());
        flags.iter().for_each(|flag| reply.simple(flag));
    }
}

/// Returns a request's command and keys, or the error reply if they cannot be determined.
fn find_keys<'a>(request: &[&'a [u8]]) -> Result<(&'static CommandSpec, Vec<&'a [u8]>), String> {
    let spec = request.first().and_then(|name| lookup(name)).ok_or("ERR Invalid command specified")?;
    if spec.keys == Keys::None {
        return Err(KeysError::NoKeys.to_string());
    }
    if !spec.accepts(request.len()) {
        return Err("ERR Invalid number of arguments specified for command".to_owned());
    }
    let runs_a_script = spec.flags.has(Flags::SCRIPT);
    match spec.keys_of(request).map(Iterator::collect::<Vec<_>>) {
        // A script may have no keys, and the script command reports an invalid key count itself.
        Err(_) if runs_a_script => Ok((spec, Vec::new())),
        Err(error) => Err(error.to_string()),
        Ok(keys) if keys.is_empty() && !runs_a_script && matches!(spec.keys, Keys::Counted { .. }) => {
            Err(KeysError::Arguments.to_string())
        }
        Ok(keys) => Ok((spec, keys)),
    }
}

/// The details that `COMMAND` reports for a command or a subcommand.
struct Details {
    /// `get` or `config|get`.
    name: String,
    /// For a subcommand, this is the container's spec with the subcommand's arity, flags and keys.
    spec: CommandSpec,
    categories: Vec<&'static str>,
}

impl Details {
    fn of(spec: &CommandSpec) -> Self {
        Self { name: spec.name.to_owned(), spec: spec.clone(), categories: spec.acl_categories().collect() }
    }

    fn of_subcommand(container: &CommandSpec, name: &str) -> Option<Self> {
        let categories: Vec<&str> = container.subcommand_categories(name).collect();
        let inherited = [Flags::DENYOOM, Flags::NOSCRIPT, Flags::PUBSUB, Flags::LOADING, Flags::STALE];
        let inherited = inherited.map(|flag| (flag, container.flags.has(flag)));
        let own = [(Flags::WRITE, "write"), (Flags::READONLY, "read"), (Flags::ADMIN, "admin")];
        let own = own.map(|(flag, category)| (flag, categories.contains(&category)));
        let flags = inherited
            .into_iter()
            .chain(own)
            .filter(|(_, holds)| *holds)
            .map(|(flag, _)| flag)
            .fold(Flags::NONE, Flags::and);
        let keys = if flags.has(Flags::WRITE) || flags.has(Flags::READONLY) { container.keys } else { Keys::None };
        let spec = CommandSpec { arity: container.subcommand_arity(name)?, flags, keys, ..container.clone() };
        Some(Self { name: format!("{}|{name}", container.name), spec, categories })
    }

    fn find(name: &[u8]) -> Option<Self> {
        let spec = lookup(name.split(|byte| *byte == b'|').next()?)?;
        if name.len() == spec.name.len() {
            return Some(Self::of(spec));
        }
        subcommands_of(spec).into_iter().find(|details| details.name.as_bytes().eq_ignore_ascii_case(name))
    }
}

/// The subcommands that `COMMAND` lists. Three are hidden: `CLIENT FORWARDED` and `OBJECT EXTENSION` are internal, and
/// libraries send `CLIENT MAINT_NOTIFICATIONS` without checking for it.
fn subcommands_of(spec: &CommandSpec) -> Vec<Details> {
    let names = spec.subcommands().filter(|name| {
        spec.flags.has(Flags::CONTAINER) && !["extension", "forwarded", "maint_notifications"].contains(name)
    });
    names.filter_map(|name| Details::of_subcommand(spec, name)).collect()
}

/// One command as `COMMAND` describes it: name, arity, flags, key positions, ACL categories, tips, key specifications,
/// subcommands.
fn write_details(Details { name, spec, categories }: &Details, reply: &mut ReplyBuf) {
    reply.array(10);
    reply.bulk(name.as_bytes());
    let arity = match spec.arity {
        Arity::Exactly(count) => i64::try_from(count).unwrap_or(i64::MAX),
        Arity::AtLeast(count) => -i64::try_from(count).unwrap_or(i64::MAX),
    };
    reply.integer(arity);
    let movable = matches!(spec.keys, Keys::Counted { .. } | Keys::Streams { .. } | Keys::WithStore { .. });
    let flags: Vec<&str> = spec.flags.names().chain(movable.then_some("movablekeys")).collect();
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.simple(flag));
    let (first, last, step) = match spec.keys {
        Keys::None | Keys::Counted { extra_key: 0, .. } | Keys::Streams { .. } => (0, 0, 0),
        Keys::Subcommand => (2, 2, 1),
        Keys::Counted { extra_key, .. } => (extra_key, 1, 1),
        Keys::WithStore { .. } => (1, 1, 1),
        Keys::Range { first, last, step } => (first, last, step),
    };
    reply.count(first);
    reply.integer(i64::try_from(last).unwrap_or(-1));
    reply.count(step);
    reply.set(categories.len());
    categories.iter().for_each(|category| reply.simple(&format!("@{category}")));
    reply.array(0);
    write_key_specifications(spec, reply);
    let subcommands = subcommands_of(spec);
    reply.array(subcommands.len());
    subcommands.iter().for_each(|details| write_details(details, reply));
}

fn write_key_specifications(spec: &CommandSpec, reply: &mut ReplyBuf) {
    let access = if spec.flags.has(Flags::WRITE) { "RW" } else { "RO" };
    // Writes a key specification up to its `find_keys` value: the flags, and how to find the first key.
    let search = |kind: &str, parameters: &[(&str, Parameter<'_>)], reply: &mut ReplyBuf| {
        reply.map(3);
        reply.bulk(b"flags");
        reply.set(1);
        reply.simple(access);
        reply.bulk(b"begin_search");
        write_search(kind, parameters, reply);
        reply.bulk(b"find_keys");
    };
    let begin = |index: usize, reply: &mut ReplyBuf| {
        let index = i64::try_from(index).unwrap_or(i64::MAX);
        search("index", &[("index", Parameter::Number(index))], reply);
    };
    let range = |last: isize, step: usize, limit: i64, reply: &mut ReplyBuf| {
        let number = |value: isize| Parameter::Number(i64::try_from(value).unwrap_or(-1));
        let step = isize::try_from(step).unwrap_or(isize::MAX);
        let limit = Parameter::Number(limit);
        write_search("range", &[("lastkey", number(last)), ("keystep", number(step)), ("limit", limit)], reply);
    };
    match spec.keys {
        Keys::None => reply.array(0),
        Keys::Range { first, last, step } => {
            reply.array(1);
            begin(first, reply);
            // In the protocol, `lastkey` is relative to the first key, unless it is negative.
            let from_first = isize::try_from(first).unwrap_or(0);
            range(if last < 0 { last } else { last - from_first }, step, 0, reply);
        }
        Keys::Subcommand => {
            reply.array(1);
            begin(2, reply);
            range(0, 1, 0, reply);
        }
        Keys::Streams { from } => {
            reply.array(1);
            let keyword = ("keyword", Parameter::Word(b"STREAMS"));
            let from = Parameter::Number(i64::try_from(from).unwrap_or(i64::MAX));
            search("keyword", &[keyword, ("startfrom", from)], reply);
            // A limit of 2 means that the keys are the first half of the remaining arguments.
            range(-1, 1, 2, reply);
        }
        Keys::WithStore { from } => {
            reply.array(2);
            begin(1, reply);
            range(0, 1, 0, reply);
            let from = Parameter::Number(i64::try_from(from).unwrap_or(i64::MAX));
            search("keyword", &[("keyword", Parameter::Word(b"STORE")), ("startfrom", from)], reply);
            range(0, 1, 0, reply);
        }
        Keys::Counted { count_at, extra_key, step } => {
            reply.array(if extra_key > 0 { 2 } else { 1 });
            if extra_key > 0 {
                begin(extra_key, reply);
                range(0, 1, 0, reply);
            }
            begin(count_at, reply);
            let step = i64::try_from(step).unwrap_or(i64::MAX);
            let numbers = [("keynumidx", 0), ("firstkey", 1), ("keystep", step)];
            write_search("keynum", &numbers.map(|(name, value)| (name, Parameter::Number(value))), reply);
        }
    }
}

/// A parameter of a key specification's `begin_search` or `find_keys`.
#[derive(Clone, Copy)]
enum Parameter<'a> {
    Number(i64),
    Word(&'a [u8]),
}

fn write_search(kind: &str, parameters: &[(&str, Parameter<'_>)], reply: &mut ReplyBuf) {
    reply.map(2);
    reply.bulk(b"type");
    reply.bulk(kind.as_bytes());
    reply.bulk(b"spec");
    reply.map(parameters.len());
    for (name, value) in parameters {
        reply.bulk(name.as_bytes());
        match value {
            Parameter::Number(number) => reply.integer(*number),
            Parameter::Word(word) => reply.bulk(word),
        }
    }
}
