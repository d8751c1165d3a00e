//! Session commands: those about a connection, the ring or the process, which the engine does not execute itself.
//!
//! [`Session`] is the state of one connection. Each command has one function, and each family of commands one file. A
//! command takes the request's arguments and the serving thread, writes its reply to the buffer, and returns a
//! [`RequestOutcome`].

mod acl;
mod client;
mod client_filter;
mod cluster;
mod cluster_scan;
mod command;
mod command_log;
mod config;
mod debug;
mod flush_tag;
pub(crate) mod following;
mod function;
mod hello;
mod info;
mod latency;
mod permission;
mod persistence;
mod process;
mod pubsub;
mod replication;
pub(super) mod script;
mod shards;
mod sync;
mod tier;
mod tracking;
mod transaction;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(crate) use cluster_scan::scan_all_shards;
pub use function::compile_library;
use permission::Identity;
pub(crate) use permission::{NEEDS_AUTH, is_internal};
pub(crate) use replication::replicas_with_write;
use ringmaster_engine::{CommandSpec, Fetches, Protocol, ReplyBuf, SessionCommand, SubcommandError, UnixMs, text_of};
use ringmaster_replica::{Mono, Ticket};
use ringmaster_ring::{Database, Seq, Slot};
use ringmaster_runtime::bus::Message;
use ringmaster_runtime::env::wall_now_us;
use ringmaster_runtime::feed::{Barrier, Interest};
pub(crate) use transaction::{Transaction, execute as execute_transaction, is_immediate, queue_command};

use super::blocked::BlockedRequest;
use super::moment::Moment;
use super::proxying::ProxyState;
use crate::proxy::connection_state::{ConnectionState, ReplyMode};
use crate::proxy::pinned::{ForwardingState, SessionTransfer};
use crate::proxy::proxied::ProxiedRequest;
use crate::proxy::source::relay::Relay;
use crate::routing::is_replica;
use crate::state::Shared;
use crate::state::acl::{Acl, AclFileRequest};
use crate::state::buckets::RateTurn;
use crate::state::flush::{Flush, PendingFlush};
use crate::state::monitors::MonitorGuard;
use crate::state::pubsub::{Kind, Subscriptions};
use crate::state::registry::{Client, Names};
use crate::state::retirement::closes_at_ping;
use crate::state::retirement::moving::Notifications;
use crate::state::ring_config::Proposal;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// What the connection must do next with a request and its reply.
#[derive(Debug)]
pub(crate) enum RequestOutcome {
    /// The reply is in the buffer, and is sent after the earlier replies.
    Replied,
    /// Subscription confirmations are in the buffer. They are sent once the barrier opens, regardless of CLIENT REPLY.
    Confirmed(Option<Barrier>),
    /// The reply is in the buffer, and is sent in order once the gate approves it. If the request changed nothing,
    /// `rerun` says what to execute again should the reply become invalid.
    Gated { ticket: Ticket, after: Seq, rerun: Option<RerunKind> },
    /// Nothing was executed. Retry when the gate or the ring has changed.
    Parked,
    /// The reply is in the buffer. Send it and close the connection, without reading further requests.
    Close,
    /// WAIT: reply when enough replicas have this connection's writes, or at the deadline.
    WaitReplicas { copies: usize, until: Option<Mono> },
    /// Nothing was executed. Forward the request to the primary, which in cluster mode is the primary of this slot.
    Forward(Option<Slot>),
    /// The request was sent to other members or to the migration source. Later requests run while its reply is pending.
    Proxied(Rc<ProxiedRequest>),
    /// The request was sent to the migration source, and later requests wait until it replies.
    AtSource(Box<following::SourceWait>),
    /// The request is blocked until data arrives. `None` only inside `blocked::execute`, before the wait has been filled in.
    Blocked(Option<Box<BlockedRequest>>),
}

/// What to execute again if a reply becomes invalid.
#[derive(Clone, Debug)]
pub(crate) enum RerunKind {
    /// The request, whose bytes are in the connection's input.
    Request,
    Transaction(Rc<Transaction>),
}

/// The state of one client connection.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client: Arc<Client>,
    identity: Identity,
    /// The ACL LOAD or ACL SAVE that the current request is waiting for.
    acl_file_request: Option<Arc<AclFileRequest>>,
    /// The change of settings or users that the current request has proposed to the ring.
    proposal: Option<Arc<Proposal>>,
    /// The databases that the current request has flushed.
    pub(crate) flushed: Option<Flush>,
    /// The tag flush that the current request is waiting for.
    tag_flush: Option<Arc<PendingFlush>>,
    /// The current request's turn under its bucket's rate limit.
    pub(crate) rate_turn: RateTurn,
    /// Whether a request over the rate limit is refused instead of delayed.
    pub(crate) rejects_when_throttled: bool,
    /// The peer is another member that forwards a client's requests. It is notified if this member is not the primary.
    pub(crate) is_forwarded: bool,
    /// The forwarded client is connected to a proxy port, and sees the cluster as one server.
    pub(crate) is_proxied: bool,
    /// Pushes are marked, so that the forwarding member can tell them from replies and count one reply per request.
    pub(crate) marks_replies: bool,
    /// In cluster mode: the state of this client's temporary forwarding to other members.
    pub(crate) forwarding: ForwardingState,
    /// The client is connected to the proxy port, and sees one server although cluster mode is on.
    pub(crate) at_proxy_port: bool,
    pub(crate) proxy: ProxyState,
    pub(crate) sync: sync::SyncState,
    /// True until a request finds that the cluster is not following a migration source.
    pub(crate) may_be_following: bool,
    /// Sends this client's requests to the migration source until the cut-over.
    pub(crate) relay: Option<Relay>,
    /// The current request touches no key, so it may run while the cluster follows a migration source.
    pub(crate) ignores_restore: bool,
    pub(crate) db: Database,
    /// The client accepts reads from a replica.
    pub(crate) readonly: bool,
    /// Whether the client's reads update the access time of keys. False after CLIENT NO-TOUCH ON.
    pub(crate) touches: bool,
    /// The length of the current request.
    pub(crate) request_bytes: usize,
    /// Set after MONITOR.
    monitoring: Option<MonitorGuard>,
    pub(crate) reply_mode: ReplyMode,
    /// Whether the current request may block. False for its last attempt, after its timeout.
    pub(crate) may_wait: bool,
    /// The current request has blocked before, and was counted in the statistics then.
    pub(crate) has_blocked: bool,
    /// The ticket and the sequence of this connection's last write.
    pub(crate) last_write: Option<(Ticket, Seq)>,
    subscriptions: Option<Box<Subscriptions>>,
    tracked: Option<Box<tracking::TrackingState>>,
    /// Set while CLIENT TRACKING waits for the other members.
    tracking_setup: Option<(Interest, Option<Barrier>)>,
    /// The ID that marks this client's writes for CLIENT TRACKING NOLOOP. 0 until the client asks for NOLOOP.
    pub(crate) writer: u64,
    /// Until when the current request is delayed, for example by CLIENT PAUSE, in ms since the process started.
    pub(crate) paused_until_ms: u64,
    /// The time spent on commands in the connection's current scheduling turn, not counting commands that are always
    /// fast.
    pub(crate) turn_time: Duration,
    /// The current request must be executed on a fiber.
    pub(crate) needs_fiber: bool,
    /// A request that needs a fiber, such as a script, has been executed on one.
    pub(crate) used_fiber: bool,
    /// The current request is being executed again, because its first reply could not be sent.
    pub(crate) is_rerun: bool,
    /// The current command is part of a transaction, so its reply is an element of EXEC's reply.
    in_transaction: bool,
    /// A script is calling the command while it holds lanes. The command must not wait for anything that needs a lane.
    holds_lanes: bool,
    /// Messages that are published once the transaction has been executed.
    pending_messages: Vec<Message>,
    /// The commands queued since MULTI.
    transaction: Option<Box<Transaction>>,
    watched: transaction::WatchedKeys,
    /// With a disk tier: the values that were read from disk for the current requests.
    fetches: Option<Fetches>,
}

/// The context of one call of a session command.
pub(crate) struct Call<'a> {
    pub(crate) thread: &'a Thread,
    pub(crate) session: &'a mut Session,
    pub(crate) spec: &'static CommandSpec,
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) now: Mono,
    pub(crate) wall: UnixMs,
}

impl Session {
    pub(crate) fn new(client: Arc<Client>, acl: &Acl) -> Self {
        let at_proxy_port = client.at_proxy_port.load(Ordering::Relaxed);
        Self {
            client,
            identity: Identity::new(acl),
            acl_file_request: None,
            fetches: None,
            proposal: None,
            flushed: None,
            tag_flush: None,
            rate_turn: RateTurn::None,
            rejects_when_throttled: false,
            is_forwarded: false,
            is_proxied: false,
            marks_replies: false,
            forwarding: ForwardingState::default(),
            at_proxy_port,
            proxy: ProxyState::default(),
            sync: sync::SyncState::default(),
            may_be_following: true,
            relay: None,
            ignores_restore: false,
            db: Database::ZERO,
            readonly: false,
            touches: true,
            request_bytes: 0,
            monitoring: None,
            reply_mode: ReplyMode::On,
            may_wait: true,
            has_blocked: false,
            last_write: None,
            subscriptions: None,
            tracked: None,
            tracking_setup: None,
            writer: 0,
            paused_until_ms: 0,
            turn_time: Duration::ZERO,
            needs_fiber: false,
            used_fiber: false,
            is_rerun: false,
            in_transaction: false,
            holds_lanes: false,
            pending_messages: Vec::new(),
            transaction: None,
            watched: transaction::WatchedKeys::default(),
        }
    }

    /// The memory that the session holds for its client. Usually most of it is the queued transaction.
    pub(crate) fn held_bytes(&self) -> usize {
        let transaction = self.transaction.as_ref().map_or(0, |transaction| transaction.held_bytes());
        let subscriptions = self.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.held_bytes());
        let fetched = self.fetches.as_ref().map_or(0, Fetches::held_bytes);
        transaction.saturating_add(subscriptions).saturating_add(self.watched.held_bytes()).saturating_add(fetched)
    }

    fn set_readonly(&mut self, readonly: bool) {
        self.readonly = readonly;
        self.client.info.readonly.store(readonly, Ordering::Relaxed);
    }

    fn set_touches(&mut self, touches: bool) {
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

    fn set_protocol(&mut self, protocol: Protocol, reply: &mut ReplyBuf) {
        reply.set_protocol(protocol);
        let number = match protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        };
        self.client.info.resp.store(number, Ordering::Relaxed);
    }

    /// Whether the current request can be forwarded temporarily, after which this member resumes serving the client. A
    /// client that receives pushes, watches keys or has turned replies off is redirected instead. So is a command
    /// inside a transaction or script, and a rerun.
    pub(crate) fn can_forward(&self) -> bool {
        let is_top_level = !self.is_rerun && !self.in_transaction && !self.holds_lanes;
        let gets_pushes = self.is_listener() || self.is_tracked();
        is_top_level && !gets_pushes && !self.is_watching() && !self.is_forwarded && self.reply_mode == ReplyMode::On
    }

    /// The state that another member needs to execute this client's requests from now on. `None` if the state cannot be
    /// transferred: keys watched here were not watched there, and the target of redirected invalidations is connected
    /// to this member.
    pub(crate) fn export_state(&mut self, protocol: Protocol) -> Option<SessionTransfer> {
        // A monitor sees the commands of this member, so it cannot be transferred either.
        if self.is_watching() || self.monitoring.is_some() {
            return None;
        }
        let mut state = ConnectionState::default();
        if self.at_proxy_port {
            state.set_proxied(self.writer);
        }
        if let Some((user, password)) = self.credentials() {
            state.record(&[b"AUTH", user, password]);
        }
        if self.has_authenticated() {
            state.set_user(self.full_user_name());
        }
        if protocol == Protocol::Resp3 {
            state.record(&[b"HELLO", b"3"]);
        }
        if self.db.number() > 0 {
            state.record(&[b"SELECT", self.db.number().to_string().as_bytes()]);
        }
        let Names { user: _, name, lib_name, lib_ver } = self.client.names.lock().clone();
        let names: [(&[&[u8]], String); 3] = [
            (&[b"CLIENT", b"SETNAME"], name),
            (&[b"CLIENT", b"SETINFO", b"lib-name"], lib_name),
            (&[b"CLIENT", b"SETINFO", b"lib-ver"], lib_ver),
        ];
        for (words, name) in names.iter().filter(|(_, name)| !name.is_empty()) {
            state.record(&[*words, &[name.as_bytes()][..]].concat());
        }
        if self.client.is_no_evict() {
            state.record(&[b"CLIENT", b"NO-EVICT", b"ON"]);
        }
        if !self.touches {
            state.record(&[b"CLIENT", b"NO-TOUCH", b"ON"]);
        }
        let begun = self.transaction.as_ref().map(|transaction| transaction.as_requests()).unwrap_or_default();
        if self.at_proxy_port {
            // This member continues to serve the client's subscriptions and tracking.
            return Some(SessionTransfer { state, mode: self.reply_mode, begun, subscriptions: None });
        }
        if let Some(tracked) = &self.tracked {
            state.track(tracked.as_requests()?);
        }
        for kind in Kind::ALL {
            let names = self.subscriptions.iter().flat_map(|subscriptions| subscriptions.names(kind));
            names.for_each(|name| state.subscribe(kind, &name));
        }
        Some(SessionTransfer { state, mode: self.reply_mode, begun, subscriptions: self.subscriptions.take() })
    }

    /// RESET: returns the session to the state of a new connection.
    fn reset(&mut self, acl: &Acl, reply: &mut ReplyBuf) {
        drop(self.discard());
        self.subscriptions = None;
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

impl<'a> Call<'a> {
    /// Executes the command.
    pub(crate) fn run(mut self, command: SessionCommand, reply: &mut ReplyBuf) -> RequestOutcome {
        match command {
            SessionCommand::Acl => {
                let outcome = acl::acl(&mut self, reply);
                self.session.identity.awaits_own_change = matches!(outcome, RequestOutcome::Parked);
                return outcome;
            }
            SessionCommand::Asking if !self.is_cluster_client() => reply.error(cluster::CLUSTER_MODE_OFF),
            SessionCommand::Asking => reply.ok(),
            SessionCommand::Auth => hello::auth(&mut self, reply),
            SessionCommand::Bgsave => persistence::bgsave(&self, reply),
            SessionCommand::Client => return client::client(&mut self, reply),
            SessionCommand::Cluster => cluster::cluster(&self, reply),
            SessionCommand::Command => command::command(self.args, reply),
            SessionCommand::Commandlog => command_log::commandlog(&self, reply),
            SessionCommand::Config => return config::config(&mut self, reply),
            SessionCommand::Debug => return debug::debug(&mut self, reply),
            SessionCommand::Eval
            | SessionCommand::EvalRo
            | SessionCommand::Evalsha
            | SessionCommand::EvalshaRo
            | SessionCommand::Fcall
            | SessionCommand::FcallRo => {
                return script::eval(&mut self, reply);
            }
            SessionCommand::Flushtag => return flush_tag::flush_tag(&mut self, reply),
            SessionCommand::Hello => return hello::hello(&mut self, reply),
            SessionCommand::Info => info::info(&self, reply),
            SessionCommand::Lastsave => persistence::lastsave(&self, reply),
            SessionCommand::Latency => latency::latency(&self, reply),
            SessionCommand::Module => process::module(&self, reply),
            SessionCommand::Monitor => {
                let (shared, client) = (&self.thread.shared, &self.session.client);
                self.session.monitoring.get_or_insert_with(|| MonitorGuard::begin(shared, client));
                reply.ok();
            }
            SessionCommand::Ping if self.closes_at_ping() => return RequestOutcome::Close,
            SessionCommand::Ping => ping(self.args, self.session.is_resp2_subscriber(reply.protocol()), reply),
            SessionCommand::Psubscribe => return pubsub::subscribe(&mut self, Kind::Pattern, reply),
            SessionCommand::Psync | SessionCommand::Sync => return sync::sync(&mut self, reply),
            SessionCommand::Publish => pubsub::publish(&mut self, reply),
            SessionCommand::Pubsub => {
                pubsub::pubsub(&self.shared().pubsub, self.session.pubsub_view(), self.args, reply)
            }
            SessionCommand::Punsubscribe => return pubsub::unsubscribe(&mut self, Kind::Pattern, reply),
            SessionCommand::Quit => {
                reply.ok();
                return RequestOutcome::Close;
            }
            // Both commands have no effect for a client that does not see Redis Cluster.
            SessionCommand::Readonly | SessionCommand::Readwrite if !self.is_cluster_client() => reply.ok(),
            SessionCommand::Readonly => {
                self.session.set_readonly(true);
                reply.ok();
            }
            SessionCommand::Readwrite => {
                self.session.set_readonly(false);
                reply.ok();
            }
            SessionCommand::Replconf => sync::replconf(&mut self, reply),
            SessionCommand::Replicaof | SessionCommand::Slaveof => process::replicaof(reply),
            SessionCommand::Reset => {
                self.session.reset(&self.shared().acl, reply);
                reply.simple("RESET");
            }
            SessionCommand::Role => replication::role(&self, reply),
            SessionCommand::Save => persistence::save(&self, reply),
            SessionCommand::Clusterscan => return cluster_scan::cluster_scan(&mut self, reply),
            SessionCommand::Script => return script::script(&mut self, reply),
            SessionCommand::Function => return function::function(&mut self, reply),
            SessionCommand::Select => self.select(reply),
            SessionCommand::Shutdown => return process::shutdown(&self, reply),
            SessionCommand::Slowlog => command_log::slowlog(&self, reply),
            SessionCommand::Spublish => return pubsub::publish_in_shard(&mut self, reply),
            SessionCommand::Ssubscribe => return pubsub::subscribe(&mut self, Kind::ShardChannel, reply),
            SessionCommand::Subscribe => return pubsub::subscribe(&mut self, Kind::Channel, reply),
            SessionCommand::Sunsubscribe => return pubsub::unsubscribe(&mut self, Kind::ShardChannel, reply),
            SessionCommand::Time => time(wall_now_us(), reply),
            SessionCommand::Unsubscribe => return pubsub::unsubscribe(&mut self, Kind::Channel, reply),
            SessionCommand::Wait => return replication::wait(&mut self, reply),
            SessionCommand::Discard => transaction::discard(&mut self, reply),
            SessionCommand::Exec => return transaction::exec(&mut self, reply),
            SessionCommand::Multi => transaction::multi(&mut self, reply),
            SessionCommand::Unwatch => transaction::unwatch(&mut self, reply),
            SessionCommand::Watch => return transaction::watch(&mut self, reply),
        }
        RequestOutcome::Replied
    }

    fn shared(&self) -> &'a Shared {
        &self.thread.shared
    }

    fn moment(&self) -> Moment {
        Moment { now: self.now, wall: self.wall }
    }

    fn topology(&self) -> Option<Rc<Topology>> {
        self.thread.rings.newest()
    }

    /// Whether the client is connected directly to a replica in cluster mode, which keyless requests are then meant
    /// for.
    fn targets_replica(&self) -> bool {
        !self.session.is_forwarded && is_replica(self.thread, self.now)
    }

    /// Whether the client sees the cluster as Redis Cluster, rather than as one server.
    fn is_cluster_client(&self) -> bool {
        self.thread.config.cluster_mode && !self.session.at_proxy_port && !self.session.is_forwarded
    }

    fn closes_at_ping(&self) -> bool {
        let library = || self.session.client.names.lock().lib_name.clone();
        (!self.thread.config.cluster_mode || self.session.at_proxy_port)
            && !self.session.in_transaction
            && self.topology().is_some_and(|topology| closes_at_ping(&topology, library().as_bytes()))
    }

    /// The argument at `index`; empty where there is none.
    fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).copied().unwrap_or_default()
    }

    /// The arguments from `index` on.
    fn args_from(&self, index: usize) -> &'a [&'a [u8]] {
        self.args.get(index..).unwrap_or_default()
    }

    fn subcommand(&self) -> String {
        subcommand(self.args)
    }

    /// Replies that the subcommand does not take these arguments. Requests that are invalid according to the command
    /// table were refused earlier.
    fn wrong_arguments(&self, reply: &mut ReplyBuf) {
        reply.error(&SubcommandError::arguments(self.args).to_string());
    }

    fn select(&mut self, reply: &mut ReplyBuf) {
        match self.shared().engine.select(self.session.db, self.arg(1)) {
            Ok(db) => {
                self.session.set_db(db);
                reply.ok();
            }
            Err(error) => reply.error(error),
        }
    }
}

/// TIME: the Unix time, as seconds and microseconds.
fn time(now_us: u64, reply: &mut ReplyBuf) {
    reply.array(2);
    reply.bulk((now_us / 1_000_000).to_string().as_bytes());
    reply.bulk((now_us % 1_000_000).to_string().as_bytes());
}

/// PING. For a RESP2 subscriber, the reply has the form of a pub/sub message.
fn ping(args: &[&[u8]], is_subscriber: bool, reply: &mut ReplyBuf) {
    match args {
        [_] | [_, _] if is_subscriber => {
            reply.array(2);
            reply.bulk(b"pong");
            reply.bulk(args.get(1).copied().unwrap_or_default());
        }
        [_] => reply.simple("PONG"),
        [_, message] => reply.bulk(message),
        _ => reply.error("ERR wrong number of arguments for 'ping' command"),
    }
}

/// The error for an unknown command, worded as in Redis.
pub(crate) fn unknown_command(args: &[&[u8]]) -> String {
    const SHOWN_BYTES_MAX: usize = 128;
    let start = |arg: &[u8], bytes_max: usize| arg.iter().copied().take(bytes_max).collect::<Vec<u8>>();
    let name = args.first().map(|name| text_of(&start(name, SHOWN_BYTES_MAX))).unwrap_or_default();
    let mut text = format!("ERR unknown command '{name}', with args beginning with: ");
    let mut left = SHOWN_BYTES_MAX;
    for arg in args.iter().skip(1) {
        if left == 0 {
            break;
        }
        let shown = start(arg, left);
        left = left.saturating_sub(shown.iter().take_while(|byte| **byte != 0).count() + "'' ".len());
        text.push_str(&format!("'{}' ", text_of(&shown)));
    }
    text
}

/// A request's subcommand in upper case.
fn subcommand(args: &[&[u8]]) -> String {
    String::from_utf8_lossy(args.get(1).copied().unwrap_or_default()).to_ascii_uppercase()
}

/// Parses a numeric argument.
fn parse<T: std::str::FromStr>(arg: &[u8]) -> Option<T> {
    std::str::from_utf8(arg).ok()?.parse().ok()
}

/// Whether `text` has only visible ASCII characters. Spaces or control characters in a client's name would make CLIENT
/// LIST unparsable.
fn is_valid_name(text: &[u8]) -> bool {
    text.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

fn set_name(session: &Session, name: &[u8], reply: &mut ReplyBuf) -> bool {
    let is_valid = is_valid_name(name);
    if is_valid {
        let Names { name: stored, .. } = &mut *session.client.names.lock();
        *stored = String::from_utf8_lossy(name).into_owned();
    } else {
        reply.error("ERR Client names cannot contain spaces, newlines or special characters.");
    }
    is_valid
}
