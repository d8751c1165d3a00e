//! What an entry notes of its uses, in 32 bits that the eviction policy in force gives their meaning.

use crate::engine::Eviction;
use crate::time::UnixMs;

/// How lately or how often an entry was used.
///
/// - By time: the second of the last use.
/// - By frequency: a logarithmic counter in the low byte, over the minute of its last decay, as Redis's LFU.
/// - By queue: the entry's [`QueueState`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage(u32);

/// Which of the meanings a policy asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Noted {
    Time,
    Frequency,
    Queue,
}

/// Where an entry stands in the two queues of S3-FIFO.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueState {
    pub(crate) is_main: bool,
    /// Uses since it entered the queue, as far as they count: up to [`USES_MAX`].
    pub(crate) uses: u8,
    /// How many entries its lane had taken in when it entered the queue, modulo 2^[`ENTERED_BITS`].
    pub(crate) entered: u32,
}

/// What a new entry's counter begins with, so that it is not the next to go.
const FREQUENCY_INITIAL: u8 = 5;
/// The larger, the more uses the counter tells apart: with 10 it is full after about a million.
const FREQUENCY_LOG_FACTOR: u64 = 10;

const USES_MAX: u8 = 3;
const ENTERED_BITS: u32 = 29;

impl Eviction {
    pub(crate) fn notes(self) -> Noted {
        match self {
            Self::AllKeysLfu | Self::VolatileLfu => Noted::Frequency,
            Self::AllKeysS3Fifo => Noted::Queue,
            _ => Noted::Time,
        }
    }
}

impl Usage {
    pub(crate) fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    pub(crate) fn bits(self) -> u32 {
        self.0
    }

    /// Notes a use.
    pub(crate) fn touch(&mut self, noted: Noted, now: UnixMs, random: impl FnOnce() -> u64) {
        *self = match noted {
            Noted::Time => Self::at(now),
            Noted::Frequency => {
                let mut counter = self.frequency(now);
                // Redis's rule: the next step comes with probability 1 / (steps above the initial value × factor + 1).
                let above = u64::from(counter.saturating_sub(FREQUENCY_INITIAL));
                if counter < u8::MAX && random().is_multiple_of(above * FREQUENCY_LOG_FACTOR + 1) {
                    counter += 1;
                }
                Self::with_frequency(now, counter)
            }
            Noted::Queue => {
                let place = self.place();
                Self::queued(QueueState { uses: (place.uses + 1).min(USES_MAX), ..place })
            }
        };
    }

    /// Used now.
    pub(crate) fn at(now: UnixMs) -> Self {
        Self((now.0 / 1000) as u32)
    }

    /// As a new entry's that is counted by frequency.
    pub(crate) fn first(now: UnixMs) -> Self {
        Self::with_frequency(now, FREQUENCY_INITIAL)
    }

    /// As if it had not been used for so long.
    pub(crate) fn idle_since(now: UnixMs, idle_s: u64) -> Self {
        Self((now.0 / 1000).saturating_sub(idle_s) as u32)
    }

    /// As if it had been used so often.
    pub(crate) fn with_frequency(now: UnixMs, frequency: u8) -> Self {
        Self(u32::from((now.0 / 60_000) as u16) << 16 | u32::from(frequency))
    }

    pub(crate) fn idle_s(self, now: UnixMs) -> u32 {
        ((now.0 / 1000) as u32).wrapping_sub(self.0)
    }

    /// The counter, less one for each minute without a use.
    pub(crate) fn frequency(self, now: UnixMs) -> u8 {
        let minutes = ((now.0 / 60_000) as u16).wrapping_sub((self.0 >> 16) as u16);
        (self.0 as u8).saturating_sub(u8::try_from(minutes).unwrap_or(u8::MAX))
    }

    pub(crate) fn queued(place: QueueState) -> Self {
        let QueueState { is_main, uses, entered } = place;
        let entered = entered % (1 << ENTERED_BITS);
        Self(u32::from(is_main) << 31 | u32::from(uses.min(USES_MAX)) << ENTERED_BITS | entered)
    }

    pub(crate) fn place(self) -> QueueState {
        QueueState {
            is_main: self.0 >> 31 != 0,
            uses: (self.0 >> ENTERED_BITS) as u8 & USES_MAX,
            entered: self.0 % (1 << ENTERED_BITS),
        }
    }
}

impl QueueState {
    /// How many entries came in since, given how many did in all.
    pub(crate) fn age(self, entered: u32) -> u32 {
        entered.wrapping_sub(self.entered) % (1 << ENTERED_BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_noted_whole_and_its_age_outlives_the_numbers_end() {
        let last = (1 << ENTERED_BITS) - 1;
        let place = QueueState { is_main: true, uses: USES_MAX, entered: last };
        assert_eq!(Usage::queued(place).place(), place);
        assert_eq!(place.age(last.wrapping_add(3)), 3);
        let mut usage = Usage::queued(QueueState { is_main: false, uses: 0, entered: 7 });
        for uses in [1, 2, 3, 3] {
            usage.touch(Noted::Queue, UnixMs(0), || 0);
            assert_eq!(usage.place(), QueueState { is_main: false, uses, entered: 7 });
        }
    }
}
