//! SUBSCRIBE, PUBLISH and related commands, and what happens to subscribers when the member's role changes.
//!
//! A subscribe command sends one confirmation per channel or pattern, and no other reply.

use std::sync::Arc;

use ringmaster_engine::{Protocol, ReplyBuf, SubcommandError};
use ringmaster_replica::Access;
use ringmaster_ring::Slot;
use ringmaster_runtime::bus::{Message, Scope};
use ringmaster_runtime::feed::Barrier;

use super::{Call, RequestOutcome, Session, subcommand};
use crate::commands::diversion::Diversion;
use crate::proxy::connection_state::ReplyMode;
use crate::routing;
use crate::state::last_call;
use crate::state::outbox::{Due, Outbox};
use crate::state::pubsub::{Kind, PubSub, Subscriptions, View, is_keyspace_channel};
use crate::state::thread::Thread;
use crate::state::topology::Topology;

const TOO_MANY_NAMES: &str = "ERR there are too many subscriptions to count on this port: ask each member on port 6379";

impl Session {
    pub(super) fn pubsub_view(&self) -> View {
        View::at_node(&self.client)
    }

    /// Call after the database has changed. Subscriptions and tracking cannot move into or out of a bucket, so a client
    /// that has any is disconnected, to make it notice that they have ended.
    pub(super) fn update_namespace(&mut self) {
        if self.client.mail.set_namespace(self.db.bucket()) {
            if self.is_subscribed() || self.is_tracked() {
                self.client.request_close();
            }
            (self.subscriptions, self.tracked, self.pending.tracking_setup) = (None, None, None);
        }
    }

    /// Whether the client is a RESP2 subscriber. It may use only a few commands, because it could not tell replies from
    /// messages.
    pub(crate) fn is_resp2_subscriber(&self, protocol: Protocol) -> bool {
        protocol == Protocol::Resp2 && self.is_subscribed()
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscriptions.as_ref().is_some_and(|subscriptions| !subscriptions.is_empty())
    }

    /// Call when the member's role or slots may have changed. Ends the subscriptions to shard channels whose slots have
    /// moved to another shard, with one push for each, as Valkey does.
    ///
    /// Returns whether the client should reconnect to another member. No pushes are sent then: client libraries would
    /// treat them as the result of their own unsubscribe, and would not subscribe again.
    ///
    /// A retired member still receives all messages, so it keeps its subscribers until just before it exits
    /// (`state/last_call.rs`).
    pub(crate) fn recheck_subscriptions(&mut self, thread: &Thread, reply: &mut ReplyBuf) -> bool {
        if self.peer.at_proxy_port {
            // A client of the proxy port receives messages from all shards, whatever this member's role is.
            return false;
        }
        let must_redirect = last_call::must_redirect(thread, &self.client);
        let Some(subscriptions) = &mut self.subscriptions else { return false };
        let topology = thread.rings.newest();
        let is_primary = topology.as_deref().is_some_and(|topology| routing::is_primary(thread, topology));
        // Keyspace notifications are emitted only by the primary that executes the write.
        let misses_events = subscriptions.began_at_primary && !is_primary && subscriptions.has_keyspace_subscription();
        let has_global_channels = [Kind::Channel, Kind::Pattern].into_iter().any(|kind| subscriptions.count(kind) > 0);
        if misses_events || must_redirect && has_global_channels {
            return true;
        }
        let has_no_slots = topology.as_deref().is_none_or(Topology::is_retired);
        if thread.config.cluster_mode && !has_no_slots && subscriptions.count(Kind::ShardChannel) > 0 {
            let (_, confirmation) = Kind::ShardChannel.confirmations();
            for name in subscriptions.names(Kind::ShardChannel) {
                if !routing::is_own_slot(thread, self.db.slot_of(&name)) {
                    subscriptions.remove(Kind::ShardChannel, &name);
                    confirm(confirmation, Some(&name), subscriptions.count(Kind::ShardChannel), reply);
                }
            }
        }
        false
    }

    /// If the current reply is for a transaction that subscribed, takes the barrier that holds the reply until the
    /// subscriptions are registered.
    #[inline]
    pub(crate) fn take_subscribe_barrier(&mut self) -> Option<Barrier> {
        self.subscriptions.as_mut()?.unconfirmed.take()
    }

    pub(crate) fn end_subscriptions(&mut self) {
        self.client.mail.carry.unsubscribe(None);
        self.subscriptions = None;
    }

    /// Publishes the messages of a script or transaction, once everything that it wrote or read is committed.
    pub(super) fn publish_all(&mut self, thread: &Thread, messages: Vec<Message>, outcome: &RequestOutcome) {
        if messages.is_empty() {
            return;
        }
        let own = if let RequestOutcome::Gated { ticket, after, .. } = *outcome {
            Some(Due::of((ticket, after)))
        } else {
            None
        };
        self.last_message = own.max(self.next_message_due(&thread.shared.outbox));
        for message in messages {
            match self.last_message {
                Some(due) => thread.shared.publish_after(due, message),
                None => drop(thread.shared.publish(message)),
            }
        }
    }

    /// What a new message has to wait for, so that it follows this connection's earlier writes and messages.
    fn next_message_due(&self, outbox: &Outbox) -> Option<Due> {
        let write = self.last_write.filter(|_| self.request.follows_gated_reply).map(Due::of);
        write.filter(|due| !outbox.is_abandoned(*due)).max(self.last_message.filter(|due| outbox.holds_until(*due)))
    }

    /// Whether a change of subscriptions has to wait, because it would overtake what earlier requests have announced.
    fn awaits_announcements(&self, outbox: &Outbox) -> bool {
        self.request.follows_gated_reply && !self.request.in_transaction && !outbox.is_empty()
    }

    /// Whether queued messages may be written along with the current reply. If the reply is suppressed or is part of
    /// EXEC's reply, they are delivered the next time that the connection is scheduled.
    fn can_deliver_messages(&self) -> bool {
        !self.request.in_transaction && self.reply_mode == ReplyMode::On
    }
}

/// `SUBSCRIBE name…`, `PSUBSCRIBE`, `SSUBSCRIBE`.
pub(super) fn subscribe(call: &mut Call<'_>, kind: Kind, reply: &mut ReplyBuf) -> RequestOutcome {
    if call.session.awaits_announcements(&call.shared().outbox) {
        return RequestOutcome::Parked;
    }
    if kind == Kind::ShardChannel
        && !call.session.peer.at_proxy_port
        && !is_retired_from_shard(call)
        && let Some(refused) = check_shard_channels(call, reply)
    {
        return refused;
    }
    if kind != Kind::ShardChannel
        && last_call::must_redirect(call.thread, &call.session.client)
        && let Some(name) = call.args.get(1)
    {
        Diversion::redirect(call.thread, &call.session.client, Slot::of_key(name)).apply(call.thread, reply);
        // A client that ignores the error would believe that it is subscribed, so close the connection.
        return RequestOutcome::Close;
    }
    let is_primary = call.is_master();
    // A session that is restored from a ticket is forwarded with all of its subscriptions afterwards.
    let needs_primary = !call.thread.config.cluster_mode && !is_primary && !call.session.peer.is_replaying;
    if needs_primary && call.args.iter().skip(1).any(|name| is_keyspace_channel(name)) {
        return Diversion::elsewhere(call.thread, call.session, None, Access::Write).apply(call.thread, reply);
    }
    let session = &mut *call.session;
    // Register for role changes before the next role check, so that no subscriber misses the loss of the role.
    session.client.listen_to_role();
    let pubsub = &call.thread.shared.pubsub;
    let client = &session.client;
    let namespace = session.db.bucket();
    let is_announced = call.thread.config.cluster_mode;
    let subscriptions = session.subscriptions.get_or_insert_with(|| {
        Box::new(Subscriptions::new(Arc::clone(client), Arc::clone(pubsub), namespace, is_announced))
    });
    subscriptions.began_at_primary |= is_primary;
    let (confirmation, _) = kind.confirmations();
    for name in call.args.iter().skip(1) {
        if let Some(others) = session.late_subscriptions.checked_sub(1) {
            session.late_subscriptions = others;
            let term = call.thread.shared.gate.ticket(Access::Write).epoch;
            pubsub.catch_up(term, client, (kind, name), || subscriptions.add(kind, name));
        } else {
            subscriptions.add(kind, name);
        }
        confirm(confirmation, Some(name), subscriptions.count(kind), reply);
    }
    // The users may have changed after the ACL check but before the client was registered as a subscriber. Wake it to
    // check again.
    client.poke();
    if session.peer.at_proxy_port {
        return confirmation_outcome(call);
    }
    let client = Arc::clone(client);
    let barrier = pubsub.announcer.delivery_barrier(move || client.poke());
    subscriptions.unconfirmed = barrier.clone().filter(|_| session.request.in_transaction);
    RequestOutcome::Confirmed(barrier)
}

/// The outcome of a subscription change. At the proxy port, confirmations wait until the other members know of it.
fn confirmation_outcome(call: &Call<'_>) -> RequestOutcome {
    let client = call.session.peer.at_proxy_port.then(|| Arc::clone(&call.session.client));
    RequestOutcome::Confirmed(client.and_then(|client| call.shared().pubsub.announcer.barrier(move || client.poke())))
}

/// `UNSUBSCRIBE [name…]`, `PUNSUBSCRIBE`, `SUNSUBSCRIBE`. Without names, ends all subscriptions of that kind.
pub(super) fn unsubscribe(call: &mut Call<'_>, kind: Kind, reply: &mut ReplyBuf) -> RequestOutcome {
    if call.session.awaits_announcements(&call.shared().outbox) {
        return RequestOutcome::Parked;
    }
    remove(call, kind, reply);
    confirmation_outcome(call)
}

fn remove(call: &mut Call<'_>, kind: Kind, reply: &mut ReplyBuf) {
    let session = &mut *call.session;
    let can_deliver = session.can_deliver_messages();
    let (_, confirmation) = kind.confirmations();
    let Some(subscriptions) = &mut session.subscriptions else {
        let names: Vec<Option<&[u8]>> = match call.args {
            [_] => vec![None],
            [_, names @ ..] => names.iter().map(|name| Some(*name)).collect(),
            [] => Vec::new(),
        };
        return names.iter().for_each(|name| confirm(confirmation, *name, 0, reply));
    };
    let names: Vec<Box<[u8]>> = match call.args {
        [_, names @ ..] if !names.is_empty() => names.iter().map(|name| Box::from(*name)).collect(),
        _ => subscriptions.names(kind),
    };
    if names.is_empty() {
        return confirm(confirmation, None, subscriptions.count(kind), reply);
    }
    for name in names {
        subscriptions.remove(kind, &name);
        if can_deliver {
            // Messages that were published before the unsubscribe must precede its confirmation.
            session.client.take_mail(reply);
        }
        session.client.mail.carry.unsubscribe(Some((kind, &name)));
        confirm(confirmation, Some(&name), subscriptions.count(kind), reply);
    }
}

/// `PUBLISH channel message`: sends the message to all members of the ring. A cluster client's reply counts only the
/// receivers at this member.
pub(super) fn publish(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    send(call, Scope::Ring, reply);
}

/// `SPUBLISH channel message`: to the members of the shard that the channel's slot is in.
pub(super) fn publish_in_shard(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    if let Some(refused) = check_shard_channels(call, reply) {
        return refused;
    }
    send(call, Scope::Shard, reply);
    RequestOutcome::Replied
}

/// Publishes the request's message.
fn send(call: &mut Call<'_>, scope: Scope, reply: &mut ReplyBuf) {
    let shared = &call.thread.shared;
    let session = &*call.session;
    // Publishing counts as use of this member, since some clients do nothing else.
    shared.clock.record_use(call.now);
    let pubsub = &shared.pubsub;
    let view = session.pubsub_view();
    let message = pubsub.message(view.namespace, scope, call.arg(1), call.arg(2));
    if session.request.in_transaction {
        // The message is published once the transaction has been executed.
        reply.count(pubsub.receivers(view, &message));
        call.session.pending_messages.push(message);
    } else if let Some(due) = session.next_message_due(&shared.outbox) {
        reply.count(pubsub.receivers(view, &message));
        shared.publish_after(due, message);
        call.session.last_message = Some(due);
    } else {
        reply.count(pubsub.remote_receivers(view, &message) + shared.publish(message));
        if session.can_deliver_messages() {
            session.client.take_mail(reply);
        }
    }
}

/// `PUBSUB CHANNELS|NUMSUB|NUMPAT|SHARDCHANNELS|SHARDNUMSUB`. Scripts can call it too.
pub(super) fn pubsub(pubsub: &PubSub, view: View, args: &[&[u8]], reply: &mut ReplyBuf) {
    if view.is_global && !Kind::ALL.into_iter().all(|kind| pubsub.followers.is_complete(view.namespace, kind)) {
        return reply.error(TOO_MANY_NAMES);
    }
    let names = |kind: Kind, reply: &mut ReplyBuf| {
        let pattern = args.get(2).copied();
        let names = pubsub.names(view, kind, pattern);
        reply.array(names.len());
        names.iter().for_each(|name| reply.bulk(name));
    };
    let counts = |kind: Kind, reply: &mut ReplyBuf| {
        let channels = args.get(2..).unwrap_or_default();
        reply.array(channels.len().saturating_mul(2));
        for name in channels {
            reply.bulk(name);
            reply.count(pubsub.subscribers(view, kind, name));
        }
    };
    match subcommand(args).as_str() {
        "CHANNELS" if args.len() <= 3 => names(Kind::Channel, reply),
        "SHARDCHANNELS" if args.len() <= 3 => names(Kind::ShardChannel, reply),
        "NUMSUB" => counts(Kind::Channel, reply),
        "SHARDNUMSUB" => counts(Kind::ShardChannel, reply),
        "NUMPAT" => reply.count(pubsub.pattern_count(view)),
        "HELP" => super::client::write_help(
            "PUBSUB",
            &[
                "CHANNELS [<pattern>]",
                "NUMPAT",
                "NUMSUB [<channel> ...]",
                "SHARDCHANNELS [<pattern>]",
                "SHARDNUMSUB [<channel> ...]",
            ],
            reply,
        ),
        _ => reply.error(&SubcommandError::arguments(args).to_string()),
    }
}

/// Whether this member is retired from the shard of the request's channels. It still receives that shard's messages
/// until it exits. Redisson may subscribe here before it has refreshed the topology, and does not follow a redirect in
/// reply to SSUBSCRIBE.
fn is_retired_from_shard(call: &Call<'_>) -> bool {
    let Some(topology) = call.topology().filter(|topology| topology.is_retired()) else { return false };
    let Ok(Some(slot)) = routing::slot_of(call.session.db, call.spec, call.args, true) else { return false };
    topology.my_shard().is_some_and(|(_, shard)| shard.slots.iter().any(|range| range.contains(slot)))
}

/// Refuses or redirects a request whose shard channels are not served here. Unlike other channels, they have slots.
fn check_shard_channels(call: &Call<'_>, reply: &mut ReplyBuf) -> Option<RequestOutcome> {
    // SPUBLISH has one channel, and then the message.
    let Ok(slot) = routing::slot_of(call.session.db, call.spec, call.args, call.thread.config.cluster_mode) else {
        return Some(Diversion::Refuse(routing::CROSS_SLOT).apply(call.thread, reply));
    };
    let slot = slot.filter(|slot| !routing::is_own_slot(call.thread, *slot))?;
    Some(Diversion::redirect(call.thread, &call.session.client, slot).apply(call.thread, reply))
}

fn confirm(confirmation: &str, name: Option<&[u8]>, count: usize, reply: &mut ReplyBuf) {
    reply.push(3);
    reply.bulk(confirmation.as_bytes());
    match name {
        Some(name) => reply.bulk(name),
        None => reply.null(),
    }
    reply.count(count);
}
