//! The thread that drops large data: what clients flushed, large collections, slots that went to another shard.
//!
//! The memory is from the heaps of other threads, and each of these has to look for what comes back to it (`heap`). After a gigabyte at once, a
//! thread that serves clients would do nothing else for a tenth of a second. So a little is dropped at a time, and then the threads look.
//!
//! The limit of memory does not count what is buried, and new data may come at once. So nobody is waited for while both together are more than the
//! limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;
use ringmaster_engine::{Dropped, Engine};
use ringmaster_replica::Gate;

use crate::heap;

/// So many entries and elements are dropped at least before the threads look: it takes each of them some tenths of a millisecond.
const DROPPED_AT_ONCE: usize = 2_048;
/// The same where nobody is waited for: some milliseconds.
const HURRIED_AT_ONCE: usize = 32_768;
/// No thread looks for less than this: a look goes through every page that has room, and small collections go all the time.
const LOOKED_FOR_BYTES_MIN: u64 = 4 << 20;
/// Data and what is buried may together exceed the limit by this part of it: a member that evicts is always at its limit.
const EXCESS_DIVISOR: u64 = 32;
/// Between two looks, a thread serves clients for so many times as long as the last one took.
const SERVES_TIMES: u32 = 3;
/// How often memory that no heap holds any more goes back to the system.
const PURGE_EVERY: Duration = Duration::from_millis(50);

/// Takes data to its thread, which ends with this.
pub struct LazyFree {
    queue: Sender<Dropped>,
    bytes: Arc<AtomicU64>,
}

impl LazyFree {
    /// For what this engine drops.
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

    /// It is dropped after what was buried before.
    pub fn bury(&self, dropped: Dropped) {
        self.bytes.fetch_add(dropped.bytes(), Ordering::Relaxed);
        drop(self.queue.send(dropped));
    }
}

/// How many bytes may be buried now. Without a limit nobody knows how much memory there is: then none.
fn room(engine: &Engine) -> u64 {
    let limit = engine.maxmemory_bytes();
    (limit + limit / EXCESS_DIVISOR).saturating_sub(engine.used_bytes())
}

/// Drops data at full speed. Returns once its memory is free.
pub fn drop_at_once(dropped: Dropped) {
    hurry(dropped, &mut Threads);
}

/// Takes all data of a member that discards it. Who is to get other data needs the memory at once.
///
/// A retired member gets none, and soon ends. Until then it forwards its clients' requests, which freeing would hold up (ADR 0020). Its memory is freed
/// when the returned function is dropped, since the process may go on in another generation.
pub fn for_discarded(gate: Arc<Gate>) -> impl Fn(Dropped) + Send + Sync {
    let kept = Mutex::new(Vec::new());
    move |dropped| if gate.is_retired() { kept.lock().push(dropped) } else { drop_at_once(dropped) }
}

/// What is still to be dropped.
struct Buried {
    queue: Receiver<Dropped>,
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

/// The threads that the memory is from.
trait Owners {
    /// Has them look for what came back, and then serve clients for a while. Returns how long the look took.
    fn look_and_serve(&mut self) -> Duration;
    /// Has them look soon, and waits for none of them.
    fn look_soon(&mut self);
    /// Gives back to the system what none of them holds any more.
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

/// Hurries from when there is too much.
fn drop_slowly(mut dropped: Dropped, owners: &mut impl Owners, is_too_much: impl Fn() -> bool) {
    let (mut look, mut purged_at) = (Duration::ZERO, Instant::now());
    // A look also costs what does not depend on how much comes back. It is not to become most of the work where heaps are large.
    while !is_too_much() && drop_for(&mut dropped, look / 2) {
        look = owners.look_and_serve();
        if purged_at.elapsed() > PURGE_EVERY {
            // Here nobody waits for it.
            owners.purge();
            purged_at = Instant::now();
        }
    }
    hurry(dropped, owners);
}

/// Returns whether something may be left.
fn drop_for(dropped: &mut Dropped, span: Duration) -> bool {
    let began = Instant::now();
    while dropped.drop_some(DROPPED_AT_ONCE) > 0 {
        if began.elapsed() >= span {
            return true;
        }
    }
    false
}

fn hurry(mut dropped: Dropped, owners: &mut impl Owners) {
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

    /// Counts what the threads are asked for.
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

    fn flushed() -> Dropped {
        let (engine, value) = (Engine::new(EngineConfig::default()), "v".repeat(100));
        (0..KEYS).for_each(|key| run(&engine, &format!("SET {key} {value}")));
        run(&engine, "FLUSHALL");
        engine.take_dropped()
    }

    /// Buries all of it before the first is dropped.
    fn drop_all(buried: impl IntoIterator<Item = Dropped>, room: u64) -> Counted {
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
        // The first of two makes room for the second.
        let both = drop_all([flushed(), flushed()], bytes * 3 / 2);
        assert!((looks * 9 / 10..looks * 3 / 2).contains(&both.waited), "{both:?}");
    }

    #[test]
    fn threads_look_for_small_collections_only_once_these_were_many() {
        const COLLECTIONS: usize = 4_000;
        let engine = Engine::new(EngineConfig::default());
        let members: String = (0..100).map(|number| format!(" member-{number}")).collect();
        let churned: Vec<Dropped> = (0..COLLECTIONS)
            .map(|_| {
                run(&engine, &format!("SADD set{members}"));
                run(&engine, "DEL set");
                engine.take_dropped()
            })
            .collect();
        let bytes: u64 = churned.iter().map(Dropped::bytes).sum();
        let Counted { waited, asked, purged } = drop_all(churned, 1 << 30);
        assert!(bytes > 4 << 20 && waited > 0, "{bytes} bytes");
        assert!(waited + asked + purged < COLLECTIONS / 50, "{waited}, {asked}, {purged} for {bytes} bytes");
    }
}
