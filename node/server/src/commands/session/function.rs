//! The FUNCTION command, which manages function libraries. FCALL is implemented in `script`.

use std::rc::Rc;

use ringmaster_engine::{
    Function, Library, LibraryChange, QueuedScript, ReplyBuf, SubcommandError, dump_libraries, matches_glob_any_case,
    read_libraries,
};
use ringmaster_script::{Interpreter, LoadHost, Script, run_library};

use super::{Call, RequestOutcome, script};
use crate::state::scripts::Owner;
use crate::state::thread::Thread;

/// Looks up a library function by name, and loads it in this interpreter.
pub(super) fn find(thread: &Thread, interpreter: &Interpreter, name: &[u8]) -> Result<Rc<Script>, String> {
    const NOT_FOUND: &str = "ERR Function not found";
    let name = str::from_utf8(name).map_err(|_| NOT_FOUND)?;
    let library = thread.shared.engine.libraries.defining(name).ok_or(NOT_FOUND)?;
    Ok(interpreter.function((library.load, &library.code), name, &mut LoadHost::default())?.ok_or(NOT_FOUND)?)
}

/// `FUNCTION LOAD|DELETE|FLUSH|LIST|DUMP|RESTORE|STATS|KILL`.
pub(super) fn function(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let Some((change, answer)) = answer_or_change(call.thread, call.args, reply) else {
        return RequestOutcome::Replied;
    };
    let engine = &call.thread.shared.engine;
    script::apply_change(call, reply, |ctx, reply| {
        let mark = reply.len();
        let executed = engine.change_libraries(&change, ctx, reply);
        answer.write(mark, reply);
        executed.into()
    })
}

/// FUNCTION inside a transaction.
pub(super) fn run_queued(thread: &Thread, args: &[&[u8]], script: QueuedScript<'_, '_>, reply: &mut ReplyBuf) {
    if let Some((change, answer)) = answer_or_change(thread, args, reply) {
        let mark = reply.len();
        script.change_libraries(&change, reply);
        answer.write(mark, reply);
    }
}

/// The reply to a successful change of the libraries.
enum ChangeReply {
    Done,
    Name(String),
}

impl ChangeReply {
    /// Writes the reply, unless an error has already been written after `mark`.
    fn write(&self, mark: usize, reply: &mut ReplyBuf) {
        match self {
            _ if reply.len() > mark => {}
            Self::Done => reply.ok(),
            Self::Name(name) => reply.bulk(name.as_bytes()),
        }
    }
}

/// Answers a subcommand that changes no library. For the others, returns the change and its reply.
fn answer_or_change(thread: &Thread, args: &[&[u8]], reply: &mut ReplyBuf) -> Option<(LibraryChange, ChangeReply)> {
    let [_, subcommand, rest @ ..] = args else { return None };
    let engine = &thread.shared.engine;
    let changed = match (subcommand.to_ascii_uppercase().as_slice(), rest) {
        (b"LOAD", [options @ .., code]) => load(thread, options, code),
        (b"DELETE", [name]) => {
            let name = String::from_utf8_lossy(name).into_owned();
            Ok((LibraryChange::Delete { name }, ChangeReply::Done))
        }
        (b"FLUSH", []) => Ok((LibraryChange::Flush, ChangeReply::Done)),
        (b"FLUSH", [mode]) if mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async") => {
            Ok((LibraryChange::Flush, ChangeReply::Done))
        }
        (b"FLUSH", [_]) => Err("ERR FUNCTION FLUSH only supports SYNC|ASYNC option".into()),
        (b"FLUSH", _) => Err(SubcommandError::arguments(args).to_string()),
        (b"RESTORE", [payload, policy @ ..]) => restore(thread, payload, policy),
        (b"LIST", options) => match list(thread, options, reply) {
            Ok(()) => return None,
            Err(error) => Err(error),
        },
        (b"DUMP", _) => {
            let libraries = engine.libraries.all();
            reply.bulk(&dump_libraries(libraries.iter().map(|library| &*library.code)));
            return None;
        }
        (b"STATS", _) => {
            write_stats(thread, reply);
            return None;
        }
        (b"KILL", _) => {
            script::kill(thread, reply);
            return None;
        }
        _ => {
            let subcommands = [
                "DELETE <library>",
                "DUMP",
                "FLUSH [ASYNC|SYNC]",
                "KILL",
                "LIST [LIBRARYNAME <pattern>] [WITHCODE]",
                "LOAD [REPLACE] <code>",
                "RESTORE <payload> [FLUSH|APPEND|REPLACE]",
                "STATS",
            ];
            super::client::write_help("FUNCTION", &subcommands, reply);
            return None;
        }
    };
    changed.map_err(|error| reply.error(&error)).ok()
}

fn load(thread: &Thread, options: &[&[u8]], code: &[u8]) -> Result<(LibraryChange, ChangeReply), String> {
    let unknown = |option: &&&[u8]| !option.eq_ignore_ascii_case(b"replace");
    if let Some(option) = options.iter().find(unknown) {
        return Err(format!("ERR Unknown option given: {}", ringmaster_engine::text_of(option)));
    }
    let library = compile_on_thread(thread, code)?;
    let name = library.name.clone();
    let change = LibraryChange::Put { libraries: vec![library], flush: false, replace: !options.is_empty() };
    Ok((change, ChangeReply::Name(name)))
}

fn compile_on_thread(thread: &Thread, code: &[u8]) -> Result<Library, String> {
    let interpreter = thread.scripts.interpreter(Owner::Functions)?;
    run_library(&interpreter, code)
}

fn restore(thread: &Thread, payload: &[u8], policy: &[&[u8]]) -> Result<(LibraryChange, ChangeReply), String> {
    let (flush, replace) = match policy {
        [] => (false, false),
        [policy] if policy.eq_ignore_ascii_case(b"append") => (false, false),
        [policy] if policy.eq_ignore_ascii_case(b"flush") => (true, false),
        [policy] if policy.eq_ignore_ascii_case(b"replace") => (false, true),
        _ => return Err("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.".into()),
    };
    let codes = read_libraries(payload, thread.shared.scripts.memory_bytes_max())?;
    let libraries = codes.iter().map(|code| compile_on_thread(thread, code)).collect::<Result<_, _>>()?;
    Ok((LibraryChange::Put { libraries, flush, replace }, ChangeReply::Done))
}

fn list(thread: &Thread, mut options: &[&[u8]], reply: &mut ReplyBuf) -> Result<(), String> {
    let mut pattern = None;
    let mut with_code = false;
    while let [word, rest @ ..] = options {
        options = rest;
        if word.eq_ignore_ascii_case(b"withcode") {
            with_code = true;
        } else if word.eq_ignore_ascii_case(b"libraryname") && pattern.is_none() {
            let (name, rest) = rest.split_first().ok_or("ERR library name argument was not given")?;
            (pattern, options) = (Some(*name), rest);
        } else {
            return Err(format!("ERR Unknown argument {}", ringmaster_engine::text_of(word)));
        }
    }
    let mut libraries = thread.shared.engine.libraries.all();
    libraries.retain(|library| pattern.is_none_or(|pattern| matches_glob_any_case(pattern, library.name.as_bytes())));
    reply.array(libraries.len());
    for library in libraries {
        let Library { name, code, functions } = &*library;
        reply.map(if with_code { 4 } else { 3 });
        reply.bulk(b"library_name");
        reply.bulk(name.as_bytes());
        reply.bulk(b"engine");
        reply.bulk(b"LUA");
        reply.bulk(b"functions");
        reply.array(functions.len());
        for Function { name, description, flags } in functions {
            reply.map(3);
            reply.bulk(b"name");
            reply.bulk(name.as_bytes());
            reply.bulk(b"description");
            match description {
                Some(text) => reply.bulk(text),
                None => reply.null(),
            }
            reply.bulk(b"flags");
            reply.set(flags.len());
            flags.iter().for_each(|flag| reply.simple(flag));
        }
        if with_code {
            reply.bulk(b"library_code");
            reply.bulk(code);
        }
    }
    Ok(())
}

fn write_stats(thread: &Thread, reply: &mut ReplyBuf) {
    let libraries = thread.shared.engine.libraries.all();
    reply.map(2);
    reply.bulk(b"running_script");
    match thread.shared.scripts.running_function() {
        None => reply.null(),
        Some((request, took)) => {
            reply.map(3);
            reply.bulk(b"name");
            reply.bulk(request.get(1).map(Vec::as_slice).unwrap_or_default());
            reply.bulk(b"command");
            reply.array(request.len());
            request.iter().for_each(|word| reply.bulk(word));
            reply.bulk(b"duration_ms");
            reply.integer(i64::try_from(took.as_millis()).unwrap_or(i64::MAX));
        }
    }
    reply.bulk(b"engines");
    reply.map(1);
    reply.bulk(b"LUA");
    reply.map(2);
    reply.bulk(b"libraries_count");
    reply.count(libraries.len());
    reply.bulk(b"functions_count");
    reply.count(libraries.iter().map(|library| library.functions.len()).sum());
}
