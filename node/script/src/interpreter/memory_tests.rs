//! Tests what an interpreter keeps, and what it frees.

use ringmaster_engine::script_id;

use super::tests::{Echo, interpreter, run_in};
use super::*;

const MEMORY_BYTES_MAX: usize = 16 << 20;

fn small() -> Interpreter {
    Interpreter::new(Limits { memory_bytes_max: MEMORY_BYTES_MAX, is_strict: false }).unwrap()
}

#[test]
fn garbage_does_not_fail_a_script_that_keeps_most_of_its_memory() {
    let interpreter = small();
    let script = "local pad, kept = string.rep('.', 100000), {}
        for n = 1, 130 do kept[n] = n .. pad end
        for n = 1, 500 do local dropped = -n .. pad end
        return gcinfo() > 12000";
    for _ in 0..3 {
        assert_eq!(run_in(&interpreter, script, &[], Protocol::Resp2), ":1\r\n");
    }
}

#[test]
fn a_replaced_library_is_freed() {
    let interpreter = small();
    let code = b"#!lua name=l\nlocal table = ('t'):rep(3000000)
        for n = 1, 9000 do redis.register_function('f' .. n, function() return #table end) end";
    for _ in 0..8 {
        let load = LoadId::next();
        interpreter.retain_libraries(|other| other == load);
        assert!(interpreter.function((load, code), "F9000", &mut Echo).unwrap().is_some());
    }
    interpreter.retain_libraries(|_| false);
    interpreter.collect();
    assert!(interpreter.memory_bytes() < 1 << 20, "{}", interpreter.memory_bytes());
}

#[test]
fn compiled_scripts_are_evicted_one_by_one_at_a_quarter_of_the_memory() {
    let cached = |interpreter: Interpreter, count: usize, padding: usize| {
        let compile = |number: usize| {
            let body = format!("return '{number}{}'", ".".repeat(padding));
            let id = script_id(body.as_bytes());
            interpreter.compile(&id, body.as_bytes()).unwrap();
            id
        };
        Vec::from_iter((0..count).map(compile)).iter().filter_map(|id| interpreter.compiled(id)).count()
    };
    assert_eq!(cached(interpreter(), 9_000, 0), 9_000);
    let count = cached(small(), 400, 50_000);
    assert!((40..=MEMORY_BYTES_MAX / 4 / 50_000).contains(&count), "{count}");
}

#[test]
#[allow(unsafe_code, reason = "Lua shows a string's hash in no other way")]
fn every_byte_of_a_string_counts_for_its_hash() {
    let lua = Lua::new();
    let hash = |changed: usize| {
        let mut bytes = [b'.'; 403];
        bytes[changed] = b'x';
        let string = lua.create_string(bytes).unwrap();
        // SAFETY: a string's bytes follow its header, which ends with a hash of 4 bytes and a length of 8.
        unsafe { string.as_bytes().as_ptr().sub(12).cast::<u32>().read() }
    };
    assert_eq!((0..403).map(hash).collect::<std::collections::BTreeSet<_>>().len(), 403);
}
