//! Reads a command's arguments one after the other.

use std::str::FromStr;

use crate::Error;

/// An error message quotes this much of an argument.
const SHOWN_BYTES_MAX: usize = 100;

pub(crate) struct Arguments<'a, 'b>(pub(crate) &'b [&'a [u8]]);

impl<'a, 'b> Arguments<'a, 'b> {
    /// The next argument in upper case, shortened for an error message.
    pub(crate) fn keyword(&mut self) -> Option<String> {
        self.0.split_off_first().map(|word| shown(word).to_ascii_uppercase())
    }

    /// Takes the next argument if it is this keyword.
    pub(crate) fn take(&mut self, keyword: &str) -> bool {
        self.0.first().is_some_and(|word| word.eq_ignore_ascii_case(keyword.as_bytes())) && self.keyword().is_some()
    }

    /// The value of an option.
    pub(crate) fn value(&mut self, option: &str) -> Result<&'a [u8], Error> {
        self.0.split_off_first().copied().ok_or_else(|| bad(option, "a value is missing"))
    }

    pub(crate) fn choice(&mut self, option: &str) -> Result<String, Error> {
        self.keyword().ok_or_else(|| bad(option, "a value is missing"))
    }

    pub(crate) fn text(&mut self, option: &str) -> Result<&'a str, Error> {
        str::from_utf8(self.value(option)?).map_err(|_| bad(option, "it is not UTF-8"))
    }

    pub(crate) fn number<T: FromStr>(&mut self, option: &str) -> Result<T, Error> {
        let value = self.value(option)?;
        parse(value).ok_or_else(|| bad(option, &format!("`{}` is not a valid number", shown(value))))
    }

    /// A number that is finite and not negative.
    pub(crate) fn weight(&mut self, option: &str) -> Result<f64, Error> {
        let weight: f64 = self.number(option)?;
        (weight.is_finite() && weight >= 0.0).then_some(weight).ok_or_else(|| bad(option, "it is out of range"))
    }

    /// A count, and so many arguments.
    pub(crate) fn list(&mut self, option: &str) -> Result<&'b [&'a [u8]], Error> {
        let count: usize = self.number(option)?;
        self.0.split_off(..count).ok_or_else(|| bad(option, "fewer arguments follow than its count says"))
    }
}

pub(crate) fn bad(option: &str, why: &str) -> Error {
    Error::Refused(format!("Bad arguments for {option}: {why}"))
}

pub(crate) fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

pub(crate) fn shown(text: &[u8]) -> String {
    String::from_utf8_lossy(text.get(..SHOWN_BYTES_MAX).unwrap_or(text)).into_owned()
}
