//! The README's table: a few rows from the results of several benchmarks, beside Valkey.

use std::fmt::Write as _;

use anyhow::Context as _;

use crate::one_address::{BASELINE_NAME, BOTH_MEMBERS_NAME};
use crate::report::format_number;
use crate::results::{Measure, Spread};
use crate::sweep;

/// The benchmarks that supply the rows, in the order of [`table`]'s argument.
pub(crate) const BENCHMARKS: [&str; 6] = ["one-address", "sweep", "memory", "idle", "traces", "maintenance"];

/// Each label, and the column of `one-address`.
const PAIR_ROWS: [(&str, &str); 4] = [
    ("CPU of a pair per `GET`, µs", "GET, P=1"),
    ("the same in pipelines of 16", "GET, P=16"),
    ("CPU of a pair per `SET`, µs", "SET, P=1"),
    ("the same in pipelines of 16", "SET, P=16"),
];
/// Each label, the measure's name, and the columns of Ringmaster and of Valkey. No policy was tuned on `web12`.
const OTHER_ROWS: [(&str, &str, [&str; 2]); 7] = [
    ("CPU of an idle primary, % of a core", "CPU, % of one", ["Ringmaster, inSync", "Valkey"]),
    ("memory per short string, bytes", "string of 16 + 64 bytes", BOTH),
    ("misses on a web shop's trace with `allkeys-lru`, %", "web12, requests", ["Ringmaster lru", "Valkey lru"]),
    ("the same with `allkeys-density`, and Valkey's LFU", "web12, requests", ["Ringmaster density", "Valkey lfu"]),
    ("failed requests in a node drain", "drain: failed requests", BOTH),
    ("failed requests after `kill -9` of a primary", "kill-9: failed requests", BOTH),
    ("longest wait of a write after that, s", "kill-9: longest stall, s", BOTH),
];
const BOTH: [&str; 2] = ["Ringmaster", "Valkey"];

pub(crate) fn table([one_address, swept, others @ ..]: &[Vec<Measure>; BENCHMARKS.len()]) -> anyhow::Result<String> {
    let mut text = "| | Ringmaster | Valkey | ratio |\n|---|--:|--:|--:|\n".to_owned();
    // Writing to a string cannot fail.
    let mut add = |label: &str, cells: [String; 3]| _ = writeln!(text, "| {label} | {} |", cells.join(" | "));
    for (label, column) in PAIR_ROWS {
        let ratios = rounds(find(one_address, BOTH_MEMBERS_NAME)?, column)?;
        let theirs = rounds(find(one_address, BASELINE_NAME)?, column)?;
        let ours: Vec<f64> = ratios.iter().zip(theirs).map(|(ratio, theirs)| ratio * theirs).collect();
        add(label, cells(&ours, theirs));
    }
    let ranked = sweep::ranked(swept);
    let (worst, _) = ranked.first().context("the sweep has no ratios")?;
    let mean = [String::new(), String::new(), format_number(sweep::mean(&ranked))];
    add(&format!("CPU of a pair, geometric mean of {} commands and sizes", ranked.len()), mean);
    add(&format!("the worst of them, in µs: {}", worst.name), compare(worst, BOTH)?);
    let others = others.concat();
    for (label, name, columns) in OTHER_ROWS {
        add(label, compare(find(&others, name)?, columns)?);
    }
    Ok(text)
}

fn find<'a>(measures: &'a [Measure], name: &str) -> anyhow::Result<&'a Measure> {
    measures.iter().find(|measure| measure.name == name).with_context(|| format!("the results lack the row {name}"))
}

fn rounds<'a>(measure: &'a Measure, column: &str) -> anyhow::Result<&'a [f64]> {
    Ok(measure.rounds.get(column).with_context(|| format!("the row {} lacks {column}", measure.name))?)
}

fn compare(measure: &Measure, [ours, theirs]: [&str; 2]) -> anyhow::Result<[String; 3]> {
    Ok(cells(rounds(measure, ours)?, rounds(measure, theirs)?))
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
