//! A *ticket*: a session's state, signed by one member so that another one can continue the session (ADR 0050).
//!
//! The sidecar keeps it, unread. It is a credential, and may hold the client's password, so it is never logged.

use std::time::Duration;

use ringmaster_ring::{ClusterUuid, Slot};
use ringmaster_runtime::peer::Secrets;
use ringmaster_runtime::wire;
use ringmaster_sidecar::frames::TICKET_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::connection_state::{ConnectionState, ReplyMode};
use crate::state::refusals::Refusal;
use crate::state::thread::Thread;

const ROLE: &[u8] = b"sidecar ticket";
const PROOF_BYTES: usize = 32;
pub(crate) const LIFETIME: Duration = Duration::from_secs(3_600);
/// For this long, the ticket of a move logs its client in even if the password has changed.
pub(super) const MOVE_LIFETIME: Duration = Duration::from_secs(60);
/// A subscriber of this channel gets another connection's invalidations, and would miss some in a move.
const INVALIDATIONS: &[u8] = b"__redis__:invalidate";

/// What a session needs in order to continue at another member.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Snapshot {
    pub(crate) state: ConnectionState,
    pub(crate) mode: ReplyMode,
    /// MULTI and the requests after it, as sent. Empty outside a transaction.
    pub(crate) transaction: Vec<u8>,
    /// One of those requests was refused.
    pub(crate) is_aborted: bool,
    /// It is current only in the ticket of a move.
    pub(crate) written: Written,
    /// The client sees one server, also if it has followed a suggestion to a member's client port.
    pub(crate) is_from_proxy_port: bool,
    /// A memcached client's refill tokens, with their keys.
    pub(crate) refills: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Where a proxied client has written, which decides where its WAIT goes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Written {
    pub(crate) last_slot: Option<Slot>,
    /// The writes since the last WAIT went to several shards.
    pub(crate) is_spread: bool,
    /// A WAIT has followed the last write.
    pub(crate) has_waited: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub(crate) issued_ms: u64,
    /// A member has moved the session. Otherwise the ticket is kept in case the member is lost.
    pub(crate) is_move: bool,
    pub(crate) client_id: u64,
    pub(crate) snapshot: Snapshot,
    /// The hashes of the last messages that the client has received.
    pub(crate) delivered: Vec<u64>,
}

/// Signs and verifies the tickets of one cluster and one kind of port.
pub(crate) struct Signer<'a> {
    secrets: &'a Secrets,
    cluster: ClusterUuid,
    port: &'a str,
}

impl Snapshot {
    /// Whether the state holds only for the next request, or grows with it.
    pub(crate) fn is_transient(&self) -> bool {
        !self.transaction.is_empty() || self.mode != ReplyMode::On || self.state.caching.is_some()
    }
}

impl<'a> Signer<'a> {
    /// `None` if this member has no ring, or no secret to sign with.
    pub(crate) fn of(thread: &'a Thread, port: &'a str) -> Option<Self> {
        Some(Self { secrets: thread.shared.secrets.as_ref()?, cluster: thread.rings.newest()?.ring.cluster, port })
    }

    /// `None` if the session cannot continue at another member.
    pub(crate) fn sign(&self, ticket: &Ticket) -> Option<Vec<u8>> {
        let state = &ticket.snapshot.state;
        if state.is_bound() || state.subscriptions().iter().any(|(_, name)| **name == *INVALIDATIONS) {
            return None;
        }
        let mut signed = wire::encode(ticket).ok().filter(|body| body.len() + PROOF_BYTES <= TICKET_BYTES_MAX)?;
        signed.extend(self.secrets.prove(&self.role(), &signed));
        Some(signed)
    }

    pub(crate) fn verify(&self, signed: &[u8], now_ms: u64) -> Result<Ticket, Refusal> {
        let (body, proof) = signed.split_last_chunk::<PROOF_BYTES>().ok_or(Refusal::Ticket)?;
        let body = Some(body).filter(|body| self.secrets.verify(&self.role(), body, proof));
        let mut ticket: Ticket = body.and_then(|body| wire::decode(body).ok()).ok_or(Refusal::Ticket)?;
        let age = Duration::from_millis(now_ms.abs_diff(ticket.issued_ms));
        ticket.is_move &= age <= MOVE_LIFETIME;
        if age <= LIFETIME { Ok(ticket) } else { Err(Refusal::Ticket) }
    }

    fn role(&self) -> Vec<u8> {
        [ROLE, format!(" {} {} {}", self.cluster, self.port.len(), self.port).as_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn ticket() -> Ticket {
        let mut snapshot = Snapshot::default();
        snapshot.state.record(&[b"AUTH", b"ann", b"pw"]);
        Ticket { issued_ms: HOUR_MS, is_move: true, client_id: 7, snapshot, delivered: vec![1] }
    }

    #[test]
    fn a_ticket_is_valid_only_unaltered_and_at_its_own_cluster_and_port() {
        let [secrets, others] = ["secret", "other"].map(|text| Secrets::parse(text).unwrap());
        let signer = Signer { secrets: &secrets, cluster: ClusterUuid(1), port: "resp" };
        let signed = signer.sign(&ticket()).unwrap();
        assert_eq!(signer.verify(&signed, HOUR_MS).unwrap().snapshot.state, ticket().snapshot.state);
        for other in [
            Signer { secrets: &others, ..signer },
            Signer { cluster: ClusterUuid(2), ..signer },
            Signer { port: "memcached", ..signer },
        ] {
            assert_eq!(other.verify(&signed, HOUR_MS).err(), Some(Refusal::Ticket));
        }
        for at in 0..signed.len() {
            let mut altered = signed.clone();
            altered[at] ^= 1;
            assert_eq!(signer.verify(&altered, HOUR_MS).err(), Some(Refusal::Ticket), "byte {at}");
            assert_eq!(signer.verify(&signed[..at], HOUR_MS).err(), Some(Refusal::Ticket), "{at} bytes");
        }
    }

    #[test]
    fn a_ticket_stands_in_for_a_password_for_a_minute_and_expires_after_an_hour() {
        let secrets = Secrets::parse("secret").unwrap();
        let signer = Signer { secrets: &secrets, cluster: ClusterUuid(1), port: "resp" };
        let signed = signer.sign(&ticket()).unwrap();
        let after = |ms| signer.verify(&signed, HOUR_MS + ms).map(|ticket| ticket.is_move);
        assert_eq!([60_000, 60_001, HOUR_MS + 1].map(after), [Ok(true), Ok(false), Err(Refusal::Ticket)]);
    }
}
