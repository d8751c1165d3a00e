use mlua::state::{GcIncParams, GcMode};
use ringmaster_engine::script_id;

use super::*;
use crate::{Fiber, Progress, ResumeAction, Stack, suspend};

/// A host that echoes each command's arguments. The command `reply` returns its argument as a raw reply instead.
pub(super) struct Echo;

impl Host for Echo {
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        match args {
            [b"reply", encoded] => reply.raw(encoded),
            [b"abandon"] => return HostReply::Abandon,
            [b"abort"] => return HostReply::Abort("stopped"),
            args => {
                reply.array(args.len());
                args.iter().for_each(|arg| reply.bulk(arg));
            }
        }
        HostReply::Replied
    }

    fn permits(&mut self, args: &[&[u8]]) -> Option<bool> {
        (args.first() != Some(&b"nosuch".as_slice())).then_some(args.len() == 2)
    }

    fn log(&mut self, _: u8, _: &str) {}

    fn tick(&mut self, _: usize) -> Tick {
        match suspend() {
            ResumeAction::Continue => Tick::Continue,
            ResumeAction::Abort => Tick::Abort("nobody waits for it"),
        }
    }
}

/// A host that replies OK to every command, and returns the given `Tick` after the given number of ticks.
pub(super) struct TimeoutHost(pub(super) u32, pub(super) Tick);

impl Host for TimeoutHost {
    fn call(&mut self, _: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        reply.ok();
        HostReply::Replied
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: u8, _: &str) {}

    fn tick(&mut self, _: usize) -> Tick {
        self.0 = self.0.saturating_sub(1);
        if self.0 == 0 { self.1 } else { Tick::Continue }
    }
}

pub(super) fn interpreter() -> Interpreter {
    Interpreter::new(Limits { memory_bytes_max: 64 << 20, is_strict: false }).unwrap()
}

pub(super) fn run_in(interpreter: &Interpreter, body: &str, args: &[&[u8]], protocol: Protocol) -> String {
    run_against(&mut Echo, interpreter, body, args, protocol)
}

pub(super) fn run_against(
    host: &mut dyn Host,
    interpreter: &Interpreter,
    body: &str,
    args: &[&[u8]],
    protocol: Protocol,
) -> String {
    let mut reply = ReplyBuf::new(protocol);
    match interpreter.compile(&script_id(body.as_bytes()), body.as_bytes()) {
        Ok(script) => interpreter.run(&script, (&[b"key"], args), host, &mut reply),
        Err(error) => reply.error(&error),
    }
    String::from_utf8_lossy(reply.as_bytes()).into_owned()
}

pub(super) fn run(body: &str) -> String {
    run_in(&interpreter(), body, &[b"a", b"b"], Protocol::Resp2)
}

#[test]
fn values_become_replies_as_redis_converts_them() {
    for (body, reply) in [
        ("return 3.99", ":3\r\n"),
        ("return 'x'", "$1\r\nx\r\n"),
        ("return true", ":1\r\n"),
        ("return false", "$-1\r\n"),
        ("return nil", "$-1\r\n"),
        ("return {1, 'x', nil, 2}", "*2\r\n:1\r\n$1\r\nx\r\n"),
        ("return {ok='FINE'}", "+FINE\r\n"),
        ("return {err='MY wrong'}", "-MY wrong\r\n"),
        ("return redis.error_reply('wrong')", "-ERR wrong\r\n"),
        ("return redis.error_reply('-MY wrong')", "-MY wrong\r\n"),
        ("return redis.status_reply('FINE')", "+FINE\r\n"),
        ("return {KEYS[1], ARGV[2], #ARGV}", "*3\r\n$3\r\nkey\r\n$1\r\nb\r\n:2\r\n"),
        ("return redis.sha1hex('')", "$40\r\nda39a3ee5e6b4b0d3255bfef95601890afd80709\r\n"),
        ("return {double=3.5}", "$3\r\n3.5\r\n"),
        ("#!lua flags=no-writes\nreturn 1", ":1\r\n"),
    ] {
        assert_eq!(run(body), reply, "{body}");
    }
    let run_resp3 = |body| run_in(&interpreter(), body, &[], Protocol::Resp3);
    assert_eq!(run_resp3("redis.setresp(3) return true"), "#t\r\n");
    assert_eq!(run_resp3("return {map={a=1}}"), "%1\r\n$1\r\na\r\n:1\r\n");
    assert_eq!(run_resp3("return {double=3.5}"), ",3.5\r\n");
    assert_eq!(run_resp3("return nil"), "_\r\n");
}

#[test]
fn tables_of_any_length_convert_to_replies_json_and_msgpack() {
    let filled = "local t = {} for i = 1, 50000 do t[i] = tostring(i) end ";
    for (rest, start) in [
        ("return t", "*50000\r\n$1\r\n1\r\n"),
        ("return #cjson.encode(t)", ":388895\r\n"),
        ("return #cmsgpack.unpack(cmsgpack.pack(t))", ":50000\r\n"),
        ("local m = {} for _, n in ipairs(t) do m['k' .. n] = n end return {map=m}", "*100000\r\n"),
        ("local m = {} for _, n in ipairs(t) do m['k' .. n] = n end return #cmsgpack.pack(m) > 100000", ":1\r\n"),
    ] {
        let reply = run(&format!("{filled}{rest}"));
        assert!(reply.starts_with(start), "{rest}: {:.80}", reply);
    }
}

#[test]
fn a_weak_table_that_shrinks_while_it_is_written_gives_a_complete_reply() {
    let mut has_shrunk = false;
    for (tag, lines_per_pair) in [("map", 2), ("set", 1)] {
        for len in (1_000..=8_000).step_by(1_000) {
            // The long strings leave a garbage collector that works in steps with work to do when the script returns.
            let body = format!(
                "local weak, strong = setmetatable({{}}, {{__mode = 'k'}}), {{}}
                for n = 1, {len} do strong[n] = {{}} weak[strong[n]] = 1 end
                local reply, text = {{{tag} = weak}}, string.rep('x', 1e5)
                strong = nil
                text = text .. text .. text .. text .. text .. text .. text .. text
                text = text .. text .. text .. text
                return reply"
            );
            let interpreter = interpreter();
            interpreter.lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().step_multiplier(200)));
            let reply = run_in(&interpreter, &body, &[], Protocol::Resp3);
            let announced: usize = reply.lines().next().unwrap()[1..].parse().unwrap();
            assert_eq!(reply.lines().count(), 1 + announced * lines_per_pair, "{tag} of {len}");
            has_shrunk |= reply.ends_with("_\r\n");
        }
    }
    assert!(has_shrunk);
}

#[test]
fn unpack_never_overflows_the_lua_stack() {
    for (body, reply) in [
        ("return {unpack({1, 2, 3})}", "*3\r\n:1\r\n:2\r\n:3\r\n"),
        ("return {unpack({1, 2, 3}, 2, 3)}", "*2\r\n:2\r\n:3\r\n"),
        ("return {unpack({1, 2, 3}, 3, 2)}", "*0\r\n"),
        ("return {unpack({}, 2147483647, -2147483648)}", "*0\r\n"),
    ] {
        assert_eq!(run(body), reply, "{body}");
    }
    for range in ["-2, 2147483647", "-2147483648, 2147483647", "1, 2147483647", "1, 100000"] {
        let reply = run(&format!("return {{unpack({{1, 2, 3}}, {range})}}"));
        assert!(reply.starts_with("-ERR user_script:1: too many results to unpack"), "{range}: {reply}");
    }
    assert_eq!(
        run("return select(2, pcall(unpack))"),
        "$53\r\nbad argument #1 to '?' (table expected, got no value)\r\n"
    );
}

/// With debug assertions, Lua aborts the process if a value is pushed beyond the stack space that it guarantees.
#[test]
fn a_protected_function_may_fill_the_lua_stack_with_results() {
    let body = "local most = 0 for n = 0, 8000, 100 do if CALL then most = n end end return most > 7800";
    for call in ["(pcall(unpack, {}, 1, n))", "(xpcall(function() return unpack({}, 1, n) end, tostring))"] {
        assert_eq!(run(&body.replace("CALL", call)), ":1\r\n", "{call}");
    }
    assert_eq!(
        run("return {select('#', pcall(unpack, {}, 1, 7000)), pcall(error, 'no')}"),
        "*3\r\n:7001\r\n$-1\r\n$2\r\nno\r\n"
    );
}

#[test]
fn replies_round_trip_through_lua_values() {
    for (reply, protocol) in [
        (":7\r\n", 2),
        ("+OK\r\n", 2),
        ("$-1\r\n", 2),
        ("*2\r\n$1\r\nx\r\n*1\r\n:1\r\n", 2),
        ("%1\r\n$1\r\na\r\n,1.5\r\n", 3),
        ("~1\r\n$1\r\na\r\n", 3),
        ("#f\r\n", 3),
        ("(123\r\n", 3),
        ("=6\r\ntxt:hi\r\n", 3),
    ] {
        let body = format!("redis.setresp({protocol}) return redis.call('reply', ARGV[1])");
        let client = if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
        assert_eq!(run_in(&interpreter(), &body, &[reply.as_bytes()], client), reply);
    }
    assert_eq!(
        run("return redis.call('x', 1, 2.5, 10000000000)"),
        "*4\r\n$1\r\nx\r\n$1\r\n1\r\n$3\r\n2.5\r\n$11\r\n10000000000\r\n"
    );
}

#[test]
fn errors_include_their_line_and_can_be_caught() {
    let id = |body: &str| hex::encode(script_id(body.as_bytes()));
    let body = "\nreturn redis.call('reply', '-WRONGTYPE no\\r\\n')";
    assert_eq!(run(body), format!("-WRONGTYPE no script: {}, on @user_script:2.\r\n", id(body)));
    let body = "error('boom')";
    assert_eq!(run(body), format!("-ERR user_script:1: boom script: {}, on @user_script:1.\r\n", id(body)));
    assert_eq!(run("local e = redis.pcall('reply', '-MY no\\r\\n') return e.err"), "$5\r\nMY no\r\n");
    assert_eq!(
        run("local ok, e = pcall(redis.call, 'reply', '-MY no\\r\\n') return {tostring(ok), e}"),
        "*2\r\n$5\r\nfalse\r\n$5\r\nMY no\r\n"
    );
    assert!(run("return redis.call()").starts_with("-ERR Please specify at least one argument"));
    assert!(run("return redis.call('x', {})").starts_with("-ERR Command arguments must be strings or integers"));
    assert!(run("return (").starts_with("-ERR Error compiling script (new function): user_script:1:"));
}

#[test]
fn a_script_leaves_no_state_behind() {
    let interpreter = interpreter();
    let run = |body: &str| run_in(&interpreter, body, &[], Protocol::Resp2);
    assert!(run("x = 1").contains("Attempt to modify a readonly table"));
    assert!(run("return x").contains("Script attempted to access nonexistent global variable 'x'"));
    for body in [
        "string.upper = 1",
        "redis.call = 1",
        "rawset(string, 'upper', 1)",
        "rawset(_G, 'x', 1)",
        "_G.x = 1",
        "getmetatable(_G).__index = {}",
        "setmetatable(_G, {})",
        "getmetatable('').__index.upper = 1",
        "KEYS = 1",
    ] {
        assert!(run(body).starts_with("-ERR"), "{body}: {}", run(body));
    }
    for name in ["io", "require", "dofile", "debug", "package", "print", "getfenv", "setfenv", "module"] {
        assert!(run(&format!("return {name}")).contains("nonexistent global variable"), "{name}");
    }
    assert!(run("return os.execute").starts_with("$-1"));
    assert_eq!(run("return loadstring('return 1')()"), ":1\r\n");
    assert!(run("return loadstring('x = 1')()").starts_with("-ERR"));
    assert_eq!(run("return tostring(loadstring('\\27Lua'))"), "$3\r\nnil\r\n");
    assert_eq!(run("return ('x'):upper()"), "$1\r\nX\r\n");
    assert_ne!(run("return math.random(2^30)"), run("return math.random(2^30)"));
}

#[test]
fn a_script_that_its_host_stops_in_a_command_can_run_no_other() {
    let body = "redis.pcall('abort') pcall(redis.call, 'abort') return redis.pcall('set', 'k', 'v')";
    let reply = run_against(&mut Echo, &interpreter(), body, &[], Protocol::Resp2);
    assert!(reply.starts_with("-ERR stopped"), "{reply}");
}

#[test]
fn an_endless_script_is_aborted_whatever_it_catches() {
    let interpreter = interpreter();
    let run = |body, tick| run_against(&mut TimeoutHost(3, tick), &interpreter, body, &[], Protocol::Resp2);
    for body in ["while true do end", "while true do pcall(function()\nwhile true do end\nend)\nend"] {
        let reply = run(body, Tick::Abort("Script killed by user with SCRIPT KILL"));
        assert!(reply.contains("Script killed by user with SCRIPT KILL"), "{reply}");
        assert_eq!(run(body, Tick::Abandon), "");
        assert_eq!(run("return 1", Tick::Continue), ":1\r\n", "the next one runs");
    }
}

#[test]
fn a_suspended_script_resumes_where_it_stopped() {
    let count = "local n = 0 for i = 1, 1e6 do n = n + i % 2 end return {n, unpack(redis.call(ARGV[1]))}";
    let counting = |text: &'static [u8]| {
        let run = move || run_in(&interpreter(), count, &[text], Protocol::Resp2);
        Fiber::new(Stack::new().unwrap(), run)
    };
    let mut fibers = [counting(b"a"), counting(b"b")];
    let mut replies = [const { None }; 2];
    let mut suspensions = 0;
    while replies.contains(&None) {
        for (fiber, reply) in fibers.iter_mut().zip(&mut replies) {
            match fiber.resume() {
                Some(Progress::Suspended) => suspensions += 1,
                Some(Progress::Done(text, _)) => *reply = Some(text),
                None => {}
            }
        }
    }
    assert!(suspensions > 20, "{suspensions} suspensions");
    assert_eq!(replies, ["a", "b"].map(|text| Some(format!("*2\r\n:500000\r\n$1\r\n{text}\r\n"))));
    let mut endless =
        Fiber::new(Stack::new().unwrap(), || run_in(&interpreter(), "while true do end", &[], Protocol::Resp2));
    assert!(matches!(endless.resume(), Some(Progress::Suspended)));
    drop(endless);
}

#[test]
fn memory_has_a_limit() {
    let reply = run("local t = {} for i = 1, 1e9 do t[i] = ('x'):rep(100000) .. i end");
    assert!(reply.starts_with("-ERR") && reply.contains("not enough memory"), "{reply}");
}

#[test]
fn an_abandoned_script_ends_at_once() {
    assert_eq!(run("pcall(redis.call, 'abandon')\nwhile true do end"), "");
}

#[test]
fn json_is_read_and_written_as_lua_cjson_does() {
    for (body, text) in [
        ("cjson.encode({1, 'a/b', true, cjson.null, 1.5})", r#"[1,"a\/b",true,null,1.5]"#),
        ("cjson.encode({a = {}})", r#"{"a":{}}"#),
        ("cjson.encode(1/3)", "0.33333333333333"),
        ("cjson.encode(1e20)", "1e+20"),
        ("cjson.encode(100000)", "100000"),
        ("cjson.encode('\\1\\n\"')", r#""\u0001\n\"""#),
        ("cjson.decode('{\"a\": [1, {\"b\": \"\\\\u00e9\\\\ud83d\\\\ude00\"}]}').a[2].b", "é😀"),
        ("tostring(cjson.decode('[null]')[1] == cjson.null)", "true"),
        ("tostring(cjson.decode(' 1.5e3 '))", "1500"),
    ] {
        assert_eq!(run(&format!("return {body}")), format!("${}\r\n{text}\r\n", text.len()), "{body}");
    }
    assert!(run("return cjson.decode('{')").contains("Expected object key string but found T_END at character 2"));
    assert!(run("return cjson.encode({[1]=1,[100]=1})").contains("excessively sparse array"));
    assert!(run("return cjson.encode({f=function() end})").contains("Cannot serialise function"));
}

#[test]
fn message_pack_is_read_and_written() {
    let round_trip = "local t = {1, -1, 200, 70000, 2^40, -2^40, 1.5, 0.1, 'x', ('y'):rep(300), true, false, {a = {b = 1}}} \
                local u = cmsgpack.unpack(cmsgpack.pack(t)) \
                return cjson.encode(t) == cjson.encode(u) and 1 or 0";
    assert_eq!(run(round_trip), ":1\r\n");
    assert_eq!(run("return bit.tohex(('B'):len() and cmsgpack.pack({1, 'a'}):byte(1))"), "$8\r\n00000092\r\n");
    assert_eq!(run("return {cmsgpack.unpack(cmsgpack.pack(1, 'a'))}"), "*2\r\n:1\r\n$1\r\na\r\n");
    assert_eq!(run("return {cmsgpack.unpack_one(cmsgpack.pack(7, 8))}"), "*2\r\n:1\r\n:7\r\n");
    assert!(run("return cmsgpack.unpack('\\217')").contains("Missing bytes in input."));
    for kind in [193, 196, 199, 212] {
        let body = format!("return cmsgpack.unpack('\\{kind}\\1')");
        assert!(run(&body).contains("Bad data format in input."), "lua-cmsgpack knows no {kind}");
    }
}

#[test]
fn bit_and_struct_match_the_c_libraries() {
    assert_eq!(
        run("return {bit.band(0xff, 0x0f), bit.bor(1, 2, 4), bit.bxor(5, 1), bit.bnot(0)}"),
        "*4\r\n:15\r\n:7\r\n:4\r\n:-1\r\n"
    );
    assert_eq!(
        run("return {bit.lshift(1, 31), bit.rshift(-1, 28), bit.arshift(-16, 2), bit.rol(0x80000000, 1)}"),
        "*4\r\n:-2147483648\r\n:15\r\n:-4\r\n:1\r\n"
    );
    assert_eq!(run("return bit.tohex(255, 4)"), "$4\r\n00ff\r\n");
    assert_eq!(run("return struct.pack('>HBs', 258, 3, 'x')"), "$5\r\n\u{1}\u{2}\u{3}x\0\r\n");
    assert_eq!(run("return {struct.unpack('<i4c0', struct.pack('<i4c0', 3, 'abc'))}"), "*2\r\n$3\r\nabc\r\n:8\r\n");
    assert_eq!(run("return {struct.size('!4bi4'), struct.size('bi4')}"), "*2\r\n:8\r\n:5\r\n");
    assert_eq!(run("return {struct.unpack('i4i4', struct.pack('i4i4', 1/0, -1/0))}"), "*3\r\n:0\r\n:0\r\n:9\r\n");
    assert_eq!(run("return {struct.unpack('bB', '\\255\\255')}"), "*3\r\n:-1\r\n:255\r\n:3\r\n");
}

#[test]
fn library_errors_match_the_c_libraries_and_include_the_line() {
    for (script, error) in [
        ("return cjson.decode('[1,]')", "user_script:1: Expected value but found T_ARR_END at character 4"),
        ("\nlocal x = bit.tobit({})", "user_script:2: bad argument #1 to 'tobit' (number expected, got table)"),
        ("return struct.pack('i40', 1)", "user_script:1: integral size 40 is larger than limit of 32"),
        ("return cmsgpack.unpack_one('a', 5)", "user_script:1: Start offset 5 greater than input length 1."),
        ("return math.random(0)", "user_script:1: bad argument #1 to 'random' (interval is empty)"),
    ] {
        assert!(run(script).starts_with(&format!("-ERR {error} script: ")), "{script}: {}", run(script));
    }
    let caught = "local ok, e = pcall(struct.unpack, 'i', 'ab') return e";
    assert_eq!(run(caught), "$46\r\nbad argument #2 to '?' (data string too short)\r\n");
    assert!(run("return redis.log(1)").contains("on @user_script:1."), "the line is known though it is a tail call");
}

#[test]
fn pcall_returns_the_text_of_a_command_error() {
    assert!(
        run("local ok, e = pcall(redis.setresp, 9) return type(e) .. ':' .. e")
            .contains("string:ERR RESP version must be 2 or 3.")
    );
    assert!(run("local ok, e = pcall(error, {err = 'MINE'}) return e").contains("MINE"));
    let with_index = "return {pcall(error, setmetatable({}, {__index = function(_, name) return 'its ' .. name end}))}";
    assert_eq!(run(with_index), "*2\r\n$-1\r\n$7\r\nits err\r\n");
}

#[test]
fn c_strings_end_at_a_zero_byte_and_keep_invalid_utf8() {
    let bytes = |body: &str| {
        let mut reply = ReplyBuf::new(Protocol::Resp3);
        let interpreter = interpreter();
        let script = interpreter.compile(&script_id(body.as_bytes()), body.as_bytes()).unwrap();
        interpreter.run(&script, (&[], &[]), &mut Echo, &mut reply);
        reply.take()
    };
    assert_eq!(bytes("return {err = 'A b\\187\\0c'}"), b"-A b\xbb\r\n");
    assert_eq!(bytes("return {ok = 'b\\187\\0c'}"), b"+b\xbb\r\n");
    assert_eq!(bytes("return {big_number = '1\\187\\0c'}"), b"(1\xbb\r\n");
    assert_eq!(bytes("return {verbatim_string = {format = '\\187\\0c', string = 'a\\0b'}}"), b"=7\r\n\xbb  :a\0b\r\n");
    assert_eq!(bytes("return redis.error_reply('a\\0b c')"), b"-ERR a\r\n");
    assert!(bytes("error('a\\187\\0b')").starts_with(b"-ERR user_script:1: a\xbb script: "));
    let refused = "local e = redis.pcall('reply', '-MY \\187\\r\\n') return e";
    assert_eq!(bytes(refused), b"-MY \xbb\r\n");
    let caught = "local _, e = pcall(redis.call, 'reply', '-MY \\187\\r\\n') return e";
    assert_eq!(bytes(caught), b"$4\r\nMY \xbb\r\n");
}

#[test]
fn functions_without_a_result_return_no_value() {
    for call in ["redis.log('1', 'x')", "redis.setresp(2.5)", "redis.set_repl(-0.5)", "redis.debug()"] {
        assert_eq!(run(&format!("return select('#', {call})")), ":0\r\n", "{call}");
    }
    assert!(run("return redis.log('x', 'y')").starts_with("-ERR First argument must be a number"));
}

#[test]
fn any_error_reports_the_line_where_it_was_last_raised() {
    assert!(
        run("\nerror({err = 'X', line = 9})").contains("X script: ") && run("\nerror({err = 'X'})").contains(":2.")
    );
    assert!(run("\nerror({err = 'X', line = 9})").ends_with("@user_script:2.\r\n"));
    assert!(run("error({ok = 'X'})").starts_with("-ERR unknown error script: "));
}

#[test]
fn numbers_convert_as_in_redis() {
    assert_eq!(run("return 1/0"), format!(":{}\r\n", i64::MIN));
    assert_eq!(run("return -2.9"), ":-2\r\n");
    assert_eq!(run("return cjson.encode(9664689690432640)"), "$19\r\n9.6646896904326e+15\r\n");
    assert_eq!(run("return cjson.decode(' +0x10 ')"), ":16\r\n");
    assert_eq!(run("return tostring(cjson.decode('0x0p9999'))"), "$1\r\n0\r\n");
}

#[test]
fn a_table_with_holes_is_packed_as_a_map() {
    let body = "local t = cmsgpack.unpack('\\157\\1\\192\\1\\1\\1\\1\\1\\1\\1\\1\\1\\192\\1')
        local again = cmsgpack.unpack(cmsgpack.pack(t))
        return {t[13] or 0, again[13] or 0, t[2] == again[2] and 1 or 0}";
    assert_eq!(run(body), "*3\r\n:1\r\n:1\r\n:1\r\n");
}

#[test]
fn no_pattern_overruns_the_stack() {
    let long = "local text, pattern = ('a'):rep(1000000), ('a?'):rep(500000) ";
    for call in [
        "string.find(text, pattern)",
        "text:match(pattern)",
        "text:gsub(pattern, '')",
        "text:gmatch(pattern)",
        "string.gfind(text, pattern)",
    ] {
        let reply = run(&format!("{long} return {call}"));
        assert!(reply.starts_with("-ERR user_script:1: pattern too complex script: "), "{call}: {reply}");
    }
    assert_eq!(run("return {(('a'):rep(2000)):find(('a?'):rep(1000))}"), "*2\r\n:1\r\n:1000\r\n");
    assert_eq!(
        run("local dashes = ('-'):rep(100000) return {('x' .. dashes):find(dashes, 1, true)}"),
        "*2\r\n:2\r\n:100001\r\n"
    );
    assert!(run("return string.find('a')").contains("bad argument #2 to 'find' (string expected, got no value)"));
}

#[test]
fn recursion_through_c_functions_fails_before_the_native_stack_overflows() {
    // Scripts run on fibers, whose stacks are larger than a test thread's.
    let run = |body: &'static str| {
        let mut fiber = Fiber::new(Stack::new().unwrap(), move || run(body));
        loop {
            if let Progress::Done(reply, _) = fiber.resume().unwrap() {
                break reply;
            }
        }
    };
    let nested = "local function again() return (('a'):gsub('a', again)) end return again()";
    assert!(run(nested).contains("C stack overflow"), "{}", run(nested));
    // The innermost call still has enough stack.
    let deep = "local function nest(n)
            if n == 0 then return cjson.decode(('['):rep(999) .. (']'):rep(999)) and 'deep' end
            return (('a'):gsub('a', function() return nest(n - 1) end))
        end
        return nest(190)";
    assert_eq!(run(deep), "$4\r\ndeep\r\n");
    let sorted = "local function again() local t = {2, 1} table.sort(t, again) return false end return again()";
    assert!(run(sorted).contains("C stack overflow"), "{}", run(sorted));
}

#[test]
fn encoding_in_rust_obeys_the_time_and_memory_limits_of_the_script() {
    let interpreter = interpreter();
    let run = |host: &mut dyn Host, body: &str| run_against(host, &interpreter, body, &[], Protocol::Resp2);
    for written in ["t", "cjson.encode(t)", "{map = {[1] = t}}"] {
        // Each of the 60 levels contains the previous one twice, so the table expands to 2^60 values.
        let body = format!("local t = {{}} for i = 1, 60 do t = {{t, t}} end return {written}");
        let error_reply = run(&mut TimeoutHost(9, Tick::Abort("enough")), &body);
        assert!(error_reply.starts_with("-ERR") && error_reply.contains("enough"), "{body}: {error_reply}");
        assert_eq!(run(&mut TimeoutHost(9, Tick::Abandon), &body), "");
        assert_eq!(run(&mut Echo, "return 1"), ":1\r\n", "the next script runs");
    }
    // The invalid option at the end of the format is reached only after everything else is written.
    let packed = "struct.pack(string.rep('s', 1000) .. '?', unpack(t))";
    for written in ["t", "cjson.encode(t)", "cmsgpack.pack(t)", packed, "cjson.encode(string.rep('\\1', 20000000))"] {
        let body =
            format!("local s, t = string.rep('x', 100000), {{}} for i = 1, 1000 do t[i] = s end return {written}");
        let error_reply = run(&mut Echo, &body);
        assert!(error_reply.starts_with("-ERR") && error_reply.contains("not enough memory"), "{body}: {error_reply}");
    }
}

#[test]
fn coroutines_take_turns_with_the_script() {
    for (body, reply) in [
        (
            "local c = coroutine.wrap(function(a) local b = coroutine.yield(a + 1) return b * 2 end) return {c(1), c(5)}",
            "*2\r\n:2\r\n:10\r\n",
        ),
        (
            "local c = coroutine.create(function() return redis.call('x') end) return {select(2, coroutine.resume(c))}",
            "*1\r\n*1\r\n$1\r\nx\r\n",
        ),
        (
            "local c = coroutine.create(function() redis.call('reply', '-MY wrong\\r\\n') end)
            local ok, e = coroutine.resume(c) return {tostring(ok), e.err, coroutine.status(c)}",
            "*3\r\n$5\r\nfalse\r\n$8\r\nMY wrong\r\n$4\r\ndead\r\n",
        ),
    ] {
        assert_eq!(run(body), reply, "{body}");
    }
    assert!(run("coroutine.yield(1)").starts_with("-ERR attempt to yield across metamethod/C-call boundary script: "));
    assert!(run("coroutine.x = 1").contains("Attempt to modify a readonly table"));
}

#[test]
fn an_abort_stops_a_script_in_any_coroutine() {
    let interpreter = interpreter();
    for body in [
        "coroutine.wrap(function() while true do end end)()",
        "local c = coroutine.create(function() while true do end end) coroutine.resume(c) while true do end",
        "pcall(coroutine.wrap(function() while true do end end)) redis.call('set', 'k', 'v') return 1",
        "coroutine.resume(coroutine.create(function() while true do end end)) return redis.call('set', 'k', 'v')",
    ] {
        let error_reply =
            run_against(&mut TimeoutHost(3, Tick::Abort("enough")), &interpreter, body, &[], Protocol::Resp2);
        assert!(error_reply.starts_with("-ERR") && error_reply.contains("enough"), "{body}: {error_reply}");
        assert_eq!(run_in(&interpreter, "return 1", &[], Protocol::Resp2), ":1\r\n", "the next script runs");
    }
}

#[test]
fn load_reads_source_in_pieces() {
    let pieces = |text: &str| {
        format!(
            "local n, t = 0, {{{text}}} local f, e = load(function() n = n + 1 return t[n] end) return f and f() or e"
        )
    };
    assert_eq!(run(&pieces("'return ', '5'")), ":5\r\n");
    assert_eq!(run(&pieces("'return KEYS[1]'")), "$3\r\nkey\r\n");
    assert_eq!(run(&pieces("'x x'")), "$31\r\n(load):1: '=' expected near 'x'\r\n");
    assert_eq!(run(&pieces("'\\27Lua'")), "$37\r\nattempt to load chunk that is no text\r\n");
    assert!(run("return load('return 1')").contains("bad argument #1 to 'load' (function expected, got string)"));
}

/// Loads a library, and runs its function `f`.
fn call_library(interpreter: &Interpreter, code: &str) -> String {
    let code = format!("#!lua name=lib\n{code}");
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    match interpreter.function((LoadId::next(), code.as_bytes()), "f", &mut Echo) {
        Ok(function) => interpreter.run(&function.unwrap(), (&[b"key"], &[b"arg"]), &mut Echo, &mut reply),
        Err(error) => reply.error(&error),
    }
    String::from_utf8_lossy(reply.as_bytes()).into_owned()
}

#[test]
fn a_library_registers_functions_and_sees_little_else() {
    let interpreter = interpreter();
    let refused = "-ERR Error registering functions: ERR ";
    for (code, reply) in [
        ("redis.register_function('f', function(k, a) return {k[1], a[1]} end)", "*2\r\n$3\r\nkey\r\n$3\r\narg\r\n"),
        ("redis.register_function('f', function() return server.call('x') end)", "*1\r\n$1\r\nx\r\n"),
        (
            "redis.register_function{function_name = 'f', callback = function() return math.abs(-1) end, flags = {'no-writes'}}",
            ":1\r\n",
        ),
        (
            "redis.register_function{function_name = 'f', callback = function() return 1 end, flags = {'NO-WRITES'}}",
            ":1\r\n",
        ),
        (
            "redis.register_function('f', function() return select(2, pcall(function() bit.tobit() end)):sub(1, 16) end)",
            "$16\r\nuser_function:2:\r\n",
        ),
        ("", "-ERR No functions registered\r\n"),
        ("foo(", "-ERR Error compiling function: user_function:2: unexpected symbol near '<eof>'\r\n"),
        (
            "redis.register_function('f', function() return KEYS end)",
            "-ERR user_function:2: Script attempted to access nonexistent global variable 'KEYS' script: f, on @user_function:2.\r\n",
        ),
        (
            "redis.call('x')",
            &format!("{refused}user_function:2: Script attempted to access nonexistent global variable 'call'\r\n"),
        ),
        (
            "error('x')",
            &format!("{refused}user_function:2: Script attempted to access nonexistent global variable 'error'\r\n"),
        ),
        (
            "redis.register_function('f', 1)",
            &format!("{refused}second argument to server.register_function must be a function\r\n"),
        ),
        (
            "redis.register_function{function_name = 'f', callback = function() end, flags = {'x'}}",
            &format!("{refused}unknown flag given\r\n"),
        ),
        (
            "redis.register_function('f', function() end) redis.register_function('f', function() end)",
            "-ERR Function already exists in the library\r\n",
        ),
    ] {
        assert_eq!(call_library(&interpreter, code), reply, "{code}");
    }
    let endless = b"#!lua name=x\nwhile true do end";
    let mut host = TimeoutHost(3, Tick::Abort("FUNCTION LOAD timeout"));
    let error_reply = interpreter.inspect_library(endless, &mut host).unwrap_err();
    assert!(error_reply.contains("FUNCTION LOAD timeout"), "{error_reply}");
    assert_eq!(run_in(&interpreter, "return 1", &[], Protocol::Resp2), ":1\r\n", "scripts still run");
}

#[test]
fn the_words_of_a_shebang_may_be_quoted() {
    let no_writes = |line: &str| parse_shebang(format!("{line}\n").as_bytes()).map(|(flags, _)| flags.no_writes);
    assert_eq!(no_writes(r#"#!lua flags="no-writes""#), Ok(true));
    assert_eq!(no_writes("#!LUA 'flags=allow-oom,no-writes'"), Ok(true));
    assert_eq!(no_writes(r#"#!"lua" flags="""#), Ok(false));
    assert_eq!(no_writes(r#"#!lua flags="a b""#), Err("ERR Unexpected flag in script shebang: a b".into()));
    assert_eq!(no_writes(r#"#!lua flags="no-writes"#), Err("ERR Invalid engine in script shebang".into()));
    assert_eq!(no_writes("#!"), Err("ERR Could not find scripting engine ''".into()));
}

#[test]
fn a_library_is_named_by_its_first_line() {
    for (line, name) in [
        ("#!lua name=lib_1", Ok("lib_1")),
        ("#!LUA NAME=a", Ok("a")),
        (r#"#!lua name="q""#, Ok("q")),
        (r#"#!"lua" 'name=a'"\x71"b"#, Ok("aqb")),
        (r#"#!lua name="q"#, Err("Invalid library metadata")),
        ("#!lua name=q\0", Err("Invalid library metadata")),
        (r#"#!lua name=q """#, Err("Invalid metadata value given: ")),
        ("return 1", Err("Missing library metadata")),
        ("#!lua", Err("Library name was not given")),
        ("#!js name=x", Err("Engine 'js' not found")),
        ("#!lua name=x foo=1", Err("Invalid metadata value given: foo=1")),
        ("#!lua name=x name=y", Err("Invalid metadata value, name argument was given multiple times")),
    ] {
        let expected = name.map(str::to_owned).map_err(|error| format!("ERR {error}"));
        assert_eq!(library_name(format!("{line}\n").as_bytes()), expected, "{line}");
    }
    assert!(library_name(b"#!lua name=a-b\n").is_err() && library_name(b"#!lua name=x").is_err());
}
