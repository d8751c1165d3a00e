//! Announces the subscriptions of this member's clients to the other members, and tracks what each member has
//! acknowledged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::Holder;
use tokio::sync::watch;

use super::{Announcement, BATCH_BYTES_MAX, ENTRY_BYTES, Kind, Namespace, RequiredSession, Subscribers, Topic};

/// Longer channel names and patterns are not announced, so that an announcement always fits in one frame.
const NAME_BYTES_MAX: usize = 64 << 10;

type Group = (Namespace, Kind);
type Wake = Box<dyn FnOnce() + Send>;
/// The pending barriers, sorted by the version of the subscriptions that each one waits to have acknowledged.
type Barriers = VecDeque<(u64, Barrier, Wake)>;

#[derive(Default)]
pub struct Announcer {
    state: Mutex<State>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    version: u64,
    /// The latest version in which a channel or pattern gained its first subscriber.
    added: u64,
    sessions: u64,
    topics: BTreeMap<(Namespace, Topic), usize>,
    counts: BTreeMap<Group, BTreeMap<Arc<[u8]>, usize>>,
    peer_states: BTreeMap<Holder, PeerState>,
    barriers: Barriers,
    /// Barriers that wait only for the members that may currently filter messages (see `PeerState::filters_until`).
    delivery_barriers: Barriers,
}

#[derive(Default)]
struct PeerState {
    session: Option<u64>,
    /// The channels and patterns whose subscriber counts have not been sent to this member yet.
    unsent: BTreeSet<(Group, Arc<[u8]>)>,
    /// The newest version of the subscriptions that was sent in full, and the newest one that was acknowledged.
    sent: u64,
    acknowledged: u64,
    /// The last call to this member failed. Subscribing clients then wait for its acknowledgement only while
    /// `filters_until` is set.
    is_down: bool,
    /// The end of the member's *filter lease*: its permission not to send us pub/sub messages for which it knows of no
    /// subscriber here.
    filters_until: Option<Mono>,
}

/// Opens once every reachable member has acknowledged the subscriptions that existed when the barrier was created.
#[derive(Clone, Debug, Default)]
pub struct Barrier(Arc<AtomicBool>);

impl Barrier {
    pub fn open(&self) {
        self.0.store(true, Ordering::Release);
    }

    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// A guard: until it is dropped, other members are asked to send the events of one topic.
#[derive(Debug)]
pub struct Interest {
    announcer: Arc<Announcer>,
    topic: (Namespace, Topic),
}

impl Drop for Interest {
    fn drop(&mut self) {
        let mut state = self.announcer.state.lock();
        match state.topics.get_mut(&self.topic) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                state.topics.remove(&self.topic);
                self.announcer.record_change(&mut state);
            }
        }
    }
}

impl Announcer {
    #[must_use]
    pub fn want(self: &Arc<Self>, namespace: Namespace, topic: Topic) -> Interest {
        let mut state = self.state.lock();
        let count = state.topics.entry((namespace, topic)).or_default();
        *count += 1;
        if *count == 1 {
            self.record_change(&mut state);
        }
        Interest { announcer: Arc::clone(self), topic: (namespace, topic) }
    }

    /// Sets how many subscribers a channel or pattern has at this member.
    pub fn set_count(&self, namespace: Namespace, kind: Kind, name: &[u8], count: usize) {
        let group = (namespace, kind);
        let name = Arc::<[u8]>::from(name);
        let mut state = self.state.lock();
        let counts = state.counts.entry(group).or_default();
        let before = match count {
            0 => counts.remove(&name),
            _ => counts.insert(Arc::clone(&name), count),
        };
        if counts.is_empty() {
            state.counts.remove(&group);
        }
        for peer_state in state.peer_states.values_mut().filter(|peer_state| peer_state.session.is_some()) {
            peer_state.unsent.insert((group, Arc::clone(&name)));
        }
        self.record_change(&mut state);
        if before.is_none() && count > 0 {
            state.added = state.version;
        }
    }

    /// Creates a barrier for the current subscriptions, and calls `wake` when it opens. Returns `None` if there is
    /// nothing to wait for.
    pub fn barrier(&self, wake: impl FnOnce() + Send + 'static) -> Option<Barrier> {
        let mut state = self.state.lock();
        let version = state.version;
        (state.acknowledged(PeerState::is_awaited) < version)
            .then(|| enqueue(&mut state.barriers, version, Box::new(wake)))
    }

    /// Like [`Self::barrier`], but opens as soon as no member filters out messages for the current subscriptions.
    pub fn delivery_barrier(&self, wake: impl FnOnce() + Send + 'static) -> Option<Barrier> {
        let mut state = self.state.lock();
        let added = state.added;
        (state.acknowledged(PeerState::has_filter_lease) < added)
            .then(|| enqueue(&mut state.delivery_barriers, added, Box::new(wake)))
    }

    /// Permits `peer` to skip, until `until`, the pub/sub messages for which it knows of no subscriber here. Returns
    /// `None` if it is down or has not acknowledged all subscriptions. Until the permission expires, barriers wait for
    /// `peer` even if it is down.
    pub fn grant_filter_lease(&self, peer: Holder, until: Mono) -> Option<RequiredSession> {
        let state = &mut *self.state.lock();
        let peer_state = state
            .peer_states
            .get_mut(&peer)
            .filter(|peer_state| !peer_state.is_down && peer_state.acknowledged >= state.added)?;
        peer_state.filters_until = Some(until);
        Some(peer_state.session.map_or(RequiredSession::NothingThrough { session: state.sessions }, |session| {
            RequiredSession::In { session }
        }))
    }

    /// Removes other members' expired permissions to skip pub/sub messages.
    pub fn expire_filters(&self, now: Mono) {
        let mut state = self.state.lock();
        for peer_state in state.peer_states.values_mut() {
            peer_state.filters_until.take_if(|until| *until <= now);
        }
        state.open_barriers();
    }

    /// Whether this member's clients need key events from other members.
    #[must_use]
    pub fn wants_events(&self) -> bool {
        self.state.lock().topics.keys().any(|(_, topic)| *topic != Topic::ShardMessages)
    }

    /// Signals each change of this member's subscriptions.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Sets the members to which the subscriptions are announced.
    pub fn set_peers(&self, peers: &BTreeSet<Holder>) {
        let mut state = self.state.lock();
        state.peer_states.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            state.peer_states.entry(*peer).or_default();
        }
        state.open_barriers();
    }

    /// Starts to send all subscriptions to a member in a new session, and returns the first announcement. Returns
    /// `None` if there are no subscriptions.
    pub fn begin(&self, peer: Holder) -> Option<Announcement> {
        let state = &mut *self.state.lock();
        let is_idle = state.is_idle();
        let peer_state = state.peer_states.get_mut(&peer)?;
        // A member that is down is retried until it answers, so that the next client that subscribes knows whether to
        // wait for it.
        if is_idle && !peer_state.is_down {
            *peer_state = PeerState { acknowledged: state.version, ..peer_state.without_session() };
            state.open_barriers();
            return None;
        }
        state.sessions += 1;
        (peer_state.session, peer_state.sent) = (Some(state.sessions), 0);
        let groups = state.counts.iter();
        peer_state.unsent =
            groups.flat_map(|(group, counts)| counts.keys().map(|name| (*group, Arc::clone(name)))).collect();
        state.announcement(peer, true)
    }

    /// What has changed since the last announcement to a member.
    pub fn pending(&self, peer: Holder) -> Option<Announcement> {
        self.state.lock().announcement(peer, false)
    }

    /// Records that the last announcement was acknowledged. Returns whether the session is still needed.
    pub fn acknowledge(&self, peer: Holder) -> bool {
        let mut state = self.state.lock();
        let Some(peer_state) = state.peer_states.get_mut(&peer) else { return false };
        let sent = peer_state.sent;
        (peer_state.acknowledged, peer_state.is_down) = (sent, false);
        state.open_barriers();
        sent < state.version || !state.is_idle()
    }

    /// Ends the session with a member that does not answer.
    pub fn fail(&self, peer: Holder) {
        let mut state = self.state.lock();
        state
            .peer_states
            .entry(peer)
            .and_modify(|peer_state| *peer_state = PeerState { is_down: true, ..peer_state.without_session() });
        state.open_barriers();
    }

    fn record_change(&self, state: &mut State) {
        state.version += 1;
        self.changed.send_replace(());
    }
}

impl PeerState {
    fn without_session(&self) -> Self {
        Self { filters_until: self.filters_until, ..Self::default() }
    }

    fn has_filter_lease(&self) -> bool {
        self.filters_until.is_some()
    }

    fn is_awaited(&self) -> bool {
        !self.is_down || self.has_filter_lease()
    }
}

fn enqueue(barriers: &mut Barriers, version: u64, wake: Wake) -> Barrier {
    let barrier = Barrier::default();
    barriers.push_back((version, barrier.clone(), wake));
    barrier
}

fn open_through(acknowledged: u64, barriers: &mut Barriers) {
    let due = barriers.partition_point(|(version, ..)| *version <= acknowledged);
    for (_, barrier, wake) in barriers.drain(..due) {
        barrier.open();
        wake();
    }
}

impl State {
    fn is_idle(&self) -> bool {
        self.topics.is_empty() && self.counts.is_empty()
    }

    fn acknowledged(&self, by: fn(&PeerState) -> bool) -> u64 {
        self.peer_states
            .values()
            .filter(|peer_state| by(peer_state))
            .map(|peer_state| peer_state.acknowledged)
            .min()
            .unwrap_or(u64::MAX)
    }

    fn open_barriers(&mut self) {
        if !self.barriers.is_empty() {
            open_through(self.acknowledged(PeerState::is_awaited), &mut self.barriers);
        }
        if !self.delivery_barriers.is_empty() {
            open_through(self.acknowledged(PeerState::has_filter_lease), &mut self.delivery_barriers);
        }
    }

    fn announcement(&mut self, peer: Holder, is_first: bool) -> Option<Announcement> {
        let peer_state = self.peer_states.get_mut(&peer).filter(|peer_state| peer_state.sent < self.version)?;
        let session = peer_state.session?;
        let mut changes = BTreeMap::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some((group @ (namespace, kind), name)) = peer_state.unsent.pop_first()
        {
            let counts = self.counts.get(&group);
            let names = counts.map_or(0, BTreeMap::len);
            let changed = changes.entry(group).or_insert(Subscribers { namespace, kind, names, counts: Vec::new() });
            if name.len() <= NAME_BYTES_MAX {
                bytes += ENTRY_BYTES + name.len();
                changed.counts.push((name.to_vec(), counts.and_then(|counts| counts.get(&name)).copied().unwrap_or(0)));
            }
        }
        if peer_state.unsent.is_empty() {
            peer_state.sent = self.version;
        }
        let topics = self.topics.keys().copied().collect();
        Some(Announcement { session, is_first, topics, changes: changes.into_values().collect() })
    }
}

impl fmt::Debug for Announcer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Announcer").finish_non_exhaustive()
    }
}
