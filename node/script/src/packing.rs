//! The `struct` library: packs values as C types, compatible with Roberto Ierusalimschy's library of that name.
//!
//! Format options: `<` `>` little or big endian, `!n` alignment, `x` padding, `b B h H l L T i[n] I[n]` integers, `f d`
//! floats, `s` a zero-terminated string, `c[n]` n bytes. `c0` packs the whole string, and unpacks as many bytes as the
//! previous value specifies.

use std::rc::Rc;

use mlua::{Lua, MultiValue, Result, Table, Value};

use crate::arguments::{Arguments, Failure, function, single};
use crate::interpreter::State;
use crate::reply::truncated;
use crate::work::Output;

/// The largest integer that a format may ask for, in bytes.
const INTEGER_BYTES_MAX: usize = 32;
/// The alignment for `!` without a number.
const ALIGN_MAX: usize = 8;

type StructResult<T> = std::result::Result<T, Failure>;

pub(crate) fn library(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let (library, state) = (lua.create_table()?, Rc::clone(state));
    library.set("pack", function(lua, move |lua, args| pack(lua, &state, args))?)?;
    library.set("unpack", function(lua, unpack)?)?;
    library.set("size", function(lua, size)?)?;
    Ok(library)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Item {
    Integer {
        size: usize,
        signed: bool,
    },
    Float,
    Double,
    ZeroTerminated,
    /// A byte count of 0 means a variable length (`c0`).
    Bytes(usize),
    Pad,
}

impl Item {
    fn size(self) -> usize {
        match self {
            Self::Integer { size, .. } => size,
            Self::Float => 4,
            Self::Double => 8,
            Self::Pad => 1,
            Self::Bytes(count) => count,
            Self::ZeroTerminated => 0,
        }
    }
}

/// Iterates over the items of a format string, and tracks the current byte order and alignment.
struct Format<'a> {
    rest: &'a [u8],
    big_endian: bool,
    align: usize,
}

impl<'a> Format<'a> {
    fn new(format: &'a [u8]) -> Self {
        // Like a C string, the format ends at a zero byte.
        let end = format.iter().position(|byte| *byte == 0).unwrap_or(format.len());
        Self { rest: format.get(..end).unwrap_or_default(), big_endian: false, align: 1 }
    }

    fn next(&mut self) -> StructResult<Option<Item>> {
        loop {
            let Some((&letter, rest)) = self.rest.split_first() else { return Ok(None) };
            self.rest = rest;
            let integer = |size, signed| Ok(Some(Item::Integer { size, signed }));
            match letter {
                b' ' => {}
                b'<' => self.big_endian = false,
                b'>' => self.big_endian = true,
                b'!' => {
                    self.align = self.number(ALIGN_MAX)?;
                    if !self.align.is_power_of_two() {
                        return Err(Failure::message(format!("alignment {} is not a power of 2", self.align)));
                    }
                }
                b'b' => return integer(1, true),
                b'B' => return integer(1, false),
                b'h' => return integer(2, true),
                b'H' => return integer(2, false),
                b'l' => return integer(8, true),
                b'L' | b'T' => return integer(8, false),
                b'i' | b'I' => {
                    let size = self.number(4)?;
                    if size > INTEGER_BYTES_MAX {
                        let reason = format!("integral size {size} is larger than limit of {INTEGER_BYTES_MAX}");
                        return Err(Failure::message(reason));
                    }
                    return integer(size, letter == b'i');
                }
                b'f' => return Ok(Some(Item::Float)),
                b'd' => return Ok(Some(Item::Double)),
                b's' => return Ok(Some(Item::ZeroTerminated)),
                b'x' => return Ok(Some(Item::Pad)),
                b'c' => return Ok(Some(Item::Bytes(self.number(1)?))),
                other => {
                    return Err(Failure::Argument(1, format!("invalid format option '{}'", char::from(other))));
                }
            }
        }
    }

    fn number(&mut self, default: usize) -> StructResult<usize> {
        let len = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let Some((digits, rest)) = self.rest.split_at_checked(len).filter(|_| len > 0) else { return Ok(default) };
        self.rest = rest;
        let number = std::str::from_utf8(digits).ok().and_then(|text| text.parse::<i32>().ok());
        number.and_then(|number| usize::try_from(number).ok()).ok_or_else(|| Failure::message("integral size overflow"))
    }

    /// Returns how many bytes of padding precede an item at offset `at`.
    fn padding(&self, item: Item, at: usize) -> usize {
        let size = item.size().min(self.align);
        if size == 0 || matches!(item, Item::Bytes(_)) {
            return 0;
        }
        size.wrapping_sub(at & (size - 1)) & (size - 1)
    }
}

fn pack(lua: &Lua, state: &State, args: &Arguments<'_>) -> StructResult<MultiValue> {
    let format = args.string(1)?;
    let bytes = format.as_bytes();
    let (mut format, mut at, mut out) = (Format::new(&bytes), 1, Output::new(lua, state));
    while let Some(item) = format.next()? {
        out.begin_value()?;
        let padded = out.len() + format.padding(item, out.len());
        out.resize(padded, 0);
        if item == Item::Pad {
            out.push(0);
            continue;
        }
        at += 1;
        // The C library marks the end of its arguments with nil, so a missing argument is reported as nil.
        let missing = |expected: &str| Failure::Argument(at, format!("{expected} expected, got nil"));
        let is_present = at <= args.len();
        match item {
            Item::Integer { size, .. } => {
                let number = if is_present { args.number(at)? } else { return Err(missing("number")) };
                let value = integer_bits(number);
                let little = value.to_le_bytes();
                let bytes = (0..size).map(|index| little.get(index).copied().unwrap_or(0));
                if format.big_endian { out.extend(bytes.rev()) } else { out.extend(bytes) }
            }
            Item::Float => {
                let number = if is_present { args.number(at)? } else { return Err(missing("number")) };
                let bits = (number as f32).to_bits();
                out.extend(if format.big_endian { bits.to_be_bytes() } else { bits.to_le_bytes() });
            }
            Item::Double => {
                let number = if is_present { args.number(at)? } else { return Err(missing("number")) };
                let bits = number.to_bits();
                out.extend(if format.big_endian { bits.to_be_bytes() } else { bits.to_le_bytes() });
            }
            Item::ZeroTerminated | Item::Bytes(_) => {
                let text = if is_present { args.string(at)? } else { return Err(missing("string")) };
                let text = text.as_bytes();
                let size = if item.size() == 0 { text.len() } else { item.size() };
                let prefix = text.get(..size).ok_or_else(|| Failure::Argument(at + 1, "string too short".into()))?;
                out.extend_from_slice(prefix);
                if item == Item::ZeroTerminated {
                    out.push(0);
                }
            }
            Item::Pad => {}
        }
    }
    Ok(single(Value::String(lua.create_string(&*out)?)))
}

/// Returns the unpacked values, followed by the position of the first unread byte.
fn unpack(lua: &Lua, args: &Arguments<'_>) -> StructResult<MultiValue> {
    let (format, data) = (args.string(1)?, args.string(2)?);
    let (format, data) = (format.as_bytes(), data.as_bytes());
    let from = args.integer_or(3, 1)?;
    if from == 0 {
        return Err(Failure::Argument(3, "offset must be 1 or greater".into()));
    }
    let too_short = || Failure::Argument(2, "data string too short".into());
    let mut at = usize::try_from(from).map_err(|_| too_short())? - 1;
    let (mut format, mut values) = (Format::new(&format), Vec::new());
    while let Some(item) = format.next()? {
        at = at.saturating_add(format.padding(item, at));
        let rest = data.get(at..).filter(|rest| rest.len() >= item.size()).ok_or_else(too_short)?;
        let size = match item {
            Item::Bytes(0) => {
                let Some(size) = values.last().and_then(as_number) else {
                    return Err(Failure::message("format 'c0' needs a previous size"));
                };
                values.pop();
                size as usize
            }
            Item::ZeroTerminated => {
                let end = rest.iter().position(|byte| *byte == 0);
                end.ok_or_else(|| Failure::message("unfinished string in data"))?
            }
            item => item.size(),
        };
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        at += size;
        match item {
            Item::Pad => {}
            Item::ZeroTerminated => {
                at += 1;
                values.push(Value::String(lua.create_string(bytes)?));
            }
            Item::Bytes(_) => values.push(Value::String(lua.create_string(bytes)?)),
            Item::Integer { .. } | Item::Float | Item::Double => {
                let bits = bits(bytes, format.big_endian);
                values.push(Value::Number(match item {
                    Item::Float => f64::from(f32::from_bits(bits as u32)),
                    Item::Double => f64::from_bits(bits),
                    Item::Integer { signed: true, size } => {
                        let shift = 64 - 8 * size.clamp(1, 8);
                        ((bits << shift) as i64 >> shift) as f64
                    }
                    _ => bits as f64,
                }));
            }
        }
    }
    values.push(Value::Number((at + 1) as f64));
    Ok(MultiValue::from_vec(values))
}

/// Reads an integer, and returns its lowest 64 bits.
fn bits(bytes: &[u8], big_endian: bool) -> u64 {
    let fold = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    if big_endian { bytes.iter().fold(0, fold) } else { bytes.iter().rev().fold(0, fold) }
}

/// Converts a number to the bits of an integer. Values of 2^64 or more become 0, as on x86-64.
fn integer_bits(number: f64) -> u64 {
    const TWO_POW_64: f64 = 18_446_744_073_709_551_616.0;
    match number {
        _ if number >= TWO_POW_64 => 0,
        _ if number >= TWO_POW_64 / 2.0 => number as u64,
        _ => truncated(number).cast_unsigned(),
    }
}

/// Converts a value to a number. As in Lua, numeric strings count.
fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Number(number) => Some(*number),
        Value::String(text) => text.to_str().ok()?.trim().parse().ok(),
        _ => None,
    }
}

fn size(_: &Lua, args: &Arguments<'_>) -> StructResult<MultiValue> {
    let format = args.string(1)?;
    let bytes = format.as_bytes();
    let (mut format, mut at) = (Format::new(&bytes), 0);
    while let Some(item) = format.next()? {
        let option = match item {
            Item::ZeroTerminated => "s",
            Item::Bytes(0) => "c0",
            _ => {
                at += format.padding(item, at) + item.size();
                continue;
            }
        };
        return Err(Failure::Argument(1, format!("option '{option}' has no fixed size")));
    }
    Ok(single(Value::Number(at as f64)))
}
