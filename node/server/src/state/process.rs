//! Process and machine statistics from `/proc`, for INFO.

use std::fs::read_to_string;

/// `USER_HZ`: the ticks per second in which the kernel reports CPU times.
const TICKS_PER_S: f64 = 100.0;

/// The processor time that the process has used.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct CpuTimes {
    pub(crate) user_s: f64,
    pub(crate) system_s: f64,
}

pub(crate) fn cpu_times() -> Option<CpuTimes> {
    parse_stat(&read_to_string("/proc/self/stat").ok()?)
}

/// The memory of the machine.
pub(crate) fn system_bytes() -> Option<u64> {
    kilobytes_of("/proc/meminfo", "MemTotal:")
}

/// For example `Linux 6.1.0 x86_64`.
pub(crate) fn system() -> String {
    let release = read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!("Linux {} {}", release.trim(), std::env::consts::ARCH)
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
    use ringmaster_runtime::memory::resident_bytes;

    use super::*;

    #[test]
    fn processor_times_are_read_whatever_the_program_is_called() {
        let stat = "77 (a) b (c) S 1 77 77 0 -1 4194560 100 0 0 0 250 30 0 0 20 0 9 0 1000 1 2";
        assert_eq!(parse_stat(stat), Some(CpuTimes { user_s: 2.5, system_s: 0.3 }));
        assert_eq!(parse_stat("77"), None);
    }

    #[test]
    fn the_kernel_answers() {
        assert!(cpu_times().is_some() && system().starts_with("Linux "));
        assert!(resident_bytes().is_some_and(|bytes| system_bytes().is_some_and(|all| bytes < all)));
    }
}
