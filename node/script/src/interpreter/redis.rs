//! The functions of the `redis` library that execute no command. They keep the rule of `arguments` on dropping.

use std::borrow::Cow;

use ringmaster_engine::Protocol;
use sha1::{Digest, Sha1};

use super::write_argument;
use crate::arguments::{Call, Failure, Functions};
use crate::bit::hex_digits;
use crate::values::{Builder, Item, ValueResult};

/// The most bytes of a message that `redis.log` logs, as in Redis and Valkey.
const LOG_BYTES_MAX: usize = 1_024;
const NOT_ONE_STRING: &[u8] = b"ERR wrong number or type of arguments";

pub(super) const FUNCTIONS: Functions = &[
    (c"error_reply", error_reply),
    (c"status_reply", status_reply),
    (c"sha1hex", sha1hex),
    (c"log", log),
    (c"setresp", setresp),
    (c"set_repl", set_repl),
    (c"acl_check_cmd", acl_check_cmd),
    (c"replicate_commands", |call| call.results.boolean(true)),
    (c"breakpoint", |call| call.results.boolean(false)),
    (c"debug", |_| Ok(())),
];

fn error_reply(call: &mut Call<'_>) -> ValueResult<()> {
    let (args, results, mut out) = call.with_buffer();
    let (1, Some(Item::Text(text))) = (args.len(), args.value(1)) else {
        return push_reply(results, "err", NOT_ONE_STRING);
    };
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let text = text.strip_prefix(b"-").unwrap_or(text);
    if text.contains(&b' ') {
        return push_reply(results, "err", text);
    }
    out.extend_from_slice(b"ERR ");
    out.extend_from_slice(text);
    push_reply(results, "err", &out)
}

fn status_reply(call: &mut Call<'_>) -> ValueResult<()> {
    match (call.args.len(), call.args.value(1)) {
        (1, Some(Item::Text(text))) => push_reply(&mut call.results, "ok", text),
        _ => push_reply(&mut call.results, "err", NOT_ONE_STRING),
    }
}

fn push_reply(results: &mut Builder<'_>, field: &str, text: &[u8]) -> ValueResult<()> {
    results.table()?;
    results.text(field.as_bytes())?;
    results.text(text)?;
    results.set_field();
    Ok(())
}

fn sha1hex(call: &mut Call<'_>) -> ValueResult<()> {
    require(call.args.len() == 1, "ERR wrong number of arguments")?;
    let digest: [u8; 20] = Sha1::digest(call.args.string(1).unwrap_or_default()).into();
    let mut digits = [[0; 8]; 5];
    for (digits, word) in digits.iter_mut().zip(digest.as_chunks().0) {
        *digits = hex_digits(u32::from_be_bytes(*word));
    }
    call.results.text(digits.as_flattened())
}

fn log(call: &mut Call<'_>) -> ValueResult<()> {
    require(call.args.len() >= 2, "ERR server.log() requires two arguments or more.")?;
    require(call.args.number(1).is_ok(), "ERR First argument must be a number (log level).")?;
    let level = call.args.integer(1)?;
    require((0..=3).contains(&level), "ERR Invalid log level.")?;
    for number in 2..=call.args.len() {
        if !matches!(call.args.value(number), Some(Item::Text(_) | Item::Number(_))) {
            call.stringify(number);
        }
    }
    let state = call.state;
    let (args, _, mut out) = call.with_buffer();
    for number in 2..=args.len() {
        for part in [if number > 2 { b" ".as_slice() } else { b"" }, args.string(number)?] {
            let room = LOG_BYTES_MAX - out.len();
            out.extend_from_slice(part.get(..room).unwrap_or(part));
        }
    }
    state.host.with_host(|host| host.log(level as u8, &String::from_utf8_lossy(&out)));
    Ok(())
}

fn setresp(call: &mut Call<'_>) -> ValueResult<()> {
    require(call.args.len() == 1, "ERR server.setresp() requires one argument.")?;
    let version = call.args.integer(1).unwrap_or(0);
    require(matches!(version, 2 | 3), "ERR RESP version must be 2 or 3.")?;
    call.state.protocol.set(if version == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
    Ok(())
}

/// Only checks its argument, because a script's effects are always replicated.
fn set_repl(call: &mut Call<'_>) -> ValueResult<()> {
    require(call.args.len() == 1, "ERR server.set_repl() requires one argument.")?;
    let is_valid = (0..=3).contains(&call.args.integer(1).unwrap_or(0));
    require(is_valid, "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
}

fn acl_check_cmd(call: &mut Call<'_>) -> ValueResult<()> {
    let is_permitted = is_permitted(call)?;
    call.results.boolean(is_permitted)
}

/// Calls no Lua function that can fail, so it may allocate.
fn is_permitted(call: &Call<'_>) -> ValueResult<bool> {
    require(call.args.len() > 0, "ERR Please specify at least one argument for this call")?;
    let texts = call.args.values().map(|value| match value {
        Item::Text(text) => Ok(Cow::Borrowed(text)),
        Item::Number(number) => {
            let mut text = Vec::new();
            write_argument(number, &mut text);
            Ok(Cow::Owned(text))
        }
        _ => Err(Failure::Reply("ERR Command arguments must be strings or integers")),
    });
    let texts = texts.collect::<ValueResult<Vec<_>>>()?;
    let args: Vec<&[u8]> = texts.iter().map(AsRef::as_ref).collect();
    let answer = call.state.host.with_host(|host| host.permits(&args)).flatten();
    answer.ok_or(Failure::Reply("ERR Invalid command passed to server.acl_check_cmd()"))
}

fn require(holds: bool, error: &'static str) -> ValueResult<()> {
    if holds { Ok(()) } else { Err(Failure::Reply(error)) }
}
