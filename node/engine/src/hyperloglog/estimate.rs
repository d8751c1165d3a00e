//! Estimates the number of distinct elements from a histogram of ranks, and caches recent estimates.
//!
//! A read must not store its estimate in the value, because all copies of a shard must keep the same bytes. Each thread
//! therefore keeps a few values that it has counted. An estimate is reused only for the same bytes, so no write needs
//! to invalidate it.

use std::cell::RefCell;

use super::{Corrupt, HEADER_BYTES, RANK_BITS, REGISTERS, Registers, STALE_BIT, View};

/// With dense values, a thread's cache takes 384 KiB.
const CACHE_SLOTS: usize = 32;

/// The number of registers of each rank.
pub(super) type Histogram = [u32; RANK_BITS + 2];

struct Counted {
    bytes: Box<[u8]>,
    estimate: u64,
}

thread_local! {
    static CACHE: RefCell<[Option<Counted>; CACHE_SLOTS]> = const { RefCell::new([const { None }; CACHE_SLOTS]) };
}

impl View<'_> {
    /// Estimates the number of distinct elements. `key_hash` only chooses the value's slot in the cache.
    pub(crate) fn estimate(self, key_hash: u64) -> Result<u64, Corrupt> {
        if let Some(estimate) = self.header_estimate() {
            return Ok(estimate);
        }
        CACHE.with_borrow_mut(|cache| {
            let slot = cache.get_mut(key_hash as usize % CACHE_SLOTS);
            if let Some(Some(counted)) = &slot
                && *counted.bytes == *self.bytes
            {
                return Ok(counted.estimate);
            }
            let estimate = from_histogram(&self.histogram()?);
            if let Some(slot) = slot {
                *slot = Some(Counted { bytes: self.bytes.into(), estimate });
            }
            Ok(estimate)
        })
    }

    /// The estimate that Redis or Valkey cached in the header, unless it is out of date.
    fn header_estimate(self) -> Option<u64> {
        let bytes @ [.., top] = *self.bytes.get(..HEADER_BYTES)?.last_chunk::<8>()?;
        (top & STALE_BIT == 0).then_some(u64::from_le_bytes(bytes))
    }

    fn histogram(self) -> Result<Histogram, Corrupt> {
        if self.is_dense() {
            let mut registers = Registers::default();
            registers.merge(self)?;
            return Ok(registers.histogram());
        }
        let mut histogram = [0; _];
        self.visit_runs(|_, run| {
            if let Some(count) = histogram.get_mut(usize::from(run.rank)) {
                *count += run.count as u32;
            }
        })?;
        Ok(histogram)
    }
}

pub(super) fn from_histogram(histogram: &Histogram) -> u64 {
    const ALPHA: f64 = 0.721_347_520_444_481_7;
    let m = REGISTERS as f64;
    let [zeros, middle @ .., full] = histogram.map(f64::from);
    let mut z = m * tau((m - full) / m);
    for count in middle.iter().rev() {
        z = (z + count) * 0.5;
    }
    z += m * sigma(zeros / m);
    (ALPHA * m * m / z).round() as u64
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut y = 1.0;
    let mut z = 1.0 - x;
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x).powi(2) * y;
        if z == before {
            return z / 3.0;
        }
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut y = 1.0;
    let mut z = x;
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if z == before {
            return z;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::value_of;
    use super::*;

    #[test]
    fn values_that_share_a_slot_keep_their_own_estimates() {
        let values = [0, 1, 500, 501, 9000, 9100].map(|count| value_of(0..count));
        for value in values.iter().chain(values.iter().rev()) {
            let mut registers = Registers::default();
            registers.merge(value.view()).unwrap();
            assert_eq!(value.view().estimate(7), Ok(registers.estimate()));
        }
    }

    #[test]
    fn an_estimate_is_reused_until_any_byte_changes() {
        let value = value_of(0..9000);
        let falsify = || {
            value.view().estimate(0).unwrap();
            CACHE.with_borrow_mut(|cache| cache[0].as_mut().unwrap().estimate = 1);
        };
        falsify();
        assert_eq!(value.clone().view().estimate(0), Ok(1));
        for at in [HEADER_BYTES, 5000, value.bytes.len() - 1] {
            falsify();
            let mut changed = value.clone();
            changed.bytes[at] ^= 1;
            assert!(changed.view().estimate(0).unwrap() > 8000);
        }
    }
}
