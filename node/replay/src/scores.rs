//! Rewrites hexadecimal scores as decimal ones. Redis accepts and replicates them, but Valkey and Ringmaster refuse
//! them.

use std::ops::Range;

/// Returns the rewritten arguments, or `None` if the command has no hexadecimal score.
pub(super) fn with_decimal_scores(args: &[&[u8]]) -> Option<Vec<Vec<u8>>> {
    let (positions, step) = score_positions(args)?;
    let mut rewritten: Option<Vec<Vec<u8>>> = None;
    for at in positions.step_by(step) {
        if let Some(score) = args.get(at).and_then(|word| hex_to_decimal(word)) {
            *rewritten.get_or_insert_with(|| args.iter().map(|word| word.to_vec()).collect()).get_mut(at)? = score;
        }
    }
    rewritten
}

/// Returns the positions of the arguments that are scores, weights or bounds, as a range and a step.
fn score_positions(args: &[&[u8]]) -> Option<(Range<usize>, usize)> {
    let is_any = |at: usize, names: &[&str]| {
        args.get(at).is_some_and(|word| names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
    };
    let end = args.len();
    if is_any(0, &["zadd"]) {
        Some(((2..end).find(|at| !is_any(*at, &["nx", "xx", "gt", "lt", "ch", "incr"]))?..end, 2))
    } else if is_any(0, &["zincrby", "zremrangebyscore"]) {
        Some((2..if is_any(0, &["zincrby"]) { 3 } else { 4 }, 1))
    } else if is_any(0, &["zunionstore", "zinterstore"]) {
        let keys: usize = str::from_utf8(args.get(2)?).ok()?.parse().ok()?;
        Some((keys.checked_add(3)?..end, 1))
    } else {
        (is_any(0, &["zrangestore"]) && (5..end).any(|at| is_any(at, &["byscore"]))).then_some((3..5, 1))
    }
}

/// Converts a number such as `0x10` or `-0x1.8p3` to decimal. The leading parenthesis of an exclusive bound is kept.
fn hex_to_decimal(word: &[u8]) -> Option<Vec<u8>> {
    let at = word.iter().position(|byte| !b"(+-".contains(byte))?;
    let (prefix, [b'0', b'x' | b'X', number @ ..]) = word.split_at(at) else { return None };
    let number = str::from_utf8(number).ok()?;
    let (digits, exponent) = number.split_once(['p', 'P']).unwrap_or((number, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let mantissa = u128::from_str_radix(&[whole, fraction].concat(), 16).ok()?;
    let exponent = exponent.parse::<i32>().ok()?.checked_sub(i32::try_from(4 * fraction.len()).ok()?)?;
    // Multiply in two steps, because the power alone may underflow or overflow a double.
    let value = mantissa as f64 * 2_f64.powi(exponent / 2) * 2_f64.powi(exponent - exponent / 2);
    Some([prefix, format!("{value:e}").as_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::with_decimal_scores;
    use crate::garbled;

    fn rewritten(line: &[u8]) -> Option<String> {
        let args: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        Some(String::from_utf8_lossy(&with_decimal_scores(&args)?.join(&b' ')).into_owned())
    }

    #[test]
    fn scores_become_decimal_and_keys_and_members_stay() {
        for (line, expected) in [
            ("ZADD 0x1 GT 0x10 0x2 -0X1.8p3 b 7 c", Some("ZADD 0x1 GT 1.6e1 0x2 -1.2e1 b 7 c")),
            ("zincrby z 0x.8 0x3", Some("zincrby z 5e-1 0x3")),
            ("ZREMRANGEBYSCORE z (0x1p-1074 +0xA", Some("ZREMRANGEBYSCORE z (5e-324 +1e1")),
            ("ZUNIONSTORE d 2 0x1 b WEIGHTS 1 0x2", Some("ZUNIONSTORE d 2 0x1 b WEIGHTS 1 2e0")),
            ("ZRANGESTORE d z 0x1 5 BYSCORE", Some("ZRANGESTORE d z 1e0 5 BYSCORE")),
            ("ZRANGESTORE d z (0x1 + BYLEX", None),
            ("ZADD z 1 0x10", None),
            ("SET k 0x10", None),
        ] {
            assert_eq!(rewritten(line.as_bytes()).as_deref(), expected, "{line}");
        }
        let words = |line: &[u8]| line.split(|byte| *byte == b' ').count();
        for line in garbled(b"ZADD z 0x1.8p2147483647 a -0xffp-2147483648 b") {
            assert!(rewritten(&line).is_none_or(|text| words(text.as_bytes()) == words(&line)));
        }
    }
}
