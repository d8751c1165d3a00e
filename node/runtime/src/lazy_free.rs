//! The background thread that frees large data: flushed databases, large collections, and slots that migrated to
//! another shard.
//!
//! The memory belongs to other threads' heaps, and each of those threads has to collect what was freed (see `heap`).
//! Collecting a gigabyte at once would block a serving thread for a tenth of a second. So data is dropped in small
//! steps, and the threads collect after each.
//!
//! The memory limit does not count queued data, and new data may arrive immediately. So while live and queued data
//! together exceed the limit, the steps are larger, with no pause between them. This thread still waits for each
//! collection, so that none grows long.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use ringmaster_engine::{Engine, GarbageBatch};
use ringmaster_replica::Gate;

use crate::heap::{self, Depth};

/// How many entries and elements are dropped between two heap collections, for each GiB of the heaps. A collection
/// may visit every page, however little was freed, so small steps would make it dominate on large heaps.
///
/// The step must not depend on how long the last collection took. Collecting an entry can take several times as long as
/// dropping it, and the steps would then keep growing.
const STEP_ENTRIES: usize = 2_048;
/// The minimum size of a step at full speed. Collecting its memory takes a few milliseconds.
const FAST_STEP_ENTRIES: usize = 32_768;
/// The minimum freed bytes that trigger a heap collection. It visits every page with free space, and small values are
/// freed all the time.
const COLLECT_BYTES_MIN: u64 = 4 << 20;
/// The threads also purge their heaps after each step if the queued data is at least 1/`PURGE_DIVISOR` of all data.
/// For less, visiting all pages is not worthwhile.
const PURGE_DIVISOR: u64 = 64;
/// Live and queued data together may exceed the memory limit by 1/`EXCESS_DIVISOR` of it, because a member that evicts
/// is always at its limit.
const EXCESS_DIVISOR: u64 = 32;
/// After a heap collection, a thread serves clients for this many times as long as the collection took.
const PAUSE_FACTOR: u32 = 3;

/// A handle that sends data to the lazy-free thread. The thread exits when the handle is dropped.
pub struct LazyFree {
    queue: Sender<GarbageBatch>,
    bytes: Arc<AtomicU64>,
}

impl LazyFree {
    /// Starts the thread that frees this engine's dropped data.
    pub fn open(engine: Arc<Engine>) -> io::Result<Self> {
        let (lazy_free, backlog) = Self::new();
        let drop_all = move || backlog.drop_all(&mut Threads, &engine);
        thread::Builder::new().name("graveyard".into()).spawn(drop_all)?;
        Ok(lazy_free)
    }

    fn new() -> (Self, Backlog) {
        let (queue, receiver) = channel();
        let bytes = Arc::<AtomicU64>::default();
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
    let pace = Pace::new(0, dropped.bytes());
    drop_in_steps(dropped, &mut Threads, pace, || true);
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
    fn drop_all(self, owners: &mut impl HeapOwners, engine: &Engine) {
        let queued_bytes = || self.bytes.load(Ordering::Relaxed);
        let mut uncollected_bytes = 0;
        for dropped in &self.queue {
            let bytes = dropped.bytes();
            uncollected_bytes += bytes;
            if uncollected_bytes < COLLECT_BYTES_MIN {
                drop(dropped);
            } else {
                let pace = Pace::new(engine.used_bytes(), queued_bytes());
                drop_in_steps(dropped, owners, pace, || queued_bytes() > room(engine));
                uncollected_bytes = 0;
            }
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

/// The threads whose heaps own the memory.
trait HeapOwners {
    /// Makes the threads collect their heaps. Returns how long that took.
    fn collect(&mut self, depth: Depth) -> Duration;
    /// Lets the threads serve clients undisturbed.
    fn pause(&mut self, duration: Duration);
    /// Returns the calling thread's free memory, and memory that no heap holds any more, to the system.
    fn purge(&mut self);
}

struct Threads;

impl HeapOwners for Threads {
    fn collect(&mut self, depth: Depth) -> Duration {
        heap::collect_all(depth)
    }

    fn pause(&mut self, duration: Duration) {
        thread::sleep(duration);
    }

    fn purge(&mut self) {
        heap::purge();
    }
}

/// How much is dropped in one step, and how the threads collect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pace {
    entries: usize,
    depth: Depth,
}

impl Pace {
    fn new(live_bytes: u64, queued_bytes: u64) -> Self {
        let heap_bytes = live_bytes + queued_bytes;
        Self {
            entries: STEP_ENTRIES * (heap_bytes >> 30).max(1) as usize,
            depth: if queued_bytes >= heap_bytes / PURGE_DIVISOR { Depth::Purge } else { Depth::Collect },
        }
    }
}

/// Drops data in small steps with pauses, or at full speed while memory is over the limit.
fn drop_in_steps(
    mut dropped: GarbageBatch,
    owners: &mut impl HeapOwners,
    pace: Pace,
    is_over_limit: impl Fn() -> bool,
) {
    while !dropped.is_empty() {
        let is_urgent = is_over_limit();
        dropped.drop_some(if is_urgent { pace.entries.max(FAST_STEP_ENTRIES) } else { pace.entries });
        let collect_time = owners.collect(pace.depth);
        if !is_urgent {
            owners.pause(collect_time * PAUSE_FACTOR);
        }
    }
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
        collected: usize,
        paused: usize,
        purged: usize,
    }

    impl HeapOwners for CallCounts {
        fn collect(&mut self, _: Depth) -> Duration {
            self.collected += 1;
            // However long a collection takes, the next step must not grow.
            Duration::from_secs(1)
        }

        fn pause(&mut self, _: Duration) {
            self.paused += 1;
        }

        fn purge(&mut self) {
            self.purged += 1;
        }
    }

    fn run(engine: &Engine, line: &str) {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut ReplyBuf::new(Protocol::Resp2));
    }

    fn flushed() -> GarbageBatch {
        let engine = Engine::new(EngineConfig::default());
        let value = "v".repeat(100);
        (0..KEYS).for_each(|key| run(&engine, &format!("SET {key} {value}")));
        run(&engine, "FLUSHALL");
        engine.lanes.take_garbage()
    }

    fn limited_to(maxmemory_bytes: u64) -> Engine {
        Engine::new(EngineConfig { maxmemory_bytes, ..EngineConfig::default() })
    }

    /// Queues all items before the first is dropped.
    fn drop_all(items: impl IntoIterator<Item = GarbageBatch>, engine: &Engine) -> CallCounts {
        let (lazy_free, queue) = LazyFree::new();
        items.into_iter().for_each(|dropped| lazy_free.enqueue(dropped));
        drop(lazy_free);
        let mut counted = CallCounts::default();
        queue.drop_all(&mut counted, engine);
        counted
    }

    #[test]
    fn flushed_data_is_dropped_at_full_speed_while_new_data_needs_its_memory() {
        let bytes = flushed().bytes();
        let steps = KEYS / STEP_ENTRIES;
        let engine = limited_to(bytes);
        let alone = drop_all([flushed()], &engine);
        assert!(alone.paused >= steps * 9 / 10, "{alone:?}");
        run(&engine, &format!("SET new {}", "v".repeat(bytes as usize / 10)));
        for engine in [engine, Engine::new(EngineConfig::default())] {
            let urgent = drop_all([flushed()], &engine);
            assert_eq!((urgent.paused, urgent.collected), (0, KEYS.div_ceil(FAST_STEP_ENTRIES)));
        }
        // Dropping the first item brings the second under the limit.
        let both = drop_all([flushed(), flushed()], &limited_to(bytes * 3 / 2));
        assert!((steps * 9 / 10..steps * 3 / 2).contains(&both.paused), "{both:?}");
    }

    #[test]
    fn steps_grow_with_the_heap_and_only_a_large_share_of_it_is_purged() {
        assert_eq!(Pace::new(0, 100 << 20), Pace { entries: STEP_ENTRIES, depth: Depth::Purge });
        assert_eq!(Pace::new(29 << 30, 1 << 30), Pace { entries: 30 * STEP_ENTRIES, depth: Depth::Purge });
        assert_eq!(Pace::new(30 << 30, 20 << 20), Pace { entries: 30 * STEP_ENTRIES, depth: Depth::Collect });
    }

    #[test]
    fn flushed_data_frees_one_page_after_the_other() {
        // The first size is stored inside its entry, and the second in an allocation of its own.
        for (value_bytes, cell_bytes) in [(1_000, 1_024), (3_000, 3_072)] {
            let engine = Engine::new(EngineConfig::default());
            let value = "v".repeat(value_bytes);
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
        let CallCounts { collected, purged, .. } = drop_all(churned, &limited_to(1 << 30));
        assert!(bytes > 4 << 20 && collected > 0, "{bytes} bytes");
        assert!(collected + purged < COLLECTIONS / 50, "{collected} collections, {purged} purges for {bytes} bytes");
    }
}
