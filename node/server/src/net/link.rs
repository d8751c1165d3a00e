//! The member's end of a sidecar's link (ADR 0050). To a connection it looks like the client's own socket: reads yield
//! the application's bytes, and writes become frames.
//!
//! Writes are only queued. The task that runs the connection flushes the link whenever the connection waits, so a reply
//! and its `Ack` share a system call. Only a long string is written at once, because copying it would cost more.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ringmaster_sidecar::frames::{Begin, CHUNK_BYTES_MAX, Decoder, Identity, InvalidFrame, Kind, number};
use tokio::time::{Sleep, sleep, timeout};

use super::stream::ClientStream;

/// How long a subscriber's former member still receives its messages once the next member does. It is the longest
/// delay between two members' copies of a message that loses none.
pub(crate) const OVERLAP: Duration = Duration::from_secs(1);
/// After `Begin`, a sidecar sends no frame with more than this, except for streams.
const CONTROL_BYTES_MAX: usize = 64;
/// How long the sidecar may take to read the last frames, and then to close the link.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of a long string one system call writes at most.
const DIRECT_BYTES_MAX: usize = 32 * CHUNK_BYTES_MAX;
/// An empty buffer that is larger than this is freed.
const IDLE_BYTES_MAX: usize = 1 << 10;

thread_local! {
    /// Holds bytes from the socket until they are decoded.
    static FRAMES: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

#[derive(Debug)]
pub(crate) struct Link(RefCell<State>);

#[derive(Debug)]
struct State {
    stream: ClientStream,
    decoder: Decoder,
    output: Vec<u8>,
    /// The application's bytes that were read to learn that there are some.
    input: Vec<u8>,
    /// After `Handover`: the input that is still to be returned, and its length.
    returning: VecDeque<Vec<u8>>,
    returning_bytes: usize,
    received: Received,
    /// The sidecar has shut down its sending side, or is gone.
    is_closed: bool,
    /// The offset of the last `Ack`. `None` if output has followed it.
    acknowledged: Option<u64>,
    /// The offset from which on this member has promised receipts.
    receipts_from: Option<u64>,
    phase: Phase,
}

/// What the sidecar has sent besides the application's bytes.
#[derive(Debug, Default)]
struct Received {
    identity: Option<Identity>,
    /// How much input has arrived, and how much of it the sidecar knows to be answered.
    input_bytes: u64,
    answered: u64,
    has_begun: bool,
    begin: Vec<u8>,
    /// `Begin` has announced carried messages.
    may_carry: bool,
    is_ready: bool,
    has_stopped: bool,
    news: News,
}

/// What has arrived since the last call of [`Link::take_news`].
#[derive(Debug, Default)]
pub(crate) struct News {
    pub(crate) is_ready: bool,
    pub(crate) carried: Vec<u8>,
    pub(crate) has_carry_ended: bool,
}

#[derive(Debug)]
enum Phase {
    Serving,
    /// The session is handed over, and output is for the next member. The end of the input is reported only after the
    /// timer, which starts when the sidecar releases the link.
    Carrying(Option<Pin<Box<Sleep>>>),
}

impl Link {
    pub(crate) fn new(stream: ClientStream) -> Self {
        Self(RefCell::new(State {
            stream,
            decoder: Decoder::default(),
            output: Vec::new(),
            input: Vec::new(),
            returning: VecDeque::new(),
            returning_bytes: 0,
            received: Received::default(),
            is_closed: false,
            acknowledged: Some(0),
            receipts_from: None,
            phase: Phase::Serving,
        }))
    }

    pub(crate) fn send(&self, kind: Kind, payload: &[u8]) {
        kind.encode(payload, &mut self.0.borrow_mut().output);
    }

    /// Shows the sidecar that this process is alive, unless other frames are waiting to do so.
    pub(crate) fn send_heartbeat(&self) {
        if self.0.borrow().output.is_empty() {
            self.send(Kind::Pong, &[]);
        }
    }

    /// Tells the sidecar that the output so far answers the input up to `offset`, and ends with a whole reply.
    pub(crate) fn acknowledge(&self, offset: u64, ticket: Option<&[u8]>) {
        let state = &mut *self.0.borrow_mut();
        if let Some(ticket) = ticket {
            Kind::Ticket.encode(ticket, &mut state.output);
        }
        if state.acknowledged.replace(offset) != Some(offset) || ticket.is_some() {
            Kind::Ack.encode(&offset.to_be_bytes(), &mut state.output);
        }
    }

    /// Whether the last `Ack` was for `offset`, and no output has followed it.
    pub(crate) fn rests_at(&self, offset: u64) -> bool {
        self.0.borrow().acknowledged == Some(offset)
    }

    /// Tells the sidecar that the writes in all further input leave receipts.
    pub(crate) fn promise_receipts(&self) {
        let State { receipts_from, received, output, .. } = &mut *self.0.borrow_mut();
        Kind::Receipts.encode(&receipts_from.insert(received.input_bytes).to_be_bytes(), output);
    }

    pub(crate) fn receipts_from(&self) -> Option<u64> {
        self.0.borrow().receipts_from
    }

    /// `None` for a sidecar that does not name its requests.
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.0.borrow().received.identity
    }

    /// The sidecar will not offer the input before this offset again.
    pub(crate) fn answered(&self) -> u64 {
        self.0.borrow().received.answered
    }

    /// Waits for the sidecar's `Begin`, and returns its payload. `None` if the link ends first.
    pub(crate) fn poll_begin(&self, cx: &mut Context<'_>) -> Poll<Option<Vec<u8>>> {
        let state = &mut *self.0.borrow_mut();
        while !state.received.has_begun && !state.is_closed {
            ready!(state.poll_buffer(cx));
        }
        Poll::Ready(state.received.has_begun.then(|| std::mem::take(&mut state.received.begin)))
    }

    /// Whether the sidecar has opened its link to the next member, and the application may still send requests.
    pub(crate) fn is_ready(&self) -> bool {
        let state = self.0.borrow();
        state.received.is_ready && !state.is_closed
    }

    /// Tells the sidecar to close its link to a suggested member.
    pub(crate) fn withdraw_suggestion(&self) {
        self.0.borrow_mut().received.is_ready = false;
        self.send(Kind::Suggest, &[]);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.borrow().is_closed
    }

    pub(crate) fn has_handed_over(&self) -> bool {
        matches!(self.0.borrow().phase, Phase::Carrying(_))
    }

    pub(crate) fn take_news(&self) -> News {
        std::mem::take(&mut self.0.borrow_mut().received.news)
    }

    /// Sends the ticket, and returns `unexecuted` and all later input to the sidecar. `can_queue` says whether to read
    /// on while this many bytes wait to be returned.
    pub(crate) async fn hand_over(
        &self,
        ticket: &[u8],
        unexecuted: &[u8],
        can_queue: impl Fn(usize) -> bool,
    ) -> io::Result<()> {
        self.send(Kind::Handover, ticket);
        self.0.borrow_mut().queue_for_return(unexecuted);
        poll_fn(|cx| self.0.borrow_mut().poll_return(cx, &can_queue)).await?;
        self.send(Kind::Return, &[]);
        self.0.borrow_mut().phase = Phase::Carrying(None);
        Ok(())
    }

    /// Sends the remaining frames, and waits until the sidecar has closed the link. Closing it with unread input would
    /// reset it, and drop those frames.
    pub(crate) async fn close(self) {
        if let Ok(Ok(())) = timeout(FLUSH_TIMEOUT, poll_fn(|cx| self.poll_flush(cx))).await {
            let mut stream = self.0.into_inner().stream;
            stream.shutdown_write();
            drop(timeout(CLOSE_TIMEOUT, stream.discard_to_end(IDLE_BYTES_MAX)).await);
        }
    }

    pub(crate) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().poll_flush(cx)
    }

    pub(super) fn is_over_tls(&self) -> bool {
        self.0.borrow().stream.is_over_tls()
    }

    pub(crate) fn held_bytes(&self) -> usize {
        let State { stream, decoder, output, input, returning_bytes, .. } = &*self.0.borrow();
        stream.held_bytes() + decoder.held_bytes() + output.capacity() + input.capacity() + returning_bytes
    }

    pub(super) fn has_peer_closed(&self, cx: &mut Context<'_>) -> bool {
        let state = self.0.borrow();
        state.is_closed || state.stream.has_peer_closed(cx)
    }

    pub(super) fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.0.borrow_mut();
        while state.input.is_empty() && !state.is_closed {
            ready!(state.poll_buffer(cx));
        }
        state.poll_overlap(cx).map(Ok)
    }

    pub(super) fn poll_read_buf(&self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        let state = &mut *self.0.borrow_mut();
        let before = into.len();
        into.append(&mut std::mem::take(&mut state.input));
        while into.len() == before && !state.is_closed {
            ready!(state.poll_decode(cx, into));
        }
        state.poll_overlap(cx).map(|()| Ok(into.len() - before))
    }

    /// Takes what [`Self::poll_read_ready`] has found.
    pub(super) fn try_read_buf(&self, into: &mut Vec<u8>) -> io::Result<usize> {
        let state = &mut *self.0.borrow_mut();
        let input = std::mem::take(&mut state.input);
        into.extend_from_slice(&input);
        if input.is_empty() && !state.is_closed { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(input.len()) }
    }

    pub(super) fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.0.borrow_mut();
        if state.output.len() < CHUNK_BYTES_MAX { Poll::Ready(Ok(())) } else { state.poll_flush(cx) }
    }

    /// Queues the start of the concatenation of `parts`, and returns its length.
    pub(super) fn try_write<'a>(&self, parts: impl Iterator<Item = &'a [u8]>) -> io::Result<usize> {
        let state = &mut *self.0.borrow_mut();
        let kind = if let Phase::Serving = state.phase { Kind::Data } else { Kind::Carry };
        let mut count = 0;
        for part in parts.filter(|part| !part.is_empty()) {
            if state.output.len() >= CHUNK_BYTES_MAX {
                break;
            }
            let mut taken = if part.len() >= CHUNK_BYTES_MAX { state.write_directly(kind, part) } else { 0 };
            if taken == 0 {
                let start = part.get(..CHUNK_BYTES_MAX).unwrap_or(part);
                kind.encode(start, &mut state.output);
                taken = start.len();
            }
            (count, state.acknowledged) = (count + taken, None);
            if taken < part.len() {
                break;
            }
        }
        if count == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(count) }
    }
}

impl State {
    /// Writes the queued frames and the start of `bytes` without copying them, and returns the length of that start.
    /// If the socket takes only a part of a frame, the rest is queued. A failure shows when the link is flushed.
    fn write_directly(&mut self, kind: Kind, bytes: &[u8]) -> usize {
        let ClientStream::Plain(socket) = &self.stream else { return 0 };
        let chunks = bytes.get(..DIRECT_BYTES_MAX).unwrap_or(bytes).chunks(CHUNK_BYTES_MAX);
        let frames: Vec<_> = chunks.map(|chunk| (kind.header(chunk), chunk)).collect();
        let parts = frames.iter().flat_map(|(header, chunk)| [&header[..], chunk]);
        let slices: Vec<_> = std::iter::once(&self.output[..]).chain(parts).map(IoSlice::new).collect();
        let mut written = socket.try_write_vectored(&slices).unwrap_or(0);
        written -= self.output.drain(..written.min(self.output.len())).len();
        let mut taken = 0;
        for (header, chunk) in &frames {
            if written == 0 {
                break;
            }
            for part in [&header[..], chunk] {
                self.output.extend_from_slice(part.get(written..).unwrap_or_default());
                written = written.saturating_sub(part.len());
            }
            taken += chunk.len();
        }
        taken
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(self.stream.poll_write(cx, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => drop(self.output.drain(..count)),
            }
        }
        if self.output.capacity() > IDLE_BYTES_MAX {
            self.output = Vec::new();
        }
        Poll::Ready(Ok(()))
    }

    /// Returns input as it arrives, until the sidecar has stopped sending it. Reads on while the sidecar does not: its
    /// application may read the last replies only after it has sent a whole pipeline.
    fn poll_return(&mut self, cx: &mut Context<'_>, can_queue: impl Fn(usize) -> bool) -> Poll<io::Result<()>> {
        loop {
            let input = std::mem::take(&mut self.input);
            self.queue_for_return(&input);
            while self.poll_flush(cx)?.is_ready()
                && let Some(chunk) = self.returning.pop_front()
            {
                Kind::Return.encode(&chunk, &mut self.output);
                self.returning_bytes -= chunk.len();
            }
            let has_all = self.received.has_stopped || self.is_closed;
            if !self.returning.is_empty() && (has_all || !can_queue(self.returning_bytes)) {
                return Poll::Pending;
            }
            if has_all {
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_buffer(cx));
        }
    }

    fn queue_for_return(&mut self, input: &[u8]) {
        self.returning.extend(input.chunks(CHUNK_BYTES_MAX).map(<[u8]>::to_vec));
        self.returning_bytes += input.len();
    }

    /// Delays the end of a released link's input.
    fn poll_overlap(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.phase {
            Phase::Carrying(timer) => timer.get_or_insert_with(|| Box::pin(sleep(OVERLAP))).as_mut().poll(cx),
            Phase::Serving => Poll::Ready(()),
        }
    }

    fn poll_buffer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut input = std::mem::take(&mut self.input);
        let decoded = self.poll_decode(cx, &mut input);
        self.input = input;
        decoded
    }

    /// Reads once, and appends the application's bytes to `into`. An invalid frame ends the link.
    fn poll_decode(&mut self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<()> {
        let Self { stream, decoder, output, received, .. } = self;
        let mut frames = FRAMES.take();
        frames.reserve(CHUNK_BYTES_MAX);
        let read = stream.poll_read_buf(cx, &mut frames);
        let decoded = decoder.feed(&frames, |kind, payload| received.handle(kind, payload, into, output));
        if received.has_begun {
            decoder.bytes_max = CONTROL_BYTES_MAX;
        }
        frames.clear();
        FRAMES.set(frames);
        read.map(|read| self.is_closed = !matches!(read, Ok(1..)) || decoded.is_err())
    }
}

impl Received {
    fn handle(
        &mut self,
        kind: Kind,
        payload: &[u8],
        input: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<(), InvalidFrame> {
        match (kind, self.has_begun) {
            (Kind::Begin, false) => {
                // Nothing takes carried messages while input in doubt is still to come.
                self.may_carry =
                    Begin::parse(payload).is_some_and(|begin| begin.has_former && begin.doubtful_bytes == 0);
                (self.has_begun, self.begin) = (true, payload.to_vec());
            }
            (Kind::Identity, false) => self.identity = Some(Identity::parse(payload).ok_or(InvalidFrame)?),
            (Kind::Begin, true) | (_, false) => return Err(InvalidFrame),
            (Kind::Data, _) if self.has_stopped => return Err(InvalidFrame),
            (Kind::Data, _) => {
                self.input_bytes += payload.len() as u64;
                input.extend_from_slice(payload);
            }
            (Kind::Ack, _) => self.answered = number(payload)?,
            // Any frame answers it.
            (Kind::Ping, _) if output.is_empty() => Kind::Pong.encode(&[], output),
            (Kind::Ready, _) => (self.is_ready, self.news.is_ready) = (true, true),
            (Kind::Stop, _) => self.has_stopped = true,
            (Kind::Carry, _) if payload.is_empty() => self.news.has_carry_ended = true,
            (Kind::Carry, _) if !self.may_carry => return Err(InvalidFrame),
            (Kind::Carry, _) => self.news.carried.extend_from_slice(payload),
            _ => {}
        }
        Ok(())
    }
}
