//! Batches the wakeups that announce new writes to other threads. A serving thread announces its writes once, after
//! every ready connection has been polled.
//!
//! Waking another thread costs more than a write. This module tracks whether the current thread has unannounced writes.
//! Other threads do not batch, and announce each write immediately.

use std::cell::RefCell;
use std::task::{Poll, Waker};

thread_local! {
    static BATCH: RefCell<Batch> = const { RefCell::new(Batch::Disabled) };
}

enum Batch {
    /// This thread does not batch.
    Disabled,
    /// No writes yet. The waker belongs to the task that runs [`after_each`].
    Empty(Waker),
    HasWrites,
}

/// Records a write on this thread. Returns whether it will be announced at the end of the batch.
pub fn add_write() -> bool {
    BATCH.with_borrow_mut(|batch| match batch {
        Batch::Disabled => false,
        Batch::HasWrites => true,
        Batch::Empty(announcer) => {
            // The announcing task is scheduled after the connections that are already ready.
            announcer.wake_by_ref();
            *batch = Batch::HasWrites;
            true
        }
    })
}

/// Enables batching on the calling thread, and calls `announce` after each batch that has writes. Must keep running for
/// as long as the thread writes.
pub async fn after_each(announce: impl Fn()) {
    std::future::poll_fn(|cx| {
        if let Batch::HasWrites = BATCH.replace(Batch::Empty(cx.waker().clone())) {
            announce();
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn the_writes_of_all_tasks_that_are_ready_are_announced_together() {
        assert!(!add_write(), "nobody would announce it");
        let (announce, mut announced) = mpsc::unbounded_channel();
        tokio::spawn(after_each(move || announce.send(()).unwrap()));
        for _ in 0..3 {
            let writers: Vec<_> = (0..20).map(|_| tokio::spawn(async { add_write() })).collect();
            for writer in writers {
                assert!(writer.await.unwrap());
            }
            announced.recv().await.unwrap();
            assert!(announced.is_empty());
        }
    }
}
