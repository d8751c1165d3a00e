//! Connections to the source: the Redis or Valkey servers that the cluster migrates from.
//!
//! Each client has a [`relay`] for its requests, and each member has a [`listener`] for messages and invalidations.
//! This file runs the member's side from the first ring to the cut-over.

mod connection;
pub(crate) mod cursor;
pub(crate) mod keyspace;
mod listener;
pub(crate) mod relay;
pub(crate) mod request;
mod router;
pub(crate) mod waits;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{SourceKind, SourceUrl};
use ringmaster_source::Source;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::state::following::{Servers, follows};
use crate::state::thread::Thread;
use crate::state::topology::ring_changes;

/// How often Sentinels and clusters are asked for their primaries: the normal and the minimum interval.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const DISCOVERY_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// After the cut-over, how long local messages are held back to wait for the source's last ones.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the member still listens to the source after that. A member that learns of the cut-over late still
/// publishes there.
const LINGER: Duration = Duration::from_secs(10);

/// Runs this member's tasks for the source. Returns soon after the cut-over, or at once if the first ring has no
/// source.
pub(crate) async fn follow(thread: Rc<Thread>) {
    let shared = &thread.shared;
    let mut rings = shared.rings.get().cloned();
    while thread.rings.newest().is_none() {
        ring_changes(&mut rings).await;
    }
    let is_following = || thread.rings.newest().is_some_and(|topology| follows(&topology.ring));
    let stages = async {
        while is_following() {
            ring_changes(&mut rings).await;
            shared.hub.wake();
        }
        shared.tracking.flush(|_| true);
        let drained = Arc::new(Notify::new());
        let notify = Arc::clone(&drained);
        shared.pubsub.mirror.sync(move || notify.notify_one());
        let _ = timeout(DRAIN_TIMEOUT, drained.notified()).await;
        shared.pubsub.end_mirror();
        sleep(LINGER).await;
    };
    if let Some(updates) = shared.pubsub.mirror.begin().filter(|_| is_following()) {
        tokio::select! {
            () = stages => {}
            () = discover(&thread) => {}
            () = listener::run(&thread, updates) => {}
        }
    }
    shared.pubsub.end_mirror();
    shared.following.servers.send_replace(Some(Err("the cluster has cut over".into())));
}

/// Keeps the list of the source's servers up to date. It never returns.
async fn discover(thread: &Thread) {
    let following = &thread.shared.following;
    let mut source = None::<Arc<Source>>;
    let mut is_due = true;
    loop {
        let url = thread.shared.ring().and_then(|ring| ring.settings.following.as_ref()?.url.parse::<SourceUrl>().ok());
        if let Some(url) = url.filter(|url| source.as_ref().is_none_or(|source| source.url() != url)) {
            (source, is_due) = (Some(Arc::new(Source::new(url, following.secret_dir.clone()))), true);
        }
        if is_due {
            let found = find_servers(source.clone()).await;
            is_due =
                !found.as_ref().is_ok_and(|it| !it.topology.is_cluster && it.source.url().kind == SourceKind::Redis);
            following.servers.send_if_modified(|known| {
                let has_changed = match (&*known, &found) {
                    (Some(Ok(old)), Ok(new)) => old.topology != new.topology || old.source.url() != new.source.url(),
                    // The primary may be up although its Sentinels are not.
                    (Some(Ok(_)), Err(_)) => false,
                    _ => true,
                };
                if has_changed {
                    *known = Some(found);
                }
                has_changed
            });
        }
        sleep(DISCOVERY_INTERVAL_MIN).await;
        is_due |= timeout(DISCOVERY_INTERVAL, following.rediscover.notified()).await.is_ok();
    }
}

async fn find_servers(source: Option<Arc<Source>>) -> Result<Arc<Servers>, String> {
    let source = source.ok_or("the source's URL is not valid")?;
    let topology = source.discover().await.map_err(|error| error.to_string())?;
    Ok(Arc::new(Servers { source, topology }))
}
