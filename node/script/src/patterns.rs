//! `string.find`, `match`, `gmatch` and `gsub`, implemented with a matcher that can be interrupted.
//!
//! Lua's own matcher never reaches the interrupt hook, and a short pattern can backtrack for years.
//!
//! This is one of the modules with `unsafe` code. It keeps invariants 1 and 4 of `direct`. Every function here runs in
//! the frame of a C function that Lua called.

#![allow(unsafe_code, reason = "errors must read as those of Lua's C functions; see the invariants above")]

mod matcher;

use std::ffi::c_int;
use std::mem::MaybeUninit;

use mlua::{Lua, Result, Table, ffi};

use crate::direct::{push_text, text};
use crate::interrupt;
use matcher::{Capture, MatchResult, Matcher};

/// How many repetitions a pattern may have. Each uses a few hundred bytes of a stack of several megabytes.
const REPETITIONS_MAX: usize = 1_000;

pub(crate) fn install(lua: &Lua) -> Result<()> {
    let string: Table = lua.globals().get("string")?;
    let functions: [(&str, ffi::lua_CFunction); 5] =
        [("find", find), ("match", first_match), ("gmatch", gmatch), ("gfind", gmatch), ("gsub", gsub)];
    // SAFETY: these functions keep the invariants above.
    functions.into_iter().try_for_each(|(name, function)| string.set(name, unsafe { lua.create_c_function(function)? }))
}

unsafe extern "C-unwind" fn find(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: the strings stay on the stack, and nothing here has anything to drop.
    unsafe {
        let mut matcher = matcher_of(lua, 1);
        let pattern = string_at(lua, 2);
        let from = start_argument(lua, matcher.subject);
        let has_special = || until_zero(pattern).iter().any(|byte| b"^$*+?.([%-".contains(byte));
        let found = if ffi::lua_toboolean(lua, 4) == 0 && has_special() {
            let (pattern, is_anchored) = split_anchor(or_raise(lua, check_complexity(pattern)));
            or_raise(lua, matcher.find(pattern, from, is_anchored))
        } else {
            matcher.find_plain(pattern, from)
        };
        let Some((start, end)) = found else {
            ffi::lua_pushnil(lua);
            return 1;
        };
        ffi::lua_pushnumber(lua, (start + 1) as f64);
        ffi::lua_pushnumber(lua, end as f64);
        2 + push_captures(lua, matcher.captures())
    }
}

unsafe extern "C-unwind" fn first_match(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `find`.
    unsafe {
        let mut matcher = matcher_of(lua, 1);
        let (pattern, is_anchored) = split_anchor(or_raise(lua, check_complexity(string_at(lua, 2))));
        let from = start_argument(lua, matcher.subject);
        let Some((start, end)) = or_raise(lua, matcher.find(pattern, from, is_anchored)) else {
            ffi::lua_pushnil(lua);
            return 1;
        };
        push_captures(lua, or_whole(matcher.captures(), &Capture::Text(matcher.slice(start, end))))
    }
}

unsafe extern "C-unwind" fn gmatch(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `find`.
    unsafe {
        string_at(lua, 1);
        or_raise(lua, check_complexity(string_at(lua, 2)));
        ffi::lua_settop(lua, 2);
        ffi::lua_pushnumber(lua, 0.0);
        ffi::lua_pushcclosure(lua, next_match, 3);
    }
    1
}

unsafe extern "C-unwind" fn next_match(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: `gmatch` made the closure with these upvalues, which keep the strings alive.
    unsafe {
        let [subject, pattern, offset] = [1, 2, 3].map(ffi::lua_upvalueindex);
        let mut matcher = matcher_of(lua, subject);
        let found = matcher.find(until_zero(text(lua, pattern)), ffi::lua_tonumber(lua, offset) as usize, false);
        let Some((start, end)) = or_raise(lua, found) else { return 0 };
        ffi::lua_pushnumber(lua, end.max(start + 1) as f64);
        ffi::lua_replace(lua, offset);
        push_captures(lua, or_whole(matcher.captures(), &Capture::Text(matcher.slice(start, end))))
    }
}

unsafe extern "C-unwind" fn gsub(lua: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `find`. The buffer does not move, and the stack is balanced between its operations.
    unsafe {
        let mut matcher = matcher_of(lua, 1);
        let (pattern, is_anchored) = split_anchor(or_raise(lua, check_complexity(string_at(lua, 2))));
        let count_max = ffi::luaL_optinteger(lua, 4, c_int::MAX.into()) as c_int;
        let count_max = if is_anchored { count_max.min(1) } else { count_max };
        let template = match ffi::lua_type(lua, 3) {
            ffi::LUA_TSTRING | ffi::LUA_TNUMBER => Some(string_at(lua, 3)),
            ffi::LUA_TFUNCTION | ffi::LUA_TTABLE => None,
            _ => return ffi::luaL_argerror(lua, 3, c"string/function/table expected".as_ptr()),
        };
        let mut buffer = MaybeUninit::<ffi::luaL_Buffer>::uninit();
        let out = buffer.as_mut_ptr();
        ffi::luaL_buffinit(lua, out);
        let mut count = 0;
        let mut copied = 0;
        let mut from = 0;
        while count < count_max
            && let Some((start, end)) = or_raise(lua, matcher.find(pattern, from, is_anchored))
        {
            matcher.count_steps(template.map_or(0, <[u8]>::len));
            append(out, matcher.slice(copied, start));
            let whole = Capture::Text(matcher.slice(start, end));
            let captures = or_whole(matcher.captures(), &whole);
            match template {
                Some(template) => expand(lua, out, template, whole, captures),
                None => {
                    push_replacement(lua, whole, captures);
                    ffi::luaL_addvalue(out);
                }
            }
            (count, copied, from) = (count + 1, end, end.max(start + 1));
        }
        append(out, matcher.rest(copied));
        ffi::luaL_pushresult(out);
        ffi::lua_pushnumber(lua, count.into());
    }
    2
}

/// Appends a replacement string, in which `%0` to `%9` stand for the match and its captures.
unsafe fn expand(
    lua: *mut ffi::lua_State,
    out: *mut ffi::luaL_Buffer,
    template: &[u8],
    whole: Capture<'_>,
    captures: &[Capture<'_>],
) {
    let mut bytes = template.iter().copied();
    while let Some(byte) = bytes.next() {
        // SAFETY: as in `gsub`.
        unsafe {
            let capture = match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
                Some(b'0') => Some(&whole),
                Some(digit @ b'1'..=b'9') => captures.get(usize::from(digit - b'1')),
                escaped => {
                    append(out, &[escaped.unwrap_or(byte)]);
                    continue;
                }
            };
            push_captures(lua, &[*or_raise(lua, capture.ok_or(c"invalid capture index"))]);
            ffi::luaL_addvalue(out);
        }
    }
}

/// Pushes the replacement for a match, taken from the function or table in the third argument.
unsafe fn push_replacement(lua: *mut ffi::lua_State, whole: Capture<'_>, captures: &[Capture<'_>]) {
    // SAFETY: as in `gsub`.
    unsafe {
        if ffi::lua_type(lua, 3) == ffi::LUA_TFUNCTION {
            ffi::lua_pushvalue(lua, 3);
            ffi::lua_call(lua, push_captures(lua, captures), 1);
        } else {
            push_captures(lua, &[*captures.first().unwrap_or(&whole)]);
            ffi::lua_gettable_(lua, 3);
        }
        if ffi::lua_toboolean(lua, -1) == 0 {
            ffi::lua_pop(lua, 1);
            push_captures(lua, &[whole]);
        } else if ffi::lua_isstring(lua, -1) == 0 {
            ffi::luaL_error(lua, c"invalid replacement value (a %s)".as_ptr(), ffi::luaL_typename(lua, -1));
        }
    }
}

unsafe fn append(out: *mut ffi::luaL_Buffer, bytes: &[u8]) {
    if !bytes.is_empty() {
        // SAFETY: as in `gsub`; Lua copies the bytes.
        unsafe { ffi::luaL_addlstring(out, bytes.as_ptr().cast(), bytes.len()) }
    }
}

unsafe fn push_captures(lua: *mut ffi::lua_State, captures: &[Capture<'_>]) -> c_int {
    let count = captures.len() as c_int;
    // SAFETY: as in `find`. The stack space is reserved first.
    unsafe {
        ffi::luaL_checkstack_(lua, count, c"too many captures".as_ptr());
        for capture in captures {
            match *capture {
                Capture::Open(_) => or_raise(lua, Err(c"unfinished capture")),
                Capture::Text(text) => push_text(lua, text),
                Capture::Position(offset) => ffi::lua_pushnumber(lua, (offset + 1) as f64),
            }
        }
    }
    count
}

unsafe fn matcher_of<'a>(lua: *mut ffi::lua_State, index: c_int) -> Matcher<'a, impl Fn() + Copy> {
    // SAFETY: the caller uses the matcher within its own call, and leaves room for a value on the stack.
    unsafe { Matcher::new(string_at(lua, index), move || interrupt::poll(lua)) }
}

unsafe fn string_at<'a>(lua: *mut ffi::lua_State, index: c_int) -> &'a [u8] {
    let mut len = 0;
    // SAFETY: the check converts a number in place, raises an error for any other type, and returns the string's bytes.
    unsafe {
        let at = ffi::luaL_checklstring(lua, index, &raw mut len);
        std::slice::from_raw_parts(at.cast(), len)
    }
}

/// Converts the third argument to an offset. Lua counts from 1, or backwards from -1.
unsafe fn start_argument(lua: *mut ffi::lua_State, subject: &[u8]) -> usize {
    // SAFETY: as in `find`.
    let position = unsafe { ffi::luaL_optinteger(lua, 3, 1) };
    let distance = usize::try_from(position.unsigned_abs()).unwrap_or(usize::MAX);
    if position < 0 { subject.len().saturating_sub(distance) } else { distance.saturating_sub(1).min(subject.len()) }
}

unsafe fn or_raise<T: Copy>(lua: *mut ffi::lua_State, result: MatchResult<T>) -> T {
    // SAFETY: as in `find`.
    result.unwrap_or_else(|message| unsafe {
        ffi::luaL_where(lua, 1);
        push_text(lua, message.to_bytes());
        ffi::lua_concat(lua, 2);
        ffi::lua_error(lua)
    })
}

/// A pattern without captures captures its whole match.
fn or_whole<'c, 'a>(captures: &'c [Capture<'a>], whole: &'c Capture<'a>) -> &'c [Capture<'a>] {
    if captures.is_empty() { std::slice::from_ref(whole) } else { captures }
}

/// Refuses a pattern that could overflow the stack. The count is conservative, because it includes literal `?`, `*`,
/// `+` and `-`.
fn check_complexity(pattern: &[u8]) -> MatchResult<&[u8]> {
    let pattern = until_zero(pattern);
    let repetitions = pattern.iter().filter(|byte| matches!(byte, b'?' | b'*' | b'+' | b'-')).count();
    if repetitions > REPETITIONS_MAX { Err(c"pattern too complex") } else { Ok(pattern) }
}

/// A pattern of Lua 5.1 ends at a zero byte.
fn until_zero(pattern: &[u8]) -> &[u8] {
    pattern.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn split_anchor(pattern: &[u8]) -> (&[u8], bool) {
    pattern.strip_prefix(b"^").map_or((pattern, false), |rest| (rest, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_and_errors_equal_those_of_standard_lua() {
        let lua = Lua::new();
        lua.load("standard = {} for name, value in pairs(string) do standard[name] = value end").exec().unwrap();
        install(&lua).unwrap();
        let matches: usize = lua.load(include_str!("patterns/compare.lua")).eval().unwrap();
        assert!(matches > 3_000, "only {matches} patterns matched");
    }
}
