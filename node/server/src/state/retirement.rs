//! Decides when a retired member closes its remaining client connections.
//!
//! Also records when this member learned that it is retired. A request that races with the close of its connection is
//! lost, and many clients then report an error to the application. So a connection is closed while its client pauses,
//! not in the middle of its work.

pub(crate) mod moving;

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_replica::Mono;
use ringmaster_ring::{MemberId, Ring, Settings};
use ringmaster_runtime::env::boot_now;
use tokio::time::Sleep;

use super::Shared;
use super::client_quirks::Quirk;
use super::registry::Client;
use super::thread::Thread;
use super::topology::Topology;
use crate::net::input::Input;

/// A client that has sent no request for this long is pausing. Everything that it sent has arrived by then.
const PAUSE: Duration = Duration::from_millis(100);
/// A forwarded connection may be closed once its client has been silent for 1/N of the time that remains for closing
/// connections.
const PAUSE_DIVISOR: u32 = 4;
/// A shorter gap between two requests is not a pause: the second request is a reaction to the first one's reply.
pub(crate) const SHORTEST_PAUSE_MS: u64 = 20;
/// redis-py sends a long pipeline in chunks of more than this, so further requests may follow them.
const PIPELINE_CHUNK_BYTES: usize = 6_000;
/// After this time a former primary no longer forwards cluster clients' requests, so a close cannot lose a reply.
const ONLY_REDIRECTS_AFTER: Duration = Duration::from_secs(17);
/// How long a retired member waits for sidecars to move their connections, however short its lingering is.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A client's pauses between requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientPauses {
    /// How long the client has been silent so far.
    pub(crate) current: Duration,
    /// The length of the last pause that has ended.
    pub(crate) last: Option<Duration>,
}

/// When a retired member closes a connection whose requests it forwards.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    /// How long after the retirement the connection always stays open.
    open: Duration,
    /// How long after `open` the connection is closed only while its client pauses.
    closing: Duration,
}

impl Schedule {
    /// Closing begins once Services no longer route to this member.
    const QUICK: Self = Self { open: Duration::from_secs(5), closing: Duration::from_secs(10) };

    fn fixed(linger: Duration) -> Self {
        Self { open: linger, closing: linger }
    }

    fn of(settings: &Settings, client: &Client) -> Self {
        match settings.quick_linger && !client.has_quirk(Quirk::ChecksByPing) {
            true => Self::QUICK,
            false => Self::fixed(Duration::from_secs(settings.linger_s.into())),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Retirement {
    since: OnceLock<Mono>,
    /// `None` unless this member is retired and may exit before `linger_s` has passed.
    quick: Mutex<Option<QuickLinger>>,
    /// The member is about to exit, and redirects its subscribers (`last_call.rs`).
    pub(super) is_last_call: AtomicBool,
    /// The member is retired or terminating, and another one can take the clients that have a sidecar.
    moves_clients: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct QuickLinger {
    linger_ms: u64,
    cluster_mode: bool,
    is_address_kept: bool,
}

impl Retirement {
    /// Records when the ring first showed this member as retired, and the ring's current linger settings.
    pub(crate) fn update(&self, thread: &Thread, topology: &Topology, now: Mono) {
        let ring = &topology.ring;
        let moves_clients = ring.members.get(&topology.me).is_some_and(|me| me.leaving || !me.is_active())
            && ring.members.keys().any(|member| takes_clients(ring, *member));
        if self.moves_clients.swap(moves_clients, Ordering::Relaxed) != moves_clients {
            thread.shared.registry.all().iter().filter(|client| client.has_sidecar()).for_each(|client| client.poke());
        }
        if !topology.is_retired() {
            return;
        }
        self.since.get_or_init(|| now);
        let settings = &topology.ring.settings;
        *self.quick.lock() = settings.quick_linger.then(|| QuickLinger {
            linger_ms: u64::from(settings.linger_s).saturating_mul(1_000),
            cluster_mode: thread.config.cluster_mode,
            is_address_kept: is_address_kept(thread, topology),
        });
    }

    /// Whether sidecars should move their clients to another member.
    pub(crate) fn moves_clients(&self) -> bool {
        self.moves_clients.load(Ordering::Relaxed)
    }

    /// For how long this member has been retired.
    #[inline]
    pub(crate) fn elapsed(&self, now: Mono) -> Option<Duration> {
        self.since.get().map(|since| now.since(*since))
    }

    /// Whether a cluster client is disconnected at its next redirect. A client that never refreshes the topology would
    /// otherwise keep this member alive for ten minutes.
    pub(crate) fn closes_at_redirect(&self, client: &Client) -> bool {
        self.since.get().is_some_and(|since| boot_now().since(*since) >= ONLY_REDIRECTS_AFTER)
            && self.quick.lock().is_some_and(|quick| quick.is_address_kept)
            && !client.at_proxy_port.load(Ordering::Relaxed)
            && client.has_quirk(Quirk::KeepsStaleTopology)
    }
}

/// Whether sidecars may move connections to a member: it is in sync, and stays.
pub(crate) fn takes_clients(ring: &Ring, id: MemberId) -> bool {
    ring.members.get(&id).is_some_and(|member| member.shard.is_some() && !member.leaving) && ring.is_advertised(id)
}

/// Whether the address that clients use for this member will lead to another member once this one is gone.
fn is_address_kept(thread: &Thread, topology: &Topology) -> bool {
    let ring = &topology.ring;
    let address = ring.members.get(&topology.me).and_then(|me| me.shard.zip(me.stable_address));
    !thread.config.cluster_mode
        || address.is_some_and(|(shard, number)| {
            ring.shards.contains_key(&shard)
                && usize::from(number.0) < ring.stable_addresses.of_shard(shard).len()
                && thread.shared.tls.as_ref().is_none_or(|tls| tls.covers(&ring.stable_addresses.name(shard, number)))
        })
}

impl Shared {
    /// How long ago a client last needed this member, in ms. Normally that is the time since the last command. If the
    /// member may exit before `linger_s` has passed, a silent client that would fail at the exit also counts, for up to
    /// `linger_s`. So does a connection that its sidecar has yet to move.
    pub(crate) fn last_needed_ms(&self) -> Option<u64> {
        if self.retirement.moves_clients()
            && self.retirement.elapsed(boot_now()).is_some_and(|retired| retired < MOVE_TIMEOUT)
            && self.registry.totals().connections.with_sidecar > 0
        {
            return Some(0);
        }
        let used_ms = self.last_use_ms();
        let quick = *self.retirement.quick.lock();
        let Some((quick, since)) = quick.zip(self.retirement.since.get()) else { return used_ms };
        let silent_ms = boot_now().ms_since(*since).min(used_ms.unwrap_or(u64::MAX));
        let would_fail = |client: &Arc<Client>| fails_if_closed(client, quick.cluster_mode, self.clock.now_ms());
        let is_needed =
            silent_ms < quick.linger_ms && (!quick.is_address_kept || self.registry.all().iter().any(would_fail));
        if is_needed { Some(0) } else { used_ms }
    }
}

/// Whether the application would get an error if this silent connection were closed now.
fn fails_if_closed(client: &Client, cluster_mode: bool, now_ms: u64) -> bool {
    let sees_one_server = !cluster_mode || client.at_proxy_port.load(Ordering::Relaxed);
    let misses_a_close = if sees_one_server { Quirk::ChecksByPing } else { Quirk::GivesUpAtRedirect };
    client.blocked.load(Ordering::Relaxed) && !client.mail.carry.is_leaving()
        || client.info.multi.load(Ordering::Relaxed) >= 0
        || client.info.watched.load(Ordering::Relaxed) > 0
        || client.stalled_ms(now_ms) > 0
        || client.has_quirk(misses_a_close)
}

/// Whether a retired member should now close the connection of a client that is between requests. If that is due
/// later, sets `timer` to the time to ask again.
pub(crate) fn is_close_due(thread: &Thread, client: &Client, timer: &mut Option<Pin<Box<Sleep>>>) -> bool {
    let Some(delay) = time_until_close(thread, client) else { return false };
    if !delay.is_zero() {
        *timer = Some(Box::pin(tokio::time::sleep(delay)));
    }
    delay.is_zero()
}

/// Waits until [`is_close_due`]. The caller must register the client's waker, which reports a retirement.
pub(crate) fn poll_close_due(
    cx: &mut Context<'_>,
    thread: &Thread,
    client: &Client,
    timer: &mut Option<Pin<Box<Sleep>>>,
) -> Poll<()> {
    loop {
        *timer = None;
        if is_close_due(thread, client, timer) {
            return Poll::Ready(());
        }
        ready!(timer.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(cx)));
    }
}

/// How much longer a forwarded connection stays open if its client is between requests and remains silent. `None` if
/// the member is not retired, or the client's sidecar will move it.
fn time_until_close(thread: &Thread, client: &Client) -> Option<Duration> {
    let topology = thread.rings.newest().filter(|topology| topology.is_retired() && !client.can_move())?;
    let shared = &thread.shared;
    let now = boot_now();
    let schedule = Schedule::of(&topology.ring.settings, client);
    Some(close_delay(
        shared.retirement.elapsed(now).unwrap_or_default(),
        schedule,
        client.pauses(shared.clock.ms_of(now)),
    ))
}

/// Whether a retired member answers a PING by closing the connection, with cluster mode off. Jedis pools check
/// connections with PING, and replace those that fail. Otherwise Jedis notices a lost connection only when a request
/// fails.
pub(crate) fn closes_at_ping(thread: &Thread, client: &Client) -> bool {
    thread.rings.newest().is_some_and(|topology| topology.is_retired()) && client.has_quirk(Quirk::ChecksByPing)
}

/// Whether a retired member closes a connection together with its last pending reply.
///
/// redis-py's pools check a socket before they use it, so a close that arrives with a reply races with no request. In
/// such a race, Celery would lose the job that it has just taken.
pub(crate) fn closes_with_reply(thread: &Thread, client: &Client, input: &mut Input) -> bool {
    let Some(retired) = thread.shared.retirement.since.get() else { return false };
    let is_whole = input.take_arrived_bytes() < PIPELINE_CHUNK_BYTES && input.unparsed() == 0;
    let schedule = thread.rings.newest().map(|topology| Schedule::of(&topology.ring.settings, client));
    is_whole
        && schedule.is_some_and(|schedule| boot_now().since(*retired) >= schedule.open)
        && client.has_quirk(Quirk::ChecksSocket)
        && !closes_with_reset(client)
}

/// Whether a retired member closes an idle connection with a TCP reset.
///
/// redis-py does not wait for the confirmation of a `SUBSCRIBE`, and the first write after an orderly close succeeds.
/// Celery would send its task, and then miss the result while it reconnects. After a reset that write fails, so Celery
/// reconnects first.
pub(crate) fn closes_with_reset(client: &Client) -> bool {
    client.last_command().is_some_and(|command| command.name().ends_with("subscribe"))
        && client.has_quirk(Quirk::SubscribesWithoutWaiting)
}

/// How much longer a silent client keeps its connection when it has to move to another member.
pub(crate) fn pause_left(silent: Duration) -> Duration {
    PAUSE.saturating_sub(silent)
}

/// How much longer a silent connection stays open. At first the member keeps forwarding, because a connection pool may
/// replace its connections on its own. Then connections are closed during a pause, and finally between any two
/// requests, so that the member can exit. The longer a client has been silent, the less likely a request races with the
/// close, so the required pause starts out long and shrinks.
///
/// Many clients send requests at regular intervals. A shrinking threshold would first be met just before their next
/// request, the worst moment. So the next pause is assumed to be as long as the last one, and the connection is closed
/// in the middle of it. This applies once the last pause nearly meets the threshold, or half of the closing time is
/// over.
fn close_delay(retired: Duration, Schedule { open, closing }: Schedule, pauses: ClientPauses) -> Duration {
    if retired < open {
        return open.saturating_sub(retired);
    }
    let left = open.saturating_add(closing).saturating_sub(retired);
    if left.is_zero() {
        return left;
    }
    let long = (left / PAUSE_DIVISOR).max(PAUSE);
    let usual = pauses.last.filter(|last| *last >= long / 2 || left <= closing / 2);
    usual.map_or(long, |usual| long.min(usual / 2)).saturating_sub(pauses.current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_is_closed_in_a_pause_and_one_without_pauses_at_the_deadline() {
        let ms = Duration::from_millis;
        for (retired, silent, kept) in [
            (ms(0), ms(5_000), ms(1_000)),
            (ms(900), ms(5_000), ms(100)),
            (ms(1_000), ms(30), ms(220)),
            (ms(1_200), ms(200), ms(0)),
            (ms(1_900), ms(30), ms(70)),
            (ms(2_000), ms(0), ms(0)),
        ] {
            assert_eq!(
                close_delay(retired, Schedule::fixed(ms(1_000)), ClientPauses { current: silent, last: None }),
                kept,
                "{retired:?} after its retirement, silent for {silent:?}"
            );
        }
    }

    /// For example, Django behind a forwarded port, with 50 ms between pages, must not be closed in the middle of a
    /// page.
    #[test]
    fn a_periodic_client_is_closed_well_before_its_next_request() {
        let ms = Duration::from_millis;
        for (linger, pause) in [10_000, 15_000, 60_000]
            .into_iter()
            .flat_map(|linger| (20..5_000).step_by(7).map(move |pause| (linger, pause)))
        {
            // The client sends a burst of requests that takes 5 ms, and then pauses.
            let ended_after = (linger..).step_by(pause as usize + 5).find_map(|retired| {
                let pauses = ClientPauses { current: Duration::ZERO, last: Some(ms(pause)) };
                Some(close_delay(ms(retired), Schedule::fixed(ms(linger)), pauses)).filter(|kept| *kept < ms(pause))
            });
            let ended_after = ended_after.unwrap();
            assert!(
                ended_after >= ms(10) && ended_after <= ms(pause) / 2,
                "{ended_after:?} into a pause of {pause} ms"
            );
        }
    }
}
