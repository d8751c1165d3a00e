//! `pcall`, `xpcall` and `coroutine.resume`, and the errors that native functions raise.
//!
//! Every error that a script catches passes through [`caught`], so that it cannot catch the one that aborts it. A
//! native function raises a userdata, to which Lua adds no position. A script sees that error only as a string, or as a
//! table `{err = text}` if it is an error reply.
//!
//! This is one of the modules with `unsafe` code. It keeps invariants 1, 2 and 4 of `direct`, and two more:
//! 1. Each function here has three upvalues: the function that describes an error of `mlua`, a pointer to the
//!    [`State`], which lives as long as the interpreter, and a function that it passes work to, or nil.
//! 2. An error that is a userdata without a metatable comes from [`raise`]. Scripts can create no userdata.

#![allow(unsafe_code, reason = "wrappers in Lua cost more than the protected call itself; see the invariants above")]

use std::ffi::c_int;
use std::rc::Rc;

use mlua::{Function, LightUserData, Lua, Result, Table, ffi};

use crate::direct::{push_error_reply, push_text, text};
use crate::interpreter::State;

/// Adds this module's functions to `native`. `describe` returns the text of a userdata that [`raise`] did not create,
/// and whether it is an error reply.
pub(crate) fn install(lua: &Lua, state: &Rc<State>, native: &Table, describe: &Function) -> Result<()> {
    let create = |function: ffi::lua_CFunction, delegate: Option<Function>| -> Result<Function> {
        let upvalues = (describe, LightUserData(Rc::as_ptr(state).cast_mut().cast()), delegate);
        // SAFETY: the three upvalues are all that is on the stack (1).
        unsafe { lua.exec_raw(upvalues, |lua| ffi::lua_pushcclosure(lua, function, 3)) }
    };
    native.set("pcall", create(pcall, None)?)?;
    native.set("xpcall", create(xpcall, Some(create(handle, None)?))?)?;
    native.set("resume", create(resume, lua.globals().get::<Table>("coroutine")?.get("resume")?)?)?;
    native.set("plain", create(plain, None)?)?;
    native.set("caught", create(caught, None)?)
}

/// Raises an error from a C function, whose callers have nothing to drop. `text` must not borrow from the stack.
pub(crate) unsafe fn raise(lua: *mut ffi::lua_State, text: &[u8], is_reply: bool) -> ! {
    // SAFETY: the empty stack has room, and the userdata holds the flag and the text.
    unsafe {
        ffi::lua_settop(lua, 0);
        let error = ffi::lua_newuserdata(lua, 1 + text.len()).cast::<u8>();
        error.write(is_reply.into());
        error.add(1).copy_from_nonoverlapping(text.as_ptr(), text.len());
        ffi::lua_error(lua)
    }
}

/// Lua's `pcall` pushes its status after the function returns, when the results may have used all the stack space that
/// Lua guarantees. This version and [`xpcall`] push the status first.
unsafe extern "C-unwind" fn pcall(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua calls this inside a protected call, and nothing here needs dropping. A C function has room for a few
    // values, and an error is one value.
    unsafe {
        ffi::luaL_checkany(lua, 1);
        ffi::lua_pushboolean(lua, 1);
        ffi::lua_insert(lua, 1);
        if ffi::lua_pcall(lua, ffi::lua_gettop(lua) - 2, ffi::LUA_MULTRET, 0) == ffi::LUA_OK {
            return ffi::lua_gettop(lua);
        }
        fail(lua);
        // As in Valkey, `pcall` returns the text of an error reply.
        if ffi::lua_type(lua, -1) == ffi::LUA_TTABLE {
            ffi::lua_getfield_(lua, -1, c"err".as_ptr());
            if ffi::lua_isstring(lua, -1) != 0 { ffi::lua_replace(lua, -2) } else { ffi::lua_pop(lua, 1) }
        }
    }
    2
}

/// Stores the script's handler in [`handle`] for the duration of the call, which saves creating a closure. Calls nest
/// strictly, because Lua 5.1 cannot yield across one.
unsafe extern "C-unwind" fn xpcall(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `pcall`. The results may fill the stack, so a slot is freed before the next push.
    unsafe {
        ffi::lua_settop(lua, 2);
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(3));
        ffi::lua_getupvalue(lua, 3, 3);
        ffi::lua_pushvalue(lua, 2);
        ffi::lua_setupvalue(lua, 3, 3);
        ffi::lua_pushboolean(lua, 1);
        ffi::lua_pushvalue(lua, 1);
        // The stack is now: the two arguments, `handle`, the outer handler, status, function.
        let status = ffi::lua_pcall(lua, 0, ffi::LUA_MULTRET, 3);
        ffi::lua_remove(lua, 1);
        ffi::lua_pushvalue(lua, 3);
        ffi::lua_setupvalue(lua, 2, 3);
        if status == ffi::LUA_OK { ffi::lua_gettop(lua) - 3 } else { fail(lua) }
    }
}

/// The error handler of `xpcall`. Its third upvalue is the script's handler.
unsafe extern "C-unwind" fn handle(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `pcall`; Lua calls this with the error.
    unsafe {
        plain(lua);
        // Nothing could interrupt the script's handler for an error that the hook raised.
        if abort_reason(lua).is_none() {
            ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(3));
            ffi::lua_insert(lua, -2);
            ffi::lua_call(lua, 1, 1);
        }
    }
    1
}

unsafe extern "C-unwind" fn resume(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `pcall`. The original has no upvalues, so it can run in this frame. It returns its status first.
    unsafe {
        let count = ffi::lua_tocfunction(lua, ffi::lua_upvalueindex(3)).map_or(0, |original| original(lua));
        if count == 2 && ffi::lua_toboolean(lua, -2) == 0 { fail(lua) } else { count }
    }
}

/// Returns `false` and the error on top of the stack as the results of a protected call.
unsafe fn fail(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `pcall`.
    unsafe {
        caught(lua);
        ffi::lua_pushboolean(lua, 0);
        ffi::lua_insert(lua, -2);
    }
    2
}

/// Like [`plain`], but raises the reason instead if the script must abort.
unsafe extern "C-unwind" fn caught(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `pcall`.
    unsafe {
        plain(lua);
        if let Some(reason) = abort_reason(lua) {
            push_text(lua, reason.as_bytes());
            ffi::lua_error(lua);
        }
    }
    1
}

/// Replaces the error on top of the stack with the value that a script may see.
unsafe extern "C-unwind" fn plain(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `pcall`. The text stays on the stack until it is copied, and `raise` wrote the userdata (2).
    unsafe {
        let kind = ffi::lua_type(lua, -1);
        let top = ffi::lua_gettop(lua);
        if kind != ffi::LUA_TUSERDATA && kind != ffi::LUA_TLIGHTUSERDATA {
            return 1;
        }
        let (text, is_reply) = if kind == ffi::LUA_TUSERDATA && ffi::lua_getmetatable(lua, top) == 0 {
            let error = ffi::lua_touserdata(lua, top).cast::<u8>();
            (std::slice::from_raw_parts(error.add(1), ffi::lua_objlen(lua, top) - 1), error.read() != 0)
        } else {
            ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(1));
            ffi::lua_pushvalue(lua, top);
            ffi::lua_call(lua, 1, 2);
            (text(lua, -2), ffi::lua_toboolean(lua, -1) != 0)
        };
        if is_reply {
            push_error_reply(lua, text)
        } else {
            push_text(lua, text)
        }
        ffi::lua_replace(lua, top);
        ffi::lua_settop(lua, top);
    }
    1
}

/// Returns why the script must abort. The error on top of the stack can be the reason.
unsafe fn abort_reason(lua: *mut ffi::lua_State) -> Option<&'static str> {
    // SAFETY: the caller is one of this module's functions (1), and only a string is read as one.
    unsafe {
        let state = &*ffi::lua_touserdata(lua, ffi::lua_upvalueindex(2)).cast::<State>();
        if ffi::lua_type(lua, -1) == ffi::LUA_TSTRING {
            state.record_error(text(lua, -1));
        }
        state.abort_reason.get()
    }
}
