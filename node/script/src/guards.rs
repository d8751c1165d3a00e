//! Guards around standard Lua functions that bypass metatables, control the garbage collector, or can run for a long
//! time without reaching the interrupt hook. Two guards also have a fast path: for appending, and for sorting numbers.
//!
//! A read-only table is an empty proxy for its contents (`prelude.lua`). The guards redirect raw reads to the contents,
//! and refuse raw writes.
//!
//! This is one of the modules with `unsafe` code. It keeps invariants 1 and 2 of `direct`, and one more: a guard's
//! upvalues are the original C function, which has no upvalues, and the table that maps proxies to their contents.

#![allow(unsafe_code, reason = "the original must run in the guard's frame for errors to name it")]

use std::ffi::c_int;

use mlua::{Function, Lua, Result, Table, ffi};

use crate::direct::text;

/// How many elements one insertion or removal may shift. No larger array fits in a script's memory, but a sparse table
/// or a negative position can cause billions of shifts.
const SHIFTED_MAX: i64 = 1 << 24;

/// Installs the guards. Returns the table in which the prelude registers its proxies.
pub(crate) fn install(lua: &Lua, is_timed: bool) -> Result<Table> {
    let globals = lua.globals();
    let proxies = lua.create_table()?;
    let string: Table = globals.get("string")?;
    let table: Table = globals.get("table")?;
    let wrap = |library: &Table, name: &str, guard: ffi::lua_CFunction| {
        let upvalues = (library.get::<Function>(name)?, &proxies);
        // SAFETY: the two upvalues are all that is on the stack.
        let guarded: Function = unsafe { lua.exec_raw(upvalues, |lua| ffi::lua_pushcclosure(lua, guard, 2))? };
        library.set(name, guarded)
    };
    wrap(&globals, "next", read_through)?;
    wrap(&globals, "rawget", read_through)?;
    wrap(&globals, "rawset", rawset)?;
    wrap(&globals, "setmetatable", write)?;
    wrap(&globals, "collectgarbage", collectgarbage)?;
    wrap(&table, "foreach", read_through)?;
    wrap(&table, "insert", insert)?;
    wrap(&table, "remove", remove)?;
    wrap(&string, "rep", rep)?;
    wrap(&table, "sort", if is_timed { timed_sort } else { sort })?;
    let next: Function = globals.get("next")?;
    // SAFETY: `next` is all that is on the stack.
    let guarded: Function = unsafe { lua.exec_raw(next, |lua| ffi::lua_pushcclosure(lua, pairs, 1))? };
    globals.set("pairs", guarded)?;
    Ok(proxies)
}

unsafe fn call_original(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: the caller is a guard. The original can run in the guard's frame as if that were its own.
    unsafe { ffi::lua_tocfunction(lua, ffi::lua_upvalueindex(1)).map_or(0, |function| function(lua)) }
}

/// Replaces the first argument with its contents if it is a proxy. Returns whether it was one.
unsafe fn resolve_proxy(lua: *mut ffi::lua_State) -> bool {
    // SAFETY: the caller is a guard, and a C function has room for a few values.
    unsafe {
        // Every proxy has a metatable, and most other tables have none.
        if ffi::lua_getmetatable(lua, 1) == 0 {
            return false;
        }
        ffi::lua_pop(lua, 1);
        ffi::lua_pushvalue(lua, 1);
        let is_proxy = ffi::lua_rawget(lua, ffi::lua_upvalueindex(2)) == ffi::LUA_TTABLE;
        if is_proxy {
            ffi::lua_replace(lua, 1);
        } else {
            ffi::lua_pop(lua, 1);
        }
        is_proxy
    }
}

unsafe extern "C-unwind" fn read_through(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe {
        resolve_proxy(lua);
        call_original(lua)
    }
}

/// Raises an error if the first argument is a proxy.
unsafe fn refuse_proxy(lua: *mut ffi::lua_State) {
    // SAFETY: the caller is a guard.
    unsafe {
        if resolve_proxy(lua) {
            ffi::luaL_error(lua, c"Attempt to modify a readonly table".as_ptr());
        }
    }
}

unsafe extern "C-unwind" fn write(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe {
        refuse_proxy(lua);
        call_original(lua)
    }
}

/// Takes a missing argument for nil.
unsafe extern "C-unwind" fn rawset(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe {
        ffi::lua_settop(lua, 3);
        write(lua)
    }
}

/// Lets a script read its memory use, but not control the collector.
unsafe extern "C-unwind" fn collectgarbage(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard, and only a string is read as one.
    unsafe {
        ffi::lua_settop(lua, 1);
        if ffi::lua_type(lua, 1) == ffi::LUA_TSTRING && text(lua, 1) == b"count" {
            return call_original(lua);
        }
        ffi::lua_pushnumber(lua, 0.0);
    }
    1
}

unsafe extern "C-unwind" fn pairs(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` gave it `next` as its upvalue.
    unsafe {
        ffi::luaL_checktype(lua, 1, ffi::LUA_TTABLE);
        ffi::lua_pushvalue(lua, ffi::lua_upvalueindex(1));
        ffi::lua_pushvalue(lua, 1);
        ffi::lua_pushnil(lua);
    }
    3
}

unsafe extern "C-unwind" fn insert(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe {
        let count = ffi::lua_gettop(lua);
        if count != 2 || ffi::lua_istable(lua, 1) == 0 {
            return shift(lua, count == 3);
        }
        // Appending is so common that it bypasses the original, which would repeat these checks.
        refuse_proxy(lua);
        ffi::lua_rawseti_(lua, 1, (ffi::lua_objlen(lua, 1) as c_int).wrapping_add(1));
    }
    0
}

unsafe extern "C-unwind" fn remove(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe { shift(lua, ffi::lua_tointeger_(lua, 2) as c_int > 0) }
}

unsafe fn shift(lua: *mut ffi::lua_State, has_position: bool) -> c_int {
    // SAFETY: the caller is a guard.
    unsafe {
        refuse_proxy(lua);
        let position = || i64::from(ffi::lua_tointeger_(lua, 2) as c_int);
        if has_position && ffi::lua_istable(lua, 1) != 0 && ffi::lua_objlen(lua, 1) as i64 - position() > SHIFTED_MAX {
            return ffi::luaL_argerror(lua, 2, c"position out of bounds".as_ptr());
        }
        call_original(lua)
    }
}

/// Returns early for an empty string. Repeating it takes time but no memory, so no limit would stop it.
unsafe extern "C-unwind" fn rep(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe {
        if ffi::lua_type(lua, 1) == ffi::LUA_TSTRING && ffi::lua_objlen(lua, 1) == 0 {
            ffi::luaL_checkinteger(lua, 2);
            ffi::lua_settop(lua, 1);
            return 1;
        }
        call_original(lua)
    }
}

unsafe extern "C-unwind" fn sort(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe {
        let is_plain = ffi::lua_gettop(lua) == 1 && ffi::lua_istable(lua, 1) != 0;
        if is_plain && sort_numbers(lua) { 0 } else { call_original(lua) }
    }
}

/// Sorts the first argument outside of Lua, whose own sort spends most of its time in the C API. Returns false unless
/// all elements are numbers. NaN and negative zero are left to Lua too, because their places depend on the algorithm.
unsafe extern "C" fn sort_numbers(lua: *mut ffi::lua_State) -> bool {
    // SAFETY: the caller has checked that the argument is a table. Reading an element and replacing one that exists
    // cannot fail, so nothing jumps over the vector.
    unsafe {
        let element = |at| {
            let is_number = ffi::lua_rawgeti(lua, 1, at) == ffi::LUA_TNUMBER;
            let number = is_number.then(|| ffi::lua_tonumber(lua, -1));
            ffi::lua_pop(lua, 1);
            number.filter(|number| !number.is_nan() && number.to_bits() != (-0.0_f64).to_bits())
        };
        let len = ffi::lua_objlen(lua, 1) as c_int;
        let Some(mut numbers) = (1..=len.into()).map(element).collect::<Option<Vec<_>>>() else { return false };
        numbers.sort_unstable_by(f64::total_cmp);
        for (number, at) in numbers.into_iter().zip(1..) {
            ffi::lua_pushnumber(lua, number);
            ffi::lua_rawseti_(lua, 1, at);
        }
    }
    true
}

/// Sorts with an explicit comparison function, because function calls reach the interrupt hook.
unsafe extern "C-unwind" fn timed_sort(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `install` made this a guard.
    unsafe {
        if ffi::lua_gettop(lua) > 0 && ffi::lua_isnoneornil(lua, 2) != 0 {
            ffi::lua_settop(lua, 1);
            ffi::lua_pushcclosure(lua, less_than, 0);
        }
        call_original(lua)
    }
}

unsafe extern "C-unwind" fn less_than(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `table.sort` calls it with two values.
    unsafe { ffi::lua_pushboolean(lua, ffi::lua_lessthan(lua, 1, 2)) };
    1
}
