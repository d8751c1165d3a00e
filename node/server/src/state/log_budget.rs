//! Limits how much clients can make a member log. One client in a loop hides no other.

use std::borrow::Cow;
use std::collections::BTreeMap;

/// The limits apply to periods of this length.
const PERIOD_MS: u64 = 60_000;
pub(crate) const EXCERPT_BYTES: usize = 256;

/// The start of a name or a command.
pub(crate) fn excerpt(text: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(text.get(..EXCERPT_BYTES).unwrap_or(text))
}

/// Admits `SOURCE_LINES_MAX` lines for each source, and `LINES_MAX` in all.
#[derive(Debug)]
pub(super) struct LogBudget<Source, const SOURCE_LINES_MAX: usize, const LINES_MAX: usize> {
    period: u64,
    lines: usize,
    lines_by_source: BTreeMap<Source, usize>,
    /// How many entries were left out since the last line.
    omitted: u64,
}

impl<Source, const SOURCE_LINES_MAX: usize, const LINES_MAX: usize> Default
    for LogBudget<Source, SOURCE_LINES_MAX, LINES_MAX>
{
    fn default() -> Self {
        Self { period: 0, lines: 0, lines_by_source: BTreeMap::new(), omitted: 0 }
    }
}

impl<Source: Ord, const SOURCE_LINES_MAX: usize, const LINES_MAX: usize>
    LogBudget<Source, SOURCE_LINES_MAX, LINES_MAX>
{
    /// If an entry gets a line, returns how many entries were omitted before it.
    pub(super) fn admit(&mut self, source: Source, unix_ms: u64) -> Option<u64> {
        let period = unix_ms / PERIOD_MS;
        if period != self.period {
            *self = Self { period, omitted: self.omitted, ..Self::default() };
        }
        if self.lines < LINES_MAX {
            let of_source = self.lines_by_source.entry(source).or_default();
            if *of_source < SOURCE_LINES_MAX {
                *of_source += 1;
                self.lines += 1;
                return Some(std::mem::take(&mut self.omitted));
            }
        }
        self.omitted = self.omitted.saturating_add(1);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_gets_few_lines_and_hides_no_other_source() {
        let mut budget = LogBudget::<u32, 100, 2_000>::default();
        assert_eq!((0..1_000).filter_map(|_| budget.admit(0, 0)).count(), 100);
        assert_eq!(budget.admit(1, 0), Some(900));
        assert_eq!(budget.admit(0, PERIOD_MS), Some(0));
    }

    #[test]
    fn many_sources_get_a_bounded_number_of_lines() {
        let mut budget = LogBudget::<u32, 100, 2_000>::default();
        assert_eq!((0..5_000).filter_map(|source| budget.admit(source, 0)).count(), 2_000);
        assert_eq!(budget.lines_by_source.len(), 2_000);
    }
}
