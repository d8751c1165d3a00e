//! The Rust functions that are passed to `prelude.lua`.

use std::rc::Rc;

use mlua::{Error, Function, Lua, Result, Table, Value, Variadic};

use super::{REDIS_VERSION, State, USER_FUNCTION, USER_SCRIPT, describe, finish_call, redis};
use crate::{arguments, bit, catching, cjson, cmsgpack, direct, interrupt, packing, random};

pub(super) fn functions(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let native = lua.create_table()?;
    native.set("version", REDIS_VERSION)?;
    let call_state = Rc::clone(state);
    let finish = lua.create_function(move |lua, ()| finish_call(lua, &call_state))?;
    let library = arguments::open(lua, state, redis::FUNCTIONS)?;
    library.set("call", direct::create_call(lua, state, &finish, true)?)?;
    library.set("pcall", direct::create_call(lua, state, &finish, false)?)?;
    native.set("redis", library)?;
    native.set("unpack", direct::create_unpack(lua)?)?;
    let number =
        REDIS_VERSION.split('.').filter_map(|part| part.parse::<u32>().ok()).fold(0, |sum, part| sum << 8 | part);
    native.set("version_number", number)?;
    native.set(
        "guarded",
        lua.create_function(|lua, function: Function| {
            lua.create_function(move |_, args: Variadic<Value>| {
                let (_, refusal): (Value, Option<String>) = function.call(args)?;
                refusal.map_or(Ok(()), |text| Err(Error::external(Refusal(text))))
            })
        })?,
    )?;
    native.set("random", arguments::open(lua, state, random::FUNCTIONS)?)?;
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
    let describe_userdata = lua.create_function(|_, error: Value| {
        Ok(match error {
            Value::Error(error) => (describe(&error), error.downcast_ref::<Refusal>().is_some()),
            other => (other.to_string()?, false),
        })
    })?;
    catching::install(lua, state, &native, &describe_userdata)?;
    native.set("load", interrupt::create_load(lua)?)?;
    native.set("bit", arguments::open(lua, state, bit::FUNCTIONS)?)?;
    native.set("cjson", cjson::library(lua, state)?)?;
    native.set("cmsgpack", cmsgpack::library(lua, state)?)?;
    native.set("struct", arguments::open(lua, state, packing::FUNCTIONS)?)?;
    Ok(native)
}

/// The error reply that a guarded function returned after nil, raised as a Lua error.
#[derive(Debug)]
struct Refusal(String);

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}
