//! Numbers as Redis reads and writes them. Clients compare these texts, so each rule here is one of Redis's own.

use std::io::Write;

use crate::invariant::OrBug;

/// Writes the decimal text of an integer at the end of `buffer`, and returns it.
#[inline]
pub(crate) fn write_int(value: i64, buffer: &mut [u8; 20]) -> &[u8] {
    let (Ok(small @ 0..100_000_000), Some(end)) = (u64::try_from(value), buffer.last_chunk_mut()) else {
        return write_digit_by_digit(value, buffer);
    };
    let digits = eight_digits(small);
    *end = (digits | u64::from_le_bytes([b'0'; 8])).to_le_bytes();
    let leading_zeros = (digits.trailing_zeros() / 8).min(7) as usize;
    buffer.get(buffer.len() - 8 + leading_zeros..).or_bug()
}

/// The decimal digits of a number below 10^8, one per byte, with the most significant in the lowest byte. Each step
/// halves all groups of digits at once, and divides by multiplying with a scaled reciprocal.
#[inline]
fn eight_digits(number: u64) -> u64 {
    let fours = (number / 10_000) | ((number % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let twos = hundreds | ((fours - 100 * hundreds) << 16);
    let tens = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    tens | ((twos - 10 * tens) << 8)
}

fn write_digit_by_digit(value: i64, buffer: &mut [u8; 20]) -> &[u8] {
    let mut rest = value.unsigned_abs();
    let mut start = buffer.len();
    loop {
        start = start.saturating_sub(1);
        if let Some(digit) = buffer.get_mut(start) {
            *digit = b'0' + u8::try_from(rest % 10).unwrap_or(0);
        }
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if value < 0 {
        start = start.saturating_sub(1);
        if let Some(sign) = buffer.get_mut(start) {
            *sign = b'-';
        }
    }
    buffer.get(start..).or_bug()
}

/// An integer in its one canonical form: no `+`, no leading zeros, no spaces, no `-0` (Redis: `string2ll`).
#[must_use]
pub fn parse_int(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text.split_first()? {
        (b'-', digits) => (true, digits),
        _ => (false, text),
    };
    match digits {
        [] => return None,
        [b'0'] => return (!negative).then_some(0),
        [b'0', ..] => return None,
        _ if digits.len() > 19 => return None,
        _ => {}
    }
    let mut value: u64 = 0;
    for &byte in digits {
        if !byte.is_ascii_digit() {
            return None;
        }
        value = value.checked_mul(10)?.checked_add(u64::from(byte - b'0'))?;
    }
    if negative { 0i64.checked_sub_unsigned(value) } else { i64::try_from(value).ok() }
}

/// A double in any form that `strtod` reads, infinities included, not-a-number excluded.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    // A double represents every integer of this length exactly.
    if text.len() <= 15
        && let Some(integer) = parse_int(text)
    {
        return Some(integer as f64);
    }
    let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    // Rust reads "1e999" as infinity; Redis calls that out of range.
    let spells_infinity = text.iter().any(|b| matches!(b, b'i' | b'I'));
    (!value.is_nan() && (value.is_finite() || spells_infinity)).then_some(value)
}

/// The shortest text that reads back as the same double, laid out as Redis does: integers without a point, and an
/// exponent only where the plain text would be long (`fpconv_dtoa`, grisu2 with its `emit_digits`).
pub fn write_double(value: f64, out: &mut Vec<u8>) {
    if value.is_nan() {
        return out.extend_from_slice(b"nan");
    }
    if value.is_infinite() {
        return out.extend_from_slice(if value > 0.0 { b"inf" } else { b"-inf" });
    }
    if value.is_sign_negative() {
        out.push(b'-');
    }
    if value == 0.0 {
        return out.push(b'0');
    }
    let magnitude = value.abs();
    // Up to 2^62 Redis prints an integral double as an integer (`double2ll`).
    if magnitude <= 4_611_686_018_427_387_904.0 && magnitude.fract() == 0.0 {
        #[allow(clippy::cast_possible_truncation, reason = "integral and at most 2^62")]
        return out.extend_from_slice(write_int(magnitude as i64, &mut [0; 20]));
    }
    let mut buffer = [0; 32];
    let (digits, exponent) = shortest_digits(magnitude, &mut buffer);
    let count = i32::try_from(digits.len()).unwrap_or(1);
    // The value is digits × 10^power.
    let power = exponent - (count - 1);
    if power >= 0 && exponent.abs() < count + 7 {
        out.extend_from_slice(digits);
        out.extend(std::iter::repeat_n(b'0', usize::try_from(power).unwrap_or(0)));
    } else if power < 0 && (power > -7 || exponent.abs() < 4) {
        match usize::try_from(exponent + 1) {
            Ok(whole) if whole > 0 => {
                let (whole, fraction) = digits.split_at_checked(whole).unwrap_or((digits, &[]));
                out.extend_from_slice(whole);
                out.push(b'.');
                out.extend_from_slice(fraction);
            }
            _ => {
                out.extend_from_slice(b"0.");
                out.extend(std::iter::repeat_n(b'0', usize::try_from(-exponent - 1).unwrap_or(0)));
                out.extend_from_slice(digits);
            }
        }
    } else {
        let (first, fraction) = digits.split_at_checked(1).unwrap_or((digits, &[]));
        out.extend_from_slice(first);
        if !fraction.is_empty() {
            out.push(b'.');
            out.extend_from_slice(fraction);
        }
        out.push(b'e');
        out.push(if exponent < 0 { b'-' } else { b'+' });
        out.extend_from_slice(write_int(exponent.abs().into(), &mut [0; 20]));
    }
}

/// Returns the fewest digits that identify a positive, finite double, and the decimal exponent of the first digit.
fn shortest_digits(magnitude: f64, buffer: &mut [u8; 32]) -> (&[u8], i32) {
    // `{:e}` gives them as d.ddde-x or de-x, in at most 23 bytes.
    let mut free = buffer.as_mut_slice();
    drop(write!(free, "{magnitude:e}"));
    let free_len = free.len();
    let len = buffer.len() - free_len;
    let end = buffer.iter().take(len).rposition(|byte| *byte == b'e').unwrap_or(0);
    let exponent = buffer.get(end + 1..len).and_then(parse_int).and_then(|exponent| exponent.try_into().ok());
    // The first digit takes the place of the point.
    let has_point = end > 1;
    if has_point {
        buffer.swap(0, 1);
    }
    (buffer.get(usize::from(has_point)..end).or_bug(), exponent.unwrap_or(0))
}

/// How many decimal places INCRBYFLOAT keeps (Redis prints `%.17Lf`).
const FRACTION_DIGITS: usize = 17;

/// The sum of two decimal texts as INCRBYFLOAT and HINCRBYFLOAT print it: no exponent, no trailing zeros, at most 17
/// decimal places.
///
/// Redis adds in 80-bit long doubles, which Rust does not have. Decimal fixed point is at least as exact where both
/// summands are below 10^20; beyond that this adds as doubles. `None`: not a number, or the sum is not finite.
pub(crate) fn fixed_add(a: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let exact_a = parse_double(a)?;
    let exact_b = parse_double(b)?;
    if let (Some(a), Some(b)) = (parse_fixed(a), parse_fixed(b)) {
        return Some(write_fixed(a + b));
    }
    let sum = exact_a + exact_b;
    sum.is_finite().then(|| {
        let text = format!("{sum:.FRACTION_DIGITS$}");
        trim_zeros(text.into_bytes())
    })
}

fn parse_fixed(text: &[u8]) -> Option<i128> {
    let (negative, rest) = match text.split_first()? {
        (b'-', rest) => (true, rest),
        (b'+', rest) => (false, rest),
        _ => (false, text),
    };
    let mut parts = rest.splitn(2, |b| matches!(b, b'e' | b'E'));
    let mantissa = parts.next()?;
    let exponent = parts.next();
    let exponent: i32 = match exponent {
        None => 0,
        Some(text) => std::str::from_utf8(text).ok()?.parse().ok()?,
    };
    let mut digits: i128 = 0;
    let mut fraction: Option<i32> = None;
    for &byte in mantissa {
        match byte {
            b'.' if fraction.is_none() => fraction = Some(0),
            b'0'..=b'9' => {
                digits = digits.checked_mul(10)?.checked_add(i128::from(byte - b'0'))?;
                fraction = fraction.map(|n| n + 1);
            }
            _ => return None,
        }
    }
    let shift = exponent.checked_sub(fraction.unwrap_or(0))?.checked_add(FRACTION_DIGITS as i32)?;
    let power = 10i128.checked_pow(shift.unsigned_abs());
    let scaled = if shift >= 0 {
        digits.checked_mul(power?)?
    } else if let Some(power) = power {
        // Round half away from zero, which matches printf's last digit in all cases that matter here.
        let rest = digits % power;
        digits / power + i128::from(rest >= power - rest)
    } else {
        0
    };
    // The limit leaves room to add two such numbers, and for the scale factor 10^17.
    (scaled < 10i128.pow(37)).then_some(if negative { -scaled } else { scaled })
}

fn write_fixed(value: i128) -> Vec<u8> {
    let unit = 10u128.pow(FRACTION_DIGITS as u32);
    let whole = value.unsigned_abs() / unit;
    let fraction = value.unsigned_abs() % unit;
    let sign = if value < 0 { "-" } else { "" };
    trim_zeros(format!("{sign}{whole}.{fraction:0>FRACTION_DIGITS$}").into_bytes())
}

fn trim_zeros(mut text: Vec<u8>) -> Vec<u8> {
    if text.contains(&b'.') {
        while text.last() == Some(&b'0') {
            text.pop();
        }
        if text.last() == Some(&b'.') {
            text.pop();
        }
    }
    if text == b"-0" { b"0".to_vec() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn double(value: f64) -> String {
        let mut out = Vec::new();
        write_double(value, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn doubles_read_as_redis_prints_them() {
        let cases = [
            (3.0, "3"),
            (-3.0, "-3"),
            (0.1, "0.1"),
            (1.5e10, "15000000000"),
            (1e18, "1000000000000000000"),
            (1e20, "1e+20"),
            (1e21, "1e+21"),
            (1.0e-5, "0.00001"),
            (1e-7, "1e-7"),
            (2.71, "2.71"),
            (1.7976931348623157e308, "1.7976931348623157e+308"),
            (5e-324, "5e-324"),
            (-2.2250738585072014e-308, "-2.2250738585072014e-308"),
            (1798756863.0401435, "1.7987568630401435e+9"),
            (-0.0, "-0"),
            (123456.789, "123456.789"),
        ];
        for (value, text) in cases {
            assert_eq!(double(value), text);
        }
    }

    #[test]
    fn float_increments_do_not_show_binary_fractions() {
        let sum = |a: &str, b: &str| fixed_add(a.as_bytes(), b.as_bytes()).map(|s| String::from_utf8(s).unwrap());
        assert_eq!(sum("10.50", "0.1").as_deref(), Some("10.6"));
        assert_eq!(sum("0.1", "0.2").as_deref(), Some("0.3"));
        assert_eq!(sum("5.0e3", "2.0e2").as_deref(), Some("5200"));
        assert_eq!(sum("10.6", "-5").as_deref(), Some("5.6"));
        assert_eq!(sum("1", "-1").as_deref(), Some("0"));
        assert_eq!(sum("3", "1e-20").as_deref(), Some("3"));
        assert_eq!(sum("1e300", "1"), Some(format!("{:.0}", 1e300)));
        assert_eq!(sum("0", "1.70141183460469231731687303715884105727").as_deref(), Some("1.70141183460469232"));
        assert_eq!(sum("abc", "1"), None);
        assert_eq!(sum("1e308", "1e308"), None);
    }

    proptest! {
        #[test]
        fn integers_round_trip_through_text(value: i64) {
            let mut buffer = [0; 20];
            let text = write_int(value, &mut buffer);
            prop_assert_eq!(text.to_vec(), value.to_string().into_bytes());
            prop_assert_eq!(parse_int(text), Some(value));
        }

        #[test]
        fn doubles_round_trip_through_text(value: f64) {
            prop_assume!(!value.is_nan());
            let text = double(value);
            prop_assert_eq!(parse_double(text.as_bytes()), Some(value), "{}", text);
        }
    }

    #[test]
    fn only_canonical_integers_are_integers() {
        for text in ["", "-", "+1", "01", "-0", " 1", "1 ", "1.0", "9223372036854775808", "-9223372036854775809"] {
            assert_eq!(parse_int(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_int(b"-9223372036854775808"), Some(i64::MIN));
    }
}
