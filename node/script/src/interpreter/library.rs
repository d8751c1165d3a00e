//! Function libraries (`FUNCTION LOAD`). A library's code runs once in each interpreter, and registers functions that
//! then run like scripts.
//!
//! While its code runs, a library can use only `redis.register_function` and the log. Variables that its functions
//! share are local to one interpreter.

use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::{Function as LuaFunction, LuaString, Result, Table};
use ringmaster_engine::{Function, LoadId, text_of};

use super::{Host, Interpreter, OUT_OF_MEMORY, Script, ScriptFlags, ScriptName, USER_FUNCTION, describe, header_words};

/// A library's functions, by name.
pub(super) type Library = BTreeMap<String, Rc<Script>>;
type Registered = Vec<(Function, Script)>;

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
    /// Runs a library's code only to learn which functions it registers. The code can use the host only for logging and
    /// ticks.
    ///
    /// # Errors
    /// The error reply, if the library fails to load.
    pub fn inspect_library(&self, code: &[u8], host: &mut dyn Host) -> std::result::Result<Vec<Function>, String> {
        let loaded = self.load(code, host).map(|(functions, _)| functions);
        self.lua.expire_registry_values();
        loaded
    }

    /// Returns a function of a library, and runs the library's code first if this load of it is new. An exact name
    /// takes precedence over one in another case.
    ///
    /// # Errors
    /// The error reply, if the library fails to load.
    pub fn function(
        &self,
        (load, code): (LoadId, &[u8]),
        name: &str,
        host: &mut dyn Host,
    ) -> std::result::Result<Option<Rc<Script>>, String> {
        let find = |library: &Library| {
            let in_any_case = || library.iter().find(|(it, _)| it.eq_ignore_ascii_case(name)).map(|(_, script)| script);
            library.get(name).or_else(in_any_case).cloned()
        };
        if let Some(library) = self.libraries.borrow().get(&load) {
            return Ok(find(library));
        }
        let (_, library) = self.load(code, host)?;
        Ok(find(self.libraries.borrow_mut().entry(load).or_insert(library)))
    }

    /// Frees the libraries that were replaced or deleted.
    pub fn retain_libraries(&self, is_loaded: impl Fn(LoadId) -> bool) {
        self.libraries.borrow_mut().retain(|load, _| is_loaded(*load));
        self.lua.expire_registry_values();
    }

    fn load(&self, code: &[u8], host: &mut dyn Host) -> std::result::Result<(Vec<Function>, Library), String> {
        self.run_library(code, host).or_else(|error| {
            if !error.contains(OUT_OF_MEMORY) {
                return Err(error);
            }
            // A former version of the library may take the room that this one needs.
            self.collect();
            self.run_library(code, host)
        })
    }

    fn run_library(&self, code: &[u8], host: &mut dyn Host) -> std::result::Result<(Vec<Function>, Library), String> {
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
        let registered = result.map_err(|error| format!("ERR Error registering functions: {}", describe(&error)))??;
        if registered.is_empty() {
            return Err("ERR No functions registered".into());
        }
        let mut functions = Vec::new();
        let mut library = Library::new();
        for (function, script) in registered {
            check_name(&function.name, "Function")?;
            if library.insert(function.name.clone(), Rc::new(script)).is_some() {
                return Err("ERR Function already exists in the library".into());
            }
            functions.push(function);
        }
        Ok((functions, library))
    }

    /// Runs a library's code. The inner error is the reply for a failure of that code.
    fn register(&self, code: &LuaFunction) -> Result<std::result::Result<Registered, String>> {
        let load: LuaFunction = self.lua.registry_value(&self.load_library)?;
        let (registered, reason): (Option<Table>, Option<LuaString>) = load.call(code)?;
        let Some(registered) = registered else {
            let reason = reason.map_or_else(String::new, |reason| text_of(&reason.as_bytes()));
            return Ok(Err(format!("ERR Error registering functions: {reason}")));
        };
        registered.sequence_values().map(|entry| read_function(&entry?)).collect::<Result<_>>().map(Ok)
    }
}

/// Converts what `register_function` has recorded.
fn read_function(entry: &Table) -> Result<(Function, Script)> {
    let name = entry.get::<LuaString>("name")?.to_string_lossy();
    let description = entry.get::<Option<LuaString>>("description")?.map(|text| text.as_bytes().to_vec());
    let flags: Vec<String> = entry.get("flags")?;
    let has = |wanted: &str| flags.iter().any(|flag| flag == wanted);
    let declared = ScriptFlags {
        has_shebang: true,
        no_writes: has("no-writes"),
        allows_oom: has("allow-oom"),
        one_slot: !has("allow-cross-slot-keys"),
    };
    let script = Script {
        name: ScriptName::Function(name.clone()),
        function: entry.get("run")?,
        declared,
        // A function gets its keys in a parameter with any name, which the analysis cannot follow.
        uses_declared_keys_alone: false,
    };
    Ok((Function { name, description, flags }, script))
}
