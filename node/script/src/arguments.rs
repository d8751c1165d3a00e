//! Lua library functions that are written in Rust. They read their arguments from Lua's stack and push their results
//! there. They convert arguments and report errors like their C originals, because scripts display and compare the
//! error messages.
//!
//! In: Rust functions that take a [`Call`]. Out: a table of Lua functions whose errors include the script line that
//! called them.
//!
//! This is one of the modules with `unsafe` code. It keeps invariants 1, 2 and 4 of `direct`. **Invariant 1 also binds
//! the library functions**: [`Arguments::string`], [`Call::stringify`] and any method of a `Builder` or a `Table` may
//! jump over their frames, so they may own nothing that needs dropping across such a call. Two more invariants:
//! 1. A function's first upvalue is its [`Entry`], and its second keeps the entry's settings alive. The [`State`] lives
//!    as long as the interpreter.
//! 2. The scratch buffer is borrowed only while no Lua code runs, so at most one reference to it exists.

#![allow(unsafe_code, reason = "a call through `mlua` costs several times as much as most library functions")]

use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::io::Write;
use std::rc::Rc;

use mlua::{Error, Lua, Result, Table, ffi};

use crate::catching;
use crate::direct::text;
use crate::interpreter::{State, describe};
use crate::values::{Builder, Item, ValueResult};
use crate::work::{Output, WorkMeter};

/// A library function. It returns to Lua the values that it pushes.
pub(crate) type Native<T = ()> = fn(&mut Call<'_, T>) -> ValueResult<()>;
/// The functions of a library, with their names.
pub(crate) type Functions<T = ()> = &'static [(&'static CStr, Native<T>)];

/// An error of a library function.
pub(crate) enum Failure {
    /// An invalid argument: its position, and the reason.
    Argument(usize, String),
    Message(String),
    /// An error reply, which is raised like that of a command.
    Reply(&'static str),
    Lua(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Lua(error)
    }
}

impl Failure {
    pub(crate) fn message(text: impl Into<String>) -> Self {
        Self::Message(text.into())
    }

    /// Returns the message without a line or a function's name.
    pub(crate) fn into_text(self) -> String {
        match self {
            Self::Argument(_, text) | Self::Message(text) => text,
            Self::Reply(text) => text.into(),
            Self::Lua(error) => describe(&error),
        }
    }
}

/// Creates a library.
pub(crate) fn open<T: Copy + Default>(lua: &Lua, state: &Rc<State>, functions: Functions<T>) -> Result<Table> {
    // SAFETY: `exec_raw` protects the closure, which has nothing to drop.
    unsafe { lua.exec_raw((), |lua| push_library(lua, state, functions)) }
}

/// One call of a library function.
pub(crate) struct Call<'a, T = ()> {
    pub(crate) args: Arguments,
    pub(crate) results: Builder<'a>,
    pub(crate) state: &'a State,
    /// Each instance of a library has its own settings, which its functions share.
    pub(crate) settings: &'a Cell<T>,
}

impl<'a, T: Copy + Default> Call<'a, T> {
    /// Returns the arguments, the results, and an empty buffer that needs no dropping.
    pub(crate) fn with_buffer(&mut self) -> (&Arguments, &mut Builder<'a>, Output<'_>) {
        // SAFETY: only `stringify` runs Lua code, and it cannot be called during this borrow of `self` (2).
        let bytes = unsafe { &mut *self.state.scratch.as_ptr() };
        (&self.args, &mut self.results, Output::new(bytes, self.state))
    }

    /// Pushes a new instance of a library.
    pub(crate) fn push_library(&mut self, functions: Functions<T>) -> ValueResult<()> {
        // SAFETY: this is a protected call, and one value remains on the stack.
        self.results.push(|lua| unsafe { push_library(lua, self.state, functions) })
    }

    /// Replaces an argument with the result of `tostring`, which may run a metamethod of the script.
    pub(crate) fn stringify(&mut self, number: usize) {
        let (lua, Some(index)) = (self.args.lua, self.args.index(number)) else { return };
        // SAFETY: this is a protected call, and the argument is not borrowed during this borrow of `self`.
        unsafe {
            ffi::luaL_checkstack_(lua, 2, c"too many arguments".as_ptr());
            ffi::lua_getglobal_(lua, c"tostring".as_ptr());
            ffi::lua_pushvalue(lua, index);
            ffi::lua_call(lua, 1, 1);
            ffi::lua_replace(lua, index);
        }
    }
}

/// The arguments of a call, at the bottom of the stack. Positions start at 1.
pub(crate) struct Arguments {
    lua: *mut ffi::lua_State,
    len: usize,
}

impl Arguments {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    fn index(&self, number: usize) -> Option<c_int> {
        (1..=self.len).contains(&number).then_some(number as c_int)
    }

    #[inline]
    pub(crate) fn value(&self, number: usize) -> Option<Item<'_>> {
        // SAFETY: the index is that of an argument, which stays on the stack during this borrow.
        self.index(number).map(|index| unsafe { Item::at(self.lua, index) })
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = Item<'_>> {
        (1..=self.len).filter_map(|number| self.value(number))
    }

    /// Returns whether an argument is present and not nil.
    pub(crate) fn has(&self, number: usize) -> bool {
        !matches!(self.value(number), None | Some(Item::Nil))
    }

    /// Returns a string argument. A number is converted in place, as Lua converts it.
    #[inline]
    pub(crate) fn string(&self, number: usize) -> ValueResult<&[u8]> {
        match self.index(number) {
            // SAFETY: as in `value`. The conversion may fail, inside a protected call.
            Some(index) if unsafe { ffi::lua_isstring(self.lua, index) } != 0 => Ok(unsafe { text(self.lua, index) }),
            _ => Err(self.type_error(number, "string")),
        }
    }

    /// Returns a number argument. A string is converted as Lua converts it.
    #[inline]
    pub(crate) fn number(&self, number: usize) -> ValueResult<f64> {
        let mut is_number = 0;
        // SAFETY: as in `value`.
        match self.index(number).map(|index| unsafe { ffi::lua_tonumberx(self.lua, index, &raw mut is_number) }) {
            Some(value) if is_number != 0 => Ok(value),
            _ => Err(self.type_error(number, "number")),
        }
    }

    /// Returns a number argument, truncated to an integer.
    pub(crate) fn integer(&self, number: usize) -> ValueResult<i64> {
        const TWO_POW_63: f64 = 9_223_372_036_854_775_808.0;
        let value = self.number(number)?;
        // Out-of-range values become `i64::MIN`, as on x86-64.
        Ok(if (-TWO_POW_63..TWO_POW_63).contains(&value) { value as i64 } else { i64::MIN })
    }

    /// Like `integer`, but returns `default` if the argument is absent or nil.
    pub(crate) fn integer_or(&self, number: usize, default: i64) -> ValueResult<i64> {
        if self.has(number) { self.integer(number) } else { Ok(default) }
    }

    #[cold]
    fn type_error(&self, number: usize, expected: &str) -> Failure {
        let found = self.value(number).map_or("no value", Item::type_name);
        Failure::Argument(number, format!("{expected} expected, got {found}"))
    }
}

/// What a call needs to know about its function. Lua owns it as a userdata.
#[derive(Clone, Copy)]
struct Entry<T> {
    function: Native<T>,
    state: *const State,
    settings: *const Cell<T>,
}

/// Pushes a table of functions. The caller is in a protected call, and has nothing to drop.
unsafe fn push_library<T: Copy + Default>(lua: *mut ffi::lua_State, state: &State, functions: Functions<T>) {
    // SAFETY: room is reserved, and the upvalues are those that `enter` expects (1).
    unsafe {
        ffi::luaL_checkstack_(lua, 4, c"too many arguments".as_ptr());
        ffi::lua_createtable(lua, 0, functions.len() as c_int);
        let settings = push_userdata(lua, T::default()).cast();
        for &(name, function) in functions {
            push_userdata(lua, Entry::<T> { function, state, settings });
            ffi::lua_pushvalue(lua, -2);
            ffi::lua_pushcclosure(lua, enter::<T>, 2);
            ffi::lua_setfield(lua, -3, name.as_ptr());
        }
        ffi::lua_pop(lua, 1);
    }
}

unsafe fn push_userdata<T: Copy>(lua: *mut ffi::lua_State, value: T) -> *mut T {
    const { assert!(align_of::<T>() <= align_of::<f64>(), "Lua aligns a userdata like a double") };
    // SAFETY: as in `push_library`. The userdata has the value's size and alignment, and Lua never moves it.
    unsafe {
        let at = ffi::lua_newuserdata(lua, size_of::<T>()).cast::<T>();
        at.write(value);
        at
    }
}

/// The C function behind every library function. A panic aborts the process in `run`, before it can unwind into Lua.
unsafe extern "C-unwind" fn enter<T>(lua: *mut ffi::lua_State) -> c_int {
    extern "C" fn run<T>(lua: *mut ffi::lua_State) -> c_int {
        // SAFETY: `push_library` created the closure (1), and Lua calls it inside a protected call. The failure is
        // dropped before the error is raised.
        unsafe {
            let entry = &*ffi::lua_touserdata(lua, ffi::lua_upvalueindex(1)).cast::<Entry<T>>();
            let state = &*entry.state;
            let args = Arguments { lua, len: ffi::lua_gettop(lua) as usize };
            let results = Builder::new(lua, WorkMeter::new(state));
            let mut call = Call { args, results, state, settings: &*entry.settings };
            let result = (entry.function)(&mut call);
            state.trim_scratch();
            let is_reply = match result {
                Ok(()) => return call.results.len(),
                Err(failure) => write_failure(lua, failure, &mut state.scratch.borrow_mut()),
            };
            catching::raise(lua, &*state.scratch.as_ptr(), is_reply)
        }
    }
    run::<T>(lua)
}

/// Writes the message as `luaL_error` and `luaL_argerror` do. If a script called the function, the message starts with
/// the line of the call. Returns whether it is an error reply.
#[cold]
unsafe fn write_failure(lua: *mut ffi::lua_State, failure: Failure, out: &mut Vec<u8>) -> bool {
    out.clear();
    // SAFETY: these queries cannot fail. Their strings belong to functions that are still running.
    let frame = |level| unsafe {
        let mut frame: ffi::lua_Debug = std::mem::zeroed();
        if ffi::lua_getstack(lua, level, &raw mut frame) != 0 {
            ffi::lua_getinfo(lua, c"nSl".as_ptr(), &raw mut frame);
        }
        let [name, source] = [frame.name, frame.source].map(|at| (!at.is_null()).then(|| CStr::from_ptr(at)));
        (name, source, frame.currentline)
    };
    if matches!(failure, Failure::Argument(..) | Failure::Message(_))
        && let (_, Some(source), line @ 0..) = frame(1)
        && let Ok(source @ ("@user_script" | "@user_function")) = source.to_str()
    {
        // Writing to a vector cannot fail.
        drop(write!(out, "{}:{line}: ", source.trim_start_matches('@')));
    }
    let is_reply = matches!(failure, Failure::Reply(_));
    match failure {
        Failure::Argument(number, reason) => {
            let name = frame(0).0.unwrap_or(c"?").to_string_lossy();
            drop(write!(out, "bad argument #{number} to '{name}' ({reason})"));
        }
        other => out.extend_from_slice(other.into_text().as_bytes()),
    }
    is_reply
}
