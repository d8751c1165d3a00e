//! The `cmsgpack` library: MessagePack, compatible with lua-cmsgpack.
//!
//! Its functions own nothing that needs dropping while they use Lua's stack: see `arguments`.

use std::rc::Rc;

use mlua::{Lua, Result, Table};

use crate::arguments::{self, Call, Failure, Functions};
use crate::interpreter::State;
use crate::values::{self, Builder, Item};
use crate::work::Output;

type MsgpackResult<T> = std::result::Result<T, Failure>;

/// Tables that are nested deeper are encoded as nil, so that encoding a cyclic table terminates.
const DEPTH_MAX: usize = 16;
/// The whole numbers that are encoded as integers: those of an `i64`.
const INTEGERS: std::ops::Range<f64> = i64::MIN as f64..-(i64::MIN as f64);

const FUNCTIONS: Functions = &[
    (c"pack", pack_arguments),
    (c"unpack", |call| unpack_some(call, 0, 0)),
    (c"unpack_limit", |call| unpack_some(call, call.args.integer(2)?, call.args.integer_or(3, 0)?)),
    (c"unpack_one", |call| unpack_some(call, 1, call.args.integer_or(2, 0)?)),
];

pub(crate) fn library(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let cmsgpack = arguments::open(lua, state, FUNCTIONS)?;
    cmsgpack.set("_NAME", "cmsgpack")?;
    cmsgpack.set("_VERSION", "lua-cmsgpack 0.4.0")?;
    Ok(cmsgpack)
}

fn pack_arguments(call: &mut Call<'_>) -> MsgpackResult<()> {
    let (args, results, mut out) = call.with_buffer();
    if args.len() == 0 {
        return Err(Failure::Argument(0, "MessagePack pack needs input.".into()));
    }
    args.values().try_for_each(|value| pack(value, 0, &mut out))?;
    results.text(&out)
}

/// Returns all values if `limit` and `offset` are both 0. Otherwise returns the offset of the remaining input (-1 if
/// there is none), followed by up to `limit` values.
fn unpack_some(call: &mut Call<'_>, limit: i64, offset: i64) -> MsgpackResult<()> {
    let bytes = call.args.string(1)?;
    let len = bytes.len();
    let (Ok(count_max), Ok(begin)) = (usize::try_from(limit), usize::try_from(offset)) else {
        let offset = offset as i32;
        return Err(Failure::message(format!("Invalid request to unpack with offset of {offset} and limit of {len}.")));
    };
    let mut rest = bytes.get(begin..).ok_or_else(|| {
        let offset = offset as i32;
        Failure::message(format!("Start offset {offset} greater than input length {len}."))
    })?;
    let all = count_max == 0 && begin == 0;
    let mut count = 0;
    while !rest.is_empty() && (all || count < count_max) {
        unpack(&mut call.results, &mut rest, 0)?;
        count += 1;
    }
    if !all {
        call.results.number(if rest.is_empty() { -1.0 } else { (len - rest.len()) as f64 })?;
        call.results.rotate();
    }
    Ok(())
}

fn pack(value: Item<'_>, depth: usize, out: &mut Output<'_>) -> MsgpackResult<()> {
    out.begin_value()?;
    match value {
        Item::Boolean(boolean) => out.push(if boolean { 0xc3 } else { 0xc2 }),
        Item::Number(number) if INTEGERS.contains(&number) && number as i64 as f64 == number => {
            pack_integer(number as i64, out)
        }
        Item::Number(number) if f64::from(number as f32) == number => {
            out.push(0xca);
            out.extend_from_slice(&(number as f32).to_be_bytes());
        }
        Item::Number(number) => {
            out.push(0xcb);
            out.extend_from_slice(&number.to_be_bytes());
        }
        Item::Text(bytes) => {
            pack_len(bytes.len(), (0xa0, 31), [Some(0xd9), Some(0xda), Some(0xdb)], out);
            out.extend_from_slice(bytes);
        }
        Item::Table(table) if depth < DEPTH_MAX => return pack_table(table, depth, out),
        _ => out.push(0xc0),
    }
    Ok(())
}

fn pack_table(table: values::Table<'_>, depth: usize, out: &mut Output<'_>) -> MsgpackResult<()> {
    // The table is an array without holes if every key is an integer from 1 to `len`. Lua's length operator is
    // unreliable for tables with holes.
    let mut len = 0;
    let mut key_max = 0.0f64;
    table.all_keys(|key| {
        len += 1;
        key_max = match key {
            Item::Number(at) if at >= 1.0 && at.fract() == 0.0 => key_max.max(at),
            _ => f64::INFINITY,
        };
        true
    })?;
    if key_max <= f64::from(len) {
        pack_len(len as usize, (0x90, 15), [None, Some(0xdc), Some(0xdd)], out);
        return table.for_each_element(len, |value| pack(value, depth + 1, out));
    }
    pack_len(len as usize, (0x80, 15), [None, Some(0xde), Some(0xdf)], out);
    table.for_each_pair(|key, value| {
        pack(key, depth + 1, out)?;
        pack(value, depth + 1, out)
    })
}

/// Encodes a length. A small one goes into the type byte. A larger one follows the type byte in `wide` for a length of
/// 1, 2 or 4 bytes.
fn pack_len(len: usize, (small, small_max): (u8, usize), wide: [Option<u8>; 3], out: &mut Vec<u8>) {
    let [kind8, kind16, kind32] = wide;
    match (u8::try_from(len), kind8) {
        (Ok(len), _) if usize::from(len) <= small_max => return out.push(small | len),
        (Ok(len), Some(kind)) => return out.extend_from_slice(&[kind, len]),
        _ => {}
    }
    match u16::try_from(len) {
        Ok(len) => {
            out.push(kind16.unwrap_or_default());
            out.extend_from_slice(&len.to_be_bytes());
        }
        Err(_) => {
            out.push(kind32.unwrap_or_default());
            out.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes());
        }
    }
}

fn pack_integer(number: i64, out: &mut Vec<u8>) {
    match number {
        0..128 => out.push(number as u8),
        -32..0 => out.push(number as i8 as u8),
        128..256 => out.extend_from_slice(&[0xcc, number as u8]),
        256..65_536 => {
            out.push(0xcd);
            out.extend_from_slice(&(number as u16).to_be_bytes());
        }
        65_536..4_294_967_296 => {
            out.push(0xce);
            out.extend_from_slice(&(number as u32).to_be_bytes());
        }
        4_294_967_296.. => {
            out.push(0xcf);
            out.extend_from_slice(&(number as u64).to_be_bytes());
        }
        -128..-32 => out.extend_from_slice(&[0xd0, number as i8 as u8]),
        -32_768..-128 => {
            out.push(0xd1);
            out.extend_from_slice(&(number as i16).to_be_bytes());
        }
        -2_147_483_648..-32_768 => {
            out.push(0xd2);
            out.extend_from_slice(&(number as i32).to_be_bytes());
        }
        _ => {
            out.push(0xd3);
            out.extend_from_slice(&number.to_be_bytes());
        }
    }
}

fn unpack(out: &mut Builder<'_>, rest: &mut &[u8], depth: usize) -> MsgpackResult<()> {
    const NESTED_MAX: usize = 200;
    if depth > NESTED_MAX {
        return Err(Failure::message("Bad data format in input."));
    }
    let [kind] = take::<1>(rest)?;
    match kind {
        0x00..=0x7f => out.number(f64::from(kind)),
        0xe0..=0xff => out.number(f64::from(kind as i8)),
        0xc0 => out.nil(),
        0xc2 => out.boolean(false),
        0xc3 => out.boolean(true),
        0xcc => out.number(f64::from(u8::from_be_bytes(take(rest)?))),
        0xcd => out.number(f64::from(u16::from_be_bytes(take(rest)?))),
        0xce => out.number(f64::from(u32::from_be_bytes(take(rest)?))),
        0xcf => out.number(u64::from_be_bytes(take(rest)?) as f64),
        0xd0 => out.number(f64::from(i8::from_be_bytes(take(rest)?))),
        0xd1 => out.number(f64::from(i16::from_be_bytes(take(rest)?))),
        0xd2 => out.number(f64::from(i32::from_be_bytes(take(rest)?))),
        0xd3 => out.number(i64::from_be_bytes(take(rest)?) as f64),
        0xca => out.number(f64::from(f32::from_be_bytes(take(rest)?))),
        0xcb => out.number(f64::from_be_bytes(take(rest)?)),
        0xa0..=0xbf => text(out, rest, usize::from(kind & 31)),
        0xd9 => {
            let len = u8::from_be_bytes(take(rest)?);
            text(out, rest, len.into())
        }
        0xda => {
            let len = u16::from_be_bytes(take(rest)?);
            text(out, rest, len.into())
        }
        0xdb => {
            let len = u32::from_be_bytes(take(rest)?);
            text(out, rest, len as usize)
        }
        0x90..=0x9f => array(out, rest, usize::from(kind & 15), depth),
        0xdc => {
            let len = u16::from_be_bytes(take(rest)?);
            array(out, rest, len.into(), depth)
        }
        0xdd => {
            let len = u32::from_be_bytes(take(rest)?);
            array(out, rest, len as usize, depth)
        }
        0x80..=0x8f => map(out, rest, usize::from(kind & 15), depth),
        0xde => {
            let len = u16::from_be_bytes(take(rest)?);
            map(out, rest, len.into(), depth)
        }
        0xdf => {
            let len = u32::from_be_bytes(take(rest)?);
            map(out, rest, len as usize, depth)
        }
        _ => Err(Failure::message("Bad data format in input.")),
    }
}

fn text(out: &mut Builder<'_>, rest: &mut &[u8], len: usize) -> MsgpackResult<()> {
    let (text, tail) = rest.split_at_checked(len).ok_or_else(missing_bytes)?;
    *rest = tail;
    out.text(text)
}

fn array(out: &mut Builder<'_>, rest: &mut &[u8], len: usize, depth: usize) -> MsgpackResult<()> {
    out.table()?;
    // The input or the memory ends long before the largest index.
    for at in 1..=i32::try_from(len).unwrap_or(i32::MAX) {
        unpack(out, rest, depth + 1)?;
        out.set_element(at);
    }
    Ok(())
}

fn map(out: &mut Builder<'_>, rest: &mut &[u8], len: usize, depth: usize) -> MsgpackResult<()> {
    out.table()?;
    for _ in 0..len {
        unpack(out, rest, depth + 1)?;
        unpack(out, rest, depth + 1)?;
        out.set_field();
    }
    Ok(())
}

fn take<const N: usize>(rest: &mut &[u8]) -> MsgpackResult<[u8; N]> {
    let (bytes, tail) = rest.split_first_chunk::<N>().ok_or_else(missing_bytes)?;
    *rest = tail;
    Ok(*bytes)
}

fn missing_bytes() -> Failure {
    Failure::message("Missing bytes in input.")
}
