//! The Rust functions that are passed to `prelude.lua`.

use std::rc::Rc;

use mlua::{Error, Function, Lua, MultiValue, Result, Table, Value, Variadic};
use ringmaster_engine::Protocol;
use sha1::{Digest, Sha1};

use super::{
    CommandError, REDIS_VERSION, State, USER_FUNCTION, USER_SCRIPT, describe, finish_call, finish_pcall, write_argument,
};
use crate::{bit, cjson, cmsgpack, direct, interrupt, packing, random};

/// The most bytes of a message that `redis.log` logs, as in Redis and Valkey.
const LOG_BYTES_MAX: usize = 1_024;

pub(super) fn functions(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let native = lua.create_table()?;
    native.set("version", REDIS_VERSION)?;
    let call_state = Rc::clone(state);
    let finish = lua.create_function(move |lua, ()| finish_call(lua, &call_state))?;
    native.set("call", direct::create_call(lua, state, &finish)?)?;
    let call_state = Rc::clone(state);
    let finish = lua.create_function(move |lua, ()| finish_pcall(lua, &call_state))?;
    native.set("pcall", direct::create_call(lua, state, &finish)?)?;
    native.set("unpack", direct::create_unpack(lua)?)?;
    let number =
        REDIS_VERSION.split('.').filter_map(|part| part.parse::<u32>().ok()).fold(0, |sum, part| sum << 8 | part);
    native.set("version_number", number)?;
    native.set(
        "sha1hex",
        lua.create_function(|_, text: mlua::LuaString| {
            let digest: [u8; 20] = Sha1::digest(&*text.as_bytes()).into();
            Ok(digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
        })?,
    )?;
    native.set(
        "guarded",
        lua.create_function(|lua, function: Function| {
            lua.create_function(move |_, args: Variadic<Value>| {
                // On success the function may return no value, which differs from returning nil.
                let mut values: MultiValue = function.call(args)?;
                match values.get(1) {
                    Some(Value::String(text)) => Err(Error::external(CommandError(text.as_bytes().to_vec()))),
                    _ => {
                        values.truncate(1);
                        Ok(values)
                    }
                }
            })
        })?,
    )?;
    let abort_state = Rc::clone(state);
    native.set(
        "ended",
        lua.create_function(move |_, caught: Value| {
            if let Value::String(text) = caught {
                abort_state.record_error(&text.as_bytes());
            }
            Ok(abort_state.abort_reason.get())
        })?,
    )?;
    let acl_state = Rc::clone(state);
    native.set(
        "permits",
        lua.create_function(move |_, lua_args: Variadic<Value>| {
            let args: Vec<Vec<u8>> = lua_args.iter().filter_map(argument_bytes).collect();
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            Ok(acl_state.host.with_host(|host| host.permits(&args)).flatten())
        })?,
    )?;
    let log_state = Rc::clone(state);
    native.set(
        "log",
        lua.create_function(move |_, (level, text): (u8, mlua::LuaString)| {
            let text = text.as_bytes();
            let message = String::from_utf8_lossy(text.get(..LOG_BYTES_MAX).unwrap_or(&text));
            log_state.host.with_host(|host| host.log(level, &message));
            Ok(())
        })?,
    )?;
    let resp_state = Rc::clone(state);
    native.set(
        "setresp",
        lua.create_function(move |_, version: u8| {
            resp_state.protocol.set(if version == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
            Ok(())
        })?,
    )?;
    native.set("random", random::random(lua, Rc::clone(&state.random))?)?;
    native.set("randomseed", random::seed(lua, Rc::clone(&state.random))?)?;
    native.set(
        "line",
        lua.create_function(|lua, ()| {
            // Level 0 is this function, and level 1 is the error handler that called it.
            for level in 2..16 {
                let line = lua.inspect_stack(level, |frame| {
                    let source = frame.source().source;
                    let name = source.as_deref().and_then(|source| source.strip_prefix('@'));
                    let is_script = matches!(name, Some(USER_SCRIPT | USER_FUNCTION));
                    is_script.then(|| frame.current_line()).flatten()
                });
                match line {
                    None => return Ok(None),
                    Some(Some(line)) => return Ok(Some(line)),
                    Some(None) => {}
                }
            }
            Ok(None)
        })?,
    )?;
    native.set(
        "describe",
        lua.create_function(|lua, error: Value| {
            Ok(match error {
                Value::Error(error) => match error.downcast_ref::<CommandError>() {
                    Some(CommandError(text)) => (lua.create_string(text)?, true),
                    None => (lua.create_string(describe(&error))?, false),
                },
                other => (lua.create_string(other.to_string()?)?, false),
            })
        })?,
    )?;
    let compile_state = Rc::clone(state);
    native.set(
        "compile",
        lua.create_function(move |lua, (text, name, env): (mlua::LuaString, mlua::LuaString, Table)| {
            let memory_bytes = lua.used_memory();
            let must_stop = || compile_state.poll(memory_bytes).is_some();
            let compiled = interrupt::compile(lua, &text.as_bytes(), &name.as_bytes(), &must_stop)?;
            if let Ok(function) = &compiled {
                function.set_environment(env)?;
            }
            Ok(compiled)
        })?,
    )?;
    native.set("bit", bit::library(lua)?)?;
    native.set("cjson", cjson::library(lua, state)?)?;
    native.set("cmsgpack", cmsgpack::library(lua, state)?)?;
    native.set("struct", packing::library(lua, state)?)?;
    Ok(native)
}

/// Converts an argument of `redis.acl_check_cmd` to bytes.
fn argument_bytes(value: &Value) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    match value {
        Value::String(text) => bytes.extend_from_slice(&text.as_bytes()),
        Value::Integer(number) => write_argument(*number as f64, &mut bytes),
        Value::Number(number) => write_argument(*number, &mut bytes),
        _ => return None,
    }
    Some(bytes)
}
