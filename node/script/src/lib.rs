//! Lua scripts as Redis runs them: Lua 5.1, sandboxed, with `redis`, `cjson`, `cmsgpack`, `bit` and `struct`.
//!
//! Owns interpreters ([`Interpreter`]) and their compiled scripts. In: a script with its keys and arguments, and a
//! [`Host`] that executes its commands. Out: one reply. The host decides what a script may access, how long it may run,
//! and what happens to its writes. This crate sees no data. A script that runs on a [`Fiber`] can be suspended whenever
//! the host is polled.
//!
//! Scripts can neither create globals nor modify the libraries. `prelude.lua` builds this sandbox. Only the settings of
//! `cjson` and the variables of function libraries outlive a script.

mod arguments;
mod bit;
mod catching;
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
mod loading;
mod packing;
mod patterns;
mod random;
mod reply;
mod values;
mod work;

pub use fiber::{Fiber, Progress, ResumeAction, Stack, is_on_fiber, suspend};
pub use interpreter::{
    Host, HostReply, Interpreter, Limits, OUT_OF_MEMORY, REDIS_VERSION, Script, ScriptFlags, Tick, library_name,
};
pub use loading::{LoadHost, compile_library, log, run_library};
