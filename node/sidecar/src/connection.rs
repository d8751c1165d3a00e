//! One connection of the application, and the links that serve it in turn.
//!
//! ```text
//! application ──▶ link ──▶ member
//!                  ▲
//!       former link ┘ returned input first, and carried messages
//! ```
//!
//! Nothing is read while the bytes of the last read cannot be passed on, so each direction holds one read at most.
//! The exception is a member that is retired or may be lost. The sidecar reads ahead of the application then, because
//! the member's `Move`, or the end of its link, is behind its output.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, FusedFuture, OptionFuture};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::ReadHalf;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::frames::{Begin, Greeting, Kind, Purpose};
use crate::link::{Link, poll_read};
use crate::memory::{SMALL_BYTES, Share};
use crate::output::Output;
use crate::session::{Handover, Session};
use crate::{DIAL_TIMEOUT, Loss, Relay, increment};

/// How long an idle connection that has lost its member waits for another one.
const IDLE_DIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the same input is offered to another member. It may be the reason why links end.
const OFFERS_MAX: u32 = 2;
/// The input is not the reason if a link has lasted this long with it.
const INNOCENT_AFTER: Duration = Duration::from_secs(10);
/// While memory is scarce, a large input waits this often and this long for some. Then it is sent without being kept.
const MEMORY_WAITS_MAX: u32 = 40;
const MEMORY_WAIT: Duration = Duration::from_millis(50);
/// After `End`, the application's input is discarded for this long. A reset could cost it the last reply.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

struct Connection<'a> {
    relay: &'a Relay,
    address: SocketAddr,
    application: TcpStream,
    to_application: Output,
    /// The application has closed its sending side.
    is_input_closed: bool,
    link: Link,
    /// When the session began on this link.
    began: Instant,
    /// The ring no longer vouches for the link's member.
    is_doubted: bool,
    /// There was no memory to read ahead on this link, so the end of the link may hide a failed move.
    is_behind: bool,
    memory: Share<'a>,
    /// How often the input has waited for memory, and the end of the current wait.
    memory_wait: Option<(u32, Pin<Box<Sleep>>)>,
    session: Session,
    next: Next<'a>,
    former: Option<Former<'a>>,
    /// How often the unanswered input was offered to another member.
    offers: u32,
}

/// The link to which the connection is about to move.
enum Next<'a> {
    None,
    Dialing(BoxFuture<'a, (Link, TicketRoom<'a>)>),
    Open(Link, TicketRoom<'a>),
}

/// The memory that is set aside for the ticket of a move, which cannot be skipped like others.
type TicketRoom<'a> = Option<SemaphorePermit<'a>>;

/// The link from which the connection has moved.
struct Former<'a> {
    link: Link,
    _room: TicketRoom<'a>,
    handover: Handover,
    /// The current member has had every carried byte so far.
    is_carrying: bool,
    /// Fires if the former member falls silent before it has returned all input.
    silence: Pin<Box<Sleep>>,
}

/// Why the current link is no longer used.
enum Outcome {
    Ended,
    HandedOver(Handover),
    Lost,
    /// The former member was lost before it had returned all input.
    InputLost,
}

/// Serves a connection until the application or a member closes it, or until it cannot be resumed.
pub(crate) async fn run(relay: &Relay, application: TcpStream, address: SocketAddr, link: Link) {
    let mut connection = Connection {
        relay,
        address,
        application,
        to_application: Output::default(),
        is_input_closed: false,
        link,
        began: Instant::now(),
        is_doubted: false,
        is_behind: false,
        memory: Share::new(&relay.counters.held_bytes),
        memory_wait: None,
        session: Session::default(),
        next: Next::None,
        former: None,
        offers: 0,
    };
    relay.members.want(connection.address);
    connection.begin(&[]);
    loop {
        let continues = match connection.transfer().await {
            Outcome::Ended => break,
            Outcome::HandedOver(handover) => connection.switch(handover),
            Outcome::Lost => Box::pin(connection.resume()).await,
            Outcome::InputLost => Err(Loss::Moving),
        };
        if let Err(loss) = continues {
            if loss != Loss::NoMember {
                tracing::warn!(reason = Loss::ALL.get(loss as usize), "closed a connection whose member was lost");
            }
            relay.counters.lost.get(loss as usize).into_iter().for_each(increment);
            break;
        }
    }
    Box::pin(connection.close()).await;
}

impl Connection<'_> {
    /// Starts the session on a new link.
    fn begin(&mut self, doubtful: &[u8]) {
        (self.began, self.is_behind) = (Instant::now(), false);
        let has_former = self.former.as_ref().is_some_and(|former| former.is_carrying);
        let begin = Begin { doubtful_bytes: doubtful.len(), has_former, ticket: &self.session.ticket };
        self.link.send(Kind::Identity, &self.session.position.identity().payload());
        self.link.send(Kind::Begin, &begin.payload());
        if !doubtful.is_empty() {
            self.session.keep(doubtful);
            self.link.send(Kind::Data, doubtful);
        }
    }

    async fn transfer(&mut self) -> Outcome {
        let members = &self.relay.members;
        let process = self.link.process;
        loop {
            self.is_doubted = false;
            let silence_max = tokio::select! {
                biased;
                outcome = poll_fn(|cx| self.poll(cx)) => return outcome,
                silence_max = members.until_doubted(process) => silence_max,
            };
            self.relay.dialer.forget_home(self.address);
            (self.is_doubted, self.link.was_heard) = (true, false);
            self.link.send(Kind::Ping, &[]);
            match timeout(silence_max, poll_fn(|cx| self.poll(cx))).await {
                Ok(outcome) => return outcome,
                Err(_) if self.link.was_heard => {}
                Err(_) => return Outcome::Lost,
            }
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Outcome> {
        loop {
            // The link comes first: input that is sent after its end would needlessly be in doubt.
            let has_output = self.receive(cx);
            if let Some(handover) = self.session.handover.take() {
                return Poll::Ready(Outcome::HandedOver(handover));
            }
            if self.session.has_ended {
                return Poll::Ready(Outcome::Ended);
            }
            let Ok(has_output) = has_output else { return Poll::Ready(Outcome::Lost) };
            self.prepare_move(cx);
            let was_broken = self.link.is_broken();
            let Some(has_input) = self.send(cx) else { return Poll::Ready(Outcome::InputLost) };
            self.memory.set(self.to_application.held_bytes() + self.link.held_bytes() + self.session.held_bytes());
            if !has_output && !has_input && self.link.is_broken() == was_broken {
                return Poll::Pending;
            }
        }
    }

    /// Passes the member's output on. Returns whether there was any. Fails if the link has ended.
    fn receive(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        if !self.flush_output(cx) {
            if !self.is_doubted && !self.link.is_broken() {
                return Ok(false);
            }
            if !self.memory.may_read_ahead() {
                // A link that is not read does not count as silent.
                (self.is_behind, self.link.was_heard) = (true, true);
                return if self.link.is_broken() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(false) };
            }
        }
        let Self { link, session, to_application, memory, .. } = self;
        link.limit_to(memory);
        let received = link.poll_receive(cx, |kind, payload| session.receive(kind, payload, to_application.end()))?;
        Ok(received.is_ready())
    }

    /// Returns whether all output is written. If the application has gone, its requests are still executed.
    fn flush_output(&mut self, cx: &mut Context<'_>) -> bool {
        let written = self.to_application.poll_flush(&mut self.application, cx);
        if let Poll::Ready(Err(error)) = &written {
            self.session.has_ended |= error.kind() == io::ErrorKind::TimedOut;
            self.to_application = Output::default();
        }
        written.is_ready()
    }

    fn prepare_move(&mut self, cx: &mut Context<'_>) {
        if self.former.as_ref().is_some_and(|former| !former.handover.has_returned_all) {
            return;
        }
        let relay = self.relay;
        let greeting = Greeting::new(Purpose::Move, self.address);
        if std::mem::take(&mut self.session.should_stay) {
            self.next = Next::None;
        }
        // The member may already be handing over to a link that is open, so no other link may replace it.
        let is_open = matches!(self.next, Next::Open(..));
        if let Some(member) = self.session.suggested.take()
            && !is_open
            && self.session.expected_ticket_bytes() <= SMALL_BYTES
        {
            self.next = Next::Dialing(Box::pin(async move {
                match relay.dialer.suggested_link(&member, greeting).await {
                    Some(link) => (link, None),
                    None => std::future::pending().await,
                }
            }));
        }
        if std::mem::take(&mut self.session.should_move) && !is_open {
            relay.dialer.forget_home(self.address);
            let ticket_bytes = self.session.expected_ticket_bytes();
            self.next = Next::Dialing(Box::pin(async move {
                let large_bytes = u32::try_from(ticket_bytes).ok().filter(|_| ticket_bytes > SMALL_BYTES);
                let room = OptionFuture::from(large_bytes.map(|bytes| relay.moving_tickets.acquire_many(bytes))).await;
                let _permit = relay.moves.acquire().await;
                (relay.dialer.accepted_link(greeting).await, room.and_then(Result::ok))
            }));
        }
        if let Next::Dialing(dialing) = &mut self.next
            && let Poll::Ready((link, room)) = dialing.poll_unpin(cx)
        {
            self.next = Next::Open(link, room);
            self.link.send(Kind::Ready, &[]);
        }
    }

    /// Passes input on to the member. Returns whether there was any, or `None` if some is lost.
    fn send(&mut self, cx: &mut Context<'_>) -> Option<bool> {
        let Self { is_input_closed, link, session, former, .. } = self;
        let has_room = link.flush(cx);
        if let Some(Former { link: former_link, handover, is_carrying, silence, .. }) = former {
            if std::mem::take(&mut session.should_release) || !*is_carrying || *is_input_closed {
                former_link.finish();
            }
            former_link.flush(cx);
            if !has_room {
                return Some(false);
            }
            let received = former_link.poll_receive(cx, |kind, payload| handover.receive(kind, payload));
            let returned = std::mem::take(&mut handover.returned);
            let carried = std::mem::take(&mut handover.carried);
            send_input(link, session, &returned);
            if *is_carrying && !carried.is_empty() {
                link.send(Kind::Carry, &carried);
            }
            let has_returned_all = handover.has_returned_all;
            let is_over = matches!(received, Poll::Ready(Err(_)));
            if is_over || handover.has_ended {
                link.send(Kind::Carry, &[]);
                *former = None;
                return has_returned_all.then_some(true);
            }
            if received.is_ready() || !returned.is_empty() || !carried.is_empty() {
                silence.as_mut().reset(Instant::now() + DIAL_TIMEOUT);
                return Some(true);
            }
            if !has_returned_all {
                return silence.as_mut().poll(cx).is_pending().then_some(false);
            }
        }
        if !has_room {
            return Some(false);
        }
        if *is_input_closed {
            link.finish();
            return Some(true);
        }
        if self.waits_for_memory(cx) {
            return Some(false);
        }
        let read = poll_read(&mut self.application, cx, self.memory.read_bytes_max(), |bytes| {
            self.is_input_closed = bytes.is_empty();
            send_input(&mut self.link, &mut self.session, bytes);
        });
        Some(read.is_ready())
    }

    /// Whether further input must wait, because there is no memory to keep it. The wait is limited, since the memory
    /// may be full of requests that cannot be answered without their rest.
    fn waits_for_memory(&mut self, cx: &mut Context<'_>) -> bool {
        if self.memory.is_scarce() && self.session.kept_bytes() > SMALL_BYTES {
            let (waits, timer) = self.memory_wait.get_or_insert_with(|| (0, Box::pin(sleep(MEMORY_WAIT))));
            while *waits < MEMORY_WAITS_MAX && self.session.has_all_unanswered() {
                if timer.as_mut().poll(cx).is_pending() {
                    return true;
                }
                *waits += 1;
                timer.as_mut().reset(Instant::now() + MEMORY_WAIT);
            }
            self.session.forget_input();
        }
        self.memory_wait = None;
        false
    }

    /// Continues at the next member after a `Handover`.
    fn switch(&mut self, handover: Handover) -> Result<(), Loss> {
        // A member hands over only after `Ready`.
        let Next::Open(next, _room) = std::mem::replace(&mut self.next, Next::None) else { return Err(Loss::Moving) };
        let mut link = std::mem::replace(&mut self.link, next);
        link.send(Kind::Stop, &[]);
        self.former = Some(Former { link, _room, handover, is_carrying: true, silence: Box::pin(sleep(DIAL_TIMEOUT)) });
        self.session.restart(false);
        self.begin(&[]);
        self.offers = 0;
        increment(&self.relay.counters.moved);
        Ok(())
    }

    /// Offers the session to another member after its link was lost.
    async fn resume(&mut self) -> Result<(), Loss> {
        self.link.abort();
        if !self.link.is_between_frames() || self.is_behind {
            return Err(Loss::PartialReply);
        }
        let unanswered = self.session.take_unanswered()?;
        let is_suspect =
            !unanswered.is_empty() && !self.session.has_answered_any() && self.began.elapsed() < INNOCENT_AFTER;
        self.offers = if is_suspect { self.offers + 1 } else { u32::from(!unanswered.is_empty()) };
        if self.offers > OFFERS_MAX {
            return Err(Loss::Repeated);
        }
        self.next = Next::None;
        let greeting = Greeting::new(Purpose::Serve, self.address);
        let is_idle = unanswered.is_empty() && !self.session.listens;
        let Self { relay, application, to_application, .. } = self;
        let (mut input, mut output) = application.split();
        // The last replies of the lost member must not wait for the next one.
        let written = poll_fn(|cx| to_application.poll_flush(&mut output, cx)).then(|_| std::future::pending());
        let link = tokio::select! {
            link = redial(relay, greeting, is_idle, &mut input) => link,
            never = written => never,
        };
        self.link = link.ok_or(Loss::NoMember)?;
        if let Some(former) = &mut self.former {
            former.is_carrying = false;
        }
        self.session.restart(true);
        self.begin(&unanswered);
        increment(&self.relay.counters.resumed);
        Ok(())
    }

    async fn close(self) {
        let Self { mut application, mut to_application, link, session, next, former, mut memory, .. } = self;
        drop((link, session, next, former));
        memory.set(to_application.held_bytes());
        let (mut input, mut output) = application.split();
        let written = async {
            poll_fn(|cx| to_application.poll_flush(&mut output, cx)).await?;
            output.shutdown().await
        };
        let mut written = pin!(written.fuse());
        let mut sink = tokio::io::sink();
        tokio::select! {
            _ = timeout(DISCARD_TIMEOUT, tokio::io::copy(&mut input, &mut sink)) => {}
            () = written.as_mut().then(|_| std::future::pending()) => {}
        }
        // An application that still sends, and does not read, gets a reset. It would otherwise wait for ever.
        if !written.is_terminated() {
            tokio::select! {
                _ = written => {}
                Ok(_) = input.read_u8() => {}
            }
        }
    }
}

/// Dials until a member accepts the connection. An idle one takes its turn, and may wait long, until it has input.
async fn redial(relay: &Relay, greeting: Greeting, is_idle: bool, input: &mut ReadHalf<'_>) -> Option<Link> {
    if is_idle {
        let in_turn = async {
            let _permit = relay.idle_dials.acquire().await;
            relay.dialer.accepted_link(greeting).await
        };
        let mut first = [0];
        tokio::select! {
            link = in_turn => return Some(link),
            peeked = timeout(IDLE_DIAL_TIMEOUT, input.peek(&mut first)) => matches!(peeked, Ok(Ok(1))).then_some(())?,
        }
    }
    relay.in_time(relay.dialer.accepted_link(greeting)).await.ok()
}

fn send_input(link: &mut Link, session: &mut Session, bytes: &[u8]) {
    if !bytes.is_empty() {
        if let Some(answered) = session.record_input(bytes) {
            link.send(Kind::Ack, &answered.to_be_bytes());
        }
        link.send(Kind::Data, bytes);
    }
}
