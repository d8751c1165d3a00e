//! Benchmark results as they are stored between runs, and their medians and ratios.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::servers::Kind;

/// The results of one benchmark.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) machine: String,
    pub(crate) date: String,
    pub(crate) versions: Vec<String>,
    pub(crate) measures: Vec<Measure>,
}

/// One quantity, measured on all servers: a row of a table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Measure {
    pub(crate) name: String,
    /// The ratio that Ringmaster aims for, if there is one.
    pub(crate) goal: Option<f64>,
    pub(crate) compared: Comparison,
    /// Each server's values, one per round. Values at the same index were measured back to back.
    pub(crate) rounds: BTreeMap<String, Vec<f64>>,
    /// Why nothing was measured. The other measures of the benchmark are still valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
}

/// Which ratio summarises a measure.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Comparison {
    /// Ringmaster over the competitor with the lowest median.
    WithBestPeer,
    /// The first of these columns over the second.
    Pair(String, String),
    Not,
}

/// The median and the range of some values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    pub(crate) fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let max = *values.last()?;
        let middle = values.len() / 2;
        let upper = *values.get(middle)?;
        let lower = if values.len().is_multiple_of(2) { *values.get(middle - 1)? } else { upper };
        Some(Self { median: f64::midpoint(lower, upper), min, max })
    }
}

impl Measure {
    /// An empty measure that reports no ratio.
    pub(crate) fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), goal: None, compared: Comparison::Not, rounds: BTreeMap::new(), failure: None }
    }

    /// An empty measure of a cost, where less is better. It is compared with the best competitor.
    pub(crate) fn new_cost(name: impl Into<String>, goal: Option<f64>) -> Self {
        Self { goal, compared: Comparison::WithBestPeer, ..Self::new(name) }
    }

    /// Records a server's value for its next round.
    pub(crate) fn record(&mut self, server: &str, value: f64) {
        self.rounds.entry(server.to_owned()).or_default().push(value);
    }

    /// The name of the baseline server, and the ratio that summarises this measure.
    pub(crate) fn summary_ratio(&self) -> Option<(&str, Spread)> {
        let (server, baseline) = match &self.compared {
            Comparison::WithBestPeer => (Kind::Ringmaster.name(), self.best_competitor()?),
            Comparison::Pair(server, baseline) => (server.as_str(), baseline.as_str()),
            Comparison::Not => return None,
        };
        Some((baseline, self.ratio(server, baseline)?))
    }

    fn best_competitor(&self) -> Option<&'static str> {
        let competitors = Kind::ALL.into_iter().filter(|kind| kind.is_competitor()).map(Kind::name);
        let medians = competitors.filter_map(|competitor| Some((competitor, self.spread(competitor)?.median)));
        Some(medians.min_by(|(_, one), (_, other)| one.total_cmp(other))?.0)
    }

    pub(crate) fn spread(&self, server: &str) -> Option<Spread> {
        Spread::of(self.rounds.get(server)?.iter().copied())
    }

    /// Divides a server's value in each round by the baseline's value in the same round.
    pub(crate) fn ratio(&self, server: &str, baseline: &str) -> Option<Spread> {
        let values = self.rounds.get(server)?;
        let others = self.rounds.get(baseline)?;
        Spread::of(values.iter().zip(others).map(|(value, other)| value / other))
    }
}

impl Results {
    pub(crate) fn write(&self, folder: &Path, benchmark: &str) -> anyhow::Result<()> {
        Ok(fs::write(folder.join(benchmark).with_extension("json"), serde_json::to_vec_pretty(self)?)?)
    }

    pub(crate) fn read(folder: &Path, benchmark: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(benchmark).with_extension("json")).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_pair_values_from_the_same_round() {
        let rounds = BTreeMap::from([("a".to_owned(), vec![1.0, 4.0, 3.0]), ("b".to_owned(), vec![2.0, 4.0, 1.0])]);
        let measure = Measure { rounds, ..Measure::new("") };
        assert_eq!(measure.ratio("a", "b"), Some(Spread { median: 1.0, min: 0.5, max: 3.0 }));
        assert_eq!(Spread::of([1.0, 2.0].into_iter()).map(|spread| spread.median), Some(1.5));
        assert_eq!(Spread::of(std::iter::empty()), None);
    }

    #[test]
    fn a_cost_is_compared_with_the_cheapest_competitor() {
        let mut measure = Measure::new_cost("", None);
        for (server, value) in [("Ringmaster", 2.0), ("Before", 1.0), ("Valkey", 5.0), ("memcached", 4.0)] {
            measure.record(server, value);
        }
        assert_eq!(
            measure.summary_ratio().map(|(competitor, ratio)| (competitor, ratio.median)),
            Some(("memcached", 0.5))
        );
    }
}
