//! A member's traffic statistics: current request rates, and estimated hit ratios for other memory sizes.

use serde::{Deserialize, Serialize};

/// Rates per second, measured over about the last second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRates {
    pub requests: u64,
    /// Keys that commands read and found.
    pub hits: u64,
    pub misses: u64,
}

/// The lookups of about the last ten minutes, in one bucket or outside buckets.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HitCurve {
    pub lookups_per_second: f64,
    /// The measured share of hits, from 0 to 1.
    pub hit_ratio: f64,
    /// The estimated share with each of [`Self::MEMORY_FACTORS`]. `None` while there is too little traffic.
    pub estimates: Option<[f64; 3]>,
    /// A larger cache would not be full yet, so its final hit ratio may exceed the estimate.
    pub is_warming: bool,
}

/// Members that together have at most this share of the lookups do not affect `is_warming`. If they lack an estimate,
/// their measured hit ratio is used instead.
const MINOR_SHARE: f64 = 0.1;

impl HitCurve {
    /// The memory sizes for which there are estimates, as multiples of the current size.
    pub const MEMORY_FACTORS: [f64; 3] = [0.5, 2.0, 4.0];

    /// The curve of several members together. `None` if they had no lookups.
    #[must_use]
    pub fn combine(curves: &[Self]) -> Option<Self> {
        let total: f64 = curves.iter().map(|curve| curve.lookups_per_second).sum();
        let mean = |of: &dyn Fn(&Self) -> f64| {
            curves.iter().map(|curve| of(curve) * curve.lookups_per_second / total).sum::<f64>()
        };
        let estimate = |index: usize| {
            mean(&|curve| curve.estimates.and_then(|all| all.get(index).copied()).unwrap_or(curve.hit_ratio))
        };
        let is_common = |holds: fn(&Self) -> bool| mean(&|curve| f64::from(u8::from(holds(curve)))) > MINOR_SHARE;
        (total > 0.0).then(|| Self {
            lookups_per_second: total,
            hit_ratio: mean(&|curve| curve.hit_ratio),
            estimates: (!is_common(|curve| curve.estimates.is_none())).then(|| std::array::from_fn(estimate)),
            is_warming: is_common(|curve| curve.is_warming),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_count_by_their_lookups_and_a_busy_one_needs_an_estimate() {
        let known = HitCurve {
            lookups_per_second: 15.0,
            hit_ratio: 0.5,
            estimates: Some([0.25, 0.75, 1.0]),
            is_warming: false,
        };
        let unknown =
            |lookups_per_second| HitCurve { lookups_per_second, hit_ratio: 0.0, estimates: None, is_warming: true };
        let estimates = Some([0.25, 0.75, 1.0].map(|ratio| ratio * 15.0 / 16.0));
        let expected = HitCurve { lookups_per_second: 16.0, hit_ratio: 7.5 / 16.0, estimates, is_warming: false };
        assert_eq!(HitCurve::combine(&[known, unknown(1.0)]), Some(expected));
        assert_eq!(HitCurve::combine(&[known, unknown(5.0)]).map(|curve| curve.estimates), Some(None));
        assert_eq!(HitCurve::combine(&[]), None);
    }
}
