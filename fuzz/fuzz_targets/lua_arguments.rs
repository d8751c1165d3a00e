//! Fuzzes the arguments of the Lua libraries that are written in Rust: cjson, cmsgpack, struct and bit. Any input is
//! either decoded or rejected with an error that the script can catch. Values that cjson and cmsgpack decode must
//! survive being encoded and decoded again.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::{Protocol, ReplyBuf, script_id};
use ringmaster_script::{Host, HostReply, Interpreter, Limits, Tick};

/// A host that replies OK to every call, and aborts scripts that run too long.
#[derive(Default)]
struct StubHost {
    ticks: u32,
}

impl Host for StubHost {
    fn call(&mut self, _: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        reply.ok();
        HostReply::Replied
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: u8, _: &str) {}

    fn tick(&mut self, _: usize) -> Tick {
        self.ticks += 1;
        if self.ticks > 500 { Tick::Abort("ERR it takes long") } else { Tick::Continue }
    }
}

/// Lua code that renders a value as text, for comparison. It terminates because a decoder cannot produce a cyclic
/// table. Texts are compared because NaN is not a valid key and equals nothing. Numbers are rendered with 14 digits, as
/// cjson writes them.
const SAME: &str = "
local deepest, one_zero = 0, false
local function show(v, depth)
  if depth > 40 then return '...' end
  if type(v) ~= 'table' then
    if one_zero and v == 0 then v = 0 end
    return type(v) .. tostring(v)
  end
  if depth > deepest then deepest = depth end
  local parts = {}
  for k, x in pairs(v) do parts[#parts + 1] = show(k, depth + 1) .. '=' .. show(x, depth + 1) end
  table.sort(parts)
  return '{' .. table.concat(parts, ',') .. '}'
end
";

/// The round trips have exceptions. cjson decodes infinity and NaN but does not encode them. cmsgpack encodes -0 as 0,
/// and tables nested inside 16 others as nil, as Redis's libraries do.
const SCRIPTS: [&str; 5] = [
    "local ok, v = pcall(cjson.decode, ARGV[1])
     if not ok then return 0 end
     local ok, text = pcall(cjson.encode, v)
     if not ok then return text:find('must not be NaN or Inf', 1, true) and 1 or text end
     if show(cjson.decode(text), 0) ~= show(v, 0) then return 'other' end
     return 2",
    "local ok, v = pcall(cmsgpack.unpack, ARGV[1])
     if not ok then return 0 end
     local text = cmsgpack.pack(v)
     one_zero = true
     local shown = show(v, 0)
     if deepest >= 16 then return 1 end
     if show(cmsgpack.unpack(text), 0) ~= shown then return 'other' end
     return 2",
    "local ok, v, at = pcall(cmsgpack.unpack_one, ARGV[1], tonumber(ARGV[2]))
     pcall(cmsgpack.unpack_limit, ARGV[1], 3, tonumber(ARGV[2]))
     return 2",
    "pcall(struct.unpack, ARGV[2], ARGV[1])
     pcall(struct.size, ARGV[2])
     pcall(struct.pack, ARGV[2], ARGV[1], 1, 2, 3)
     return 2",
    "pcall(struct.unpack, ARGV[1], ARGV[2])
     pcall(cjson.decode, ARGV[2])
     pcall(bit.tohex, tonumber(ARGV[1]), tonumber(ARGV[2]))
     return 2",
];

thread_local! {
    static INTERPRETER: Interpreter =
        Interpreter::new(Limits { memory_bytes_max: 256 << 20, is_strict: false }).expect("memory for it");
}

fuzz_target!(|input: &[u8]| {
    let Some((&[which, split], rest)) = input.split_first_chunk::<2>() else { return };
    let (second, first) = rest.split_at(usize::from(split).min(rest.len()));
    let body = format!("{SAME}{}", SCRIPTS[usize::from(which) % SCRIPTS.len()]);
    INTERPRETER.with(|interpreter| {
        let id = script_id(body.as_bytes());
        let script = interpreter.compile(&id, body.as_bytes()).expect("it compiles");
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        interpreter.run(&script, (&[], &[first, second]), &mut StubHost::default(), &mut reply);
        // As after every script, so that garbage from one input cannot make a later one run out of memory.
        interpreter.shrink();
        let text = String::from_utf8_lossy(reply.as_bytes());
        assert!(text.starts_with(':'), "{text} for {first:?} and {second:?}");
    });
});
