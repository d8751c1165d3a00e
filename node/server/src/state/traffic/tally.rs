//! One traffic sample's counts for a subset of the slots and clients (a stripe), in bounded memory.
//!
//! Slots and buckets are counted exactly. Keys use the Misra-Gries summary: a count is never too high, and is too low
//! by at most the stripe's operations divided by [`KEYS_MAX`].

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use ringmaster_engine::KeyLocation;
use ringmaster_ring::top::{Call, Load, ReportedKey, Sample, TopReport, Work};
use ringmaster_ring::{SLOT_COUNT, Slot};

pub(super) const STRIPES: usize = 16;
const KEYS_MAX: usize = 256;
const SAMPLE_CALLS: usize = 256;

pub(super) fn stripe_of(slot: Slot) -> usize {
    usize::from(slot.number()) % STRIPES
}

#[derive(Debug)]
pub(super) struct Tally {
    stripe: usize,
    slots: Vec<Load>,
    buckets: BTreeMap<u8, Load>,
    keys: HashMap<KeyLocation, Candidate>,
    /// With their time in seconds, which is also their weight.
    calls: Sample<(Call, f64)>,
}

#[derive(Debug)]
struct Candidate {
    /// Set at the key's second operation, so that a stream of distinct keys allocates nothing.
    name: Option<ReportedKey>,
    load: Load,
    /// The key leaves the summary when this reaches zero.
    credit: u64,
}

impl Tally {
    pub(super) fn new(stripe: usize) -> Self {
        let slots = vec![Load::default(); usize::from(SLOT_COUNT) / STRIPES];
        Self { stripe, slots, buckets: BTreeMap::new(), keys: HashMap::new(), calls: Sample::new(SAMPLE_CALLS) }
    }

    pub(super) fn add_call(&mut self, took: Duration, call: impl FnOnce() -> Call) {
        let seconds = took.as_secs_f64();
        self.calls.offer(seconds, || (call(), seconds));
    }

    pub(super) fn add(&mut self, key: KeyLocation, name: &[u8], load: Load) {
        if let Some(slot) = self.slots.get_mut(usize::from(key.slot().number()) / STRIPES) {
            *slot += load;
        }
        if let Some(bucket) = key.db().bucket() {
            *self.buckets.entry(bucket).or_default() += load;
        }
        if let Some(candidate) = self.keys.get_mut(&key) {
            candidate.name.get_or_insert_with(|| ReportedKey::new(key.db(), key.slot(), name));
            candidate.load += load;
            candidate.credit += 1;
        } else if self.keys.len() < KEYS_MAX {
            self.keys.insert(key, Candidate { name: None, load, credit: 1 });
        } else {
            self.keys.retain(|_, candidate| {
                candidate.credit -= 1;
                candidate.credit > 0
            });
        }
    }

    /// Adds the counts to a report, as rates.
    pub(super) fn report(mut self, elapsed: Duration, report: &mut TopReport) {
        let seconds = elapsed.as_secs_f64();
        let rate = |Load { operations, writes, traffic_bytes }| Load {
            operations: operations / seconds,
            writes: writes / seconds,
            traffic_bytes: traffic_bytes / seconds,
        };
        let slots = Slot::all().skip(self.stripe).step_by(STRIPES).zip(self.slots);
        for (slot, load) in slots.filter(|(_, load)| load.operations > 0.0) {
            report.load += rate(load);
            report.hot_slots.push((slot, rate(load)));
        }
        for (bucket, load) in self.buckets {
            *report.bucket_loads.entry(bucket).or_default() += rate(load);
        }
        for ((call, took), count) in self.calls.drain() {
            report.calls.push((call, Work { requests: count / seconds, seconds: took * count / seconds }));
        }
        report.hot_keys.extend(self.keys.into_values().filter_map(|key| Some((key.name?, rate(key.load)))));
    }
}
