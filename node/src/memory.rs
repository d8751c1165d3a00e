//! Keeping a member within its memory.
//!
//! ```text
//! cgroup ─ limit, held ─▶ monitor ─ rounds ─▶ defrag (on each thread that owns data)
//!                            └─▶ pressure ─ demand ─▶ the primary: slows writers, lowers the engine's limit
//! ```
//! This file works out the engine's limit from what the member was started with, what the ring asks for, and the limit of its container, which
//! Kubernetes may raise while it runs.

mod cgroup;
pub(crate) mod defrag;
pub(crate) mod monitor;
mod pressure;

pub(crate) use pressure::Demand;

/// The resident memory of this process.
pub(crate) fn resident_bytes() -> Option<u64> {
    Some(cgroup::resident()?.bytes)
}

/// For how many bytes of data the container has room now, if so many are needed beside them. None without a limit.
pub(crate) fn room(beside_data: Option<u64>) -> Option<u64> {
    Some(room_within(beside_data?, cgroup::own()?.limit()?))
}

/// A replica needs a quarter more than the data of its primary.
fn room_within(beside_data: u64, limit: u64) -> u64 {
    let left = limit.saturating_sub(beside_data);
    left - left / 5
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
        assert_eq!((room_within(320 << 20, 1_600 << 20), room(None)), (1 << 30, None));
        for data in 100..120 {
            assert!(room_within(0, data + data / 4) >= data);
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
