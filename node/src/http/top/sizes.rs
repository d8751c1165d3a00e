//! Finds a member's largest slots and keys, and samples all keys, using a quarter of one thread's time.
//!
//! The largest slots are searched first. A very large key makes its slot one of the largest, so it is found even if
//! there is no time to search all keys.

use std::cmp::Reverse;
use std::thread::sleep;
use std::time::{Duration, Instant};

use ringmaster_engine::{Engine, KeySize, LaneBusy, UnixMs};
use ringmaster_ring::Slot;
use ringmaster_ring::top::{BigKey, BigSlot, ReportedKey, Sample, TopReport, Usage};
use ringmaster_runtime::env::wall_now_ms;

/// How many keys are read each time a lane is locked.
const KEYS_PER_STEP: usize = 256;
/// At least this many keys are searched, however slow the machine is.
const KEYS_MIN: u64 = 10_000;
const SAMPLE_KEYS: usize = 1_024;
const WORK_SLICE: Duration = Duration::from_micros(500);
const PAUSE: Duration = Duration::from_micros(1_500);

pub(super) fn measure(engine: &Engine, count: usize, is_over: impl Fn() -> bool) -> TopReport {
    let mut pacer = Pacer { is_over, working_since: Instant::now() };
    let size_of = |slot| {
        let size = pacer.step(|| engine.slot_size(slot))??;
        (size.keys > 0).then_some(BigSlot { slot, keys: size.keys, bytes: size.bytes })
    };
    let mut big_slots: Vec<BigSlot> = Slot::all().filter_map(size_of).collect();
    big_slots.sort_by_key(|slot| Reverse(slot.bytes));
    let now = UnixMs(wall_now_ms());
    let keys: u64 = big_slots.iter().map(|slot| slot.keys).sum();
    let mean_bytes = big_slots.iter().map(|slot| slot.bytes).sum::<u64>() / keys.max(1);
    let mut big_keys = Vec::new();
    let mut sample = Sample::new(SAMPLE_KEYS);
    let mut visit = |key: KeySize<'_>| {
        keep_largest(&mut big_keys, count, key);
        // Half of the sample is drawn by size and half by number, so that both are estimated well.
        sample.offer((key.bytes + mean_bytes) as f64, || (reported(key), key.bytes, key.has_ttl));
    };
    let mut searched = 0;
    for &BigSlot { slot, keys, .. } in &big_slots {
        let mut next = Some(0);
        let end = searched + keys;
        while let Some(from) = next.filter(|_| searched < KEYS_MIN || !(pacer.is_over)()) {
            let read = || engine.lanes.key_sizes((slot, from), KEYS_PER_STEP, now, &mut visit);
            let Some(rest) = pacer.step(read) else { break };
            (next, searched) = (rest, rest.map_or(end, |_| end.min(searched + KEYS_PER_STEP as u64)));
        }
    }
    let usage = |((key, bytes, has_ttl), keys): ((ReportedKey, u64, bool), f64)| {
        let keys_without_ttl = if has_ttl { 0.0 } else { keys };
        (key, Usage { keys, keys_without_ttl, bytes: bytes as f64 * keys, ..Usage::default() })
    };
    TopReport {
        big_keys,
        big_slots,
        bucket_sizes: engine.bucket_uses(),
        keys,
        unsearched_keys: keys - searched,
        sampled_keys: sample.drain().map(usage).collect(),
        ..TopReport::default()
    }
}

fn reported(KeySize { db, name, .. }: KeySize<'_>) -> ReportedKey {
    ReportedKey::new(db, db.slot_of(name), name)
}

fn keep_largest(largest: &mut Vec<BigKey>, count: usize, key @ KeySize { kind, bytes, elements, .. }: KeySize<'_>) {
    let rank = largest.partition_point(|other| other.bytes >= bytes);
    if rank < count {
        largest.insert(rank, BigKey { key: reported(key), kind: kind.to_owned(), bytes, elements });
        largest.truncate(count);
    }
}

struct Pacer<F> {
    is_over: F,
    working_since: Instant,
}

impl<F: Fn() -> bool> Pacer<F> {
    /// Reads one lane. Returns `None` if a script holds the lane until the deadline.
    fn step<T>(&mut self, mut read: impl FnMut() -> Result<T, LaneBusy>) -> Option<T> {
        loop {
            if self.working_since.elapsed() >= WORK_SLICE {
                sleep(PAUSE);
                self.working_since = Instant::now();
            }
            match read() {
                Ok(value) => return Some(value),
                Err(LaneBusy) if (self.is_over)() => return None,
                Err(LaneBusy) => sleep(WORK_SLICE),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::{Ctx, EngineConfig, ReplyBuf, lookup};
    use ringmaster_ring::Database;

    use super::*;

    #[test]
    fn a_search_that_times_out_finds_the_largest_key_and_reports_how_many_it_skipped() {
        let engine = Engine::new(EngineConfig::default());
        let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        let small = (0..12_000).map(|number| (format!("{{{}}}{number}", number % 12), 1));
        for (key, bytes) in small.chain([("large".to_owned(), 1 << 20)]) {
            let args: [&[u8]; 3] = [b"set", key.as_bytes(), &vec![0; bytes]];
            engine.execute(lookup(b"set").unwrap(), &args, &ctx, &mut ReplyBuf::default());
        }
        for (is_over, unsearched_keys) in [(true, 2_000), (false, 0)] {
            let report = measure(&engine, 3, || is_over);
            assert_eq!((report.keys, report.unsearched_keys), (12_001, unsearched_keys));
            assert_eq!((report.big_keys.len(), report.big_keys[0].key.name.as_str()), (3, "large"));
        }
    }
}
