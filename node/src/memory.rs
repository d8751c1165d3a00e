//! How much memory the data may occupy. In: what the member was started with, what the ring asks for, and the limit of its container, which
//! Kubernetes may raise while it runs. Out: the engine's limit.

/// Where a container finds its own limit, with control groups of version 2 and 1.
const LIMIT_FILES: [&str; 2] = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
/// Version 1 writes a number above this for no limit.
const LIMIT_BYTES_MAX: u64 = 1 << 60;

/// For how many bytes of data the container has room now, if so many are needed beside them. None without a limit.
pub(crate) fn room(beside_data: Option<u64>) -> Option<u64> {
    let beside_data = beside_data?;
    room_within(&LIMIT_FILES.iter().find_map(|file| std::fs::read_to_string(file).ok())?, beside_data)
}

/// A replica needs a quarter more than the data of its primary.
fn room_within(limit: &str, beside_data: u64) -> Option<u64> {
    let limit: u64 = limit.trim().parse().ok().filter(|limit| *limit < LIMIT_BYTES_MAX)?;
    let left = limit.saturating_sub(beside_data);
    Some(left - left / 5)
}

/// The bytes of data that this member was made for or has grown to; 0 for no limit.
#[derive(Debug)]
pub(crate) struct Size(pub(crate) u64);

impl Size {
    /// What the data may occupy if the ring asks for `asked`. More needs room in the container. Less counts where any key may be evicted,
    /// since a spare could not hold more. Elsewhere writes would be refused, so it is left to people.
    pub(crate) fn limit(&mut self, asked: Option<u64>, evicts: bool, room: impl FnOnce() -> Option<u64>) -> u64 {
        let asked = asked.unwrap_or(0);
        if self.0 > 0 && asked > self.0 && room().is_some_and(|room| room >= asked) {
            self.0 = asked;
        }
        [self.0, if evicts { asked } else { 0 }].into_iter().filter(|max| *max > 0).min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_what_a_limit_leaves_and_unknown_without_one() {
        assert_eq!(room_within(&format!("{}\n", 1_600 << 20), 320 << 20), Some(1 << 30));
        assert_eq!(["max\n", "9223372036854771712\n"].map(|limit| room_within(limit, 0)), [None, None]);
        for data in 100..120 {
            assert!(room_within(&(data + data / 4).to_string(), 0) >= Some(data));
        }
    }

    #[test]
    fn a_member_grows_once_it_is_asked_to_and_has_room() {
        let mut size = Size(100);
        assert_eq!(size.limit(Some(100), false, || Some(200)), 100);
        assert_eq!(size.limit(Some(200), false, || Some(199)), 100);
        assert_eq!(size.limit(Some(200), false, || None), 100);
        assert_eq!(size.limit(Some(200), false, || Some(200)), 200);
        assert_eq!(size.limit(Some(150), false, || None), 200);
        assert_eq!(size.limit(Some(150), true, || None), 150);
    }
}
