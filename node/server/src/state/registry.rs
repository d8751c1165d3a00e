//! All connections of this process, for CLIENT LIST, CLIENT KILL, limits and lingering.
//!
//! Each connection's task updates a [`Client`], which other threads use to list, wake or close the connection. The
//! registry also sums the memory that clients hold, and chooses which clients to close when the sum is too large.

mod listing;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU16, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::SlotRange;
use ringmaster_runtime::env::boot_now;

use super::acl::{CommandId, DEFAULT};
use super::client_totals::ClientTotals;
use super::mail::Mail;
use super::retirement::{ClientPauses, SHORTEST_PAUSE_MS};
use super::sender::PooledSender;
use super::stats::Counter;
use super::unblock::Block;

/// How many bytes of a client's requests are read ahead while its execution is blocked.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 64 << 10;

/// All connections of this process.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    last_id: AtomicU64,
    /// How many connections count against `maxclients`, and how many forwarded ones do not.
    count: AtomicUsize,
    forwarded: AtomicUsize,
    clients: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The connection that serves each pinned client of another member, by the id that the client has there.
    pinned: Mutex<BTreeMap<u64, u64>>,
    memory: Arc<Memory>,
    /// When a TLS connection was last closed.
    tls_ended: Mutex<Option<Mono>>,
}

/// The memory that all clients hold together.
#[derive(Debug, Default)]
struct Memory {
    bytes: AtomicUsize,
    /// The part held by clients that are already being closed because the total was too large.
    leaving_bytes: AtomicUsize,
    evicted: AtomicU64,
}

impl Registry {
    /// Makes this member's client ids distinct from other members', and small enough to be exact as JavaScript numbers.
    pub(crate) fn seed_ids(&self, member: ringmaster_ring::MemberId) {
        self.last_id.store(u64::from(member.0 % 9_000) * 1_000_000_000_000, Ordering::Relaxed);
    }

    /// Registers a connection, unless there are already `connections_max`.
    pub(crate) fn admit(
        self: &Arc<Self>,
        addr: SocketAddr,
        laddr: SocketAddr,
        now_ms: u64,
        connections_max: usize,
    ) -> Option<Registration> {
        take_one(&self.count, connections_max).then(|| self.register(addr, laddr, now_ms))
    }

    /// Registers a connection that is exempt from `maxclients`, unless there are already `forwarded_max`.
    pub(crate) fn admit_as_forwarded(
        self: &Arc<Self>,
        addr: SocketAddr,
        laddr: SocketAddr,
        now_ms: u64,
        forwarded_max: usize,
    ) -> Option<Registration> {
        let registration = take_one(&self.forwarded, forwarded_max).then(|| self.register(addr, laddr, now_ms))?;
        registration.client.is_limit_exempt.store(true, Ordering::Relaxed);
        Some(registration)
    }

    fn register(self: &Arc<Self>, addr: SocketAddr, laddr: SocketAddr, now_ms: u64) -> Registration {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        let client = Arc::new(Client::new(id, addr, laddr, now_ms, Arc::clone(&self.memory)));
        self.clients.lock().insert(id, Arc::clone(&client));
        Registration { registry: Arc::clone(self), client }
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed).saturating_add(self.forwarded.load(Ordering::Relaxed))
    }

    /// Records the client whose requests another member forwards on this connection. That client counts against
    /// `maxclients` on the other member, so it is exempt here, for up to `forwarded_max` connections.
    pub(crate) fn mark_forwarded(&self, client: &Client, origin: SocketAddr, forwarded_max: usize) {
        client.addr.set_origin(origin);
        let is_possible = self.forwarded.load(Ordering::Relaxed) < forwarded_max;
        if is_possible && !client.is_limit_exempt.swap(true, Ordering::Relaxed) {
            self.forwarded.fetch_add(1, Ordering::Relaxed);
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// The memory that all clients hold together, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory.bytes.load(Ordering::Relaxed)
    }

    /// How many clients were closed because all of them together held too much memory.
    pub(crate) fn evicted(&self) -> u64 {
        self.memory.evicted.load(Ordering::Relaxed)
    }

    /// Closes the clients that hold the most memory until the rest hold at most `bytes_max`. 0 means no limit.
    #[inline]
    pub(crate) fn enforce_memory_limit(&self, bytes_max: usize) {
        let remaining_bytes = || self.memory_bytes().saturating_sub(self.memory.leaving_bytes.load(Ordering::Relaxed));
        if bytes_max > 0 && remaining_bytes() > bytes_max {
            self.evict_until(|| remaining_bytes() <= bytes_max);
        }
    }

    #[cold]
    fn evict_until(&self, is_enough: impl Fn() -> bool) {
        // The lock is held to the end, so that two threads do not close two clients for the same excess.
        let clients = self.clients.lock();
        let mut largest: Vec<(usize, &Arc<Client>)> = clients
            .values()
            .filter(|client| client.can_be_evicted())
            .map(|client| (client.held_bytes(), client))
            .collect();
        largest.sort_unstable_by_key(|(bytes, client)| (*bytes, client.id));
        while let Some((bytes, client)) = largest.pop()
            && !is_enough()
        {
            client.evicted_bytes.store(bytes, Ordering::Relaxed);
            self.memory.leaving_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.memory.evicted.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(id = client.id, addr = %client.addr, bytes, "closed: clients hold too much memory together");
            client.request_close();
        }
    }

    /// Lets a pinned client keep the id that the member it connected to has given it.
    pub(crate) fn keep_id(&self, client: &Client, id: u64) {
        if client.kept_id.set(id).is_ok() {
            self.pinned.lock().insert(id, client.id);
        }
    }

    /// The client with this [public id](Client::public_id).
    pub(crate) fn find(&self, id: u64) -> Option<Arc<Client>> {
        let id = self.pinned.lock().get(&id).copied().unwrap_or(id);
        self.clients.lock().get(&id).cloned()
    }

    /// All clients, in the order in which they connected.
    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        self.clients.lock().values().cloned().collect()
    }

    pub(crate) fn totals(&self) -> ClientTotals {
        ClientTotals::of(self.clients.lock().values().map(Arc::as_ref))
    }

    /// Wakes the connections that listen to changes of the member's role.
    pub(crate) fn poke_role_listeners(&self) {
        self.clients
            .lock()
            .values()
            .filter(|client| client.listens_to_role.load(Ordering::SeqCst))
            .for_each(|c| c.poke());
    }

    pub(crate) fn over_tls(&self) -> usize {
        self.clients.lock().values().filter(|client| client.over_tls.load(Ordering::Relaxed)).count()
    }

    /// Like [`Self::over_tls`], but at least 1 if a TLS connection was closed in the last `within_ms`.
    pub(crate) fn recent_over_tls(&self, within_ms: u64) -> usize {
        let open = self.over_tls();
        let has_ended = self.tls_ended.lock().is_some_and(|ended| boot_now().ms_since(ended) < within_ms);
        open.max(has_ended.into())
    }

    /// How many connections are waiting for a role change of this member, for replicas' acknowledgements or for data.
    pub(crate) fn blocked(&self) -> usize {
        self.clients.lock().values().filter(|client| client.blocked.load(Ordering::Relaxed)).count()
    }
}

/// Increments a count, unless it has reached `max`. Returns whether it did.
fn take_one(count: &AtomicUsize, max: usize) -> bool {
    count.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| (count < max).then(|| count + 1)).is_ok()
}

/// A connection's entry in the registry. Dropping it unregisters the connection.
#[derive(Debug)]
pub(crate) struct Registration {
    registry: Arc<Registry>,
    pub(crate) client: Arc<Client>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.client.over_tls.load(Ordering::Relaxed) {
            *self.registry.tls_ended.lock() = Some(boot_now());
        }
        self.registry.clients.lock().remove(&self.client.id);
        if let Some(&id) = self.client.kept_id.get()
            && let Entry::Occupied(entry) = self.registry.pinned.lock().entry(id)
            && *entry.get() == self.client.id
        {
            entry.remove();
        }
        let Registry { count, forwarded, .. } = &*self.registry;
        let counted = if self.client.is_limit_exempt.load(Ordering::Relaxed) { forwarded } else { count };
        counted.fetch_sub(1, Ordering::Relaxed);
        let memory = &self.client.memory;
        self.client.set_own_bytes(0);
        memory.leaving_bytes.fetch_sub(self.client.evicted_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // Stop counting the messages that were queued after the connection had closed.
        self.count_bytes(self.mail.bytes().wrapping_neg());
    }
}

/// The state of one connection that is visible outside its own task.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: u64,
    kept_id: OnceLock<u64>,
    pub(crate) addr: ClientAddr,
    pub(crate) laddr: SocketAddr,
    connected_ms: u64,
    last_command_ms: AtomicU64,
    /// How long the client's last pause between two commands was; 0 before its first one.
    last_pause_ms: AtomicU64,
    /// The id of the client's last command, plus one. 0 before its first command.
    last_command: AtomicU16,
    /// How many of its requests were executed or forwarded.
    commands: Counter,
    pub(super) bytes_read: Counter,
    pub(super) bytes_written: Counter,
    close: AtomicBool,
    /// Since when the peer has neither read pending output nor sent anything, plus one. 0 if it is not stalled.
    stalled_ms: AtomicU64,
    memory: Arc<Memory>,
    /// The bytes that the connection's task holds. `mail` is counted separately.
    own_bytes: AtomicUsize,
    /// The memory that the client's script uses.
    script_bytes: AtomicUsize,
    /// The bytes that the client held when it was evicted. 0 if it was not.
    evicted_bytes: AtomicUsize,
    /// Set by CLIENT NO-EVICT.
    no_evict: AtomicBool,
    /// Wakes the connection's task.
    waker: AtomicWaker,
    pub(crate) over_tls: AtomicBool,
    /// The user names in the client's verified certificate.
    pub(crate) certified_names: OnceLock<Vec<String>>,
    /// The client connected to the proxy port while cluster mode is on.
    pub(crate) at_proxy_port: AtomicBool,
    /// The connection is pooled, or the primary has a connection of its own for this client. `CLIENT LIST` omits it
    /// with cluster mode off, and for a bucket.
    pub(crate) is_unlisted: AtomicBool,
    /// The client has a sidecar, at this member or at the one that forwards its requests.
    pub(crate) has_sidecar: AtomicBool,
    /// The slots of the node at which a cluster client has reached its sidecar. It is told only about their keys.
    pub(crate) node_slots: OnceLock<SlotRange>,
    /// The client's sidecar can move it to another member, so a retired member need not close its connection.
    pub(crate) can_move: AtomicBool,
    /// Another member forwards this client's requests, so it does not count against `maxclients`.
    is_limit_exempt: AtomicBool,
    pub(crate) info: ClientInfo,
    pub(crate) names: Mutex<Names>,
    pub(crate) pooled_sender: PooledSender,
    /// The client has been idle for long, so its buffers should be freed.
    should_shrink: AtomicBool,
    /// Whether the first queued request is waiting for a role change of this member, for replicas' acknowledgements or
    /// for data.
    pub(crate) blocked: AtomicBool,
    pub(crate) block: Block,
    pub(crate) mail: Mail,
    /// Another thread has changed something that the connection must check.
    poked: AtomicBool,
    /// Whether the connection is also woken when the member's role changes.
    listens_to_role: AtomicBool,
}

/// A client's address. Its requests may be forwarded by another member.
#[derive(Debug)]
pub(crate) struct ClientAddr {
    peer: SocketAddr,
    origin: OnceLock<SocketAddr>,
}

impl ClientAddr {
    /// Records that the peer is a member which forwards requests for the client at `origin`.
    fn set_origin(&self, origin: SocketAddr) {
        let _first_wins = self.origin.set(origin);
    }

    /// Whether the peer is a member.
    pub(crate) fn is_forwarded(&self) -> bool {
        self.origin.get().is_some()
    }

    pub(crate) fn effective(&self) -> SocketAddr {
        self.origin.get().copied().unwrap_or(self.peer)
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.effective().ip()
    }
}

impl fmt::Display for ClientAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.effective())
    }
}

/// The state that CLIENT LIST shows. The connection's task keeps it up to date.
#[derive(Debug)]
pub(crate) struct ClientInfo {
    pub(crate) db: AtomicU8,
    pub(crate) resp: AtomicU8,
    pub(crate) readonly: AtomicBool,
    /// Whether the client's reads count as key accesses. Cleared by CLIENT NO-TOUCH.
    pub(crate) touches: AtomicBool,
    /// Set by `CLIENT CAPA redirect`.
    pub(crate) follows_redirects: AtomicBool,
    /// Whether the client has run MONITOR.
    pub(crate) monitors: AtomicBool,
    /// How many commands MULTI has queued; -1 outside of MULTI.
    pub(crate) multi: AtomicI64,
    pub(crate) watched: AtomicUsize,
    pub(crate) channels: AtomicUsize,
    pub(crate) patterns: AtomicUsize,
    pub(crate) shard_channels: AtomicUsize,
    pub(crate) query_bytes: AtomicUsize,
    /// Unused capacity of the query buffer.
    pub(crate) query_free_bytes: AtomicUsize,
    pub(crate) multi_bytes: AtomicUsize,
    /// Bytes of replies that wait to be sent.
    pub(crate) reply_bytes: AtomicUsize,
}

/// The memory that a connection's task holds, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryUsage {
    pub(crate) query: usize,
    pub(crate) query_free: usize,
    pub(crate) multi: usize,
    pub(crate) replies: usize,
    /// All of the above, and everything else.
    pub(crate) total: usize,
}

/// The names that clients give themselves, and their user.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// The user that the client is authenticated as.
    pub(crate) user: Vec<u8>,
    pub(crate) name: String,
    pub(crate) lib_name: String,
    pub(crate) lib_ver: String,
}

impl Client {
    fn new(id: u64, addr: SocketAddr, laddr: SocketAddr, now_ms: u64, memory: Arc<Memory>) -> Self {
        Self {
            id,
            kept_id: OnceLock::new(),
            addr: ClientAddr { peer: addr, origin: OnceLock::new() },
            laddr,
            connected_ms: now_ms,
            last_command_ms: AtomicU64::new(now_ms),
            last_pause_ms: AtomicU64::new(0),
            last_command: AtomicU16::new(0),
            commands: Counter::default(),
            bytes_read: Counter::default(),
            bytes_written: Counter::default(),
            close: AtomicBool::new(false),
            stalled_ms: AtomicU64::new(0),
            memory,
            own_bytes: AtomicUsize::new(0),
            script_bytes: AtomicUsize::new(0),
            evicted_bytes: AtomicUsize::new(0),
            no_evict: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            over_tls: AtomicBool::new(false),
            certified_names: OnceLock::new(),
            at_proxy_port: AtomicBool::new(false),
            is_unlisted: AtomicBool::new(false),
            has_sidecar: AtomicBool::new(false),
            node_slots: OnceLock::new(),
            can_move: AtomicBool::new(false),
            is_limit_exempt: AtomicBool::new(false),
            info: ClientInfo {
                db: AtomicU8::new(0),
                resp: AtomicU8::new(2),
                readonly: AtomicBool::new(false),
                touches: AtomicBool::new(true),
                follows_redirects: AtomicBool::new(false),
                monitors: AtomicBool::new(false),
                multi: AtomicI64::new(-1),
                watched: AtomicUsize::new(0),
                channels: AtomicUsize::new(0),
                patterns: AtomicUsize::new(0),
                shard_channels: AtomicUsize::new(0),
                query_bytes: AtomicUsize::new(0),
                query_free_bytes: AtomicUsize::new(0),
                multi_bytes: AtomicUsize::new(0),
                reply_bytes: AtomicUsize::new(0),
            },
            names: Mutex::new(Names { user: DEFAULT.to_vec(), ..Names::default() }),
            pooled_sender: PooledSender::default(),
            should_shrink: AtomicBool::new(false),
            blocked: AtomicBool::new(false),
            block: Block::default(),
            mail: Mail::default(),
            poked: AtomicBool::new(false),
            listens_to_role: AtomicBool::new(false),
        }
    }

    pub(crate) fn has_sidecar(&self) -> bool {
        self.has_sidecar.load(Ordering::Relaxed)
    }

    pub(crate) fn can_move(&self) -> bool {
        self.can_move.load(Ordering::Relaxed)
    }

    /// Asks the connection to close, whatever it is doing.
    pub(crate) fn request_close(&self) {
        self.close.store(true, Ordering::SeqCst);
        self.waker.wake();
    }

    pub(crate) fn should_close(&self) -> bool {
        self.close.load(Ordering::SeqCst)
    }

    /// Completes once the connection must be closed.
    pub(crate) async fn close_requested(&self) {
        std::future::poll_fn(|cx| {
            self.register(cx.waker());
            if self.should_close() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Registers the waker of the connection's task, replacing any earlier one.
    pub(crate) fn register(&self, waker: &std::task::Waker) {
        self.waker.register(waker);
    }

    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Wakes the connection so that it checks for changes made by other threads.
    pub(crate) fn poke(&self) {
        self.poked.store(true, Ordering::SeqCst);
        self.waker.wake();
    }

    pub(crate) fn is_poked(&self) -> bool {
        self.poked.load(Ordering::Relaxed)
    }

    /// Whether the connection is blocked and its read-ahead buffer is full. It is then not read, so a disconnect goes
    /// unnoticed.
    pub(crate) fn is_read_suspended(&self) -> bool {
        self.blocked.load(Ordering::Relaxed) && self.info.query_bytes.load(Ordering::Relaxed) >= READ_AHEAD_BYTES_MAX
    }

    /// Clears the flag that `poke` sets, and returns whether it was set. Call this before checking what has changed.
    pub(crate) fn take_poke(&self) -> bool {
        self.is_poked() && self.poked.swap(false, Ordering::SeqCst)
    }

    /// Asks the connection to free its empty buffers, if it has any.
    pub(crate) fn request_shrink(&self) {
        if self.info.query_free_bytes.load(Ordering::Relaxed) > 0 {
            self.should_shrink.store(true, Ordering::SeqCst);
            self.poke();
        }
    }

    pub(crate) fn take_shrink_request(&self) -> bool {
        self.should_shrink.swap(false, Ordering::SeqCst)
    }

    /// Makes the connection wake whenever the member's role changes. Call this before reading the role.
    pub(crate) fn listen_to_role(&self) {
        self.listens_to_role.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
    }

    pub(crate) fn record_command(&self, command: impl Into<CommandId>, now_ms: u64) {
        let idle_ms = self.idle_ms(now_ms);
        if idle_ms >= SHORTEST_PAUSE_MS {
            self.last_pause_ms.store(idle_ms, Ordering::Relaxed);
        }
        self.last_command_ms.store(now_ms, Ordering::Relaxed);
        self.commands.add(1);
        self.set_last_command(command);
    }

    /// Records the command that `CLIENT LIST` and `ACL LOG` show.
    pub(crate) fn set_last_command(&self, command: impl Into<CommandId>) {
        self.last_command.store(command.into().0.saturating_add(1), Ordering::Relaxed);
    }

    /// Records the end of a wait, which counts as activity.
    pub(crate) fn record_end_of_wait(&self, now_ms: u64) {
        self.last_command_ms.store(now_ms, Ordering::Relaxed);
    }

    pub(crate) fn last_command(&self) -> Option<CommandId> {
        self.last_command.load(Ordering::Relaxed).checked_sub(1).map(CommandId)
    }

    /// Records that the peer is not reading its pending output.
    pub(super) fn record_stall(&self, now_ms: u64) {
        if self.stalled_ms.load(Ordering::Relaxed) == 0 {
            self.stalled_ms.store(now_ms.saturating_add(1), Ordering::Relaxed);
        }
    }

    /// Records that the peer has read or sent some bytes.
    pub(super) fn record_progress(&self) {
        if self.stalled_ms.load(Ordering::Relaxed) != 0 {
            self.stalled_ms.store(0, Ordering::Relaxed);
        }
    }

    /// For how many milliseconds the peer has neither read pending output nor sent anything.
    pub(crate) fn stalled_ms(&self, now_ms: u64) -> u64 {
        match self.stalled_ms.load(Ordering::Relaxed) {
            0 => 0,
            since => now_ms.saturating_add(1).saturating_sub(since),
        }
    }

    /// Records the memory that the connection's task holds, for CLIENT LIST and for the total of all clients.
    pub(crate) fn record_memory(&self, MemoryUsage { query, query_free, multi, replies, total }: MemoryUsage) {
        self.info.query_bytes.store(query, Ordering::Relaxed);
        self.info.query_free_bytes.store(query_free, Ordering::Relaxed);
        self.info.multi_bytes.store(multi, Ordering::Relaxed);
        self.info.reply_bytes.store(replies, Ordering::Relaxed);
        self.set_own_bytes(total);
    }

    fn set_own_bytes(&self, bytes: usize) {
        // Only the connection's task writes `own_bytes`. All threads share the sum, so it is written only after a
        // change: buffers rarely grow or shrink.
        let before = self.own_bytes.load(Ordering::Relaxed);
        if before != bytes {
            self.own_bytes.store(bytes, Ordering::Relaxed);
            self.count_bytes(bytes.wrapping_sub(before));
        }
    }

    /// Records the memory that the client's script uses. Pass 0 once the script has ended.
    pub(crate) fn record_script_bytes(&self, bytes: usize) {
        let before = self.script_bytes.swap(bytes, Ordering::Relaxed);
        self.count_bytes(bytes.wrapping_sub(before));
    }

    /// Adds to the memory that all clients hold. To subtract, pass a wrapped negative.
    pub(crate) fn count_bytes(&self, added: usize) {
        self.memory.bytes.fetch_add(added, Ordering::Relaxed);
    }

    /// The total memory held for this client.
    pub(crate) fn held_bytes(&self) -> usize {
        let own = self.own_bytes.load(Ordering::Relaxed).saturating_add(self.script_bytes.load(Ordering::Relaxed));
        own.saturating_add(self.mail.bytes())
    }

    /// The memory that the client's script currently uses.
    pub(crate) fn script_bytes(&self) -> usize {
        self.script_bytes.load(Ordering::Relaxed)
    }

    /// Whether the client was closed because of the memory that it held.
    pub(crate) fn is_evicted(&self) -> bool {
        self.evicted_bytes.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn set_no_evict(&self, no_evict: bool) {
        self.no_evict.store(no_evict, Ordering::Relaxed);
    }

    pub(crate) fn is_no_evict(&self) -> bool {
        self.no_evict.load(Ordering::Relaxed)
    }

    fn can_be_evicted(&self) -> bool {
        !self.no_evict.load(Ordering::Relaxed) && !self.should_close()
    }

    pub(crate) fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_command_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn pauses(&self, now_ms: u64) -> ClientPauses {
        let last_ms = self.last_pause_ms.load(Ordering::Relaxed);
        ClientPauses {
            current: Duration::from_millis(self.idle_ms(now_ms)),
            last: (last_ms > 0).then(|| Duration::from_millis(last_ms)),
        }
    }

    pub(crate) fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.connected_ms)
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        let ClientInfo { channels, patterns, shard_channels, .. } = &self.info;
        [channels, patterns, shard_channels].iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// The id that clients see. A pinned client has the same one at every member that serves it.
    pub(crate) fn public_id(&self) -> u64 {
        self.kept_id.get().copied().unwrap_or(self.id)
    }
}
