//! Client tracking: which connection may have which key in a cache of its own, so that it is told when the key changes.
//!
//! Owns the table from keys to connections, the prefixes of those that want to hear of all keys, and who redirects to whom. A key is noted
//! before it is read: a change in between is told once too often rather than never. Told, it is forgotten until it is read again.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};
use ringmaster_engine::{ServedSlots, SlotStates};

use super::mail::{Message, encode};
use super::registry::Client;

/// The channel on which connections of the old protocol hear of keys for others.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// From this many readers of a key on, those that no longer track are removed.
const READERS_SWEPT_MIN: usize = 16;

thread_local! {
    /// Whose request this thread executes; 0 for nobody's.
    static ACTOR: Cell<u64> = const { Cell::new(0) };
}

/// From now on changes on this thread are this client's.
pub(crate) fn set_actor(client: u64) {
    ACTOR.set(client);
}

/// Whose changes they are at present.
pub(crate) fn actor() -> u64 {
    ACTOR.get()
}

/// How a connection wants to be told.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    /// Another connection hears it in its place.
    pub(crate) redirect: Option<u64>,
    pub(crate) broadcast: bool,
    /// Only keys that are read right after CLIENT CACHING yes count; or all but those after CLIENT CACHING no.
    pub(crate) opt_in: bool,
    pub(crate) opt_out: bool,
    /// Its own changes are not told.
    pub(crate) no_loop: bool,
}

#[derive(Debug)]
struct Tracked {
    client: Arc<Client>,
    options: Options,
    /// One that is empty is that of all keys.
    prefixes: BTreeSet<Box<[u8]>>,
}

#[derive(Debug)]
pub(crate) struct Tracking {
    active: AtomicUsize,
    clients: RwLock<BTreeMap<u64, Tracked>>,
    keys: Mutex<BTreeMap<Box<[u8]>, BTreeSet<u64>>>,
    /// Followed also while nobody tracks: the first who does is to hear of no earlier move.
    were_served: Mutex<ServedSlots>,
    pub(crate) keys_max: AtomicUsize,
}

impl Default for Tracking {
    fn default() -> Self {
        Self {
            active: AtomicUsize::new(0),
            clients: RwLock::default(),
            keys: Mutex::default(),
            were_served: Mutex::default(),
            keys_max: AtomicUsize::new(1_000_000),
        }
    }
}

impl Tracking {
    pub(crate) fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn clients(&self) -> usize {
        self.active.load(Ordering::Relaxed)
    }

    pub(crate) fn begin(&self, client: &Arc<Client>, options: Options, prefixes: BTreeSet<Box<[u8]>>) {
        let tracked = Tracked { client: Arc::clone(client), options, prefixes };
        if self.clients.write().insert(client.id, tracked).is_none() {
            self.active.fetch_add(1, Ordering::SeqCst);
        }
    }

    pub(crate) fn end(&self, client: u64) {
        if self.clients.write().remove(&client).is_some() {
            self.active.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// The prefixes of a connection that hears of all keys.
    pub(crate) fn prefixes(&self, client: u64) -> BTreeSet<Box<[u8]>> {
        self.clients.read().get(&client).map(|tracked| tracked.prefixes.clone()).unwrap_or_default()
    }

    /// A connection is about to read a key.
    pub(crate) fn note(&self, client: u64, key: &[u8], find: impl Fn(u64) -> Option<Arc<Client>>) {
        let mut keys = self.keys.lock();
        let readers = keys.entry(key.into()).or_default();
        if readers.insert(client) && readers.len() >= READERS_SWEPT_MIN && readers.len().is_power_of_two() {
            // A key that never changes would collect every connection that ever read it.
            let clients = self.clients.read();
            readers.retain(|reader| *reader == client || clients.contains_key(reader));
        }
        // Whatever is forgotten here is told, so that nobody relies on it.
        let forgotten = if keys.len() > self.keys_max.load(Ordering::Relaxed) { keys.pop_first() } else { None };
        drop(keys);
        if let Some((key, readers)) = forgotten {
            self.tell_readers(&readers, &key, 0, &find);
        }
    }

    /// A connection must not rely on a key that it has just read.
    pub(crate) fn tell_reader(&self, client: u64, key: &[u8], find: impl Fn(u64) -> Option<Arc<Client>>) {
        self.tell_readers(&BTreeSet::from([client]), key, 0, &find);
    }

    /// A key has changed; none: all have.
    pub(crate) fn changed(&self, key: Option<&[u8]>, find: impl Fn(u64) -> Option<Arc<Client>>) {
        if !self.is_active() {
            return;
        }
        let Some(key) = key else {
            self.keys.lock().clear();
            let clients = self.clients.read();
            return clients.values().for_each(|tracked| tell(tracked, None, &find));
        };
        let actor = ACTOR.get();
        if let Some(readers) = self.keys.lock().remove(key) {
            self.tell_readers(&readers, key, actor, &find);
        }
        for tracked in self.clients.read().values().filter(|tracked| tracked.options.broadcast) {
            let concerns = tracked.prefixes.iter().any(|prefix| key.starts_with(prefix));
            if concerns && !(tracked.options.no_loop && tracked.client.id == actor) {
                tell(tracked, Some(key), &find);
            }
        }
    }

    /// Tells of keys whose slots have left this shard, as if they had changed: who changes them now does so elsewhere. Looks at `count` keys
    /// behind `after`, and returns the last one if there are more.
    pub(crate) fn forget_moved(
        &self,
        after: Option<&[u8]>,
        count: usize,
        has_left: impl Fn(&[u8]) -> bool,
        find: impl Fn(u64) -> Option<Arc<Client>>,
    ) -> Option<Box<[u8]>> {
        let mut keys = self.keys.lock();
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let looked_at: Vec<Box<[u8]>> =
            keys.range::<[u8], _>((from, Bound::Unbounded)).take(count).map(|(key, _)| key.clone()).collect();
        let gone = looked_at.iter().filter(|key| has_left(key));
        let gone: Vec<_> = gone.filter_map(|key| keys.remove_entry(key)).collect();
        drop(keys);
        for (key, readers) in gone {
            self.tell_readers(&readers, &key, 0, &find);
        }
        looked_at.into_iter().nth(count.saturating_sub(1))
    }

    /// The slots were shared out anew. If any has left, those that hear of all keys must rely on none: nobody knows which of its keys they keep.
    pub(crate) fn note_slots(&self, slots: &SlotStates, find: impl Fn(u64) -> Option<Arc<Client>>) {
        let has_any_left = self.were_served.lock().follow(slots);
        if has_any_left {
            let clients = self.clients.read();
            clients.values().filter(|tracked| tracked.options.broadcast).for_each(|tracked| tell(tracked, None, &find));
        }
    }

    /// One connection must not rely on anything that it has read here.
    pub(crate) fn forget_all(&self, client: u64, find: impl Fn(u64) -> Option<Arc<Client>>) {
        if let Some(tracked) = self.clients.read().get(&client) {
            tell(tracked, None, &find);
        }
    }

    fn tell_readers(
        &self,
        readers: &BTreeSet<u64>,
        key: &[u8],
        actor: u64,
        find: &impl Fn(u64) -> Option<Arc<Client>>,
    ) {
        let clients = self.clients.read();
        for tracked in readers.iter().filter_map(|reader| clients.get(reader)) {
            let own = tracked.options.no_loop && tracked.client.id == actor;
            if !own && !tracked.options.broadcast {
                tell(tracked, Some(key), find);
            }
        }
    }
}

fn tell(tracked: &Tracked, key: Option<&[u8]>, find: &impl Fn(u64) -> Option<Arc<Client>>) {
    let speaks_resp3 = |client: &Client| client.shown.resp.load(Ordering::Relaxed) == 3;
    let client = &tracked.client;
    let Some(target) = tracked.options.redirect else {
        // Without pushes there is no way to tell.
        if speaks_resp3(client) {
            client.send(&invalidation(key), usize::MAX);
        }
        return;
    };
    match find(target) {
        Some(target) if speaks_resp3(&target) => {
            target.send(&invalidation(key), usize::MAX);
        }
        // To others it would be the reply to their next request.
        Some(target) if target.is_subscriber() => {
            target.send(&invalidation_message(key), usize::MAX);
        }
        Some(_) => {}
        None if speaks_resp3(client) => {
            let broken = encode(|push| {
                push.push(2);
                push.bulk(b"tracking-redir-broken");
                push.integer(i64::try_from(target).unwrap_or(i64::MAX));
            });
            client.send(&broken, usize::MAX);
        }
        None => {}
    }
}

fn invalidation(key: Option<&[u8]>) -> Message {
    encode(|push| {
        push.push(2);
        push.bulk(b"invalidate");
        match key {
            None => push.null_array(),
            Some(key) => {
                push.array(1);
                push.bulk(key);
            }
        }
    })
}

/// The same for a connection of the old protocol that is subscribed to the channel for it.
fn invalidation_message(key: Option<&[u8]>) -> Message {
    encode(|push| {
        push.push(3);
        push.bulk(b"message");
        push.bulk(CHANNEL);
        match key {
            None => push.raw(b"*-1\r\n"),
            Some(key) => {
                push.array(1);
                push.bulk(key);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_never_changes_forgets_readers_that_have_gone() {
        let tracking = Tracking::default();
        (1..10_000).for_each(|client| tracking.note(client, b"k", |_| None));
        let readers = tracking.keys.lock().remove(&b"k"[..]).unwrap();
        assert!(readers.len() <= 16 && readers.contains(&9_999), "{} readers", readers.len());
    }
}
