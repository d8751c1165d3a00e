//! Notifies this member's clients of role changes in a new ring.
//!
//! In particular, it publishes the message that makes StackExchange.Redis reload all roles. Each member sends it to its
//! own subscribers.

use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ringmaster_runtime::env::boot_now;
use tokio::time::Sleep;

use crate::routing::redirect_loop::should_reconnect;
use crate::state::handovers::record_ring;
use crate::state::thread::Thread;

/// Failover tools announce role changes on this channel, and `*` stands for all servers. StackExchange.Redis subscribes
/// at each member. Without the message it checks only once a minute, and refuses writes to the new primary until then.
const CHANNEL: &[u8] = b"__Booksleeve_MasterChanged";
const ALL_ROLES: &[u8] = b"*";
/// The pause before each repetition of the message. It is repeated because a client that is still reading the roles
/// ignores it, and because other members may get the ring slightly later than this one.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(5)];

/// Watches for new rings until the thread exits.
pub(crate) async fn follow(thread: Rc<Thread>) {
    let shared = &thread.shared;
    let Some(mut rings) = shared.rings.get().cloned() else { return };
    let mut known = None;
    let mut pauses = PAUSES.iter();
    let mut next: Option<Pin<Box<Sleep>>> = None;
    loop {
        if let Some(topology) = thread.rings.newest() {
            shared.retirement.update(&thread, &topology, boot_now());
            record_ring(&thread, &topology);
            let roles = Some(topology.roles());
            let have_changed = known.is_some() && known != roles;
            known = roles;
            if have_changed && !thread.config.cluster_mode {
                // Subscribers and tracking clients of this member move to the new primary.
                shared.registry.poke_role_listeners();
                if topology.is_retired() {
                    // Idle connections set the timer for their close.
                    shared.registry.all().iter().for_each(|client| client.poke());
                }
            }
            if have_changed && thread.config.cluster_mode {
                let clients = shared.registry.all();
                clients.iter().filter(|client| should_reconnect(&thread, client)).for_each(|client| client.poke());
                pauses = PAUSES.iter();
                next = pauses.next().map(|pause| Box::pin(tokio::time::sleep(*pause)));
            }
        }
        tokio::select! {
            changed = rings.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = sleep_or_pending(&mut next) => {
                shared.pubsub.publish_to_channel(CHANNEL, ALL_ROLES);
                next = pauses.next().map(|pause| Box::pin(tokio::time::sleep(*pause)));
            }
        }
    }
}

async fn sleep_or_pending(sleep: &mut Option<Pin<Box<Sleep>>>) {
    match sleep {
        Some(sleep) => sleep.await,
        None => std::future::pending().await,
    }
}
