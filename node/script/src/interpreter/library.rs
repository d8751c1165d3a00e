//! Function libraries (`FUNCTION LOAD`). A library's code runs once in each interpreter, and registers functions that
//! then run like scripts.
//!
//! While its code runs, a library can use only `redis.register_function` and the log. Variables that its functions
//! share are local to one interpreter.

use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::{Function as LuaFunction, Result, Table};
use ringmaster_engine::{ScriptId, text_of};

use super::{Host, Interpreter, Script, ScriptFlags, ScriptName, USER_FUNCTION, describe, header_words};

/// How many loaded libraries an interpreter caches.
const LIBRARIES_MAX: usize = 1_000;

/// A function that a library registers.
#[derive(Debug)]
pub struct Function {
    pub name: String,
    pub description: Option<Vec<u8>>,
    /// The declared flags, as written, such as `no-writes`.
    pub flags: Vec<String>,
    pub script: Rc<Script>,
}

pub(super) type Library = Vec<Function>;

/// Parses a library's name from the first line of its code.
///
/// # Errors
/// The error reply, if that line is invalid.
pub fn library_name(code: &[u8]) -> std::result::Result<String, String> {
    let line = code.strip_prefix(b"#!").ok_or("ERR Missing library metadata")?;
    let end = line.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid library metadata")?;
    let words = header_words(line.get(..end).unwrap_or_default()).ok_or("ERR Invalid library metadata")?;
    let mut words = words.iter().map(String::as_str);
    let engine = words.next().unwrap_or_default();
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("ERR Engine '{engine}' not found"));
    }
    let mut name = None;
    for word in words {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        if !key.eq_ignore_ascii_case("name") || !word.contains('=') {
            return Err(format!("ERR Invalid metadata value given: {word}"));
        }
        if name.replace(value).is_some() {
            return Err("ERR Invalid metadata value, name argument was given multiple times".into());
        }
    }
    let name = name.ok_or("ERR Library name was not given")?;
    check_name(name, "Library")?;
    Ok(name.to_owned())
}

fn check_name(name: &str, kind: &str) -> std::result::Result<(), String> {
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Ok(());
    }
    Err(format!(
        "ERR {kind} names can only contain letters, numbers, or underscores(_) and must be at least one character long"
    ))
}

impl Interpreter {
    /// Returns a library's functions, and runs its code first unless it is cached. The code can use the host only for
    /// logging and ticks.
    ///
    /// # Errors
    /// The error reply, if the library fails to load.
    pub fn library(
        &self,
        id: &ScriptId,
        code: &[u8],
        host: &mut dyn Host,
    ) -> std::result::Result<Rc<Vec<Function>>, String> {
        if let Some(cached) = self.libraries.borrow().get(id) {
            return Ok(Rc::clone(cached));
        }
        self.reclaim_memory();
        let end = code.iter().position(|byte| *byte == b'\n').unwrap_or(0);
        // Text only, because crafted bytecode can break out of the sandbox.
        let chunk = self.lua.load(code.get(end..).unwrap_or_default());
        let chunk = chunk.set_name(format!("@{USER_FUNCTION}")).set_mode(ChunkMode::Text);
        let code = chunk
            .set_environment(self.library_env.clone())
            .into_function()
            .map_err(|error| format!("ERR Error compiling function: {}", describe(&error)))?;
        self.state.abandoned.set(false);
        self.state.abort_reason.set(None);
        let result = self.state.host.scope(host, || self.register(&code));
        let functions = result.map_err(|error| format!("ERR Error registering functions: {}", describe(&error)))??;
        if functions.is_empty() {
            return Err("ERR No functions registered".into());
        }
        for (at, function) in functions.iter().enumerate() {
            check_name(&function.name, "Function")?;
            if functions.iter().take(at).any(|other| other.name == function.name) {
                return Err("ERR Function already exists in the library".into());
            }
        }
        let library = Rc::new(functions);
        let mut libraries = self.libraries.borrow_mut();
        if libraries.len() >= LIBRARIES_MAX {
            libraries.clear();
        }
        libraries.insert(*id, Rc::clone(&library));
        Ok(library)
    }

    /// Runs a library's code. The inner error is the reply for a failure of that code.
    fn register(&self, code: &LuaFunction) -> Result<std::result::Result<Library, String>> {
        let load: LuaFunction = self.lua.registry_value(&self.load_library)?;
        let (registered, reason): (Option<Vec<Table>>, Option<mlua::LuaString>) = load.call(code)?;
        let Some(registered) = registered else {
            let reason = reason.map_or_else(String::new, |reason| text_of(&reason.as_bytes()));
            return Ok(Err(format!("ERR Error registering functions: {reason}")));
        };
        let mut functions = Vec::with_capacity(registered.len());
        for entry in registered {
            let name = entry.get::<mlua::LuaString>("name")?.to_string_lossy();
            let description = entry.get::<Option<mlua::LuaString>>("description")?;
            let flags: Vec<String> = entry.get("flags")?;
            let has = |wanted: &str| flags.iter().any(|flag| flag == wanted);
            let declared = ScriptFlags {
                has_shebang: true,
                no_writes: has("no-writes"),
                allows_oom: has("allow-oom"),
                one_slot: !has("allow-cross-slot-keys"),
            };
            let function: LuaFunction = entry.get("run")?;
            // A function gets its keys in a parameter with any name, which the analysis cannot follow.
            let uses_declared_keys_alone = false;
            let script_name = ScriptName::Function(name.clone());
            let script = Rc::new(Script { name: script_name, function, declared, uses_declared_keys_alone });
            functions.push(Function {
                name,
                description: description.map(|text| text.as_bytes().to_vec()),
                flags,
                script,
            });
        }
        Ok(Ok(functions))
    }
}
