//! The scripts of the `lua` benchmark. Each calls one library function 200 times, and returns `done`.

use std::collections::BTreeMap;

/// A script declares those of these variables that it names.
const VARIABLES: [(&str, &str); 9] = [
    ("TEXT", "'user:1234:session:abcdef'"),
    ("LIST", "{5, 3, 8, 1, 9, 2, 7, 4}"),
    ("RECORD", "{id = 1234, name = 'Ada', score = 2.5, tags = {'a', 'b'}}"),
    ("JSON", r#"'{"id":1234,"name":"Ada","score":2.5,"tags":["a","b"]}'"#),
    ("PACKED", "cmsgpack.pack({id = 1234, name = 'Ada', score = 2.5, tags = {'a', 'b'}})"),
    ("STRUCT", "struct.pack('>I4Hs', 70000, 7, 'Ada')"),
    ("NOTHING", "function() end"),
    ("THREAD", "coroutine.create(function() while true do coroutine.yield(1) end end)"),
    ("YIELDER", "coroutine.wrap(function() while true do coroutine.yield(1) end end)"),
];
/// Each line has functions and their arguments. A remark in parentheses distinguishes the rows of one function.
const CALLS: &str = r"
assert tonumber tostring type | i
tonumber(text) | '1234'
collectgarbage | 'count'
getmetatable next unpack | LIST
setmetatable | {}, RECORD
rawequal rawget | LIST, 1
rawset | LIST, 1, i
select | 2, i, i
pcall | NOTHING
pcall(error) | error, 'no'
xpcall | NOTHING, NOTHING
xpcall(error) | error, NOTHING
loadstring | 'return 1 + 2'
string.byte string.len string.lower string.reverse string.upper | TEXT
string.char | 65, 66, i
string.find string.match | TEXT, ':(%d+):'
string.find(plain) | TEXT, 'session', 1, true
string.format | '%s:%d', TEXT, i
string.gsub | TEXT, ':', '/'
string.rep | 'ab', 8
string.sub | TEXT, 6, 9
table.concat | LIST, ','
table.foreach table.foreachi | LIST, NOTHING
table.getn table.maxn table.sort | LIST
table.insert | LIST, i
math.abs math.atan math.ceil math.cos math.deg math.floor math.frexp math.log math.log10 math.modf | i / 3
math.rad math.sin math.sqrt math.tan | i / 3
math.acos math.asin math.cosh math.exp math.sinh math.tanh | i / 200
math.atan2 math.fmod math.ldexp math.max math.min math.mod math.pow | i, 3
math.random math.randomseed | i
coroutine.create coroutine.wrap | NOTHING
coroutine.resume coroutine.status | THREAD
coroutine.running os.clock |
bit.bnot bit.bswap bit.tobit bit.tohex | i
bit.arshift bit.band bit.bor bit.bxor bit.lshift bit.rol bit.ror bit.rshift | i, 3
cjson.encode cmsgpack.pack | RECORD
cjson.encode(number) cmsgpack.pack(number) | i
cjson.decode | JSON
cjson.decode(number) | '1234'
cjson.decode_invalid_numbers cjson.decode_max_depth cjson.encode_invalid_numbers cjson.encode_keep_buffer |
cjson.encode_max_depth cjson.encode_number_precision cjson.encode_sparse_array cjson.new |
cmsgpack.unpack cmsgpack.unpack_one | PACKED
cmsgpack.unpack(number) | '\7'
cmsgpack.unpack_limit | PACKED, 1
struct.pack | '>I4Hs', i, 7, 'Ada'
struct.size | '>I4Hd'
struct.unpack | '>I4Hs', STRUCT
redis.acl_check_cmd redis.call redis.pcall | 'GET', KEYS[1]
redis.pcall(error) | 'GET'
pcall(command) | redis.call, 'GET'
redis.error_reply | 'ERR no such job'
redis.sha1hex redis.status_reply | TEXT
redis.log | redis.LOG_DEBUG, TEXT
redis.set_repl redis.setresp | 2
redis.breakpoint redis.debug redis.replicate_commands |
";
/// These rows need more than one call.
const STATEMENTS: [(&str, &str); 10] = [
    ("(empty loop)", "x = i"),
    ("coroutine.yield", "x = YIELDER()"),
    ("error", "x = pcall(function() error({err = 'ERR no'}) end)"),
    ("ipairs", "for _, value in ipairs(LIST) do x = value end"),
    ("load", "x = 'return 1 + 2' load(function() local piece = x x = nil return piece end)"),
    ("pairs", "for _, value in pairs(RECORD) do x = value end"),
    ("string.gfind", "for word in string.gfind(TEXT, '[^:]+') do x = word end"),
    ("string.gmatch", "for word in string.gmatch(TEXT, '[^:]+') do x = word end"),
    ("table.remove", "LIST[9] = i x = table.remove(LIST)"),
    ("table.setn", "x = pcall(table.setn, LIST, 1)"),
];

/// The scripts, by the names of their rows.
pub(super) fn all() -> BTreeMap<&'static str, String> {
    let mut scripts = BTreeMap::from(STATEMENTS.map(|(name, statement)| (name, script(statement))));
    for (names, arguments) in CALLS.lines().filter_map(|line| line.split_once('|')) {
        for name in names.split_whitespace() {
            let function = name.split_once('(').map_or(name, |(function, _)| function);
            scripts.insert(name, script(&format!("x = {function}({})", arguments.trim())));
        }
    }
    scripts
}

fn script(body: &str) -> String {
    let used = VARIABLES.iter().filter(|(name, _)| body.contains(name));
    let declarations: String = used.map(|(name, value)| format!("local {name} = {value} ")).collect();
    format!("local x {declarations}for i = 1, 200 do {body} end return 'done'")
}
