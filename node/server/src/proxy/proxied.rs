//! A proxied request: one that other members execute for a client of this member, as a whole or in parts.
//!
//! A [`ProxiedRequest`] holds the request's parts until each has a reply, and merges those into the client's reply. The
//! parts are sent over pooled connections ([`Pool`](super::pool::Pool)). A part that was not executed is requeued, and
//! sent again according to the newest ring.

use std::cell::{Cell, OnceCell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_engine::RequestName;
use ringmaster_ring::{Holder, Ring, RingEpoch, Shard, ShardId, Slot};

use super::merge::Join;
use super::pool::ClientSettings;
use super::window::ReplyWindow;
use crate::net::requests::Requests;
use crate::state::registry::Client;

/// What decides whether a request may be in flight together with others of its client.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Constraints {
    /// The request overlaps with no other.
    pub(crate) is_exclusive: bool,
    /// The request may take long, so it needs a private connection. Only requests to the same primary may follow it,
    /// and they use that connection too.
    pub(crate) is_slow: bool,
    /// The request is a WAITAOF. It may wait forever, so it ends when its client stops sending.
    pub(crate) awaits_disks: bool,
    /// The primary that executes all of the request, if there is one.
    pub(crate) primary: Option<Holder>,
    pub(crate) uses_own_shard: bool,
}

/// The state that the proxied requests of one client connection share.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) client: Arc<Client>,
    addr: OnceCell<String>,
    /// The ring epoch and the settings with which the requests in flight were sent. With a different ring or different
    /// settings a request would use another connection, and could overtake an earlier one.
    ring: Cell<RingEpoch>,
    settings: RefCell<Option<Rc<ClientSettings>>>,
    in_flight: Cell<usize>,
    /// The constraints of the requests in flight, taken together.
    constraints: Cell<Constraints>,
    /// The memory use of the caller's proxied requests, in bytes.
    bytes: Cell<usize>,
    window: ReplyWindow,
    has_requeued: Cell<bool>,
    /// The result of [`count_losses`] at the client's first request.
    losses: OnceCell<u32>,
}

impl Caller {
    pub(crate) fn new(client: Arc<Client>) -> Rc<Self> {
        Rc::new(Self {
            client,
            addr: OnceCell::new(),
            ring: Cell::default(),
            settings: RefCell::default(),
            in_flight: Cell::default(),
            constraints: Cell::default(),
            bytes: Cell::default(),
            window: ReplyWindow::default(),
            has_requeued: Cell::default(),
            losses: OnceCell::new(),
        })
    }

    pub(super) fn addr(&self) -> &str {
        self.addr.get_or_init(|| self.client.addr.to_string())
    }

    /// Returns whether a request may be sent now with this ring and these settings. Requests that were sent with
    /// different ones must be answered first.
    pub(crate) fn try_begin(&self, ring: RingEpoch, settings: &Rc<ClientSettings>, next: Constraints) -> bool {
        let is_same = self.ring.get() == ring && self.settings.borrow().as_ref() == Some(settings);
        if !self.is_idle() {
            let earlier = self.constraints.get();
            let keeps_order = match earlier.is_slow {
                true => next.primary.is_some() && next.primary == earlier.primary,
                false => !next.is_slow,
            };
            self.constraints
                .set(Constraints { uses_own_shard: earlier.uses_own_shard || next.uses_own_shard, ..earlier });
            return is_same && keeps_order && !next.is_exclusive && !earlier.is_exclusive;
        }
        self.constraints.set(next);
        if !is_same {
            self.ring.set(ring);
            self.settings.replace(Some(Rc::clone(settings)));
        }
        true
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.get() == 0
    }

    /// Whether the requests in flight use private connections.
    pub(crate) fn is_slow(&self) -> bool {
        self.constraints.get().is_slow
    }

    pub(crate) fn awaits_disks(&self) -> bool {
        !self.is_idle() && self.constraints.get().awaits_disks
    }

    /// Whether a WAITAOF is in flight that could confirm lost writes, because the connection has outlived a loss.
    pub(super) fn awaits_lost_writes(&self, ring: &Ring) -> bool {
        let first = self.first_losses(ring);
        self.awaits_disks() && count_losses(ring) != first
    }

    /// Records the losses in `ring`, if this is the client's first request.
    pub(crate) fn first_losses(&self, ring: &Ring) -> u32 {
        *self.losses.get_or_init(|| count_losses(ring))
    }

    /// Whether a read of this member's shard may run now, because no request in flight has to take effect before it.
    pub(crate) fn leaves_own_shard_alone(&self, ring: RingEpoch) -> bool {
        let Constraints { is_exclusive, is_slow, uses_own_shard, .. } = self.constraints.get();
        self.is_idle() || self.ring.get() == ring && !is_exclusive && !is_slow && !uses_own_shard
    }

    /// Lets no other request start until those in flight have ended.
    fn make_exclusive(&self) {
        self.constraints.update(|constraints| Constraints { is_exclusive: true, ..constraints });
    }

    pub(crate) fn expects_large_reply(&self) -> bool {
        self.window.expects_large_reply()
    }

    /// Whether replies have to arrive before the next request is sent.
    pub(crate) fn is_window_full(&self) -> bool {
        self.window.is_full()
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Whether any part was requeued since the last call.
    pub(crate) fn take_requeued(&self) -> bool {
        self.has_requeued.take()
    }
}

/// How often shards have resumed without all of their acknowledged writes.
fn count_losses(ring: &Ring) -> u32 {
    ring.shards.values().map(Shard::all_losses).fold(0, u32::saturating_add)
}

/// The reply to a request for a shard whose last slots have migrated away. The shards that own them now may have
/// executed the request before the slots arrived.
pub(crate) const SHARD_GONE: &str =
    "TRYAGAIN a shard has been removed meanwhile, and the request was executed in the others only";

/// The shard's first slot in this ring, for routing. `None` if the shard has no slots.
pub(crate) fn slot_of_shard(ring: &Ring, shard: ShardId) -> Option<Slot> {
    Some(ring.shards.get(&shard)?.slots.first()?.first)
}

/// Which member executes a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Slot(Slot),
    /// The primary of a shard, whichever slots the shard owns when the part is retried. The slot is one that it owned
    /// initially.
    Shard(ShardId, Slot),
    Member(Holder),
    /// A member that is skipped if it fails or is slow. To INFO it only adds its counts.
    Optional(Holder),
}

impl Target {
    /// The shards that own slots and pass the filter.
    pub(crate) fn shards(ring: &Ring, filter: impl Fn(ShardId, &Shard) -> bool) -> impl Iterator<Item = Self> {
        let shards = ring.shards.iter().filter(move |(id, shard)| filter(**id, shard));
        shards.filter_map(|(id, shard)| Some(Self::Shard(*id, shard.slots.first()?.first)))
    }

    /// The member, if the part is for it whatever its role.
    pub(crate) fn member(self) -> Option<Holder> {
        match self {
            Self::Slot(_) | Self::Shard(..) => None,
            Self::Member(member) | Self::Optional(member) => Some(member),
        }
    }
}

/// The part of a request that one member executes.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) target: Target,
    /// One request, or a transaction. Only the last reply counts.
    pub(crate) requests: Requests,
    /// The part changes nothing, so it may be executed twice.
    pub(crate) is_read: bool,
    /// The part needs a connection that no other client is using.
    pub(crate) is_private: Cell<bool>,
    /// The member that executes the part needs the client's [address and name](crate::state::sender).
    pub(crate) names_client: Cell<bool>,
    reply: RefCell<PartReply>,
    /// The part was already lost once. If its reply is too long, the primary closes the connection, which loses every
    /// request on it.
    was_lost: Cell<bool>,
    /// The part was requeued at least once.
    pub(crate) has_failed: Cell<bool>,
}

impl Part {
    pub(crate) fn new(target: Target, args: &[&[u8]], is_read: bool) -> Self {
        let mut requests = Requests::default();
        requests.add(args);
        Self::of_requests(target, requests, is_read)
    }

    pub(crate) fn of_requests(target: Target, requests: Requests, is_read: bool) -> Self {
        Self {
            target,
            requests,
            is_read,
            is_private: Cell::default(),
            names_client: Cell::default(),
            reply: RefCell::new(PartReply::Unsent),
            was_lost: Cell::default(),
            has_failed: Cell::default(),
        }
    }

    /// Has the client disconnected if the part's outcome is unknown, as for a write.
    pub(crate) fn forbid_repeat(&self) {
        self.was_lost.set(true);
    }

    /// The slot by which to route the part in this ring. `None` for a write to a shard that no longer exists, and for a
    /// part that targets a member.
    pub(crate) fn slot_by(&self, ring: Option<&Ring>) -> Option<Slot> {
        match (self.target, ring) {
            (Target::Shard(shard, slot), Some(ring)) => slot_of_shard(ring, shard).or(self.is_read.then_some(slot)),
            (Target::Shard(_, slot) | Target::Slot(slot), _) => Some(slot),
            (Target::Member(_) | Target::Optional(_), _) => None,
        }
    }
}

#[derive(Debug)]
enum PartReply {
    /// The part has yet to be sent, or was sent and not executed.
    Unsent,
    InFlight,
    Received(Vec<u8>),
}

pub(crate) struct ProxiedRequest {
    pub(crate) caller: Rc<Caller>,
    pub(crate) settings: Rc<ClientSettings>,
    pub(crate) name: Cell<Option<RequestName>>,
    parts: Vec<Part>,
    /// How many parts have no reply.
    missing: Cell<usize>,
    is_lost: Cell<bool>,
    is_given_up: Cell<bool>,
    join: Join,
    held_bytes: Cell<usize>,
    reply_bytes: Cell<usize>,
}

/// The state of a proxied request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    InFlight,
    Answered,
    /// The outcome is unknown or the reply is too large, so the request can never be answered.
    Lost,
}

impl ProxiedRequest {
    pub(crate) fn new(caller: &Rc<Caller>, settings: &Rc<ClientSettings>, parts: Vec<Part>, join: Join) -> Rc<Self> {
        caller.in_flight.set(caller.in_flight.get().saturating_add(1));
        let proxied = Self {
            caller: Rc::clone(caller),
            settings: Rc::clone(settings),
            missing: Cell::new(parts.len()),
            parts,
            name: Cell::default(),
            is_lost: Cell::default(),
            is_given_up: Cell::default(),
            join,
            held_bytes: Cell::default(),
            reply_bytes: Cell::default(),
        };
        caller.window.begin(proxied.is_read());
        proxied.hold(proxied.parts.iter().map(|part| part.requests.wire().len()).sum());
        Rc::new(proxied)
    }

    /// Creates a request whose only part, of size `bytes`, is already in flight to the migration source.
    pub(crate) fn with_source(caller: &Rc<Caller>, settings: &Rc<ClientSettings>, bytes: usize) -> Rc<Self> {
        let part = Part::of_requests(Target::Slot(Slot::FIRST), Requests::default(), false);
        part.reply.replace(PartReply::InFlight);
        let proxied = Self::new(caller, settings, vec![part], Join::ONE);
        proxied.hold(bytes);
        proxied
    }

    fn is_read(&self) -> bool {
        self.parts.iter().all(|part| part.is_read)
    }

    fn hold(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get().saturating_add(bytes));
        self.caller.bytes.set(self.caller.bytes.get().saturating_add(bytes));
    }

    pub(crate) fn progress(&self) -> Progress {
        match self.missing.get() {
            _ if self.is_lost.get() => Progress::Lost,
            0 => Progress::Answered,
            _ => Progress::InFlight,
        }
    }

    /// Yields the unsent parts with their indices, and marks each as in flight when it is yielded.
    pub(crate) fn take_unsent(&self) -> impl Iterator<Item = (usize, &Part)> {
        let unsent =
            self.parts.iter().enumerate().filter(|(_, part)| matches!(*part.reply.borrow(), PartReply::Unsent));
        unsent.inspect(|(_, part)| *part.reply.borrow_mut() = PartReply::InFlight)
    }

    pub(crate) fn part(&self, number: usize) -> Option<&Part> {
        self.parts.get(number)
    }

    pub(crate) fn set_reply(&self, number: usize, reply: Vec<u8>) {
        self.hold(reply.len());
        self.reply_bytes.update(|bytes| bytes.saturating_add(reply.len()));
        self.missing.set(self.missing.get().saturating_sub(1));
        self.update_part(number, PartReply::Received(reply));
    }

    /// Requeues a part that was not executed.
    pub(crate) fn requeue(&self, number: usize) {
        self.caller.has_requeued.set(true);
        self.update_part(number, PartReply::Unsent);
    }

    /// Requeues a part for a private connection. Later requests wait, because they could overtake it on a shared one.
    pub(crate) fn requeue_privately(&self, number: usize) {
        self.part(number).iter().for_each(|part| part.is_private.set(true));
        self.caller.make_exclusive();
        self.requeue(number);
    }

    /// Handles a part whose outcome is unknown. A read is retried once, unless it could then observe a later write of
    /// its client.
    pub(crate) fn mark_lost(&self, number: usize, precedes_write: bool) {
        if !precedes_write && self.part(number).is_some_and(|part| part.is_read && !part.was_lost.replace(true)) {
            return self.requeue(number);
        }
        self.lose();
    }

    /// Has the client disconnected once it has the replies to its earlier requests.
    pub(crate) fn give_up(&self) {
        self.is_given_up.set(true);
        self.lose();
    }

    /// Whether another attempt could not answer the lost request either.
    pub(crate) fn is_given_up(&self) -> bool {
        self.is_given_up.get()
    }

    fn lose(&self) {
        self.is_lost.set(true);
        self.caller.make_exclusive();
        self.caller.client.poke();
    }

    fn update_part(&self, number: usize, reply: PartReply) {
        if let Some(part) = self.part(number) {
            part.has_failed.set(matches!(reply, PartReply::Unsent));
            part.reply.replace(reply);
        }
        if self.caller.has_requeued.get() || self.missing.get() == 0 {
            self.caller.client.poke();
        }
    }

    /// The merged reply, once all parts are answered. An empty reply to a part stands for a member that is gone, and is
    /// skipped.
    pub(crate) fn reply(&self) -> Vec<u8> {
        let take = |part: &Part| match &mut *part.reply.borrow_mut() {
            PartReply::Received(reply) if matches!(part.target, Target::Optional(_)) => {
                self.join.of_optional(std::mem::take(reply))
            }
            PartReply::Received(reply) => std::mem::take(reply),
            PartReply::Unsent | PartReply::InFlight => Vec::new(),
        };
        if let [only] = self.parts.as_slice()
            && !self.join.rewrites_replies()
        {
            return take(only);
        }
        let replies: Vec<Vec<u8>> = self.parts.iter().map(take).filter(|reply| !reply.is_empty()).collect();
        self.join.apply(&replies.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }
}

impl Drop for ProxiedRequest {
    fn drop(&mut self) {
        let Caller { in_flight, bytes, window, .. } = &*self.caller;
        window.end(self.is_read(), self.reply_bytes.get());
        in_flight.set(in_flight.get().saturating_sub(1));
        bytes.set(bytes.get().saturating_sub(self.held_bytes.get()));
    }
}

impl fmt::Debug for ProxiedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxiedRequest").field("parts", &self.parts).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::registry::Registry;

    fn caller() -> Rc<Caller> {
        let at = "127.0.0.1:1".parse().unwrap();
        let registration = Arc::new(Registry::default()).admit(at, at, 0, 1).unwrap();
        Caller::new(Arc::clone(&registration.client))
    }

    fn settings(touches: bool) -> Rc<ClientSettings> {
        Rc::new(ClientSettings {
            user: None,
            protocol: ringmaster_engine::Protocol::Resp2,
            db: 0,
            cluster_mode: true,
            writer: 0,
            touches,
            over_tls: false,
            rejects_when_throttled: false,
        })
    }

    #[test]
    fn requests_with_another_ring_or_settings_wait_for_earlier_ones() {
        let caller = caller();
        let current = settings(true);
        let next = settings(false);
        let plain = Constraints::default();
        assert!(caller.try_begin(RingEpoch(1), &current, plain));
        let proxied = ProxiedRequest::new(&caller, &current, Vec::new(), Join::ONE);
        assert!(
            caller.try_begin(RingEpoch(1), &settings(true), plain) && !caller.try_begin(RingEpoch(1), &next, plain)
        );
        assert!(!caller.try_begin(RingEpoch(2), &current, plain));
        drop(proxied);
        assert!(caller.try_begin(RingEpoch(2), &next, plain));
    }

    #[test]
    fn a_slow_request_overlaps_only_with_later_ones_to_its_primary() {
        let caller = caller();
        let settings = settings(true);
        let ring = RingEpoch(1);
        let to = |member, is_slow| {
            let primary = Holder { member: ringmaster_ring::MemberId(member), boot: ringmaster_ring::BootId(1) };
            Constraints { primary: Some(primary), is_slow, ..Constraints::default() }
        };
        for (first, overlaps) in [(true, [true, true, false, false]), (false, [false, true, false, true])] {
            assert!(caller.try_begin(ring, &settings, to(1, first)));
            let _in_flight = ProxiedRequest::new(&caller, &settings, Vec::new(), Join::ONE);
            let next = [to(1, true), to(1, false), to(2, true), to(2, false)];
            assert_eq!(next.map(|next| caller.try_begin(ring, &settings, next)), overlaps);
            assert_eq!((caller.is_slow(), caller.leaves_own_shard_alone(ring)), (first, !first));
        }
    }

    #[test]
    fn a_lost_read_is_retried_once() {
        let parts = vec![Part::new(Target::Slot(Slot::FIRST), &[], true)];
        let proxied = ProxiedRequest::new(&caller(), &settings(true), parts, Join::ONE);
        assert_eq!(proxied.take_unsent().count(), 1);
        proxied.mark_lost(0, false);
        assert_eq!((proxied.progress(), proxied.take_unsent().count()), (Progress::InFlight, 1));
        proxied.mark_lost(0, false);
        assert_eq!(proxied.progress(), Progress::Lost, "its reply may be what ends the connection");
    }

    #[test]
    fn a_part_follows_its_shard_and_never_writes_to_another() {
        let mut ring = ringmaster_runtime::fixture::ring_with_slot_migration(ShardId(0));
        let slot = Target::Slot(Slot::FIRST);
        let shard = Target::Shard(ShardId(0), Slot::FIRST);
        let parts = [Part::new(slot, &[], false), Part::new(shard, &[], true), Part::new(shard, &[], false)];
        ring.shards.get_mut(&ShardId(0)).unwrap().slots = vec![ringmaster_ring::SlotRange::new(100, 200).unwrap()];
        assert_eq!(parts.each_ref().map(|part| part.slot_by(Some(&ring))), [0, 100, 100].map(Slot::new));
        ring.shards.remove(&ShardId(0));
        assert_eq!(parts.each_ref().map(|part| part.slot_by(Some(&ring))), [Slot::new(0), Slot::new(0), None]);
    }
}
