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

/// The minimum number of entries and elements to drop between collections. Collecting them takes each thread a few
/// tenths of a millisecond.
const DROPPED_AT_ONCE: usize = 2_048;
/// The step size when dropping at full speed. Collecting it takes a few milliseconds.
const HURRIED_AT_ONCE: usize = 32_768;
/// The minimum freed bytes that trigger a heap collection. It visits every page with free space, and small values are
/// freed all the time.
const LOOKED_FOR_BYTES_MIN: u64 = 4 << 20;
/// Live and queued data together may exceed the limit by the limit divided by this, because a member that evicts is
/// always at its limit.
const EXCESS_DIVISOR: u64 = 32;
/// Between two collections, a thread serves clients for this many times the duration of the last one.
const SERVES_TIMES: u32 = 3;
/// How often memory that no heap holds any more is returned to the system.
const PURGE_EVERY: Duration = Duration::from_millis(50);

/// A handle that sends data to the lazy-free thread. The thread exits when the handle is dropped.
pub struct LazyFree {
    queue: Sender<GarbageBatch>,
    bytes: Arc<AtomicU64>,
}

impl LazyFree {
    /// Starts the thread that frees this engine's dropped data.
    pub fn open(engine: Arc<Engine>) -> io::Result<Self> {
        let (graveyard, buried) = Self::new();
        let drop_all = move || buried.drop_all(&mut Threads, || room(&engine));
        thread::Builder::new().name("graveyard".into()).spawn(drop_all)?;
        Ok(graveyard)
    }

    fn new() -> (Self, Buried) {
        let ((queue, buried), bytes) = (channel(), Arc::<AtomicU64>::default());
        (Self { queue, bytes: Arc::clone(&bytes) }, Buried { queue: buried, bytes })
    }

    /// Queues data to be dropped, in order of arrival.
    pub fn bury(&self, dropped: GarbageBatch) {
        self.bytes.fetch_add(dropped.bytes(), Ordering::Relaxed);
        drop(self.queue.send(dropped));
    }
}

/// How many bytes may wait in the queue now. Without `maxmemory` the available memory is unknown, so the result is 0.
fn room(engine: &Engine) -> u64 {
    let limit = engine.maxmemory_bytes();
    (limit + limit / EXCESS_DIVISOR).saturating_sub(engine.used_bytes())
}

/// Drops data at full speed. Returns once its memory is free.
pub fn drop_at_once(dropped: GarbageBatch) {
    hurry(dropped, &mut Threads);
}

/// Returns the function that disposes of a member's data when it discards all of it. A member that is about to receive
/// new data needs the memory immediately.
///
/// A retired member receives no new data, and exits soon. Until then it forwards its clients' requests, which freeing
/// would delay (ADR 0020). Its memory is freed when the returned function is dropped, because the process may continue
/// in another generation.
pub fn for_discarded(gate: Arc<Gate>) -> impl Fn(GarbageBatch) + Send + Sync {
    let kept = Mutex::new(Vec::new());
    move |dropped| if gate.is_retired() { kept.lock().push(dropped) } else { drop_at_once(dropped) }
}

/// The receiving end of the queue: data that is still to be dropped.
struct Buried {
    queue: Receiver<GarbageBatch>,
    bytes: Arc<AtomicU64>,
}

impl Buried {
    fn drop_all(self, owners: &mut impl Owners, room: impl Fn() -> u64) {
        let is_too_much = || self.bytes.load(Ordering::Relaxed) > room();
        let mut unseen_bytes = 0;
        for dropped in &self.queue {
            let bytes = dropped.bytes();
            unseen_bytes += bytes;
            if unseen_bytes < LOOKED_FOR_BYTES_MIN {
                drop(dropped);
            } else {
                drop_slowly(dropped, owners, is_too_much);
                unseen_bytes = 0;
            }
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

/// The threads whose heaps own the memory.
trait Owners {
    /// Has the threads collect, then pauses so that they can serve clients. Returns how long the collection took.
    fn look_and_serve(&mut self) -> Duration;
    /// Asks the threads to collect. Does not wait.
    fn look_soon(&mut self);
    /// Returns memory that no heap holds any more to the system.
    fn purge(&mut self);
}

struct Threads;

impl Owners for Threads {
    fn look_and_serve(&mut self) -> Duration {
        let look = heap::have_all_look();
        thread::sleep(look * SERVES_TIMES);
        look
    }

    fn look_soon(&mut self) {
        heap::have_all_look_soon();
    }

    fn purge(&mut self) {
        heap::purge();
    }
}

/// Drops data in small steps, and switches to full speed once memory is over the limit.
fn drop_slowly(mut dropped: GarbageBatch, owners: &mut impl Owners, is_too_much: impl Fn() -> bool) {
    let (mut look, mut purged_at) = (Duration::ZERO, Instant::now());
    // A collection has a fixed cost, however little was freed. Steps grow with it, so that it does not dominate on
    // large heaps.
    while !is_too_much() && drop_for(&mut dropped, look / 2) {
        look = owners.look_and_serve();
        if purged_at.elapsed() > PURGE_EVERY {
            // Purge on this thread, where it delays no client.
            owners.purge();
            purged_at = Instant::now();
        }
    }
    hurry(dropped, owners);
}

/// Drops data for about `duration`. Returns whether some may be left.
fn drop_for(dropped: &mut GarbageBatch, span: Duration) -> bool {
    let began = Instant::now();
    while dropped.drop_some(DROPPED_AT_ONCE) > 0 {
        if began.elapsed() >= span {
            return true;
        }
    }
    false
}

fn hurry(mut dropped: GarbageBatch, owners: &mut impl Owners) {
    while dropped.drop_some(HURRIED_AT_ONCE) > 0 {
        owners.look_soon();
    }
    owners.look_and_serve();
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
    struct Counted {
        waited: usize,
        asked: usize,
        purged: usize,
    }

    impl Owners for Counted {
        fn look_and_serve(&mut self) -> Duration {
            self.waited += 1;
            Duration::ZERO
        }

        fn look_soon(&mut self) {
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
        engine.take_garbage()
    }

    /// Queues all items before the first is dropped.
    fn drop_all(buried: impl IntoIterator<Item = GarbageBatch>, room: u64) -> Counted {
        let (graveyard, queue) = LazyFree::new();
        buried.into_iter().for_each(|dropped| graveyard.bury(dropped));
        drop(graveyard);
        let mut counted = Counted::default();
        queue.drop_all(&mut counted, || room);
        counted
    }

    #[test]
    fn flushed_data_waits_for_nobody_while_it_takes_the_room_of_new_data() {
        let bytes = flushed().bytes();
        let looks = KEYS / DROPPED_AT_ONCE;
        let engine = Engine::new(EngineConfig { maxmemory_bytes: bytes, ..EngineConfig::default() });
        let alone = drop_all([flushed()], room(&engine));
        assert!(alone.waited >= looks * 9 / 10, "{alone:?}");
        run(&engine, &format!("SET new {}", "v".repeat(bytes as usize / 10)));
        for room in [room(&engine), room(&Engine::new(EngineConfig::default()))] {
            let Counted { waited, asked, .. } = drop_all([flushed()], room);
            assert!(waited == 1 && asked <= KEYS / HURRIED_AT_ONCE + 1, "{waited} waits, {asked} looks");
        }
        // Dropping the first item brings the second under the limit.
        let both = drop_all([flushed(), flushed()], bytes * 3 / 2);
        assert!((looks * 9 / 10..looks * 3 / 2).contains(&both.waited), "{both:?}");
    }

    #[test]
    fn threads_look_for_small_collections_only_once_these_were_many() {
        const COLLECTIONS: usize = 4_000;
        let engine = Engine::new(EngineConfig::default());
        let members: String = (0..100).map(|number| format!(" member-{number}")).collect();
        let churned: Vec<GarbageBatch> = (0..COLLECTIONS)
            .map(|_| {
                run(&engine, &format!("SADD set{members}"));
                run(&engine, "DEL set");
                engine.take_garbage()
            })
            .collect();
        let bytes: u64 = churned.iter().map(GarbageBatch::bytes).sum();
        let Counted { waited, asked, purged } = drop_all(churned, 1 << 30);
        assert!(bytes > 4 << 20 && waited > 0, "{bytes} bytes");
        assert!(waited + asked + purged < COLLECTIONS / 50, "{waited}, {asked}, {purged} for {bytes} bytes");
    }
}
