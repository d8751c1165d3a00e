//! A pool of persistent connections to other members, each with many requests in flight.

use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::Shared;
use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::Address;
use ringmaster_runtime::env::{Env, within};
use ringmaster_runtime::peer::frame::{FrameError, read_frame, write_numbered};
use ringmaster_runtime::peer::handshake::{HandshakeError, Identity, Purpose, connect};
use ringmaster_runtime::wire::{self, WireError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWriteExt, split};
use tokio::sync::{mpsc, oneshot};

/// How many requests may wait to be sent to one member.
const QUEUE_MAX: usize = 1_024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection counts as dead if calls are waiting and nothing has arrived for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Nothing listens at the peer's address.
    #[error("its host refuses the connection")]
    Refused,
    /// It is unknown whether the peer executed the request.
    #[error("no answer in time")]
    TimedOut,
    #[error("the connection broke before an answer came")]
    Broken,
    #[error("no connection: {0}")]
    Connect(io::Error),
    #[error("the handshake failed: {0}")]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Wire(#[from] WireError),
}

impl CallError {
    /// Copies the error for another call that waited for the same connection.
    fn duplicate(&self) -> Self {
        match self {
            Self::Refused => Self::Refused,
            Self::TimedOut => Self::TimedOut,
            Self::Broken => Self::Broken,
            Self::Connect(error) => Self::Connect(io::Error::new(error.kind(), error.to_string())),
            other => Self::Connect(io::Error::other(other.to_string())),
        }
    }
}

/// Connections for one purpose: requests of type `Q`, answers of type `A`.
pub struct Pool<E: Env, Q, A> {
    pub(crate) env: E,
    identity: Identity,
    purpose: Purpose,
    connections: Arc<Mutex<BTreeMap<Address, PoolEntry<A>>>>,
    next_id: Arc<AtomicU64>,
    request_type: PhantomData<fn(Q)>,
}

impl<E: Env, Q, A> Clone for Pool<E, Q, A> {
    fn clone(&self) -> Self {
        Self {
            env: self.env.clone(),
            identity: self.identity.clone(),
            purpose: self.purpose,
            connections: Arc::clone(&self.connections),
            next_id: Arc::clone(&self.next_id),
            request_type: PhantomData,
        }
    }
}

impl<E: Env, Q, A> std::fmt::Debug for Pool<E, Q, A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool").field("purpose", &self.purpose).finish_non_exhaustive()
    }
}

/// The pool's entry for one address. The next call replaces a broken connection.
enum PoolEntry<A> {
    /// The connection is being established. Waiting calls can time out without cancelling it. They resume in FIFO
    /// order, so that simulations are repeatable.
    Connecting(Shared<oneshot::Receiver<ConnectResult<A>>>),
    Open(Arc<Connection<A>>),
}

type ConnectResult<A> = Result<Arc<Connection<A>>, Arc<CallError>>;

struct Connection<A> {
    queue: mpsc::Sender<(u64, Vec<u8>)>,
    waiting: Arc<Mutex<PendingAnswers<A>>>,
    silence: Arc<Mutex<Silence>>,
}

impl<A> Connection<A> {
    fn is_open(&self) -> bool {
        !self.queue.is_closed() && self.waiting.lock().is_some()
    }

    /// Records that a call started at `began` timed out. If the connection counts as dead, all waiting calls fail and
    /// the next one reconnects. After a partition, the kernel may take minutes to retransmit on an old connection.
    fn record_timeout(&self, began: Mono, now: Mono) {
        let mut silence = self.silence.lock();
        let began = began.max(silence.received_at);
        if now.since(*silence.began.get_or_insert(began)) >= SILENCE_TIMEOUT {
            self.waiting.lock().take();
        }
    }
}

#[derive(Debug)]
struct Silence {
    /// When the last reply arrived.
    received_at: Mono,
    /// Since when calls have been timing out with no reply in between.
    began: Option<Mono>,
}

/// The unanswered calls, or `None` once the connection is broken.
type PendingAnswers<A> = Option<BTreeMap<u64, oneshot::Sender<A>>>;

impl<E: Env, Q: Serialize + 'static, A: DeserializeOwned + Send + 'static> Pool<E, Q, A> {
    #[must_use]
    pub fn new(env: E, identity: Identity, purpose: Purpose) -> Self {
        let connections = Arc::default();
        let next_id = Arc::default();
        Self { env, identity, purpose, connections, next_id, request_type: PhantomData }
    }

    /// Sends a request to the process at `address`. Cancelling the call leaves the connection intact.
    ///
    /// # Errors
    /// The call failed, or got no answer within `timeout`. [`CallError::Refused`] means that nothing listens at the
    /// address.
    pub async fn call(&self, address: &Address, request: &Q, timeout: Duration) -> Result<A, CallError> {
        self.call_encoded(address, wire::encode(request)?, timeout).await
    }

    /// As [`Self::call`], for a request that is already encoded.
    pub(crate) async fn call_encoded(
        &self,
        address: &Address,
        bytes: Vec<u8>,
        timeout: Duration,
    ) -> Result<A, CallError> {
        let began = self.env.now();
        let connection = within(&self.env, timeout, self.connection(address)).await.ok_or(CallError::TimedOut)??;
        let left = timeout.saturating_sub(self.env.now().since(began));
        match within(&self.env, left, self.send_request(&connection, bytes)).await {
            Some(answer) => answer,
            None => {
                connection.record_timeout(began, self.env.now());
                Err(CallError::TimedOut)
            }
        }
    }

    async fn send_request(&self, connection: &Connection<A>, request: Vec<u8>) -> Result<A, CallError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (answered, answer) = oneshot::channel();
        match connection.waiting.lock().as_mut() {
            Some(waiting) => waiting.insert(id, answered),
            None => return Err(CallError::Broken),
        };
        let _forget = ForgetOnDrop { id, waiting: &connection.waiting };
        connection.queue.send((id, request)).await.map_err(|_| CallError::Broken)?;
        answer.await.map_err(|_| CallError::Broken)
    }

    /// Returns the open connection to `address`, waits for the pending one, or opens a new one.
    async fn connection(&self, address: &Address) -> Result<Arc<Connection<A>>, CallError> {
        let pending = {
            let mut connections = self.connections.lock();
            match connections.get(address) {
                Some(PoolEntry::Open(connection)) if connection.is_open() => return Ok(Arc::clone(connection)),
                Some(PoolEntry::Connecting(pending)) if pending.peek().is_none() => pending.clone(),
                _ => {
                    // Drop all broken connections here, because a replaced member's address is never called again.
                    connections.retain(|_, pooled| !matches!(pooled, PoolEntry::Open(other) if !other.is_open()));
                    let (done, pending) = oneshot::channel();
                    let pending = pending.shared();
                    connections.insert(address.clone(), PoolEntry::Connecting(pending.clone()));
                    self.env.spawn(self.clone().open_connection(address.clone(), done));
                    pending
                }
            }
        };
        match pending.await {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(error)) => Err(error.duplicate()),
            Err(_) => Err(CallError::Broken),
        }
    }

    async fn open_connection(self, address: Address, done: oneshot::Sender<ConnectResult<A>>) {
        let result = self.connect(&address).await;
        let mut connections = self.connections.lock();
        match &result {
            Ok(connection) => drop(connections.insert(address, PoolEntry::Open(Arc::clone(connection)))),
            Err(_) => drop(connections.remove(&address)),
        }
        drop(connections);
        // All waiting calls may have timed out.
        drop(done.send(result.map_err(Arc::new)));
    }

    async fn connect(&self, address: &Address) -> Result<Arc<Connection<A>>, CallError> {
        let connecting = self.env.connect(&address.host, address.peer_port);
        let stream = within(&self.env, CONNECT_TIMEOUT, connecting).await.ok_or(CallError::TimedOut)?;
        let mut stream = stream.map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused => CallError::Refused,
            _ => CallError::Connect(error),
        })?;
        connect(&self.env, &mut stream, &self.identity, self.purpose).await?;
        let (mut reading, mut writing) = split(stream);
        let (queue, mut queued) = mpsc::channel::<(u64, Vec<u8>)>(QUEUE_MAX);
        let waiting: Arc<Mutex<PendingAnswers<A>>> = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let silence = Arc::new(Mutex::new(Silence { received_at: self.env.now(), began: None }));
        let callers = Arc::clone(&waiting);
        let activity = Arc::clone(&silence);
        let env = self.env.clone();
        // One task, so that both halves of the connection end together.
        self.env.spawn(async move {
            let write = async {
                while let Some(first) = queued.recv().await {
                    let mut next = Some(first);
                    while let Some((id, request)) = next {
                        write_numbered(&mut writing, id, &request).await?;
                        next = queued.try_recv().ok();
                    }
                    writing.flush().await.map_err(FrameError::from)?;
                }
                Ok::<(), FrameError>(())
            };
            let read = async {
                while let Ok((id, wire::Encoded(bytes))) = read_frame::<(u64, _)>(&mut reading).await {
                    let Ok(answer) = wire::decode(&bytes) else { break };
                    *activity.lock() = Silence { received_at: env.now(), began: None };
                    let caller = match callers.lock().as_mut() {
                        Some(waiting) => waiting.remove(&id),
                        // A call that timed out has marked this connection as dead.
                        None => break,
                    };
                    if let Some(caller) = caller {
                        // The caller may have timed out.
                        drop(caller.send(answer));
                    }
                }
            };
            tokio::select! {
                biased;
                () = read => {}
                _ = write => {}
            }
            callers.lock().take();
        });
        Ok(Arc::new(Connection { queue, waiting, silence }))
    }
}

struct ForgetOnDrop<'a, A> {
    id: u64,
    waiting: &'a Mutex<PendingAnswers<A>>,
}

impl<A> Drop for ForgetOnDrop<'_, A> {
    fn drop(&mut self) {
        if let Some(waiting) = self.waiting.lock().as_mut() {
            waiting.remove(&self.id);
        }
    }
}
