//! Keeping a member within its memory.
//!
//! ```text
//! cgroup ─ limit, held ─▶ monitor ─ rounds ─▶ defrag (on each thread that owns data)
//!                            └─▶ pressure ─ demand ─▶ the primary: slows writers, lowers the engine's limit
//! ```
//! This file computes the engine's memory limit from the member's startup setting, the ring's setting, and the
//! container's limit, which Kubernetes may raise at run time.

pub mod cgroup;
pub mod defrag;
pub mod pressure;

pub use pressure::Demand;

/// Each step sets the memory limit at most 1/`STEP_DIVISOR` below the data's current size.
const STEP_DIVISOR: u64 = 32;

/// The resident memory of this process.
pub fn resident_bytes() -> Option<u64> {
    Some(cgroup::resident()?.bytes)
}

/// How many bytes of data fit in the container now, given the `overhead` needed besides the data. `None` without a
/// limit.
pub fn room(overhead: Option<u64>) -> Option<u64> {
    Some(room_within(overhead?, cgroup::own()?.limit()?))
}

/// How many bytes of data fit within `limit`. A fifth stays free, because a replica needs a quarter more memory than
/// its primary's data size.
fn room_within(overhead: u64, limit: u64) -> u64 {
    let left = limit.saturating_sub(overhead);
    left - left / 5
}

/// The engine's next limit in a gradual decrease from `current` to `target`. The engine tolerates only a sixteenth over
/// its limit: beyond that, one write has to evict all the excess, and gets `OOM` if it cannot.
pub fn step_down(current: u64, target: u64, data_bytes: u64) -> u64 {
    let next = data_bytes - data_bytes / STEP_DIVISOR;
    target.max(if current == 0 { next } else { next.min(current) })
}

/// The data capacity in bytes that this member was created with or has grown to. 0 means no limit.
#[derive(Debug)]
pub struct Size(pub u64);

impl Size {
    /// Returns the data limit, given the one that the ring has `requested`. A higher limit applies only if the
    /// container has room. A lower one applies only if the eviction policy may evict any key, since a spare could not
    /// hold more data than that limit. Under other policies a lower limit would cause refused writes, so the user has
    /// to reduce the data.
    pub fn limit(&mut self, requested: Option<u64>, evicts: bool, room: impl FnOnce() -> Option<u64>) -> u64 {
        let requested = requested.unwrap_or(0);
        if self.0 > 0 && requested > self.0 && room().is_some_and(|room| room >= requested) {
            self.0 = requested;
        }
        [self.0, if evicts { requested } else { 0 }].into_iter().filter(|max| *max > 0).min().unwrap_or(0)
    }
}

/// The pressure level from the memory monitor's last decision.
pub static LEVEL: parking_lot::Mutex<pressure::Level> = parking_lot::Mutex::new(pressure::Level::None);

/// The memory pressure, from 0 to 3.
pub fn level() -> u64 {
    *LEVEL.lock() as u64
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
    fn a_lowered_limit_stays_just_below_the_data_and_does_not_rise_with_it() {
        assert_eq!([3_200, 2_900, 100].map(|data| step_down(3_200, 2_850, data)), [3_100, 2_850, 2_850]);
        assert_eq!([step_down(3_100, 2_850, 3_290), step_down(0, 2_850, 3_200)], [3_100, 3_100]);
        assert_eq!(step_down(2_850, 3_000, 2_850), 3_000);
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
