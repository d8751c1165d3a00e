//! Formats results: a summary for the terminal, and the tables in the README and the pages under `docs/`.
//!
//! Only the text between `<!-- bench: NAME -->` and `<!-- end -->` is generated. A table is rewritten once all of its
//! benchmarks have results.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Context as _;

use crate::cpu::REPLICA;
use crate::results::{Measure, Results, Spread};
use crate::servers::Kind;
use crate::{chart, readme};

/// A table's name on its page, and the benchmarks that supply its rows.
type Table = (&'static str, &'static [&'static str]);

const PAGES: [(&str, &[Table]); 6] = [
    (
        "benchmarks/performance.md",
        &[
            ("cpu", &["strings", "commands"]),
            ("valkey-benchmark", &["valkey-benchmark"]),
            ("other loads", &["mixes", "sizes", "large", "library"]),
            ("copies", &["copies"]),
            ("threads", &["threads"]),
            ("latency", &["latency"]),
            ("memory", &["memory"]),
            ("idle", &["idle"]),
        ],
    ),
    ("benchmarks/one-address.md", &[("one-address", &["one-address"])]),
    ("benchmarks/features.md", &[("connections", &["connections"]), ("sidecar", &["sidecar"])]),
    ("benchmarks/stress.md", &[("expiry", &["expiry"]), ("abuse", &["abuse"])]),
    (
        "benchmarks/eviction.md",
        &[
            ("traces", &["traces"]),
            ("trace-layouts", &["trace-layouts"]),
            ("eviction", &["eviction"]),
            ("hit-curve", &["hit-curve"]),
        ],
    ),
    ("benchmarks/storage.md", &[("volume", &["volume"]), ("snapshot", &["snapshot"]), ("tier", &["tier"])]),
];
/// The chart's section titles, and the benchmarks in each section.
const CHART_SECTIONS: [Table; 4] = [
    ("CPU for an operation", &["strings", "commands"]),
    ("The same under valkey-benchmark", &["valkey-benchmark"]),
    ("Latency", &["latency"]),
    ("Memory", &["memory"]),
];

/// Lists each server's median and spread, and Ringmaster's ratio to it.
pub(crate) fn summary(results: &Results) -> String {
    let mut text = String::new();
    for measure in &results.measures {
        let comparison =
            measure.summary_ratio().map(|(baseline, ratio)| format!(": {} of {baseline}", format_spread(ratio)));
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{}{}", measure.name, comparison.unwrap_or_default());
        for server in columns(std::slice::from_ref(measure)) {
            let Some(values) = measure.spread(server) else { continue };
            let ratio = measure.ratio(Kind::Ringmaster.name(), server).filter(|_| server != Kind::Ringmaster.name());
            let ratio = ratio.map(|ratio| format!("Ringmaster takes {}", format_spread(ratio))).unwrap_or_default();
            let _ = writeln!(text, "    {server:26} {:24} {ratio}", format_spread(values));
        }
    }
    text
}

/// Brings the pages in `docs` up to date with the results in `folder`.
pub(crate) fn write_pages(folder: &Path, docs: &Path) -> anyhow::Result<()> {
    let read = |benchmarks: &[&str]| {
        benchmarks.iter().map(|benchmark| Results::read(folder, benchmark)).collect::<Option<Vec<_>>>()
    };
    for (name, tables) in PAGES {
        let path = docs.join(name);
        let page = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let results: Vec<_> = tables.iter().map(|(name, benchmarks)| (*name, read(benchmarks))).collect();
        fs::write(&path, update_page(page, &results)?)?;
    }
    let charted = CHART_SECTIONS
        .map(|(title, benchmarks)| Some(rows(&read(benchmarks)?).map(|row| (title, row)).collect::<Vec<_>>()));
    if let Some(charted) = charted.into_iter().collect::<Option<Vec<_>>>() {
        fs::write(docs.join("benchmarks/ratios.svg"), chart::ratios(&charted.concat()))?;
    }
    let headline = read(&readme::BENCHMARKS).into_iter().flatten().map(|results| results.measures);
    if let Ok(measures) = Vec::from_iter(headline).try_into() {
        let path = docs.join("../README.md");
        fs::write(&path, replace_section(&fs::read_to_string(&path)?, "readme", &readme::table(&measures)?)?)?;
    }
    Ok(())
}

/// Rewrites the tables that have results. If others have none, the page's conditions still apply to those, and each
/// new table states its own.
fn update_page(mut page: String, tables: &[(&str, Option<Vec<Results>>)]) -> anyhow::Result<String> {
    let is_complete = tables.iter().all(|(_, results)| results.is_some());
    let mut all = Vec::new();
    for (name, results) in tables {
        let Some(results) = results else { continue };
        let conditions = if is_complete { String::new() } else { format!("\nThis table: {}", conditions_of(results)) };
        page = replace_section(&page, name, &(table(&Vec::from_iter(rows(results))) + &conditions))?;
        all.extend_from_slice(results);
    }
    if is_complete { replace_section(&page, "conditions", &conditions_of(&all)) } else { Ok(page) }
}

fn rows(all: &[Results]) -> impl Iterator<Item = Measure> {
    all.iter().flat_map(|results| results.measures.clone())
}

fn replace_section(page: &str, name: &str, section: &str) -> anyhow::Result<String> {
    let begin = format!("<!-- bench: {name} -->\n");
    let end = "<!-- end -->";
    let (before, rest) = page.split_once(&begin).with_context(|| format!("the page has no place for {name}"))?;
    let (_, after) = rest.split_once(end).with_context(|| format!("the place for {name} does not end"))?;
    Ok(format!("{before}{begin}\n{section}\n{end}{after}"))
}

fn conditions_of(all: &[Results]) -> String {
    let join_distinct = |mut words: Vec<&str>| {
        words.sort_unstable();
        words.dedup();
        words.join(", ")
    };
    let machines = join_distinct(all.iter().map(|results| results.machine.as_str()).collect());
    let dates = join_distinct(all.iter().map(|results| results.date.as_str()).collect());
    let versions = join_distinct(all.iter().flat_map(|results| &results.versions).map(String::as_str).collect());
    format!("{machines}; {dates}; {versions}.\n")
}

/// Formats the medians as a Markdown table. In each row, the ratio's baseline is bold.
pub(crate) fn table(measures: &[Measure]) -> String {
    let columns = columns(measures);
    let has_ratios = measures.iter().any(|measure| measure.summary_ratio().is_some());
    let mut headers = [&[""], &columns[..]].concat();
    headers.extend(has_ratios.then_some("ratio"));
    let mut text = format!("| {} |\n|---|{}\n", headers.join(" | "), "--:|".repeat(headers.len() - 1));
    for measure in measures {
        let comparison = measure.summary_ratio();
        let mut cells = vec![measure.name.clone()];
        cells.extend(columns.iter().map(|server| match (measure.spread(server), comparison) {
            (Some(values), Some((baseline, _))) if baseline == *server => {
                format!("**{}**", format_number(values.median))
            }
            (values, _) => values.map(|values| format_number(values.median)).unwrap_or_default(),
        }));
        if has_ratios {
            cells.push(comparison.map(|(_, ratio)| format_spread(ratio)).unwrap_or_default());
        }
        let _ = writeln!(text, "| {} |", cells.join(" | "));
    }
    text
}

fn columns(measures: &[Measure]) -> Vec<&str> {
    let present = measures.iter().flat_map(|measure| measure.rounds.keys()).map(String::as_str);
    let mut columns: Vec<&str> = present.collect();
    columns.sort_by_key(|&name| {
        let sorts_with = if name == REPLICA { Kind::RingmasterInSync.name() } else { name };
        (Kind::ALL.iter().position(|kind| kind.name() == sorts_with).unwrap_or(Kind::ALL.len()), name)
    });
    columns.dedup();
    columns
}

pub(crate) fn format_number(value: f64) -> String {
    let digits = match value {
        200.0.. => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.digits$}")
}

fn format_spread(Spread { median, min, max }: Spread) -> String {
    let [median, min, max] = [median, min, max].map(format_number);
    if min == max { median } else { format!("{median} ({min}–{max})") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_replaces_the_old_one_and_keeps_the_surrounding_text() {
        let mut measure = Measure::new_cost("GET", Some(0.5));
        for (server, value) in [("Redis", 4.0), ("Valkey", 5.0), ("Ringmaster", 3.0)] {
            measure.record(server, value);
        }
        let page = "a\n<!-- bench: one -->\nold\n<!-- end -->\nb\n<!-- bench: two -->\nstays\n<!-- end -->\n";
        let new = "\n|  | Ringmaster | Valkey | Redis | ratio |\n|---|--:|--:|--:|--:|\n\
                   | GET | 3.00 | 5.00 | **4.00** | 0.75 |\n\n";
        assert_eq!(replace_section(page, "one", &table(&[measure])).unwrap(), page.replace("old\n", new));
    }

    #[test]
    fn tables_that_were_not_measured_again_keep_their_conditions() {
        let page = "<!-- bench: conditions -->\nXeon\n<!-- end --><!-- bench: a -->\n<!-- end --><!-- bench: b -->\n<!-- end -->";
        let measured = || Some(vec![Results { machine: "EPYC".to_owned(), ..Results::default() }]);
        let partial = update_page(page.to_owned(), &[("a", measured()), ("b", None)]).unwrap();
        assert!(partial.contains("Xeon") && partial.contains("This table: EPYC"), "{partial}");
        let whole = update_page(partial, &[("a", measured()), ("b", measured())]).unwrap();
        assert!(!whole.contains("Xeon") && whole.matches("EPYC").count() == 1, "{whole}");
    }

    #[test]
    fn the_pages_have_a_marker_for_each_table() {
        for (name, tables) in PAGES {
            let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name)).unwrap();
            for section in tables.iter().map(|(name, _)| *name).chain(["conditions"]) {
                replace_section(&page, section, "").unwrap();
            }
        }
        replace_section(include_str!("../../README.md"), "readme", "").unwrap();
    }
}
