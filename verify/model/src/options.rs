//! Parses the `key=value` options of a search.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The options that have not been read yet.
pub(crate) struct Options<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Options<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self, String> {
        let pairs = text.split_whitespace().map(|word| word.split_once('=').ok_or(format!("{word} is not KEY=VALUE")));
        pairs.collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn value<T: FromStr>(&mut self, key: &str) -> Result<Option<T>, String> {
        self.0.remove(key).map(|text| text.parse().map_err(|_| format!("invalid value {text} for {key}"))).transpose()
    }

    pub(crate) fn number<T>(&mut self, key: &str, default: T, range: RangeInclusive<T>) -> Result<T, String>
    where
        T: FromStr + PartialOrd + Display,
    {
        let number = self.value(key)?.unwrap_or(default);
        let message = || format!("{key} must be between {} and {}", range.start(), range.end());
        range.contains(&number).then_some(number).ok_or_else(message)
    }

    /// Reads a limit on how often an event may happen in one run. The maximum is 3, because states have fixed-size
    /// fields.
    pub(crate) fn limit(&mut self, key: &str) -> Result<u8, String> {
        self.number(key, 0, 0..=3)
    }

    /// Rejects options that nothing has read, so that a typo does not silently shrink the search.
    pub(crate) fn finish(self) -> Result<(), String> {
        self.0.keys().next().map_or(Ok(()), |key| Err(format!("unknown option {key}")))
    }
}
