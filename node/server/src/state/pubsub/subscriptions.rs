//! What one connection is subscribed to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Kind, PubSub};
use crate::state::registry::Client;

/// One connection's subscriptions. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriptions {
    client: Arc<Client>,
    all: Arc<PubSub>,
    mine: BTreeSet<(Kind, Box<[u8]>)>,
    /// How many there are of each kind.
    counts: [usize; Kind::ALL.len()],
    /// The names together, in bytes.
    name_bytes: usize,
    /// Some of them began while this member was the primary.
    pub(crate) began_at_primary: bool,
}

/// What a subscription takes besides its name, which is kept twice, about.
const SUBSCRIPTION_BYTES: usize = 128;

impl Subscriptions {
    pub(crate) fn new(client: Arc<Client>, all: Arc<PubSub>) -> Self {
        Self { client, all, mine: BTreeSet::new(), counts: Default::default(), name_bytes: 0, began_at_primary: false }
    }

    pub(crate) fn held_bytes(&self) -> usize {
        (self.name_bytes * 2).saturating_add(self.mine.len() * SUBSCRIPTION_BYTES)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.mine.is_empty()
    }

    /// How many a confirmation of this kind counts: channels and patterns together, or channels of the shard.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        let [channels, patterns, shard_channels] = self.counts;
        if kind == Kind::ShardChannel { shard_channels } else { channels + patterns }
    }

    /// Whether some are for notifications of what happens to keys.
    pub(crate) fn hear_of_keys(&self) -> bool {
        self.mine.iter().any(|(_, name)| is_about_keys(name))
    }

    pub(crate) fn names(&self, kind: Kind) -> Vec<Box<[u8]>> {
        self.mine.iter().filter(|(other, _)| *other == kind).map(|(_, name)| name.clone()).collect()
    }

    pub(crate) fn add(&mut self, kind: Kind, name: &[u8]) {
        if self.mine.insert((kind, name.into())) {
            self.name_bytes += name.len();
            self.all.add(kind, name, &self.client);
            self.change_count(kind, |count| count + 1);
        }
    }

    pub(crate) fn remove(&mut self, kind: Kind, name: &[u8]) {
        if self.mine.remove(&(kind, name.into())) {
            self.name_bytes -= name.len();
            self.all.remove(kind, name, &self.client);
            self.change_count(kind, |count| count - 1);
        }
    }

    fn change_count(&mut self, kind: Kind, change: impl Fn(usize) -> usize) {
        let [channels, patterns, shard_channels] = &mut self.counts;
        let shown = &self.client.shown;
        let (count, place) = match kind {
            Kind::Channel => (channels, &shown.channels),
            Kind::Pattern => (patterns, &shown.patterns),
            Kind::ShardChannel => (shard_channels, &shown.shard_channels),
        };
        *count = change(*count);
        place.store(*count, Ordering::Relaxed);
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        for (kind, name) in std::mem::take(&mut self.mine) {
            self.all.remove(kind, &name, &self.client);
            self.change_count(kind, |count| count - 1);
        }
    }
}

/// Whether a channel, or a pattern of channels, is for notifications of what happens to keys.
pub(crate) fn is_about_keys(name: &[u8]) -> bool {
    name.starts_with(b"__key")
}
