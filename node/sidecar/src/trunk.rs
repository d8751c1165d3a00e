//! A *trunk* is one socket between a sidecar and a member that carries many *tunnels* (ADR 0057). Both ends use this
//! module.
//!
//! A tunnel behaves like a socket of its own, and carries one link. Its writes only fill the trunk's buffer. The task
//! that [polls](Trunk::poll) the trunk runs after all others that are ready, so one system call sends all their bytes.
//!
//! A tunnel's sender needs *credit* from its receiver. So the trunk can always be read, whichever tunnels are not. The
//! receiver promises more than it could hold, and [takes credit back](Trunk::limit_windows) when its memory fills.

#[cfg(test)]
mod tests;
mod tunnel;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::time::Instant;

pub use self::tunnel::Tunnel;
use self::tunnel::TunnelState;
use crate::frames::{Decoder, InvalidFrame, Kind, number};
use crate::lock;

/// The credit with which each end of a tunnel begins.
pub const FIRST_CREDIT_BYTES: usize = 4 << 10;
/// A sidecar opens tunnels in a trunk only for this long after its handshake.
pub const OPENING_TIME: Duration = Duration::from_secs(300);
/// The most bytes that a tunnel takes in one write, and a trunk reads at once.
pub const WRITE_BYTES_MAX: usize = 320 << 10;
/// While this much is not sent, only short writes are taken.
const OUTPUT_BYTES_MAX: usize = 128 << 10;
/// A write of at least this much goes to a socket without TLS at once: a copy would cost more than the system call.
const DIRECT_BYTES_MIN: usize = 48 << 10;
/// An empty output buffer that is larger than this is freed.
const IDLE_OUTPUT_BYTES_MAX: usize = 16 << 10;
/// The longest payload of a frame other than `Data`.
const CONTROL_BYTES_MAX: usize = 64;

/// Members show a tunnel's number as its client's port, so it is unique among all trunks of a process.
static LAST_TUNNEL: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Holds bytes from a socket until they are in their tunnels.
    static INPUT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// What a trunk runs on.
pub trait Socket {
    /// Appends to `into`, and returns how many bytes. 0 is the end of the input.
    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>>;

    /// Writes and removes all of `output`.
    fn poll_write_all(&mut self, cx: &mut Context<'_>, output: &mut Vec<u8>) -> Poll<io::Result<()>>;
}

/// One end of a trunk. Clones share it.
#[derive(Clone, Debug)]
pub struct Trunk(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    decoder: Decoder,
    tunnels: Tunnels,
    output: Output,
    /// The tunnels that wait for room in the output, oldest first.
    writers: VecDeque<u64>,
    window_bytes_max: usize,
    /// The trunk ends with its last tunnel.
    is_withdrawn: bool,
    has_ended: bool,
    /// When an answer was first expected, if nothing has arrived since.
    unanswered_since: Option<Instant>,
}

#[derive(Debug, Default)]
struct Tunnels {
    open: BTreeMap<u64, TunnelState>,
    last_opened: u64,
    /// The tunnel of the frames that arrive.
    selected: u64,
    /// What has arrived in all tunnels, and is not read yet.
    input_bytes: usize,
}

#[derive(Debug, Default)]
struct Output {
    bytes: Vec<u8>,
    /// The tunnel of the last frame.
    selected: u64,
    /// Wakes the task that polls the trunk.
    waker: Option<Waker>,
    /// Another descriptor of the trunk's socket, if that has no TLS.
    direct: Option<TcpStream>,
}

impl Default for Trunk {
    fn default() -> Self {
        let mut state = State { window_bytes_max: usize::MAX, ..State::default() };
        (state.decoder.bytes_max, state.decoder.ticket_bytes_max) = (CONTROL_BYTES_MAX, CONTROL_BYTES_MAX);
        Self(Arc::new(state.into()))
    }
}

impl Trunk {
    /// A member's end, which first sends this payload of `Welcome`.
    #[must_use]
    pub fn welcoming(payload: &[u8]) -> Self {
        let trunk = Self::default();
        Kind::Welcome.encode(payload, &mut trunk.state().output.bytes);
        trunk
    }

    /// Lets long writes skip the buffer. `socket` must be the one with which the trunk is polled, and have no TLS.
    pub fn write_directly_to(&self, socket: impl AsFd) {
        self.state().output.direct = socket.as_fd().try_clone_to_owned().ok().map(TcpStream::from);
    }

    /// Opens a tunnel. Only the sidecar does.
    #[must_use]
    pub fn open(&self) -> Tunnel {
        let State { tunnels, output, unanswered_since, .. } = &mut *self.state();
        let id = LAST_TUNNEL.fetch_add(1, Ordering::Relaxed) + 1;
        tunnels.add(id);
        output.selected = id;
        output.send(id, Kind::Open, &id.to_be_bytes());
        unanswered_since.get_or_insert_with(Instant::now);
        Tunnel::new(self.clone(), id)
    }

    /// Moves bytes between the socket and the tunnels, until the trunk has ended. `accept` gets the tunnels that the
    /// other end opens.
    pub fn poll(&self, cx: &mut Context<'_>, socket: &mut impl Socket, accept: impl FnMut(Tunnel)) -> Poll<()> {
        let mut opened = Vec::new();
        let polled = self.state().poll(cx, socket, &mut opened);
        opened.into_iter().map(|id| Tunnel::new(self.clone(), id)).for_each(accept);
        polled.map(|_| self.end())
    }

    /// Ends the trunk at once. Its tunnels can still read what has arrived.
    pub fn end(&self) {
        let state = &mut *self.state();
        state.has_ended = true;
        (state.output.bytes, state.output.direct) = (Vec::new(), None);
        state.output.wake();
        state.tunnels.open.values_mut().for_each(TunnelState::wake_all);
    }

    /// Limits the window of each tunnel to about this much, and takes back the credit above it. Only bytes that are
    /// already on their way still arrive.
    pub fn limit_windows(&self, bytes: usize) {
        let State { tunnels, output, window_bytes_max, .. } = &mut *self.state();
        // With a few steps, this rarely has to visit the tunnels.
        let bytes = 1 << bytes.max(FIRST_CREDIT_BYTES).ilog2();
        if bytes < std::mem::replace(window_bytes_max, bytes) {
            tunnels.open.iter_mut().for_each(|(id, tunnel)| tunnel.revoke((*id, output), bytes));
        }
    }

    /// What the tunnels have not read yet.
    #[must_use]
    pub fn input_bytes(&self) -> usize {
        self.state().tunnels.input_bytes
    }

    /// The memory of the bytes that wait to be sent.
    #[must_use]
    pub fn output_bytes(&self) -> usize {
        self.state().output.bytes.capacity()
    }

    /// Marks the trunk as one that gets no more tunnels.
    pub(crate) fn withdraw(&self) {
        let state = &mut *self.state();
        state.is_withdrawn = true;
        state.output.wake();
    }

    /// How many tunnels are open, unless the trunk gets no more.
    pub(crate) fn load(&self) -> Option<usize> {
        let state = self.state();
        (!state.is_withdrawn && !state.has_ended).then(|| state.tunnels.open.len())
    }

    pub(crate) fn expect_answer(&self) {
        self.state().unanswered_since.get_or_insert_with(Instant::now);
    }

    /// For how long an answer has been expected, and nothing has arrived.
    pub(crate) fn silence(&self) -> Duration {
        self.state().unanswered_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl State {
    fn poll(&mut self, cx: &mut Context<'_>, socket: &mut impl Socket, opened: &mut Vec<u64>) -> Poll<io::Result<()>> {
        if self.has_ended || self.is_withdrawn && self.tunnels.open.is_empty() {
            return Poll::Ready(Ok(()));
        }
        // The second read usually finds the socket drained, without a system call. If not, the tunnels go first.
        if self.poll_receive(cx, socket, opened)?.is_ready() && self.poll_receive(cx, socket, opened)?.is_ready() {
            cx.waker().wake_by_ref();
        }
        if socket.poll_write_all(cx, &mut self.output.bytes)?.is_ready() {
            if self.output.bytes.capacity() > IDLE_OUTPUT_BYTES_MAX {
                self.output.bytes = Vec::new();
            }
            self.wake_writers(cx);
        }
        self.output.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut impl Socket,
        opened: &mut Vec<u64>,
    ) -> Poll<io::Result<()>> {
        let mut input = INPUT.take();
        input.reserve(WRITE_BYTES_MAX);
        let read = socket.poll_read(cx, &mut input);
        let decoded = self.decoder.feed(&input, |kind, payload| self.tunnels.receive(kind, payload, opened));
        input.clear();
        INPUT.set(input);
        decoded?;
        if ready!(read)? == 0 {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        self.unanswered_since = None;
        Poll::Ready(Ok(()))
    }

    /// Wakes only as many writers as the empty output has room for.
    fn wake_writers(&mut self, cx: &Context<'_>) {
        let mut wanted_bytes = 0;
        while wanted_bytes < OUTPUT_BYTES_MAX
            && let Some(id) = self.writers.pop_front()
        {
            wanted_bytes += self.tunnels.open.get_mut(&id).map_or(0, TunnelState::take_turn);
        }
        if !self.writers.is_empty() {
            // Those that were woken may no longer want to write.
            cx.waker().wake_by_ref();
        }
    }
}

impl Tunnels {
    fn add(&mut self, id: u64) {
        self.last_opened = id;
        self.open.insert(id, TunnelState::default());
    }

    fn receive(&mut self, kind: Kind, payload: &[u8], opened: &mut Vec<u64>) -> Result<(), InvalidFrame> {
        match kind {
            Kind::Select => self.selected = number(payload)?,
            Kind::Open => {
                self.selected = number(payload).ok().filter(|id| *id > self.last_opened).ok_or(InvalidFrame)?;
                self.add(self.selected);
                opened.push(self.selected);
            }
            // This end may have closed the tunnel while the frame was on its way.
            _ if let Some(tunnel) = self.open.get_mut(&self.selected) => {
                self.input_bytes += tunnel.receive(kind, payload)?
            }
            _ => {}
        }
        Ok(())
    }
}

impl Output {
    fn send(&mut self, tunnel: u64, kind: Kind, payload: &[u8]) {
        self.select(tunnel);
        kind.encode(payload, &mut self.bytes);
    }

    /// Sends the concatenation of `parts`, which has `len` bytes, as one frame.
    fn send_data<'a>(&mut self, tunnel: u64, parts: impl Iterator<Item = &'a [u8]> + Clone, len: usize) {
        self.select(tunnel);
        self.bytes.extend(Kind::Data.header(len));
        let mut written = 0;
        if let Some(socket) = self.direct.as_mut().filter(|_| len >= DIRECT_BYTES_MIN) {
            let mut slices = vec![IoSlice::new(&self.bytes)];
            parts.clone().for_each(|part| slices.push(IoSlice::new(part)));
            // A failure shows when the trunk is polled.
            written = socket.write_vectored(&slices).unwrap_or(0);
            written -= self.bytes.drain(..written.min(self.bytes.len())).len();
        }
        self.bytes.reserve(len - written);
        for part in parts {
            self.bytes.extend_from_slice(part.get(written..).unwrap_or_default());
            written = written.saturating_sub(part.len());
        }
    }

    /// Prepares a frame of this tunnel.
    fn select(&mut self, tunnel: u64) {
        if std::mem::replace(&mut self.selected, tunnel) != tunnel {
            Kind::Select.encode(&tunnel.to_be_bytes(), &mut self.bytes);
        }
        self.wake();
    }

    fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}
