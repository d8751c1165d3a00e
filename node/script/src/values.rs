//! Reads and builds nested Lua values on Lua's stack, for library functions and the replies of scripts.
//!
//! `mlua` makes a protected call for each string, table and field that it creates, and keeps a reference for each
//! string and table that it reads. This module works inside the protected call that runs the script.
//!
//! This is one of the modules with `unsafe` code. It keeps invariants 1, 2 and 4 of `direct`. **Invariant 1 also binds
//! its callers**: any method of [`Table`] or [`Builder`] may jump over their frames, so a value that needs dropping
//! must be owned outside of the protected call.

#![allow(unsafe_code, reason = "the safe wrapper of Lua's C interface costs most of the time of a conversion")]

use std::ffi::c_int;
use std::marker::PhantomData;

use mlua::{Error, ffi};

use crate::arguments::Failure;
use crate::direct::{push_text, text};
use crate::work::WorkMeter;

pub(crate) type ValueResult<T> = Result<T, Failure>;

/// A Lua value that stays on the stack for `'a`.
#[derive(Clone, Copy)]
pub(crate) enum Item<'a> {
    Nil,
    /// `cjson.null`.
    Null,
    Boolean(bool),
    Number(f64),
    Text(&'a [u8]),
    Table(Table<'a>),
    /// A value of another type, with the name of that type.
    Other(&'static str),
}

/// Calls `visit` with the value on top of the stack, and stores its error in `failure`. The caller is in a protected
/// call, and has nothing to drop (1).
pub(crate) unsafe fn read_top(
    lua: *mut ffi::lua_State,
    visit: &mut impl FnMut(Item<'_>) -> ValueResult<()>,
    failure: &mut Option<Failure>,
) {
    // SAFETY: the caller has pushed a value, which stays on the stack during the visit.
    run(lua, &mut |lua| visit(unsafe { Item::at(lua, ffi::lua_gettop(lua)) }), failure);
}

/// A panic in `work` aborts the process here, before it can unwind into Lua (2).
extern "C" fn run<F: FnMut(*mut ffi::lua_State) -> ValueResult<()>>(
    lua: *mut ffi::lua_State,
    work: &mut F,
    failure: &mut Option<Failure>,
) {
    if let Err(error) = work(lua) {
        *failure = Some(error);
        // SAFETY: emptying the stack cannot fail, and `work` no longer borrows from it.
        unsafe { ffi::lua_settop(lua, 0) };
    }
}

/// Makes room for `count` more values on the stack.
unsafe fn reserve(lua: *mut ffi::lua_State, count: c_int) -> ValueResult<()> {
    // SAFETY: the caller is in a protected call.
    if unsafe { ffi::lua_checkstack(lua, count) } == 0 { Err(Error::StackError.into()) } else { Ok(()) }
}

impl Item<'_> {
    /// Borrows the value at a positive stack index. The result is valid while the value stays there.
    pub(crate) unsafe fn at(lua: *mut ffi::lua_State, index: c_int) -> Self {
        // SAFETY: the caller guarantees a valid index, and each value is read as its own type.
        unsafe {
            match ffi::lua_type(lua, index) {
                ffi::LUA_TNIL => Self::Nil,
                ffi::LUA_TBOOLEAN => Self::Boolean(ffi::lua_toboolean(lua, index) != 0),
                ffi::LUA_TNUMBER => Self::Number(ffi::lua_tonumber(lua, index)),
                ffi::LUA_TSTRING => Self::Text(text(lua, index)),
                ffi::LUA_TTABLE => Self::Table(Table { lua, index, stack: PhantomData }),
                ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(lua, index).is_null() => Self::Null,
                ffi::LUA_TFUNCTION => Self::Other("function"),
                ffi::LUA_TTHREAD => Self::Other("thread"),
                _ => Self::Other("userdata"),
            }
        }
    }

    /// Returns the name of the value's type, as Lua's `type` does.
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Self::Nil => "nil",
            Self::Null => "userdata",
            Self::Boolean(_) => "boolean",
            Self::Number(_) => "number",
            Self::Text(_) => "string",
            Self::Table(_) => "table",
            Self::Other(name) => name,
        }
    }
}

/// A table on the stack. Its methods ignore its metatable, and leave the stack as they found it.
#[derive(Clone, Copy)]
pub(crate) struct Table<'a> {
    lua: *mut ffi::lua_State,
    index: c_int,
    stack: PhantomData<&'a ()>,
}

impl Table<'_> {
    /// Returns whether `accepts` is true for all keys. It stops at the first key for which it is not.
    pub(crate) fn all_keys(self, mut accepts: impl FnMut(Item<'_>) -> bool) -> ValueResult<bool> {
        // SAFETY: `walk` passes the index of a key, which stays on the stack during the call.
        self.walk(|key| Ok(accepts(unsafe { Item::at(self.lua, key) })))
    }

    /// Calls `visit` with each key and its value, in the order of `pairs`.
    pub(crate) fn for_each_pair(self, mut visit: impl FnMut(Item<'_>, Item<'_>) -> ValueResult<()>) -> ValueResult<()> {
        // SAFETY: as in `all_keys`; the value is above its key.
        self.walk(|key| unsafe { visit(Item::at(self.lua, key), Item::at(self.lua, key + 1)) }.map(|()| true))?;
        Ok(())
    }

    /// Calls `visit` with the value of a field.
    #[inline]
    pub(crate) fn with_field<T>(self, name: &str, visit: impl FnOnce(Item<'_>) -> ValueResult<T>) -> ValueResult<T> {
        // SAFETY: the table is on the stack, room is reserved, and the value stays on the stack during its visit.
        unsafe {
            reserve(self.lua, 1)?;
            let top = ffi::lua_gettop(self.lua);
            push_text(self.lua, name.as_bytes());
            ffi::lua_rawget_(self.lua, self.index);
            let result = visit(Item::at(self.lua, top + 1));
            ffi::lua_settop(self.lua, top);
            result
        }
    }

    /// Counts the values at the keys from 1 up to the first nil.
    pub(crate) fn sequence_len(self) -> ValueResult<c_int> {
        // SAFETY: the table is on the stack, and room is reserved.
        unsafe {
            reserve(self.lua, 1)?;
            let has_value = |at: &c_int| {
                let kind = ffi::lua_rawgeti(self.lua, self.index, (*at).into());
                ffi::lua_pop(self.lua, 1);
                kind != ffi::LUA_TNIL
            };
            Ok((1..c_int::MAX).take_while(has_value).last().unwrap_or(0))
        }
    }

    /// Calls `visit` with the values at the keys from 1 to `len`.
    pub(crate) fn for_each_element(
        self,
        len: c_int,
        mut visit: impl FnMut(Item<'_>) -> ValueResult<()>,
    ) -> ValueResult<()> {
        // SAFETY: the table is on the stack, room is reserved, and each value stays on the stack during its visit.
        unsafe {
            reserve(self.lua, 1)?;
            let top = ffi::lua_gettop(self.lua);
            (1..=len).try_for_each(|at| {
                ffi::lua_rawgeti_(self.lua, self.index, at);
                let result = visit(Item::at(self.lua, top + 1));
                ffi::lua_settop(self.lua, top);
                result
            })
        }
    }

    /// Pushes each key and its value, and calls `step` with the key's index, until `step` returns false or fails.
    fn walk(self, mut step: impl FnMut(c_int) -> ValueResult<bool>) -> ValueResult<bool> {
        // SAFETY: the table is on the stack, and room is reserved. No Lua code runs, so the table gains no key. The
        // garbage collector may remove pairs of a weak table, but not the current pair, which is on the stack.
        unsafe {
            reserve(self.lua, 2)?;
            let top = ffi::lua_gettop(self.lua);
            ffi::lua_pushnil(self.lua);
            while ffi::lua_next(self.lua, self.index) != 0 {
                match step(top + 1) {
                    Ok(true) => ffi::lua_settop(self.lua, top + 1),
                    end => {
                        ffi::lua_settop(self.lua, top);
                        return end;
                    }
                }
            }
        }
        Ok(true)
    }
}

/// Pushes the results of a C function, and polls the host periodically.
pub(crate) struct Builder<'a> {
    lua: *mut ffi::lua_State,
    work: WorkMeter<'a>,
    /// How many values it has on the stack.
    height: c_int,
    /// For how many values the stack is known to have room.
    room: c_int,
}

impl<'a> Builder<'a> {
    /// The caller is a C function that has pushed nothing yet, and uses the builder only during its own call.
    pub(crate) unsafe fn new(lua: *mut ffi::lua_State, work: WorkMeter<'a>) -> Self {
        Self { lua, work, height: 0, room: ffi::LUA_MINSTACK }
    }

    pub(crate) fn len(&self) -> c_int {
        self.height
    }

    pub(crate) fn nil(&mut self) -> ValueResult<()> {
        // SAFETY: `push` has made room, inside a protected call.
        self.push(|lua| unsafe { ffi::lua_pushnil(lua) })
    }

    /// Pushes `cjson.null`.
    pub(crate) fn null(&mut self) -> ValueResult<()> {
        // SAFETY: as in `nil`.
        self.push(|lua| unsafe { ffi::lua_pushlightuserdata(lua, std::ptr::null_mut()) })
    }

    pub(crate) fn boolean(&mut self, boolean: bool) -> ValueResult<()> {
        // SAFETY: as in `nil`.
        self.push(|lua| unsafe { ffi::lua_pushboolean(lua, boolean.into()) })
    }

    #[inline]
    pub(crate) fn number(&mut self, number: f64) -> ValueResult<()> {
        // SAFETY: as in `nil`.
        self.push(|lua| unsafe { ffi::lua_pushnumber(lua, number) })
    }

    pub(crate) fn text(&mut self, text: &[u8]) -> ValueResult<()> {
        // SAFETY: as in `nil`.
        self.push(|lua| unsafe { push_text(lua, text) })
    }

    /// Pushes an empty table. It reserves no fields, because that would change the order of `pairs`.
    pub(crate) fn table(&mut self) -> ValueResult<()> {
        // SAFETY: as in `nil`.
        self.push(|lua| unsafe { ffi::lua_createtable(lua, 0, 0) })
    }

    /// Pops a value, and stores it at the key `at` of the table below it.
    pub(crate) fn set_element(&mut self, at: c_int) {
        self.pop_into_table(1);
        // SAFETY: `pop_into_table` has checked the stack, and this runs inside a protected call.
        unsafe { ffi::lua_rawseti_(self.lua, -2, at) }
    }

    /// Pops a value and the key below it, and stores them in the table below both. Lua refuses nil and NaN as keys.
    pub(crate) fn set_field(&mut self) {
        self.pop_into_table(2);
        // SAFETY: as in `set_element`.
        unsafe { ffi::lua_rawset(self.lua, -3) }
    }

    /// Removes the last value.
    pub(crate) fn pop(&mut self) {
        assert!(self.height > 0, "a value is pushed before it is popped");
        self.height -= 1;
        // SAFETY: the value is the builder's own, so nothing borrows it.
        unsafe { ffi::lua_pop(self.lua, 1) }
    }

    /// Moves the last value in front of all others.
    pub(crate) fn rotate(&mut self) {
        if self.height > 1 {
            // SAFETY: the index is that of the builder's first value.
            unsafe { ffi::lua_insert(self.lua, -self.height) }
        }
    }

    /// Makes room for a value, which `push_one` must push.
    #[inline]
    pub(crate) fn push(&mut self, push_one: impl FnOnce(*mut ffi::lua_State)) -> ValueResult<()> {
        self.work.begin_value(0)?;
        if self.height == self.room {
            // SAFETY: a builder exists only inside a protected call. Lua keeps reserved room until the call ends.
            unsafe { reserve(self.lua, 1)? };
            self.room += 1;
        }
        push_one(self.lua);
        self.height += 1;
        Ok(())
    }

    /// Accounts for `count` values that are about to be popped, and checks that a table is below them.
    fn pop_into_table(&mut self, count: c_int) {
        self.height -= count;
        // SAFETY: with a positive height, the index is that of one of the builder's values.
        let is_table = self.height > 0 && unsafe { ffi::lua_type(self.lua, -count - 1) } == ffi::LUA_TTABLE;
        assert!(is_table, "a table is pushed before its contents");
    }
}
