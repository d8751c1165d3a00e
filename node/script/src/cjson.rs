//! The `cjson` library, compatible with lua-cjson. Decoding is in `json_parser`.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Function, Lua, Result, Table, Value};

use crate::arguments::{Arguments, Failure, function, single, type_name};
use crate::interpreter::State;
use crate::json_parser;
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
    /// Has no effect, because no buffer is kept.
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

pub(crate) fn library(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let cjson = lua.create_table()?;
    let settings = Rc::new(Cell::new(Settings::default()));
    let shared = Rc::clone(state);
    cjson.set("new", lua.create_function(move |lua, ()| library(lua, &shared))?)?;
    let (encoding, state) = (Rc::clone(&settings), Rc::clone(state));
    let encode = move |lua: &Lua, args: &Arguments<'_>| {
        let mut out = Output::new(lua, &state);
        encode(sole_argument(args)?, &encoding.get(), 0, &mut out)?;
        Ok(single(Value::String(lua.create_string(&*out)?)))
    };
    cjson.set("encode", function(lua, encode)?)?;
    let decoding = Rc::clone(&settings);
    let decode = move |lua: &Lua, args: &Arguments<'_>| {
        sole_argument(args)?;
        let text = args.string(1)?;
        let settings = decoding.get();
        let invalid_numbers = settings.decode_invalid_numbers == Switch::On;
        Ok(single(json_parser::parse(
            lua,
            &text.as_bytes(),
            settings.decode_depth_max.min(DEPTH_MAX),
            invalid_numbers,
        )?))
    };
    cjson.set("decode", function(lua, decode)?)?;
    cjson.set("null", Value::NULL)?;
    cjson.set("_NAME", "cjson")?;
    cjson.set("_VERSION", "2.1.0")?;
    add_number_setting(lua, &cjson, &settings, ("encode_max_depth", i32::MAX as usize), |s| &mut s.encode_depth_max)?;
    add_number_setting(lua, &cjson, &settings, ("decode_max_depth", i32::MAX as usize), |s| &mut s.decode_depth_max)?;
    add_number_setting(lua, &cjson, &settings, ("encode_number_precision", 16), |s| &mut s.number_precision)?;
    cjson.set("encode_invalid_numbers", switch_setting(lua, &settings, true, |s| &mut s.encode_invalid_numbers)?)?;
    cjson.set("decode_invalid_numbers", switch_setting(lua, &settings, false, |s| &mut s.decode_invalid_numbers)?)?;
    cjson.set("encode_keep_buffer", switch_setting(lua, &settings, false, |s| &mut s.encode_keep_buffer)?)?;
    let sparse = Rc::clone(&settings);
    let sparse = move |_: &Lua, (convert, ratio, safe): (Option<bool>, Option<usize>, Option<usize>)| {
        let mut changed = sparse.get();
        changed.sparse_as_object = convert.unwrap_or(changed.sparse_as_object);
        changed.sparse_ratio = ratio.unwrap_or(changed.sparse_ratio);
        changed.sparse_safe = safe.unwrap_or(changed.sparse_safe);
        sparse.set(changed);
        Ok((changed.sparse_as_object, changed.sparse_ratio, changed.sparse_safe))
    };
    cjson.set("encode_sparse_array", lua.create_function(sparse)?)?;
    Ok(cjson)
}

fn sole_argument<'a>(args: &'a Arguments<'_>) -> JsonResult<&'a Value> {
    args.value(1).filter(|_| args.len() == 1).ok_or_else(|| Failure::Argument(1, "expected 1 argument".into()))
}

/// Registers the function `name`, which sets a numeric setting if it gets an argument, and returns the setting's value.
fn add_number_setting(
    lua: &Lua,
    cjson: &Table,
    settings: &Rc<Cell<Settings>>,
    (name, max): (&str, usize),
    field: fn(&mut Settings) -> &mut usize,
) -> Result<()> {
    let settings = Rc::clone(settings);
    let function = function(lua, move |_, args| {
        let mut changed = settings.get();
        if !matches!(args.value(1), None | Some(Value::Nil)) {
            let value = usize::try_from(args.integer(1)?).ok().filter(|value| (1..=max).contains(value));
            let range_error = || Failure::Argument(1, format!("expected integer between 1 and {max}"));
            *field(&mut changed) = value.ok_or_else(range_error)?;
        }
        settings.set(changed);
        Ok(single(Value::Number(*field(&mut changed) as f64)))
    })?;
    cjson.set(name, function)
}

/// Creates a function that sets a switch if it gets an argument, and returns the switch's value.
fn switch_setting(
    lua: &Lua,
    settings: &Rc<Cell<Settings>>,
    allows_null: bool,
    field: fn(&mut Settings) -> &mut Switch,
) -> Result<Function> {
    let settings = Rc::clone(settings);
    function(lua, move |lua, args| {
        if args.len() > 1 {
            return Err(Failure::Argument(2, "found too many arguments".into()));
        }
        let mut changed = settings.get();
        let value = match args.value(1) {
            None | Some(Value::Nil) => *field(&mut changed),
            Some(Value::Boolean(false)) => Switch::Off,
            Some(Value::Boolean(true)) => Switch::On,
            Some(_) => match args.string(1)?.to_string_lossy().as_str() {
                "off" => Switch::Off,
                "on" => Switch::On,
                "null" if allows_null => Switch::Null,
                other => return Err(Failure::Argument(1, format!("invalid option '{other}'"))),
            },
        };
        *field(&mut changed) = value;
        settings.set(changed);
        Ok(single(match value {
            Switch::Null => Value::String(lua.create_string("null")?),
            _ => Value::Boolean(value == Switch::On),
        }))
    })
}

fn encode(value: &Value, settings: &Settings, depth: usize, out: &mut Output<'_>) -> JsonResult<()> {
    out.begin_value()?;
    match value {
        Value::Nil => out.extend_from_slice(b"null"),
        Value::LightUserData(data) if data.0.is_null() => out.extend_from_slice(b"null"),
        Value::Boolean(boolean) => out.extend_from_slice(if *boolean { b"true" } else { b"false" }),
        Value::Integer(number) => encode_number(*number as f64, settings, out)?,
        Value::Number(number) => encode_number(*number, settings, out)?,
        Value::String(text) => encode_text(&text.as_bytes(), out)?,
        Value::Table(table) => return encode_table(table, settings, depth + 1, out),
        other => return Err(Failure::message(format!("Cannot serialise {}: type not supported", type_name(other)))),
    }
    Ok(())
}

fn encode_number(number: f64, settings: &Settings, out: &mut Vec<u8>) -> JsonResult<()> {
    let text = match settings.encode_invalid_numbers {
        _ if number.is_finite() => format_general(number, settings.number_precision.clamp(1, 17)),
        Switch::Off => return Err(Failure::message("Cannot serialise number: must not be NaN or Inf")),
        Switch::On => number.to_string().to_ascii_lowercase(),
        Switch::Null => "null".into(),
    };
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

fn encode_table(table: &Table, settings: &Settings, depth: usize, out: &mut Output<'_>) -> JsonResult<()> {
    if depth > settings.encode_depth_max.min(DEPTH_MAX) {
        return Err(Failure::message(format!("Cannot serialise, excessive nesting ({depth})")));
    }
    if let Some(len) = array_len(table, settings)? {
        out.push(b'[');
        for at in 1..=len {
            if at > 1 {
                out.push(b',');
            }
            encode(&table.raw_get(at)?, settings, depth, out)?;
        }
        out.push(b']');
        return Ok(());
    }
    out.push(b'{');
    let mut first = true;
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        if !std::mem::take(&mut first) {
            out.push(b',');
        }
        match &key {
            Value::String(text) => encode_text(&text.as_bytes(), out)?,
            Value::Integer(_) | Value::Number(_) => {
                out.push(b'"');
                encode(&key, settings, depth, out)?;
                out.push(b'"');
            }
            other => {
                let name = type_name(other);
                return Err(Failure::message(format!("Cannot serialise {name}: table key must be a number or string")));
            }
        }
        out.push(b':');
        encode(&value, settings, depth, out)?;
    }
    out.push(b'}');
    Ok(())
}

/// Returns the length of a table that is encoded as an array, or `None` for an object. An empty table is an object.
fn array_len(table: &Table, settings: &Settings) -> JsonResult<Option<usize>> {
    // An index that does not fit in a C `int` makes the table an object.
    let (mut max, mut items) = (0i32, 0usize);
    for pair in table.pairs::<Value, Value>() {
        let at = match pair?.0 {
            Value::Integer(at) => at as f64,
            Value::Number(at) => at,
            _ => return Ok(None),
        };
        if at < 1.0 || at.fract() != 0.0 {
            return Ok(None);
        }
        if at > f64::from(max) {
            max = if at <= f64::from(i32::MAX) { at as i32 } else { i32::MIN };
        }
        items += 1;
    }
    let Some(len) = usize::try_from(max).ok().filter(|len| *len > 0) else { return Ok(None) };
    let sparse = settings.sparse_ratio > 0 && len > settings.sparse_safe && len > items * settings.sparse_ratio;
    match (sparse, settings.sparse_as_object) {
        (true, true) => Ok(None),
        (true, false) => Err(Failure::message("Cannot serialise table: excessively sparse array")),
        (false, _) => Ok(Some(len)),
    }
}

fn encode_text(text: &[u8], out: &mut Output<'_>) -> JsonResult<()> {
    out.push(b'"');
    for part in text.chunks(TEXT_PART_BYTES) {
        // Escaping can make a string six times as long, so check the output's length for each part.
        out.begin_value()?;
        for &byte in part {
            match byte {
                b'"' => out.extend_from_slice(b"\\\""),
                b'\\' => out.extend_from_slice(b"\\\\"),
                b'/' => out.extend_from_slice(b"\\/"),
                8 => out.extend_from_slice(b"\\b"),
                9 => out.extend_from_slice(b"\\t"),
                10 => out.extend_from_slice(b"\\n"),
                12 => out.extend_from_slice(b"\\f"),
                13 => out.extend_from_slice(b"\\r"),
                0..32 | 127 => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
                _ => out.push(byte),
            }
        }
    }
    out.push(b'"');
    Ok(())
}

/// Formats a number like C's `%.{precision}g`.
fn format_general(number: f64, precision: usize) -> String {
    if number == 0.0 {
        return if number.is_sign_negative() { "-0".into() } else { "0".into() };
    }
    let scientific = format!("{number:.*e}", precision - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    let digits = i32::try_from(precision).unwrap_or(i32::MAX);
    if exponent < -4 || exponent >= digits {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", trim(mantissa), exponent.abs());
    }
    let decimals = usize::try_from(digits - 1 - exponent).unwrap_or(0);
    trim(&format!("{number:.decimals$}"))
}
