//! Reads a process's CPU time, wakeups and resident memory from `/proc`.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;

/// The total CPU time of a process's threads, in nanoseconds. Threads that have exited are not counted, but the threads
/// of the measured servers do not exit.
pub(crate) fn cpu_ns(pid: u32) -> anyhow::Result<u64> {
    sum_cpu_ns(threads(pid)?)
}

/// Like [`cpu_ns`], but only for the threads whose names start with `prefix`.
pub(crate) fn thread_cpu_ns(pid: u32, prefix: &str) -> anyhow::Result<u64> {
    let mut threads = threads(pid)?;
    threads.retain(|thread| fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.starts_with(prefix)));
    anyhow::ensure!(!threads.is_empty(), "the server {pid} has no thread named {prefix}");
    sum_cpu_ns(threads)
}

/// Sleeps for `duration`, and returns each process's CPU usage in that time, in percent of one CPU.
pub(crate) fn cpu_percent(pids: &[u32], duration: Duration) -> anyhow::Result<Vec<f64>> {
    let began = Instant::now();
    let before = Vec::from_iter(pids.iter().map(|pid| cpu_ns(*pid)));
    std::thread::sleep(duration);
    let percent = |ns: u64| ns as f64 / 1e7 / began.elapsed().as_secs_f64();
    pids.iter().zip(before).map(|(pid, before)| Ok(percent(cpu_ns(*pid)?.saturating_sub(before?)))).collect()
}

/// How often a process's threads have gone to sleep.
pub(crate) fn wakeups(pid: u32) -> anyhow::Result<u64> {
    let statuses = threads(pid)?.into_iter().filter_map(|thread| fs::read_to_string(thread.join("status")).ok());
    statuses.map(|status| parse_field(&status, "voluntary_ctxt_switches")).sum()
}

/// A process's resident memory, in bytes.
pub(crate) fn rss_bytes(pid: u32) -> anyhow::Result<u64> {
    Ok(status_field(pid, "VmRSS")? << 10)
}

/// Reads a number from `/proc/PID/status`. Sizes are in KiB.
pub(crate) fn status_field(pid: u32, field: &str) -> anyhow::Result<u64> {
    parse_field(&fs::read_to_string(format!("/proc/{pid}/status"))?, field)
}

fn parse_field(status: &str, field: &str) -> anyhow::Result<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    Ok(value.with_context(|| format!("no {field}"))?.trim_end_matches(" kB").trim().parse()?)
}

/// The folders of a process's threads in `/proc`.
fn threads(pid: u32) -> anyhow::Result<Vec<PathBuf>> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("the server {pid} has ended"))?;
    tasks.map(|task| Ok(task?.path())).collect()
}

fn sum_cpu_ns(threads: Vec<PathBuf>) -> anyhow::Result<u64> {
    let mut sum = 0;
    for thread in threads {
        let Ok(text) = fs::read_to_string(thread.join("schedstat")) else { continue };
        let on_cpu = text.split_whitespace().next().and_then(|word| word.parse::<u64>().ok());
        sum += on_cpu.context("/proc/*/schedstat is not as expected")?;
    }
    Ok(sum)
}
