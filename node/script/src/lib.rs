//! Lua scripts as Redis runs them: Lua 5.1, sandboxed, with `redis`, `cjson`, `cmsgpack`, `bit` and `struct`.
//!
//! Owns interpreters ([`Interpreter`]) with the scripts that they have compiled. In: a script with its keys and arguments, and a [`Host`] that
//! executes commands for it. Out: one reply. What a script may touch, how long it may run, and what becomes of its writes is the host's
//! business; this crate sees neither data nor a clock. On a [`Fiber`] a script can be left half-way, whenever the host is asked for that.
//!
//! Scripts leave nothing behind: they can make no global, and the libraries that they see cannot be changed. `prelude.lua` builds that.

mod arguments;
mod bit;
mod cjson;
mod cmsgpack;
mod current;
mod declared_keys;
mod direct;
mod fiber;
mod guards;
mod interpreter;
mod interrupt;
mod json_parser;
mod packing;
mod patterns;
mod random;
mod reply;
mod work;

pub use fiber::{AfterRest, Fiber, Progress, Stack, is_on_fiber, rest};
pub use interpreter::{
    Declared, Host, HostReply, Interpreter, LibraryFunction, Limits, OUT_OF_MEMORY, Script, Tick, library_name,
};
