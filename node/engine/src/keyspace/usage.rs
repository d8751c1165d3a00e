//! When and how often a key was used: 32 bits in each entry, whose layout depends on the eviction policy.

use super::Eviction;
use crate::time::UnixMs;

/// A time in the high bits, and a count in the low bits. [`UsageKind`] gives their widths and meanings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage(u32);

/// The usage data that an eviction policy tracks. Log records store these discriminants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UsageKind {
    /// The time of the last use.
    Recency = 0,
    /// The second of the last use, and Redis's logarithmic LFU counter.
    Frequency = 1,
    /// When the key entered its S3-FIFO queue, whether that is the [main queue](MAIN_QUEUE), and its uses since.
    Queue = 2,
    /// The time of the last use, and the number of `TICK_MS` intervals in which the key was used.
    Density = 3,
}

/// A key's usage in a form that depends neither on the reader's clock nor on its policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UsageHint {
    pub(crate) kind: UsageKind,
    pub(crate) count: u8,
    pub(crate) idle_ticks: u64,
}

const TICK_MS: u64 = 50;
/// A timestamp up to a sixteenth of the clock's range ahead counts as the future rather than as very old, because
/// threads read the time at different moments.
const FUTURE_DIVISOR: u32 = 16;

/// A new key's LFU counter is above zero, so that the key is not the next victim.
const FREQUENCY_INITIAL: u8 = 5;
/// With this factor, the LFU counter is full after about a million uses.
const FREQUENCY_LOG_FACTOR: u64 = 10;

const MAIN_QUEUE: u8 = 4;
const QUEUE_USES_MAX: u8 = 3;

const DENSITY_USES_MAX: u8 = 15;
/// Larger values rank as if they had this size. They are costly to rebuild, and must stay while they are in use.
const DENSITY_BYTES_MAX: usize = 128 << 10;

impl Eviction {
    pub(crate) fn usage_kind(self) -> UsageKind {
        match self {
            Self::AllKeysLfu | Self::VolatileLfu => UsageKind::Frequency,
            Self::AllKeysS3Fifo => UsageKind::Queue,
            Self::AllKeysDensity => UsageKind::Density,
            _ => UsageKind::Recency,
        }
    }
}

impl UsageKind {
    pub(crate) const ALL: [Self; 4] = [Self::Recency, Self::Frequency, Self::Queue, Self::Density];

    /// Whether the stored time is that of the last use, with a precision of `TICK_MS`.
    pub(crate) fn has_idle_time(self) -> bool {
        matches!(self, Self::Recency | Self::Density)
    }

    fn count_bits(self) -> u32 {
        match self {
            Self::Recency => 0,
            Self::Frequency => 8,
            Self::Queue => 3,
            Self::Density => 4,
        }
    }

    fn unit_ms(self) -> u64 {
        if self == Self::Frequency { 1_000 } else { TICK_MS }
    }

    /// The time in this kind's unit.
    fn clock(self, UnixMs(ms): UnixMs) -> u32 {
        // A division by a constant compiles to a multiplication.
        (if self == Self::Frequency { ms / 1_000 } else { ms / TICK_MS }) as u32
    }

    /// The longest idle time, in this kind's unit: at least 145 days. After that, a key looks recently used.
    fn idle_max(self) -> u32 {
        let range = u32::MAX >> self.count_bits();
        range - range / FUTURE_DIVISOR
    }

    /// About how many uses a count stands for, including the write that created the key.
    fn uses_of(self, count: u8) -> u8 {
        match self {
            Self::Recency => 1,
            Self::Frequency if count > FREQUENCY_INITIAL + 1 => DENSITY_USES_MAX,
            Self::Frequency => 1 + count.saturating_sub(FREQUENCY_INITIAL),
            Self::Queue => 1 + (count & QUEUE_USES_MAX) + u8::from(count & MAIN_QUEUE != 0),
            Self::Density => count.clamp(1, DENSITY_USES_MAX),
        }
    }

    /// The inverse of [`uses_of`](Self::uses_of).
    fn count_of(self, uses: u8) -> u8 {
        match self {
            Self::Recency => 0,
            Self::Frequency => FREQUENCY_INITIAL + u8::from(uses > 1) + u8::from(uses >= DENSITY_USES_MAX),
            Self::Queue if uses > 1 => MAIN_QUEUE | (uses - 1).min(QUEUE_USES_MAX),
            Self::Queue => 0,
            Self::Density => uses,
        }
    }
}

impl Usage {
    pub(super) fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    pub(super) fn bits(self) -> u32 {
        self.0
    }

    /// The usage of a key that is created now.
    pub(crate) fn first(kind: UsageKind, now: UnixMs) -> Self {
        Self::new(kind, now, kind.count_of(1))
    }

    /// The usage of a key that was used now, and has this count.
    pub(crate) fn new(kind: UsageKind, now: UnixMs, count: u8) -> Self {
        Self::idle_for(kind, now, 0, count)
    }

    pub(crate) fn idle_for(kind: UsageKind, now: UnixMs, idle_ms: u64, count: u8) -> Self {
        // The margin lets the key age for some weeks before its time wraps around.
        let longest = kind.idle_max() / 8 * 7;
        let idle = u32::try_from(idle_ms / kind.unit_ms()).unwrap_or(u32::MAX).min(longest);
        let bits = kind.count_bits();
        Self(kind.clock(now).wrapping_sub(idle) << bits | u32::from(count).min((1 << bits) - 1))
    }

    /// The usage after a read.
    #[inline]
    pub(crate) fn touched(self, kind: UsageKind, now: UnixMs, random: impl FnOnce() -> u64) -> Self {
        match kind {
            UsageKind::Recency => Self::first(kind, now),
            UsageKind::Frequency => {
                let counter = self.count(kind, now);
                // Redis's rule: the next step has the probability 1 / (steps above the initial value × factor + 1).
                let above = u64::from(counter.saturating_sub(FREQUENCY_INITIAL));
                let steps = random().is_multiple_of(above * FREQUENCY_LOG_FACTOR + 1);
                Self::new(kind, now, counter.saturating_add(steps.into()))
            }
            UsageKind::Queue => Self(self.0 + u32::from(self.queue_uses() < QUEUE_USES_MAX)),
            // A burst of reads counts as one use, since it predicts little about later reads.
            UsageKind::Density if self.idle_ms(kind, now) == 0 => self,
            UsageKind::Density => Self::new(kind, now, self.count(kind, now) + 1),
        }
    }

    /// The usage after a change. A command may read a key and then change many elements, which must count only once.
    #[inline]
    pub(crate) fn written(self, kind: UsageKind, now: UnixMs, random: impl FnOnce() -> u64) -> Self {
        let has_counted = self.idle_ms(kind, now) == 0 || kind == UsageKind::Queue && self.queue_uses() > 0;
        if has_counted { self } else { self.touched(kind, now, random) }
    }

    /// The time since the last use or, for [`UsageKind::Queue`], since the key entered its queue.
    #[inline]
    pub(crate) fn idle_ms(self, kind: UsageKind, now: UnixMs) -> u64 {
        let bits = kind.count_bits();
        let idle = kind.clock(now).wrapping_sub(self.0 >> bits) & u32::MAX >> bits;
        if idle > kind.idle_max() { 0 } else { u64::from(idle) * kind.unit_ms() }
    }

    #[inline]
    fn stored_count(self, kind: UsageKind) -> u8 {
        (self.0 & ((1 << kind.count_bits()) - 1)) as u8
    }

    /// The count. An LFU counter loses one for each minute without a use.
    #[inline]
    pub(crate) fn count(self, kind: UsageKind, now: UnixMs) -> u8 {
        let count = self.stored_count(kind);
        if kind != UsageKind::Frequency {
            return count;
        }
        let minutes = now.0 / 60_000 - now.0.saturating_sub(self.idle_ms(kind, now)) / 60_000;
        count.saturating_sub(u8::try_from(minutes).unwrap_or(u8::MAX))
    }

    /// Higher for keys that are better candidates for eviction. The result is below 2⁶².
    #[inline]
    pub(crate) fn coldness(self, kind: UsageKind, now: UnixMs, bytes: impl FnOnce() -> usize) -> u64 {
        const IDLE_BITS: u32 = 40;
        let idle_ms = self.idle_ms(kind, now);
        match kind {
            UsageKind::Recency => idle_ms,
            // Among keys with equal counters, prefer to keep only those used in this second. Ranking by age would give
            // no cache hits to a client that loops over more keys than fit in memory.
            UsageKind::Frequency => u64::from(u8::MAX - self.count(kind, now)) << 1 | u64::from(idle_ms > 0),
            UsageKind::Queue => u64::from(QUEUE_USES_MAX - self.queue_uses()) << IDLE_BITS | idle_ms,
            UsageKind::Density => {
                let bytes = bytes().min(DENSITY_BYTES_MAX) as u64;
                (idle_ms + TICK_MS) * bytes / u64::from(self.count(kind, now).max(1))
            }
        }
    }

    /// The usage of a key that enters one of S3-FIFO's queues now.
    pub(super) fn queued(now: UnixMs, is_main: bool, uses: u8) -> Self {
        Self::new(UsageKind::Queue, now, if is_main { MAIN_QUEUE | uses } else { uses })
    }

    pub(super) fn is_in_main_queue(self) -> bool {
        self.0 as u8 & MAIN_QUEUE != 0
    }

    pub(super) fn queue_uses(self) -> u8 {
        self.0 as u8 & QUEUE_USES_MAX
    }

    pub(crate) fn to_hint(self, kind: UsageKind, now: UnixMs) -> UsageHint {
        UsageHint { kind, count: self.stored_count(kind), idle_ticks: self.idle_ms(kind, now) / TICK_MS }
    }
}

impl UsageHint {
    /// Converts the hint to the local policy. Policies can differ during a rolling update that changes them, and when a
    /// member loads older files.
    pub(crate) fn to_usage(self, kind: UsageKind, now: UnixMs) -> Usage {
        let count = if self.kind == kind { self.count } else { kind.count_of(self.kind.uses_of(self.count)) };
        Usage::idle_for(kind, now, self.idle_ticks.saturating_mul(TICK_MS), count)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: UnixMs = UnixMs(1_800_000_000_000);
    const DAY_MS: u64 = 86_400_000;

    fn kind() -> impl Strategy<Value = UsageKind> {
        prop::sample::select(&UsageKind::ALL[..])
    }

    proptest! {
        #[test]
        fn a_hint_keeps_idle_time_and_count_whatever_the_clocks_show(
            kind in kind(), count in 0..8_u8, idle_s in 0..120 * DAY_MS / 1_000, other_s in 0..4_000_000_000_u64,
        ) {
            let usage = Usage::idle_for(kind, NOW, idle_s * 1_000, count);
            let other = UnixMs(other_s * 1_000);
            let copy = usage.to_hint(kind, NOW).to_usage(kind, other);
            prop_assert_eq!(copy.idle_ms(kind, other), idle_s * 1_000);
            prop_assert_eq!(copy.to_hint(kind, other), usage.to_hint(kind, NOW));
        }

        #[test]
        fn any_hint_gives_a_usage(from in kind(), to in kind(), count: u8, idle_ticks: u64) {
            let usage = UsageHint { kind: from, count, idle_ticks }.to_usage(to, NOW);
            prop_assert!(usage.touched(to, NOW, || 0).coldness(to, NOW, || usize::MAX) < 1 << 62);
        }
    }

    #[test]
    fn a_used_key_stays_hotter_than_an_unused_one_under_another_policy() {
        let later = UnixMs(NOW.0 + 5_000);
        for (from, to) in UsageKind::ALL.into_iter().flat_map(|from| UsageKind::ALL.map(|to| (from, to))) {
            let unused = Usage::first(from, NOW);
            let [unused, used] = [unused, unused.touched(from, later, || 0)]
                .map(|usage| usage.to_hint(from, later).to_usage(to, later).coldness(to, later, || 100));
            // S3-FIFO does not know when a key was used.
            let is_lost = (from, to) == (UsageKind::Queue, UsageKind::Recency);
            assert_eq!(used < unused, !is_lost, "{from:?} to {to:?}");
        }
    }

    #[test]
    fn an_idle_time_that_is_too_long_to_store_stays_long() {
        for kind in UsageKind::ALL {
            let idle_ms = Usage::idle_for(kind, NOW, u64::MAX, 1).idle_ms(kind, UnixMs(NOW.0 + 10 * DAY_MS));
            assert!(idle_ms > 130 * DAY_MS, "{kind:?}");
        }
    }

    #[test]
    fn a_use_that_another_thread_dated_later_is_not_idle() {
        for kind in UsageKind::ALL {
            assert_eq!(Usage::first(kind, UnixMs(NOW.0 + 2_000)).idle_ms(kind, NOW), 0, "{kind:?}");
        }
    }
}
