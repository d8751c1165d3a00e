//! What clients have to hear of a new ring besides their replies.
//!
//! Owns the message that has StackExchange.Redis read all roles again. In: rings. Out: messages to the subscribers of this member; each member
//! sends its own.

use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ringmaster_runtime::env::boot_now;
use tokio::time::Sleep;

use crate::routing::redirect_loop::is_to_connect_again;
use crate::state::handovers::note_ring;
use crate::state::thread::Thread;

/// Failover tools publish here that roles have changed, and `*` stands for all of them. StackExchange.Redis subscribes at each member. Without the message it
/// looks once a minute, and until then refuses writes to the new primary.
const CHANNEL: &[u8] = b"__Booksleeve_MasterChanged";
const ALL_ROLES: &[u8] = b"*";
/// The pauses before each time that the message is sent. A client that is still reading the roles ignores it, and other members may know the ring a moment
/// later than this one.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(5)];

/// Follows the ring for as long as the thread lives.
pub(crate) async fn follow(thread: Rc<Thread>) {
    let shared = &thread.shared;
    let Some(mut rings) = shared.rings.get().cloned() else { return };
    let mut known = None;
    let mut pauses = PAUSES.iter();
    let mut next: Option<Pin<Box<Sleep>>> = None;
    loop {
        if let Some(topology) = thread.rings.newest() {
            shared.retirement.note(&thread, &topology, boot_now());
            note_ring(&thread, &topology);
            let roles = Some(topology.roles());
            let have_changed = known.is_some() && known != roles;
            known = roles;
            if have_changed && !thread.config.cluster_mode {
                // Clients that listen here go on at the next primary.
                shared.registry.poke_role_listeners();
            }
            if have_changed && thread.config.cluster_mode {
                let clients = shared.registry.all();
                clients.iter().filter(|client| is_to_connect_again(&thread, client)).for_each(|client| client.poke());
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
            () = ends(&mut next) => {
                shared.pubsub.publish_to_channel(CHANNEL, ALL_ROLES);
                next = pauses.next().map(|pause| Box::pin(tokio::time::sleep(*pause)));
            }
        }
    }
}

async fn ends(sleep: &mut Option<Pin<Box<Sleep>>>) {
    match sleep {
        Some(sleep) => sleep.await,
        None => std::future::pending().await,
    }
}
