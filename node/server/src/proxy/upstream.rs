//! An upstream connection to the primary. It is dialled, greeted with the client's connection state, and then carries
//! requests and replies.
//!
//! It yields replies and whole messages. Replies that the client has already received, or has suppressed, are dropped.
//!
//! Both ends are members, so the primary can add marks where plain RESP is ambiguous (`CLIENT FORWARDED MARKED`): each
//! request gets exactly one reply, messages are distinguishable from replies even in RESP2, and the primary announces
//! when the client's connection must be closed.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use ringmaster_engine::Protocol;
use ringmaster_ring::frames::{InvalidReply, ReplyFramer};
use ringmaster_ring::{Holder, Ring, TlsUse};
use ringmaster_runtime::env::configure_socket;
use ringmaster_runtime::peer::keys::MemberConnector;
use ringmaster_runtime::wire;
use tokio::net::TcpStream;
use tokio::time::Sleep;

use super::connection_state::ConnectionState;
use crate::net::requests::Requests;
use crate::net::stream::ClientStream;
use crate::state::tls::Tls;

/// Tells a member that forwards requests that another member is the primary. No command and no script replies with this
/// kind of error.
pub(crate) const NOT_PRIMARY: &[u8] = b"!5\r\nMOVED\r\n";
/// Like [`NOT_PRIMARY`], but the request would hold up the other clients of a shared connection.
pub(crate) const STALLED: &[u8] = b"!7\r\nSTALLED\r\n";
/// The request was executed, and has no reply. As with [`NOT_PRIMARY`], no command and no script replies with this kind
/// of error.
pub(crate) const DONE: &[u8] = b"!4\r\nDONE\r\n";
/// The request's client must be disconnected: the request is in doubt and cannot be resolved, or, on a connection that
/// clients share, its reply exceeds the output limit.
pub(crate) const UNANSWERABLE: &[u8] = b"!8\r\nTOOLARGE\r\n";
/// The client's connection must be closed.
pub(crate) const ENDED: &[u8] = b"!5\r\nENDED\r\n";
/// Starts a mark whose remaining bytes go to the client unchanged. An RDB file is sent in such marks, because it is not
/// RESP.
pub(crate) const RAW: &[u8] = b"RAW ";
/// Starts a mark that takes the place of a blocked request's reply: the request was not executed, and no longer waits.
/// Any remaining bytes are the request as it has to be sent again. Only a client with a sidecar gets it.
pub(crate) const WITHDRAWN: &[u8] = b"WITHDRAWN ";
/// A request, and the start of the mark that answers it with the session's encoded state. That is `None` if it cannot
/// be transferred.
pub(crate) const SESSION_STATE: &[u8] = b"SESSIONSTATE";
/// Asks the primary to withdraw the blocked request before it. If that was answered, it is just an empty line.
pub(crate) const WITHDRAW: &[u8] = b"\r\n";

/// How many bytes of a client's requests are read while earlier requests are unanswered. Also how many are buffered for
/// the primary at a time.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 1 << 20;
/// How long to wait for a former primary's outstanding replies. If it is alive, it reports immediately which requests
/// it has not executed.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a primary that has lost its role in a failover, and so has been silent already.
const FAILED_REPLY_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause before a primary is tried again: it may not be up yet, or not know its role.
pub(crate) const RETRY: Duration = Duration::from_millis(5);
/// How long a member may take to accept a connection, including the TLS handshake.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum and maximum size of a read. The size starts small, and grows while reads are long.
const READ_BYTES_MIN: usize = 2 << 10;
const READ_BYTES: usize = 64 << 10;
/// Reading from the primary stops while this many bytes wait for the client.
pub(crate) const BACKLOG_BYTES_MAX: usize = 1 << 20;
/// A buffer that grew beyond this is freed once it is empty: most connections are idle most of the time.
const EMPTY_BYTES_MAX: usize = 16 << 10;

pub(crate) struct Upstream {
    /// The process at the other end. `None` if there is no primary.
    pub(crate) holder: Option<Holder>,
    pub(crate) is_over_tls: bool,
    /// [`WITHDRAW`] was sent, and nothing was answered since.
    pub(crate) is_withdrawing: bool,
    state: State,
    unwritten: Vec<u8>,
    is_finished: bool,
    unread: Vec<u8>,
    /// How much of `unread` was already processed.
    taken: usize,
    read_bytes: usize,
    frames: ReplyFramer,
    frame: Frame,
    /// The bytes of the current message that have arrived so far.
    message: Vec<u8>,
    /// The number of outstanding replies to the greeting.
    greetings: usize,
    /// The number of upcoming replies to drop, because the client has already received them.
    duplicates: usize,
    begun: Requests,
}

enum State {
    Dialling(Pin<Box<dyn Future<Output = io::Result<ClientStream>>>>),
    Connected(ClientStream),
}

/// The kind of frame that is being read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Frame {
    Greeting,
    Duplicate,
    Message,
    /// A control frame between members, such as [`DONE`].
    Mark,
    Reply {
        is_error: bool,
    },
}

/// An event on an upstream connection.
pub(crate) enum UpstreamEvent {
    Nothing,
    Bytes,
    /// The primary could not be reached, and nothing was sent to it.
    Unreachable,
    Closed,
}

/// A reply or a message that has come in full.
pub(crate) enum Reply {
    Answered {
        is_error: bool,
    },
    Message(Vec<u8>),
    /// Another member is the primary; this request and those after it were not executed.
    Moved,
    /// This request would hold up other clients; it and those after it were not executed.
    Stalled,
    /// See [`UNANSWERABLE`].
    Unanswerable,
    /// The client's connection must be closed.
    Ended,
    /// See [`WITHDRAWN`].
    Withdrawn(Vec<u8>),
    /// See [`SESSION_STATE`].
    State(Option<Box<ConnectionState>>),
}

/// How to pass replies on to the client.
#[derive(Clone, Copy)]
pub(crate) struct ReplyOptions {
    pub(crate) protocol: Protocol,
    /// The client has suppressed the reply to the oldest request.
    pub(crate) is_silent: bool,
}

/// The target of an upstream connection, and the contents of its greeting.
pub(crate) struct Destination<'a> {
    pub(crate) primary: Option<(Holder, String, u16)>,
    /// The timeout for the TCP connect, at most [`DIAL_TIMEOUT`].
    pub(crate) connect_timeout: Duration,
    /// `None` for a plaintext connection.
    pub(crate) tls: Option<MemberConnector>,
    /// The client's signed identity. `None` if the client is authenticated by its password alone.
    pub(crate) introduction: Option<[Vec<u8>; 3]>,
    pub(crate) state: &'a ConnectionState,
    /// A transaction that the client began here. The client already has the replies to these requests.
    pub(crate) begun: &'a Requests,
    /// How many of the first requests are resent ones, whose replies the client already has.
    pub(crate) answered: usize,
}

impl Upstream {
    /// Starts connecting to the primary after `pause`.
    pub(crate) fn dial(destination: Destination<'_>, pause: Duration) -> Self {
        let Destination { primary, connect_timeout, tls, introduction, state, begun, answered } = destination;
        let holder = primary.as_ref().map(|(holder, ..)| *holder);
        let is_over_tls = tls.is_some();
        let dialling = async move {
            // Even a zero sleep lasts until the timer's next millisecond, and after a handover clients are waiting for
            // this connection.
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            let (_, host, port) = primary.ok_or(io::ErrorKind::NotConnected)?;
            let connect = async {
                let connecting = TcpStream::connect((host.as_str(), port));
                let stream = tokio::time::timeout(connect_timeout, connecting).await??;
                configure_socket(&stream)?;
                let Some(tls) = tls else { return Ok(ClientStream::Plain(stream)) };
                let (stream, session) = tls.connect(stream).await?;
                Ok(ClientStream::over_tls(stream, session))
            };
            tokio::time::timeout(DIAL_TIMEOUT, connect).await?
        };
        let greeting = state.as_requests(introduction);
        Self {
            holder,
            is_over_tls,
            is_withdrawing: false,
            state: State::Dialling(Box::pin(dialling)),
            unwritten: greeting.wire().to_vec(),
            is_finished: false,
            unread: Vec::new(),
            taken: 0,
            read_bytes: READ_BYTES_MIN,
            frames: ReplyFramer::default(),
            frame: Frame::Greeting,
            message: Vec::new(),
            greetings: greeting.replies(),
            duplicates: begun.replies().saturating_add(answered),
            begun: begun.clone(),
        }
    }

    /// Reuses an idle connection, and queues the transaction that the client has begun since its last use. Returns
    /// `None` if the primary has closed the connection.
    pub(crate) fn reuse(mut self, begun: &Requests) -> Option<Self> {
        let State::Connected(stream) = &mut self.state else { return None };
        let read = stream.try_read_buf(&mut self.unread);
        let is_open = read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        self.duplicates = begun.replies();
        self.unwritten.extend_from_slice(begun.wire());
        is_open.then_some(self)
    }

    /// Frees the buffers, and returns whether the connection is idle and can be reused later.
    pub(crate) fn suspend(&mut self) -> bool {
        let is_idle = self.is_greeted() && !self.is_finished && self.unwritten.is_empty() && self.unread.is_empty();
        (self.unwritten, self.unread, self.message) = Default::default();
        is_idle
    }

    /// Whether the primary has answered the greeting, and so has the client's connection state.
    pub(crate) fn is_greeted(&self) -> bool {
        self.greetings == 0
    }

    /// The buffer for outgoing requests. `None` until the greeting is answered.
    pub(crate) fn requests(&mut self) -> Option<&mut Vec<u8>> {
        self.is_greeted().then_some(&mut self.unwritten)
    }

    /// Sends a request of this member's own, and drops its reply. No other request may be unanswered.
    pub(crate) fn tell(&mut self, args: &[&[u8]]) {
        let mut request = Requests::default();
        request.add(args);
        self.unwritten.extend_from_slice(request.wire());
        self.duplicates = self.duplicates.saturating_add(1);
        self.flush();
    }

    /// Writes as much as the socket accepts without blocking. [`event`] writes the rest, and reports a failure.
    pub(crate) fn flush(&mut self) {
        if let State::Connected(stream) = &mut self.state
            && !self.unwritten.is_empty()
            && let Ok(count) = stream.try_write(&self.unwritten)
        {
            self.unwritten.drain(..count);
            free_if_empty(&mut self.unwritten);
        }
    }

    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.unwritten.len()
    }

    /// The memory use of the connection's buffers.
    pub(crate) fn held_bytes(&self) -> usize {
        let Self { unwritten, unread, message, state, .. } = self;
        let of_stream = if let State::Connected(stream) = state { stream.held_bytes() } else { 0 };
        of_stream
            .saturating_add(unwritten.capacity())
            .saturating_add(unread.capacity())
            .saturating_add(message.capacity())
    }

    /// Whether part of a reply was passed to the client, and the rest has yet to arrive.
    pub(crate) fn is_amid_reply(&self) -> bool {
        self.frames.is_inside_reply() && matches!(self.frame, Frame::Reply { .. })
    }

    /// Shuts down the sending side, once all requests are written.
    pub(crate) fn finish(&mut self) {
        if !self.is_finished
            && self.is_greeted()
            && self.unwritten.is_empty()
            && let State::Connected(stream) = &mut self.state
        {
            self.is_finished = true;
            stream.shutdown_write();
        }
    }

    /// Parses the next reply or message from the input. A reply's bytes are appended to `to_client` as they arrive,
    /// unless the reply is dropped.
    pub(crate) fn reply(
        &mut self,
        to_client: &mut Vec<u8>,
        options: ReplyOptions,
    ) -> Result<Option<Reply>, UpstreamError> {
        let mut at = self.taken;
        let outcome = loop {
            let rest = self.unread.get(at..).unwrap_or_default();
            let is_text = self.frames.is_inside_string();
            let Some(piece) = self.frames.next(rest)? else { break None };
            let bytes = rest.get(..piece.len).unwrap_or_default();
            if piece.begins {
                self.message.clear();
                self.frame = match bytes.first() {
                    Some(b'>') => Frame::Message,
                    Some(b'!') => Frame::Mark,
                    first if self.greetings > 0 => {
                        if first == Some(&b'-') {
                            return Err(UpstreamError::Greeting(String::from_utf8_lossy(bytes).trim_end().to_owned()));
                        }
                        Frame::Greeting
                    }
                    _ if self.duplicates > 0 => Frame::Duplicate,
                    first => Frame::Reply { is_error: first == Some(&b'-') },
                };
            }
            match self.frame {
                Frame::Message | Frame::Mark => self.message.extend_from_slice(bytes),
                Frame::Reply { .. } if !options.is_silent => {
                    to_client.reserve(bytes.len() + self.frames.string_bytes_left().min(READ_BYTES));
                    pass(bytes, is_text, options.protocol, to_client);
                }
                Frame::Reply { .. } | Frame::Greeting | Frame::Duplicate => {}
            }
            at = at.saturating_add(piece.len);
            if !piece.ends {
                continue;
            }
            match self.frame {
                Frame::Mark if self.message == NOT_PRIMARY => break Some(Reply::Moved),
                Frame::Mark if self.message == STALLED => break Some(Reply::Stalled),
                Frame::Mark if self.message == UNANSWERABLE => break Some(Reply::Unanswerable),
                Frame::Mark if self.message == ENDED => break Some(Reply::Ended),
                Frame::Mark if let Some(bytes) = content_of(&self.message, RAW) => to_client.extend_from_slice(bytes),
                Frame::Mark if let Some(request) = content_of(&self.message, WITHDRAWN) => {
                    break Some(Reply::Withdrawn(request.to_vec()));
                }
                Frame::Mark if let Some(state) = content_of(&self.message, SESSION_STATE) => {
                    break Some(Reply::State(wire::decode(state).unwrap_or_default()));
                }
                Frame::Message => break Some(Reply::Message(std::mem::take(&mut self.message))),
                Frame::Greeting => self.count_greeting_reply(),
                Frame::Mark if self.greetings > 0 => self.count_greeting_reply(),
                Frame::Mark if self.duplicates == 0 => break Some(Reply::Answered { is_error: false }),
                Frame::Duplicate | Frame::Mark => self.duplicates = self.duplicates.saturating_sub(1),
                Frame::Reply { is_error } => break Some(Reply::Answered { is_error }),
            }
        };
        self.taken = at;
        self.is_withdrawing &= matches!(outcome, None | Some(Reply::Message(_)));
        if outcome.is_none() || at == self.unread.len() {
            self.unread.drain(..std::mem::take(&mut self.taken));
            free_if_empty(&mut self.unread);
        }
        Ok(outcome)
    }

    fn count_greeting_reply(&mut self) {
        self.greetings = self.greetings.saturating_sub(1);
        if self.greetings == 0 {
            self.unwritten.extend_from_slice(self.begun.wire());
        }
    }
}

/// Wraps bytes in a mark that starts with `word`.
pub(crate) fn mark_with(word: &[u8], bytes: &[u8]) -> Vec<u8> {
    [format!("!{}\r\n", word.len() + bytes.len()).as_bytes(), word, bytes, b"\r\n"].concat()
}

fn content_of<'a>(mark: &'a [u8], word: &[u8]) -> Option<&'a [u8]> {
    mark.splitn(2, |byte| *byte == b'\n').nth(1)?.strip_prefix(word)?.strip_suffix(b"\r\n")
}

/// Frees a buffer that is empty and large.
pub(crate) fn free_if_empty(buffer: &mut Vec<u8>) {
    if buffer.is_empty() && buffer.capacity() > EMPTY_BYTES_MAX {
        *buffer = Vec::new();
    }
}

/// Appends a piece of a reply to `to_client`. The primary marks messages as pushes, even within replies. RESP2 has no
/// push type, so there they become arrays.
fn pass(piece: &[u8], is_text: bool, protocol: Protocol, to_client: &mut Vec<u8>) {
    match piece {
        [b'>', rest @ ..] if !is_text && protocol == Protocol::Resp2 => {
            to_client.push(b'*');
            to_client.extend_from_slice(rest);
        }
        _ => to_client.extend_from_slice(piece),
    }
}

/// The primary has refused the greeting, or has sent invalid RESP.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpstreamError {
    #[error("it refuses the greeting: {0}")]
    Greeting(String),
    #[error(transparent)]
    InvalidReply(#[from] InvalidReply),
}

/// Waits for the next event on an upstream connection, and performs its I/O. `waiting_bytes` is the size of the
/// client's reply backlog.
pub(crate) async fn event(upstream: &mut Option<Upstream>, waiting_bytes: usize) -> UpstreamEvent {
    let Some(upstream) = upstream else { return std::future::pending().await };
    let stream = match &mut upstream.state {
        State::Connected(stream) => stream,
        State::Dialling(dialling) => {
            return match dialling.await {
                Ok(stream) => {
                    upstream.state = State::Connected(stream);
                    UpstreamEvent::Nothing
                }
                Err(_) => UpstreamEvent::Unreachable,
            };
        }
    };
    let may_read = waiting_bytes < BACKLOG_BYTES_MAX;
    tokio::select! {
        // Read first: a primary that has closed the connection may have reported which requests it did not execute.
        biased;
        ready = stream.readable(), if may_read => {
            if ready.is_err() {
                return UpstreamEvent::Closed;
            }
            upstream.unread.reserve(upstream.read_bytes);
            match stream.try_read_buf(&mut upstream.unread) {
                Ok(0) => UpstreamEvent::Closed,
                Ok(count) => {
                    upstream.read_bytes = count.saturating_mul(4).clamp(READ_BYTES_MIN, READ_BYTES);
                    UpstreamEvent::Bytes
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    free_if_empty(&mut upstream.unread);
                    UpstreamEvent::Nothing
                }
                Err(_) => UpstreamEvent::Closed,
            }
        }
        ready = stream.writable(), if !upstream.unwritten.is_empty() => {
            if ready.is_err() {
                return UpstreamEvent::Closed;
            }
            match stream.try_write(&upstream.unwritten) {
                Ok(count) => {
                    upstream.unwritten.drain(..count);
                    free_if_empty(&mut upstream.unwritten);
                    UpstreamEvent::Nothing
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => UpstreamEvent::Nothing,
                Err(_) => UpstreamEvent::Closed,
            }
        }
        else => std::future::pending().await,
    }
}

/// The TLS connector for forwarding a client to another member. `None` if the connection is to be plaintext.
pub(crate) fn tls_to_members(tls: Option<&Tls>, ring: &Ring, is_client_over_tls: bool) -> Option<MemberConnector> {
    // With optional TLS, match the client's connection, so that the primary counts it correctly. While members without
    // TLS are left, all connections are plaintext.
    let over_tls = match ring.settings.tls {
        TlsUse::Off => false,
        TlsUse::Optional => is_client_over_tls,
        TlsUse::Required => true,
    };
    tls.filter(|_| over_tls).map(|tls| tls.to_members.clone())
}

/// How long to wait for the outstanding replies of a member that is no longer the primary.
pub(crate) fn former_reply_timeout(ring: Option<&Ring>, former: Option<Holder>) -> Duration {
    let has_failed = |(ring, former): (&Ring, Holder)| {
        ring.members.get(&former.member).is_some_and(|member| member.is_active()) && !ring.is_ready(former)
    };
    if ring.zip(former).is_some_and(has_failed) { FAILED_REPLY_TIMEOUT } else { REPLY_TIMEOUT }
}

pub(crate) async fn sleep_or_pending(sleep: &mut Option<Pin<Box<Sleep>>>) {
    match sleep {
        Some(sleep) => sleep.await,
        None => std::future::pending().await,
    }
}

/// Whether a connection is plaintext although every new one would use TLS.
pub(crate) fn lacks_tls(upstream: Option<&Upstream>, tls: Option<&Tls>, ring: &Ring) -> bool {
    upstream.is_some_and(|upstream| !upstream.is_over_tls) && tls_to_members(tls, ring, false).is_some()
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// A connection whose greeting counts as answered, and that has no socket yet.
    fn greeted() -> Upstream {
        let state = ConnectionState::default();
        let begun = Requests::default();
        let destination = Destination {
            primary: None,
            connect_timeout: DIAL_TIMEOUT,
            tls: None,
            introduction: None,
            state: &state,
            begun: &begun,
            answered: 0,
        };
        let mut upstream = Upstream::dial(destination, Duration::ZERO);
        upstream.greetings = 0;
        upstream.unwritten.clear();
        upstream
    }

    #[tokio::test]
    async fn without_a_pause_dialling_waits_for_no_timer() {
        let mut upstream = Some(greeted());
        tokio::select! {
            biased;
            outcome = event(&mut upstream, 0) => assert!(matches!(outcome, UpstreamEvent::Unreachable)),
            () = std::future::ready(()) => panic!("it waits"),
        }
    }

    #[test]
    fn an_idle_connection_holds_no_large_buffer() {
        let mut upstream = greeted();
        let mut to_client = Vec::new();
        let options = ReplyOptions { protocol: Protocol::Resp2, is_silent: false };
        upstream.unread = [b"$1000000\r\n".to_vec(), vec![b'v'; 600_000]].concat();
        assert!(upstream.held_bytes() >= 600_000);
        assert!(matches!(upstream.reply(&mut to_client, options), Ok(None)) && upstream.is_amid_reply());
        upstream.unread = [vec![b'v'; 400_000], b"\r\n".to_vec()].concat();
        assert!(matches!(upstream.reply(&mut to_client, options), Ok(Some(Reply::Answered { is_error: false }))));
        assert_eq!((to_client.len(), upstream.is_amid_reply()), (1_000_012, false));
        assert!(upstream.held_bytes() <= EMPTY_BYTES_MAX, "{}", upstream.held_bytes());
    }

    #[tokio::test]
    async fn no_buffer_is_reserved_for_a_drained_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (stream, accepted) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
        let (mut primary, _) = accepted.unwrap();
        let mut upstream = greeted();
        upstream.state = State::Connected(ClientStream::Plain(stream.unwrap()));
        let mut upstream = Some(upstream);
        let mut to_client = Vec::new();
        primary.write_all(b"+OK\r\n").await.unwrap();
        assert!(matches!(event(&mut upstream, 0).await, UpstreamEvent::Bytes));
        let options = ReplyOptions { protocol: Protocol::Resp2, is_silent: false };
        assert!(matches!(upstream.as_mut().unwrap().reply(&mut to_client, options), Ok(Some(Reply::Answered { .. }))));
        let next = tokio::time::timeout(Duration::from_millis(50), event(&mut upstream, 0)).await;
        assert!(next.is_err(), "a drained socket is not read again");
        let held = upstream.unwrap().held_bytes();
        assert!(held <= EMPTY_BYTES_MAX, "{held}");
    }
}
