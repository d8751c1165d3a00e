//! Makes long requests wait their turn before they are read, so that together they stay within the clients' memory.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, spawn_local, yield_now};
use tokio::time::{sleep, timeout};

use super::registry::Client;

/// A shorter request never waits.
pub(crate) const LONG_REQUEST_BYTES: usize = 1 << 20;
/// The requests of one queue may take 1/N of the clients' memory. A forwarded request is held twice.
const MEMORY_DIVISOR: usize = 4;
/// That memory is handed out in this many parts. A larger request takes them all.
const PARTS: usize = 1_024;
/// A turn ends once its sender has been silent this long, so that a stalled client does not stop the others.
const SILENCE_MAX: Duration = Duration::from_millis(200);
/// A turn ends after this time in any case.
const TURN_MAX: Duration = Duration::from_secs(2);

/// One queue for clients, and one for other members. With one for both, two members could wait for each other.
#[derive(Debug)]
pub(crate) struct LongRequests([Arc<Semaphore>; 2]);

/// A request's place in a queue. Dropping it lets the next request begin.
#[derive(Debug)]
pub(crate) struct Turn {
    /// The request's offset in its connection's stream, and the length for which it has joined.
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
    stage: Rc<Cell<Stage>>,
    /// A task keeps the time, because the connection's own may be busy with a script.
    task: AbortHandle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting,
    Arriving,
    Arrived,
}

impl Default for LongRequests {
    fn default() -> Self {
        Self([(); 2].map(|()| Arc::new(Semaphore::new(PARTS))))
    }
}

impl LongRequests {
    /// Wakes the client when its turn begins. `None` if the clients' memory has no limit.
    pub(crate) fn join(&self, client: &Arc<Client>, (offset, bytes): (u64, usize), limit_bytes: usize) -> Option<Turn> {
        let parts = bytes.checked_div(limit_bytes / MEMORY_DIVISOR / PARTS)?.min(PARTS) as u32;
        let queue = Arc::clone(self.0.get(usize::from(client.addr.is_forwarded()))?);
        let stage = Rc::new(Cell::new(Stage::Waiting));
        let task = spawn_local(take_turn(queue, parts, Arc::clone(client), Rc::clone(&stage)));
        Some(Turn { offset, bytes, stage, task: task.abort_handle() })
    }
}

async fn take_turn(queue: Arc<Semaphore>, parts: u32, client: Arc<Client>, stage: Rc<Cell<Stage>>) {
    let _parts = queue.acquire_many(parts).await;
    stage.set(Stage::Arriving);
    client.wake();
    let until_silent = async {
        let mut bytes = None;
        while bytes.replace(client.bytes_read.read()) != bytes || stage.get() == Stage::Arrived {
            sleep(SILENCE_MAX).await;
            // If this thread was busy, the connection reads first.
            yield_now().await;
        }
    };
    let _either_way = timeout(TURN_MAX, until_silent).await;
}

impl Turn {
    pub(crate) fn has_begun(&self) -> bool {
        self.stage.get() != Stage::Waiting
    }

    /// Records that the request is complete, so that its sender's silence no longer ends the turn.
    pub(crate) fn record_arrival(&self) {
        self.stage.set(Stage::Arrived);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.task.abort();
    }
}
