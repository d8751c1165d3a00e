//! Draws the SVG bar chart of Ringmaster's costs relative to the best competitor's, with their spread.

use std::fmt::Write as _;

use crate::results::{Measure, Spread};

const ROW_PX: f64 = 22.0;
const BAR_PX: f64 = 14.0;
/// The margins above the first row and below the last.
const HEAD_PX: f64 = 78.0;
const FOOT_PX: f64 = 34.0;
/// The x position at which bars start, and the width of a bar of ratio 1.
const LEFT_PX: f64 = 340.0;
const ONE_PX: f64 = 300.0;
const WIDTH_PX: f64 = 852.0;
/// Bars are clipped at this ratio. Their label still shows the true value.
const RATIO_MAX: f64 = 1.3;

const BETTER: &str = "#6ea8d8";
const WORSE: &str = "#d98a4b";

/// Draws one bar for each measure that has a goal, grouped by title.
pub(crate) fn ratios(measures: &[(&str, Measure)]) -> String {
    let with_goal = measures.iter().filter(|(_, measure)| measure.goal.is_some());
    let rows: Vec<(&str, &Measure, Spread)> =
        with_goal.filter_map(|(title, measure)| Some((*title, measure, measure.summary_ratio()?.1))).collect();
    let mut sections: Vec<&str> = rows.iter().map(|(title, ..)| *title).collect();
    sections.dedup();
    // Each section has an extra row for its title.
    let height = HEAD_PX + (rows.len() + sections.len()) as f64 * ROW_PX + FOOT_PX;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH_PX} {height}\" width=\"{WIDTH_PX}\" height=\"{height}\" \
         font-family=\"system-ui, sans-serif\" font-size=\"13\" fill=\"#24292f\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"20\" y=\"30\" font-size=\"18\" font-weight=\"600\">CPU, latency and memory, relative to the best peer</text>\n\
         <text x=\"20\" y=\"50\" fill=\"#57606a\">Shorter is better. Bars are medians, and thin lines show the range of the rounds.</text>\n"
    );
    legend(&mut svg);
    let top = HEAD_PX;
    let bottom = height - FOOT_PX + 6.0;
    for ratio in [0.0, 0.25, 0.5, 0.75, 1.0] {
        let (colour, dashes) = if ratio < 1.0 { ("#d8dee4", "2 3") } else { ("#57606a", "none") };
        let x = x_of(ratio);
        let label = if ratio < 1.0 { ratio.to_string() } else { "best peer".to_owned() };
        // Writing to a string cannot fail.
        let _ = writeln!(
            svg,
            "<line x1=\"{x}\" x2=\"{x}\" y1=\"{top}\" y2=\"{bottom}\" stroke=\"{colour}\" stroke-dasharray=\"{dashes}\"/>\
             <text x=\"{x}\" y=\"{}\" text-anchor=\"middle\" fill=\"#57606a\">{label}</text>",
            bottom + 16.0,
        );
    }
    let mut y = HEAD_PX;
    let mut table = "";
    for (title, measure, ratio) in rows {
        if title != table {
            table = title;
            let _ = writeln!(svg, "<text x=\"20\" y=\"{}\" font-weight=\"600\">{table}</text>", y + 18.0);
            y += ROW_PX;
        }
        row(&mut svg, y, measure, ratio);
        y += ROW_PX;
    }
    svg.push_str("</svg>\n");
    svg
}

fn legend(svg: &mut String) {
    let entries = [(BETTER, "less than any peer"), (WORSE, "more than a peer")];
    for (index, (colour, text)) in entries.into_iter().enumerate() {
        let x = 20.0 + index as f64 * 130.0;
        let _ = writeln!(
            svg,
            "<rect x=\"{x}\" y=\"60\" width=\"10\" height=\"10\" rx=\"2\" fill=\"{colour}\"/>\
             <text x=\"{}\" y=\"69\" font-size=\"12\">{text}</text>",
            x + 15.0,
        );
    }
}

fn row(svg: &mut String, y: f64, measure: &Measure, ratio: Spread) {
    let colour = if ratio.median <= 1.0 { BETTER } else { WORSE };
    let bar = y + (ROW_PX - BAR_PX) / 2.0;
    let middle = y + ROW_PX / 2.0;
    let baseline = y + ROW_PX / 2.0 + 4.5;
    let end = x_of(ratio.median);
    let _ = writeln!(
        svg,
        "<text x=\"{}\" y=\"{baseline}\" text-anchor=\"end\">{}</text>\
         <rect x=\"{LEFT_PX}\" y=\"{bar}\" width=\"{:.1}\" height=\"{BAR_PX}\" rx=\"2\" fill=\"{colour}\"/>\
         <line x1=\"{:.1}\" x2=\"{:.1}\" y1=\"{middle}\" y2=\"{middle}\" stroke=\"#24292f\" stroke-opacity=\"0.6\"/>",
        LEFT_PX - 10.0,
        // The part of the name in parentheses appears only in the table.
        measure.name.split(" (").next().unwrap_or_default(),
        end - LEFT_PX,
        x_of(ratio.min),
        x_of(ratio.max),
    );
    let text = format!("{:.2}", ratio.median);
    let _ = writeln!(svg, "<text x=\"{}\" y=\"{baseline}\">{text}</text>", x_of(RATIO_MAX) + 10.0);
}

fn x_of(ratio: f64) -> f64 {
    LEFT_PX + ratio.min(RATIO_MAX) * ONE_PX
}
