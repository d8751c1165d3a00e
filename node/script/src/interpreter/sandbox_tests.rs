//! Tests of the sandbox: how scripts are aborted, and what they can do with the libraries.

use super::tests::{Echo, TimeoutHost, run, run_against};
use super::*;

fn strict() -> Interpreter {
    Interpreter::new(Limits { memory_bytes_max: 16 << 20, is_strict: true }).unwrap()
}

#[test]
fn no_loop_survives_an_abort() {
    let interpreter = strict();
    for body in [
        "while true do pcall(spin) end",
        "while true do xpcall(spin, spin) end",
        "xpcall(error, spin)",
        "while true do pcall(redis.log, 0, setmetatable({}, {__tostring = spin})) end",
        "text:find('[^b]*b')",
        "while true do load(spin) end",
        "while true do coroutine.resume(coroutine.create(spin)) end",
        "while true do xpcall(coroutine.wrap(spin), spin) end",
        "error(setmetatable({}, {__index = spin}))",
        "text:find(('a*'):rep(30) .. 'b')",
        "pcall(string.match, text, ('.-'):rep(30) .. 'b')",
        "text:gmatch('%bab')()",
        "string.find('', ('[' .. text:sub(1, 20000) .. ']*'):rep(70))",
        "text:gsub('', ('%0'):rep(10000))",
        "text:find(text:sub(50000) .. 'b', 1, true)",
        "loadstring('return a' .. (' or a'):rep(100000))",
        "table.sort({text:byte(1, 5000)})",
        "while true do (''):rep(2^31 - 1) end",
        "while true do pcall(table.insert, {}, -2^31, 1) end",
    ] {
        let body = format!("local text, spin = ('a'):rep(100000), function() while true do end end {body}");
        let reply =
            run_against(&mut TimeoutHost(60, Tick::Abort("too long")), &interpreter, &body, &[], Protocol::Resp2);
        assert!(reply.starts_with("-ERR too long"), "{body}: {reply}");
        assert_eq!(run_against(&mut Echo, &interpreter, "return 1", &[], Protocol::Resp2), ":1\r\n");
    }
}

#[test]
fn a_strict_interpreter_aborts_a_script_that_catches_a_memory_error() {
    let interpreter = strict();
    for body in [
        "grow()",
        "pcall(grow)",
        "xpcall(grow, tostring)",
        "coroutine.resume(coroutine.create(grow))",
        "pcall(coroutine.wrap(grow))",
        "local list pcall(function() while true do list = {list} end end)",
        "local t = {('a'):rep(2^20)} for i = 1, 5 do t = {t, t} end pcall(cmsgpack.pack, t)",
        "local t = {('a'):rep(2^20)} for i = 1, 5 do t = {t, t} end return t",
    ] {
        let body = format!("local function grow() local s = 'a' while true do s = s .. s end end {body}");
        run_against(&mut Echo, &interpreter, &body, &[], Protocol::Resp2);
        assert_eq!(interpreter.abort_reason(), Some(OUT_OF_MEMORY), "{body}");
        assert_eq!(run_against(&mut Echo, &interpreter, "pcall(error) return 1", &[], Protocol::Resp2), ":1\r\n");
    }
}

#[test]
fn libraries_can_be_listed_but_not_changed() {
    let count = |name| run(&format!("local n = 0 for _ in pairs({name}) do n = n + 1 end return n"));
    assert_eq!(["math", "cjson", "cjson.new()"].map(count), [":31\r\n", ":13\r\n", ":13\r\n"]);
    assert_eq!(run("return rawget(math, 'pi')"), ":3\r\n");
    for body in ["select(2, pairs(math)).pi = 3", "table.insert(math, 1)", "table.insert(_G, 1)"] {
        assert!(run(body).contains("Attempt to modify a readonly table"), "{body}");
    }
}

#[test]
fn each_cjson_instance_has_its_own_settings() {
    for (body, expected) in [
        ("c.encode_invalid_numbers('on') return c.encode({1/0, -1/0, 0/0})", "[inf,-inf,nan]"),
        ("return c.encode_invalid_numbers('null') .. c.encode(1/0)", "nullnull"),
        ("c.encode_invalid_numbers(true) return cjson.encode(1/0)", "must not be NaN or Inf"),
        ("return tostring(c.encode_keep_buffer()) .. tostring(c.encode_keep_buffer('off'))", "truefalse"),
        ("c.encode_keep_buffer('null')", "bad argument #1 to 'encode_keep_buffer' (invalid option 'null')"),
        ("c.decode_invalid_numbers(false) c.decode('inf')", "found invalid token at character 1"),
        ("c.decode_invalid_numbers(false) c.decode('-01')", "found invalid number at character 1"),
        ("c.decode_invalid_numbers(false) return c.decode('-0.5') .. cjson.decode('0x10')", "-0.516"),
    ] {
        let reply = run(&format!("local c = cjson.new() {body}"));
        assert!(reply.contains(expected), "{body}: {reply}");
    }
}

#[test]
fn random_numbers_repeat_only_after_randomseed() {
    let interpreter = strict();
    let run = |body| run_against(&mut Echo, &interpreter, body, &[], Protocol::Resp2);
    let [first, second] = [(); 2].map(|()| {
        assert_eq!(run("math.randomseed(0) return math.random(1000000)"), ":170829\r\n");
        run("return {math.random(2^30), math.random(2^30)}")
    });
    assert_ne!(first, second);
}

#[test]
fn a_function_name_with_a_zero_byte_is_refused() {
    let code = b"#!lua name=l\nredis.register_function('g\\0x', function() return 1 end)";
    let error = strict().inspect_library(code, &mut Echo).unwrap_err();
    assert!(error.starts_with("ERR Function names can only contain"), "{error}");
}
