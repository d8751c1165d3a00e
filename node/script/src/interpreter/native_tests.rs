//! Tests of the library functions that work on Lua's stack, and of the errors that they raise.

use super::tests::{Echo, run, run_against};
use super::*;

fn assert_returns(body: &str, text: &str) {
    assert_eq!(run(body), format!("${}\r\n{text}\r\n", text.len()), "{body}");
}

#[test]
fn every_way_to_catch_an_error_gives_a_string_or_an_error_reply() {
    for (call, seen) in [
        ("bit.bor(1, 'x')", "user_script:1: bad argument #2 to 'bor' (number expected, got string)"),
        ("redis.setresp(4)", "{ERR RESP version must be 2 or 3.}"),
        ("redis.call('reply', '-MY no\\r\\n')", "{MY no}"),
        ("redis.call('reply', '?')", "a reply ends early"),
        ("error(cjson.null)", "null"),
    ] {
        let show = "local function show(_, e) return type(e) == 'table' and '{' .. e.err .. '}' or e end";
        let body = |catch| format!("local function f() {call} end {show} return show({catch})");
        assert_returns(&body("xpcall(f, function(e) return e end)"), seen);
        assert_returns(&body("coroutine.resume(coroutine.create(f))"), seen);
        for catch in ["pcall(f)", "pcall(function() coroutine.wrap(f)() end)", "load(f)"] {
            assert_returns(&body(catch), seen.trim_matches(['{', '}']));
        }
    }
}

#[test]
fn protected_calls_return_exactly_the_results_of_their_function() {
    for (call, count) in [
        ("pcall(f, 1, 2)", 4),
        ("xpcall(f, error, 1, 2)", 2),
        ("xpcall(error, f)", 2),
        ("coroutine.resume(coroutine.create(f))", 2),
    ] {
        let body = format!("local function f(...) return false, ... end return select('#', {call})");
        assert_eq!(run(&body), format!(":{count}\r\n"), "{call}");
    }
}

#[test]
fn a_result_is_never_taken_for_an_argument() {
    assert_returns(r"return table.concat({cmsgpack.unpack_limit('\1\2\3', 2)}, ' ')", "2 1 2");
    assert_returns(r"return table.concat({cmsgpack.unpack_limit('\1', 0, 1)}, ' ')", "-1");
    assert_returns(r"return table.concat({struct.unpack('BBxc0c0', '\7\1-2ab')}, ' ')", "7 ab 7");
    assert_returns("return struct.pack('c0s', 12, 3.5) .. bit.tohex('0xabc', -3)", "123.5\0ABC");
}

#[test]
fn a_function_of_cjson_keeps_its_settings_after_its_library_is_collected() {
    let body = "local c = cjson.new() c.encode_sparse_array(true, nil, 1) local encode = c.encode c = nil
        for i = 1, 5000 do cjson.new() end return encode({[3] = 1})";
    assert_returns(body, r#"{"3":1}"#);
}

#[test]
fn a_large_buffer_is_freed_even_after_a_memory_error() {
    let interpreter = Interpreter::new(Limits { memory_bytes_max: 4 << 20, is_strict: false }).unwrap();
    for (count, start) in [(2, ":"), (39, "-ERR not enough memory")] {
        let body = format!("local t = {{}} for i = 1, {count} do t[i] = ARGV[1] end return #cjson.encode(t)");
        let reply = run_against(&mut Echo, &interpreter, &body, &[&[b'a'; 106_000]], Protocol::Resp2);
        assert!(reply.starts_with(start), "{reply}");
        assert_eq!(interpreter.state.scratch.borrow().capacity(), 0);
    }
}

/// A host that records the messages of `redis.log` and the commands of `redis.acl_check_cmd`.
#[derive(Default)]
struct Recorder(Vec<String>);

impl Host for Recorder {
    fn call(&mut self, _: &[&[u8]], _: &mut ReplyBuf) -> HostReply {
        HostReply::Abandon
    }

    fn permits(&mut self, args: &[&[u8]]) -> Option<bool> {
        self.0.push(text_of(&args.join(&b' ')));
        Some(true)
    }

    fn log(&mut self, level: u8, text: &str) {
        self.0.push(format!("{level}: {text}"));
    }

    fn tick(&mut self, _: usize) -> Tick {
        Tick::Continue
    }
}

#[test]
fn arguments_reach_the_host_as_text() {
    let body = "local t = setmetatable({}, {__tostring = function() return cjson.encode({1}) end})
        redis.log(2.5, 'a', t, nil, 0.5) redis.log(0, ('b'):rep(1023), 'c') return redis.acl_check_cmd('get', 1e15)";
    let interpreter = Interpreter::new(Limits { memory_bytes_max: 4 << 20, is_strict: false }).unwrap();
    let mut host = Recorder::default();
    assert_eq!(run_against(&mut host, &interpreter, body, &[], Protocol::Resp2), ":1\r\n");
    assert_eq!(host.0, ["2: a [1] nil 0.5", &format!("0: {} ", "b".repeat(1023)), "get 1000000000000000"]);
}

#[test]
fn guarded_functions_work_on_ordinary_tables() {
    let body = "local t = setmetatable({1}, {__newindex = error}) table.insert(t, 3) table.insert(t, 2, 2)
        rawset(t, 4, 4) rawset(t, 4) return table.concat(t) .. collectgarbage('stop') .. type(collectgarbage('count'))";
    assert_returns(body, "1230number");
    assert!(run("table.insert('a', 1)").contains("bad argument #1 to 'insert' (table expected, got string)"));
}

#[test]
fn an_outer_xpcall_keeps_its_handler() {
    let body = "local function handler(name) return function(e) return e .. name end end
        return select(2, xpcall(function()
            xpcall(type, handler('a'))
            local _, e = coroutine.wrap(function() return xpcall(function() error('x', 0) end, handler('b')) end)()
            error(e, 0)
        end, handler('c')))";
    assert_returns(body, "xbc");
}

#[test]
fn sorting_without_a_comparison_gives_the_order_of_less_than() {
    let body = "local zero = 0
        for _, odd in ipairs({1, 1/0, -1/0, 0/0, zero * -1}) do
            for len = 0, 40 do
                local t = {}
                for i = 1, len do t[i] = i % 7 == 0 and odd or math.random(-4, 4) / 2 end
                local u = {unpack(t)}
                local is_same = pcall(table.sort, t) == pcall(table.sort, u, nil)
                if not is_same or table.concat(t, ' ') ~= table.concat(u, ' ') then return table.concat(t, ' ') end
            end
        end
        local texts = {'10', '9', '1'} table.sort(texts) return table.concat(texts, ' ')";
    assert_returns(body, "1 10 9");
    assert!(run("table.sort({2, '1'})").contains("attempt to compare"));
}
