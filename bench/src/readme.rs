//! The README's table: a few rows from the results of several benchmarks, beside Valkey.

use std::fmt::Write as _;

use anyhow::Context as _;

use crate::one_address::connections::{BUSY_READS_NAME, MEMBERS_NAME, SIDECAR_NAME};
use crate::one_address::{BASELINE_NAME, BOTH_MEMBERS_NAME};
use crate::report::format_number;
use crate::results::{Measure, Spread};
use crate::sweep;

/// The benchmarks that supply the rows, in the order of [`table`]'s argument.
pub(crate) const BENCHMARKS: [&str; 5] = ["one-address", "connections", "sweep", "memory", "maintenance"];

/// Each label, and the measure's name.
const PLAIN_ROWS: [(&str, &str); 5] = [
    ("failed requests in a node drain", "drain: failed requests"),
    ("failed requests in a primary's crash", "kill-9: failed requests"),
    ("the same behind the sidecar", "kill -9 behind a sidecar: failed requests"),
    ("longest wait of a write after a primary's crash, s", "kill-9: longest stall, s"),
    ("memory for a short string, bytes", "string of 16 + 64 bytes"),
];

pub(crate) fn table(
    [one_address, connections, swept, others @ ..]: &[Vec<Measure>; BENCHMARKS.len()],
) -> anyhow::Result<String> {
    let mut text = "| | Ringmaster | Valkey | ratio |\n|---|--:|--:|--:|\n".to_owned();
    // Writing to a string cannot fail.
    let mut add = |label: &str, cells: [String; 3]| _ = writeln!(text, "| {label} | {} |", cells.join(" | "));
    let others = others.concat();
    for (label, name) in PLAIN_ROWS {
        add(label, compare(find(&others, name)?)?);
    }
    for command in ["GET", "SET"] {
        let column = format!("{command}, P=1");
        let ratios = rounds(find(one_address, BOTH_MEMBERS_NAME)?, &column)?;
        let theirs = rounds(find(one_address, BASELINE_NAME)?, &column)?;
        let ours: Vec<f64> = ratios.iter().zip(theirs).map(|(ratio, theirs)| ratio * theirs).collect();
        add(&format!("thousand `{command}`s a second for each core"), rates(&ours, theirs));
    }
    let reads = find(connections, BUSY_READS_NAME)?;
    let behind_sidecar = rates(rounds(reads, MEMBERS_NAME)?, rounds(reads, BASELINE_NAME)?);
    add("thousand `GET`s for each core, behind the sidecar", behind_sidecar);
    add("the sidecar's own CPU for each of them, µs", cells(rounds(reads, SIDECAR_NAME)?, &[]));
    let ranked = sweep::ranked(swept);
    let (worst, _) = ranked.first().context("the sweep has no ratios")?;
    let mean = [String::new(), String::new(), format_number(sweep::mean(&ranked))];
    add(&format!("CPU, geometric mean of {} commands and sizes", ranked.len()), mean);
    add(&format!("the worst of them, in µs: {}", worst.name), compare(worst)?);
    Ok(text)
}

fn find<'a>(measures: &'a [Measure], name: &str) -> anyhow::Result<&'a Measure> {
    measures.iter().find(|measure| measure.name == name).with_context(|| format!("the results lack the row {name}"))
}

fn rounds<'a>(measure: &'a Measure, column: &str) -> anyhow::Result<&'a [f64]> {
    Ok(measure.rounds.get(column).with_context(|| format!("the row {} lacks {column}", measure.name))?)
}

/// Valkey's cells are empty where it has no counterpart.
fn compare(measure: &Measure) -> anyhow::Result<[String; 3]> {
    Ok(cells(rounds(measure, "Ringmaster")?, rounds(measure, "Valkey").unwrap_or_default()))
}

/// Turns microseconds of CPU for each request into thousands of requests for each second of CPU.
fn rates(ours_us: &[f64], theirs_us: &[f64]) -> [String; 3] {
    let [ours, theirs] = [ours_us, theirs_us].map(|costs| Vec::from_iter(costs.iter().map(|us| 1e3 / us)));
    cells(&ours, &theirs)
}

/// The two medians, and the median ratio of the rounds. Counts have no decimals.
fn cells(ours: &[f64], theirs: &[f64]) -> [String; 3] {
    let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
    [ours, theirs, &ratios].map(|values| match Spread::of(values.iter().copied().filter(|value| value.is_finite())) {
        Some(Spread { median, .. }) if median.fract() == 0.0 => format!("{median}"),
        spread => spread.map(|spread| format_number(spread.median)).unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_medians_and_whole_counts_and_no_ratio_to_zero() {
        assert_eq!(cells(&[1.5, 4.5, 2.5], &[3.0, 4.5, 1.0]), ["2.50", "3", "1"]);
        assert_eq!(cells(&[0.0], &[2211.0]), ["0", "2211", "0"]);
        assert_eq!(cells(&[3.0], &[0.0]), ["3", "0", ""]);
        assert_eq!(cells(&[0.0], &[]), ["0", "", ""]);
    }

    #[test]
    fn twice_the_cpu_is_half_the_rate() {
        assert_eq!(rates(&[20.0], &[10.0]), ["50", "100", "0.50"]);
    }
}
