//! Reads from and writes to a memcached client's socket, and detects when the connection must be closed.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use super::Connection;
use crate::frontend::adapter::Disconnect;
use crate::frontend::connection::let_others_execute;
use crate::state::retirement::poll_close_due;

/// The minimum and maximum size of a read. A read may be larger while a data block is arriving.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// A buffer that grew beyond this is freed once it is empty.
const RETAINED_BYTES_MAX: usize = 2 * READ_BYTES_MAX;

impl Connection {
    /// Waits for more input. The current request needs at least `wanted_bytes` more. May return without reading any.
    pub(super) async fn read(&mut self, wanted_bytes: usize) -> Result<(), Disconnect> {
        let thread = std::rc::Rc::clone(&self.adapter.thread);
        let client = Arc::clone(&self.adapter.session.client);
        let last_read = self.input.len();
        self.offset += self.at as u64;
        self.input.drain(..std::mem::take(&mut self.at));
        let is_idle = self.input.is_empty();
        if client.take_poke() && client.take_shrink_request() && is_idle {
            (self.input, self.output, self.pending) = Default::default();
            self.adapter.shrink();
        } else if is_idle && self.input.capacity() > RETAINED_BYTES_MAX {
            self.input = Vec::new();
        }
        // A data block's declared length is untrusted, so at most double the buffer.
        let usual = (2 * last_read).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        let reserve_bytes = usual.max(wanted_bytes.min(self.input.len())).max(self.input.len() / 4);
        self.record_memory();
        let mut close_timer = None;
        let Self { stream, input, .. } = self;
        poll_fn(|cx| {
            client.register(cx.waker());
            if client.should_close() {
                return Poll::Ready(Err(Disconnect));
            }
            // Allocate a buffer only once the socket is readable, so that thousands of idle connections need none.
            if input.capacity() > 0 || stream.poll_read_ready(cx).is_ready() {
                if input.capacity() - input.len() < usual.min(wanted_bytes.max(READ_BYTES_MIN)) || is_idle {
                    input.reserve_exact(reserve_bytes);
                }
                match stream.poll_read_buf(cx, input) {
                    Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(Err(Disconnect)),
                    Poll::Ready(Ok(count)) => {
                        thread.record_read(&client, count);
                        return Poll::Ready(Ok(()));
                    }
                    Poll::Pending => {}
                }
            }
            if is_idle && poll_close_due(cx, &thread, &client, &mut close_timer).is_ready() {
                return Poll::Ready(Err(Disconnect));
            }
            if client.is_poked() { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Writes all of the output. Nothing is read meanwhile, as in memcached.
    pub(super) async fn write(&mut self) -> Result<(), Disconnect> {
        if self.output.is_empty() {
            return Ok(());
        }
        self.record_memory();
        let_others_execute().await;
        let Self { stream, output, adapter, .. } = self;
        let thread = &adapter.thread;
        let client = &adapter.session.client;
        let mut rest = output.as_slice();
        poll_fn(|cx| {
            while !rest.is_empty() {
                match thread.record_write(client, stream.poll_write(cx, rest)) {
                    Poll::Ready(Err(_)) => return Poll::Ready(Err(Disconnect)),
                    Poll::Ready(Ok(count)) => rest = rest.get(count..).unwrap_or_default(),
                    Poll::Pending => {
                        client.register(cx.waker());
                        return if client.should_close() { Poll::Ready(Err(Disconnect)) } else { Poll::Pending };
                    }
                }
            }
            Poll::Ready(Ok(()))
        })
        .await?;
        output.clear();
        if output.capacity() > RETAINED_BYTES_MAX {
            *output = Vec::new();
        }
        Ok(())
    }

    fn record_memory(&mut self) {
        let Self { stream, adapter, input, output, refills, .. } = self;
        let held = input.capacity() + output.capacity() + stream.held_bytes() + refills.held_bytes();
        adapter.record_memory(held, input.capacity() - input.len());
    }
}
