//! The `bit` library: 32-bit operations, as LuaBitOp defines them.

use crate::arguments::{Call, Functions};
use crate::values::ValueResult;

pub(crate) const FUNCTIONS: Functions = &[
    (c"tobit", |call| push_signed(call, bits(call, 1)?)),
    (c"bnot", |call| push_signed(call, !bits(call, 1)?)),
    (c"bswap", |call| push_signed(call, bits(call, 1)?.swap_bytes())),
    (c"band", |call| fold(call, |a, b| a & b)),
    (c"bor", |call| fold(call, |a, b| a | b)),
    (c"bxor", |call| fold(call, |a, b| a ^ b)),
    (c"lshift", |call| shift(call, |a, n| a << n)),
    (c"rshift", |call| shift(call, |a, n| a >> n)),
    (c"arshift", |call| shift(call, |a, n| ((a as i32) >> n) as u32)),
    (c"rol", |call| shift(call, u32::rotate_left)),
    (c"ror", |call| shift(call, u32::rotate_right)),
    (c"tohex", tohex),
];

fn fold(call: &mut Call<'_>, combine: impl Fn(u32, u32) -> u32) -> ValueResult<()> {
    let mut all = bits(call, 1)?;
    // In reverse order, so that the error names the last of several invalid arguments.
    for number in (2..call.args.len() + 1).rev() {
        all = combine(all, bits(call, number)?);
    }
    push_signed(call, all)
}

fn shift(call: &mut Call<'_>, shift: impl Fn(u32, u32) -> u32) -> ValueResult<()> {
    push_signed(call, shift(bits(call, 1)?, bits(call, 2)? & 31))
}

fn tohex(call: &mut Call<'_>) -> ValueResult<()> {
    let mut text = hex_digits(bits(call, 1)?);
    let digits = if call.args.len() < 2 { 8 } else { bits(call, 2)? as i32 };
    if digits < 0 {
        text.make_ascii_uppercase();
    }
    call.results.text(text.get(8 - digits.unsigned_abs().min(8) as usize..).unwrap_or_default())
}

/// Returns the lowercase hexadecimal digits of a word, the most significant first.
pub(crate) fn hex_digits(word: u32) -> [u8; 8] {
    std::array::from_fn(|at| match (word >> (28 - 4 * at)) as u8 & 15 {
        digit @ 0..10 => b'0' + digit,
        digit => b'a' - 10 + digit,
    })
}

#[inline]
fn push_signed(call: &mut Call<'_>, bits: u32) -> ValueResult<()> {
    call.results.number(f64::from(bits as i32))
}

/// Rounds a number argument and returns its lowest 32 bits. Beyond 2⁵¹, the result is whatever the addition below
/// leaves in the double's low bits.
#[inline]
fn bits(call: &Call<'_>, number: usize) -> ValueResult<u32> {
    const TO_LOWEST_BITS: f64 = 6_755_399_441_055_744.0;
    Ok((call.args.number(number)? + TO_LOWEST_BITS).to_bits() as u32)
}
