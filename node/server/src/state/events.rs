//! Passes key changes and published messages to their listeners, at this member and at other members.

use std::sync::atomic::Ordering;

use ringmaster_engine::{Cause, KeyChange, KeyEvent};
use ringmaster_ring::{BUCKET_DATABASES, Database, Feature};
use ringmaster_runtime::bus::{Message, Scope};
use ringmaster_runtime::feed::{Announcer, Event, Followers, Listeners, Namespace, Topic};
use ringmaster_source::{BARRIER_CHANNEL, EVENTS_LOST};

use super::Shared;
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

    /// Called while the key's lane is held.
    pub(super) fn on_key_change(&self, changed: &KeyChange<'_>) {
        let namespace = changed.db.bucket();
        if self.tracking.is_active() && !matches!(changed.event, KeyEvent::New | KeyEvent::Miss) {
            self.invalidate_everywhere(namespace, changed);
            if changed.db == Database::ALL {
                BUCKET_DATABASES.for_each(|bucket| self.invalidate_everywhere(Some(bucket), changed));
            }
        }
        self.notifications.notify(changed, |channel, payload| {
            // Until the cut-over, subscribers get the notifications of the source.
            if self.is_following() {
                return;
            }
            self.pubsub.send(namespace, Scope::Ring, channel, payload, |_| true);
            let event = || Event::Notification { channel: channel.to_vec(), payload: payload.to_vec() };
            self.pubsub.followers.send(namespace, Topic::Notifications, event);
        });
    }

    /// Whether all members support what another cluster needs in order to migrate from this one: refusing writes on
    /// request, and `INFO follow TOKEN`.
    pub(crate) fn can_be_followed(&self) -> bool {
        self.ring().is_some_and(|ring| ring.has(Feature::Followed))
    }

    fn invalidate_everywhere(&self, namespace: Namespace, changed: &KeyChange<'_>) {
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
        if changed.cause != Cause::Primary {
            self.tracking.invalidate(Audience { namespace, is_proxied: true }, changed.key, writer);
            let event = || Event::Invalidation { key: changed.key.map(<[u8]>::to_vec), writer };
            self.pubsub.followers.send(namespace, Topic::Invalidations, event);
        }
    }

    /// Delivers a message that was published at another member.
    pub fn deliver(&self, message: &Message) {
        self.pubsub.deliver(message);
    }

    /// Sends a message to all members in its scope. Returns the number of deliveries at this member.
    pub(crate) fn publish(&self, message: Message) -> usize {
        let reached = self.pubsub.deliver(&message);
        if let Some(bus) = &self.bus {
            bus.send(message);
        }
        reached
    }
}

impl PubSub {
    /// Publishes `token`, so that a cluster migrating from this one receives it after all earlier keyspace
    /// notifications of this member.
    pub(crate) fn send_barrier(&self, token: &[u8]) {
        let channel = BARRIER_CHANNEL.as_bytes();
        self.send(None, Scope::Ring, channel, token, |_| true);
        let event = || Event::Notification { channel: channel.to_vec(), payload: token.to_vec() };
        self.followers.send(None, Topic::Notifications, event);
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
                Event::Notification { channel, payload } => {
                    self.pubsub.send(namespace, Scope::Ring, &channel, &payload, is_proxied);
                }
                Event::Invalidation { key, writer } => {
                    self.tracking.invalidate(Audience { namespace, is_proxied: true }, key.as_deref(), writer);
                }
            }
        }
    }

    fn flush_client_caches(&self) {
        self.tracking.flush(|audience| audience.is_proxied);
        self.pubsub.send(None, Scope::Ring, BARRIER_CHANNEL.as_bytes(), EVENTS_LOST.as_bytes(), is_proxied);
    }
}

fn is_proxied(client: &Client) -> bool {
    client.at_proxy_port.load(Ordering::Relaxed)
}
