//! The text of a score in DEBUG DIGEST.

/// Formats a score as Valkey 9 does for digests: with the fewest digits that round-trip, and with an exponent where
/// that is much shorter.
pub(super) fn format_score(number: f64) -> String {
    let scientific = format!("{:e}", number.abs());
    let sign = if number.is_sign_negative() { "-" } else { "" };
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return format!("{sign}{scientific}") };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let digits: String = mantissa.chars().filter(|c| *c != '.').collect();
    let count = i32::try_from(digits.len()).unwrap_or(0);
    // How many zeros follow the last digit; if negative, how many digits follow the decimal point.
    let zeros = exponent - (count - 1);
    let magnitude = exponent.abs();
    let text = match usize::try_from(zeros) {
        Ok(zeros) if magnitude < count + 7 => format!("{digits}{}", "0".repeat(zeros)),
        Err(_) if zeros > -7 || magnitude < 4 => match usize::try_from(count + zeros) {
            Ok(whole) if whole > 0 => {
                let (whole, fraction) = digits.split_at_checked(whole).unwrap_or((&digits, ""));
                format!("{whole}.{fraction}")
            }
            _ => format!("0.{}{digits}", "0".repeat((count + zeros).unsigned_abs() as usize)),
        },
        _ => format!("{mantissa}e{}{magnitude}", if exponent < 0 { '-' } else { '+' }),
    };
    format!("{sign}{text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_written_as_in_valkey() {
        for (number, text) in [
            (1.0, "1"),
            (0.1, "0.1"),
            (-2.5, "-2.5"),
            (1e300, "1e+300"),
            (3.012345678901, "3.012345678901"),
            (1e20, "1e+20"),
            (1e5, "100000"),
            (1e8, "1e+8"),
            (123_456_789.125, "123456789.125"),
            (0.00001, "0.00001"),
            (5e-324, "5e-324"),
            (1_234_567_890_123_456_789.0, "1234567890123456800"),
            (0.0, "0"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(format_score(number), text);
        }
    }
}
