//! One end of a tunnel: its reads, its writes, and the credit for both.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{FIRST_CREDIT_BYTES, OUTPUT_BYTES_MAX, Output, State, Trunk, WRITE_BYTES_MAX};
use crate::frames::{InvalidFrame, Kind, number};
use crate::link::IDLE_BYTES_MAX;

/// A write of at most this much passes longer ones that wait for room in the trunk.
const SHORT_BYTES_MAX: usize = 4 << 10;

/// Dropping it closes the tunnel. The other end can still read all that was written.
#[derive(Debug)]
pub struct Tunnel {
    trunk: Trunk,
    id: u64,
    /// How much the other end may send ahead of this end's reads, unless the trunk has a lower limit.
    pub window_bytes: usize,
}

#[derive(Debug)]
pub(super) struct TunnelState {
    pub(super) input: VecDeque<u8>,
    /// The largest window so far, which bounds the input.
    input_bytes_max: usize,
    /// The credit that this end has given, less what it has read, and the credit that it has. Both are negative if
    /// credit was taken back after it had been used.
    granted_bytes: isize,
    credit_bytes: isize,
    /// How much the tunnel waits to write, while it is among the trunk's `writers`.
    wanted_bytes: Option<usize>,
    /// The other end has sent all its bytes, and it has closed the tunnel.
    is_finished: bool,
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Tunnel {
    pub(super) fn new(trunk: Trunk, id: u64) -> Self {
        Self { trunk, id, window_bytes: FIRST_CREDIT_BYTES }
    }

    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn trunk(&self) -> &Trunk {
        &self.trunk
    }

    /// Passes up to `bytes_max` bytes to `take`, which must not use the trunk. They are empty at the end of the input.
    pub fn read<T>(&self, waker: Option<&Waker>, bytes_max: usize, take: impl FnOnce(&[u8]) -> T) -> Poll<T> {
        let State { tunnels, output, window_bytes_max, has_ended, .. } = &mut *self.trunk.state();
        let Some(tunnel) = tunnels.open.get_mut(&self.id) else { return Poll::Ready(take(&[])) };
        let is_over = *has_ended || tunnel.is_finished;
        if !is_over {
            tunnel.grant((self.id, output), self.window_bytes.min(*window_bytes_max), 2);
        }
        if !is_over && tunnel.input.is_empty() {
            register(&mut tunnel.reader, waker);
            return Poll::Pending;
        }
        let (bytes, _) = tunnel.input.as_slices();
        let count = bytes.len().min(bytes_max);
        let taken = take(bytes.split_at(count).0);
        tunnel.input.drain(..count);
        if tunnel.input.is_empty() && tunnel.input.capacity() > IDLE_BYTES_MAX {
            tunnel.input = VecDeque::new();
        }
        tunnel.granted_bytes -= count.cast_signed();
        tunnels.input_bytes -= count;
        Poll::Ready(taken)
    }

    /// Queues the start of the concatenation of `parts`, and returns its length. Without bytes, it waits until any write
    /// would be taken.
    pub fn write(&self, waker: Option<&Waker>, parts: &[&[u8]]) -> Poll<io::Result<usize>> {
        let State { tunnels, output, writers, window_bytes_max, has_ended, .. } = &mut *self.trunk.state();
        let Some(tunnel) = tunnels.open.get_mut(&self.id).filter(|tunnel| !*has_ended && !tunnel.is_closed) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let credit_bytes = usize::try_from(tunnel.credit_bytes).unwrap_or(0);
        let count = parts.iter().map(|part| part.len()).sum::<usize>().min(credit_bytes).min(WRITE_BYTES_MAX);
        let spare_bytes = if (1..=SHORT_BYTES_MAX).contains(&count) { WRITE_BYTES_MAX + OUTPUT_BYTES_MAX } else { 0 };
        let is_full = output.bytes.len() >= OUTPUT_BYTES_MAX + spare_bytes;
        if is_full || credit_bytes == 0 {
            if is_full && tunnel.wanted_bytes.replace(count).is_none() {
                writers.push_back(self.id);
            }
            register(&mut tunnel.writer, waker);
            return Poll::Pending;
        }
        // Credit that travels with other bytes costs no system call, so it is given earlier than in a read.
        tunnel.grant((self.id, output), self.window_bytes.min(*window_bytes_max), 8);
        tunnel.credit_bytes -= count.cast_signed();
        let starts = parts.iter().scan(count, |left, part| {
            let (start, _) = part.split_at(part.len().min(*left));
            *left -= start.len();
            Some(start)
        });
        if count > 0 {
            output.send_data(self.id, starts, count);
        }
        Poll::Ready(Ok(count))
    }

    /// Shuts down the sending side.
    pub fn finish(&self) {
        self.trunk.state().send_unless_ended(self.id, Kind::Finish);
    }

    /// Whether the other end sends no more, even if unread bytes are left. If not, `waker` is woken when that changes.
    #[must_use]
    pub fn is_finished(&self, waker: &Waker) -> bool {
        let State { tunnels, has_ended, .. } = &mut *self.trunk.state();
        tunnels.open.get_mut(&self.id).is_none_or(|tunnel| {
            register(&mut tunnel.reader, Some(waker));
            *has_ended || tunnel.is_finished
        })
    }

    /// The memory of the bytes that are not read yet.
    #[must_use]
    pub fn input_bytes(&self) -> usize {
        self.trunk.state().tunnels.open.get(&self.id).map_or(0, |tunnel| tunnel.input.capacity())
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        let state = &mut *self.trunk.state();
        state.tunnels.input_bytes -= state.tunnels.open.remove(&self.id).map_or(0, |tunnel| tunnel.input.len());
        state.send_unless_ended(self.id, Kind::End);
    }
}

impl State {
    fn send_unless_ended(&mut self, tunnel: u64, kind: Kind) {
        if !self.has_ended {
            self.output.send(tunnel, kind, &[]);
        }
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.read(Some(cx.waker()), into.remaining(), |bytes| into.put_slice(bytes)).map(Ok)
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(Some(cx.waker()), &[bytes])
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finish();
        Poll::Ready(Ok(()))
    }
}

impl Default for TunnelState {
    fn default() -> Self {
        Self {
            input: VecDeque::new(),
            input_bytes_max: FIRST_CREDIT_BYTES,
            granted_bytes: FIRST_CREDIT_BYTES.cast_signed(),
            credit_bytes: FIRST_CREDIT_BYTES.cast_signed(),
            wanted_bytes: None,
            is_finished: false,
            is_closed: false,
            reader: None,
            writer: None,
        }
    }
}

impl TunnelState {
    /// Handles a frame from the other end. Returns how many bytes it has added to the input.
    pub(super) fn receive(&mut self, kind: Kind, payload: &[u8]) -> Result<usize, InvalidFrame> {
        match kind {
            Kind::Data if self.is_finished || self.input.len() + payload.len() > self.input_bytes_max => {
                return Err(InvalidFrame);
            }
            Kind::Data => {
                self.input.extend(payload);
                wake(&mut self.reader);
                return Ok(payload.len());
            }
            Kind::Credit => {
                self.credit_bytes = self.credit_bytes.saturating_add(number(payload)?.cast_signed() as isize);
                wake(&mut self.writer);
            }
            Kind::Finish | Kind::End => {
                self.is_finished = true;
                self.is_closed |= kind == Kind::End;
                self.wake_all();
            }
            _ => {}
        }
        Ok(0)
    }

    /// Fills the window, if at least 1/`divisor` of it is missing.
    fn grant(&mut self, sender: (u64, &mut Output), window_bytes: usize, divisor: usize) {
        if self.granted_bytes <= (window_bytes - window_bytes / divisor).cast_signed() {
            self.input_bytes_max = self.input_bytes_max.max(window_bytes);
            self.set_granted(sender, window_bytes);
        }
    }

    pub(super) fn revoke(&mut self, sender: (u64, &mut Output), window_bytes: usize) {
        if self.granted_bytes > window_bytes.cast_signed() {
            self.set_granted(sender, window_bytes);
        }
    }

    fn set_granted(&mut self, (id, output): (u64, &mut Output), bytes: usize) {
        let change = bytes.cast_signed() - std::mem::replace(&mut self.granted_bytes, bytes.cast_signed());
        output.send(id, Kind::Credit, &(change as i64).to_be_bytes());
    }

    /// Wakes the writer, and returns how much it has wanted to write.
    pub(super) fn take_turn(&mut self) -> usize {
        wake(&mut self.writer);
        self.wanted_bytes.take().unwrap_or(0)
    }

    pub(super) fn wake_all(&mut self) {
        [&mut self.reader, &mut self.writer].into_iter().for_each(wake);
    }
}

fn register(slot: &mut Option<Waker>, waker: Option<&Waker>) {
    if let Some(waker) = waker.filter(|waker| !slot.as_ref().is_some_and(|known| known.will_wake(waker))) {
        *slot = Some(waker.clone());
    }
}

fn wake(slot: &mut Option<Waker>) {
    slot.take().into_iter().for_each(Waker::wake);
}
