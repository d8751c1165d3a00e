//! Decides how a member reacts as its container's memory fills up. Pure logic without side effects.
//!
//! **Free** memory is the container's limit, minus its current usage and the memory that clients may still allocate. It
//! is measured in **margins**, each a 64th of the limit:
//!
//! | free | what happens |
//! |---|---|
//! | under 4 | defragmentation works harder |
//! | under 2 | writers are slowed. Once defragmentation can free no more, the data limit is lowered until 3 are free |
//!
//! A lower limit makes the primary evict or answer `OOM`, depending on its eviction policy. If eviction frees no
//! memory, the limit is not lowered further.
//!
//! Writes that need memory are refused under every eviction policy if less than one margin would be free even after
//! halving the memory that is reserved for clients.

use serde::{Deserialize, Serialize};

const MARGIN_DIVISOR: u64 = 64;
const MARGIN_BYTES_MIN: u64 = 8 << 20;
/// At most 1/`CLIENTS_DIVISOR` of the container's limit is reserved for clients.
const CLIENTS_DIVISOR: u64 = 8;
/// Writers are never paused completely, so that deletions get through.
const WAIT_PERCENT_MAX: u64 = 95;
/// At most 1/`TRIAL_DIVISOR` of the data is evicted unless the container's memory usage falls as a result. Twice as
/// much is allowed while writes are refused.
const TRIAL_DIVISOR: u64 = 8;
/// Eviction is assumed to have reached the lowered limit once the data has not shrunk for this long.
const SHRINK_TIMEOUT_MS: u64 = 1_000;

/// The restrictions that a copy asks its primary to apply, so that the copy stays within its container. Replicas send
/// it, so its fields are part of the members' protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    pub data_bytes_max: Option<u64>,
    /// The percentage of time for which writers are paused.
    pub writers_wait_percent: u8,
    pub refuses_writes: bool,
}

impl Demand {
    /// Combines two demands into one that satisfies both.
    pub fn and(self, other: Self) -> Self {
        Self {
            data_bytes_max: self.data_bytes_max.into_iter().chain(other.data_bytes_max).min(),
            writers_wait_percent: self.writers_wait_percent.max(other.writers_wait_percent),
            refuses_writes: self.refuses_writes || other.refuses_writes,
        }
    }

    /// The engine's limit, given the configured one. In both, 0 is no limit.
    pub fn bound(self, configured: u64) -> u64 {
        self.data_bytes_max.map_or(configured, |most| if configured == 0 { most } else { most.min(configured) }.max(1))
    }
}

/// The metric `ringmaster_memory_pressure`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    #[default]
    None = 0,
    Compacting = 1,
    Slowed = 2,
    Limited = 3,
}

/// One measurement.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub now_ms: u64,
    pub limit_bytes: u64,
    pub held_bytes: u64,
    pub client_bytes_left: u64,
    pub data_bytes: u64,
    /// The policy may evict any key, so a lower limit will be reached.
    pub evicts: bool,
    /// Defragmentation has found nothing more to free, in rounds that began after [`Decision::awaits_defrag`] was first
    /// set.
    pub is_compact: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub level: Level,
    pub demand: Demand,
    /// Whether the data limit is lowered next depends on whether defragmentation can free more memory.
    pub awaits_defrag: bool,
    /// The container is about to be OOM-killed: a replica must not accept more data.
    pub is_exhausted: bool,
}

impl Decision {
    pub fn nearly_stops_writers(self) -> bool {
        u64::from(self.demand.writers_wait_percent) >= WAIT_PERCENT_MAX
    }
}

#[derive(Debug, Default)]
pub struct Pressure {
    /// The data limit that memory pressure has imposed. Once set, it follows the container's capacity and is never
    /// cleared. So a replica that discards its data for a full sync still reports the limit to its primary.
    data_bytes_max: Option<u64>,
    /// The data size and the occupied memory when the limit was first lowered. Cleared once enough is free again.
    before: Option<(u64, u64)>,
    /// When the data last shrank towards a lowered limit, and to what size.
    last_shrink: (u64, u64),
}

pub fn margin_of(limit_bytes: u64) -> u64 {
    (limit_bytes / MARGIN_DIVISOR).max(MARGIN_BYTES_MIN)
}

/// A [`Reading`] as the limit, the occupied memory and the size of one margin (a 64th of the limit).
#[derive(Clone, Copy)]
struct Headroom {
    limit: u64,
    /// Includes `for_clients`.
    occupied: u64,
    for_clients: u64,
    margin: u64,
}

impl Headroom {
    fn of(reading: &Reading) -> Self {
        let limit = reading.limit_bytes;
        let margin = margin_of(reading.limit_bytes);
        let for_clients = reading.client_bytes_left.min(limit / CLIENTS_DIVISOR);
        Self { limit, occupied: reading.held_bytes.saturating_add(for_clients), for_clients, margin }
    }

    /// How many more bytes would have to be freed to have `margins` margins free.
    fn shortfall(self, margins: u64) -> u64 {
        self.occupied.saturating_add(margins * self.margin).saturating_sub(self.limit)
    }

    fn refuses_writes(self) -> bool {
        self.shortfall(1) > self.for_clients / 2
    }
}

impl Pressure {
    pub fn decide(&mut self, reading: &Reading) -> Decision {
        let room = Headroom::of(reading);
        if room.shortfall(3) <= room.margin / 2 {
            self.before = None;
        }
        let spare = room.limit.saturating_sub(room.occupied.saturating_add(3 * room.margin));
        if spare > 0 {
            self.data_bytes_max = self.data_bytes_max.map(|most| most.max(reading.data_bytes + spare));
        }
        let (awaits_defrag, slows) = if room.shortfall(2) > 0 { self.make_room(reading, room) } else { (false, false) };
        let wait_percent =
            if slows { (room.shortfall(2) * 100).div_ceil(room.margin).min(WAIT_PERCENT_MAX) } else { 0 };
        let is_limited = self.data_bytes_max.is_some_and(|most| reading.data_bytes >= most - most / 16);
        let level = match wait_percent {
            _ if is_limited && room.shortfall(4) > 0 || room.refuses_writes() => Level::Limited,
            1.. => Level::Slowed,
            0 if room.shortfall(4) > 0 => Level::Compacting,
            0 => Level::None,
        };
        let demand = Demand {
            data_bytes_max: self.data_bytes_max,
            writers_wait_percent: wait_percent as u8,
            refuses_writes: room.refuses_writes(),
        };
        let is_exhausted = reading.held_bytes.saturating_add(room.margin) > room.limit;
        Decision { level, demand, awaits_defrag, is_exhausted }
    }

    /// Lowers the data limit if necessary. Returns two flags: whether defragmentation must finish first, and whether to
    /// slow writers down. Slowing them helps only while memory is about to be freed.
    fn make_room(&mut self, reading: &Reading, room: Headroom) -> (bool, bool) {
        let Reading { now_ms, data_bytes, evicts, is_compact, .. } = *reading;
        let noticeable = room.margin / 8;
        let retained = self.data_bytes_max.map_or(data_bytes, |most| most.min(data_bytes));
        if data_bytes > retained + noticeable {
            if data_bytes + noticeable < self.last_shrink.1 {
                self.last_shrink = (now_ms, data_bytes);
            }
            // A replica's data may take more memory than its primary's, and then stays above a limit that the primary
            // has reached.
            if !evicts || now_ms < self.last_shrink.0 + SHRINK_TIMEOUT_MS {
                return (false, evicts);
            }
        }
        let (data_before, occupied_before) = self.before.unwrap_or((retained, room.occupied));
        let trial = data_before / TRIAL_DIVISOR * if room.refuses_writes() { 2 } else { 1 };
        let allowed = trial + 2 * occupied_before.saturating_sub(room.occupied);
        let evictable = allowed.saturating_sub(data_before.saturating_sub(retained));
        if self.before.is_some() && evictable <= noticeable {
            return (false, false);
        }
        if is_compact {
            (self.before, self.last_shrink) = (Some((data_before, occupied_before)), (now_ms, data_bytes));
            self.data_bytes_max = Some(retained.saturating_sub(room.shortfall(3).min(evictable)).max(room.margin));
        }
        (!is_compact, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The default container: margins of 25 MiB, and 128 MiB for clients.
    fn reading(held_mib: u64, data_mib: u64) -> Reading {
        let held_bytes = held_mib * MIB;
        let data_bytes = data_mib * MIB;
        let limit_bytes = 1_600 * MIB;
        let client_bytes_left = 128 * MIB;
        Reading { now_ms: 0, limit_bytes, held_bytes, client_bytes_left, data_bytes, evicts: true, is_compact: true }
    }

    /// Evicts as demanded until nothing changes. `held` maps the data size to the container's usage. Returns the data
    /// size in MiB.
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
        assert!(!fragmented(1_510).demand.refuses_writes);
        let full = fragmented(1_520);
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
            let relieved = pressure.decide(&reading(data_mib + 100, data_mib));
            assert_eq!((relieved.level, relieved.demand.bound(1_024 * MIB)), (Level::None, 1_024 * MIB));
        }
    }

    #[test]
    fn eviction_that_frees_nothing_stops_at_an_eighth_or_at_a_quarter_if_writes_are_refused() {
        let (data_mib, decision) = settle(&mut Pressure::default(), 1_024, |_| 1_440);
        assert_eq!((data_mib, decision.demand.writers_wait_percent, decision.demand.refuses_writes), (896, 0, false));
        let (data_mib, decision) = settle(&mut Pressure::default(), 1_024, |_| 1_590);
        assert_eq!((data_mib, decision.demand.refuses_writes), (768, true));
    }

    #[test]
    fn memory_that_wavers_at_the_threshold_does_not_renew_the_trial() {
        let mut pressure = Pressure::default();
        let mut data_mib = 1_024;
        for held_mib in [1_425, 1_420].repeat(50) {
            data_mib = settle(&mut pressure, data_mib, |_| held_mib).0;
        }
        assert!(data_mib >= 896, "{data_mib}");
    }

    #[test]
    fn a_replica_that_uses_more_memory_than_its_primary_lowers_the_limit_further_and_keeps_it_when_empty() {
        let mut pressure = Pressure::default();
        let mut primary_mib = 1_000;
        let mut decision = Decision::default();
        for now_ms in (0..10_000).step_by(100) {
            decision = pressure.decide(&Reading { now_ms, ..reading(primary_mib + 460, primary_mib + 60) });
            primary_mib = primary_mib.min(decision.demand.bound(0) / MIB);
        }
        assert!((900..=962).contains(&primary_mib) && decision.demand.writers_wait_percent == 0, "{primary_mib}");
        assert_eq!(pressure.decide(&reading(400, 0)).demand.data_bytes_max, Some(997 * MIB));
    }

    #[test]
    fn without_eviction_the_limit_is_lowered_once_and_writers_get_their_answer_without_delay() {
        let mut pressure = Pressure::default();
        let full = Reading { evicts: false, ..reading(1_440, 1_000) };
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
