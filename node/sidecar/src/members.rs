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

#[derive(Default)]
pub(crate) struct Members {
    /// The processes that serve. Empty while they are unknown.
    serving: watch::Sender<Vec<u64>>,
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

    /// Completes once the list is known, and lacks this process.
    pub(crate) async fn until_unlisted(&self, process: u64) {
        let mut serving = self.serving.subscribe();
        drop(serving.wait_for(|serving| !serving.is_empty() && !serving.contains(&process)).await);
    }

    pub(crate) async fn watch(&self, dialer: &Dialer) {
        loop {
            self.is_needed.notified().await;
            let Some(&address) = self.address.get() else { continue };
            // After a rollback, members refuse every link. A refusal is retried only while connections use frames.
            loop {
                match dialer.link(Greeting { purpose: Purpose::Watch, address }).await {
                    Ok(link) => self.follow(link).await,
                    Err(Refused) if self.serving.receiver_count() > 0 => sleep(REFUSAL_PAUSE).await,
                    Err(Refused) => break,
                }
            }
        }
    }

    async fn follow(&self, mut link: Link) {
        let update = |kind: Kind, payload: &[u8]| {
            if kind == Kind::Members && !payload.is_empty() {
                self.serving.send_replace(payload.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect());
            }
            Ok(())
        };
        while let Ok(Ok(())) = timeout(SILENCE_MAX, poll_fn(|cx| link.poll_receive(cx, update))).await {}
    }
}
