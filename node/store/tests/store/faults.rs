//! Injects a fault at every file system call of a seeded workload, and another one while the store recovers.
//!
//! The files must always open, hold the data as it was after some record, and include every record that was reported as
//! synced. `RINGMASTER_STORE_SEEDS` sets the number of workloads for each class of faults.

use std::io::ErrorKind;

use ringmaster_engine::Engine;
use ringmaster_ring::{BootId, Seq};
use ringmaster_store::*;

use crate::shard::{Shard, config, engine};

enum Step {
    Follow(Seq),
    Sync,
    /// The log continues after a gap.
    Skip(Seq),
    /// A full sync has replaced the data.
    Clear(Seq),
    Snapshot(Vec<SnapshotPart>, u64),
    Complete,
    /// The process is killed, and the next one starts.
    Restart(Seq),
}

fn workload(shard: &mut Shard) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..14 {
        let records = 1 + shard.below(8);
        let end = shard.write(records);
        let keep_bytes = [0, 30_000][shard.below(2) as usize];
        match shard.below(12) {
            0 => steps.extend([Step::Skip(end), Step::Snapshot(shard.snapshot(), keep_bytes)]),
            1 => steps.extend([Step::Clear(end), Step::Snapshot(shard.snapshot(), keep_bytes)]),
            2 | 3 => steps.extend([Step::Follow(end), Step::Snapshot(shard.snapshot(), keep_bytes)]),
            4 => steps.extend([Step::Follow(end), Step::Restart(end)]),
            5 => steps.extend([Step::Follow(end), Step::Complete]),
            6 => shard.next_epoch(),
            7 | 8 => steps.push(Step::Follow(end)),
            _ => steps.extend([Step::Follow(end), Step::Sync]),
        }
    }
    steps
}

/// The successive processes of one member.
struct Member<'a> {
    shard: &'a Shard,
    engine: &'a Engine,
    disk: MemoryDisk,
    boot: u64,
    /// The last sequence number that a process reported as synced, and that process's boot ID.
    promised: Option<(Seq, BootId)>,
}

impl Member<'_> {
    /// Asserts that any error is an I/O error, and never damage.
    fn allow_io_error<T>(result: Result<T, StoreError>) -> Option<T> {
        result.inspect_err(|error| assert!(error.io_kind().is_some(), "{error}")).ok()
    }

    fn start(&mut self) -> Option<Store> {
        self.boot += 1;
        let found = Self::allow_io_error(Store::open(config(&self.disk, self.boot)))?;
        let end = Self::allow_io_error(self.shard.check(&found, self.engine))?;
        if let Some((synced, boot)) = self.promised {
            assert!(end >= synced, "{synced} was synced, and {end} is found");
            assert!(found.boots().iter().any(|listed| listed.boot == boot), "{boot} is not in {:?}", found.boots());
        }
        let store = Self::allow_io_error(found.claim(false)).or_else(|| Self::allow_io_error(found.claim(false)))?;
        self.record_synced(&store);
        Some(store)
    }

    fn record_synced(&mut self, store: &Store) {
        if let Some(synced) = store.synced() {
            assert!(self.promised.is_none_or(|(before, _)| before <= synced), "what is synced stays so");
            self.promised = Some((synced, BootId(self.boot)));
        }
    }

    /// Runs the steps, continuing after errors where possible. Returns the store, unless a process failed to start.
    fn run_steps(&mut self, steps: &[Step]) -> Option<Store> {
        let mut store = self.start()?;
        for step in steps {
            let done = match step {
                Step::Follow(through) => self.shard.follow(&mut store, *through),
                Step::Sync => store.sync(),
                Step::Skip(after) => {
                    store.skip_to(*after);
                    Ok(())
                }
                Step::Clear(after) => {
                    self.promised = None;
                    let cleared = store.clear();
                    store.skip_to(*after);
                    cleared
                }
                Step::Snapshot(parts, keep_bytes) => {
                    let adopted = self.shard.adopt(&mut store, parts, *keep_bytes);
                    adopted.or_else(|error| store.abort_snapshot().and(Err(error)))
                }
                Step::Complete if store.needs_snapshot() => Ok(()),
                Step::Complete => store.complete(),
                Step::Restart(through) => {
                    store = self.start()?;
                    self.shard.follow(&mut store, *through)
                }
            };
            Self::allow_io_error(done);
            self.record_synced(&store);
        }
        Some(store)
    }

    /// Appends all records, cuts the power, and checks that all of them are recovered.
    fn catch_up(&mut self, mut store: Store) {
        self.shard.follow(&mut store, self.shard.end()).unwrap();
        store.sync().unwrap();
        assert_eq!(store.synced(), Some(self.shard.end()));
        self.record_synced(&store);
        self.disk.cut_power();
        self.start().unwrap();
    }
}

/// For every file system call of every workload, runs the workload with a fault at that call, and then calls `after`.
fn at_every_call(fault: impl Fn(u64) -> Fault, after: impl Fn(&mut Member<'_>, Option<Store>, u64)) {
    let seeds = std::env::var("RINGMASTER_STORE_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    let engine = engine();
    for seed in 0..seeds {
        let mut shard = Shard::new(seed);
        let steps = workload(&mut shard);
        let member = |call| {
            let disk = MemoryDisk::new(seed << 20 | call);
            Member { shard: &shard, engine: &engine, disk, boot: 0, promised: None }
        };
        let mut healthy = member(0);
        healthy.run_steps(&steps).unwrap();
        for call in 0..=healthy.disk.calls() {
            let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                let mut member = member(call);
                member.disk.fail_after(call, fault(call));
                let store = member.run_steps(&steps);
                after(&mut member, store, call);
            }));
            assert!(ran.is_ok(), "seed {seed}, call {call}");
        }
    }
}

/// The next process loses power during startup, and the one after it catches up.
fn recover(member: &mut Member<'_>, call: u64) {
    member.disk.fail_after(call * 7 % 48, Fault::Crash);
    member.start();
    member.disk.cut_power();
    let store = member.start().unwrap();
    member.catch_up(store);
}

fn resume(member: &mut Member<'_>, store: Option<Store>, call: u64) {
    member.disk.restart();
    match store.filter(|store| !store.needs_snapshot()) {
        Some(store) if call.is_multiple_of(3) => member.catch_up(store),
        _ if call % 3 == 1 => recover(member, call),
        _ => {
            member.disk.cut_power();
            recover(member, call);
        }
    }
}

#[test]
fn a_power_cut_at_any_call_and_another_in_the_recovery_lose_nothing_that_was_synced() {
    at_every_call(
        |_| Fault::Crash,
        |member, _, call| {
            member.disk.cut_power();
            recover(member, call);
        },
    );
}

#[test]
fn what_a_killed_process_left_in_the_page_cache_is_durable_once_the_next_has_claimed_it() {
    at_every_call(
        |_| Fault::Crash,
        |member, _, call| {
            member.disk.restart();
            recover(member, call);
        },
    );
}

#[test]
fn a_full_disk_at_any_call_loses_nothing_that_was_synced() {
    at_every_call(|call| Fault::Error(ErrorKind::StorageFull, [0, 0, 1, 9][call as usize % 4]), resume);
}

#[test]
fn an_io_error_at_any_call_loses_nothing_that_was_synced() {
    at_every_call(|_| Fault::Error(ErrorKind::Other, 0), resume);
}
