//! Commands about a connection, the ring or the process: those that the engine's table leaves to the shell.
//!
//! Owns what a connection remembers ([`Session`]) and one function a command, a file a family. In: a request's arguments and the
//! thread it arrived on. Out: a reply in the buffer and what is to become of it ([`RequestOutcome`]).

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

pub(crate) use cluster_scan::scan_of_all;
pub use function::compile_library;
use permission::Identity;
pub(crate) use permission::is_between_members;
pub(crate) use replication::copies_holding;
use ringmaster_engine::{CommandSpec, Fetches, Protocol, ReplyBuf, SessionCommand, SubcommandError, UnixMs, text_of};
use ringmaster_replica::{Mono, Ticket};
use ringmaster_ring::{Database, Seq, Slot};
use ringmaster_runtime::bus::Message;
use ringmaster_runtime::env::wall_now_us;
use ringmaster_runtime::feed::{Barrier, Interest};
pub(crate) use transaction::{Transaction, execute as execute_transaction, is_immediate, keep};

use super::blocked::Blocked;
use super::dispatch;
use super::proxying::Shares;
use crate::proxy::agreed::{Agreed, ReplyMode};
use crate::proxy::exchange::Exchange;
use crate::proxy::pinned::{Carried, Detoured};
use crate::proxy::source::relay::Relay;
use crate::state::Shared;
use crate::state::acl::{Acl, AclFileRequest};
use crate::state::buckets::RateTurn;
use crate::state::flush::{Flush, Flushing};
use crate::state::monitors::Monitoring;
use crate::state::pubsub::{Kind, Subscriptions};
use crate::state::registry::{Client, Names};
use crate::state::retirement::ends_at_ping;
use crate::state::retirement::moving::Notifications;
use crate::state::ring_config::Proposal;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// What is to become of a request and its reply.
#[derive(Debug)]
pub(crate) enum RequestOutcome {
    /// The reply is written; it leaves in its turn.
    Replied,
    /// Confirmations of subscriptions are written. They leave once the barrier is open, whatever CLIENT REPLY says.
    Confirmed(Option<Barrier>),
    /// The reply is written; it leaves in its turn once the gate lets it. If nothing was changed, `again` says what to execute once more
    /// should the reply become void.
    Gated { ticket: Ticket, after: Seq, again: Option<Again> },
    /// Nothing was done: try again when the gate or the ring has changed.
    Parked,
    /// The reply is written; nothing more is read from this connection.
    Last,
    /// WAIT: the reply is written when enough copies hold what this connection wrote.
    Awaiting { copies: usize, until: Option<Mono> },
    /// Nothing was done: another member is the primary, and is to execute it by way of this one. With cluster mode on it is that of the slot.
    Forward(Option<Slot>),
    /// Other members or the source make the reply, while the next requests are executed.
    Asked(Rc<Exchange>),
    /// The source that the cluster follows works on the request, and the next ones wait.
    AtSource(Box<following::SourceWait>),
    /// There is no data for the request yet. (None on the way there, before the wait is known.)
    Blocked(Option<Box<Blocked>>),
}

/// What a reply was made from.
#[derive(Clone, Debug)]
pub(crate) enum Again {
    /// The request, whose bytes are in the connection's input.
    Request,
    Transaction(Rc<Transaction>),
}

/// What one connection has agreed on.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client: Arc<Client>,
    identity: Identity,
    /// What the present request waits for, if it is about the ACL file.
    errand: Option<Arc<AclFileRequest>>,
    /// The change of settings that the present request asks the ring for.
    proposal: Option<Arc<Proposal>>,
    /// What the present request has flushed.
    pub(crate) flushed: Option<Flush>,
    /// The flush of a tag that the present request waits for.
    flushing_tag: Option<Arc<Flushing>>,
    /// Where the present request stands with the rate of its bucket.
    pub(crate) turn: RateTurn,
    /// A request beyond that rate is refused instead of waiting.
    pub(crate) is_impatient: bool,
    /// The client is another member, which forwards requests: it is told where the primary is.
    pub(crate) is_forwarded: bool,
    /// That member's client came to the proxy port, and takes the cluster for one server.
    pub(crate) is_proxied: bool,
    /// That member can tell messages from replies, and counts a reply to each request.
    pub(crate) marks_replies: bool,
    /// With cluster mode on: what became of its requests that other members were to execute.
    pub(crate) detoured: Detoured,
    /// The client sees the whole cluster as one server, although cluster mode is on.
    pub(crate) at_proxy_port: bool,
    pub(crate) shares: Shares,
    pub(crate) sync: sync::SyncState,
    /// No request has found yet that the cluster serves its own data.
    pub(crate) may_follow: bool,
    /// Carries requests to the source until the cut-over.
    pub(crate) relay: Option<Relay>,
    /// The present request touches no key, and may run while the cluster follows a source.
    pub(crate) ignores_restore: bool,
    pub(crate) db: Database,
    /// The client accepts reads from a replica.
    pub(crate) readonly: bool,
    /// Its reads count as uses of their keys: not after CLIENT NO-TOUCH.
    pub(crate) touches: bool,
    /// The length of the present request.
    pub(crate) request_bytes: usize,
    /// It sees every command: MONITOR.
    monitoring: Option<Monitoring>,
    pub(crate) reply_mode: ReplyMode,
    /// Whether the present request may wait for data: not in its last attempt.
    pub(crate) may_wait: bool,
    /// The present request has waited for data before, and was counted then.
    pub(crate) has_blocked: bool,
    /// The last record that this connection's commands wrote, and under which role.
    pub(crate) wrote: Option<(Ticket, Seq)>,
    subscriptions: Option<Box<Subscriptions>>,
    tracked: Option<Box<tracking::Tracked>>,
    /// CLIENT TRACKING waits for the other members.
    tracking_setup: Option<(Interest, Option<Barrier>)>,
    /// Marks this client's changes once it has asked for NOLOOP. Otherwise 0.
    pub(crate) writer: u64,
    /// Until when CLIENT PAUSE holds the present request back, in ms after the start.
    pub(crate) paused_until_ms: u64,
    /// How long commands took in the present turn, those left out that never take long.
    pub(crate) spent: Duration,
    /// The present request is to be executed on a fiber.
    pub(crate) needs_fiber: bool,
    /// Something was executed on a fiber that has to be there.
    pub(crate) runs_scripts: bool,
    /// The present request was executed before, and its first reply could not be given.
    pub(crate) is_rerun: bool,
    /// The present command is one of a transaction: its reply is a part of another.
    in_transaction: bool,
    /// A script asks: nothing that is waited for may wait for lanes.
    holds_lanes: bool,
    /// What a transaction publishes once it is executed.
    unpublished: Vec<Message>,
    /// What MULTI keeps for EXEC.
    transaction: Option<Box<Transaction>>,
    watched: transaction::Watched,
    /// With a disk tier: the values that were read for the present requests.
    fetches: Option<Fetches>,
}

/// One session command, being executed.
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
            errand: None,
            fetches: None,
            proposal: None,
            flushed: None,
            flushing_tag: None,
            turn: RateTurn::None,
            is_impatient: false,
            is_forwarded: false,
            is_proxied: false,
            marks_replies: false,
            detoured: Detoured::default(),
            at_proxy_port,
            shares: Shares::default(),
            sync: sync::SyncState::default(),
            may_follow: true,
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
            wrote: None,
            subscriptions: None,
            tracked: None,
            tracking_setup: None,
            writer: 0,
            paused_until_ms: 0,
            spent: Duration::ZERO,
            needs_fiber: false,
            runs_scripts: false,
            is_rerun: false,
            in_transaction: false,
            holds_lanes: false,
            unpublished: Vec::new(),
            transaction: None,
            watched: transaction::Watched::default(),
        }
    }

    /// What it holds for the client, in bytes: what MULTI keeps, as a rule.
    pub(crate) fn held_bytes(&self) -> usize {
        let transaction = self.transaction.as_ref().map_or(0, |transaction| transaction.held_bytes());
        let subscriptions = self.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.held_bytes());
        let fetched = self.fetches.as_ref().map_or(0, Fetches::held_bytes);
        transaction.saturating_add(subscriptions).saturating_add(self.watched.held_bytes()).saturating_add(fetched)
    }

    fn set_readonly(&mut self, readonly: bool) {
        self.readonly = readonly;
        self.client.shown.readonly.store(readonly, Ordering::Relaxed);
    }

    fn set_touches(&mut self, touches: bool) {
        self.touches = touches;
        self.client.shown.touches.store(touches, Ordering::Relaxed);
    }

    /// Whether it hears of what others do: of messages, or of every command.
    pub(crate) fn listens(&self) -> bool {
        self.monitoring.is_some() || self.is_subscribed()
    }

    pub(crate) fn set_db(&mut self, db: Database) {
        self.db = db;
        self.follow_namespace();
        // To its clients a bucket is database 0.
        self.client.shown.db.store(db.number(), Ordering::Relaxed);
    }

    fn set_protocol(&mut self, protocol: Protocol, reply: &mut ReplyBuf) {
        reply.set_protocol(protocol);
        let number = match protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        };
        self.client.shown.resp.store(number, Ordering::Relaxed);
    }

    /// Whether another member can execute some of its requests, and this one then goes on with it. Whoever listens, watches keys or wants no replies
    /// is redirected instead. So is a request whose reply is a part of another, or takes the place of one.
    pub(crate) fn may_be_lent(&self) -> bool {
        let is_whole = !self.is_rerun && !self.in_transaction && !self.holds_lanes;
        let listens = self.listens() || self.is_tracked();
        is_whole && !listens && !self.watches() && !self.is_forwarded && self.reply_mode == ReplyMode::On
    }

    /// What another member must know to execute this client's requests from now on. None if it cannot be told: what is watched here has
    /// not been watched there, and whom a redirected invalidation goes to is connected to this member.
    pub(crate) fn carry(&mut self, protocol: Protocol) -> Option<Carried> {
        // What a monitor sees is what this member executes.
        if self.watches() || self.monitoring.is_some() {
            return None;
        }
        let mut agreed = Agreed::default();
        if self.at_proxy_port {
            agreed.be_proxied(self.writer);
        }
        if let Some((user, password)) = self.credentials() {
            agreed.note(&[b"AUTH", user, password]);
        }
        if self.has_authenticated() {
            agreed.become_user(self.full_user_name());
        }
        if protocol == Protocol::Resp3 {
            agreed.note(&[b"HELLO", b"3"]);
        }
        if self.db.number() > 0 {
            agreed.note(&[b"SELECT", self.db.number().to_string().as_bytes()]);
        }
        let Names { user: _, name, lib_name, lib_ver } = self.client.names.lock().clone();
        let names: [(&[&[u8]], String); 3] = [
            (&[b"CLIENT", b"SETNAME"], name),
            (&[b"CLIENT", b"SETINFO", b"lib-name"], lib_name),
            (&[b"CLIENT", b"SETINFO", b"lib-ver"], lib_ver),
        ];
        for (words, name) in names.iter().filter(|(_, name)| !name.is_empty()) {
            agreed.note(&[*words, &[name.as_bytes()][..]].concat());
        }
        if self.client.stays() {
            agreed.note(&[b"CLIENT", b"NO-EVICT", b"ON"]);
        }
        if !self.touches {
            agreed.note(&[b"CLIENT", b"NO-TOUCH", b"ON"]);
        }
        let begun = self.transaction.as_ref().map(|transaction| transaction.as_requests()).unwrap_or_default();
        if self.at_proxy_port {
            // This member goes on serving its subscriptions and its tracking.
            return Some(Carried { agreed, mode: self.reply_mode, begun, subscriptions: None });
        }
        if let Some(tracked) = &self.tracked {
            agreed.track(tracked.as_requests()?);
        }
        for kind in Kind::ALL {
            let names = self.subscriptions.iter().flat_map(|subscriptions| subscriptions.names(kind));
            names.for_each(|name| agreed.subscribe(kind, &name));
        }
        Some(Carried { agreed, mode: self.reply_mode, begun, subscriptions: self.subscriptions.take() })
    }

    /// RESET: as if it had just connected.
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
            SessionCommand::Asking if !self.sees_cluster() => reply.error(cluster::CLUSTER_MODE_OFF),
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
                self.session.monitoring.get_or_insert_with(|| Monitoring::begin(shared, client));
                reply.ok();
            }
            SessionCommand::Ping if self.ends_at_ping() => return RequestOutcome::Last,
            SessionCommand::Ping => ping(self.args, self.session.is_confined(reply.protocol()), reply),
            SessionCommand::Psubscribe => return pubsub::subscribe(&mut self, Kind::Pattern, reply),
            SessionCommand::Psync | SessionCommand::Sync => return sync::sync(&mut self, reply),
            SessionCommand::Publish => pubsub::publish(&mut self, reply),
            SessionCommand::Pubsub => {
                pubsub::pubsub(&self.shared().pubsub, self.session.pubsub_view(), self.args, reply)
            }
            SessionCommand::Punsubscribe => return pubsub::unsubscribe(&mut self, Kind::Pattern, reply),
            SessionCommand::Quit => {
                reply.ok();
                return RequestOutcome::Last;
            }
            // It says what it already is: who reads from this member may read from a replica.
            SessionCommand::Readonly | SessionCommand::Readwrite if !self.sees_cluster() => reply.ok(),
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

    fn topology(&self) -> Option<Rc<Topology>> {
        self.thread.rings.newest()
    }

    /// Whether the client asks this very member, which is a replica, for what names no key.
    fn asks_copy(&self) -> bool {
        !self.session.is_forwarded && dispatch::is_copy(self.thread, self.now)
    }

    /// Whether the client is to see Redis Cluster.
    fn sees_cluster(&self) -> bool {
        self.thread.config.cluster_mode && !self.session.at_proxy_port && !self.session.is_forwarded
    }

    fn ends_at_ping(&self) -> bool {
        let library = || self.session.client.names.lock().lib_name.clone();
        (!self.thread.config.cluster_mode || self.session.at_proxy_port)
            && !self.session.in_transaction
            && self.topology().is_some_and(|topology| ends_at_ping(&topology, library().as_bytes()))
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

    /// The reply to a subcommand that does not take such arguments. Those that no request could have were refused before.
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

/// Seconds since 1970, and the microseconds behind them.
fn time(now_us: u64, reply: &mut ReplyBuf) {
    reply.array(2);
    reply.bulk((now_us / 1_000_000).to_string().as_bytes());
    reply.bulk((now_us % 1_000_000).to_string().as_bytes());
}

/// To a confined connection it looks like a message.
fn ping(args: &[&[u8]], confined: bool, reply: &mut ReplyBuf) {
    match args {
        [_] | [_, _] if confined => {
            reply.array(2);
            reply.bulk(b"pong");
            reply.bulk(args.get(1).copied().unwrap_or_default());
        }
        [_] => reply.simple("PONG"),
        [_, message] => reply.bulk(message),
        _ => reply.error("ERR wrong number of arguments for 'ping' command"),
    }
}

/// The error for a name that is no command, as Redis words it.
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

/// A request's subcommand in capitals.
fn subcommand(args: &[&[u8]]) -> String {
    String::from_utf8_lossy(args.get(1).copied().unwrap_or_default()).to_ascii_uppercase()
}

/// A number in an argument.
fn parse<T: std::str::FromStr>(arg: &[u8]) -> Option<T> {
    std::str::from_utf8(arg).ok()?.parse().ok()
}

/// A name that a client gives itself may hold no spaces or control characters, since CLIENT LIST would not be readable.
fn is_plain(text: &[u8]) -> bool {
    text.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

fn set_name(session: &Session, name: &[u8], reply: &mut ReplyBuf) -> bool {
    let plain = is_plain(name);
    if plain {
        let Names { name: kept, .. } = &mut *session.client.names.lock();
        *kept = String::from_utf8_lossy(name).into_owned();
    } else {
        reply.error("ERR Client names cannot contain spaces, newlines or special characters.");
    }
    plain
}
