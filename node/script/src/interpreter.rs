//! The Lua interpreter: compiles scripts, runs them, and aborts them at the host's request.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::{Error, Function, Lua, LuaOptions, RegistryKey, Result, StdLib, Table, Value, WeakLua};
use ringmaster_engine::{
    LoadId, ParseLimits, ParseStatus, Protocol, ReplyBuf, RequestParser, ScriptId, text_of, write_double,
};

use crate::current::CurrentHost;
use crate::random::Random;
use crate::values::Item;
use crate::work::WorkMeter;
use crate::{declared_keys, direct, guards, interrupt, patterns, reply};
use library::Library;
pub use library::library_name;

/// How much memory an interpreter may always retain between scripts.
const RETAINED_BYTES: usize = 2 << 20;
/// How much of the scratch buffer is retained between calls of library functions.
const SCRATCH_BYTES_MAX: usize = 64 << 10;
/// Compiled scripts may take 1/N of the memory limit.
const COMPILED_DIVISOR: usize = 4;
/// A strict interpreter assumes that a longer script uses undeclared keys. The analysis can take quadratic time.
const ANALYZED_BYTES_MAX: usize = 16 << 10;
/// The most arguments that a script may pass to one command.
const CALL_ARGS_MAX: usize = 1 << 20;

/// Lua's message for a failed allocation. A strict interpreter also uses it as the reason for aborting the script.
pub const OUT_OF_MEMORY: &str = "not enough memory";
const ABANDONED: &str = "abandoned";
/// The Redis version whose commands and replies Ringmaster implements. Clients choose their features by it.
pub const REDIS_VERSION: &str = "7.2.4";

/// The source names that error messages show for scripts and for libraries.
const USER_SCRIPT: &str = "user_script";
const USER_FUNCTION: &str = "user_function";

mod library;
mod native;
mod redis;

/// The resource limits and settings of an interpreter.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub memory_bytes_max: usize,
    /// The host is polled often enough to enforce a time limit, and scripts cannot catch memory errors.
    pub is_strict: bool,
}

/// The flags that a script declares in its `#!` line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptFlags {
    /// The script has a `#!` line, so flags that it does not list are off.
    pub has_shebang: bool,
    pub no_writes: bool,
    /// The script may add data although memory is full.
    pub allows_oom: bool,
    /// The script has a `#!` line without `allow-cross-slot-keys`.
    pub one_slot: bool,
}

/// The host's decision on whether a script continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tick {
    Continue,
    /// The script fails with this error, which it cannot catch.
    Abort(&'static str),
    /// As [`HostReply::Abandon`].
    Abandon,
}

/// The outcome of a command that a script called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostReply {
    /// One reply, which may be an error, is in the buffer.
    Replied,
    /// The script stops immediately, and its reply is discarded.
    Abandon,
    /// As [`Tick::Abort`]. The command has not run.
    Abort(&'static str),
}

/// The server side of a script: executes its commands, and decides whether it may continue.
pub trait Host {
    /// Executes one command. `args[0]` is its name.
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply;
    /// `redis.acl_check_cmd`: returns whether the script's user may call the command, or `None` if the command is
    /// unknown.
    fn permits(&mut self, args: &[&[u8]]) -> Option<bool>;
    /// `redis.log`: level 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, text: &str);
    /// Called periodically while a script runs, with the script's memory use. It may [suspend](crate::suspend) the
    /// fiber. This interpreter runs nothing else meanwhile.
    fn tick(&mut self, memory_bytes: usize) -> Tick;
}

/// A script that its interpreter has compiled.
#[derive(Debug)]
pub struct Script {
    name: ScriptName,
    /// In the registry, because `mlua` has room for only 8,000 references of its own.
    function: RegistryKey,
    declared: ScriptFlags,
    uses_declared_keys_alone: bool,
}

/// How error messages identify a script.
#[derive(Debug)]
enum ScriptName {
    Id(ScriptId),
    /// A function of a library.
    Function(String),
}

impl std::fmt::Display for ScriptName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Id(id) => write!(f, "{}, on @{USER_SCRIPT}", hex::encode(id)),
            Self::Function(name) => write!(f, "{name}, on @{USER_FUNCTION}"),
        }
    }
}

impl Script {
    #[must_use]
    pub fn declared(&self) -> ScriptFlags {
        self.declared
    }

    /// Returns whether static analysis proved that the script uses only its declared keys.
    #[must_use]
    pub fn uses_declared_keys_alone(&self) -> bool {
        self.uses_declared_keys_alone
    }
}

pub struct Interpreter {
    lua: Lua,
    /// The table in which `KEYS` and `ARGV` are set.
    globals: RegistryKey,
    /// The error handler, which converts a script's uncaught error to a table.
    describe: RegistryKey,
    /// From `collector.lua`.
    start_pacing: Function,
    env: Table,
    /// The compiled scripts with the memory that each takes, and the sum of that.
    compiled: RefCell<BTreeMap<ScriptId, (Rc<Script>, usize)>>,
    compiled_bytes: Cell<usize>,
    /// The environment of function libraries, the Lua function that loads one, and those whose code has run.
    library_env: Table,
    load_library: RegistryKey,
    libraries: RefCell<BTreeMap<LoadId, Library>>,
    state: Rc<State>,
    /// The memory use above which `shrink` collects garbage.
    retained_bytes_max: Cell<usize>,
}

/// The state of the current run, shared with the native functions.
pub(crate) struct State {
    lua: WeakLua,
    /// The RESP version that the script asked for.
    protocol: Cell<Protocol>,
    pub(crate) random: RefCell<Random>,
    pub(crate) memory_bytes_max: usize,
    is_strict: bool,
    abandoned: Cell<bool>,
    /// Why the running script must abort. `None` while it may continue.
    pub(crate) abort_reason: Cell<Option<&'static str>>,
    host: CurrentHost,
    /// The reply to the most recent command.
    reply_buf: RefCell<ReplyBuf>,
    /// The buffer of the running library function, which may own nothing that needs dropping.
    pub(crate) scratch: RefCell<Vec<u8>>,
}

impl std::fmt::Debug for Interpreter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Interpreter").field("memory_bytes", &self.lua.used_memory()).finish_non_exhaustive()
    }
}

impl Interpreter {
    /// # Errors
    /// There is not enough memory for the interpreter.
    pub fn new(limits: Limits) -> std::result::Result<Self, String> {
        Self::build(limits).map_err(|error| error.to_string())
    }

    fn build(limits: Limits) -> Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        lua.set_memory_limit(limits.memory_bytes_max)?;
        let collector = lua.load(include_str!("collector.lua")).set_name("=collector");
        let start_pacing: Function = collector.call(limits.memory_bytes_max >> 10)?;
        start_pacing.call::<()>(())?;
        patterns::install(&lua)?;
        let mut reply_buf = ReplyBuf::default();
        reply_buf.limit(limits.memory_bytes_max);
        let state = Rc::new(State {
            lua: lua.weak(),
            protocol: Cell::new(Protocol::Resp2),
            random: RefCell::default(),
            memory_bytes_max: limits.memory_bytes_max,
            is_strict: limits.is_strict,
            abandoned: Cell::new(false),
            abort_reason: Cell::new(None),
            host: CurrentHost::default(),
            reply_buf: RefCell::new(reply_buf),
            scratch: RefCell::default(),
        });
        let native = native::functions(&lua, &state)?;
        native.set("proxies", guards::install(&lua, limits.is_strict)?)?;
        interrupt::install(&lua, &state, limits.is_strict)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (describe, globals, env, library_env, load_library): (Function, Table, Table, Table, Function) =
            prelude.call(native)?;
        Ok(Self {
            globals: lua.create_registry_value(globals)?,
            describe: lua.create_registry_value(describe)?,
            load_library: lua.create_registry_value(load_library)?,
            lua,
            start_pacing,
            env,
            compiled: RefCell::default(),
            compiled_bytes: Cell::new(0),
            library_env,
            libraries: RefCell::default(),
            state,
            retained_bytes_max: Cell::new(RETAINED_BYTES.min(limits.memory_bytes_max / 4)),
        })
    }

    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.lua.used_memory()
    }

    /// Returns why the last script was aborted. `None` if it returned, or failed by itself.
    #[must_use]
    pub fn abort_reason(&self) -> Option<&'static str> {
        self.state.abort_reason.get()
    }

    /// Collects the garbage of earlier scripts if there may be much, because a large allocation of the next script would
    /// not wait for the collector.
    pub fn shrink(&self) {
        if self.lua.used_memory() > self.retained_bytes_max.get() {
            self.collect();
            self.state.reply_buf.borrow_mut().shrink();
        }
    }

    fn collect(&self) {
        // Both fail only without memory for the pacing, which the next call starts again.
        drop(self.start_pacing.call::<()>(()));
        drop(self.lua.gc_collect());
        let live_bytes = self.lua.used_memory();
        let room_bytes = self.state.memory_bytes_max.saturating_sub(live_bytes);
        self.retained_bytes_max.set(live_bytes + live_bytes.max(RETAINED_BYTES).min(room_bytes / 4));
    }

    /// Returns a script from the cache of compiled scripts.
    #[must_use]
    pub fn compiled(&self, id: &ScriptId) -> Option<Rc<Script>> {
        self.compiled.borrow().get(id).map(|(script, _)| Rc::clone(script))
    }

    /// Compiles a body, unless it is already cached.
    ///
    /// # Errors
    /// The error reply, if the body does not compile.
    pub fn compile(&self, id: &ScriptId, body: &[u8]) -> std::result::Result<Rc<Script>, String> {
        self.compile_until(id, body, &|| false)
    }

    /// Like [`compile`](Self::compile), but gives up once `must_stop` returns true.
    ///
    /// # Errors
    /// As [`compile`](Self::compile).
    pub fn compile_until(
        &self,
        id: &ScriptId,
        body: &[u8],
        must_stop: &dyn Fn() -> bool,
    ) -> std::result::Result<Rc<Script>, String> {
        if let Some(cached) = self.compiled(id) {
            return Ok(cached);
        }
        self.shrink();
        let (declared, source) = parse_shebang(body)?;
        let bytes_before = self.lua.used_memory();
        let function = interrupt::compile(&self.lua, source, format!("@{USER_SCRIPT}").as_bytes(), must_stop)
            .and_then(|compiled| compiled.map_err(|reason| Error::runtime(reason.to_string_lossy())))
            .and_then(|function| function.set_environment(self.env.clone()).map(|_| function))
            .and_then(|function| self.lua.create_registry_value(function))
            .map_err(|error| format!("ERR Error compiling script (new function): {}", describe(&error)))?;
        let is_analyzed = !self.state.is_strict || source.len() <= ANALYZED_BYTES_MAX;
        let uses_declared_keys_alone = is_analyzed && declared_keys::uses_declared_keys_alone(source);
        let script = Rc::new(Script { name: ScriptName::Id(*id), function, declared, uses_declared_keys_alone });
        // A collection may have run meanwhile.
        let bytes = self.lua.used_memory().saturating_sub(bytes_before).max(body.len());
        self.make_room(id, bytes);
        self.compiled.borrow_mut().insert(*id, (Rc::clone(&script), bytes));
        self.compiled_bytes.update(|sum| sum + bytes);
        Ok(script)
    }

    /// Forgets scripts until one more of `bytes` fits. IDs are hashes, so those next to `id` are a random choice.
    fn make_room(&self, id: &ScriptId, bytes: usize) {
        let victim = || {
            let compiled = self.compiled.borrow();
            compiled.range(*id..).next().or(compiled.first_key_value()).map(|(id, _)| *id)
        };
        while self.compiled_bytes.get() + bytes > self.state.memory_bytes_max / COMPILED_DIVISOR
            && let Some(victim) = victim()
        {
            self.forget(&victim);
        }
    }

    /// Removes one script from the cache of compiled scripts.
    pub fn forget(&self, id: &ScriptId) {
        let bytes = self.compiled.borrow_mut().remove(id).map_or(0, |(_, bytes)| bytes);
        self.compiled_bytes.update(|sum| sum - bytes);
        self.lua.expire_registry_values();
    }

    /// Clears the cache of compiled scripts, whose bodies may have been deleted.
    pub fn forget_compiled(&self) {
        self.compiled.borrow_mut().clear();
        self.compiled_bytes.set(0);
        self.lua.expire_registry_values();
    }

    /// Runs a script that this interpreter has compiled. Writes one reply.
    pub fn run(&self, script: &Script, (keys, args): (&[&[u8]], &[&[u8]]), host: &mut dyn Host, reply: &mut ReplyBuf) {
        self.shrink();
        self.state.protocol.set(Protocol::Resp2);
        self.state.random.replace(Random::default());
        self.state.abandoned.set(false);
        self.state.abort_reason.set(None);
        let start = reply.len();
        if let Err(error) = self.run_function(script, (keys, args), host, reply) {
            reply.truncate(start);
            let text = describe(&error);
            self.state.record_error(text.as_bytes());
            reply.error(&format!("ERR {text}"));
        }
    }

    fn run_function(
        &self,
        Script { name, function, declared: _, uses_declared_keys_alone: _ }: &Script,
        lists: (&[&[u8]], &[&[u8]]),
        host: &mut dyn Host,
        reply: &mut ReplyBuf,
    ) -> Result<()> {
        let state = &self.state;
        let start = reply.len();
        let registry_keys = (&self.globals, &self.describe);
        let write_reply = |value: Item<'_>| reply::write(value, state.protocol.get(), WorkMeter::new(state), reply);
        let result = state.host.scope(host, || direct::run(&self.lua, function, registry_keys, lists, write_reply));
        // A memory error skips the end of a library function.
        state.trim_scratch();
        if state.abandoned.get() {
            reply.truncate(start);
            return Ok(());
        }
        let error = match result? {
            None => return Ok(()),
            Some(Value::Table(error)) => error,
            // The error handler could not build its table, because memory ran out.
            Some(other) => return Err(Error::runtime(other.to_string()?)),
        };
        let text: mlua::LuaString = error.raw_get("err")?;
        state.record_error(&text.as_bytes());
        let line: Option<i64> = error.raw_get("line")?;
        let mut text = text_of(&text.as_bytes());
        if let Some(line) = line {
            text.push_str(&format!(" script: {name}:{line}."));
        }
        reply.error(&text);
        Ok(())
    }
}

/// Parses the optional `#!lua` line and its flags, and returns the source after it. The newline is kept, so that errors
/// have the right line numbers.
fn parse_shebang(body: &[u8]) -> std::result::Result<(ScriptFlags, &[u8]), String> {
    if !body.starts_with(b"#!") {
        return Ok((ScriptFlags::default(), body));
    }
    let mut declared = ScriptFlags { has_shebang: true, no_writes: false, allows_oom: false, one_slot: true };
    let end = body.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?;
    let (line, rest) = body.split_at(end);
    let words = header_words(line.get(2..).unwrap_or_default()).ok_or("ERR Invalid engine in script shebang")?;
    let mut words = words.iter().map(String::as_str);
    match words.next() {
        Some(engine) if engine.eq_ignore_ascii_case("lua") => {}
        other => return Err(format!("ERR Could not find scripting engine '{}'", other.unwrap_or_default())),
    }
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return Err(format!("ERR Unknown lua shebang option: {word}"));
        };
        const KNOWN: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            if !KNOWN.contains(&flag) {
                return Err(format!("ERR Unexpected flag in script shebang: {flag}"));
            }
            declared.no_writes |= flag == "no-writes";
            declared.allows_oom |= flag == "allow-oom";
            declared.one_slot &= flag != "allow-cross-slot-keys";
        }
    }
    Ok((declared, rest))
}

/// Splits the text after `#!` into words, and unquotes them as in an inline request. Returns `None` if a quote is not
/// closed, or the line has a zero byte.
fn header_words(line: &[u8]) -> Option<Vec<String>> {
    // The space keeps the parser from taking the line for an array.
    let mut parser = RequestParser::new();
    let request = [b" ", line, b"\n"].concat();
    match parser.advance(&request, &ParseLimits::default()) {
        Ok(ParseStatus::Complete { .. }) if !line.contains(&0) => Some(parser.args(&request).map(text_of).collect()),
        _ => None,
    }
}

/// Converts a reply to `redis.call` that the fast path does not handle.
fn finish_call(lua: &Lua, state: &State) -> Result<Value> {
    if state.is_abandoned() {
        return Err(Error::runtime(ABANDONED));
    }
    reply::read(lua, state.reply_buf.borrow().as_bytes())
}

impl State {
    /// Polls the host, and fails if the running script must abort. `extra_bytes` is the memory that the script holds
    /// outside Lua.
    pub(crate) fn check_abort(&self, extra_bytes: usize) -> Result<()> {
        let lua_bytes = self.lua.try_upgrade().map_or(0, |lua| lua.used_memory());
        self.poll(lua_bytes.saturating_add(extra_bytes)).map_or(Ok(()), |reason| Err(Error::runtime(reason)))
    }

    /// Polls the host, and returns why the running script must abort, if it must. That decision is final.
    pub(crate) fn poll(&self, memory_bytes: usize) -> Option<&'static str> {
        match self
            .host
            .with_host(|host| self.abort_reason.get().map_or_else(|| host.tick(memory_bytes), Tick::Abort))?
        {
            Tick::Continue => {}
            Tick::Abort(reason) => self.abort_reason.set(Some(reason)),
            Tick::Abandon => self.abandon(),
        }
        self.abort_reason.get()
    }

    /// Frees the scratch buffer if it is large, because the memory limit does not count it.
    #[inline]
    pub(crate) fn trim_scratch(&self) {
        if self.scratch.borrow().capacity() > SCRATCH_BYTES_MAX {
            self.scratch.take();
        }
    }

    fn abandon(&self) {
        self.abandoned.set(true);
        self.abort_reason.set(Some(ABANDONED));
    }

    /// Aborts a script of a strict interpreter after a memory error. Once such an error has left a coroutine, only its
    /// text identifies it.
    pub(crate) fn record_error(&self, text: &[u8]) {
        if self.is_strict && self.abort_reason.get().is_none() && text.ends_with(OUT_OF_MEMORY.as_bytes()) {
            self.abort_reason.set(Some(OUT_OF_MEMORY));
        }
    }

    /// Executes a command for the script, and stores its reply or error for `last_reply`.
    pub(crate) fn execute(&self, args: &[&[u8]]) {
        if args.is_empty() {
            return self.refuse("ERR Please specify at least one argument for this call");
        }
        if let Some(reason) = self.abort_reason.get() {
            return self.refuse(&format!("ERR {reason}"));
        }
        if args.len() > CALL_ARGS_MAX {
            return self.refuse("ERR Too many arguments for this call");
        }
        let reply_buf = &mut *self.reply_buf.borrow_mut();
        reply_buf.clear();
        reply_buf.set_protocol(self.protocol.get());
        match self.host.with_host(|host| host.call(args, reply_buf)) {
            None => reply_buf.error("ERR redis.call() can only be called inside a script invocation"),
            Some(HostReply::Replied) => {}
            Some(HostReply::Abandon) => self.abandon(),
            Some(HostReply::Abort(reason)) => {
                self.abort_reason.set(Some(reason));
                reply_buf.error(&format!("ERR {reason}"));
            }
        }
        if reply_buf.is_too_long() {
            self.record_error(OUT_OF_MEMORY.as_bytes());
            reply_buf.clear();
            reply_buf.error("ERR the reply is too long for a script");
        }
    }

    /// Stores an error as the last reply.
    pub(crate) fn refuse(&self, error: &str) {
        let reply_buf = &mut *self.reply_buf.borrow_mut();
        reply_buf.clear();
        reply_buf.error(error);
    }

    /// The bytes of the last reply. They are valid until the next command is executed.
    pub(crate) fn last_reply(&self) -> *const [u8] {
        self.reply_buf.borrow().as_bytes()
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandoned.get()
    }
}

/// Writes a number as a command argument, in the shortest form, as replies do.
pub(crate) fn write_argument(number: f64, out: &mut Vec<u8>) {
    if number.is_nan() && number.is_sign_negative() {
        out.push(b'-');
    }
    write_double(if number == 0.0 { 0.0 } else { number }, out);
}

/// Returns an error's message without the interpreter's stack trace.
pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => describe(cause),
        Error::RuntimeError(text) => text.split("\nstack traceback:").next().unwrap_or(text).to_owned(),
        Error::SyntaxError { message, .. } => message.clone(),
        Error::MemoryError(_) => OUT_OF_MEMORY.to_owned(),
        Error::ExternalError(error) => error.to_string(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod conversion_tests;
#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod native_tests;
#[cfg(test)]
mod sandbox_tests;
#[cfg(test)]
mod tests;
