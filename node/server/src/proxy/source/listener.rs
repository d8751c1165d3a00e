//! Listens to the source on behalf of this member's clients, for messages, keyspace notifications and invalidations.
//!
//! Subscriptions and tracked keys stay in this member's own tables, so the cut-over changes nothing for them. One
//! connection to each primary of the source mirrors the subscriptions, and tracks all keys while any client tracks
//! some.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::text_of;
use ringmaster_ring::Slot;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::connection::SourceConnection;
use super::request::is_null;
use crate::proxy::merge::{elements, is_error, text};
use crate::routing::is_primary;
use crate::state::following::Servers;
use crate::state::notifications::notified_key;
use crate::state::pubsub::mirror::{OnDrop, Update};
use crate::state::pubsub::{Kind, View, is_keyspace_channel};
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::tracking::{Audience, Batch};

/// The pause before a reconnection, and how often client caches are emptied while invalidations may be missed.
const TICK: Duration = Duration::from_millis(100);
/// After this many ticks of silence, respectively: the server gets a PING, its invalidations are no longer relied on,
/// and the connection is dropped.
const PING_TICKS: u32 = 5;
const SUSPECT_TICKS: u32 = 15;
const DEAD_TICKS: u32 = 100;
const OWN: View = View::local(None);

/// Runs a task for each primary of the source, and sends every update to all of them.
pub(super) async fn run(thread: &Rc<Thread>, mut updates: UnboundedReceiver<Update>) {
    let following = &thread.shared.following;
    let mut changes = following.servers.subscribe();
    let mut tasks = BTreeMap::<String, UnboundedSender<Update>>::new();
    let mut next = Some(Update::Topology);
    while let Some(update) = next {
        if matches!(update, Update::Topology)
            && let Ok(servers) = following.servers().await
        {
            tasks.retain(|address, _| servers.is_primary(address));
            for shard in &servers.topology.shards {
                tasks.entry(shard.primary.clone()).or_insert_with(|| {
                    let (task, updates) = unbounded_channel();
                    tokio::task::spawn_local(listen_to_primary(Rc::clone(thread), shard.primary.clone(), updates));
                    task
                });
            }
        }
        tasks.values().for_each(|task| drop(task.send(update.clone())));
        drop(update);
        next = tokio::select! {
            biased;
            _ = changes.changed() => Some(Update::Topology),
            update = updates.recv() => update,
        };
    }
}

/// Connects to one primary as soon as a client subscribes or tracks keys, and reconnects after each failure.
async fn listen_to_primary(thread: Rc<Thread>, address: String, mut updates: UnboundedReceiver<Update>) {
    let shared = &thread.shared;
    while !updates.is_closed() && shared.pubsub.mirror.is_on() {
        if shared.tracking.clients() == 0 && Kind::ALL.into_iter().all(|kind| shared.pubsub.count(kind) == 0) {
            updates.recv().await;
            continue;
        }
        match Listener::connect(&thread, &address).await {
            Ok(listener) => match listener.run(&mut updates).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(%address, %error, "subscribers may miss messages of the source"),
            },
            Err(error) => {
                tracing::debug!(%address, %error, "cannot listen to the source");
                // Drop the updates, so that no client waits for a server that is down. The next connection reads all
                // subscriptions again.
                while updates.try_recv().is_ok() {}
            }
        }
        shared.following.rediscover.notify_one();
        flush_caches(&thread);
        sleep(TICK).await;
    }
}

fn flush_caches(thread: &Thread) {
    if thread.shared.is_following() {
        thread.shared.tracking.flush(|_| true);
    }
}

struct Listener<'a> {
    thread: &'a Thread,
    address: &'a str,
    servers: Arc<Servers>,
    connection: SourceConnection,
    speaks_resp3: bool,
    subscribed: BTreeSet<(Kind, Box<[u8]>)>,
    wants_tracking: bool,
    is_tracking: bool,
    /// The commands that await a reply. Each gets exactly one.
    awaited: VecDeque<PendingCommand>,
    /// The server has refused or ended a subscription that is still needed.
    needs_reconcile: bool,
    has_warned: bool,
}

enum PendingCommand {
    Subscribe(Kind, Box<[u8]>),
    Unsubscribe(Box<[u8]>),
    Tracking(bool),
    Pong { _sync: Option<Arc<OnDrop>> },
}

impl<'a> Listener<'a> {
    async fn connect(thread: &'a Thread, address: &'a str) -> io::Result<Self> {
        let servers = thread.shared.following.servers().await.map_err(io::Error::other)?;
        let stream = servers.source.open(address).await.map_err(io::Error::other)?;
        let mut connection = SourceConnection::new(stream, thread.limits().messages.hard_bytes());
        connection.queue(&[b"HELLO", b"3"]);
        let speaks_resp3 = !is_error(&timeout(TICK * DEAD_TICKS, connection.reply()).await??);
        let (subscribed, awaited, wants_tracking, is_tracking, needs_reconcile, has_warned) = Default::default();
        Ok(Self {
            thread,
            address,
            servers,
            connection,
            speaks_resp3,
            subscribed,
            wants_tracking,
            is_tracking,
            awaited,
            needs_reconcile,
            has_warned,
        })
    }

    async fn run(mut self, updates: &mut UnboundedReceiver<Update>) -> io::Result<()> {
        let mut ticks = interval(TICK);
        let mut silent_ticks = 0;
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        self.reconcile_all();
        while silent_ticks < DEAD_TICKS {
            tokio::select! {
                update = updates.recv() => match update {
                    None => return Ok(()),
                    Some(Update::Name(kind, name)) => self.reconcile(kind, name),
                    Some(Update::Tracking) => self.reconcile_tracking(),
                    Some(Update::Sync(sync)) => self.ping(Some(sync)),
                    Some(Update::Topology) => {
                        self.servers = self.thread.shared.following.servers().await.map_err(io::Error::other)?;
                        self.reconcile_all();
                    }
                },
                frame = self.connection.reply() => {
                    silent_ticks = 0;
                    self.handle_frame(&frame?);
                }
                _ = ticks.tick() => {
                    silent_ticks += 1;
                    self.tick(silent_ticks);
                }
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn tick(&mut self, silent_ticks: u32) {
        if silent_ticks == PING_TICKS {
            self.ping(None);
        }
        if !self.is_tracking || silent_ticks >= SUSPECT_TICKS {
            flush_caches(self.thread);
        }
        if std::mem::take(&mut self.needs_reconcile) {
            self.reconcile_all();
        }
    }

    fn ping(&mut self, _sync: Option<Arc<OnDrop>>) {
        self.connection.queue(&[b"PING"]);
        self.awaited.push_back(PendingCommand::Pong { _sync });
    }

    fn reconcile_all(&mut self) {
        let mut names = self.subscribed.clone();
        for kind in Kind::ALL {
            names.extend(self.thread.shared.pubsub.names(OWN, kind, None).into_iter().map(|name| (kind, name)));
        }
        names.into_iter().for_each(|(kind, name)| self.reconcile(kind, name));
        self.reconcile_tracking();
    }

    fn reconcile(&mut self, kind: Kind, name: Box<[u8]>) {
        let owns = |slot| self.servers.topology.shard_of(slot).is_some_and(|shard| shard.primary == self.address);
        let is_responsible = match kind {
            Kind::ShardChannel => owns(Slot::of_key(&name)),
            // A cluster sends published messages to all of its servers, but each sends keyspace notifications only for
            // its own keys.
            Kind::Channel | Kind::Pattern => owns(Slot::FIRST) || is_keyspace_channel(&name),
        };
        let is_wanted = is_responsible && self.thread.shared.pubsub.subscribers(OWN, kind, &name) > 0;
        let (subscribe, unsubscribe) = kind.confirmations();
        if is_wanted && self.subscribed.insert((kind, name.clone())) {
            self.connection.queue(&[subscribe.as_bytes(), &name]);
            self.awaited.push_back(PendingCommand::Subscribe(kind, name));
        } else if !is_wanted && self.subscribed.remove(&(kind, name.clone())) {
            self.connection.queue(&[unsubscribe.as_bytes(), &name]);
            self.awaited.push_back(PendingCommand::Unsubscribe(name));
        }
    }

    fn reconcile_tracking(&mut self) {
        let is_wanted = self.speaks_resp3 && self.thread.shared.tracking.clients() > 0;
        if std::mem::replace(&mut self.wants_tracking, is_wanted) != is_wanted {
            self.connection.queue(if is_wanted {
                &[b"CLIENT", b"TRACKING", b"ON", b"BCAST"]
            } else {
                &[b"CLIENT", b"TRACKING", b"OFF"]
            });
            self.awaited.push_back(PendingCommand::Tracking(is_wanted));
        }
    }

    fn handle_frame(&mut self, frame: &[u8]) {
        let parts = if matches!(frame, [b'>' | b'*', ..]) { elements(frame) } else { Vec::new() };
        let words: Vec<_> = parts.iter().copied().map(text).collect();
        let is_awaited =
            |name: &[u8]| matches!(self.awaited.front(), Some(PendingCommand::Unsubscribe(it)) if **it == *name);
        match words[..] {
            [b"message", channel, payload] => self.deliver(Kind::Channel, channel, channel, payload),
            [b"smessage", channel, payload] => self.deliver(Kind::ShardChannel, channel, channel, payload),
            [b"pmessage", pattern, channel, payload] => self.deliver(Kind::Pattern, pattern, channel, payload),
            [b"invalidate", _] => self.invalidate(parts.last().copied().unwrap_or_default()),
            // The channel's slot has moved.
            [b"sunsubscribe", name, _] if !is_awaited(name) => self.retry_later(Kind::ShardChannel, name.into()),
            _ => self.handle_reply(frame),
        }
    }

    fn handle_reply(&mut self, reply: &[u8]) {
        if is_error(reply) && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                address = self.address,
                error = text_of(reply.trim_ascii_end()),
                "the source refuses a listener"
            );
        }
        let is_permanent = reply.starts_with(b"-NOPERM") || reply.starts_with(b"-ERR");
        match self.awaited.pop_front() {
            Some(PendingCommand::Subscribe(kind, name)) if is_error(reply) && !is_permanent => {
                self.retry_later(kind, name)
            }
            Some(PendingCommand::Tracking(is_on)) => {
                self.is_tracking = is_on && !is_error(reply);
                // Clients may have read keys before the source tracked them.
                flush_caches(self.thread);
            }
            _ => {}
        }
    }

    fn retry_later(&mut self, kind: Kind, name: Box<[u8]>) {
        self.needs_reconcile |= self.subscribed.remove(&(kind, name));
        self.thread.shared.following.rediscover.notify_one();
    }

    fn deliver(&self, kind: Kind, name: &[u8], channel: &[u8], payload: &[u8]) {
        let Thread { shared, rings, .. } = self.thread;
        let key = notified_key([channel, payload]);
        // After the cut-over, keys expire both here and at the source, so drop the source's notifications.
        if key.is_some() && !shared.pubsub.mirror.is_on() {
            return;
        }
        let serves =
            |key| rings.is_mine(Slot::of_key(key)) && rings.newest().is_some_and(|it| is_primary(self.thread, &it));
        let is_for_all = key.is_none_or(serves);
        let select = |client: &Client| is_for_all || client.at_proxy_port.load(Ordering::Relaxed);
        shared.pubsub.deliver_mirrored(kind, name, [channel, payload], select);
    }

    fn invalidate(&self, keys: &[u8]) {
        if is_null(keys) {
            return flush_caches(self.thread);
        }
        let _batch = Batch::begin(0);
        for key in elements(keys) {
            for is_proxied in [false, true] {
                self.thread.shared.tracking.changed(Audience { namespace: None, is_proxied }, text(key), 0);
            }
        }
    }
}
