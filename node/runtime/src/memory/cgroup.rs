//! Reads the memory usage of this process and of its container from the kernel (cgroup v1 or v2).

use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::proc_file::ProcFile;

/// The environment variable that gives the cgroup's directory, if it is not mounted in the usual place.
const DIRECTORY_VARIABLE: &str = "RINGMASTER_CGROUP_DIR";
const MOUNT: &str = "/sys/fs/cgroup";
/// The file with the limit, in cgroup v2 and v1.
const LIMIT_FILES: [&str; 2] = ["memory.max", "memory.limit_in_bytes"];
/// cgroup v1 reports "no limit" as a number above this.
const LIMIT_BYTES_MAX: u64 = 1 << 60;
/// The `memory.stat` entries that the kernel cannot reclaim without swap, in cgroup v2 and v1. They exclude the page
/// cache, but include in-memory files (`shmem`).
const HELD_V2: &[&str] = &["anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable"];
const HELD_V1: &[&str] = &["total_rss", "total_shmem"];

#[derive(Debug)]
pub struct Cgroup {
    limit_file: PathBuf,
}

/// This process's control group, if it has one for memory.
pub fn own() -> Option<&'static Cgroup> {
    static OWN: LazyLock<Option<Cgroup>> = LazyLock::new(|| match std::env::var_os(DIRECTORY_VARIABLE) {
        Some(directory) => Cgroup::at(Path::new(&directory)),
        None => Cgroup::find(Path::new(MOUNT), &read_to_string("/proc/self/cgroup").unwrap_or_default()),
    });
    OWN.as_ref()
}

impl Cgroup {
    /// `groups` is the content of `/proc/self/cgroup`. In a container it may give the host's path, while the
    /// container's own group is at the mount point.
    fn find(mount: &Path, groups: &str) -> Option<Self> {
        let path_of = |controller: &str| {
            let lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
            let mut paths = lines.filter(|(names, _)| names.split(',').any(|name| name == controller));
            paths.next().map_or("", |(_, path)| path.trim_start_matches('/'))
        };
        let v1 = mount.join("memory");
        let directories = [mount.join(path_of("")), mount.to_owned(), v1.join(path_of("memory")), v1];
        directories.iter().find_map(|directory| Self::at(directory))
    }

    fn at(directory: &Path) -> Option<Self> {
        let limit_file = LIMIT_FILES.iter().map(|name| directory.join(name)).find(|file| file.exists())?;
        Some(Self { limit_file })
    }

    /// The limit in force now, if there is one.
    pub fn limit(&self) -> Option<u64> {
        read_to_string(&self.limit_file).ok()?.trim().parse().ok().filter(|limit| *limit < LIMIT_BYTES_MAX)
    }

    /// The memory of all processes in the group that the kernel cannot reclaim.
    pub fn held_bytes(&self) -> Option<u64> {
        let stat = read_to_string(self.limit_file.with_file_name("memory.stat")).ok()?;
        let names = if self.limit_file.ends_with("memory.max") { HELD_V2 } else { HELD_V1 };
        let lines = stat.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| names.contains(name));
        Some(lines.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum())
    }
}

/// The resident memory of this process.
#[derive(Clone, Copy, Debug)]
pub struct Resident {
    pub bytes: u64,
    /// Excludes mapped files, which are almost entirely the executable.
    pub anonymous_bytes: u64,
}

pub fn resident() -> Option<Resident> {
    static STATM: ProcFile = ProcFile::new("/proc/self/statm");
    let page_bytes = rustix::param::page_size() as u64;
    let (bytes, of_files) = STATM.read(|statm| {
        let mut sizes = statm.split_ascii_whitespace().skip(1).map(|pages| pages.parse::<u64>().ok());
        Some((sizes.next()?? * page_bytes, sizes.next()?? * page_bytes))
    })?;
    Some(Resident { bytes, anonymous_bytes: bytes.saturating_sub(of_files) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT_V2: &str = "anon 1000\nfile 50000\nkernel_stack 1\npagetables 2\nsock 40\nshmem 300\nfile_dirty 7000\n\
                           anon_thp 800\nslab_reclaimable 9000\nslab_unreclaimable 4\n";
    const STAT_V1: &str = "cache 50000\nrss 1000\nshmem 300\ntotal_cache 50000\ntotal_rss 1000\ntotal_rss_huge 800\n\
                           total_shmem 300\n";

    fn read(test: &str, groups: &str, files: &[(&str, &str)]) -> Option<(Option<u64>, Option<u64>)> {
        let mount = std::env::temp_dir().join(format!("ringmaster-cgroup-{test}-{}", std::process::id()));
        for (name, text) in files {
            std::fs::create_dir_all(mount.join(name).parent().unwrap()).unwrap();
            std::fs::write(mount.join(name), text).unwrap();
        }
        let read = Cgroup::find(&mount, groups).map(|group| (group.limit(), group.held_bytes()));
        std::fs::remove_dir_all(mount).unwrap();
        read
    }

    #[test]
    fn the_limit_and_what_is_held_without_page_cache_are_found_in_both_versions() {
        let v2 = [("memory.max", "5000\n"), ("memory.stat", STAT_V2)];
        assert_eq!(read("v2", "0::/\n", &v2), Some((Some(5_000), Some(1_347))));
        let on_a_host = [("pods/a/memory.max", "5000\n"), ("pods/a/memory.stat", STAT_V2)];
        assert_eq!(read("host", "0::/pods/a\n", &on_a_host), Some((Some(5_000), Some(1_347))));
        let v1 = [("memory/memory.limit_in_bytes", "5000\n"), ("memory/memory.stat", STAT_V1)];
        assert_eq!(read("v1", "5:cpu,cpuacct:/b\n4:memory:/pods/a\n0::/\n", &v1), Some((Some(5_000), Some(1_300))));
    }

    #[test]
    fn a_missing_limit_or_cgroup_is_tolerated() {
        assert_eq!(read("max", "0::/\n", &[("memory.max", "max\n")]), Some((None, None)));
        let v1 = [("memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(read("huge", "4:memory:/\n", &v1), Some((None, None)));
        assert_eq!(read("none", "", &[("cpu.max", "max\n")]), None);
    }
}
