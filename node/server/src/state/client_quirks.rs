//! The client libraries that need a workaround, recognized by the name that they send with `CLIENT SETINFO`.
//!
//! No other module knows a library's name. ADR 0032 has the experiments behind the workarounds for retired members.

use std::sync::atomic::Ordering;

use super::registry::Client;

/// A behaviour of a client library that the server works around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quirk {
    /// The library's connection pools detect a closed connection only by a PING, which they send every 30 s. A retired
    /// member lingers for the full time, and closes the connection at a PING.
    ChecksByPing,
    /// The library's connection pools check a socket before they use it. A retired member closes the connection
    /// together with a reply.
    ChecksSocket,
    /// The library does not wait for the confirmation of a SUBSCRIBE. A retired member closes with a TCP reset.
    SubscribesWithoutWaiting,
    /// The cluster client may request the topology on a closed connection at its next redirect, and then give up. A
    /// retired member lingers while such a client is connected, for up to `linger_s`.
    GivesUpAtRedirect,
    /// By default, the cluster client never refreshes the topology, but it reconnects to the same address without an
    /// error. A retired member closes the connection at a redirect.
    KeepsStaleTopology,
    /// The library forgets its configured address, and learns of other members only from redirects. A retired member
    /// redirects its subscribers before it exits. Other libraries query the Service again or refresh the topology
    /// periodically, and are left alone: node-redis 6.3 loses its subscriptions if it is redirected.
    LearnsOnlyFromRedirects,
    /// The library discards the CLUSTER NODES replies of all members if one has no usable `myself` line. So a member
    /// that is not advertised to clients flags an advertised member as `myself`.
    NeedsMyselfLine,
    /// The library asks for an endpoint in the `MOVING` push, but also follows a push without one, so it gets the push.
    MovesWithoutEndpoint,
    /// After a `MOVING` push, the library forgets its database and cannot reconnect, so it gets no push.
    BreaksAtMoving,
}

/// The start of a library's name, and a quirk of that library. Each comment gives the tested version, and the test in
/// `node/tests/serve` that shows the workaround.
const QUIRKS: [(&str, Quirk); 14] = [
    // 9.23, `moving_precedes_one_reply_at_the_proxy_port`
    ("go-redis", Quirk::MovesWithoutEndpoint),
    // 6.2, `a_retired_member_closes_jedis_connections_at_their_next_ping`
    ("jedis", Quirk::ChecksByPing),
    // 6.8, `lettuce_is_disconnected_after_a_redirect_and_other_cluster_clients_are_not`
    ("Lettuce", Quirk::KeepsStaleTopology),
    // 6.8, `cluster_slots_lists_primaries_first_and_only_usable_members`
    ("Lettuce", Quirk::NeedsMyselfLine),
    // 7, `moving_precedes_one_reply_at_the_proxy_port`
    ("Lettuce", Quirk::MovesWithoutEndpoint),
    // 6.3.1, `moving_precedes_one_reply_at_the_proxy_port`
    ("node-redis", Quirk::BreaksAtMoving),
    // 8.1, `a_busy_redis_py_client_gets_the_close_together_with_a_reply`
    ("redis-py", Quirk::ChecksSocket),
    // 8.1, `a_subscriber_of_redis_py_notices_the_close_at_its_next_write`
    ("redis-py", Quirk::SubscribesWithoutWaiting),
    // 8.1, `a_retired_member_redirects_its_subscribers_before_it_exits`, with a client that sends no name
    ("redis-py", Quirk::LearnsOnlyFromRedirects),
    // No pinned version, `e2e/frameworks/test_subscribers.py`
    ("redis-rb", Quirk::LearnsOnlyFromRedirects),
    // 1.8, `an_idle_cluster_connection_of_redis_rs_keeps_a_retired_member_for_the_full_time`
    // Only the blocking client gives up, but the asynchronous one reports the same name.
    ("redis-rs", Quirk::GivesUpAtRedirect),
    // A fork of redis-py, not tested separately.
    ("valkey-py", Quirk::ChecksSocket),
    ("valkey-py", Quirk::SubscribesWithoutWaiting),
    ("valkey-py", Quirk::LearnsOnlyFromRedirects),
];

impl Quirk {
    /// Whether the library that reports this name has the quirk.
    fn affects(self, library: impl AsRef<[u8]>) -> bool {
        QUIRKS.iter().any(|(name, quirk)| *quirk == self && library.as_ref().starts_with(name.as_bytes()))
    }
}

impl Client {
    /// Whether the client's library has `quirk`, and no sidecar hides replacements from it. Locks the client's names.
    pub(crate) fn has_quirk(&self, quirk: Quirk) -> bool {
        if self.can_move() {
            return false;
        }
        let names = self.names.lock();
        quirk.affects(&names.lib_name)
            || match quirk {
                // Older versions of these libraries do not send their name.
                Quirk::LearnsOnlyFromRedirects => {
                    names.lib_name.is_empty() && self.info.resp.load(Ordering::Relaxed) == 2
                }
                // Lettuce versions that send no library name still name the connection that requests the topology.
                Quirk::NeedsMyselfLine => names.name.starts_with("lettuce#"),
                _ => false,
            }
    }
}
