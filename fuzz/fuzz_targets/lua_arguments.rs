//! What scripts hand to the libraries that are written in Rust: cjson, cmsgpack, struct, bit. Whatever it is, it is decoded or refused with an
//! error that the script catches. What cjson and cmsgpack decoded they can encode, and it is the same when it is decoded again.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmaster_engine::{Protocol, ReplyBuf, script_id};
use ringmaster_script::{Host, HostReply, Interpreter, Limits, Tick};

/// Answers nothing, and ends what takes long.
#[derive(Default)]
struct Nobody {
    ticks: u32,
}

impl Host for Nobody {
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
        if self.ticks > 500 { Tick::End("ERR it takes long") } else { Tick::GoOn }
    }
}

/// Tables of which a part refers to itself cannot come from a decoder, so this ends. NaN is no key, and equals nothing: texts are compared.
/// Numbers have 14 digits in them, as many as cjson writes.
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

/// What cjson reads and does not write is infinity and NaN. cmsgpack writes -0 as 0, and nil for tables that are within 16 others, as the
/// libraries of the field do.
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
        Interpreter::new(Limits { memory_bytes_max: 256 << 20, redis_version: "7.2.4", is_strict: false }).expect("memory for it");
}

fuzz_target!(|input: &[u8]| {
    let Some((&[which, split], rest)) = input.split_first_chunk::<2>() else { return };
    let (second, first) = rest.split_at(usize::from(split).min(rest.len()));
    let body = format!("{SAME}{}", SCRIPTS[usize::from(which) % SCRIPTS.len()]);
    INTERPRETER.with(|interpreter| {
        let id = script_id(body.as_bytes());
        let script = interpreter.compile(&id, body.as_bytes()).expect("it compiles");
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        interpreter.run(&script, (&[], &[first, second]), &mut Nobody::default(), &mut reply);
        // As after every script: what one input leaves is not to be what another lacks.
        interpreter.shrink();
        let text = String::from_utf8_lossy(reply.as_bytes());
        assert!(text.starts_with(':'), "{text} for {first:?} and {second:?}");
    });
});
