//! A serving thread announces its writes once for each batch: when every connection that was ready has had its turn.
//!
//! To wake another thread costs more than a write does. Owns whether the present thread has writes to announce. Other threads have no batches, and announce
//! each write at once.

use std::cell::RefCell;
use std::task::{Poll, Waker};

thread_local! {
    static BATCH: RefCell<Batch> = const { RefCell::new(Batch::Never) };
}

enum Batch {
    /// This thread has no batches.
    Never,
    /// The waker is that of the task which announces.
    Empty(Waker),
    HasWrites,
}

/// Notes a write of this thread. Returns whether it will be announced at the end of the batch.
pub fn add_write() -> bool {
    BATCH.with_borrow_mut(|batch| match batch {
        Batch::Never => false,
        Batch::HasWrites => true,
        Batch::Empty(announcer) => {
            // The task queues up behind the connections that are ready.
            announcer.wake_by_ref();
            *batch = Batch::HasWrites;
            true
        }
    })
}

/// Gives the thread that runs this its batches, and calls `announce` after each one that has writes. It has to run for as long as the thread writes.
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
