//! The LATENCY command: recent latency spikes, and a latency histogram for each command.

use std::fmt::Write as _;

use ringmaster_engine::{ReplyBuf, text_of};
use ringmaster_runtime::stats::CommandTotals;

use super::Call;
use crate::state::acl::CommandId;
use crate::state::latency::Series;

pub(super) fn latency(call: &Call<'_>, reply: &mut ReplyBuf) {
    let monitor = &call.shared().latency;
    let of_event = || {
        let name = String::from_utf8_lossy(call.arg(2)).to_ascii_lowercase();
        monitor.all().remove(name.as_str())
    };
    match call.subcommand().as_str() {
        "LATEST" => latest(call, reply),
        "HISTORY" => {
            let samples = of_event().unwrap_or_default().samples;
            reply.array(samples.len());
            for sample in samples {
                reply.array(2);
                [sample.unix_s, sample.took_ms].into_iter().for_each(|number| reply.count(to_usize(number)));
            }
        }
        "GRAPH" => match of_event() {
            Some(series) => reply.verbatim("txt", graph(&series, call.wall.0 / 1_000).as_bytes()),
            None => {
                let name = text_of(call.arg(2));
                reply.error(&format!("ERR No samples available for event '{name}'"));
            }
        },
        "RESET" => reply.count(monitor.reset(call.args_from(2))),
        "HISTOGRAM" => histogram(call, reply),
        "DOCTOR" => reply.verbatim("txt", report(call).as_bytes()),
        "HELP" => super::client::write_help(
            "LATENCY",
            &["DOCTOR", "GRAPH <event>", "HISTOGRAM [COMMAND ...]", "HISTORY <event>", "LATEST", "RESET [<event> ...]"],
            reply,
        ),
        _ => call.wrong_arguments(reply),
    }
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn latest(call: &Call<'_>, reply: &mut ReplyBuf) {
    let events = call.shared().latency.all();
    reply.array(events.len());
    for (event, Series { samples, max_ms }) in events {
        reply.array(4);
        reply.bulk(event.as_bytes());
        let (unix_s, took_ms) = samples.back().map_or((0, 0), |last| (last.unix_s, last.took_ms));
        [unix_s, took_ms, max_ms].into_iter().for_each(|number| reply.count(to_usize(number)));
    }
}

/// `LATENCY HISTOGRAM [command…]`: a cumulative histogram in µs for each command that has been called.
fn histogram(call: &Call<'_>, reply: &mut ReplyBuf) {
    let requested = call.args_from(2).iter().filter_map(|name| CommandId::find(&text_of(name)));
    let requested: Vec<&str> = requested.flat_map(CommandId::with_subcommands).map(CommandId::name).collect();
    let is_selected = |command: &CommandTotals| call.args.len() == 2 || requested.contains(&command.name);
    let commands: Vec<CommandTotals> = call
        .shared()
        .stats
        .by_subcommand()
        .into_iter()
        .filter(|command| command.calls > 0 && is_selected(command))
        .collect();
    reply.map(commands.len());
    for command in commands {
        reply.bulk(command.name.as_bytes());
        reply.map(2);
        reply.bulk(b"calls");
        reply.count(to_usize(command.calls));
        reply.bulk(b"histogram_usec");
        let steps: Vec<(u64, u64)> = command.times.cumulative(command.calls).collect();
        reply.map(steps.len());
        for (within_us, calls) in steps {
            reply.count(to_usize(within_us));
            reply.count(to_usize(calls));
        }
    }
}

/// Draws one column per sample, whose height is the sample's latency, with its age below it.
fn graph(Series { samples, max_ms }: &Series, now_s: u64) -> String {
    const COLUMNS: usize = 80;
    const ROWS: u64 = 4;
    let shown: Vec<_> = samples.iter().skip(samples.len().saturating_sub(COLUMNS)).collect();
    let times = || shown.iter().map(|sample| sample.took_ms);
    let low = times().min().unwrap_or(0);
    let high = times().max().unwrap_or(0);
    let mut text = format!("high {high} ms, low {low} ms (all time high {max_ms} ms)\n");
    text.push_str(&"-".repeat(COLUMNS));
    text.push('\n');
    for row in (0..ROWS).rev() {
        let mark = |took: u64| match (took - low) * ROWS / (high - low + 1) {
            level if level == row => '_',
            level if level > row => '|',
            _ => ' ',
        };
        text.extend(times().map(mark));
        text.push('\n');
    }
    text.push('\n');
    let ages: Vec<String> = shown.iter().map(|sample| age(now_s.saturating_sub(sample.unix_s))).collect();
    for line in 0..ages.iter().map(String::len).max().unwrap_or(0) {
        text.extend(ages.iter().map(|age| age.chars().nth(line).unwrap_or(' ')));
        text.push('\n');
    }
    text
}

fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

fn report(call: &Call<'_>) -> String {
    let threshold_ms = call.shared().command_logs.latency_threshold_ms();
    if threshold_ms == 0 {
        return "Latency monitoring is disabled in this member. Switch it on with \
                \"CONFIG SET latency-monitor-threshold <milliseconds>\".\n"
            .to_owned();
    }
    let events = call.shared().latency.all();
    if events.is_empty() {
        return format!("Nothing took {threshold_ms} ms or more since the last reset.\n");
    }
    let mut text = String::new();
    for (event, Series { samples, max_ms }) in events {
        let sum: u64 = samples.iter().map(|sample| sample.took_ms).sum();
        let mean_ms = sum / (samples.len() as u64).max(1);
        // Writing to a string does not fail.
        let _ = writeln!(text, "{event}: {} times, {mean_ms} ms on average, {max_ms} ms at most.", samples.len());
    }
    text.push_str("SLOWLOG GET names the commands that took long.\n");
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::latency::Sample;

    #[test]
    fn a_graph_has_a_column_for_each_sample() {
        let samples = [(940, 10), (990, 50), (1_000, 90)].map(|(unix_s, took_ms)| Sample { unix_s, took_ms });
        let text = graph(&Series { samples: samples.into(), max_ms: 120 }, 1_000);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "high 90 ms, low 10 ms (all time high 120 ms)");
        assert_eq!(lines[2..], ["  _", "  |", " _|", "_||", "", "110", "m0s", " s "]);
    }
}
