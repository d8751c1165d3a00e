//! A relay's open trunks: which one gets a new tunnel, and when another one is dialed (ADR 0057).

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, timeout};

use crate::frames::{InvalidFrame, number};
use crate::link::{Stream, poll_write_all};
use crate::members::Members;
use crate::memory::Share;
use crate::trunk::{OPENING_TIME, Socket, Trunk, Tunnel};
use crate::{Counters, Gauge, lock};

/// A trunk that has not answered for this long gets no more tunnels.
const SILENCE_MAX: Duration = Duration::from_millis(90);
/// Once each trunk of a route has this many tunnels, the route gets one to another serving thread, up to a few.
const TUNNELS_PER_TRUNK: usize = 32;
const TRUNKS_PER_ROUTE_MAX: usize = 4;
/// The kernel chooses the thread, so each further trunk may take several dials, which must be quick.
const DIALS_PER_TRUNK: usize = 3;
const FURTHER_DIAL_TIMEOUT: Duration = Duration::from_millis(200);
/// After a refusal, no trunk is dialed on that route for this long.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);
/// How many members are dialed at a time at their own addresses.
const MEMBER_TURNS: usize = 8;

/// Where a tunnel should lead.
#[derive(Clone, Copy)]
pub(crate) enum Route<'a> {
    /// To any member behind this address of the target.
    Target(&'a str),
    /// To the member with this process.
    Member(u64),
}

/// A socket on which a member has accepted the greeting of a trunk.
pub(crate) struct Dialed {
    stream: Stream,
    place: Place,
}

struct Place {
    /// The target's address, if the trunk was dialed there.
    target: Option<String>,
    process: u64,
    thread: u8,
    threads: usize,
}

/// A trunk that gets new tunnels.
struct Offer {
    trunk: Trunk,
    place: Place,
    since: Instant,
    /// How often a dial has led to this thread.
    dials: usize,
}

/// Held by the one connection that dials a route. It has the time of the last refusal.
type Turn = tokio::sync::Mutex<Option<Instant>>;

pub(crate) struct Trunks {
    offers: Mutex<Vec<Offer>>,
    target_turn: Turn,
    member_turns: [Turn; MEMBER_TURNS],
    members: Arc<Members>,
    counters: Arc<Counters>,
}

impl Dialed {
    pub(crate) fn new(stream: Stream, target: Option<String>, welcome: &[u8]) -> Result<Self, InvalidFrame> {
        let [_, _, _, _, _, _, _, _, thread, threads, ..] = *welcome else { return Err(InvalidFrame) };
        Ok(Self { stream, place: Place { target, process: number(welcome)?, thread, threads: threads.into() } })
    }
}

impl Trunks {
    pub(crate) fn new(members: Arc<Members>, counters: Arc<Counters>) -> Self {
        Self {
            offers: Mutex::default(),
            target_turn: Turn::default(),
            member_turns: Default::default(),
            members,
            counters,
        }
    }

    /// Opens a tunnel, in a new trunk if necessary. `None` if that has failed, or was refused.
    pub(crate) async fn open<'a>(
        &self,
        route: Route<'_>,
        dial: impl FnOnce() -> BoxFuture<'a, Option<Dialed>>,
    ) -> Option<Tunnel> {
        if let Some((trunk, false)) = self.pick(route) {
            return Some(trunk.open());
        }
        let turn = match route {
            Route::Target(_) => &self.target_turn,
            Route::Member(process) => self.member_turns.get(process as usize % MEMBER_TURNS)?,
        };
        let mut refused_at = turn.lock().await;
        let may_dial = refused_at.is_none_or(|at| at.elapsed() >= REFUSAL_PAUSE);
        let dialed = match self.pick(route) {
            None if may_dial => dial().await,
            Some((_, true)) if may_dial => timeout(FURTHER_DIAL_TIMEOUT, dial()).await.ok().flatten(),
            picked => return picked.map(|(trunk, _)| trunk.open()),
        };
        *refused_at = dialed.is_none().then(Instant::now);
        dialed.map(|dialed| self.add(dialed)).or_else(|| Some(self.pick(route)?.0)).map(|trunk| trunk.open())
    }

    /// The route's trunk with the fewest tunnels, and whether the route should get another one.
    fn pick(&self, route: Route<'_>) -> Option<(Trunk, bool)> {
        let mut offers = lock(&self.offers);
        let is_spent = |Offer { trunk, place, since, .. }: &mut Offer| {
            trunk.load().is_none()
                || trunk.silence() >= SILENCE_MAX
                || since.elapsed() >= OPENING_TIME
                || self.members.is_doubted(place.process)
        };
        offers.extract_if(.., is_spent).for_each(|offer| offer.trunk.withdraw());
        let of_route = || {
            offers.iter().filter(|Offer { place, .. }| match route {
                Route::Target(address) => place.target.as_deref() == Some(address),
                Route::Member(process) => place.process == process,
            })
        };
        let (load, Offer { trunk, place, .. }) =
            of_route().filter_map(|offer| Some((offer.trunk.load()?, offer))).min_by_key(|(load, _)| *load)?;
        let wanted = place.threads.min(TRUNKS_PER_ROUTE_MAX);
        let dials: usize = of_route().map(|offer| offer.dials).sum();
        let lacks_trunks = of_route().count() < wanted && dials < DIALS_PER_TRUNK * wanted;
        Some((trunk.clone(), load >= TUNNELS_PER_TRUNK && lacks_trunks))
    }

    /// Starts a trunk, unless one to the same thread is open.
    fn add(&self, Dialed { stream, place }: Dialed) -> Trunk {
        let mut offers = lock(&self.offers);
        let is_same = |offer: &&mut Offer| {
            (offer.place.process, offer.place.thread) == (place.process, place.thread)
                && (place.target.is_none() || offer.place.target == place.target)
                && offer.trunk.load().is_some()
        };
        if let Some(known) = offers.iter_mut().find(is_same) {
            known.dials += 1;
            return known.trunk.clone();
        }
        let trunk = Trunk::default();
        stream.plain().into_iter().for_each(|socket| trunk.write_directly_to(socket));
        tokio::spawn(run(trunk.clone(), stream, Arc::clone(&self.counters)));
        offers.push(Offer { trunk: trunk.clone(), place, since: Instant::now(), dials: 1 });
        trunk
    }
}

impl Drop for Trunks {
    fn drop(&mut self) {
        lock(&self.offers).iter().for_each(|offer| offer.trunk.withdraw());
    }
}

async fn run(trunk: Trunk, mut stream: Stream, counters: Arc<Counters>) {
    let _open = Gauge::raise(&counters.trunks);
    let mut memory = Share::new(&counters.held_bytes);
    poll_fn(|cx| {
        let polled = trunk.poll(cx, &mut stream, drop);
        memory.set(trunk.input_bytes() + trunk.output_bytes());
        trunk.limit_windows(memory.window_bytes_max());
        polled
    })
    .await;
    stream.abort();
}

impl Socket for Stream {
    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        pin!(self.read_buf(into)).poll(cx)
    }

    fn poll_write_all(&mut self, cx: &mut Context<'_>, output: &mut Vec<u8>) -> Poll<io::Result<()>> {
        ready!(poll_write_all(self, output, cx))?;
        Pin::new(self).poll_flush(cx)
    }
}
