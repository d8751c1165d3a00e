//! The table: every measure of every server with its spread, and its ratio to Valkey.

use std::fmt::Write as _;

use crate::results::{Measure, Results, Spread};

const OURS: &str = "Ringmaster";
const OURS_IN_SYNC: &str = "Ringmaster, inSync";
const THEIRS: &str = "Valkey";
/// The servers in the order of the columns. Others stand behind them.
const COLUMNS: [&str; 7] = [OURS, OURS_IN_SYNC, "Its replica", "Before", THEIRS, "Redis", "memcached"];

/// A few lines for the terminal. Without Valkey, ratios are to the other build, or to memcached.
pub(crate) fn summary(results: &Results) -> String {
    let mut text = String::new();
    for measure in &results.measures {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{}, {} [{}]", measure.table, measure.name, measure.unit);
        let peers = [THEIRS, "Before", "memcached"];
        let peer = peers.into_iter().find(|peer| measure.rounds.contains_key(*peer)).unwrap_or(THEIRS);
        for server in columns(&[measure]) {
            let Some(spread) = measure.spread(server) else { continue };
            let ratio = measure.ratio(server, peer).map(|ratio| format!("  ×{}", shown(ratio, 2))).unwrap_or_default();
            let _ = writeln!(text, "    {server:20} {}{ratio}", shown(spread, digits(spread)));
        }
    }
    text
}

/// The page for `docs/`.
pub(crate) fn page(all: &[Results]) -> String {
    let mut text = String::from(
        "# Ringmaster beside its peers\n\n\
         `bench/run` measures this and writes the page. Each value is the median over the rounds, with the smallest and the greatest value \
         in brackets. A ratio divides each round of Ringmaster by Valkey's of the same round: below 1, Ringmaster needs less. The goal \
         belongs to the ratio before it.\n\n![Ratios to Valkey](bench.svg)\n\n",
    );
    if let Some(first) = all.first() {
        let mut versions: Vec<&str> = all.iter().flat_map(|results| &results.versions).map(String::as_str).collect();
        versions.sort_unstable();
        versions.dedup();
        let _ = writeln!(text, "{}; {}; {}.\n", first.machine, first.date, versions.join(", "));
    }
    let mut tables: Vec<&str> = Vec::new();
    for measure in all.iter().flat_map(|results| &results.measures) {
        if !tables.contains(&measure.table.as_str()) {
            tables.push(&measure.table);
        }
    }
    for table in tables {
        let measures = all.iter().flat_map(|results| &results.measures).filter(|measure| measure.table == table);
        write_table(&mut text, table, &measures.collect::<Vec<_>>());
    }
    text.push_str(NOTES);
    text
}

const NOTES: &str = "## How it is measured\n\n\
- All servers of a group run at once. One is measured at a time, in turn and for several rounds, while the others are idle. The \
load generator checks every reply. It runs on the same machine, so the rates of the closed loop are those of a machine that both \
share.\n\
- CPU per operation is the time that all threads of the server's process were on a CPU (`/proc/PID/task/*/schedstat`), system \
calls included, divided by the operations. So it does not depend on the speed of the client. `P` is the number of requests that a \
connection sends at once. There are 50 connections.\n\
- Ringmaster is the program that is shipped (profile `dist`). It runs as one member with `acks: primary`. *inSync* is a primary \
with one replica on the same machine and `acks: inSync`. Its column has the primary's process; the replica's process is *Its \
replica*.\n\
- The open loop sends each request when it is due, whatever became of earlier ones, and measures the latency from that time.\n\
- Memory is the growth of resident memory by a million items, in a process that has just started. A shard without replicas keeps \
no log of recent writes. A shard with replicas keeps up to 64 MiB of it (`--log-bytes-max`).\n\
- Where a peer has no value beside abuse, it refused the requests of the well-behaved client, or answered none.\n\
- The brackets show the noise. Two runs on the same quiet machine differ by about as much.\n\n\
## Where a goal is missed\n\n\
What `perf` shows of a member with one thread under these loads:\n\n\
- With one request at a time, the kernel takes nearly three quarters of the CPU: for each request a read, a write and a share of \
an `epoll_wait`, as with every server here. The member's own part is a fifth.\n\
- With 16 requests at a time, the kernel still takes half of a GET or a SET, although there is one read and one write for all 16. \
The rest is spread out: no function takes more than 8%. Half of Valkey's cost would leave next to nothing for it.\n\
- A GET among 16 takes about 2,700 instructions outside the kernel, counted by single steps. Removing 400 before that changed the \
CPU time by 0 to 7% in seven pairs of rounds, which is within the noise. So most of the time is probably spent waiting, for memory \
or for locked instructions. Reading from all sockets before anything is executed changed nothing.\n\
- INCR waits for memory: 14% of it was the first access to its key, while other programs used the processor's caches, too. Keys \
are prefetched only if the data is larger than 1 MiB.\n\
- A string of 16 + 64 bytes and its header of 8 take one of the allocator's places of 96 bytes, and 10 bytes in a table.\n\
- Resident memory grows in steps of 2 MiB, so a million items show the size of one only to within 2 to 4 bytes. By the member's \
own account, a member of a sorted set takes 52.\n\
- Latencies at the 99.9th percentile differ from run to run, and more so on a shared machine. On a quiet one, on 2026-12-19, GET \
and SET at half of Valkey's top rate took 0.80 (0.54–0.98) and 0.88 (0.87–0.94) times as long as with Valkey. On a shared one, \
five rounds do not settle it: on 2026-12-21 they gave 2.37 (0.83–5.34) for GET; later that day, with no other peer running, 25 \
rounds gave 0.90 (0.11–22.74).\n";

fn write_table(text: &mut String, table: &str, measures: &[&Measure]) {
    let columns = columns(measures);
    let has_ratios = measures.iter().any(|measure| measure.ratio(OURS, THEIRS).is_some());
    let (ratio_head, ratio_columns) = if has_ratios { (" ratio to Valkey | goal |", 2) } else { ("", 0) };
    let _ = writeln!(text, "## {table}\n\n| | {} |{ratio_head}", columns.join(" | "));
    let _ = writeln!(text, "|---|{}", "---|".repeat(columns.len() + ratio_columns));
    for measure in measures {
        let _ = write!(text, "| {} [{}] |", measure.name, measure.unit);
        for server in &columns {
            let cell = measure.spread(server).map(|spread| shown(spread, digits(spread))).unwrap_or_default();
            let _ = write!(text, " {cell} |");
        }
        if has_ratios {
            let ratio = measure.ratio(OURS, THEIRS).map(|ratio| shown(ratio, 2)).unwrap_or_default();
            let goal = measure.goal.map(|goal| format!("≤ {goal}")).unwrap_or_default();
            let _ = write!(text, " {ratio} | {goal} |");
        }
        text.push('\n');
    }
    text.push('\n');
}

fn columns<'a>(measures: &[&'a Measure]) -> Vec<&'a str> {
    let present = measures.iter().flat_map(|measure| measure.rounds.keys()).map(String::as_str);
    let mut columns: Vec<&str> = present.collect();
    let place = |name: &str| COLUMNS.iter().position(|column| *column == name).unwrap_or(COLUMNS.len());
    columns.sort_by_key(|name| (place(name), *name));
    columns.dedup();
    columns
}

fn digits(spread: Spread) -> usize {
    match spread.median {
        large if large >= 1_000.0 => 0,
        large if large >= 100.0 => 1,
        small if small < 1.0 => 3,
        _ => 2,
    }
}

fn shown(Spread { median, min, max }: Spread, digits: usize) -> String {
    // One round has no spread.
    if min < max {
        format!("{median:.digits$} ({min:.digits$}–{max:.digits$})")
    } else {
        format!("{median:.digits$}")
    }
}
