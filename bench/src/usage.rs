//! Reads a process's CPU time and resident memory from `/proc`.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Context as _;

/// The total CPU time of a process's threads, in nanoseconds. Threads that have exited are not counted, but the threads
/// of the measured servers do not exit.
pub(crate) fn cpu_ns(pid: u32) -> anyhow::Result<u64> {
    let mut sum = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("the server {pid} has ended"))? {
        let Ok(text) = fs::read_to_string(task?.path().join("schedstat")) else { continue };
        let on_cpu = text.split_whitespace().next().and_then(|word| word.parse::<u64>().ok());
        sum += on_cpu.context("/proc/*/schedstat is not as expected")?;
    }
    Ok(sum)
}

/// Sleeps for `duration`, and returns each process's CPU usage in that time, in percent of one CPU.
pub(crate) fn cpu_percent(pids: &[u32], duration: Duration) -> anyhow::Result<Vec<f64>> {
    let (began, before) = (Instant::now(), Vec::from_iter(pids.iter().map(|pid| cpu_ns(*pid))));
    std::thread::sleep(duration);
    let percent = |ns: u64| ns as f64 / 1e7 / began.elapsed().as_secs_f64();
    pids.iter().zip(before).map(|(pid, before)| Ok(percent(cpu_ns(*pid)?.saturating_sub(before?)))).collect()
}

/// A process's resident memory, in bytes.
pub(crate) fn rss_bytes(pid: u32) -> anyhow::Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
    let kilobytes: u64 = line.trim().trim_end_matches(" kB").trim().parse()?;
    Ok(kilobytes << 10)
}
