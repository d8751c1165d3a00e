//! Polls the host while a script runs, and raises the error that ends the script.
//!
//! A script cannot recover from that error: `prelude.lua` raises it again wherever errors are caught. Lua disables
//! hooks while it handles an error from a hook, so the hook raises no other error, and the prelude does not run the
//! script's error handlers for this one.
//!
//! This is one of the modules with `unsafe` code. Its invariants are the first two of `direct`, and: the registry
//! points to a [`State`] that functions of the same interpreter keep alive.

#![allow(unsafe_code, reason = "the hooks of `mlua` may raise errors of their own; the invariants stand above")]

use std::ffi::{c_int, c_void};
use std::rc::Rc;

use mlua::{Lua, Result, ffi};

use crate::direct::push_text;
use crate::interpreter::State;

/// How many instructions run between two polls.
const INSTRUCTIONS: c_int = 20_000;
/// The same under a time limit, where every function call polls too. One instruction may copy megabytes.
const TIMED_INSTRUCTIONS: c_int = 100;

fn registry_key() -> *const c_void {
    static KEY: u8 = 0;
    (&raw const KEY).cast()
}

/// Sets the hook. Coroutines inherit it.
pub(crate) fn install(lua: &Lua, state: &Rc<State>, is_timed: bool) -> Result<()> {
    let (calls, count) = if is_timed { (ffi::LUA_MASKCALL, TIMED_INSTRUCTIONS) } else { (0, INSTRUCTIONS) };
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

/// Returns if the script continues, and raises an error otherwise. Needs room for one value on the stack.
pub(crate) unsafe fn poll(lua: *mut ffi::lua_State) {
    // SAFETY: `install` stored the pointer. The caller is in a protected call, and has nothing to drop.
    unsafe {
        ffi::lua_rawgetp(lua, ffi::LUA_REGISTRYINDEX, registry_key());
        let state = ffi::lua_touserdata(lua, -1).cast::<State>();
        ffi::lua_pop(lua, 1);
        if let Some(state) = state.as_ref()
            && must_end(state, ffi::lua_gc(lua, ffi::LUA_GCCOUNT, 0))
        {
            push_text(lua, state.ended.get().unwrap_or_default().as_bytes());
            ffi::lua_error(lua);
        }
    }
}

extern "C" fn must_end(state: &State, memory_kib: c_int) -> bool {
    state.poll(usize::try_from(memory_kib).unwrap_or(0) << 10).is_some()
}
