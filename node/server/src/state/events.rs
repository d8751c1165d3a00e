//! Passes key changes and published messages to their listeners, at this member and at other members.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_engine::{Cause, KeyChange, KeyChanges, KeyEvent};
use ringmaster_replica::Access;
use ringmaster_ring::{BUCKET_DATABASES, Database, Seq, ShardEpoch};
use ringmaster_runtime::bus::{Message, Scope};
use ringmaster_runtime::feed::{Announcer, Event, Followers, Listeners, Namespace, Topic};
use ringmaster_source::{BARRIER_CHANNEL, EVENTS_LOST};

use super::Shared;
use super::outbox::{Due, Outcome};
use super::pubsub::PubSub;
use super::pubsub::mirror::Update;
use super::registry::Client;
use super::tracking::{self, Audience, Batch};

impl Shared {
    /// Turns the engine's change reports on if any listener needs them, and off otherwise.
    pub(crate) fn observe(&self) {
        // Serialize the check and the update, so that a thread cannot apply a stale result.
        let _guard = self.observing.lock();
        let is_tracked = self.tracking.clients() > 0 || self.pubsub.followers.want_any(Topic::Invalidations);
        self.tracking.is_active.store(is_tracked, Ordering::SeqCst);
        self.engine.set_observing(is_tracked || self.notifications.are_on());
        self.pubsub.mirror.update(|| Update::Tracking);
    }

    /// Called while the keys' lanes are held. Clients hear of the changes once the record `after` is committed.
    pub(super) fn on_key_changes(self: Arc<Self>, changes: &mut dyn Iterator<Item = KeyChange<'_>>, after: Seq) {
        let ticket = self.gate.ticket(Access::Write);
        let due = Due::of((ticket, after));
        let mut notified = KeyChanges::default();
        let mut for_followers = Vec::new();
        tracking::delay_until(due, || {
            for changed in changes {
                if self.tracking.is_active() && !matches!(changed.event, KeyEvent::New | KeyEvent::Miss) {
                    let buckets = BUCKET_DATABASES.filter(|_| changed.db == Database::ALL).map(Some);
                    for namespace in std::iter::once(changed.db.bucket()).chain(buckets) {
                        for_followers.extend(self.invalidate(namespace, &changed).map(|event| (namespace, event)));
                    }
                }
                if self.notifications.reports(&changed) {
                    notified.push(&changed);
                }
            }
        });
        // Until the cut-over, subscribers get the notifications of the source.
        if !notified.is_empty() && self.is_following() {
            notified = KeyChanges::default();
        }
        if notified.is_empty() && for_followers.is_empty() {
            return;
        }
        let shared = Arc::downgrade(&self);
        let term = (!self.engine.cluster_mode).then_some(ticket.epoch);
        self.outbox.hold(due, notified.bytes() + size_of_val(for_followers.as_slice()), move |outcome| {
            let Some(shared) = shared.upgrade() else { return };
            for (namespace, event) in for_followers {
                shared.pubsub.followers.send(namespace, Topic::Invalidations, || event.clone());
            }
            for changed in notified.iter().filter(|_| outcome == Outcome::Committed) {
                let publish =
                    |channel: &[u8], payload: &[u8]| shared.pubsub.notify(term, changed.db.bucket(), channel, payload);
                shared.notifications.notify(&changed, publish);
            }
        });
    }

    /// Invalidates a key for this member's clients. Returns the event for other members, if any of them wants it.
    fn invalidate(&self, namespace: Namespace, changed: &KeyChange<'_>) -> Option<Event> {
        let writer = match changed.cause {
            // A blocked command runs within the request that wakes it, but belongs to another client.
            Cause::Command(
                "blmove" | "blmpop" | "blpop" | "brpop" | "brpoplpush" | "bzmpop" | "bzpopmax" | "bzpopmin",
            ) => 0,
            Cause::Command(_) => tracking::writer(),
            Cause::Expired | Cause::Evicted | Cause::Primary => 0,
        };
        self.tracking.invalidate(Audience { namespace, is_proxied: false }, changed.key, writer);
        // Clients of the proxy port get the invalidation for a replicated change from the primary.
        if changed.cause == Cause::Primary {
            return None;
        }
        self.tracking.invalidate(Audience { namespace, is_proxied: true }, changed.key, writer);
        let event = || Event::Invalidation { key: changed.key.map(<[u8]>::to_vec), writer };
        self.pubsub.followers.want(namespace, Topic::Invalidations).then(event)
    }

    /// Delivers a message that was published at another member.
    pub fn deliver(&self, message: &Message) {
        self.pubsub.deliver(message);
    }

    /// Sends a message to all members in its scope. Returns the number of deliveries at this member.
    pub(crate) fn publish(&self, message: Message) -> usize {
        let reached = self.pubsub.deliver(&message);
        if let Some(bus) = &self.bus {
            let epoch = self.ring().map(|ring| ring.epoch);
            bus.send(Message { epoch, ..message });
        }
        reached
    }

    /// Like [`Self::publish`], once `due` is committed.
    pub(crate) fn publish_after(self: &Arc<Self>, due: Due, message: Message) {
        let shared = Arc::downgrade(self);
        self.outbox.hold(due, message.channel.len() + message.payload.len(), move |outcome| {
            if let Some(shared) = shared.upgrade().filter(|_| outcome == Outcome::Committed) {
                shared.publish(message);
            }
        });
    }

    /// Publishes `token`, so that a cluster migrating from this one receives it after all earlier keyspace
    /// notifications of this member.
    pub(crate) fn send_barrier(&self, token: &[u8]) {
        let pubsub = Arc::clone(&self.pubsub);
        let token = token.to_vec();
        self.outbox.hold(self.outbox.due(self.engine.log().end().seq), token.len(), move |outcome| {
            if outcome == Outcome::Committed {
                pubsub.notify(None, None, BARRIER_CHANNEL.as_bytes(), &token);
            }
        });
    }
}

impl PubSub {
    /// Sends a keyspace notification to this member's subscribers, and to those at the proxy ports of other members.
    /// `term` is set if subscribers follow the primary, and so may have to catch up.
    fn notify(&self, term: Option<ShardEpoch>, namespace: Namespace, channel: &[u8], payload: &[u8]) {
        let number = Some(self.next_number());
        let _while_sending = term.map(|term| {
            let mut first = self.first_notifications.lock();
            first.keep(term, namespace, [channel, payload], number);
            first
        });
        self.send(namespace, Scope::Ring, [channel, payload], number, |_| true);
        let event = || Event::Notification { channel: channel.to_vec(), payload: payload.to_vec(), number };
        self.followers.send(namespace, Topic::Notifications, event);
    }
}

impl Listeners for Shared {
    fn announcer(&self) -> &Announcer {
        &self.pubsub.announcer
    }

    fn followers(&self) -> &Followers {
        &self.pubsub.followers
    }

    fn followers_changed(&self) {
        self.observe();
    }

    fn deliver_message(&self, message: &Message) {
        self.deliver(message);
    }

    fn deliver_events(&self, events: Vec<(Namespace, Event)>) {
        let _batch = Batch::begin(0);
        for (namespace, event) in events {
            match event {
                Event::Notification { channel, payload, number } => {
                    self.pubsub.send(namespace, Scope::Ring, [&channel, &payload], number, is_proxied);
                }
                Event::Invalidation { key, writer } => {
                    self.tracking.invalidate(Audience { namespace, is_proxied: true }, key.as_deref(), writer);
                }
            }
        }
    }

    fn flush_client_caches(&self) {
        self.tracking.flush(|audience| audience.is_proxied);
        self.pubsub.send(None, Scope::Ring, [BARRIER_CHANNEL.as_bytes(), EVENTS_LOST.as_bytes()], None, is_proxied);
    }
}

fn is_proxied(client: &Client) -> bool {
    client.at_proxy_port.load(Ordering::Relaxed)
}
