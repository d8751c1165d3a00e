//! One interpreter: compiles scripts, runs them, and ends those that it is told to end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::{Error, Function, Lua, LuaOptions, RegistryKey, Result, StdLib, Table, Value};
use ringmaster_engine::{Protocol, ReplyBuf, ScriptId, text_of, write_double};

use crate::current::Current;
use crate::direct::{self, Ran};
use crate::random::Random;
use crate::work::Work;
use crate::{declared_keys, guards, interrupt, patterns, reply};
use library::Library;
pub use library::{Function as LibraryFunction, library_name};

/// What an interpreter may always keep.
const KEPT_BYTES: usize = 2 << 20;
/// How many compiled scripts are kept.
const COMPILED_MAX: usize = 1_000;
/// A strict interpreter assumes that a longer script uses undeclared keys. The analysis can take quadratic time.
const ANALYZED_BYTES_MAX: usize = 16 << 10;
/// How many arguments a command of a script may have.
const CALL_ARGS_MAX: usize = 1 << 20;

/// Lua's message for a failed allocation, and why a strict interpreter ends a script after one.
pub const OUT_OF_MEMORY: &str = "not enough memory";
const ABANDONED: &str = "abandoned";
/// What errors call the source of scripts, and that of libraries.
const USER_SCRIPT: &str = "user_script";
const USER_FUNCTION: &str = "user_function";

mod library;
mod native;

/// What an interpreter may use.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub memory_bytes_max: usize,
    pub redis_version: &'static str,
    /// The host is polled often enough to enforce a time limit, and scripts cannot catch memory errors.
    pub is_strict: bool,
}

/// What a script says of itself in its first line, if that is a `#!`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Declared {
    /// It has such a line: what that does not name does not hold.
    pub flags: bool,
    pub no_writes: bool,
    /// The script may add data although memory is full.
    pub allows_oom: bool,
    /// It does not say that it may use keys of several slots.
    pub one_slot: bool,
}

/// Whether a script goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tick {
    GoOn,
    /// It ends with this error, whatever it catches.
    End(&'static str),
    /// As [`HostReply::Abandon`].
    Abandon,
}

/// What came of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostReply {
    /// One reply, which may be an error, is in the buffer.
    Replied,
    /// The script ends at once; its reply does not matter.
    Abandon,
}

/// What a script runs against.
pub trait Host {
    /// Executes one command; its name comes first.
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply;
    /// `redis.acl_check_cmd`: whether the script's user may call a command, if there is such a command.
    fn permits(&mut self, args: &[&[u8]]) -> Option<bool>;
    /// `redis.log`: level 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, text: &str);
    /// Asked now and then while a script runs, which uses so much memory. It may [rest](crate::rest), during which this interpreter runs
    /// nothing else.
    fn tick(&mut self, memory_bytes: usize) -> Tick;
}

/// A script that its interpreter has compiled.
#[derive(Debug)]
pub struct Script {
    name: ScriptName,
    function: Function,
    declared: Declared,
    uses_declared_keys_alone: bool,
}

/// What an error says where a script comes from.
#[derive(Debug)]
enum ScriptName {
    Id(ScriptId),
    /// A function of a library.
    Function(String),
}

impl std::fmt::Display for ScriptName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Id(id) => {
                id.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
                write!(f, ", on @{USER_SCRIPT}")
            }
            Self::Function(name) => write!(f, "{name}, on @{USER_FUNCTION}"),
        }
    }
}

impl Script {
    #[must_use]
    pub fn declared(&self) -> Declared {
        self.declared
    }

    /// Whether its text shows that it uses no key that is not declared.
    #[must_use]
    pub fn uses_declared_keys_alone(&self) -> bool {
        self.uses_declared_keys_alone
    }
}

pub struct Interpreter {
    lua: Lua,
    /// Where KEYS and ARGV belong.
    globals: RegistryKey,
    /// Makes a table of an error that ends a script.
    describe: RegistryKey,
    env: Table,
    compiled: RefCell<BTreeMap<ScriptId, Rc<Script>>>,
    /// The environment of libraries, what runs their code, and those that were loaded.
    library_env: Table,
    load_library: RegistryKey,
    libraries: RefCell<BTreeMap<ScriptId, Rc<Library>>>,
    state: Rc<State>,
    /// What may stay between two scripts.
    kept_bytes_max: Cell<usize>,
}

/// What functions of the libraries know of the present run.
pub(crate) struct State {
    /// The RESP version that the script asked for.
    protocol: Cell<Protocol>,
    random: Rc<RefCell<Random>>,
    pub(crate) memory_bytes_max: usize,
    is_strict: bool,
    abandoned: Cell<bool>,
    /// Why the script that runs is to end, once it is.
    pub(crate) ended: Cell<Option<&'static str>>,
    host: Current,
    /// The reply to the command that was called last.
    replied: RefCell<ReplyBuf>,
}

impl std::fmt::Debug for Interpreter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Interpreter").field("memory_bytes", &self.lua.used_memory()).finish_non_exhaustive()
    }
}

impl Interpreter {
    /// # Errors
    /// There is no memory for it.
    pub fn new(limits: Limits) -> std::result::Result<Self, String> {
        Self::build(limits).map_err(|error| error.to_string())
    }

    fn build(limits: Limits) -> Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        lua.set_memory_limit(limits.memory_bytes_max)?;
        patterns::install(&lua)?;
        let mut replied = ReplyBuf::default();
        replied.limit(limits.memory_bytes_max);
        let state = Rc::new(State {
            protocol: Cell::new(Protocol::Resp2),
            random: Rc::default(),
            memory_bytes_max: limits.memory_bytes_max,
            is_strict: limits.is_strict,
            abandoned: Cell::new(false),
            ended: Cell::new(None),
            host: Current::default(),
            replied: RefCell::new(replied),
        });
        let native = native::functions(&lua, &state, limits.redis_version)?;
        native.set("proxies", guards::install(&lua, limits.is_strict)?)?;
        interrupt::install(&lua, &state, limits.is_strict)?;
        direct::protect_stack(&lua)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (describe, globals, env, library_env, load_library): (Function, Table, Table, Table, Function) =
            prelude.call(native)?;
        Ok(Self {
            globals: lua.create_registry_value(globals)?,
            describe: lua.create_registry_value(describe)?,
            load_library: lua.create_registry_value(load_library)?,
            lua,
            env,
            compiled: RefCell::default(),
            library_env,
            libraries: RefCell::default(),
            state,
            kept_bytes_max: Cell::new(KEPT_BYTES),
        })
    }

    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.lua.used_memory()
    }

    /// Why the last script was ended. `None` if it returned, or failed by itself.
    #[must_use]
    pub fn ended(&self) -> Option<&'static str> {
        self.state.ended.get()
    }

    /// To be called after a script: gives back what it left, if that is much beside what has to stay.
    pub fn shrink(&self) {
        if self.lua.used_memory() > self.kept_bytes_max.get() {
            // It fails only if a finaliser does, and scripts have none.
            drop(self.lua.gc_collect());
            self.state.replied.borrow_mut().shrink();
            self.kept_bytes_max.set(self.lua.used_memory().saturating_mul(2).max(KEPT_BYTES));
        }
    }

    /// A script that was compiled before.
    #[must_use]
    pub fn compiled(&self, id: &ScriptId) -> Option<Rc<Script>> {
        self.compiled.borrow().get(id).cloned()
    }

    /// Compiles a body, unless that was done before.
    ///
    /// # Errors
    /// Why it does not compile, as the reply says it.
    pub fn compile(&self, id: &ScriptId, body: &[u8]) -> std::result::Result<Rc<Script>, String> {
        self.compile_until(id, body, &|| false)
    }

    /// The same, but gives up once `must_stop` says so.
    ///
    /// # Errors
    /// As [`compile`](Self::compile).
    pub fn compile_until(
        &self,
        id: &ScriptId,
        body: &[u8],
        must_stop: &dyn Fn() -> bool,
    ) -> std::result::Result<Rc<Script>, String> {
        if let Some(known) = self.compiled(id) {
            return Ok(known);
        }
        self.make_room();
        let (declared, source) = without_shebang(body)?;
        let function = interrupt::compile(&self.lua, source, format!("@{USER_SCRIPT}").as_bytes(), must_stop)
            .and_then(|compiled| compiled.map_err(|why| Error::runtime(why.to_string_lossy())))
            .and_then(|function| function.set_environment(self.env.clone()).map(|_| function))
            .map_err(|error| format!("ERR Error compiling script (new function): {}", describe(&error)))?;
        let is_analyzed = !self.state.is_strict || source.len() <= ANALYZED_BYTES_MAX;
        let uses_declared_keys_alone = is_analyzed && declared_keys::uses_declared_keys_alone(source);
        let script = Rc::new(Script { name: ScriptName::Id(*id), function, declared, uses_declared_keys_alone });
        let mut compiled = self.compiled.borrow_mut();
        if compiled.len() >= COMPILED_MAX {
            compiled.clear();
        }
        compiled.insert(*id, Rc::clone(&script));
        Ok(script)
    }

    /// Garbage of former scripts is not to be what the next one lacks. Left to itself, the collector waits until there is twice as much as
    /// it found needed last, which may be more than there can be; and an allocation that fails does not wake it.
    fn make_room(&self) {
        if self.lua.used_memory() > self.state.memory_bytes_max / 2 {
            // It fails only if a finaliser does, and scripts have none.
            drop(self.lua.gc_collect());
            if self.lua.used_memory() > self.state.memory_bytes_max / 2 {
                self.forget_compiled();
                drop(self.lua.gc_collect());
            }
        }
    }

    /// Forgets one script that it compiled.
    pub fn forget(&self, id: &ScriptId) {
        self.compiled.borrow_mut().remove(id);
    }

    /// Forgets what it compiled: bodies may have gone.
    pub fn forget_compiled(&self) {
        self.compiled.borrow_mut().clear();
    }

    /// Runs a script that this interpreter has compiled. Writes one reply.
    pub fn run(&self, script: &Script, (keys, args): (&[&[u8]], &[&[u8]]), host: &mut dyn Host, reply: &mut ReplyBuf) {
        self.make_room();
        self.state.protocol.set(Protocol::Resp2);
        self.state.random.replace(Random::default());
        self.state.abandoned.set(false);
        self.state.ended.set(None);
        let start = reply.len();
        if let Err(error) = self.run_function(script, (keys, args), host, reply) {
            reply.truncate(start);
            let text = describe(&error);
            self.state.note_error(text.as_bytes());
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
        let (state, start) = (&self.state, reply.len());
        let known = (&self.globals, &self.describe);
        let protocol = || state.protocol.get();
        let result =
            state.host.during(host, || match direct::run(&self.lua, function, known, lists, protocol, reply)? {
                Ran::Returned(value) => {
                    reply::write(&value, protocol(), Work::new(&self.lua, state), reply).map(|()| Ran::Replied)
                }
                ran => Ok(ran),
            });
        if state.abandoned.get() {
            reply.truncate(start);
            return Ok(());
        }
        let error = match result? {
            Ran::Replied | Ran::Returned(_) => return Ok(()),
            Ran::Failed(Value::Table(error)) => error,
            // Where memory was short nobody could describe it.
            Ran::Failed(other) => return Err(Error::runtime(other.to_string()?)),
        };
        let text: mlua::LuaString = error.raw_get("err")?;
        state.note_error(&text.as_bytes());
        let line: Option<i64> = error.raw_get("line")?;
        let mut text = text_of(&text.as_bytes());
        if let Some(line) = line {
            text.push_str(&format!(" script: {name}:{line}."));
        }
        reply.error(&text);
        Ok(())
    }
}

/// A script may begin with `#!lua` and flags. The line stays a line, so that errors name the right one.
fn without_shebang(body: &[u8]) -> std::result::Result<(Declared, &[u8]), String> {
    if !body.starts_with(b"#!") {
        return Ok((Declared::default(), body));
    }
    let mut declared = Declared { flags: true, no_writes: false, allows_oom: false, one_slot: true };
    let end = body.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?;
    let (line, rest) = body.split_at(end);
    let line = String::from_utf8_lossy(line);
    let mut words = line.trim_start_matches("#!").split_whitespace();
    match words.next() {
        Some("lua") => {}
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

/// A command was answered with an error, which the script did not ask to see. It repeats what clients sent, so it need not be UTF-8.
#[derive(Debug)]
struct CommandFailed(Vec<u8>);

impl std::fmt::Display for CommandFailed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

impl std::error::Error for CommandFailed {}

/// What becomes of a reply to `redis.call` that is not simple.
fn finish_call(lua: &Lua, state: &State) -> Result<Value> {
    if state.is_abandoned() {
        return Err(Error::runtime(ABANDONED));
    }
    let replied = state.replied.borrow();
    match replied.as_bytes() {
        [b'-', text @ ..] => Err(Error::external(CommandFailed(error_text(text)))),
        reply => reply::read(lua, reply),
    }
}

/// The same of `redis.pcall`.
fn finish_pcall(lua: &Lua, state: &State) -> Result<Value> {
    let text = match state.replied.borrow().as_bytes() {
        [b'-', text @ ..] if !state.is_abandoned() => error_text(text),
        _ => return finish_call(lua, state),
    };
    let error = lua.create_table_with_capacity(0, 1)?;
    error.raw_set("err", lua.create_string(text)?)?;
    Ok(Value::Table(error))
}

fn error_text(text: &[u8]) -> Vec<u8> {
    text.strip_suffix(b"\r\n").unwrap_or(text).to_vec()
}

impl State {
    /// Whether the script that runs is to go on; it holds so much beside Lua's memory.
    pub(crate) fn look(&self, lua: &Lua, beside_bytes: usize) -> Result<()> {
        self.poll(lua.used_memory().saturating_add(beside_bytes)).map_or(Ok(()), |why| Err(Error::runtime(why)))
    }

    /// Why the running script has to end, if it has to. The verdict is final.
    pub(crate) fn poll(&self, memory_bytes: usize) -> Option<&'static str> {
        match self.host.ask(|host| self.ended.get().map_or_else(|| host.tick(memory_bytes), Tick::End))? {
            Tick::GoOn => {}
            Tick::End(why) => self.ended.set(Some(why)),
            Tick::Abandon => self.abandon(),
        }
        self.ended.get()
    }

    fn abandon(&self) {
        self.abandoned.set(true);
        self.ended.set(Some(ABANDONED));
    }

    /// Ends a strict script after a memory error. Only its text identifies one that has left a coroutine.
    fn note_error(&self, text: &[u8]) {
        if self.is_strict && self.ended.get().is_none() && text.ends_with(OUT_OF_MEMORY.as_bytes()) {
            self.ended.set(Some(OUT_OF_MEMORY));
        }
    }

    /// Executes a command for the script; the reply, which may be an error, is the last one from then on.
    pub(crate) fn execute(&self, args: &[&[u8]]) {
        if args.is_empty() {
            return self.refuse("ERR Please specify at least one argument for this call");
        }
        if let Some(why) = self.ended.get() {
            return self.refuse(&format!("ERR {why}"));
        }
        if args.len() > CALL_ARGS_MAX {
            return self.refuse("ERR Too many arguments for this call");
        }
        let replied = &mut *self.replied.borrow_mut();
        replied.clear();
        replied.set_protocol(self.protocol.get());
        match self.host.ask(|host| host.call(args, replied)) {
            None => replied.error("ERR redis.call() can only be called inside a script invocation"),
            Some(HostReply::Replied) => {}
            Some(HostReply::Abandon) => self.abandon(),
        }
        if replied.is_too_long() {
            self.note_error(OUT_OF_MEMORY.as_bytes());
            replied.clear();
            replied.error("ERR the reply is too long for a script");
        }
    }

    /// An error takes the place of a reply.
    pub(crate) fn refuse(&self, error: &str) {
        let replied = &mut *self.replied.borrow_mut();
        replied.clear();
        replied.error(error);
    }

    /// The bytes of the last reply, which stay until the next command is executed.
    pub(crate) fn last_reply(&self) -> *const [u8] {
        self.replied.borrow().as_bytes()
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandoned.get()
    }
}

/// An argument of a command.
pub(crate) enum Argument<'a> {
    /// What can be none.
    None,
    Text(&'a [u8]),
    Number(String),
}

impl Argument<'_> {
    pub(crate) fn number(number: f64) -> Self {
        Self::Number(number_text(number))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::None => &[],
            Self::Text(text) => text,
            Self::Number(text) => text.as_bytes(),
        }
    }
}

/// A number as an argument of a command: shortest, as in replies.
fn number_text(number: f64) -> String {
    if number == 0.0 {
        return "0".into();
    }
    let mut text = Vec::new();
    if number.is_nan() && number.is_sign_negative() {
        text.push(b'-');
    }
    write_double(number, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

/// An error without the trace that the interpreter adds.
fn describe(error: &Error) -> String {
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
mod sandbox_tests;
#[cfg(test)]
mod tests;
