//! Tests of the conversions that work on Lua's stack: `cjson`, `cmsgpack`, and numbers as arguments.

use super::tests::{Echo, TimeoutHost, run, run_against};
use super::*;

fn small_interpreter(is_strict: bool) -> Interpreter {
    Interpreter::new(Limits { memory_bytes_max: 2 << 20, is_strict }).unwrap()
}

#[test]
fn random_documents_survive_both_encodings() {
    let body = r#"
        math.randomseed(67)
        local function text()
            local bytes = {}
            for i = 1, math.random(0, 9) do bytes[i] = math.random(0, 140) end
            return string.char(unpack(bytes))
        end
        local function document(depth)
            local kind, t = math.random(depth < 5 and 6 or 4), {}
            if kind <= 4 then return ({text(), math.random(-1e9, 1e9), math.random(1e6) / 8, depth % 2 == 0})[kind] end
            for i = 1, math.random(0, 6) do t[kind == 5 and i or text()] = document(depth + 1) end
            return t
        end
        local function contains(a, b)
            if type(a) ~= 'table' then return a == b end
            for key, value in pairs(b) do if not contains(a[key], value) then return false end end
            return true
        end
        for i = 1, 500 do
            local t = document(0)
            for _, copy in ipairs({cjson.decode(cjson.encode(t)), (cmsgpack.unpack(cmsgpack.pack(t)))}) do
                if not (contains(t, copy) and contains(copy, t)) then return cjson.encode(t) end
            end
        end
        return 0"#;
    assert_eq!(run(body), ":0\r\n");
}

#[test]
fn decoding_obeys_the_time_and_memory_limits_of_the_script() {
    for decode in ["cjson.decode, '[' .. ('[],'):rep(n) .. '1]'", r"cmsgpack.unpack, '\221\1\0\0\0' .. ('\144'):rep(n)"]
    {
        let body = |count: u32| format!("local n = {count} return {{pcall({decode})}}");
        let interpreter = small_interpreter(false);
        let mut host = TimeoutHost(3, Tick::Abort("enough"));
        let reply = run_against(&mut host, &interpreter, &body(5_000), &[], Protocol::Resp2);
        assert!(reply.starts_with("-ERR enough"), "{decode}: {reply}");

        let interpreter = small_interpreter(true);
        run_against(&mut Echo, &interpreter, &body(100_000), &[], Protocol::Resp2);
        assert_eq!(interpreter.abort_reason(), Some(OUT_OF_MEMORY), "{decode}");
        assert_eq!(run_against(&mut Echo, &interpreter, "return cjson.decode('1')", &[], Protocol::Resp2), ":1\r\n");
    }
}

#[test]
fn errors_inside_a_conversion_can_be_caught() {
    for (call, error) in [
        (r"cmsgpack.unpack, '\145\129\192\1'", "table index is nil"),
        (r"cmsgpack.unpack, '\129\202\127\192\0\0\1'", "table index is NaN"),
        (r"cmsgpack.unpack, ('\1'):rep(9000)", "out of Lua stack"),
        ("cjson.encode, {a = {{[true] = 1}}}", "Cannot serialise boolean: table key"),
    ] {
        let reply = run(&format!("return select(2, pcall({call})) .. cjson.encode({{7}})"));
        assert!(reply.contains(error) && reply.ends_with("[7]\r\n"), "{call}: {reply}");
    }
}

#[test]
fn thousands_of_arguments_can_be_packed() {
    let body = "local t = {} for i = 1, 7900 do t[i] = i % 2 == 0 and 1 or {} end return #cmsgpack.pack(unpack(t))";
    assert_eq!(run(body), ":7900\r\n");
}

#[test]
fn each_number_among_the_arguments_has_its_own_text() {
    let body = "return table.concat(redis.call('echo', 0.5, 0.5, 'a', 0.5, 12, 0.5, 0, 1 / -math.huge, 1e300), ' ')";
    assert_eq!(run(body), "$36\r\necho 0.5 0.5 a 0.5 12 0.5 0 0 1e+300\r\n");
}
