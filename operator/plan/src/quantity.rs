//! Kubernetes byte quantities: parsed in any notation, and formatted in the API server's canonical form.

use std::fmt;

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Bytes(pub u64);

/// A string that is not a valid byte quantity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a quantity of bytes such as 512Mi or 1Gi")]
pub struct QuantityError(pub String);

const BINARY: [(&str, u128); 6] =
    [("Ki", 1 << 10), ("Mi", 1 << 20), ("Gi", 1 << 30), ("Ti", 1 << 40), ("Pi", 1 << 50), ("Ei", 1 << 60)];
/// The decimal suffixes, with their powers of ten.
const DECIMAL: [(&str, i32); 9] =
    [("n", -9), ("u", -6), ("m", -3), ("k", 3), ("M", 6), ("G", 9), ("T", 12), ("P", 15), ("E", 18)];

impl Bytes {
    /// Parses a quantity with a binary or decimal suffix or an exponent, as the API server does. Rounds up to whole
    /// bytes.
    ///
    /// # Errors
    /// If the text is not a valid quantity, or does not fit in 64 bits.
    pub fn parse(text: &str) -> Result<Self, QuantityError> {
        Self::read(text.trim()).ok_or_else(|| QuantityError(text.to_owned()))
    }

    fn read(text: &str) -> Option<Self> {
        Self::parse_scaled(text, 1)
    }

    /// Parses a quantity and multiplies it by `scale_by`, for example by 1,000 to get millicores.
    pub(crate) fn parse_scaled(text: &str, scale_by: u128) -> Option<Self> {
        let binary = BINARY.iter().find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, *unit, 0)));
        let decimal = || DECIMAL.iter().find_map(|(suffix, power)| Some((text.strip_suffix(suffix)?, 1, *power)));
        let exponent =
            || text.split_once(['e', 'E']).and_then(|(number, power)| Some((number, 1, power.parse().ok()?)));
        let (number, unit, power) = binary.or_else(decimal).or_else(exponent).unwrap_or((text, 1, 0));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        // Further digits would change the result by less than a byte.
        let fraction = fraction.get(..fraction.len().min(18))?;
        let digits = format!("{whole}{fraction}");
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let scaled = digits.parse::<u128>().ok()?.checked_mul(unit)?.checked_mul(scale_by)?;
        let power: i32 = power - i32::try_from(fraction.len()).ok()?;
        let scale = 10_u128.checked_pow(power.unsigned_abs())?;
        let bytes = if power < 0 { scaled.div_ceil(scale) } else { scaled.checked_mul(scale)? };
        u64::try_from(bytes).ok().map(Self)
    }

    /// Rounded up to whole mebibytes, as containers are sized.
    #[must_use]
    pub fn round_up_to_mebibytes(self) -> Self {
        Self(self.0.div_ceil(1 << 20).saturating_mul(1 << 20))
    }
}

/// The canonical form: the greatest binary suffix that divides it.
impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = u128::from(self.0);
        match BINARY.iter().rev().find(|(_, unit)| bytes != 0 && bytes.is_multiple_of(*unit)) {
            Some((suffix, unit)) => write!(f, "{}{suffix}", bytes / unit),
            None => write!(f, "{}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_written_as_the_api_server_keeps_them() {
        for (text, canonical) in
            [("1024Mi", "1Gi"), ("1Gi", "1Gi"), ("1.5Gi", "1536Mi"), ("1048577", "1048577"), ("2k", "2000"), ("0", "0")]
        {
            assert_eq!(Bytes::parse(text).unwrap().to_string(), canonical);
        }
    }

    /// Helm templates render a large number of bytes as `1.073741824e+09`.
    #[test]
    fn every_notation_of_the_api_server_is_read() {
        for text in
            ["1073741824", "1.073741824e+09", "1073741824000m", "1073741.824k", "1073741823.5", "1073741824000e-3"]
        {
            assert_eq!(Bytes::parse(text), Ok(Bytes(1 << 30)), "{text}");
        }
        assert_eq!(Bytes::parse("1E"), Ok(Bytes(10_u64.pow(18))));
    }

    #[test]
    fn invalid_quantities_are_rejected() {
        for text in ["", ".", "Gi", "-1Gi", "1GiB", "one", "1e3k", "1e99", "99999999999Ei"] {
            assert!(Bytes::parse(text).is_err(), "{text}");
        }
    }
}
