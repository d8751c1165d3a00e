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
mod state;
mod sync;
mod tier;
mod tracking;
mod transaction;
mod transfer;

use std::rc::Rc;

pub(crate) use cluster_scan::scan_all_shards;
pub(crate) use permission::{Identity, NEEDS_AUTH, is_internal};
pub(crate) use persistence::DiskWait;
pub(crate) use replication::replicas_with_write;
use ringmaster_engine::{CommandSpec, ReplyBuf, SessionCommand, SubcommandError, UnixMs, text_of};
use ringmaster_replica::{Mono, Ticket};
use ringmaster_ring::{Seq, Slot};
use ringmaster_runtime::env::wall_now_us;
use ringmaster_runtime::feed::Barrier;
pub(crate) use state::{Peer, Session};
pub(crate) use transaction::{Transaction, execute as execute_transaction, is_immediate, queue_command};

use super::audit;
use super::blocked::BlockedRequest;
use super::moment::Moment;
use crate::proxy::proxied::ProxiedRequest;
use crate::routing::is_replica;
use crate::state::Shared;
use crate::state::monitors::MonitorGuard;
use crate::state::pubsub::Kind;
use crate::state::registry::Client;
use crate::state::retirement::closes_at_ping;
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
    /// WAIT, or WAITAOF with `disks`: reply when enough replicas have this connection's writes, or at the deadline.
    WaitReplicas { copies: usize, until: Option<Mono>, disks: Option<DiskWait> },
    /// Nothing was executed. Forward the request to the primary, which in cluster mode is the primary of this slot.
    Forward(Option<Slot>),
    /// The request was sent to other members or to the migration source. Later requests run while its reply is pending.
    Proxied(Rc<ProxiedRequest>),
    /// The request was sent to the migration source, and later requests wait until it replies.
    AtSource(Box<following::SourceWait>),
    /// The request is blocked until data arrives. `None` only until `blocked::execute` has filled in the wait.
    Blocked(Option<Box<BlockedRequest>>),
}

/// What to execute again if a reply becomes invalid.
#[derive(Clone, Debug)]
pub(crate) enum RerunKind {
    /// The request, whose bytes are in the connection's input.
    Request,
    Transaction(Rc<Transaction>),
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

impl<'a> Call<'a> {
    /// Executes the command.
    pub(crate) fn run(mut self, command: SessionCommand, reply: &mut ReplyBuf) -> RequestOutcome {
        match command {
            SessionCommand::Acl => {
                let outcome = audit::run_and_log(&mut self, acl::acl, reply);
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
            SessionCommand::Config => return audit::run_and_log(&mut self, config::config, reply),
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
            SessionCommand::Monitor => return self.monitor(reply),
            SessionCommand::Ping if self.closes_at_ping() => return RequestOutcome::Close,
            SessionCommand::Ping if let Some(diversion) = self.while_loading() => {
                return diversion.apply(self.thread, reply);
            }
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
            SessionCommand::Replicaof | SessionCommand::Slaveof => process::replicaof(&self, reply),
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
            SessionCommand::Wait if self.spec.name == "waitaof" => return persistence::waitaof(&mut self, reply),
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

    /// Whether the client is connected directly to a replica in cluster mode. Its keyless requests are then about that
    /// replica.
    fn targets_replica(&self) -> bool {
        !self.session.peer.is_forwarded && is_replica(self.thread, self.now)
    }

    /// Whether the client sees the cluster as Redis Cluster, rather than as one server.
    fn is_cluster_client(&self) -> bool {
        self.thread.config.cluster_mode && !self.session.peer.at_proxy_port && !self.session.peer.is_forwarded
    }

    /// Whether the client sees Redis Cluster: the real shards, or the nodes of its sidecar.
    fn sees_cluster(&self) -> bool {
        self.is_cluster_client() || self.session.sidecar_nodes.is_some()
    }

    fn closes_at_ping(&self) -> bool {
        (!self.thread.config.cluster_mode || self.session.peer.at_proxy_port)
            && !self.session.request.in_transaction
            && closes_at_ping(self.thread, &self.session.client)
    }

    /// The argument at `index`; empty where there is none.
    fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).copied().unwrap_or_default()
    }

    /// The arguments from `index` on.
    fn args_from(&self, index: usize) -> &'a [&'a [u8]] {
        self.args.get(index..).unwrap_or_default()
    }

    pub(super) fn subcommand(&self) -> String {
        subcommand(self.args)
    }

    /// Replies that the subcommand does not take these arguments. Requests that are invalid according to the command
    /// table were refused earlier.
    fn wrong_arguments(&self, reply: &mut ReplyBuf) {
        reply.error(&SubcommandError::arguments(self.args).to_string());
    }

    /// MONITOR. It begins once this member sees every read of its shard.
    fn monitor(&mut self, reply: &mut ReplyBuf) -> RequestOutcome {
        let shared = &self.thread.shared;
        if let Some(until_ms) = shared.prepare_monitor(self.now).filter(|_| !self.session.request.in_transaction) {
            self.session.request.paused_until_ms = until_ms;
            return RequestOutcome::Parked;
        }
        self.session.monitoring.get_or_insert_with(|| MonitorGuard::begin(shared, &self.session.client));
        reply.ok();
        RequestOutcome::Replied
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

const INVALID_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";

fn set_name(client: &Client, name: &[u8], reply: &mut ReplyBuf) -> bool {
    let is_valid = is_valid_name(name);
    if is_valid {
        client.names.lock().name = String::from_utf8_lossy(name).into_owned();
    } else {
        reply.error(INVALID_NAME);
    }
    is_valid
}
