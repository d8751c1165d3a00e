//! Learns from the ring which members still serve, so that a connection need not wait for a silent one.
//!
//! One link for each relay, to any member, receives the list. If that link falls silent, another one replaces it.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::dial::{Dialer, Refused};
use crate::frames::{Greeting, Kind, Purpose};
use crate::link::Link;

/// Members send a frame twice in this time.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The pause after a member without support for frames was reached.
const REFUSAL_PAUSE: Duration = Duration::from_secs(2);
/// How long a member that the ring no longer lists may take to answer a `Ping`.
const UNLISTED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a retired member may be silent. The ring does not notice when one is lost.
const RETIRED_TIMEOUT: Duration = Duration::from_millis(1_500);

#[derive(Default)]
struct Processes {
    /// Empty while they are unknown.
    serving: Vec<u64>,
    retired: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Members {
    processes: watch::Sender<Processes>,
    /// The relay's own address, once a member has accepted one of its links.
    address: OnceLock<SocketAddr>,
    is_needed: Notify,
}

impl Members {
    /// Starts the watch, if it is not running.
    pub(crate) fn want(&self, address: SocketAddr) {
        self.address.get_or_init(|| address);
        self.is_needed.notify_one();
    }

    /// Completes once the ring no longer vouches for this process. Returns how long the process may be silent.
    pub(crate) async fn until_doubted(&self, process: u64) -> Duration {
        let is_doubted = |Processes { serving, retired }: &Processes| {
            retired.contains(&process) || !serving.is_empty() && !serving.contains(&process)
        };
        let mut processes = self.processes.subscribe();
        let is_retired = processes.wait_for(is_doubted).await.is_ok_and(|known| known.retired.contains(&process));
        if is_retired { RETIRED_TIMEOUT } else { UNLISTED_TIMEOUT }
    }

    pub(crate) async fn watch(&self, dialer: &Dialer) {
        loop {
            self.is_needed.notified().await;
            let Some(&address) = self.address.get() else { continue };
            // After a rollback, members refuse every link. A refusal is retried only while connections use frames.
            loop {
                match dialer.link(Greeting::new(Purpose::Watch, address)).await {
                    Ok(link) => self.follow(link).await,
                    Err(Refused) if self.processes.receiver_count() > 0 => sleep(REFUSAL_PAUSE).await,
                    Err(Refused) => break,
                }
            }
        }
    }

    async fn follow(&self, mut link: Link) {
        let update = |kind: Kind, payload: &[u8]| {
            let listed = || payload.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
            match kind {
                Kind::Members if !payload.is_empty() => self.processes.send_modify(|known| known.serving = listed()),
                Kind::Retired => self.processes.send_modify(|known| known.retired = listed()),
                _ => {}
            }
            Ok(())
        };
        while let Ok(Ok(())) = timeout(SILENCE_MAX, poll_fn(|cx| link.poll_receive(cx, update))).await {}
    }
}
