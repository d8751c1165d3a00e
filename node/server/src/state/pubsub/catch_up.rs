//! Keeps a primary's first keyspace notifications for the subscribers that are still on their way from the last one.

use std::sync::Arc;
use std::time::Duration;

use ringmaster_engine::matches_glob;
use ringmaster_replica::Mono;
use ringmaster_ring::ShardEpoch;
use ringmaster_runtime::env::boot_now;
use ringmaster_runtime::feed::Namespace;

use super::{Kind, PubSub, Subscribers};
use crate::state::registry::Client;

/// Notifications are kept for this long after the first one of a term, up to this size.
const KEPT_FOR: Duration = Duration::from_secs(5);
const KEPT_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct FirstNotifications {
    term: ShardEpoch,
    until: Option<Mono>,
    kept: Vec<Notification>,
    bytes: usize,
}

#[derive(Debug)]
struct Notification {
    namespace: Namespace,
    body: [Box<[u8]>; 2],
    number: Option<u64>,
}

impl FirstNotifications {
    pub(crate) fn keep(&mut self, term: ShardEpoch, namespace: Namespace, body: [&[u8]; 2], number: Option<u64>) {
        if term != self.term {
            *self = Self { term, until: Some(boot_now().plus(KEPT_FOR)), ..Self::default() };
        }
        match self.until {
            Some(until) if boot_now() >= until => *self = Self { term, ..Self::default() },
            Some(_) if self.bytes < KEPT_BYTES_MAX => {
                self.bytes += size_of::<Notification>() + body.iter().map(|part| part.len()).sum::<usize>();
                self.kept.push(Notification { namespace, body: body.map(Box::from), number });
            }
            _ => {}
        }
    }
}

impl PubSub {
    /// Sends `client` the notifications of this `term` that match a subscription. `subscribe` adds that subscription,
    /// before any further notification is sent.
    pub(crate) fn catch_up(
        &self,
        term: ShardEpoch,
        client: &Arc<Client>,
        (kind, name): (Kind, &[u8]),
        subscribe: impl FnOnce(),
    ) {
        let first = self.first_notifications.lock();
        let to = Subscribers::from([(client.id, Arc::clone(client))]);
        let is_visible = |it: &&Notification| first.term == term && it.namespace == client.mail.namespace();
        for Notification { body: [channel, payload], number, .. } in first.kept.iter().filter(is_visible) {
            let head: &[&[u8]] = match kind {
                Kind::Channel if name == &**channel => &[b"message"],
                Kind::Pattern if matches_glob(name, channel) => &[b"pmessage", name],
                _ => continue,
            };
            self.send_all(&to, head, [channel, payload], *number, |_| true);
        }
        subscribe();
    }
}
