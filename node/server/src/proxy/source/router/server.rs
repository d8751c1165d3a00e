//! One client's connection to one server of the source. It makes round trips, and decides from each reply whether to
//! retry the request.

use std::io;
use std::time::Duration;

use ringmaster_engine::{Protocol, ReplyBuf, text_of};
use ringmaster_source::address_of;
use tokio::time::timeout;

use super::{Context, PendingRequest};
use crate::proxy::merge::is_error;
use crate::proxy::source::connection::{REPLY_TOO_LARGE, SourceConnection};
use crate::proxy::source::request::{Request, Watch, encode, error};
use crate::state::following::Servers;

/// The reply timeout in seconds, and the shorter timeout for a server that is no longer a primary.
const REPLY_TIMEOUT_S: u32 = 60;
const DEPOSED_TIMEOUT_S: u32 = 3;
/// How long after a blocked command's timeout a PING is sent to wake the server.
const WAKE_AFTER: Duration = Duration::from_millis(2);
const ABORTED: &[u8] = b"-EXECABORT Transaction discarded because of: ";
const TOO_LARGE: &[u8] = b"-ERR The source's reply exceeds client-output-buffer-limit: raise memory.clients\r\n";
/// Errors that mean that the server has not executed the request, and that a retry may succeed. Matching only the error
/// code would also match the errors of applications' scripts.
const TRANSIENT: [&str; 8] = [
    "CLUSTERDOWN Hash slot not served",
    "CLUSTERDOWN The cluster is down",
    "LOADING Redis is loading",
    "LOADING Valkey is loading",
    "MASTERDOWN Link with",
    "READONLY You can't write against",
    "TRYAGAIN Multiple keys request",
    "UNBLOCKED force unblock",
];

#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Replied(Vec<u8>),
    /// The request has changed nothing.
    Retry {
        why: String,
        redirect: Option<Redirect>,
    },
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Redirect {
    pub(super) address: String,
    pub(super) is_ask: bool,
}

pub(super) struct Server {
    address: String,
    connection: Option<Connection>,
}

struct Connection {
    inner: SourceConnection,
    address: String,
    /// `None` for the Secret's user.
    user: Option<Box<[u8]>>,
    db: Option<u8>,
    protocol: Protocol,
    /// How many WATCH commands of the client's next transaction have succeeded here. None if no key is watched, not
    /// even for an earlier transaction.
    watches: Option<usize>,
}

impl Server {
    pub(super) fn new(address: String) -> Self {
        Self { address, connection: None }
    }

    pub(super) fn forget_watches(&mut self) {
        if let Some(Connection { watches: Some(count), .. }) = &mut self.connection {
            *count = 0;
        }
    }

    /// Returns an outcome for each request. `watches` is the number of WATCH commands that the client relies on.
    pub(super) async fn round_trip(
        &mut self,
        context: Context<'_>,
        servers: &Servers,
        batch: &[PendingRequest<'_>],
        watches: usize,
    ) -> Vec<Outcome> {
        let mut connection = match self.connect(context, servers).await {
            Ok(connection) => connection,
            Err(outcome) => return vec![outcome; batch.len()],
        };
        let mut outcomes = Vec::with_capacity(batch.len());
        if matches!(batch, [only] if only.request.watch == Watch::WatchedExec) && connection.watches != Some(watches) {
            // Keys were watched on another connection, so a change may have gone unnoticed.
            outcomes.push(Outcome::Replied(encode(context.protocol, ReplyBuf::null_array)));
        } else if let Err(error) = connection.send_batch(context, batch, &mut outcomes).await {
            context.shared.following.rediscover.notify_one();
            // A repeated read would get the same reply.
            if error.kind() == REPLY_TOO_LARGE && batch.get(outcomes.len()).is_some_and(|it| !it.request.writes) {
                outcomes.push(Outcome::Replied(TOO_LARGE.to_vec()));
            }
            let unanswered = batch.iter().skip(outcomes.len());
            outcomes
                .extend(unanswered.map(|it| if it.request.writes { Outcome::Unknown } else { self.broken(&error) }));
            return outcomes;
        }
        // After a failover the same name may lead to another server.
        let may_be_deposed =
            !servers.topology.is_cluster && outcomes.iter().any(|it| matches!(it, Outcome::Retry { .. }));
        self.connection = (!may_be_deposed).then_some(connection);
        outcomes
    }

    /// Reuses or opens the connection, and switches it to the request's user, protocol and database.
    async fn connect(&mut self, context: Context<'_>, servers: &Servers) -> Result<Connection, Outcome> {
        self.connection.take_if(|connection| connection.inner.is_closed());
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let stream = servers.source.open(&self.address).await;
                let stream = stream.map_err(|error| Outcome::Retry { why: error.to_string(), redirect: None })?;
                let inner = SourceConnection::new(stream, context.reply_bytes_max);
                let address = self.address.clone();
                Connection { inner, address, user: None, db: Some(0), protocol: Protocol::Resp2, watches: None }
            }
        };
        if connection.user.as_deref() != context.user {
            self.log_in(&mut connection, context, servers).await?;
        }
        let version = if context.protocol == Protocol::Resp3 { 3 } else { 2 };
        let hello = (connection.protocol != context.protocol).then_some(("HELLO", version));
        let select = (connection.db != Some(context.db)).then_some(("SELECT", context.db));
        // The requests wait for these replies: after a failed SELECT they would change the wrong database.
        for (name, number) in hello.into_iter().chain(select) {
            connection.inner.queue(&[name.as_bytes(), number.to_string().as_bytes()]);
            let reply = connection.reply(context).await.map_err(|error| self.broken(&error))?;
            if is_error(&reply) {
                return Err(outcome_of(reply, &self.address, false));
            }
        }
        Ok(Connection { db: Some(context.db), protocol: context.protocol, ..connection })
    }

    async fn log_in(
        &self,
        connection: &mut Connection,
        context: Context<'_>,
        servers: &Servers,
    ) -> Result<(), Outcome> {
        let login = match context.user {
            Some(user) => servers.source.login_of(user),
            // Without a password in the Secret, the default user accepts any.
            None => servers.source.login().map(|login| login.or_else(|| Some(vec![b"default".to_vec(), Vec::new()]))),
        };
        let login = login.map_err(|error| Outcome::Retry { why: error.to_string(), redirect: None })?;
        if let Some(login) = login {
            let words: Vec<&[u8]> = [&b"AUTH"[..]].into_iter().chain(login.iter().map(Vec::as_slice)).collect();
            connection.inner.queue(&words);
            if !is_error(&connection.reply(context).await.map_err(|error| self.broken(&error))?) {
                connection.user = context.user.map(Box::from);
                return Ok(());
            }
        }
        Err(match context.user.map(<[u8]>::escape_ascii) {
            Some(user) => Outcome::Replied(error(&format!(
                "NOPERM Until the cut-over, this user's scripts need its login at the source: define the user there, \
                 and put its password into the key password.{user} of the Secret in follow.secretName"
            ))),
            None => Outcome::Retry { why: format!("the source at {} refuses the login", self.address), redirect: None },
        })
    }

    fn broken(&self, error: &io::Error) -> Outcome {
        Outcome::Retry { why: format!("lost the source at {}: {error}", self.address), redirect: None }
    }
}

impl Connection {
    async fn send_batch(
        &mut self,
        context: Context<'_>,
        batch: &[PendingRequest<'_>],
        outcomes: &mut Vec<Outcome>,
    ) -> io::Result<()> {
        let preludes: Vec<usize> = batch.iter().map(|pending| self.queue(pending)).collect();
        for (PendingRequest { request, .. }, prelude) in batch.iter().zip(preludes) {
            for _ in 0..prelude {
                self.reply(context).await?;
            }
            let reply = self.reply_to(context, request).await?;
            if matches!(request.watch, Watch::First | Watch::Further) && !is_error(&reply) {
                *self.watches.get_or_insert(0) += 1;
            }
            outcomes.push(outcome_of(reply, &self.address, !request.is_script));
        }
        // Verify a script's redirection with a probe. A script could forge one, to have the source's password sent to
        // any address.
        for (PendingRequest { request, .. }, outcome) in batch.iter().zip(outcomes) {
            if let (Outcome::Replied(reply), Some(key)) = (&*outcome, request.keys.first())
                && (reply.starts_with(b"-MOVED ") || reply.starts_with(b"-ASK "))
            {
                let reply = std::mem::replace(outcome, Outcome::Unknown);
                self.inner.queue(&[b"EXISTS", key]);
                let probe = outcome_of(self.reply(context).await?, &self.address, true);
                *outcome = if matches!(probe, Outcome::Retry { .. }) { probe } else { reply };
            }
        }
        Ok(())
    }

    /// Queues a request, and returns the number of commands that were inserted before it (UNWATCH, ASKING).
    fn queue(&mut self, PendingRequest { request, redirect, .. }: &PendingRequest<'_>) -> usize {
        let unwatches = matches!(request.watch, Watch::First | Watch::UnwatchedExec) && self.watches.take().is_some();
        let asks = redirect.as_ref().is_some_and(|redirect| redirect.is_ask);
        if unwatches {
            self.inner.queue(&[b"UNWATCH"]);
        }
        if asks {
            self.inner.queue(&[b"ASKING"]);
        }
        self.inner.queue_all(&request.commands);
        self.watches.take_if(|_| request.watch == Watch::WatchedExec);
        self.db.take_if(|_| request.selects);
        usize::from(unwatches) + usize::from(asks)
    }

    async fn reply_to(&mut self, context: Context<'_>, request: &Request) -> io::Result<Vec<u8>> {
        if let Some(duration) = request.blocks_for {
            return self.reply_to_blocking(context, duration).await;
        }
        let mut refusal = None;
        for _ in 1..request.commands.replies() {
            refusal = refusal.or(self.reply(context).await?.strip_prefix(b"-").map(<[u8]>::to_vec));
        }
        let reply = self.reply(context).await?;
        // This member has already answered QUEUED to each command, so report the cause in EXEC's error.
        Ok(refusal.filter(|_| reply.starts_with(b"-EXECABORT")).map_or(reply, |cause| [ABORTED, &cause].concat()))
    }

    /// Waits for the reply to a blocking command. An idle server notices a timeout up to 100 ms late, which would
    /// prolong the pause for the cut-over. Any input wakes the server, so this sends a PING.
    async fn reply_to_blocking(&mut self, context: Context<'_>, duration: Duration) -> io::Result<Vec<u8>> {
        if let Ok(reply) = timeout(duration + WAKE_AFTER, self.inner.reply()).await {
            return reply;
        }
        self.inner.queue(&[b"PING"]);
        let reply = self.reply(context).await?;
        self.reply(context).await?;
        Ok(reply)
    }

    async fn reply(&mut self, context: Context<'_>) -> io::Result<Vec<u8>> {
        let mut deposed_s = 0;
        for _ in 0..REPLY_TIMEOUT_S {
            if let Ok(reply) = timeout(Duration::from_secs(1), self.inner.reply()).await {
                return reply;
            }
            deposed_s += u32::from(!context.servers().await.is_ok_and(|servers| servers.is_primary(&self.address)));
            if deposed_s >= DEPOSED_TIMEOUT_S || !context.is_permitted() {
                break;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

fn outcome_of(reply: Vec<u8>, server: &str, may_redirect: bool) -> Outcome {
    let Some(error) = reply.strip_prefix(ABORTED).or(reply.strip_prefix(b"-")) else { return Outcome::Replied(reply) };
    let error = text_of(error.trim_ascii_end());
    let redirect = redirect_in(&error, server).filter(|_| may_redirect);
    if redirect.is_none() && !TRANSIENT.iter().any(|start| error.starts_with(start)) {
        return Outcome::Replied(reply);
    }
    Outcome::Retry { why: format!("the source at {server} says: {error}"), redirect }
}

fn redirect_in(error: &str, server: &str) -> Option<Redirect> {
    let [code @ ("MOVED" | "ASK"), _slot, address] = error.split(' ').collect::<Vec<_>>()[..] else { return None };
    let (host, port) = address.rsplit_once(':')?;
    Some(Redirect {
        address: address_of(host.trim_matches(['[', ']']), port.parse().ok()?, server),
        is_ask: code == "ASK",
    })
}
