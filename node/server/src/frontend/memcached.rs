//! Serves one connection that uses memcached's text, meta or binary protocol.
//!
//! The loop reads requests, passes a batch of them to an [`Adapter`], and writes the replies. The engine implements the
//! commands on keys (`commands::memcached`). This file has the commands about the connection and the server.

mod ahead;
mod binary;
mod listing;
mod replies;
mod sidecar;
mod socket;
mod stats;

use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ahead::KeysAhead;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use replies::{PendingReply, RefillTokens, ReplyFormat};
use ringmaster_engine::memcached::binary::Status;
use ringmaster_engine::memcached::{
    Arrival, FrameLimits, Framer, LikelyKeys, Line, Listing, Operation, Request, ValueBlock, Words,
};
use ringmaster_ring::Database;
use ringmaster_sidecar::frames::{GREETING, Greeting};
pub(super) use sidecar::serve as serve_sidecar;

use super::adapter::{Adapter, Disconnect, Refusal};
use super::sidecar::Port;
use crate::net::stream::ClientStream;
use crate::proxy::sidecar::{Sidecar, greeting_in};
use crate::state::registry::Registration;
use crate::state::thread::Thread;

/// The memcached version to report. Clients use it to decide which features are available.
const VERSION: &str = "1.6.27";
/// The request size limits for a client that has not authenticated.
const UNAUTHENTICATED: FrameLimits = FrameLimits { line_bytes_max: 0, data_bytes_max: 16 << 10 };
/// No further request is added to a batch while this many replies are pending.
const PENDING_MAX: usize = 2_048;
const GREETING_BYTES_MAX: usize = 128;

pub(crate) const TOO_MANY: &[u8] = b"ERROR Too many open connections\r\n";
pub(crate) const NEEDS_TLS: &[u8] = b"SERVER_ERROR this cluster needs TLS\r\n";

struct Connection {
    stream: ClientStream,
    adapter: Adapter,
    /// If the client connected to the port of an open (passwordless) bucket: the bucket's name. No other user may log
    /// in there.
    port_owner: Option<String>,
    input: Vec<u8>,
    /// Where the next request begins in the input.
    at: usize,
    /// The length of the input, which is lent out while its requests are taken.
    input_bytes: usize,
    framer: Framer,
    /// A multi-key request whose keys did not all fit into the last batch.
    retrieval: Option<Retrieval>,
    pending: Vec<PendingReply>,
    /// The error reply that ends the current multi-key request, if one of its keys has failed.
    failure: Option<Vec<u8>>,
    refills: RefillTokens,
    output: Vec<u8>,
    sidecar: Option<Rc<Sidecar>>,
    /// How many bytes and batches of requests have left the input.
    offset: u64,
    batches: u64,
}

/// The keys of a multi-key request that are not in a batch yet.
struct Retrieval {
    command: &'static str,
    /// The positions in the input of the line up to its keys, and of the remaining keys.
    head: Range<usize>,
    keys: Range<usize>,
}

/// What the connection does after a batch.
enum AfterBatch {
    /// Read at least this many more bytes.
    Read(usize),
    Batch,
    /// `LogIn`, `FlushAll`, `Stats`, `List` and `Quit` run alone: after all earlier requests, before all later ones.
    LogIn(ReplyFormat, Vec<u8>, Vec<u8>),
    FlushAll(ReplyFormat),
    Stats(ReplyFormat, Vec<u8>),
    List(Listing),
    Quit,
    /// Send these bytes, and close the connection.
    Refuse(Vec<u8>),
}

/// Serves a client until either side closes the connection. If the client connected to the port of an open bucket,
/// `bucket` is that bucket's name and database.
pub(crate) async fn serve(
    thread: Rc<Thread>,
    stream: ClientStream,
    registration: Registration,
    bucket: Option<(&str, Database)>,
) {
    let Some(mut connection) = Connection::new(&thread, stream, &registration, bucket) else { return };
    match connection.read_greeting().await {
        Ok(Some(greeting)) => {
            let port = Port::Memcached(bucket.map(|(name, db)| (name.to_owned(), db)));
            tokio::task::spawn_local(super::sidecar::serve(thread, connection.stream, registration, greeting, port));
        }
        Ok(None) => connection.serve().await,
        Err(Disconnect) => {}
    }
}

impl Connection {
    /// `None` if the bucket no longer exists.
    fn new(
        thread: &Rc<Thread>,
        stream: ClientStream,
        registration: &Registration,
        bucket: Option<(&str, Database)>,
    ) -> Option<Self> {
        let timeout = Duration::from_millis(thread.config.memcached_timeout_ms);
        let mut adapter = Adapter::new(Rc::clone(thread), &registration.client, timeout);
        let is_in = bucket.is_none_or(|(name, db)| adapter.session.enter_bucket(name, db, &thread.shared.acl));
        is_in.then(|| Self {
            stream,
            adapter,
            port_owner: bucket.map(|(name, _)| name.to_owned()),
            input: Vec::new(),
            at: 0,
            input_bytes: 0,
            framer: Framer::default(),
            retrieval: None,
            pending: Vec::new(),
            failure: None,
            refills: RefillTokens::default(),
            output: Vec::new(),
            sidecar: None,
            offset: 0,
            batches: 0,
        })
    }

    /// Reads the first input, and returns it if it is a sidecar's greeting.
    async fn read_greeting(&mut self) -> Result<Option<Greeting>, Disconnect> {
        let may_greet = |input: &[u8]| input.iter().zip(GREETING.as_bytes()).all(|(byte, expected)| byte == expected);
        while may_greet(&self.input) && !self.input.contains(&b'\n') && self.input.len() < GREETING_BYTES_MAX {
            self.read(1).await?;
        }
        let line = self.input.strip_suffix(b"\r\n").filter(|line| may_greet(line));
        let Adapter { thread, session, .. } = &self.adapter;
        Ok(line.and_then(|line| greeting_in(thread, &session.client, &Words(line).collect::<Vec<_>>())))
    }

    async fn serve(mut self) {
        let ended = self.run().await;
        self.sidecar.iter().filter(|_| self.adapter.is_abandoned).for_each(|sidecar| sidecar.abandon());
        if let Ok(refusal) = ended {
            self.adapter.thread.counters.protocol_errors().add(1);
            super::ports::reject(self.stream, &refusal).await;
        }
    }

    /// Runs the connection's loop. Returns `Ok` with the error reply if invalid input ends the connection.
    async fn run(&mut self) -> Result<Vec<u8>, Disconnect> {
        loop {
            let next = self.take_requests();
            if !self.pending.is_empty() {
                self.adapter.complete().await?;
                self.write_replies().await?;
                self.batches += 1;
            }
            match &next {
                AfterBatch::LogIn(format, user, password) => self.log_in(*format, user, password).await?,
                AfterBatch::FlushAll(format) => self.flush_all(*format).await?,
                AfterBatch::Stats(format, kind) => {
                    stats::write(&mut self.adapter, *format, kind, &mut self.output).await?
                }
                AfterBatch::List(listing) => self.list(*listing).await?,
                AfterBatch::Read(_) | AfterBatch::Batch | AfterBatch::Quit | AfterBatch::Refuse(_) => {}
            }
            self.adapter.clear();
            self.write().await?;
            match next {
                AfterBatch::Read(wanted) => {
                    self.checkpoint_or_move().await?;
                    self.read(wanted).await?;
                }
                AfterBatch::Quit => return Err(Disconnect),
                AfterBatch::Refuse(refusal) => return Ok(refusal),
                // Yield to other connections.
                _ => tokio::task::yield_now().await,
            }
        }
    }

    /// Adds the requests that have arrived to the batch, until it is full.
    fn take_requests(&mut self) -> AfterBatch {
        let input = std::mem::take(&mut self.input);
        self.input_bytes = input.len();
        let is_authenticated = self.adapter.is_authenticated();
        let of_clients = self.adapter.thread.limits();
        let limits = match is_authenticated {
            true => FrameLimits {
                line_bytes_max: of_clients.query_bytes_max,
                data_bytes_max: of_clients.argument_bytes_max,
            },
            false => UNAUTHENTICATED,
        };
        let thread = Rc::clone(&self.adapter.thread);
        let keys = self.retrieval.as_ref().and_then(|retrieval| input.get(retrieval.keys.clone())).unwrap_or_default();
        let upcoming = LikelyKeys { keys: Words(keys), requests: input.get(self.at..).unwrap_or_default() };
        let ahead = &mut KeysAhead::new(&thread.shared.engine, self.adapter.session.db, upcoming);
        let next = loop {
            if self.adapter.is_full() || self.pending.len() >= PENDING_MAX {
                break AfterBatch::Batch;
            }
            if self.take_key(&input, ahead) {
                continue;
            }
            let start = self.at;
            let next = match self.framer.next(input.get(start..).unwrap_or_default(), limits) {
                Arrival::Incomplete(wanted) => Some(AfterBatch::Read(wanted)),
                Arrival::Dropped(len) => {
                    self.at += len;
                    None
                }
                Arrival::Binary { packet, len } => {
                    self.at += len;
                    self.take_packet((start, packet), is_authenticated, ahead)
                }
                Arrival::Malformed(header) => Some(AfterBatch::Refuse(binary::malformed(&header))),
                Arrival::LineTooLong => Some(AfterBatch::Refuse(b"CLIENT_ERROR line too long\r\n".to_vec())),
                Arrival::Request { text, line, data, len } => {
                    self.at += len;
                    match is_authenticated {
                        true => self.take_request((start, text), line, data, ahead),
                        false => self.take_credentials(text, data),
                    }
                }
            };
            if let Some(next) = next {
                break next;
            }
        };
        self.input = input;
        next
    }

    /// Adds one request, whose line begins at `start` in the input. If the request ends the batch, returns what to do
    /// next.
    fn take_request(
        &mut self,
        (start, text): (usize, &[u8]),
        line: Line<'_>,
        data: ValueBlock<'_>,
        ahead: &mut KeysAhead<'_>,
    ) -> Option<AfterBatch> {
        let Line { request, noreply, .. } = line;
        let reply = match request {
            Err(error) => error,
            Ok(Request::Retrieve { operation, keys }) => {
                let first = start + text.len() - keys.len();
                let end = start + text.len();
                if Words(text).nth(1).is_some() {
                    let command = operation.command();
                    self.retrieval = Some(Retrieval { command, head: start..first, keys: first..end });
                    return None;
                }
                "ERROR"
            }
            Ok(Request::Keyed(operation)) => self.take_keyed(&operation, (start, text), data, noreply, ahead).err()?,
            Ok(Request::FlushAll) => {
                return Some(AfterBatch::FlushAll(if noreply { ReplyFormat::NoReply } else { ReplyFormat::Text }));
            }
            Ok(Request::Stats(kind)) => {
                return Some(AfterBatch::Stats(ReplyFormat::Text, kind.unwrap_or_default().to_vec()));
            }
            Ok(Request::List(listing)) => return Some(AfterBatch::List(listing)),
            Ok(Request::Quit) => return Some(AfterBatch::Quit),
            Ok(Request::Version) => {
                self.pending.push(PendingReply::Version);
                return None;
            }
            Ok(Request::Verbosity) => "OK",
            Ok(Request::Noop) => "MN",
        };
        if !noreply {
            self.pending.push(PendingReply::Line(reply));
        }
        None
    }

    fn take_keyed(
        &mut self,
        operation: &Operation<'_>,
        (start, text): (usize, &[u8]),
        data: ValueBlock<'_>,
        noreply: bool,
        ahead: &mut KeysAhead<'_>,
    ) -> Result<(), &'static str> {
        let key = key_of(operation).ok_or("CLIENT_ERROR error decoding key")?;
        let located = ahead.locate(&key);
        let command = operation.command().as_bytes();
        let token = if matches!(data, ValueBlock::Block(_)) { self.refills.take(&key) } else { None };
        if matches!(data, ValueBlock::None | ValueBlock::Block(_)) {
            self.name_request(operation.command(), start);
        }
        let step = match data {
            ValueBlock::None => self.adapter.add_for_key(located, &[command, &key, text]),
            ValueBlock::Block(data) => match token.as_deref().filter(|_| operation.is_plain_set()) {
                Some(token) => self.adapter.add_for_key(located, &[command, &key, text, data, token]),
                None => self.adapter.add_for_key(located, &[command, &key, text, data]),
            },
            ValueBlock::BadEnd => return Err("CLIENT_ERROR bad data chunk"),
            ValueBlock::Dropped => {
                if operation.is_plain_set() {
                    remove(&mut self.adapter, &key);
                    self.pending.push(PendingReply::Nothing);
                }
                return Err("SERVER_ERROR object too large for cache");
            }
        };
        self.pending.push(PendingReply::Keyed { step, line: start..start + text.len(), noreply, token });
        Ok(())
    }

    /// Adds the next key of the current multi-key request to the batch, or ends that request. Returns false if there is
    /// no such request.
    fn take_key(&mut self, input: &[u8], ahead: &mut KeysAhead<'_>) -> bool {
        let Some(Retrieval { command, head, keys }) = &mut self.retrieval else { return false };
        let mut words = Words(input.get(keys.clone()).unwrap_or_default());
        // After a failure, skip the remaining keys: each further batch would wait just as long.
        match words.next().filter(|_| self.failure.is_none() || !self.pending.is_empty()) {
            Some(key) => {
                keys.start = keys.end - words.0.len();
                let head = input.get(head.clone()).unwrap_or_default();
                let command = *command;
                let start = keys.start - key.len();
                self.name_request(command, start);
                let step = self.adapter.add_for_key(ahead.locate(key), &[command.as_bytes(), key, head]);
                self.pending.push(PendingReply::Value { step });
            }
            None => {
                self.retrieval = None;
                self.pending.push(PendingReply::End);
            }
        }
        true
    }

    /// A client that has to authenticate sends `user password` as the value of any `set`.
    fn take_credentials(&mut self, text: &[u8], data: ValueBlock<'_>) -> Option<AfterBatch> {
        let error = match (Words(text).next(), data) {
            (Some(b"set"), ValueBlock::Block(credentials)) => {
                let mut parts = credentials.splitn(2, |byte| *byte == b' ').map(<[u8]>::to_vec);
                if let (Some(user), Some(password)) = (parts.next(), parts.next()) {
                    return Some(AfterBatch::LogIn(ReplyFormat::Text, user, password));
                }
                "CLIENT_ERROR bad authentication token format"
            }
            (Some(b"set"), ValueBlock::BadEnd) => "CLIENT_ERROR bad command line termination",
            (Some(b"quit"), _) => return Some(AfterBatch::Quit),
            _ => "CLIENT_ERROR unauthenticated",
        };
        self.pending.push(PendingReply::Line(error));
        None
    }

    async fn log_in(&mut self, format: ReplyFormat, user: &[u8], password: &[u8]) -> Result<(), Disconnect> {
        if self.port_owner.as_ref().is_some_and(|owner| owner.as_bytes() != user) {
            format.write(b"CLIENT_ERROR authentication failure", Status::AuthFailure.into(), &mut self.output);
            return Ok(());
        }
        match self.adapter.call(&[b"AUTH", user, password]).await? {
            Ok(_) => format.write(b"STORED", Status::Success.with_value(b"Authenticated"), &mut self.output),
            Err(refusal) => format.refuse(refusal, &mut self.output),
        }
        Ok(())
    }

    async fn flush_all(&mut self, format: ReplyFormat) -> Result<(), Disconnect> {
        self.adapter.clear();
        let mut steps = self.adapter.add(&[b"FLUSHDB", b"ASYNC"]);
        self.adapter.complete().await?;
        match steps.find_map(|step| self.adapter.reply(step).err()) {
            Some(refusal) => format.refuse(refusal, &mut self.output),
            None => format.write(b"OK", Status::Success.into(), &mut self.output),
        }
        Ok(())
    }
}

/// The operation's key. `None` if the `b` flag is set and the key is not valid base64.
fn key_of<'a>(operation: &Operation<'a>) -> Option<Cow<'a, [u8]>> {
    match operation.has(b'b') {
        true => BASE64_STANDARD.decode(operation.key).ok().map(Cow::Owned),
        false => Some(Cow::Borrowed(operation.key)),
    }
}

/// Deletes an item whose new value could not be stored, as memcached does, so that readers do not keep getting the old
/// value.
fn remove(adapter: &mut Adapter, key: &[u8]) {
    adapter.add(&[b"mc.del", key, b"delete -"]);
}
