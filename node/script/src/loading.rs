//! Loads function libraries, for a member and for the Jobs that import them.

use std::time::{Duration, Instant};

use ringmaster_engine::{Library, ReplyBuf};

use crate::{Host, HostReply, Interpreter, Limits, Tick, library_name};

/// How long a library's code may run while it is being loaded.
const LOAD_TIMEOUT: Duration = Duration::from_millis(500);

/// The script host for loading a library. It only allows logging.
#[derive(Default)]
pub struct LoadHost {
    began: Option<Instant>,
}

impl Host for LoadHost {
    fn call(&mut self, _: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        reply.error("ERR no command can be called while a library is loaded");
        HostReply::Replied
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, level: u8, text: &str) {
        log(level, text);
    }

    fn tick(&mut self, _: usize) -> Tick {
        let took = self.began.get_or_insert_with(Instant::now).elapsed();
        if took > LOAD_TIMEOUT { Tick::Abort("FUNCTION LOAD timeout") } else { Tick::Continue }
    }
}

/// Compiles a library as FUNCTION LOAD does, in a new interpreter.
///
/// # Errors
/// The error that FUNCTION LOAD would reply with.
pub fn compile_library(code: &[u8]) -> Result<Library, String> {
    const MEMORY_BYTES_MAX: usize = 128 << 20;
    let limits = Limits { memory_bytes_max: MEMORY_BYTES_MAX, is_strict: false };
    run_library(&Interpreter::new(limits)?, code)
}

/// Runs a library's code once, to find the functions that it registers.
///
/// # Errors
/// The error that FUNCTION LOAD would reply with.
pub fn run_library(interpreter: &Interpreter, code: &[u8]) -> Result<Library, String> {
    let name = library_name(code)?;
    let functions = interpreter.inspect_library(code, &mut LoadHost::default())?;
    Ok(Library { name, code: code.into(), functions })
}

/// Writes a script's `redis.log` message to the member's log.
pub fn log(level: u8, text: &str) {
    match level {
        0 => tracing::debug!(script = text),
        1 | 2 => tracing::info!(script = text),
        _ => tracing::warn!(script = text),
    }
}
