//! Sends the RDB file that `SYNC` has requested, and closes the connection. Another thread writes the file.
//!
//! The file's length is not known in advance, so it is enclosed in two random markers, as in Redis's diskless
//! replication. A failed transfer lacks the second marker.

use std::future::poll_fn;
use std::io;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use ringmaster_engine::export::ExportError;
use ringmaster_runtime::control_plane::ExportEvent;

use super::Connection;
use crate::proxy::upstream::{ENDED, RAW, mark_with};

const WRITE_TIMEOUT: Duration = Duration::from_secs(120);

impl Connection {
    pub(super) async fn send_rdb(mut self: Box<Self>) {
        // The idle timeout does not apply.
        self.client().blocked.store(true, Ordering::Relaxed);
        let client = self.client().addr.to_string();
        match self.send_file().await {
            Ok(()) => tracing::info!(client, "sent an RDB file for SYNC"),
            Err(error) => return tracing::warn!(client, %error, "failed to send an RDB file for SYNC"),
        }
        // Closing a socket with unread requests would reset it, and drop the end of the file.
        self.discard_input().await;
    }

    async fn send_file(&mut self) -> io::Result<()> {
        let Some(transfer) = self.session.sync.transfer.take() else { return Ok(()) };
        let mark = format!("{:032x}{:08x}", rand::random::<u128>(), rand::random::<u32>());
        let resync = if transfer.is_psync { format!("+FULLRESYNC {mark} 0\r\n") } else { String::new() };
        let mut preamble = Some(format!("{resync}$EOF:{mark}\r\n"));
        let mut events = self.thread.shared.control().export_file(transfer.functions_only);
        let result = loop {
            match events.recv().await {
                Some(ExportEvent::Bytes(bytes)) => {
                    if let Some(preamble) = preamble.take() {
                        self.send_raw(preamble.as_bytes()).await?;
                    }
                    self.send_raw(&bytes).await?;
                    tokio::task::yield_now().await;
                }
                Some(ExportEvent::End(result)) => break result,
                None => break Err(ExportError::NotInSync),
            }
        };
        match &result {
            Ok(()) => self.send_raw(mark.as_bytes()).await?,
            Err(error) if preamble.is_some() => self.send_raw(format!("-ERR {error}\r\n").as_bytes()).await?,
            Err(_) => {}
        }
        if self.session.peer.marks_replies {
            self.write_all(ENDED).await?;
        }
        result.map_err(io::Error::other)
    }

    async fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.session.peer.marks_replies {
            self.write_all(&mark_with(RAW, bytes)).await
        } else {
            self.write_all(bytes).await
        }
    }

    async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let write = poll_fn(|cx| {
                self.client().register(cx.waker());
                if self.client().should_close() {
                    return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
                }
                self.stream.poll_write(cx, bytes)
            });
            let count = tokio::time::timeout(WRITE_TIMEOUT, write).await??;
            self.thread.counters.bytes_written().add(count as u64);
            bytes = bytes.get(count..).unwrap_or_default();
        }
        Ok(())
    }
}
