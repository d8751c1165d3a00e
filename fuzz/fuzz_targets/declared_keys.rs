//! Fuzzes the analysis of a script's keys. It must not panic on any source that compiles, and a script that it accepts
//! must use no key outside of `KEYS` when it runs.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::{Keys, ReplyBuf, lookup, script_id};
use ringmaster_script::{Host, HostReply, Interpreter, Limits, Tick};

const DECLARED: [&[u8]; 2] = [b"declared:1", b"declared:2"];

/// A host that panics at a command which reaches beyond the declared keys, and aborts scripts that run long.
struct KeyCheck;

impl Host for KeyCheck {
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        if let Some(spec) = lookup(args[0]).filter(|spec| spec.accepts(args.len()) && spec.accesses_data()) {
            let is_declared = spec.keys != Keys::None
                && spec.key_pattern(args).is_none()
                && spec.keys_of(args).is_ok_and(|mut keys| keys.all(|key| DECLARED.contains(&key)));
            assert!(is_declared, "{args:?}");
        }
        reply.bulk(b"reply");
        HostReply::Replied
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: u8, _: &str) {}

    fn tick(&mut self, _: usize) -> Tick {
        Tick::Abort("ERR it takes long")
    }
}

thread_local! {
    static INTERPRETER: Interpreter =
        Interpreter::new(Limits { memory_bytes_max: 16 << 20, is_strict: false })
            .expect("memory for it");
}

fuzz_target!(|source: &[u8]| {
    INTERPRETER.with(|interpreter| {
        let id = script_id(source);
        if let Ok(script) = interpreter.compile(&id, source)
            && script.uses_declared_keys_alone()
        {
            interpreter.run(&script, (&DECLARED, &[b"and", b"get", b"x"]), &mut KeyCheck, &mut ReplyBuf::default());
        }
        interpreter.forget(&id);
        interpreter.shrink();
    });
});
