//! The state of one client connection, in parts with one job each. The commands that change a part are in other files.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::{Fetches, Protocol, ReplyBuf, RequestName};
use ringmaster_replica::Ticket;
use ringmaster_ring::{Database, Seq};
use ringmaster_runtime::bus::Message;
use ringmaster_runtime::feed::{Barrier, Interest};
use ringmaster_sidecar::frames::Greeting;

use super::following::FollowingState;
use super::permission::Identity;
use super::{Transaction, sync, tracking, transaction};
use crate::commands::proxying::ProxyState;
use crate::proxy::connection_state::ReplyMode;
use crate::proxy::pinned::ForwardingState;
use crate::proxy::pool::Sharing;
use crate::state::acl::{Acl, AclFileRequest};
use crate::state::buckets::RateTurn;
use crate::state::flush::{Flush, PendingFlush};
use crate::state::monitors::MonitorGuard;
use crate::state::outbox::Due;
use crate::state::pubsub::Subscriptions;
use crate::state::registry::Client;
use crate::state::retirement::moving::Notifications;
use crate::state::ring_config::Proposal;
use crate::state::sidecar_nodes::SidecarNodes;

/// The state of one client connection.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client: Arc<Client>,
    pub(crate) identity: Identity,
    pub(crate) peer: Peer,
    pub(crate) request: CurrentRequest,
    pub(crate) pending: PendingOperations,
    pub(crate) turn: Turn,
    /// In cluster mode: the state of this client's temporary forwarding to other members.
    pub(crate) forwarding: ForwardingState,
    pub(crate) proxy: ProxyState,
    pub(crate) sync: sync::SyncState,
    pub(crate) following: FollowingState,
    pub(crate) db: Database,
    /// The client accepts reads from a replica.
    pub(crate) readonly: bool,
    /// Whether the client's reads update the access time of keys. False after CLIENT NO-TOUCH ON.
    pub(crate) touches: bool,
    /// Set after MONITOR.
    pub(super) monitoring: Option<MonitorGuard>,
    pub(crate) reply_mode: ReplyMode,
    /// The gate's ticket and the log sequence number of this connection's last write.
    pub(crate) last_write: Option<(Ticket, Seq)>,
    /// What the last message of this connection that went through the outbox waited for.
    pub(super) last_message: Option<Due>,
    pub(super) subscriptions: Option<Box<Subscriptions>>,
    pub(super) tracked: Option<Box<tracking::TrackingState>>,
    /// The ID that marks this client's writes for CLIENT TRACKING NOLOOP. 0 until the client asks for NOLOOP.
    pub(crate) writer: u64,
    /// Messages that are published once the transaction has been executed.
    pub(super) pending_messages: Vec<Message>,
    /// The commands queued since MULTI.
    pub(super) transaction: Option<Box<Transaction>>,
    pub(super) watched: transaction::WatchedKeys,
    /// With a disk tier: the values that were read from disk for the current requests.
    pub(super) fetches: Option<Fetches>,
    /// The connection's first request was a sidecar's greeting, so it continues as a link.
    pub(crate) greeting: Option<Box<Greeting>>,
    /// For a cluster client with a sidecar: the nodes that it sees.
    pub(crate) sidecar_nodes: Option<Box<SidecarNodes>>,
    /// A request may have changed the state that a ticket holds.
    pub(crate) is_changed: bool,
    /// How many of the next subscriptions come from a former primary.
    pub(super) late_subscriptions: u32,
}

/// How the client reaches this member: directly, at the proxy port, or through another member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Peer {
    /// The client is connected to the proxy port, and sees one server although cluster mode is on.
    pub(crate) at_proxy_port: bool,
    /// Cluster mode is off, another member is the primary, and the client's requests can use pooled connections.
    pub(crate) is_at_replica: bool,
    /// Set if the peer is another member, and this connection belongs to its pool.
    pub(crate) pooled: Option<Sharing>,
    /// The peer is another member that forwards a client's requests. It is notified if this member is not the primary.
    pub(crate) is_forwarded: bool,
    /// The forwarded client is connected to a proxy port, and sees the cluster as one server.
    pub(crate) is_proxied: bool,
    /// Pushes are marked, so that the forwarding member can tell them from replies and count one reply per request.
    pub(crate) marks_replies: bool,
    /// The forwarding member is setting up state that its client was permitted to set earlier.
    pub(crate) is_replaying: bool,
    /// Whether a request over the rate limit is refused instead of delayed.
    pub(crate) rejects_when_throttled: bool,
}

impl Peer {
    /// Whether this member passes the client's requests on to primaries, apart from the reads that it answers itself.
    #[inline]
    pub(crate) fn needs_proxy(self) -> bool {
        self.at_proxy_port || self.is_at_replica
    }

    /// Whether the connection carries the requests of many clients of another member.
    #[inline]
    pub(crate) fn is_shared(self) -> bool {
        self.pooled == Some(Sharing::Shared)
    }
}

/// The request at the front of the connection, and the context in which it runs.
#[derive(Debug, Default)]
pub(crate) struct CurrentRequest {
    /// The length of the current request.
    pub(crate) bytes: usize,
    /// When the current request may run under its bucket's rate limit.
    pub(crate) rate_turn: RateTurn,
    /// Until when the current request is delayed, for example by CLIENT PAUSE, in ms since the process started.
    pub(crate) paused_until_ms: u64,
    /// Whether the current request may block. False for its last attempt, after its timeout.
    pub(crate) may_wait: bool,
    /// The current request has blocked before, and was counted in the statistics then.
    pub(crate) has_blocked: bool,
    /// How long the current request ran before it began to wait for data or replicas.
    pub(crate) took_before_wait: Duration,
    /// The current request is being executed again, because its first reply could not be sent.
    pub(crate) is_rerun: bool,
    /// An earlier reply of the connection is waiting for the gate.
    pub(crate) follows_gated_reply: bool,
    /// The current request is a memcached or HTTP client's read, which this member may answer as a replica.
    pub(crate) tries_own_copy: bool,
    /// The current request touches no key, so it may run while the cluster migrates from a source.
    pub(crate) ignores_restore: bool,
    /// The current command is part of a transaction, so its reply is an element of EXEC's reply.
    pub(super) in_transaction: bool,
    /// A script is calling the command while it holds lanes. The command must not wait for anything that needs a lane.
    pub(super) holds_lanes: bool,
    /// The databases that the current request has flushed.
    pub(crate) flushed: Option<Flush>,
    /// Set if the current request comes through a sidecar, and may write or is in doubt.
    pub(crate) name: Option<RequestName>,
    /// The name that another member's marker has given to the next request.
    pub(crate) next_name: Option<RequestName>,
}

impl CurrentRequest {
    /// Whether a lost member may have executed the request.
    #[inline]
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.name.as_ref().is_some_and(|name| name.in_doubt_since.is_some())
    }
}

/// The background operations that a waiting request has started. The request picks up the result when it is retried.
#[derive(Debug, Default)]
pub(crate) struct PendingOperations {
    /// The ACL LOAD or ACL SAVE that the current request is waiting for.
    pub(super) acl_file_request: Option<Arc<AclFileRequest>>,
    /// The change of settings or users that the current request has proposed to the ring.
    pub(super) proposal: Option<Arc<Proposal>>,
    /// The tag flush that the current request is waiting for.
    pub(super) tag_flush: Option<Arc<PendingFlush>>,
    /// Set while CLIENT TRACKING waits for the other members.
    pub(super) tracking_setup: Option<(Interest, Option<Barrier>)>,
}

impl PendingOperations {
    /// Whether the current request has already started a change of settings or users.
    pub(crate) fn awaits_change(&self) -> bool {
        self.proposal.is_some() || self.acl_file_request.is_some()
    }
}

/// State of the connection's current scheduling turn, which lasts until it yields the serving thread.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    /// The time spent on commands in the connection's current scheduling turn, not counting commands that are always
    /// fast.
    pub(crate) time: Duration,
    /// The current request must be executed on a fiber: a separate stack, on which it can be suspended.
    pub(crate) needs_fiber: bool,
    /// A request that needs a fiber, such as a script, has been executed on one.
    pub(crate) used_fiber: bool,
}

impl Session {
    pub(crate) fn new(client: Arc<Client>, acl: &Acl) -> Self {
        let at_proxy_port = client.at_proxy_port.load(Ordering::Relaxed);
        Self {
            client,
            identity: Identity::new(acl),
            peer: Peer { at_proxy_port, ..Peer::default() },
            request: CurrentRequest { may_wait: true, ..CurrentRequest::default() },
            pending: PendingOperations::default(),
            turn: Turn::default(),
            forwarding: ForwardingState::default(),
            proxy: ProxyState::default(),
            sync: sync::SyncState::default(),
            following: FollowingState::default(),
            db: Database::ZERO,
            readonly: false,
            touches: true,
            monitoring: None,
            reply_mode: ReplyMode::On,
            last_write: None,
            last_message: None,
            subscriptions: None,
            tracked: None,
            writer: 0,
            pending_messages: Vec::new(),
            transaction: None,
            watched: transaction::WatchedKeys::default(),
            fetches: None,
            greeting: None,
            sidecar_nodes: None,
            is_changed: false,
            late_subscriptions: 0,
        }
    }

    /// The memory that the session holds for its client. Usually most of it is the queued transaction.
    pub(crate) fn held_bytes(&self) -> usize {
        let transaction = self.transaction.as_ref().map_or(0, |transaction| transaction.held_bytes());
        let subscriptions = self.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.held_bytes());
        let fetched = self.fetches.as_ref().map_or(0, Fetches::held_bytes);
        transaction.saturating_add(subscriptions).saturating_add(self.watched.held_bytes()).saturating_add(fetched)
    }

    pub(super) fn set_readonly(&mut self, readonly: bool) {
        self.readonly = readonly;
        self.client.info.readonly.store(readonly, Ordering::Relaxed);
    }

    pub(super) fn set_touches(&mut self, touches: bool) {
        self.touches = touches;
        self.client.info.touches.store(touches, Ordering::Relaxed);
    }

    /// Whether the client is a subscriber or a monitor.
    pub(crate) fn is_listener(&self) -> bool {
        self.monitoring.is_some() || self.is_subscribed()
    }

    pub(crate) fn set_db(&mut self, db: Database) {
        self.db = db;
        self.update_namespace();
        // A bucket's clients see its databases numbered from 0.
        self.client.info.db.store(db.number(), Ordering::Relaxed);
    }

    pub(super) fn set_protocol(&mut self, protocol: Protocol, reply: &mut ReplyBuf) {
        reply.set_protocol(protocol);
        let number = match protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        };
        self.client.info.resp.store(number, Ordering::Relaxed);
    }

    /// Whether the current request can be forwarded temporarily, after which this member resumes serving the client. A
    /// client that receives pushes, watches keys or has turned replies off is redirected instead. So is a command
    /// inside a transaction or script, and a request that is being executed again.
    pub(crate) fn can_forward(&self) -> bool {
        let is_top_level = !self.request.is_rerun && !self.request.in_transaction && !self.request.holds_lanes;
        let gets_pushes = self.is_listener() || self.is_tracked();
        is_top_level
            && !gets_pushes
            && !self.is_watching()
            && !self.peer.is_forwarded
            && self.reply_mode == ReplyMode::On
    }

    /// RESET: returns the session to the state of a new connection.
    pub(super) fn reset(&mut self, acl: &Acl, reply: &mut ReplyBuf) {
        drop(self.discard());
        self.end_subscriptions();
        self.tracked = None;
        self.monitoring = None;
        self.set_protocol(Protocol::Resp2, reply);
        self.set_db(Database::ZERO);
        self.set_readonly(false);
        self.set_touches(true);
        self.log_out(acl);
        self.reply_mode = ReplyMode::On;
        self.client.mail.moving.set(Notifications::Off);
        self.client.names.lock().name.clear();
    }
}
