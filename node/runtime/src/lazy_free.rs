//! The background thread that frees large data: flushed databases, large collections, and slots that migrated to
//! another shard.
//!
//! The memory belongs to other threads' heaps, and each of those threads has to collect what was freed (see `heap`).
//! Collecting a gigabyte at once would block a serving thread for a tenth of a second. So data is dropped in small
//! steps, and the threads collect after each.
//!
//! The memory limit does not count queued data, and new data may arrive immediately. So while live and queued data
//! together exceed the limit, this thread does not wait for the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;
use ringmaster_engine::{Engine, GarbageBatch};
use ringmaster_replica::Gate;

use crate::heap;

/// The minimum number of entries and elements to drop between two heap collections. Collecting them takes each thread a
/// few tenths of a millisecond.
const STEP_ENTRIES: usize = 2_048;
/// How many entries and elements are dropped per step at full speed. Collecting their memory takes a few milliseconds.
const FAST_STEP_ENTRIES: usize = 32_768;
/// The minimum freed bytes that trigger a heap collection. It visits every page with free space, and small values are
/// freed all the time.
const COLLECT_BYTES_MIN: u64 = 4 << 20;
/// Live and queued data together may exceed the memory limit by 1/`EXCESS_DIVISOR` of it, because a member that evicts
/// is always at its limit.
const EXCESS_DIVISOR: u64 = 32;
/// After a heap collection, a thread serves clients for this many times as long as the collection took.
const PAUSE_FACTOR: u32 = 3;
/// How often memory that no heap holds any more is returned to the system.
const PURGE_INTERVAL: Duration = Duration::from_millis(50);

/// A handle that sends data to the lazy-free thread. The thread exits when the handle is dropped.
pub struct LazyFree {
    queue: Sender<GarbageBatch>,
    bytes: Arc<AtomicU64>,
}

impl LazyFree {
    /// Starts the thread that frees this engine's dropped data.
    pub fn open(engine: Arc<Engine>) -> io::Result<Self> {
        let (lazy_free, backlog) = Self::new();
        let drop_all = move || backlog.drop_all(&mut Threads, || room(&engine));
        thread::Builder::new().name("graveyard".into()).spawn(drop_all)?;
        Ok(lazy_free)
    }

    fn new() -> (Self, Backlog) {
        let ((queue, receiver), bytes) = (channel(), Arc::<AtomicU64>::default());
        (Self { queue, bytes: Arc::clone(&bytes) }, Backlog { queue: receiver, bytes })
    }

    /// Queues data to be dropped, in order of arrival.
    pub fn enqueue(&self, dropped: GarbageBatch) {
        self.bytes.fetch_add(dropped.bytes(), Ordering::Relaxed);
        drop(self.queue.send(dropped));
    }
}

/// How many bytes may wait in the queue now. Without `maxmemory` the available memory is unknown, so the result is 0.
fn room(engine: &Engine) -> u64 {
    let limit = engine.limits.maxmemory_bytes();
    (limit + limit / EXCESS_DIVISOR).saturating_sub(engine.used_bytes())
}

/// Drops data at full speed. Returns once its memory is free.
pub fn drop_now(dropped: GarbageBatch) {
    drop_fast(dropped, &mut Threads);
}

/// Returns the function that disposes of a member's data when it discards all of it. A member that is about to receive
/// new data needs the memory immediately.
///
/// A retired member receives no new data, and exits soon. Until then it forwards its clients' requests, which freeing
/// would delay (ADR 0020). Its memory is freed when the returned function is dropped, because the process may later
/// join a newly formed ring.
pub fn for_discarded(gate: Arc<Gate>) -> impl Fn(GarbageBatch) + Send + Sync {
    let deferred = Mutex::new(Vec::new());
    move |dropped| if gate.is_retired() { deferred.lock().push(dropped) } else { drop_now(dropped) }
}

/// The receiving end of the queue: data that is still to be dropped.
struct Backlog {
    queue: Receiver<GarbageBatch>,
    bytes: Arc<AtomicU64>,
}

impl Backlog {
    fn drop_all(self, owners: &mut impl HeapOwners, room: impl Fn() -> u64) {
        let is_over_limit = || self.bytes.load(Ordering::Relaxed) > room();
        let mut uncollected_bytes = 0;
        for dropped in &self.queue {
            let bytes = dropped.bytes();
            uncollected_bytes += bytes;
            if uncollected_bytes < COLLECT_BYTES_MIN {
                drop(dropped);
            } else {
                drop_slowly(dropped, owners, is_over_limit);
                uncollected_bytes = 0;
            }
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

/// The threads whose heaps own the memory.
trait HeapOwners {
    /// Makes the threads collect their heaps, then pauses so that they can serve clients. Returns how long the
    /// collection took.
    fn collect_and_pause(&mut self) -> Duration;
    /// Asks the threads to collect. Does not wait.
    fn request_collection(&mut self);
    /// Returns memory that no heap holds any more to the system.
    fn purge(&mut self);
}

struct Threads;

impl HeapOwners for Threads {
    fn collect_and_pause(&mut self) -> Duration {
        let collect_time = heap::collect_all();
        thread::sleep(collect_time * PAUSE_FACTOR);
        collect_time
    }

    fn request_collection(&mut self) {
        heap::request_collection();
    }

    fn purge(&mut self) {
        heap::purge();
    }
}

/// Drops data in small steps, and switches to full speed once memory is over the limit.
fn drop_slowly(mut dropped: GarbageBatch, owners: &mut impl HeapOwners, is_over_limit: impl Fn() -> bool) {
    let (mut collect_time, mut purged_at) = (Duration::ZERO, Instant::now());
    // A heap collection has a fixed cost, however little was freed. Each step of dropping lasts longer when that cost
    // is higher, so that collections do not dominate on large heaps.
    while !is_over_limit() && drop_for(&mut dropped, collect_time / 2) {
        collect_time = owners.collect_and_pause();
        if purged_at.elapsed() > PURGE_INTERVAL {
            // Purge on this thread, where it delays no client.
            owners.purge();
            purged_at = Instant::now();
        }
    }
    drop_fast(dropped, owners);
}

/// Drops data for about `duration`. Returns whether some may be left.
fn drop_for(dropped: &mut GarbageBatch, duration: Duration) -> bool {
    let began = Instant::now();
    while dropped.drop_some(STEP_ENTRIES) > 0 {
        if began.elapsed() >= duration {
            return true;
        }
    }
    false
}

fn drop_fast(mut dropped: GarbageBatch, owners: &mut impl HeapOwners) {
    while dropped.drop_some(FAST_STEP_ENTRIES) > 0 {
        owners.request_collection();
    }
    owners.collect_and_pause();
    owners.purge();
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::{Ctx, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
    use ringmaster_ring::Database;

    use super::*;

    const KEYS: usize = 60_000;

    /// Counts the requests made to the heap owners.
    #[derive(Debug, Default)]
    struct CallCounts {
        waited: usize,
        asked: usize,
        purged: usize,
    }

    impl HeapOwners for CallCounts {
        fn collect_and_pause(&mut self) -> Duration {
            self.waited += 1;
            Duration::ZERO
        }

        fn request_collection(&mut self) {
            self.asked += 1;
        }

        fn purge(&mut self) {
            self.purged += 1;
        }
    }

    fn run(engine: &Engine, line: &str) {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let ctx = Ctx { now: UnixMs(1), db: Database::ZERO, touches: true, permit: &|_| true, fetches: None };
        engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut ReplyBuf::new(Protocol::Resp2));
    }

    fn flushed() -> GarbageBatch {
        let (engine, value) = (Engine::new(EngineConfig::default()), "v".repeat(100));
        (0..KEYS).for_each(|key| run(&engine, &format!("SET {key} {value}")));
        run(&engine, "FLUSHALL");
        engine.lanes.take_garbage()
    }

    /// Queues all items before the first is dropped.
    fn drop_all(items: impl IntoIterator<Item = GarbageBatch>, room: u64) -> CallCounts {
        let (lazy_free, queue) = LazyFree::new();
        items.into_iter().for_each(|dropped| lazy_free.enqueue(dropped));
        drop(lazy_free);
        let mut counted = CallCounts::default();
        queue.drop_all(&mut counted, || room);
        counted
    }

    #[test]
    fn flushed_data_is_dropped_at_full_speed_while_new_data_needs_its_memory() {
        let bytes = flushed().bytes();
        let steps = KEYS / STEP_ENTRIES;
        let engine = Engine::new(EngineConfig { maxmemory_bytes: bytes, ..EngineConfig::default() });
        let alone = drop_all([flushed()], room(&engine));
        assert!(alone.waited >= steps * 9 / 10, "{alone:?}");
        run(&engine, &format!("SET new {}", "v".repeat(bytes as usize / 10)));
        for room in [room(&engine), room(&Engine::new(EngineConfig::default()))] {
            let CallCounts { waited, asked, .. } = drop_all([flushed()], room);
            assert!(
                waited == 1 && asked <= KEYS / FAST_STEP_ENTRIES + 1,
                "{waited} waits, {asked} collection requests"
            );
        }
        // Dropping the first item brings the second under the limit.
        let both = drop_all([flushed(), flushed()], bytes * 3 / 2);
        assert!((steps * 9 / 10..steps * 3 / 2).contains(&both.waited), "{both:?}");
    }

    #[test]
    fn flushed_data_frees_one_page_after_the_other() {
        // The first size is stored inside its entry, and the second in an allocation of its own.
        for (value_bytes, cell_bytes) in [(1_000, 1_024), (3_000, 3_072)] {
            let (engine, value) = (Engine::new(EngineConfig::default()), "v".repeat(value_bytes));
            (0..(64 << 20) / cell_bytes).for_each(|key| run(&engine, &format!("SET {key} {value}")));
            run(&engine, "FLUSHALL");
            let mut dropped = engine.lanes.take_garbage();
            let mut most = 0;
            while dropped.drop_some(STEP_ENTRIES) > 0 {
                let pages = heap::pages_with_room();
                let partly_used = pages.iter().filter(|page| page.cell_bytes == cell_bytes && page.used_cells > 0);
                most = most.max(partly_used.count());
            }
            // The data fills about a thousand pages.
            assert!((1..100).contains(&most), "{most} partly used pages with values of {value_bytes} bytes");
        }
    }

    #[test]
    fn small_values_trigger_a_heap_collection_only_when_they_add_up() {
        const COLLECTIONS: usize = 4_000;
        let engine = Engine::new(EngineConfig::default());
        let members: String = (0..100).map(|number| format!(" member-{number}")).collect();
        let churned: Vec<GarbageBatch> = (0..COLLECTIONS)
            .map(|_| {
                run(&engine, &format!("SADD set{members}"));
                run(&engine, "DEL set");
                engine.lanes.take_garbage()
            })
            .collect();
        let bytes: u64 = churned.iter().map(GarbageBatch::bytes).sum();
        let CallCounts { waited, asked, purged } = drop_all(churned, 1 << 30);
        assert!(bytes > 4 << 20 && waited > 0, "{bytes} bytes");
        assert!(waited + asked + purged < COLLECTIONS / 50, "{waited}, {asked}, {purged} for {bytes} bytes");
    }
}
