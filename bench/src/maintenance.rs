//! Drains and crashes beside Valkey, on kind. `e2e/run` measures them, and this module reads its figures.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use crate::benchmarks::Bench;
use crate::results::Measure;
use crate::servers::Kind;

const FIGURES: &str = "target/e2e/results/figures.jsonl";

/// A line of [`FIGURES`]. `test` names the system in lower case.
#[derive(Deserialize)]
struct Figure {
    test: String,
    what: String,
    value: String,
}

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut compare = Command::new("e2e/run");
    compare.args(["compare", "sidecar::no_request_fails"]).env("PROFILE", "system").env("NODE", &bench.programs.node);
    let status = compare.status().context("e2e/run: run this from the repository's root")?;
    ensure!(status.success(), "e2e/run failed");
    measures(&fs::read_to_string(FIGURES).context(FIGURES)?)
}

/// One measure for each figure that is a plain number.
fn measures(lines: &str) -> anyhow::Result<Vec<Measure>> {
    let mut measures: Vec<Measure> = Vec::new();
    for line in lines.lines() {
        let Figure { test, what, value } = serde_json::from_str(line)?;
        let kind = [Kind::Ringmaster, Kind::Valkey].into_iter().find(|kind| kind.name().eq_ignore_ascii_case(&test));
        let (Some(kind), Ok(value)) = (kind, value.parse()) else { continue };
        if let Some(measure) = measures.iter_mut().find(|measure| measure.name == what) {
            measure.record(kind.name(), value);
        } else {
            measures.push_mut(Measure::new(what)).record(kind.name(), value);
        }
    }
    Ok(measures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_of_both_systems_become_one_row() {
        let lines = r#"{"test":"ringmaster","what":"drain","value":"of 9 acknowledged writes 0 lost"}
            {"test":"ringmaster","what":"drain: failed requests","value":"0"}
            {"test":"valkey","what":"drain: failed requests","value":"7"}"#;
        let [row] = &measures(lines).unwrap()[..] else { panic!("not one row") };
        assert_eq!(row.name, "drain: failed requests");
        assert_eq!(row.rounds, [("Ringmaster".to_owned(), vec![0.0]), ("Valkey".to_owned(), vec![7.0])].into());
    }
}
