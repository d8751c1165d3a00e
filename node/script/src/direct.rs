//! The fast path between scripts and commands, written against Lua's C API. It covers running a script with its keys
//! and arguments ([`run`]), `redis.call` ([`create_call`]) and `unpack`. Rarer cases (a script's failure and RESP3
//! replies) are left to `interpreter` and `reply`.
//!
//! `mlua` keeps a reference for each value that it passes, and uses a protected call for each string and table that it
//! creates. For a script with two commands, that overhead costs more than everything else.
//!
//! This is one of the modules with `unsafe` code. Its invariants:
//! 1. A Lua function that fails jumps over the frames of this file (`longjmp`). Such functions are therefore called
//!    only inside a protected call (that of `exec_raw`, or the script's own), and while no local in these frames needs
//!    dropping or is a counted borrow.
//! 2. No Rust panic unwinds into Lua. Code that may panic runs in `extern "C"` functions, where a panic aborts the
//!    process.
//! 3. The first upvalue of [`call`] points to the [`State`]. The second, an `mlua` function, holds an `Rc` that keeps
//!    the state alive.
//! 4. The bytes of a Lua string may be borrowed while it is on the stack, and those of the last reply until the next
//!    command is executed.

#![allow(
    unsafe_code,
    reason = "the C interface of Lua, since its safe wrapper costs more than most scripts; see the invariants above"
)]

use std::ffi::{c_char, c_int, c_void};
use std::rc::Rc;

use mlua::{Error, Function, Lua, RegistryKey, Result, Value, ffi};
use ringmaster_engine::parse_int;

use crate::catching;
use crate::interpreter::{State, write_argument};
use crate::values::{self, Item, ValueResult};

/// The deepest nesting of replies that the fast path converts.
const DEPTH_MAX: c_int = 8;
/// Commands with up to this many arguments are called without an allocation, unless one is a number.
const ARGS_INLINE: usize = 16;
/// Room for the text of any number.
const NUMBER_BYTES: usize = 32;

/// Runs a script, and calls `write_reply` with its result, under the rules of `values`. If the script fails, returns
/// its error, as converted by `describe`.
pub(crate) fn run(
    lua: &Lua,
    script: &RegistryKey,
    (globals, describe): (&RegistryKey, &RegistryKey),
    (keys, args): (&[&[u8]], &[&[u8]]),
    mut write_reply: impl FnMut(Item<'_>) -> ValueResult<()>,
) -> Result<Option<Value>> {
    let mut status = ffi::LUA_OK;
    let mut failure = None;
    let protected = |lua: *mut ffi::lua_State| {
        // SAFETY: `exec_raw` protects this call, and no local here needs dropping (1). The script is the only value on
        // the stack.
        unsafe {
            ffi::lua_rawgeti(lua, ffi::LUA_REGISTRYINDEX, globals.id().into());
            for (name, items) in [(c"KEYS", keys), (c"ARGV", args)] {
                push_list(lua, items);
                ffi::lua_setfield(lua, 2, name.as_ptr());
            }
            ffi::lua_rawgeti(lua, ffi::LUA_REGISTRYINDEX, describe.id().into());
            ffi::lua_pushvalue(lua, 1);
            status = ffi::lua_pcall(lua, 0, 1, 3);
            // `exec_raw` returns the values that remain on the stack.
            if status == ffi::LUA_OK {
                values::read_top(lua, &mut write_reply, &mut failure);
                ffi::lua_settop(lua, 0);
            } else {
                ffi::lua_replace(lua, 1);
                ffi::lua_settop(lua, 1);
            }
        }
    };
    // SAFETY: `exec_raw` requires this module's invariants: the closure does not panic (2), and has nothing to drop
    // (1).
    let error: Value = unsafe { lua.exec_raw(script, protected)? };
    failure.map_or(Ok((status != ffi::LUA_OK).then_some(error)), |failure| Err(Error::runtime(failure.into_text())))
}

/// Creates `redis.call`, which raises an error reply, or `redis.pcall`, which returns it as a table. It calls `finish`
/// for replies that the fast path does not convert.
pub(crate) fn create_call(lua: &Lua, state: &Rc<State>, finish: &Function, raises: bool) -> Result<Function> {
    let state = Rc::as_ptr(state).cast_mut().cast::<c_void>();
    let protected = |lua: *mut ffi::lua_State| {
        // SAFETY: as in `run`. `finish` is the only value on the stack, and becomes the second upvalue (3).
        unsafe {
            ffi::lua_pushlightuserdata(lua, state);
            ffi::lua_insert(lua, 1);
            ffi::lua_pushboolean(lua, raises.into());
            ffi::lua_pushcclosure(lua, call, 3);
        }
    };
    // SAFETY: as in `run`.
    unsafe { lua.exec_raw(finish, protected) }
}

/// Creates a replacement for `unpack`. Lua 5.1's version counts the values in an `int` that can overflow, and then
/// writes beyond its stack (CVE-2025-46817).
pub(crate) fn create_unpack(lua: &Lua) -> Result<Function> {
    // SAFETY: as in `run`; nothing is on the stack.
    unsafe { lua.exec_raw((), |lua| ffi::lua_pushcclosure(lua, unpack, 0)) }
}

unsafe extern "C-unwind" fn unpack(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua calls this inside a protected call, and nothing here needs dropping (1). The stack space is checked
    // before pushing.
    unsafe {
        ffi::luaL_checktype(lua, 1, ffi::LUA_TTABLE);
        let first = ffi::luaL_optinteger(lua, 2, 1) as c_int;
        let last = match ffi::lua_isnoneornil(lua, 3) {
            0 => ffi::luaL_checkinteger(lua, 3) as c_int,
            _ => ffi::lua_rawlen(lua, 1) as c_int,
        };
        let count = i64::from(last) - i64::from(first) + 1;
        match c_int::try_from(count) {
            Ok(..=0) => 0,
            Ok(count) if ffi::lua_checkstack(lua, count) != 0 => {
                for offset in 0..count {
                    ffi::lua_rawgeti_(lua, 1, first + offset);
                }
                count
            }
            _ if count < 0 => 0,
            _ => ffi::luaL_error(lua, c"too many results to unpack".as_ptr()),
        }
    }
}

/// `redis.call`: executes a command and returns its reply.
unsafe extern "C-unwind" fn call(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `create_call` created the closure with these upvalues (3), and Lua calls it inside a protected call.
    // Nothing here needs dropping (1).
    unsafe {
        let state = ffi::lua_touserdata(lua, ffi::lua_upvalueindex(1)).cast::<State>();
        let arg_count = ffi::lua_gettop(lua);
        execute(lua, &*state, arg_count);
        ffi::lua_settop(lua, 0);
        // This points into a `RefCell` whose borrow has ended. No command is executed before this function returns (4).
        let reply = &*(&*state).last_reply();
        let mut rest = reply;
        if let (false, [b'-', line @ ..]) = ((*state).is_abandoned(), reply) {
            let text = line.strip_suffix(b"\r\n").unwrap_or(line);
            if ffi::lua_toboolean(lua, ffi::lua_upvalueindex(3)) != 0 {
                catching::raise(lua, text, true);
            }
            push_error_reply(lua, text);
        } else if (*state).is_abandoned() || !push_reply(lua, &mut rest, 0) {
            ffi::lua_settop(lua, 0);
            ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(2));
            ffi::lua_call(lua, 0, 1);
        }
    }
    1
}

/// Executes the command on the stack, and leaves its reply or error in `state`. Calls no Lua function that can fail.
extern "C" fn execute(lua: *mut ffi::lua_State, state: &State, arg_count: c_int) {
    let count = usize::try_from(arg_count).unwrap_or(0);
    let mut numbers = NumberTexts::default();
    // SAFETY: the stack holds `arg_count` values, and none is removed meanwhile (4).
    let mut argument = |index: c_int| unsafe { argument(lua, index, &mut numbers) };
    let mut inline = [Argument::Invalid; ARGS_INLINE];
    let spilled: Vec<Argument<'_>>;
    let arguments = match inline.get_mut(..count) {
        Some(cells) => {
            cells.iter_mut().zip(1..).for_each(|(cell, index)| *cell = argument(index));
            &*cells
        }
        None => {
            spilled = (1..=arg_count).map(argument).collect();
            &spilled
        }
    };
    if arguments.iter().any(|argument| matches!(argument, Argument::Invalid)) {
        return state.refuse("ERR Command arguments must be strings or integers");
    }
    let args = arguments.iter().map(|argument| match *argument {
        Argument::Invalid => &[],
        Argument::Text(text) => text,
        Argument::Number(start, end) => numbers.bytes.get(start..end).unwrap_or_default(),
    });
    let mut inline: [&[u8]; ARGS_INLINE] = [&[]; ARGS_INLINE];
    match inline.get_mut(..count) {
        Some(cells) => {
            cells.iter_mut().zip(args).for_each(|(cell, arg)| *cell = arg);
            state.execute(cells);
        }
        None => state.execute(&args.collect::<Vec<_>>()),
    }
}

/// An argument of a command.
#[derive(Clone, Copy)]
enum Argument<'a> {
    /// A value whose type is not allowed as an argument.
    Invalid,
    Text(&'a [u8]),
    /// A number, whose text is between these offsets of [`NumberTexts::bytes`].
    Number(usize, usize),
}

/// The texts of the numbers among a command's arguments.
#[derive(Default)]
struct NumberTexts {
    bytes: Vec<u8>,
    /// The bits of the last number, and where its text starts. Scripts often repeat one score or timestamp.
    last: Option<(u64, usize)>,
}

impl NumberTexts {
    fn add(&mut self, number: f64) -> Argument<'static> {
        let start = match self.last {
            Some((bits, start)) if bits == number.to_bits() => start,
            _ => {
                let start = self.bytes.len();
                self.bytes.reserve(NUMBER_BYTES);
                write_argument(number, &mut self.bytes);
                self.last = Some((number.to_bits(), start));
                start
            }
        };
        Argument::Number(start, self.bytes.len())
    }
}

/// Borrows a value on the stack as a command argument. The result is valid while the value stays on the stack.
unsafe fn argument<'a>(lua: *mut ffi::lua_State, index: c_int, numbers: &mut NumberTexts) -> Argument<'a> {
    // SAFETY: the caller guarantees a valid index. `lua_tolstring` does not modify a value that is already a string.
    unsafe {
        match ffi::lua_type(lua, index) {
            ffi::LUA_TSTRING => Argument::Text(text(lua, index)),
            ffi::LUA_TNUMBER => numbers.add(ffi::lua_tonumber(lua, index)),
            _ => Argument::Invalid,
        }
    }
}

/// Borrows the bytes of the string at a stack index. They are valid while the string stays on the stack.
pub(crate) unsafe fn text<'a>(lua: *mut ffi::lua_State, index: c_int) -> &'a [u8] {
    let mut len = 0;
    // SAFETY: the caller guarantees that the value is a string, or a number in a protected call. Lua neither moves
    // nor changes a string's bytes (4).
    unsafe {
        let at = ffi::lua_tolstring(lua, index, &raw mut len);
        std::slice::from_raw_parts(at.cast::<u8>(), len)
    }
}

/// Pushes an array of strings.
unsafe fn push_list(lua: *mut ffi::lua_State, items: &[&[u8]]) {
    // SAFETY: the caller is in a protected call, with room on the stack; nothing here has anything to drop (1).
    unsafe {
        ffi::lua_createtable(lua, c_int::try_from(items.len()).unwrap_or(0), 0);
        for (item, at) in items.iter().zip(1..) {
            push_text(lua, item);
            ffi::lua_rawseti(lua, -2, at);
        }
    }
}

pub(crate) unsafe fn push_text(lua: *mut ffi::lua_State, text: &[u8]) {
    // SAFETY: as in `push_list`; Lua copies the bytes.
    unsafe { ffi::lua_pushlstring_(lua, text.as_ptr().cast::<c_char>(), text.len()) };
}

/// Pushes the table `{err = text}`.
pub(crate) unsafe fn push_error_reply(lua: *mut ffi::lua_State, text: &[u8]) {
    // SAFETY: as in `push_list`.
    unsafe {
        ffi::lua_createtable(lua, 0, 1);
        push_text(lua, text);
        ffi::lua_setfield(lua, -2, c"err".as_ptr());
    }
}

/// Takes one encoded reply from the front of `rest`, and pushes it as a Lua value. Returns false if it cannot convert
/// the reply, and may then leave partial values on the stack.
unsafe fn push_reply(lua: *mut ffi::lua_State, rest: &mut &[u8], depth: c_int) -> bool {
    let Some((kind, line)) = take_line(rest) else { return false };
    let len = || parse_int(line).and_then(|len| usize::try_from(len).ok());
    // SAFETY: as in `push_list`. The stack has room for any reply but an array, and the array case reserves more.
    unsafe {
        match kind {
            b':' => {
                let Some(number) = parse_int(line) else { return false };
                ffi::lua_pushnumber(lua, number as f64);
            }
            b'$' | b'*' if line == b"-1" => ffi::lua_pushboolean(lua, 0),
            b'$' => {
                let Some((bulk, tail)) = len().and_then(|len| rest.split_at_checked(len)) else { return false };
                *rest = tail.get(2..).unwrap_or_default();
                push_text(lua, bulk);
            }
            b'+' => {
                ffi::lua_createtable(lua, 0, 1);
                push_text(lua, line);
                ffi::lua_setfield(lua, -2, c"ok".as_ptr());
            }
            b'*' if depth < DEPTH_MAX && ffi::lua_checkstack(lua, 4) != 0 => {
                let Some(len) = len().and_then(|len| c_int::try_from(len).ok()) else { return false };
                ffi::lua_createtable(lua, len.min(1 << 16), 0);
                for at in 1..=len {
                    if !push_reply(lua, rest, depth + 1) {
                        return false;
                    }
                    ffi::lua_rawseti(lua, -2, at.into());
                }
            }
            _ => return false,
        }
    }
    true
}

/// Takes one RESP line from the front of `rest`, and returns its type byte and its contents.
fn take_line<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&kind, body) = rest.split_first()?;
    let end = body.iter().position(|&byte| byte == b'\r')?;
    let (line, tail) = body.split_at_checked(end)?;
    *rest = tail.get(2..)?;
    Some((kind, line))
}
