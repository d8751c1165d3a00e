//! The `struct` library: packs values as C types, compatible with Roberto Ierusalimschy's library of that name.
//!
//! Format options: `<` `>` little or big endian, `!n` alignment, `x` padding, `b B h H l L T i[n] I[n]` integers, `f d`
//! floats, `s` a zero-terminated string, `c[n]` n bytes. `c0` packs the whole string, and unpacks as many bytes as the
//! previous value specifies.
//!
//! Its functions own nothing that needs dropping while they use Lua's stack: see `arguments`.

use crate::arguments::{Call, Failure, Functions};
use crate::reply::truncated;
use crate::values::Item as Value;

/// The largest integer that a format may ask for, in bytes.
const INTEGER_BYTES_MAX: usize = 32;
/// The alignment for `!` without a number.
const ALIGN_MAX: usize = 8;

type StructResult<T> = std::result::Result<T, Failure>;

pub(crate) const FUNCTIONS: Functions = &[(c"pack", pack), (c"unpack", unpack), (c"size", size)];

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
        Self { rest: format, big_endian: false, align: 1 }
    }

    #[inline(always)]
    fn next(&mut self) -> StructResult<Option<Item>> {
        loop {
            let Some((&letter, rest)) = self.rest.split_first() else { return Ok(None) };
            self.rest = rest;
            let integer = |size, signed| Ok(Some(Item::Integer { size, signed }));
            match letter {
                // Like a C string, the format ends at a zero byte.
                0 => return Ok(None),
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
        let mut number = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            let longer = number.unwrap_or(0) * 10 + usize::from(digit - b'0');
            if longer > i32::MAX as usize {
                return Err(Failure::message("integral size overflow"));
            }
            (number, self.rest) = (Some(longer), rest);
        }
        Ok(number.unwrap_or(default))
    }

    /// Returns how many bytes of padding precede an item at offset `at`.
    fn padding(&self, item: Item, at: usize) -> usize {
        let size = item.size().min(self.align);
        if size <= 1 || matches!(item, Item::Bytes(_)) {
            return 0;
        }
        size.wrapping_sub(at & (size - 1)) & (size - 1)
    }
}

fn pack(call: &mut Call<'_>) -> StructResult<()> {
    let (args, results, mut out) = call.with_buffer();
    let mut format = Format::new(args.string(1)?);
    let mut at = 1;
    while let Some(item) = format.next()? {
        out.begin_value()?;
        (0..format.padding(item, out.len())).for_each(|_| out.push(0));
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
    results.text(&out)
}

/// Returns the unpacked values, followed by the position of the first unread byte.
fn unpack(Call { args, results, .. }: &mut Call<'_>) -> StructResult<()> {
    let format = args.string(1)?;
    let data = args.string(2)?;
    let from = args.integer_or(3, 1)?;
    if from == 0 {
        return Err(Failure::Argument(3, "offset must be 1 or greater".into()));
    }
    let too_short = || Failure::Argument(2, "data string too short".into());
    let mut at = usize::try_from(from).map_err(|_| too_short())? - 1;
    let mut format = Format::new(format);
    let mut last = Value::Nil;
    while let Some(item) = format.next()? {
        at = at.saturating_add(format.padding(item, at));
        let rest = data.get(at..).filter(|rest| rest.len() >= item.size()).ok_or_else(too_short)?;
        let size = match item {
            Item::Bytes(0) => {
                let Some(size) = as_number(last) else {
                    return Err(Failure::message("format 'c0' needs a previous size"));
                };
                results.pop();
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
            Item::ZeroTerminated | Item::Bytes(_) => {
                at += usize::from(item == Item::ZeroTerminated);
                results.text(bytes)?;
                last = Value::Text(bytes);
            }
            Item::Integer { .. } | Item::Float | Item::Double => {
                let bits = bits(bytes, format.big_endian);
                let number = match item {
                    Item::Float => f64::from(f32::from_bits(bits as u32)),
                    Item::Double => f64::from_bits(bits),
                    Item::Integer { signed: true, size } => {
                        let shift = 64 - 8 * size.clamp(1, 8);
                        ((bits << shift) as i64 >> shift) as f64
                    }
                    _ => bits as f64,
                };
                results.number(number)?;
                last = Value::Number(number);
            }
        }
    }
    results.number((at + 1) as f64)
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
fn as_number(value: Value<'_>) -> Option<f64> {
    match value {
        Value::Number(number) => Some(number),
        Value::Text(text) => std::str::from_utf8(text).ok()?.trim().parse().ok(),
        _ => None,
    }
}

fn size(call: &mut Call<'_>) -> StructResult<()> {
    let mut format = Format::new(call.args.string(1)?);
    let mut at = 0;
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
    call.results.number(at as f64)
}
