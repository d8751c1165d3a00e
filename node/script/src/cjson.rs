//! The `cjson` library, compatible with lua-cjson. Decoding is in `json_parser`.
//!
//! Its functions own nothing that needs dropping while they use Lua's stack: see `arguments`.

use std::io::Write;
use std::rc::Rc;

use mlua::{Function, Lua, Result, Table};
use ringmaster_engine::{parse_int, write_double};

use crate::arguments::{self, Arguments, Call, Failure, Functions};
use crate::interpreter::State;
use crate::json_parser;
use crate::values::{self, Item};
use crate::work::Output;

type JsonResult<T> = std::result::Result<T, Failure>;

/// The nesting limit, whatever a script configures. Each level uses space on the native stack and on Lua's stack.
const DEPTH_MAX: usize = 1_000;
/// How many bytes of a string are encoded between two checks of the output's length.
const TEXT_PART_BYTES: usize = 64 << 10;

#[derive(Clone, Copy)]
struct Settings {
    encode_depth_max: usize,
    decode_depth_max: usize,
    number_precision: usize,
    /// Encodes excessively sparse arrays as objects instead of failing.
    sparse_as_object: bool,
    sparse_ratio: usize,
    sparse_safe: usize,
    encode_invalid_numbers: Switch,
    decode_invalid_numbers: Switch,
    /// Has no effect.
    encode_keep_buffer: Switch,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Switch {
    Off,
    On,
    Null,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            encode_depth_max: DEPTH_MAX,
            decode_depth_max: DEPTH_MAX,
            number_precision: 14,
            sparse_as_object: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_invalid_numbers: Switch::Off,
            decode_invalid_numbers: Switch::On,
            encode_keep_buffer: Switch::On,
        }
    }
}

const FUNCTIONS: Functions<Settings> = &[
    (c"new", new),
    (c"encode", encode_argument),
    (c"decode", decode_argument),
    (c"encode_max_depth", |call| number_setting(call, i32::MAX as usize, |s| &mut s.encode_depth_max)),
    (c"decode_max_depth", |call| number_setting(call, i32::MAX as usize, |s| &mut s.decode_depth_max)),
    (c"encode_number_precision", |call| number_setting(call, 16, |s| &mut s.number_precision)),
    (c"encode_invalid_numbers", |call| switch_setting(call, true, |s| &mut s.encode_invalid_numbers)),
    (c"decode_invalid_numbers", |call| switch_setting(call, false, |s| &mut s.decode_invalid_numbers)),
    (c"encode_keep_buffer", |call| switch_setting(call, false, |s| &mut s.encode_keep_buffer)),
    (c"encode_sparse_array", sparse_settings),
];

pub(crate) fn library(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    arguments::open(lua, state, FUNCTIONS)?.get::<Function>("new")?.call(())
}

fn new(call: &mut Call<'_, Settings>) -> JsonResult<()> {
    call.push_library(FUNCTIONS)?;
    for (name, text) in [("null", None), ("_NAME", Some("cjson")), ("_VERSION", Some("2.1.0"))] {
        call.results.text(name.as_bytes())?;
        match text {
            Some(text) => call.results.text(text.as_bytes())?,
            None => call.results.null()?,
        }
        call.results.set_field();
    }
    Ok(())
}

fn encode_argument(call: &mut Call<'_, Settings>) -> JsonResult<()> {
    let settings = call.settings.get();
    let (args, results, mut out) = call.with_buffer();
    encode(sole_argument(args)?, &settings, 0, &mut out)?;
    results.text(&out)
}

fn decode_argument(call: &mut Call<'_, Settings>) -> JsonResult<()> {
    let settings = call.settings.get();
    let (args, results, mut buffer) = call.with_buffer();
    sole_argument(args)?;
    let invalid_numbers = settings.decode_invalid_numbers == Switch::On;
    json_parser::parse(results, &mut buffer, args.string(1)?, settings.decode_depth_max.min(DEPTH_MAX), invalid_numbers)
}

fn sole_argument(args: &Arguments) -> JsonResult<Item<'_>> {
    args.value(1).filter(|_| args.len() == 1).ok_or_else(|| Failure::Argument(1, "expected 1 argument".into()))
}

/// Sets a numeric setting if there is an argument, and returns the setting's value.
fn number_setting(call: &mut Call<'_, Settings>, max: usize, field: fn(&mut Settings) -> &mut usize) -> JsonResult<()> {
    let mut changed = call.settings.get();
    if call.args.has(1) {
        let value = usize::try_from(call.args.integer(1)?).ok().filter(|value| (1..=max).contains(value));
        let range_error = || Failure::Argument(1, format!("expected integer between 1 and {max}"));
        *field(&mut changed) = value.ok_or_else(range_error)?;
    }
    call.settings.set(changed);
    call.results.number(*field(&mut changed) as f64)
}

/// Sets a switch if there is an argument, and returns the switch's value.
fn switch_setting(
    call: &mut Call<'_, Settings>,
    allows_null: bool,
    field: fn(&mut Settings) -> &mut Switch,
) -> JsonResult<()> {
    if call.args.len() > 1 {
        return Err(Failure::Argument(2, "found too many arguments".into()));
    }
    let mut changed = call.settings.get();
    let value = first_as_switch(&call.args, allows_null)?.unwrap_or(*field(&mut changed));
    *field(&mut changed) = value;
    call.settings.set(changed);
    match value {
        Switch::Null => call.results.text(b"null"),
        _ => call.results.boolean(value == Switch::On),
    }
}

fn first_as_switch(args: &Arguments, allows_null: bool) -> JsonResult<Option<Switch>> {
    Ok(Some(match args.value(1) {
        None | Some(Item::Nil) => return Ok(None),
        Some(Item::Boolean(false)) => Switch::Off,
        Some(Item::Boolean(true)) => Switch::On,
        Some(_) => match args.string(1)? {
            b"off" => Switch::Off,
            b"on" => Switch::On,
            b"null" if allows_null => Switch::Null,
            other => return Err(Failure::Argument(1, format!("invalid option '{}'", String::from_utf8_lossy(other)))),
        },
    }))
}

/// Sets those of the three settings for sparse arrays that have an argument, and returns all three.
fn sparse_settings(call: &mut Call<'_, Settings>) -> JsonResult<()> {
    let mut changed = call.settings.get();
    if let Some(switch) = first_as_switch(&call.args, false)? {
        changed.sparse_as_object = switch == Switch::On;
    }
    for (number, field) in [(2, &mut changed.sparse_ratio), (3, &mut changed.sparse_safe)] {
        let value = usize::try_from(call.args.integer_or(number, *field as i64)?);
        *field = value.map_err(|_| Failure::Argument(number, "out of range".into()))?;
    }
    call.settings.set(changed);
    call.results.boolean(changed.sparse_as_object)?;
    call.results.number(changed.sparse_ratio as f64)?;
    call.results.number(changed.sparse_safe as f64)
}

fn encode(value: Item<'_>, settings: &Settings, depth: usize, out: &mut Output<'_>) -> JsonResult<()> {
    out.begin_value()?;
    match value {
        Item::Nil | Item::Null => out.extend_from_slice(b"null"),
        Item::Boolean(boolean) => out.extend_from_slice(if boolean { b"true" } else { b"false" }),
        Item::Number(number) => return encode_number(number, settings, out),
        Item::Text(text) => return encode_text(text, out),
        Item::Table(table) => return encode_table(table, settings, depth + 1, out),
        Item::Other(name) => return Err(Failure::message(format!("Cannot serialise {name}: type not supported"))),
    }
    Ok(())
}

fn encode_number(number: f64, settings: &Settings, out: &mut Vec<u8>) -> JsonResult<()> {
    match settings.encode_invalid_numbers {
        _ if number.is_finite() => write_general(number, settings.number_precision.clamp(1, 17), out),
        Switch::Off => return Err(Failure::message("Cannot serialise number: must not be NaN or Inf")),
        Switch::On => write_double(number, out),
        Switch::Null => out.extend_from_slice(b"null"),
    }
    Ok(())
}

fn encode_table(table: values::Table<'_>, settings: &Settings, depth: usize, out: &mut Output<'_>) -> JsonResult<()> {
    if depth > settings.encode_depth_max.min(DEPTH_MAX) {
        return Err(Failure::message(format!("Cannot serialise, excessive nesting ({depth})")));
    }
    let mut is_first = true;
    let mut separate = |out: &mut Output<'_>| {
        if !std::mem::take(&mut is_first) {
            out.push(b',');
        }
    };
    if let Some(len) = array_len(table, settings)? {
        out.push(b'[');
        table.for_each_element(len, |value| {
            separate(out);
            encode(value, settings, depth, out)
        })?;
        out.push(b']');
        return Ok(());
    }
    out.push(b'{');
    table.for_each_pair(|key, value| {
        separate(out);
        match key {
            Item::Text(text) => encode_text(text, out)?,
            Item::Number(_) => {
                out.push(b'"');
                encode(key, settings, depth, out)?;
                out.push(b'"');
            }
            other => {
                let name = other.type_name();
                return Err(Failure::message(format!("Cannot serialise {name}: table key must be a number or string")));
            }
        }
        out.push(b':');
        encode(value, settings, depth, out)
    })?;
    out.push(b'}');
    Ok(())
}

/// Returns the length of a table that is encoded as an array, or `None` for an object. An empty table is an object.
fn array_len(table: values::Table<'_>, settings: &Settings) -> JsonResult<Option<i32>> {
    // An index that does not fit in a C `int` makes the table an object.
    let mut max = 0i32;
    let mut items = 0usize;
    let has_only_indexes = table.all_keys(|key| {
        let Item::Number(at) = key else { return false };
        if at > f64::from(max) {
            max = if at <= f64::from(i32::MAX) { at as i32 } else { i32::MIN };
        }
        items += 1;
        at >= 1.0 && at.fract() == 0.0
    })?;
    let Some(len) = usize::try_from(max).ok().filter(|len| has_only_indexes && *len > 0) else { return Ok(None) };
    let sparse = settings.sparse_ratio > 0 && len > settings.sparse_safe && len > items * settings.sparse_ratio;
    match (sparse, settings.sparse_as_object) {
        (true, true) => Ok(None),
        (true, false) => Err(Failure::message("Cannot serialise table: excessively sparse array")),
        (false, _) => Ok(Some(max)),
    }
}

fn encode_text(text: &[u8], out: &mut Output<'_>) -> JsonResult<()> {
    out.push(b'"');
    for part in text.chunks(TEXT_PART_BYTES) {
        // Escaping can make a string six times as long, so check the output's length for each part.
        out.begin_value()?;
        let mut rest = part;
        let needs_escape = |byte: &u8| matches!(byte, b'"' | b'\\' | b'/' | 0..32 | 127);
        while let Some(at) = rest.iter().position(needs_escape)
            && let (plain, [byte, tail @ ..]) = rest.split_at(at)
        {
            out.extend_from_slice(plain);
            rest = tail;
            match byte {
                b'"' => out.extend_from_slice(b"\\\""),
                b'\\' => out.extend_from_slice(b"\\\\"),
                b'/' => out.extend_from_slice(b"\\/"),
                8 => out.extend_from_slice(b"\\b"),
                9 => out.extend_from_slice(b"\\t"),
                10 => out.extend_from_slice(b"\\n"),
                12 => out.extend_from_slice(b"\\f"),
                13 => out.extend_from_slice(b"\\r"),
                _ => drop(write!(out, "\\u{byte:04x}")),
            }
        }
        out.extend_from_slice(rest);
    }
    out.push(b'"');
    Ok(())
}

/// Writes a finite number like C's `%.{precision}g`. The precision is from 1 to 17.
fn write_general(number: f64, precision: usize, out: &mut Vec<u8>) {
    let digits = precision as i32;
    if number.fract() == 0.0 && (number.abs() as u64) < 10u64.pow(precision as u32) {
        return write_double(number, out);
    }
    let start = out.len();
    // Writing to a vector cannot fail.
    drop(write!(out, "{number:.*e}", precision - 1));
    let mantissa_end = out.iter().rposition(|byte| *byte == b'e').unwrap_or(start);
    let exponent = out.get(mantissa_end + 1..).and_then(parse_int).unwrap_or(0) as i32;
    let is_scientific = exponent < -4 || exponent >= digits;
    out.truncate(mantissa_end);
    // The mantissa is `d` or `d.ddd`, after its sign.
    let first = start + usize::from(number < 0.0);
    if precision == 1 {
        out.push(b'.');
    }
    if !is_scientific {
        out.remove(first + 1);
        let zeros = usize::try_from(-exponent).unwrap_or(0);
        (0..zeros).for_each(|_| out.insert(first, b'0'));
        out.insert(first + 1 + usize::try_from(exponent).unwrap_or(0), b'.');
    }
    while out.pop_if(|byte| *byte == b'0').is_some() {}
    out.pop_if(|byte| *byte == b'.');
    if is_scientific {
        drop(write!(out, "e{exponent:+03}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_printf_writes_them() {
        let lua = Lua::new();
        let printf: Function = lua.load("return string.format").eval().unwrap();
        let mut bits = 1u64;
        for round in 0..3_000 {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let whole = (bits as i64 >> (round % 64)) as f64;
            let power = 10f64.powi(round % 25 - 7);
            let precision = (bits >> 40) as usize % 17 + 1;
            let numbers = [f64::from_bits(bits), whole, whole / power, power, power - 1.0, power * -0.999_999, -0.0];
            for number in numbers.into_iter().filter(|number| number.is_finite()) {
                let expected: String = printf.call((format!("e0%.{precision}g"), number)).unwrap();
                let mut out = b"e0".to_vec();
                write_general(number, precision, &mut out);
                assert_eq!(String::from_utf8(out).unwrap(), expected, "{number:e} with {precision} digits");
            }
        }
    }
}
