//! Records the measurements of a test suite, as one JSON line each. The script `run` prints them as a table at the end.
//!
//! In: a test's name, the name of the measurement, and the value with its unit.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::Write;

use anyhow::Result;
use serde_json::json;

use crate::settings::Settings;

/// Prints a measurement and appends it to `figures.jsonl`.
pub fn record(settings: &Settings, test: &str, metric: &str, value: impl fmt::Display) -> Result<()> {
    let value = value.to_string();
    eprintln!("    {test}: {metric}: {value}");
    fs::create_dir_all(&settings.out)?;
    let mut file = OpenOptions::new().create(true).append(true).open(settings.out.join("figures.jsonl"))?;
    writeln!(file, "{}", json!({ "test": test, "what": metric, "value": value }))?;
    Ok(())
}

/// The median and the worst of several measurements.
#[derive(Clone, Copy, Debug)]
pub struct Distribution {
    count: usize,
    median_ms: f64,
    worst_ms: f64,
}

impl Distribution {
    /// `None` if there are no measurements.
    pub fn of(measured_ms: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = measured_ms.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        Some(Self { count: sorted.len(), median_ms: *sorted.get(sorted.len() / 2)?, worst_ms: *sorted.last()? })
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { count, median_ms, worst_ms } = self;
        write!(f, "median {median_ms:.0} ms, worst {worst_ms:.0} ms of {count}")
    }
}
