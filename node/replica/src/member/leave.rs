//! A process that was asked to end: it asks for its replacement, and serves until another member has taken its place.
//!
//! An operator makes the replacement, and has the shard handed over once that is in sync. The process cannot see when it will be killed: mostly
//! after ten minutes, on some machines after fifteen seconds. So a primary that nobody hands over in time does it by itself, to a replica that
//! is there. It goes on as a replica of the new primary, and so the shard keeps its copies for as long as the process lives.

use std::time::Duration;

use ringmaster_ring::{Command, Holder, MemberId, Ring, Shard, ShardChange, TlsUse};

use super::MemberCore;
use crate::Mono;
use crate::time::millis;

/// How long a primary that was asked to end leaves the handover to an operator. The shortest periods of grace are 10 s, at a node's shutdown, and
/// 15 s, on some spot instances: the ring may need a new leader within them first.
const OPERATOR_FIRST: Duration = Duration::from_secs(3);
/// How long ago a new member must have joined the in-sync set before it takes over in this way. Clients need a while to learn of a new member. An
/// operator waits for that and then hands over: it comes first here as well, unless it is gone.
const KNOWN_AFTER: Duration = Duration::from_secs(20);
/// The same with TLS, where an operator also waits until DNS knows the new member's name.
const KNOWN_OVER_TLS_AFTER: Duration = Duration::from_secs(45);
/// A replica that was in sync when the primary was asked to end takes over within this time, however new it is. Most pods that are in a hurry
/// have 30 s.
const ANY_REPLICA_AFTER: Duration = Duration::from_secs(25);

/// What the process was told about its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It was asked to end, at this time.
    Asked(Mono),
    /// That was withdrawn.
    Withdrawn,
}

impl MemberCore {
    /// Tells the ring whether this process is to end, until it knows.
    pub(super) fn tell_end(&self, ring: &Ring) -> Option<Command> {
        let leaving = matches!(self.end?, End::Asked(_));
        let member = ring.members.get(&self.me.member).filter(|member| member.boot() == Some(self.me.boot))?;
        let command = if leaving { Command::Leave } else { Command::Stay };
        (member.leaving != leaving).then(|| command(self.me))
    }

    /// The handover that a primary asks for by itself, once it has waited for an operator.
    pub(super) fn hand_over(&self, ring: &Ring, shard: &Shard, now: Mono) -> Option<ShardChange> {
        let Some(End::Asked(at)) = self.end else { return None };
        let is_due = now.since(at) >= OPERATOR_FIRST && shard.pending_from.is_none();
        if !is_due || !self.is_primary(shard) || ring.is_superseded(self.me) {
            return None;
        }
        let in_sync = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
        let able =
            in_sync.filter(|replica| !ring.differs(replica.member) && self.may_take_over(*replica, ring, at, now));
        // As an operator chooses: rather one that stays, and of those the one whose node serves the fewest shards.
        let to = able.min_by_key(|replica| {
            (ring.spare_of(replica.member).is_some(), primaries_beside(ring, replica.member), replica.member)
        })?;
        Some(ShardChange::Handover { to })
    }

    /// A replica that leaves, too, is no help: nobody knows which of the two is killed first.
    fn may_take_over(&self, replica: Holder, ring: &Ring, asked_at: Mono, now: Mono) -> bool {
        let (Some(books), Some(member)) = (&self.books, ring.members.get(&replica.member)) else { return false };
        let joined_at = self.joined_at.get(&replica.member).copied().flatten();
        let known_after = if ring.settings.tls == TlsUse::Off { KNOWN_AFTER } else { KNOWN_OVER_TLS_AFTER };
        let is_late = now.since(asked_at) >= ANY_REPLICA_AFTER;
        let is_known = joined_at.is_none_or(|at| now.since(at) >= known_after || (is_late && at <= asked_at));
        let lag_max = millis(ring.settings.copy_lag_ms_max);
        replica.member != self.me.member && !member.leaving && is_known && books.keeps_up(replica, ring, now, lag_max)
    }
}

/// How many shards are served on the node of `member`, as far as the ring knows where its members are.
fn primaries_beside(ring: &Ring, member: MemberId) -> usize {
    let node_of = |id: MemberId| ring.members.get(&id).map(|member| &member.placement.node);
    ring.shards.values().filter(|shard| node_of(shard.primary.member) == node_of(member)).count()
}
