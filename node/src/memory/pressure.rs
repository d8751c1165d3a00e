//! What a member does as its container fills up. It decides, and touches nothing.
//!
//! **Free** memory is the container's limit, less what the container holds and what clients may still take. It is measured in **margins**, each a
//! 64th of the limit:
//!
//! | free | what happens |
//! |---|---|
//! | under 4 | defragmentation works harder |
//! | under 2 | writers are slowed. Once defragmentation can free no more, the limit for data is lowered until 3 are free |
//! | under 1/2 | writes that need memory are refused, whatever the policy |
//!
//! A lower limit makes the primary evict or answer `OOM`, as its policy says. If eviction frees no memory, the limit is not lowered further.

use serde::{Deserialize, Serialize};

const MARGIN_DIVISOR: u64 = 64;
const MARGIN_BYTES_MIN: u64 = 8 << 20;
/// No more than this part of the limit is kept free for clients.
const CLIENTS_DIVISOR: u64 = 8;
/// Writers keep a little time, so that deletions get through.
const WAIT_PERCENT_MAX: u64 = 95;
/// This part of the data is evicted at most before eviction has to show that it frees memory. When writes are refused, it is twice as much.
const TRIAL_DIVISOR: u64 = 8;

/// What a copy needs of its primary to stay within its container. Replicas send it, so its fields are part of the members' protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Demand {
    pub(crate) data_bytes_max: Option<u64>,
    /// For how much of the time writers wait.
    pub(crate) writers_wait_percent: u8,
    pub(crate) refuses_writes: bool,
}

impl Demand {
    /// What satisfies both.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            data_bytes_max: self.data_bytes_max.into_iter().chain(other.data_bytes_max).min(),
            writers_wait_percent: self.writers_wait_percent.max(other.writers_wait_percent),
            refuses_writes: self.refuses_writes || other.refuses_writes,
        }
    }

    /// The engine's limit, given the configured one. In both, 0 is no limit.
    pub(crate) fn bound(self, configured: u64) -> u64 {
        self.data_bytes_max.map_or(configured, |most| if configured == 0 { most } else { most.min(configured) }.max(1))
    }
}

/// The metric `ringmaster_memory_pressure`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    #[default]
    None = 0,
    Compacting = 1,
    Slowed = 2,
    Limited = 3,
}

/// One measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) limit_bytes: u64,
    pub(super) held_bytes: u64,
    pub(super) client_bytes_left: u64,
    pub(super) data_bytes: u64,
    /// The policy may evict any key, so a lower limit will be reached.
    pub(super) evicts: bool,
    /// Defragmentation has found nothing more to free, by counts that began after [`Decision::awaits_defrag`] was first set.
    pub(super) is_compact: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) level: Level,
    pub(super) demand: Demand,
    /// The next step depends on whether defragmentation can free more.
    pub(super) awaits_defrag: bool,
    /// The container is about to be killed: a replica must not take more data.
    pub(super) is_exhausted: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pressure {
    data_bytes_max: Option<u64>,
    /// The data and the occupied memory when the limit was first lowered, until enough is free again.
    before: Option<(u64, u64)>,
}

pub(super) fn margin_of(limit_bytes: u64) -> u64 {
    (limit_bytes / MARGIN_DIVISOR).max(MARGIN_BYTES_MIN)
}

impl Pressure {
    pub(super) fn decide(&mut self, reading: &Reading) -> Decision {
        let Reading { limit_bytes, held_bytes, client_bytes_left, data_bytes, evicts, is_compact } = *reading;
        let margin = margin_of(limit_bytes);
        let occupied = held_bytes.saturating_add(client_bytes_left.min(limit_bytes / CLIENTS_DIVISOR));
        // By how much the container misses so many free margins.
        let lacks = |margins: u64| occupied.saturating_add(margins * margin).saturating_sub(limit_bytes);
        let refuses_writes = lacks(1) > margin / 2;
        let (mut awaits_defrag, mut wait_percent) = (false, 0);
        if lacks(2) == 0 {
            self.before = None;
            let spare = limit_bytes.saturating_sub(occupied + 3 * margin);
            let raised = |most: u64| if spare > 0 { most.max(data_bytes + spare) } else { most };
            self.data_bytes_max = self.data_bytes_max.filter(|_| lacks(4) > 0).map(raised);
        } else {
            let is_over = self.data_bytes_max.is_some_and(|most| data_bytes > most + margin / 8);
            let (data_before, occupied_before) = self.before.unwrap_or((data_bytes, occupied));
            let trial = data_before / TRIAL_DIVISOR * if refuses_writes { 2 } else { 1 };
            let allowed = trial + 2 * occupied_before.saturating_sub(occupied);
            let may_go = allowed.saturating_sub(data_before.saturating_sub(data_bytes));
            let is_futile = self.before.is_some() && may_go <= margin / 8;
            awaits_defrag = !is_over && !is_futile;
            if awaits_defrag && is_compact {
                self.before = Some((data_before, occupied_before));
                self.data_bytes_max = Some(data_bytes.saturating_sub(lacks(3).min(may_go)));
                awaits_defrag = false;
            }
            // Slowing writers helps only while memory is about to become free.
            if !is_futile && (evicts || !is_over) {
                wait_percent = (lacks(2) * 100).div_ceil(margin).min(WAIT_PERCENT_MAX) as u8;
            }
        }
        let is_limited = self.data_bytes_max.is_some_and(|most| data_bytes >= most - most / 16);
        let level = match wait_percent {
            _ if is_limited || refuses_writes => Level::Limited,
            1.. => Level::Slowed,
            0 if lacks(4) > 0 => Level::Compacting,
            0 => Level::None,
        };
        Decision {
            level,
            demand: Demand { data_bytes_max: self.data_bytes_max, writers_wait_percent: wait_percent, refuses_writes },
            awaits_defrag,
            is_exhausted: held_bytes.saturating_add(margin / 4) > limit_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The default container: margins of 25 MiB, and 128 MiB for clients.
    fn reading(held_mib: u64, data_mib: u64) -> Reading {
        let (held_bytes, data_bytes) = (held_mib * MIB, data_mib * MIB);
        let (limit_bytes, client_bytes_left) = (1_600 * MIB, 128 * MIB);
        Reading { limit_bytes, held_bytes, client_bytes_left, data_bytes, evicts: true, is_compact: true }
    }

    /// Evicts as asked until nothing changes. `held` says how much the container holds with so much data. Returns the data in MiB.
    fn settle(pressure: &mut Pressure, mut data_mib: u64, held: impl Fn(u64) -> u64) -> (u64, Decision) {
        let mut decision = Decision::default();
        for _ in 0..100 {
            decision = pressure.decide(&reading(held(data_mib), data_mib));
            data_mib = data_mib.min(decision.demand.bound(1_024 * MIB) / MIB);
        }
        (data_mib, decision)
    }

    #[test]
    fn it_compacts_then_slows_writers_and_evicts_only_when_nothing_is_left_to_compact() {
        let mut pressure = Pressure::default();
        let mut fragmented = |held| pressure.decide(&Reading { is_compact: false, ..reading(held, 1_024) });
        assert_eq!(fragmented(1_370), Decision::default());
        assert_eq!(fragmented(1_400), Decision { level: Level::Compacting, ..Decision::default() });
        let [some, most] = [1_432, 1_450].map(&mut fragmented);
        assert_eq!((some.level, some.awaits_defrag), (Level::Slowed, true));
        assert_eq!([some, most].map(|decision| decision.demand.writers_wait_percent), [40, 95]);
        assert_eq!((most.demand.data_bytes_max, most.demand.refuses_writes), (None, false));
        let full = fragmented(1_470);
        assert!(full.demand.refuses_writes && !full.is_exhausted && fragmented(1_595).is_exhausted);
        assert_eq!(pressure.decide(&reading(1_432, 1_024)).demand.data_bytes_max, Some(989 * MIB));
    }

    #[test]
    fn clients_that_use_their_memory_cause_no_eviction() {
        let busy = Reading { client_bytes_left: 0, ..reading(1_370 + 128, 1_024) };
        assert_eq!(Pressure::default().decide(&busy), Decision::default());
    }

    #[test]
    fn data_shrinks_to_what_fits_however_much_that_is_and_may_grow_again() {
        for other_mib in [410, 500, 900, 1_300] {
            let mut pressure = Pressure::default();
            let (data_mib, decision) = settle(&mut pressure, 1_024, |data| data + other_mib);
            assert!((1_397..=1_422).contains(&(data_mib + other_mib)), "{data_mib} beside {other_mib}");
            let Demand { writers_wait_percent, refuses_writes, .. } = decision.demand;
            assert_eq!((decision.level, writers_wait_percent, refuses_writes), (Level::Limited, 0, false));
            assert_eq!(pressure.decide(&reading(data_mib + 100, data_mib)), Decision::default());
        }
    }

    #[test]
    fn eviction_that_frees_nothing_takes_an_eighth_and_a_quarter_at_the_very_limit() {
        let (data_mib, decision) = settle(&mut Pressure::default(), 1_024, |_| 1_440);
        assert_eq!((data_mib, decision.demand.writers_wait_percent, decision.demand.refuses_writes), (896, 0, false));
        let (data_mib, decision) = settle(&mut Pressure::default(), 1_024, |_| 1_590);
        assert_eq!((data_mib, decision.demand.refuses_writes), (768, true));
    }

    #[test]
    fn without_eviction_the_limit_is_lowered_once_and_writers_get_their_answer_without_delay() {
        let (mut pressure, full) = (Pressure::default(), Reading { evicts: false, ..reading(1_440, 1_000) });
        let last = (0..10).map(|_| pressure.decide(&full)).last().unwrap();
        assert_eq!(last.demand, Demand { data_bytes_max: Some(957 * MIB), ..Demand::default() });
    }

    #[test]
    fn a_primary_satisfies_the_neediest_copy() {
        let lower = Demand { data_bytes_max: Some(50), ..Demand::default() };
        let slower = Demand { data_bytes_max: Some(70), writers_wait_percent: 9, refuses_writes: true };
        assert_eq!(Demand::default().and(lower).and(slower), Demand { data_bytes_max: Some(50), ..slower });
        assert_eq!([0, 40, 60].map(|configured| lower.bound(configured)), [50, 40, 50]);
        assert_eq!(Demand { data_bytes_max: Some(0), ..lower }.bound(60), 1);
    }
}
