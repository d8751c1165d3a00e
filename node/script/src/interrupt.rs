//! Polls the host while a script runs, and raises the error that aborts the script.
//!
//! A script cannot recover from that error: `catching` raises it again wherever errors are caught. Lua disables
//! hooks while it handles an error from a hook, so the hook raises no other error, and `xpcall` does not run the
//! script's error handlers for this one.
//!
//! This is one of the modules with `unsafe` code. It keeps invariants 1 and 2 of `direct`, and one more: the registry
//! points to a [`State`] that functions of the same interpreter keep alive.

#![allow(unsafe_code, reason = "the hooks of `mlua` may raise errors of their own; see the invariants above")]

use std::ffi::{c_char, c_int, c_void};
use std::rc::Rc;

use mlua::{Function, Lua, LuaString, Result, Value, ffi};

use crate::direct::{push_text, text};
use crate::interpreter::State;

/// How many instructions run between two polls.
const POLL_INSTRUCTIONS: c_int = 20_000;
/// The poll interval under a time limit, where every function call polls too. It is short because one instruction may
/// copy megabytes.
const TIMED_POLL_INSTRUCTIONS: c_int = 100;
/// How much source text is compiled between two polls.
const PIECE_BYTES: usize = 512;

fn registry_key() -> *const c_void {
    static KEY: u8 = 0;
    (&raw const KEY).cast()
}

/// Sets the hook. Coroutines inherit it.
pub(crate) fn install(lua: &Lua, state: &Rc<State>, is_timed: bool) -> Result<()> {
    let (calls, count) = if is_timed { (ffi::LUA_MASKCALL, TIMED_POLL_INSTRUCTIONS) } else { (0, POLL_INSTRUCTIONS) };
    // SAFETY: `exec_raw` protects the closure, which has nothing to drop.
    unsafe {
        lua.exec_raw((), |lua| {
            ffi::lua_pushlightuserdata(lua, Rc::as_ptr(state).cast_mut().cast());
            ffi::lua_rawsetp(lua, ffi::LUA_REGISTRYINDEX, registry_key());
            ffi::lua_sethook(lua, Some(hook), ffi::LUA_MASKCOUNT | calls, count);
        })
    }
}

unsafe extern "C-unwind" fn hook(lua: *mut ffi::lua_State, _: *mut ffi::lua_Debug) {
    // SAFETY: Lua gives a hook room on the stack, and scripts run in a protected call.
    unsafe { poll(lua) }
}

/// Raises a Lua error if the script must abort, and returns otherwise. Needs room for one value on the stack.
pub(crate) unsafe fn poll(lua: *mut ffi::lua_State) {
    // SAFETY: the caller is in a protected call, and has nothing to drop.
    unsafe {
        if let Some(state) = state(lua)
            && must_abort(state, ffi::lua_gc(lua, ffi::LUA_GCCOUNT, 0))
        {
            push_text(lua, state.abort_reason.get().unwrap_or_default().as_bytes());
            ffi::lua_error(lua);
        }
    }
}

/// Returns the interpreter's state. Needs room for one value on the stack.
unsafe fn state<'a>(lua: *mut ffi::lua_State) -> Option<&'a State> {
    // SAFETY: `install` stored the pointer.
    unsafe {
        ffi::lua_rawgetp(lua, ffi::LUA_REGISTRYINDEX, registry_key());
        let state = ffi::lua_touserdata(lua, -1).cast::<State>();
        ffi::lua_pop(lua, 1);
        state.as_ref()
    }
}

extern "C" fn must_abort(state: &State, memory_kib: c_int) -> bool {
    state.poll(usize::try_from(memory_kib).unwrap_or(0) << 10).is_some()
}

/// Source text that the parser reads in pieces.
struct Source<'a> {
    pieces: std::slice::Chunks<'a, u8>,
    must_stop: &'a dyn Fn() -> bool,
    was_stopped: bool,
}

/// Compiles source text, and stops early if `must_stop` returns true, because some texts take quadratic time. The inner
/// error is the compiler's message.
pub(crate) fn compile(
    lua: &Lua,
    text: &[u8],
    name: &[u8],
    must_stop: &dyn Fn() -> bool,
) -> Result<std::result::Result<Function, LuaString>> {
    let name = [name, b"\0"].concat();
    let binary = "attempt to load a binary chunk (mode is 't')";
    // SAFETY: `exec_raw` protects the closure, which has nothing to drop. `name` outlives the call.
    let loaded: Value = unsafe { lua.exec_raw((), |lua| load(lua, text, name.as_ptr().cast(), binary, must_stop))? };
    match loaded {
        Value::Function(function) => Ok(Ok(function)),
        message => lua.unpack(message).map(Err),
    }
}

/// Creates the compiler behind `load` and `loadstring`. It takes a text, a name and an environment, and returns a
/// function or the compiler's message.
pub(crate) fn create_load(lua: &Lua) -> Result<Function> {
    unsafe extern "C-unwind" fn load_for_script(lua: *mut ffi::lua_State) -> c_int {
        // SAFETY: Lua calls this inside a protected call, and nothing here needs dropping. The strings stay on the
        // stack, and their types are checked.
        unsafe {
            ffi::luaL_checktype(lua, 1, ffi::LUA_TSTRING);
            ffi::luaL_checktype(lua, 3, ffi::LUA_TTABLE);
            let state = state(lua);
            let memory_kib = ffi::lua_gc(lua, ffi::LUA_GCCOUNT, 0);
            let must_stop = || state.is_some_and(|state| must_abort(state, memory_kib));
            load(lua, text(lua, 1), ffi::luaL_checkstring(lua, 2), "attempt to load chunk that is no text", &must_stop);
            ffi::lua_pushvalue(lua, 3);
            // This does nothing to a message.
            ffi::lua_setfenv(lua, -2);
        }
        1
    }
    // SAFETY: the function keeps this module's invariants.
    unsafe { lua.create_c_function(load_for_script) }
}

/// Pushes the compiled function or a message, which is `binary` for bytecode.
unsafe fn load(lua: *mut ffi::lua_State, text: &[u8], name: *const c_char, binary: &str, must_stop: &dyn Fn() -> bool) {
    let mut source = Source { pieces: text.chunks(PIECE_BYTES), must_stop, was_stopped: false };
    // SAFETY: the caller is in a protected call, with room on the stack. `lua_load` catches its own errors, and pushes
    // one value.
    unsafe {
        // Text only, because crafted bytecode can break out of the sandbox.
        if text.starts_with(b"\x1b") {
            return push_text(lua, binary.as_bytes());
        }
        ffi::lua_load(lua, read, (&raw mut source).cast(), name);
        if source.was_stopped {
            ffi::lua_pop(lua, 1);
            push_text(lua, b"compilation takes too long");
        }
    }
}

unsafe extern "C-unwind" fn read(_: *mut ffi::lua_State, source: *mut c_void, len: *mut usize) -> *const c_char {
    // SAFETY: Lua passes back the pointer from `load`, and a valid pointer for the length.
    unsafe { next_piece(&mut *source.cast(), &mut *len) }
}

extern "C" fn next_piece(source: &mut Source<'_>, len: &mut usize) -> *const c_char {
    source.was_stopped |= source.pieces.len() > 1 && (source.must_stop)();
    let piece = source.pieces.next().filter(|_| !source.was_stopped).unwrap_or_default();
    *len = piece.len();
    piece.as_ptr().cast()
}
