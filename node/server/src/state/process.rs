//! Process and machine statistics from `/proc`, for INFO.

use std::fs::read_to_string;
use std::sync::LazyLock;

use ringmaster_runtime::proc_file::ProcFile;

/// The memory of the machine, or 0 if it is unknown.
pub(crate) static SYSTEM_BYTES: LazyLock<u64> =
    LazyLock::new(|| kilobytes_of("/proc/meminfo", "MemTotal:").unwrap_or(0));

/// For example `Linux 6.1.0 x86_64`.
pub(crate) static SYSTEM: LazyLock<String> = LazyLock::new(|| {
    let release = read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!("Linux {} {}", release.trim(), std::env::consts::ARCH)
});

pub(crate) static EXECUTABLE: LazyLock<String> =
    LazyLock::new(|| std::env::current_exe().unwrap_or_default().display().to_string());

/// `USER_HZ`: the ticks per second in which the kernel reports CPU times.
const TICKS_PER_S: f64 = 100.0;

/// The processor time that the process has used.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct CpuTimes {
    pub(crate) user_s: f64,
    pub(crate) system_s: f64,
}

pub(crate) fn cpu_times() -> Option<CpuTimes> {
    static STAT: ProcFile = ProcFile::new("/proc/self/stat");
    STAT.read(parse_stat)
}

fn kilobytes_of(path: &str, field: &str) -> Option<u64> {
    let text = read_to_string(path).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(field))?;
    let kilobytes: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kilobytes.checked_mul(1 << 10)
}

fn parse_stat(stat: &str) -> Option<CpuTimes> {
    // The program's name may contain any character, and ends at the last parenthesis.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace().skip(11).map(|field| field.parse::<f64>().ok());
    let mut seconds = || Some(fields.next()?? / TICKS_PER_S);
    Some(CpuTimes { user_s: seconds()?, system_s: seconds()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_times_are_read_whatever_the_program_is_called() {
        let stat = "77 (a) b (c) S 1 77 77 0 -1 4194560 100 0 0 0 250 30 0 0 20 0 9 0 1000 1 2";
        assert_eq!(parse_stat(stat), Some(CpuTimes { user_s: 2.5, system_s: 0.3 }));
        assert_eq!(parse_stat("77"), None);
    }

    #[test]
    fn the_kernel_answers() {
        assert!(cpu_times().is_some() && SYSTEM.starts_with("Linux "));
        assert!(ringmaster_runtime::memory::resident_bytes().is_some_and(|bytes| 0 < bytes && bytes < *SYSTEM_BYTES));
    }
}
