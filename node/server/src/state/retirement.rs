//! When a member that was replaced lets go of the clients that are still connected to it.
//!
//! Owns when this member noticed that it is retired. A request that crosses with the end of its connection is lost, and many clients tell the application of
//! an error then. So a connection ends in a pause of its client, and not in the middle of its work.

use std::sync::OnceLock;
use std::time::Duration;

use ringmaster_replica::Mono;
use ringmaster_runtime::env::boot_now;

use super::registry::Client;
use super::thread::Thread;
use super::topology::Topology;
use crate::net::input::Input;

/// After how long without a request a client is in a pause. What it has sent by then has arrived.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause in which a forwarded connection may end is this part of the time in which it may end in a pause at all.
const FIRST_PAUSE_PART: u32 = 4;
/// A shorter time between two requests is no pause: the second one follows from the reply to the first.
pub(crate) const SHORTEST_PAUSE_MS: u64 = 20;
/// redis-py sends a long pipeline in chunks of more than this, so further requests may follow them.
const PIPELINE_CHUNK_BYTES: usize = 6_000;

/// The times in which a client sends no request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientPauses {
    /// For how long it has been silent now.
    pub(crate) present: Duration,
    /// The length of the last pause that has ended.
    pub(crate) last: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct Retirement(OnceLock<Mono>);

impl Retirement {
    /// Notes when the ring first said that this member is retired.
    pub(crate) fn note(&self, topology: &Topology, now: Mono) {
        if topology.is_retired() {
            self.0.get_or_init(|| now);
        }
    }

    /// For how long a connection stays whose requests this member forwards to the primary, if its client stays silent. None if the member is not
    /// retired.
    pub(crate) fn keeps_for(&self, topology: &Topology, pauses: ClientPauses, now: Mono) -> Option<Duration> {
        let retired = topology.is_retired().then(|| self.0.get().map_or(Duration::ZERO, |at| now.since(*at)))?;
        Some(kept_for(retired, Duration::from_secs(topology.ring.settings.linger_s.into()), pauses))
    }
}

/// [`Retirement::keeps_for`] for a client that is between two requests now.
pub(crate) fn kept_now(thread: &Thread, client: &Client) -> Option<Duration> {
    let topology = thread.rings.newest().filter(|topology| topology.is_retired())?;
    let (shared, now) = (&thread.shared, boot_now());
    shared.retirement.keeps_for(&topology, client.pauses(shared.ms_of(now)), now)
}

/// Whether a retired member answers a PING by ending the connection, with cluster mode off. The pools of Jedis ask in this way whether a connection is still good,
/// and make a new one if not. Jedis notices a lost connection only by the request that fails.
pub(crate) fn ends_at_ping(topology: &Topology, library: &[u8]) -> bool {
    topology.is_retired() && library.starts_with(b"jedis")
}

/// Whether a retired member closes a connection along with the reply that it is about to write, the last one that it owes.
///
/// The pools of redis-py check a socket before they use it, so an end that arrives with a reply races with no request.
/// Celery would lose the job that it has just taken by such a race.
pub(crate) fn ends_with_reply(thread: &Thread, input: &mut Input, library: impl FnOnce() -> Vec<u8>) -> bool {
    let Some(retired) = thread.shared.retirement.0.get() else { return false };
    let linger = thread.rings.newest().map(|topology| Duration::from_secs(topology.ring.settings.linger_s.into()));
    let is_whole = input.take_arrived_bytes() < PIPELINE_CHUNK_BYTES && input.unparsed() == 0;
    let library = library();
    is_whole
        && linger.is_some_and(|linger| boot_now().since(*retired) >= linger)
        && (library.starts_with(b"redis-py") || library.starts_with(b"valkey-py"))
}

/// For how long a client that is to look for another member keeps its connection, if it stays silent.
pub(crate) fn pause_left(silent: Duration) -> Duration {
    PAUSE.saturating_sub(silent)
}

/// At first the member forwards as before: a pool of connections may notice by itself that they are to be exchanged. Then connections end in a pause, and at last
/// between any two requests, so that the member can end. The longer a client has been silent, the less likely is a request that crosses with the end of
/// its connection: so the first pauses have to be long.
///
/// Many clients work in a rhythm. A pause that has to be ever shorter would first be found just before their next request, at the worst moment. So a connection
/// ends in the middle of a pause like its last one, once that is nearly long enough or half of the time is over.
fn kept_for(retired: Duration, linger: Duration, pauses: ClientPauses) -> Duration {
    if retired < linger {
        return linger.saturating_sub(retired);
    }
    let left = linger.saturating_mul(2).saturating_sub(retired);
    if left.is_zero() {
        return left;
    }
    let long = (left / FIRST_PAUSE_PART).max(PAUSE);
    let usual = pauses.last.filter(|last| *last >= long / 2 || left <= linger / 2);
    usual.map_or(long, |usual| long.min(usual / 2)).saturating_sub(pauses.present)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_is_let_go_in_a_pause_and_one_without_pauses_at_last() {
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
                kept_for(retired, ms(1_000), ClientPauses { present: silent, last: None }),
                kept,
                "{retired:?} after its retirement, silent for {silent:?}"
            );
        }
    }

    /// Django behind a forwarded port, with 50 ms between two pages, met the end of its connection in the middle of a page.
    #[test]
    fn a_client_with_a_rhythm_is_let_go_far_from_its_next_request() {
        let ms = Duration::from_millis;
        for (linger, pause) in
            [15_000, 60_000].into_iter().flat_map(|linger| (20..5_000).step_by(7).map(move |pause| (linger, pause)))
        {
            // It sends some requests in a row, which take 5 ms, and then pauses.
            let ended_after = (linger..).step_by(pause as usize + 5).find_map(|retired| {
                let pauses = ClientPauses { present: Duration::ZERO, last: Some(ms(pause)) };
                Some(kept_for(ms(retired), ms(linger), pauses)).filter(|kept| *kept < ms(pause))
            });
            let ended_after = ended_after.unwrap();
            assert!(
                ended_after >= ms(10) && ended_after <= ms(pause) / 2,
                "{ended_after:?} into a pause of {pause} ms"
            );
        }
    }
}
