//! Sums up the connected clients for INFO and the status, in one pass.

use std::sync::atomic::Ordering::Relaxed;

use ringmaster_ring::ConnectionCounts;

use super::registry::Client;

#[derive(Debug, Default)]
pub(crate) struct ClientTotals {
    /// The clients whose request waits for anything, including the gate. Each counts at the member that lists it.
    pub(crate) blocked: usize,
    /// The clients that wait in a command such as BLPOP, and those among them whose wait has a timeout.
    pub(crate) awaiting_data: usize,
    pub(crate) awaiting_timeout: usize,
    pub(crate) subscribers: usize,
    pub(crate) watching: usize,
    pub(crate) watched_keys: usize,
    pub(crate) largest_query_bytes: usize,
    pub(crate) largest_reply_bytes: usize,
    pub(crate) script_bytes: usize,
    pub(crate) connections: ConnectionCounts,
}

impl ClientTotals {
    pub(super) fn of<'a>(clients: impl Iterator<Item = &'a Client>) -> Self {
        let mut totals = Self::default();
        for client in clients {
            let watched_keys = client.info.watched.load(Relaxed);
            totals.blocked += usize::from(client.blocked.load(Relaxed) && !client.is_unlisted.load(Relaxed));
            totals.awaiting_data += usize::from(client.block.is_waiting());
            totals.awaiting_timeout += usize::from(client.block.has_timeout());
            totals.subscribers += usize::from(client.is_subscriber());
            totals.watching += usize::from(watched_keys > 0);
            totals.watched_keys += watched_keys;
            totals.largest_query_bytes = totals.largest_query_bytes.max(client.info.query_bytes.load(Relaxed));
            totals.largest_reply_bytes = totals.largest_reply_bytes.max(client.info.reply_bytes.load(Relaxed));
            totals.script_bytes += client.script_bytes();
            totals.connections.with_sidecar += u64::from(client.can_move());
            totals.connections.without_sidecar += u64::from(!client.has_sidecar() && !client.addr.is_forwarded());
        }
        totals
    }
}
