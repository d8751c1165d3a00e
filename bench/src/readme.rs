//! The README's table: a few rows from the results of several benchmarks, beside Valkey.

use std::fmt::Write as _;

use anyhow::Context as _;

use crate::one_address::{BASELINE_NAME, BOTH_MEMBERS_NAME};
use crate::report::format_number;
use crate::results::{Measure, Spread};
use crate::sweep;

/// The benchmarks that supply the rows, in the order of [`table`]'s argument.
pub(crate) const BENCHMARKS: [&str; 4] = ["one-address", "sweep", "memory", "maintenance"];

/// Each label, and the measure's name.
const PLAIN_ROWS: [(&str, &str); 3] = [
    ("failed requests in a node drain", "drain: failed requests"),
    ("longest wait of a write after a primary's crash, s", "kill-9: longest stall, s"),
    ("memory for a short string, bytes", "string of 16 + 64 bytes"),
];
/// The column of `one-address` with the everyday request that compares worst.
const SET: &str = "SET, P=1";

pub(crate) fn table([one_address, swept, others @ ..]: &[Vec<Measure>; BENCHMARKS.len()]) -> anyhow::Result<String> {
    let mut text = "| | Ringmaster | Valkey | ratio |\n|---|--:|--:|--:|\n".to_owned();
    // Writing to a string cannot fail.
    let mut add = |label: &str, cells: [String; 3]| _ = writeln!(text, "| {label} | {} |", cells.join(" | "));
    let others = others.concat();
    for (label, name) in PLAIN_ROWS {
        add(label, compare(find(&others, name)?)?);
    }
    let ratios = rounds(find(one_address, BOTH_MEMBERS_NAME)?, SET)?;
    let theirs = rounds(find(one_address, BASELINE_NAME)?, SET)?;
    let ours: Vec<f64> = ratios.iter().zip(theirs).map(|(ratio, theirs)| ratio * theirs).collect();
    add("CPU for a `SET`, µs", cells(&ours, theirs));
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

fn compare(measure: &Measure) -> anyhow::Result<[String; 3]> {
    Ok(cells(rounds(measure, "Ringmaster")?, rounds(measure, "Valkey")?))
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
    }
}
