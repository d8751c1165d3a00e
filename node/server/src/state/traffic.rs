//! Traffic by slot, by key and by client, for `CLUSTER SLOT-STATS` and `ringmaster top`.
//!
//! Nothing is counted or allocated until the setting is enabled or a sample begins. Until then a command costs one
//! atomic load.

mod tally;

use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringmaster_engine::{CommandSpec, Engine, Flags, Group, SlotState, SlotStates};
use ringmaster_ring::top::{Call, Load, TopReport, printable};
use ringmaster_ring::{Database, Slot};
use tally::{STRIPES, Tally, stripe_of};

use super::Shared;
use super::acl::CommandId;
use super::registry::Client;
use super::sender::Sender;

/// How many traffic samples may run at once. Each slows commands, and takes about 1 MiB.
const SAMPLES_MAX: usize = 4;
const SLOT_STATS: u8 = 1 << SAMPLES_MAX;
/// Stands for reading a request and sending its reply, which is most of the cost of a cheap command.
const REQUEST_OVERHEAD: Duration = Duration::from_micros(2);

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// A bit for each running sample, and [`SLOT_STATS`].
    observers: AtomicU8,
    /// For each slot, the fields of [`SlotTraffic`]. Times are in nanoseconds.
    slots: OnceLock<Box<[[AtomicU64; 3]]>>,
    /// Striped by slot and by client, so that serving threads rarely share a lock.
    tallies: [Mutex<[Option<Tally>; SAMPLES_MAX]>; STRIPES],
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotTraffic {
    pub(crate) cpu_us: u64,
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
}

/// A command that this member has executed.
pub(crate) struct Execution<'a> {
    pub(crate) db: Database,
    pub(crate) spec: &'a CommandSpec,
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) reply_bytes: usize,
    pub(crate) took: Option<Duration>,
}

impl Traffic {
    #[inline]
    pub(crate) fn is_observed(&self) -> bool {
        self.observers.load(Relaxed) != 0
    }

    /// Whether `ringmaster top` is measuring.
    pub(crate) fn is_sampled(&self) -> bool {
        self.observers.load(Relaxed) & !SLOT_STATS != 0
    }

    pub(crate) fn has_slot_stats(&self) -> bool {
        self.observers.load(Relaxed) & SLOT_STATS != 0
    }

    pub(crate) fn set_slot_stats(&self, is_enabled: bool) {
        if is_enabled {
            self.slots.get_or_init(|| Slot::all().map(|_| Default::default()).collect());
            self.observers.fetch_or(SLOT_STATS, Relaxed);
        } else {
            self.observers.fetch_and(!SLOT_STATS, Relaxed);
        }
    }

    pub(crate) fn of_slot(&self, slot: Slot) -> SlotTraffic {
        let counts = self.counters(slot).map(|counters| counters.each_ref().map(|counter| counter.load(Relaxed)));
        let [cpu_ns, bytes_in, bytes_out] = counts.unwrap_or_default();
        SlotTraffic { cpu_us: cpu_ns / 1_000, bytes_in, bytes_out }
    }

    pub(crate) fn reset(&self) {
        self.reset_where(|_| true);
    }

    /// Resets the slots that this shard does not serve, so that a slot that returns starts at zero.
    pub(crate) fn reset_foreign(&self, states: &SlotStates) {
        self.reset_where(|slot| states.of(slot) == SlotState::Elsewhere);
    }

    /// Counts a command for each of its keys. They share its bytes equally.
    #[cold]
    pub(crate) fn count(&self, engine: &Engine, Execution { db, spec, args, reply_bytes, took }: Execution<'_>) {
        let keys = || spec.keys_of(args).into_iter().flatten();
        let Some(first) = keys().next() else { return };
        let request_bytes = encoded_bytes(args);
        if self.has_slot_stats()
            && let Some([cpu_ns, bytes_in, bytes_out]) = self.counters(db.slot_of(first))
        {
            cpu_ns.fetch_add(took.map_or(0, |took| took.as_nanos() as u64), Relaxed);
            bytes_in.fetch_add(request_bytes as u64, Relaxed);
            bytes_out.fetch_add(reply_bytes as u64, Relaxed);
        }
        // Shard channels have slots, but are not keys.
        if !self.is_sampled() || spec.group == Group::PubSub {
            return;
        }
        let may_write =
            spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::SCRIPT) && !spec.flags.has(Flags::READONLY);
        let traffic_bytes = (request_bytes + reply_bytes) as f64 / keys().count() as f64;
        let load = Load { operations: 1.0, writes: may_write.into(), traffic_bytes };
        for name in keys() {
            let key = engine.locate(db, name);
            if let Some(tallies) = self.tallies.get(stripe_of(key.slot())) {
                tallies.lock().iter_mut().flatten().for_each(|tally| tally.add(key, name, load));
            }
        }
    }

    /// Counts a request for its sender.
    #[cold]
    pub(crate) fn count_call(&self, client: &Client, command: CommandId, took: Duration) {
        let call = || {
            let Sender { addr, name, user } = client.sender();
            let client = if name.is_empty() { addr.ip().to_string() } else { printable(name.as_bytes()) };
            Call { user: printable(&user), client, command: command.name().to_owned() }
        };
        if let Some(tallies) = self.tallies.get(client.id as usize % STRIPES).filter(|_| self.is_sampled()) {
            tallies.lock().iter_mut().flatten().for_each(|tally| tally.add_call(took + REQUEST_OVERHEAD, call));
        }
    }

    fn counters(&self, slot: Slot) -> Option<&[AtomicU64; 3]> {
        self.slots.get()?.get(usize::from(slot.number()))
    }

    fn reset_where(&self, is_reset: impl Fn(Slot) -> bool) {
        let slots = Slot::all().zip(self.slots.get().into_iter().flatten()).filter(|(slot, _)| is_reset(*slot));
        slots.flat_map(|(_, counters)| counters).for_each(|counter| counter.store(0, Relaxed));
    }
}

/// The length of a request in RESP, whichever protocol it came in.
fn encoded_bytes(args: &[&[u8]]) -> usize {
    let header = |len: usize| len.checked_ilog10().unwrap_or(0) as usize + "$0\r\n".len();
    header(args.len()) + args.iter().map(|arg| header(arg.len()) + arg.len() + "\r\n".len()).sum::<usize>()
}

/// Counts traffic by key and by client until it is dropped.
#[derive(Debug)]
pub struct TrafficSample<'a> {
    traffic: &'a Traffic,
    index: usize,
    began: Instant,
}

impl Shared {
    /// `None` if too many samples are running.
    pub fn sample_traffic(&self) -> Option<TrafficSample<'_>> {
        TrafficSample::begin(&self.traffic)
    }
}

impl<'a> TrafficSample<'a> {
    fn begin(traffic: &'a Traffic) -> Option<Self> {
        let index = (0..SAMPLES_MAX).find(|index| traffic.observers.fetch_or(1 << index, Relaxed) & 1 << index == 0)?;
        let sample = Self { traffic, index, began: Instant::now() };
        sample.replace_tallies(|stripe| Some(Tally::new(stripe)));
        Some(sample)
    }

    /// The rates since the sample began, not yet ranked.
    #[must_use]
    pub fn finish(self) -> TopReport {
        let tallies = self.replace_tallies(|_| None);
        let elapsed = self.began.elapsed();
        let mut report = TopReport::default();
        tallies.into_iter().for_each(|tally| tally.report(elapsed, &mut report));
        report
    }

    fn replace_tallies(&self, new: impl Fn(usize) -> Option<Tally>) -> Vec<Tally> {
        let stripes = self.traffic.tallies.iter().zip((0..STRIPES).map(new));
        stripes.filter_map(|(tallies, new)| std::mem::replace(tallies.lock().get_mut(self.index)?, new)).collect()
    }
}

impl Drop for TrafficSample<'_> {
    fn drop(&mut self) {
        self.replace_tallies(|_| None);
        self.traffic.observers.fetch_and(!(1 << self.index), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::{EngineConfig, lookup};
    use ringmaster_ring::{RingEpoch, SlotRange};

    use super::*;

    fn get(traffic: &Traffic, engine: &Engine, key: &str) {
        let spec = lookup(b"get").unwrap();
        let args = &[b"get", key.as_bytes()];
        traffic.count(engine, Execution { db: Database::ZERO, spec, args, reply_bytes: 5, took: None });
    }

    #[test]
    fn samples_are_limited_and_leave_nothing_behind() {
        let traffic = Traffic::default();
        let samples = Vec::from_iter(std::iter::from_fn(|| TrafficSample::begin(&traffic)));
        assert!(samples.len() == SAMPLES_MAX && traffic.is_observed() && !traffic.has_slot_stats());
        drop(samples);
        assert!(!traffic.is_observed() && traffic.slots.get().is_none());
        assert!(traffic.tallies.iter().all(|tallies| tallies.lock().iter().all(Option::is_none)));
    }

    #[test]
    fn a_hot_key_is_found_among_more_keys_than_a_sample_holds() {
        let traffic = Traffic::default();
        let engine = Engine::new(EngineConfig::default());
        let sample = TrafficSample::begin(&traffic).unwrap();
        for number in 0..20_000 {
            get(&traffic, &engine, &format!("{{a}}{}", if number % 100 == 99 { 0 } else { number / 2 + 1 }));
        }
        let mut report = sample.finish();
        assert!(report.hot_keys.len() <= 256);
        report.rank(1);
        let (key, load) = &report.hot_keys[0];
        assert_eq!((key.name.as_str(), report.hot_slots[0].0), ("{a}0", Slot::of_key(b"a")));
        assert!((0.009..0.011).contains(&(load.operations / report.load.operations)), "{report:?}");
    }

    #[test]
    fn a_slot_that_leaves_is_reset() {
        let traffic = Traffic::default();
        let engine = Engine::new(EngineConfig::default());
        traffic.set_slot_stats(true);
        ["a", "b"].iter().for_each(|key| get(&traffic, &engine, key));
        engine.slots().set(RingEpoch(1), &[SlotRange::new(0, 9_000).unwrap()], &[]);
        traffic.reset_foreign(engine.slots());
        assert_eq!([b"a", b"b"].map(|key| traffic.of_slot(Slot::of_key(key)).bytes_in), [0, 20]);
    }
}
