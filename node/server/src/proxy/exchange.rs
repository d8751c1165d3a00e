//! One request that other members execute for a client of this one: as a whole, or in parts.
//!
//! Owns the request's parts until each has a reply ([`Exchange`]), and joins these to the one that the client gets. In: parts, and what becomes of them on
//! the connections that clients share ([`Pool`](super::pool::Pool)). Out: a reply. A part that was not executed comes back, and is sent again by the newest ring.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_engine::{Protocol, parse_int};
use ringmaster_ring::{Ring, RingEpoch, ShardId, Slot};
use ringmaster_runtime::env::boot_now;

use super::pool::Terms;
use crate::net::frames::Frames;
use crate::state::registry::Client;

/// What the exchanges of one connection have in common.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) client: Arc<Client>,
    /// The ring by which the exchanges that are under way were sent, and on whose terms. By other ones they go other connections, where a request could overtake the
    /// one before it.
    ring: Cell<RingEpoch>,
    terms: RefCell<Option<Rc<Terms>>>,
    under_way: Cell<usize>,
    /// How many bytes its exchanges hold.
    bytes: Cell<usize>,
    has_returned: Cell<bool>,
}

impl Caller {
    pub(crate) fn new(client: Arc<Client>) -> Rc<Self> {
        Rc::new(Self {
            client,
            ring: Cell::default(),
            terms: RefCell::default(),
            under_way: Cell::default(),
            bytes: Cell::default(),
            has_returned: Cell::default(),
        })
    }

    /// Whether an exchange may be sent by this ring and on these terms. Those that were sent by other ones have to be answered first.
    pub(crate) fn goes_by(&self, ring: RingEpoch, terms: &Rc<Terms>) -> bool {
        let is_same = self.ring.get() == ring && self.terms.borrow().as_ref() == Some(terms);
        let is_free = self.under_way.get() == 0 || is_same;
        if is_free && !is_same {
            self.ring.set(ring);
            self.terms.replace(Some(Rc::clone(terms)));
        }
        is_free
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Whether parts have come back since this was last asked.
    pub(crate) fn take_returned(&self) -> bool {
        self.has_returned.take()
    }
}

/// The reply to a request for a shard that has given away its last slots. Their new shards may have been asked before these came.
pub(crate) const SHARD_GONE: &str =
    "TRYAGAIN a shard has been removed meanwhile, and the request was executed in the others only";

/// A slot that leads to a shard by this ring. None if the shard has none.
pub(crate) fn slot_of_shard(ring: &Ring, shard: ShardId) -> Option<Slot> {
    Some(ring.shards.get(&shard)?.slots.first()?.first)
}

/// What one member is asked for.
#[derive(Debug)]
pub(crate) struct Part {
    /// It leads to the member that is asked.
    pub(crate) slot: Slot,
    /// The part is for this shard as a whole, wherever `slot` has moved when it is sent again.
    pub(crate) shard: Option<ShardId>,
    pub(crate) request: Vec<u8>,
    /// It changes nothing, so it may be executed twice.
    pub(crate) is_read: bool,
}

impl Part {
    /// The slot that leads to its member by this ring. None if it has to change a shard that is gone.
    pub(crate) fn slot_by(&self, ring: Option<&Ring>) -> Option<Slot> {
        match self.shard.zip(ring) {
            Some((shard, ring)) => slot_of_shard(ring, shard).or(self.is_read.then_some(self.slot)),
            None => Some(self.slot),
        }
    }
}

#[derive(Debug)]
enum PartReply {
    /// It is to be sent, or was not executed.
    Back,
    UnderWay,
    Given(Vec<u8>),
}

/// How the reply follows from those to the parts. If one of them is an error, that is the reply.
#[derive(Debug)]
pub(crate) enum Join {
    /// All say the same, or there is one.
    First,
    Sum,
    /// One array behind the other.
    Chain,
    /// Arrays: for each part, the places of its elements.
    Places(Vec<Vec<usize>>),
    /// Arrays of numbers, of which the least counts.
    Least,
    /// Any that is not null.
    Any,
    /// One that is no error is enough.
    AnySuccess,
}

pub(crate) struct Exchange {
    pub(crate) caller: Rc<Caller>,
    pub(crate) terms: Rc<Terms>,
    parts: Vec<Part>,
    answers: RefCell<Vec<PartReply>>,
    /// How many parts have no reply.
    missing: Cell<usize>,
    is_lost: Cell<bool>,
    /// Which parts were lost before. A part whose reply is too long has the primary close the connection, with all that is on it.
    lost_once: RefCell<Vec<usize>>,
    join: Join,
    held_bytes: Cell<usize>,
}

/// How an exchange stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    UnderWay,
    Answered,
    /// It can never be answered.
    Lost,
}

impl Exchange {
    pub(crate) fn new(caller: &Rc<Caller>, terms: &Rc<Terms>, parts: Vec<Part>, join: Join) -> Rc<Self> {
        caller.under_way.set(caller.under_way.get().saturating_add(1));
        let answers = RefCell::new(parts.iter().map(|_| PartReply::Back).collect());
        let exchange = Self {
            caller: Rc::clone(caller),
            terms: Rc::clone(terms),
            missing: Cell::new(parts.len()),
            parts,
            answers,
            is_lost: Cell::default(),
            lost_once: RefCell::default(),
            join,
            held_bytes: Cell::default(),
        };
        exchange.hold(exchange.parts.iter().map(|part| part.request.len()).sum());
        Rc::new(exchange)
    }

    fn hold(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get().saturating_add(bytes));
        self.caller.bytes.set(self.caller.bytes.get().saturating_add(bytes));
    }

    pub(crate) fn progress(&self) -> Progress {
        match self.missing.get() {
            _ if self.is_lost.get() => Progress::Lost,
            0 => Progress::Answered,
            _ => Progress::UnderWay,
        }
    }

    /// The parts that are to be sent, by their numbers. They count as sent then.
    pub(crate) fn take_unsent(&self) -> Vec<(usize, &Part)> {
        let mut answers = self.answers.borrow_mut();
        let unsent = self.parts.iter().zip(answers.iter_mut()).enumerate();
        let unsent = unsent.filter(|(_, (_, answer))| matches!(answer, PartReply::Back));
        unsent
            .map(|(number, (part, answer))| {
                *answer = PartReply::UnderWay;
                (number, part)
            })
            .collect()
    }

    pub(crate) fn part(&self, number: usize) -> Option<&Part> {
        self.parts.get(number)
    }

    pub(crate) fn give(&self, number: usize, reply: Vec<u8>) {
        self.hold(reply.len());
        self.missing.set(self.missing.get().saturating_sub(1));
        self.note(number, PartReply::Given(reply));
    }

    /// A part was not executed.
    pub(crate) fn take_back(&self, number: usize) {
        self.caller.has_returned.set(true);
        self.note(number, PartReply::Back);
    }

    /// It is unknown what became of a part. A read is sent once more.
    pub(crate) fn lose(&self, number: usize) {
        let is_read = self.part(number).is_some_and(|part| part.is_read);
        if is_read && !self.lost_once.borrow().contains(&number) {
            self.lost_once.borrow_mut().push(number);
            return self.take_back(number);
        }
        self.is_lost.set(true);
        self.caller.client.poke();
    }

    fn note(&self, number: usize, answer: PartReply) {
        if let Some(place) = self.answers.borrow_mut().get_mut(number) {
            *place = answer;
        }
        if self.caller.has_returned.get() || self.missing.get() == 0 {
            self.caller.client.poke();
        }
    }

    /// The reply, once all parts are answered.
    pub(crate) fn reply(&self) -> Vec<u8> {
        let mut answers = self.answers.borrow_mut();
        let mut replies: Vec<Vec<u8>> = answers
            .iter_mut()
            .filter_map(|answer| match answer {
                PartReply::Given(reply) => Some(std::mem::take(reply)),
                PartReply::Back | PartReply::UnderWay => None,
            })
            .collect();
        if let [only] = replies.as_mut_slice() {
            return std::mem::take(only);
        }
        join(&self.join, &replies, self.terms.protocol)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let Caller { under_way, bytes, .. } = &*self.caller;
        under_way.set(under_way.get().saturating_sub(1));
        bytes.set(bytes.get().saturating_sub(self.held_bytes.get()));
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").field("answers", &self.answers).finish_non_exhaustive()
    }
}

fn join(join: &Join, replies: &[Vec<u8>], protocol: Protocol) -> Vec<u8> {
    let is_error = |reply: &&Vec<u8>| reply.first() == Some(&b'-');
    if matches!(join, Join::AnySuccess) {
        let best = replies.iter().find(|reply| !is_error(reply));
        return best.or(replies.first()).cloned().unwrap_or_default();
    }
    if let Some(error) = replies.iter().find(is_error) {
        return error.clone();
    }
    let array = |elements: &[&[u8]]| [format!("*{}\r\n", elements.len()).as_bytes(), &elements.concat()].concat();
    match join {
        Join::First | Join::AnySuccess => replies.first().cloned().unwrap_or_default(),
        Join::Sum => format!(":{}\r\n", replies.iter().map(|reply| number(reply)).sum::<i64>()).into_bytes(),
        Join::Chain => array(&replies.iter().flat_map(|reply| elements(reply)).collect::<Vec<_>>()),
        Join::Places(places) => {
            let null: &[u8] = if protocol == Protocol::Resp3 { b"_\r\n" } else { b"$-1\r\n" };
            let mut all = vec![null; places.iter().map(Vec::len).sum()];
            for (places, reply) in places.iter().zip(replies) {
                for (place, element) in places.iter().zip(elements(reply)) {
                    if let Some(slot) = all.get_mut(*place) {
                        *slot = element;
                    }
                }
            }
            array(&all)
        }
        Join::Least => {
            let columns = replies.iter().map(|reply| elements(reply)).reduce(|least, other| {
                least.into_iter().zip(other).map(|(a, b)| if number(b) < number(a) { b } else { a }).collect()
            });
            array(&columns.unwrap_or_default())
        }
        Join::Any => {
            let found: Vec<&Vec<u8>> =
                replies.iter().filter(|reply| !matches!(reply.as_slice(), b"$-1\r\n" | b"_\r\n")).collect();
            let place = usize::try_from(boot_now().0 / 1_000).unwrap_or(0).checked_rem(found.len());
            place
                .and_then(|place| found.get(place))
                .map_or_else(|| replies.first().cloned().unwrap_or_default(), |reply| reply.to_vec())
        }
    }
}

/// The number that a reply is; 0 if it is none.
fn number(reply: &[u8]) -> i64 {
    reply.strip_prefix(b":").and_then(|text| text.strip_suffix(b"\r\n")).and_then(parse_int).unwrap_or(0)
}

/// The elements of an array.
fn elements(array: &[u8]) -> Vec<&[u8]> {
    let begin = array.iter().position(|byte| *byte == b'\n').map_or(array.len(), |end| end.saturating_add(1));
    let (mut frames, mut elements, mut first, mut at) = (Frames::default(), Vec::new(), begin, begin);
    while let Ok(Some(piece)) = frames.next(array.get(at..).unwrap_or_default()) {
        at = at.saturating_add(piece.len);
        if piece.ends {
            elements.push(array.get(first..at).unwrap_or_default());
            first = at;
        }
    }
    elements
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

    fn terms(touches: bool) -> Rc<Terms> {
        Rc::new(Terms { user: None, protocol: Protocol::Resp2, touches, over_tls: false, is_impatient: false })
    }

    #[test]
    fn exchanges_by_another_ring_or_on_other_terms_wait_for_those_before_them() {
        let (caller, present, next) = (caller(), terms(true), terms(false));
        assert!(caller.goes_by(RingEpoch(1), &present));
        let exchange = Exchange::new(&caller, &present, Vec::new(), Join::First);
        assert!(caller.goes_by(RingEpoch(1), &terms(true)) && !caller.goes_by(RingEpoch(1), &next));
        assert!(!caller.goes_by(RingEpoch(2), &present));
        drop(exchange);
        assert!(caller.goes_by(RingEpoch(2), &next));
    }

    #[test]
    fn a_read_is_asked_for_again_once() {
        let parts = vec![Part { slot: Slot::FIRST, shard: None, request: Vec::new(), is_read: true }];
        let exchange = Exchange::new(&caller(), &terms(true), parts, Join::First);
        assert_eq!(exchange.take_unsent().len(), 1);
        exchange.lose(0);
        assert_eq!((exchange.progress(), exchange.take_unsent().len()), (Progress::UnderWay, 1));
        exchange.lose(0);
        assert_eq!(exchange.progress(), Progress::Lost, "its reply may be what ends the connection");
    }

    #[test]
    fn a_part_for_a_shard_follows_the_shard_and_no_other_is_changed_in_its_place() {
        let mut ring = ringmaster_runtime::fixture::ring_that_moves(ShardId(0));
        let part = |shard, is_read| Part { slot: Slot::FIRST, shard, request: Vec::new(), is_read };
        let parts = [part(None, false), part(Some(ShardId(0)), true), part(Some(ShardId(0)), false)];
        ring.shards.get_mut(&ShardId(0)).unwrap().slots = vec![ringmaster_ring::SlotRange::new(100, 200).unwrap()];
        assert_eq!(parts.each_ref().map(|part| part.slot_by(Some(&ring))), [0, 100, 100].map(Slot::new));
        ring.shards.remove(&ShardId(0));
        assert_eq!(parts.each_ref().map(|part| part.slot_by(Some(&ring))), [Slot::new(0), Slot::new(0), None]);
    }

    fn joined(by: &Join, replies: &[&str]) -> String {
        let replies: Vec<Vec<u8>> = replies.iter().map(|reply| reply.as_bytes().to_vec()).collect();
        String::from_utf8(join(by, &replies, Protocol::Resp2)).unwrap()
    }

    #[test]
    fn replies_to_parts_become_one() {
        let places = Join::Places(vec![vec![2, 0], vec![1]]);
        let error = "-OOM no room\r\n";
        for (by, replies, due) in [
            (&Join::Sum, &[":2\r\n", ":40\r\n"][..], ":42\r\n"),
            (
                &places,
                &["*2\r\n$1\r\nc\r\n$-1\r\n", "*1\r\n$3\r\nb\r\n\r\n"],
                "*3\r\n$-1\r\n$3\r\nb\r\n\r\n$1\r\nc\r\n",
            ),
            (&Join::Chain, &["*1\r\n$1\r\na\r\n", "*0\r\n", "*1\r\n$1\r\nb\r\n"], "*2\r\n$1\r\na\r\n$1\r\nb\r\n"),
            (&Join::Least, &["*2\r\n:1\r\n:1\r\n", "*2\r\n:1\r\n:0\r\n"], "*2\r\n:1\r\n:0\r\n"),
            (&Join::Any, &["$-1\r\n", "$1\r\na\r\n"], "$1\r\na\r\n"),
            (&Join::Any, &["$-1\r\n", "$-1\r\n"], "$-1\r\n"),
            (&Join::First, &["+OK\r\n", error, "+OK\r\n"], error),
            (&Join::AnySuccess, &[error, "+OK\r\n"], "+OK\r\n"),
            (&Join::AnySuccess, &[error, error], error),
        ] {
            assert_eq!(joined(by, replies), due, "{by:?}");
        }
    }
}
