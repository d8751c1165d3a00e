//! Formats the sweep's results for the terminal: all rows from worst to best, then the rows that need attention.

use crate::report::{format_number, table};
use crate::results::{Measure, Results};

/// Rows above this ratio to Valkey are listed.
const RATIO_MAX: f64 = 2.0;
/// A row grows faster than in Valkey if ten times the size multiplies its ratio by more than this. The margin is for
/// noise.
const GROWTH_MAX: f64 = 1.5;

pub(crate) fn summary(Results { measures, .. }: &Results) -> String {
    let mut measured: Vec<Measure> = measures.iter().filter(|measure| !measure.rounds.is_empty()).cloned().collect();
    // Rows that were measured alone come last.
    measured.sort_by(|one, other| ratio(other).unwrap_or(0.0).total_cmp(&ratio(one).unwrap_or(0.0)));
    let ratios = ranked(measures);
    let mut text = String::new();
    if !measured.is_empty() {
        text += &format!("CPU of both copies for a request, in µs:\n{}\n", table(&measured));
    }
    if !ratios.is_empty() {
        text += &format!("Geometric mean of {} ratios: {}\n", ratios.len(), format_number(mean(&ratios)));
        let costly = ratios.iter().filter(|(_, ratio)| *ratio > RATIO_MAX);
        let costly = costly.map(|(row, ratio)| format!("{}: {}", row.name, format_number(*ratio)));
        text += &list("Above twice Valkey's CPU", costly);
        text += &list("Growing faster with size than in Valkey", measures.windows(2).filter_map(faster_growth));
    }
    let failures = measures.iter().filter_map(|row| Some(format!("{}: {}", row.name, row.failure.as_ref()?)));
    text + &list(&format!("Failed, of {} rows", measures.len()), failures)
}

/// The rows that have a ratio to Valkey, from the worst to the best.
pub(crate) fn ranked(measures: &[Measure]) -> Vec<(&Measure, f64)> {
    let mut ranked: Vec<_> = measures.iter().filter_map(|measure| Some((measure, ratio(measure)?))).collect();
    ranked.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    ranked
}

/// The geometric mean of the ratios.
pub(crate) fn mean(ratios: &[(&Measure, f64)]) -> f64 {
    (ratios.iter().map(|(_, ratio)| ratio.ln()).sum::<f64>() / ratios.len() as f64).exp()
}

fn ratio(measure: &Measure) -> Option<f64> {
    Some(measure.summary_ratio()?.1.median)
}

/// Describes two measures if they are one row at a size and at ten times that size, and the ratio grows too much.
fn faster_growth(pair: &[Measure]) -> Option<String> {
    let [large, tenfold] = pair else { return None };
    let before = ratio(large)?;
    let after = ratio(tenfold)?;
    (tenfold.name.strip_suffix('0') == Some(&large.name) && after > GROWTH_MAX * before)
        .then(|| format!("{}: from {} to {}", tenfold.name, format_number(before), format_number(after)))
}

fn list(title: &str, items: impl Iterator<Item = String>) -> String {
    let lines: Vec<String> = items.map(|item| format!("    {item}\n")).collect();
    format!("{title}: {}\n{}", lines.len(), lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_ranks_rows_and_lists_the_costly_the_growing_and_the_failed() {
        let row = |(name, ours, theirs): (&str, f64, Option<f64>)| {
            let mut measure = Measure::new_cost(name, None);
            measure.record("Ringmaster", ours);
            theirs.into_iter().for_each(|theirs| measure.record("Valkey", theirs));
            measure
        };
        let rows = [
            ("alone of 10", 9.0, None),
            ("a of 10", 1.0, Some(4.0)),
            ("a of 1000", 2.0, Some(2.0)),
            ("a of 10000", 8.0, Some(2.0)),
        ];
        let mut measures = rows.map(row).to_vec();
        measures.push(Measure { failure: Some("ERR".to_owned()), ..Measure::new("b of 10") });
        let text = summary(&Results { measures, ..Results::default() });
        let names: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next()).collect();
        assert_eq!(names, ["", "a of 10000", "a of 1000", "a of 10", "alone of 10"]);
        let lists = "Geometric mean of 3 ratios: 1.00\nAbove twice Valkey's CPU: 1\n    a of 10000: 4.00\n\
                     Growing faster with size than in Valkey: 1\n    a of 10000: from 1.00 to 4.00\n\
                     Failed, of 5 rows: 1\n    b of 10: ERR\n";
        assert!(text.ends_with(lists), "{text}");
    }
}
