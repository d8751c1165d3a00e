//! Sums up the traffic that members report: the request rate, and the estimated hit ratio with other amounts of memory.

use std::collections::BTreeMap;
use std::fmt;

use ringmaster_ring::{HitCurve, MemberId, MemberStatus, RequestRates};
use serde::Serialize;

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Traffic {
    /// `None` if no member reports rates.
    rates: Option<RequestRates>,
    /// Keyed by bucket name. The empty name is for the keys outside buckets.
    curves: BTreeMap<String, HitCurve>,
}

impl Traffic {
    pub(crate) fn of(statuses: &BTreeMap<MemberId, MemberStatus>) -> Self {
        let rates = statuses.values().filter_map(|status| status.rates).reduce(|sum, member| RequestRates {
            requests: sum.requests.saturating_add(member.requests),
            hits: sum.hits.saturating_add(member.hits),
            misses: sum.misses.saturating_add(member.misses),
        });
        let mut by_name = BTreeMap::<&String, Vec<HitCurve>>::new();
        for (name, curve) in statuses.values().flat_map(|status| &status.hit_curves) {
            by_name.entry(name).or_default().push(*curve);
        }
        let curves = by_name.into_iter().filter_map(|(name, all)| Some((name.clone(), HitCurve::combine(&all)?)));
        Self { rates, curves: curves.collect() }
    }
}

/// A table that ends with an empty line, or nothing if no member reports its traffic.
impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rates.is_none() {
            return Ok(());
        }
        if self.curves.is_empty() {
            return writeln!(f, "Hit ratio: no recent lookups.\n");
        }
        let row = |f: &mut fmt::Formatter<'_>, [keys, lookups, now, estimates]: [&str; 4]| {
            writeln!(f, "{keys:<24} {lookups:<10} {now:<10} {estimates}")
        };
        let columns = |[half, double, fourfold]: [String; 3]| format!("{half:<12} {double:<10} {fourfold}");
        let percent = |ratio: f64| format!("{:.1}%", ratio * 100.0);
        let heads = columns(HitCurve::MEMORY_FACTORS.map(|factor| format!("{factor}x MEMORY")));
        row(f, ["LAST 10 MINUTES", "LOOKUPS/S", "HIT RATIO", &heads])?;
        for (name, curve) in &self.curves {
            let keys = if name.is_empty() { "cluster".to_owned() } else { format!("bucket {name}") };
            let note = if curve.is_warming { "  (still warming up)" } else { "" };
            let estimates = curve.estimates.map(|all| columns(all.map(percent)) + note);
            let estimates = estimates.as_deref().unwrap_or("too little traffic for an estimate");
            row(f, [&keys, &format!("{:.0}", curve.lookups_per_second), &percent(curve.hit_ratio), estimates])?;
        }
        writeln!(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_estimates_or_says_why_not() {
        let curve = |estimates| HitCurve { lookups_per_second: 1_200.4, hit_ratio: 0.8, estimates, is_warming: true };
        let curves = [(String::new(), curve(Some([0.7, 0.875, 0.9]))), ("shop".to_owned(), curve(None))].into();
        let traffic = Traffic { rates: Some(RequestRates::default()), curves };
        let expected = "\
LAST 10 MINUTES          LOOKUPS/S  HIT RATIO  0.5x MEMORY  2x MEMORY  4x MEMORY
cluster                  1200       80.0%      70.0%        87.5%      90.0%  (still warming up)
bucket shop              1200       80.0%      too little traffic for an estimate

";
        assert_eq!(traffic.to_string(), expected);
        assert_eq!(Traffic { curves: BTreeMap::new(), ..traffic }.to_string(), "Hit ratio: no recent lookups.\n\n");
        assert_eq!(Traffic::default().to_string(), "", "no right to ask the members");
    }
}
