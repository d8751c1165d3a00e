//! One connection of the application, and the links that serve it in turn.
//!
//! ```text
//! application ──▶ link ──▶ member
//!                  ▲
//!       former link ┘ returned input first, and carried messages
//! ```
//!
//! Nothing is read while the bytes of the last read cannot be passed on, so each direction holds one read at most.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::frames::{Begin, Greeting, Kind, Purpose};
use crate::link::{Link, poll_read, poll_write_all};
use crate::session::{Handover, Session};
use crate::{DIAL_TIMEOUT, Relay, increment};

/// How long a member that the ring no longer lists may take to answer a `Ping`.
const PING_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an idle connection that has lost its member waits for another one.
const IDLE_DIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the same input is offered to another member. It may be the reason why links end.
const OFFERS_MAX: u32 = 2;
/// After `End`, the application's input is discarded for this long. A reset could cost it the last reply.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

struct Connection<'a> {
    relay: &'a Relay,
    address: SocketAddr,
    application: TcpStream,
    to_application: Vec<u8>,
    /// The application has closed its sending side.
    is_input_closed: bool,
    link: Link,
    session: Session,
    next: Next<'a>,
    former: Option<Former>,
    /// How often the unanswered input was offered to another member.
    offers: u32,
}

/// The link to which the connection is about to move.
enum Next<'a> {
    None,
    Dialing(BoxFuture<'a, Link>),
    Open(Link),
}

/// The link from which the connection has moved.
struct Former {
    link: Link,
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
pub(crate) async fn run(relay: &Relay, application: TcpStream, link: Link) -> io::Result<()> {
    let mut connection = Connection {
        relay,
        address: application.local_addr()?,
        application,
        to_application: Vec::new(),
        is_input_closed: false,
        link,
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
            Outcome::InputLost => false,
        };
        if !continues {
            increment(&relay.counters.lost);
            break;
        }
    }
    Box::pin(connection.close()).await
}

impl Connection<'_> {
    /// Starts the session on a new link.
    fn begin(&mut self, doubtful: &[u8]) {
        self.session = Session::with_ticket(std::mem::take(&mut self.session.ticket));
        let has_former = self.former.as_ref().is_some_and(|former| former.is_carrying);
        let begin = Begin { doubtful_bytes: doubtful.len(), has_former, ticket: &self.session.ticket };
        self.link.send(Kind::Begin, &begin.payload());
        send_input(&mut self.link, &mut self.session, doubtful);
    }

    async fn transfer(&mut self) -> Outcome {
        let members = &self.relay.members;
        let process = self.link.process;
        loop {
            tokio::select! {
                biased;
                outcome = poll_fn(|cx| self.poll(cx)) => return outcome,
                () = members.until_unlisted(process) => {}
            }
            self.link.was_heard = false;
            self.link.send(Kind::Ping, &[]);
            match timeout(PING_TIMEOUT, poll_fn(|cx| self.poll(cx))).await {
                Ok(outcome) => return outcome,
                // While the application does not read, neither does the sidecar.
                Err(_) if self.link.was_heard || !self.to_application.is_empty() => {}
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
            let Some(has_input) = self.send(cx) else { return Poll::Ready(Outcome::InputLost) };
            if !has_output && !has_input {
                return Poll::Pending;
            }
        }
    }

    /// Passes the member's output on. Returns whether there was any. Fails if the link has ended.
    fn receive(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        if !self.flush_output(cx) {
            return Ok(false);
        }
        let Self { link, session, to_application, .. } = self;
        let received = link.poll_receive(cx, |kind, payload| session.receive(kind, payload, to_application))?;
        Ok(received.is_ready())
    }

    /// Returns whether all output is written. If the application has gone, its requests are still executed.
    fn flush_output(&mut self, cx: &mut Context<'_>) -> bool {
        let written = poll_write_all(&mut self.application, &mut self.to_application, cx);
        if let Poll::Ready(Err(_)) = written {
            self.to_application = Vec::new();
        }
        written.is_ready()
    }

    fn prepare_move(&mut self, cx: &mut Context<'_>) {
        if self.session.should_move && self.former.as_ref().is_none_or(|former| former.handover.has_returned_all) {
            let relay = self.relay;
            let greeting = Greeting { purpose: Purpose::Move, address: self.address };
            self.session.should_move = false;
            self.next = Next::Dialing(Box::pin(async move {
                let _permit = relay.moves.acquire().await;
                relay.dialer.accepted_link(greeting).await
            }));
        }
        if let Next::Dialing(dialing) = &mut self.next
            && let Poll::Ready(link) = dialing.poll_unpin(cx)
        {
            self.next = Next::Open(link);
            self.link.send(Kind::Ready, &[]);
        }
    }

    /// Passes input on to the member. Returns whether there was any, or `None` if some is lost.
    fn send(&mut self, cx: &mut Context<'_>) -> Option<bool> {
        let Self { application, is_input_closed, link, session, former, .. } = self;
        let has_room = link.flush(cx);
        if let Some(Former { link: former_link, handover, is_carrying, silence }) = former {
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
        let read = poll_read(application, cx, |bytes| {
            *is_input_closed = bytes.is_empty();
            send_input(link, session, bytes);
        });
        Some(read.is_ready())
    }

    /// Continues at the next member after a `Handover`, and returns whether it could.
    fn switch(&mut self, handover: Handover) -> bool {
        // A member hands over only after `Ready`.
        let Next::Open(next) = std::mem::replace(&mut self.next, Next::None) else { return false };
        let mut link = std::mem::replace(&mut self.link, next);
        link.send(Kind::Stop, &[]);
        self.former = Some(Former { link, handover, is_carrying: true, silence: Box::pin(sleep(DIAL_TIMEOUT)) });
        self.begin(&[]);
        self.offers = 0;
        increment(&self.relay.counters.moved);
        true
    }

    /// Offers the session to another member after its link was lost, and returns whether it could.
    async fn resume(&mut self) -> bool {
        self.link.abort();
        let Some(unanswered) = self.session.take_unanswered().filter(|_| self.link.is_between_frames()) else {
            return false;
        };
        let is_same_input = !unanswered.is_empty() && !self.session.has_answered_any();
        self.offers = if is_same_input { self.offers + 1 } else { u32::from(!unanswered.is_empty()) };
        if self.offers > OFFERS_MAX {
            return false;
        }
        self.next = Next::None;
        // The last replies of the lost member must not wait for the next one.
        drop(self.application.try_write(&self.to_application).map(|count| self.to_application.drain(..count)));
        let relay = self.relay;
        let application = &self.application;
        let greeting = Greeting { purpose: Purpose::Serve, address: self.address };
        let is_idle = unanswered.is_empty();
        let patience = async {
            let mut first = [0];
            if !is_idle || matches!(timeout(IDLE_DIAL_TIMEOUT, application.peek(&mut first)).await, Ok(Ok(1))) {
                sleep(DIAL_TIMEOUT).await;
                relay.give_up();
            }
        };
        self.link = tokio::select! {
            link = relay.dialer.accepted_link(greeting) => link,
            () = patience => return false,
        };
        if let Some(former) = &mut self.former {
            former.is_carrying = false;
        }
        self.begin(&unanswered);
        increment(&relay.counters.resumed);
        true
    }

    async fn close(self) -> io::Result<()> {
        let Self { mut application, to_application, link, next, former, .. } = self;
        drop((link, next, former));
        let (mut input, mut output) = application.split();
        let mut sink = tokio::io::sink();
        let written = async {
            output.write_all(&to_application).await?;
            output.shutdown().await
        };
        let (written, _) = tokio::join!(written, timeout(DISCARD_TIMEOUT, tokio::io::copy(&mut input, &mut sink)));
        written
    }
}

fn send_input(link: &mut Link, session: &mut Session, bytes: &[u8]) {
    if !bytes.is_empty() {
        session.record_input(bytes);
        link.send(Kind::Data, bytes);
    }
}
