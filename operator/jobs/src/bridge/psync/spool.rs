//! A bounded queue of bytes in a temporary file. A source disconnects a replica that reads slowly, so its replication
//! stream is buffered here.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;

use crate::backup::Failure;
use crate::bridge::spool_failed;

pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// The file is a ring buffer, for one writer and one reader.
pub(super) struct Spool {
    file: Arc<File>,
    capacity: usize,
    queue: watch::Sender<Queue>,
}

#[derive(Clone, Copy, Default)]
struct Queue {
    start: usize,
    len: usize,
    is_closed: bool,
}

impl Spool {
    pub(super) fn new(folder: &Path, capacity: usize) -> Result<Self, Failure> {
        let file = Arc::new(tempfile::tempfile_in(folder).map_err(spool_failed)?);
        Ok(Self { file, capacity, queue: watch::Sender::default() })
    }

    /// Waits while the spool is full.
    pub(super) async fn write(&self, mut bytes: Bytes) -> Result<(), Failure> {
        while !bytes.is_empty() {
            let Queue { mut start, len, .. } = self.wait_until(|queue| queue.len < self.capacity).await;
            if len == 0 {
                // Restart at offset 0, so that the file grows only as far as the reader lags.
                start = 0;
                self.queue.send_modify(|queue| queue.start = 0);
            }
            let at = (start + len) % self.capacity;
            let count = bytes.len().min(self.capacity - at.max(len));
            let part = bytes.split_to(count);
            self.with_file(move |file| file.write_all_at(&part, at as u64)).await?;
            self.queue.send_modify(|queue| queue.len += count);
        }
        Ok(())
    }

    pub(super) fn close(&self) {
        self.queue.send_modify(|queue| queue.is_closed = true);
    }

    /// Returns once [`read`](Self::read) would not wait for the writer.
    pub(super) async fn readable(&self) {
        self.wait_until(|queue| queue.len > 0 || queue.is_closed).await;
    }

    /// Returns `None` once the spool is closed and empty.
    pub(super) async fn read(&self) -> Result<Option<Vec<u8>>, Failure> {
        self.readable().await;
        let Queue { start, len, .. } = *self.queue.borrow();
        let count = len.min(self.capacity - start).min(CHUNK_BYTES);
        let mut bytes = vec![0; count];
        let bytes = self.with_file(move |file| file.read_exact_at(&mut bytes, start as u64).map(|()| bytes)).await?;
        self.queue.send_modify(|queue| (queue.start, queue.len) = ((start + count) % self.capacity, queue.len - count));
        Ok((count > 0).then_some(bytes))
    }

    async fn wait_until(&self, condition: impl FnMut(&Queue) -> bool) -> Queue {
        self.queue.subscribe().wait_for(condition).await.map(|queue| *queue).unwrap_or_default()
    }

    async fn with_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let file = Arc::clone(&self.file);
        tokio::task::spawn_blocking(move || work(&file)).await.map_err(super::task_failure)?.map_err(spool_failed)
    }
}
