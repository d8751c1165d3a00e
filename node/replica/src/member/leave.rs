//! Graceful termination: the process requests a replacement, and serves until another member has taken over.
//!
//! Normally the operator creates the replacement and starts a handover once it is in sync. But the process cannot know
//! when it will be killed: usually after ten minutes, on some machines after fifteen seconds. So if the operator does
//! not act in time, the primary hands over to an existing replica by itself. It continues as a replica of the new
//! primary, so the shard keeps its copies for as long as the process lives.

use std::time::Duration;

use ringmaster_ring::{Command, Holder, MemberId, Ring, Shard, ShardChange, TlsUse};

use super::MemberCore;
use crate::Mono;
use crate::time::millis;

/// How long a terminating primary waits for the operator to start the handover. The shortest grace periods are 10 s at
/// a node shutdown and 15 s on some spot instances, and the ring may first need to elect a new leader in that time.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new member must have been in the in-sync set before a terminating primary hands over to it. Clients need
/// time to discover a new member. The operator waits for that and then hands over, so it still acts first unless it is
/// down.
const DISCOVERY_DELAY: Duration = Duration::from_secs(20);
/// The discovery delay with TLS, where the operator also waits until the new member's name resolves in DNS.
const DISCOVERY_DELAY_TLS: Duration = Duration::from_secs(45);
/// A replica that was in sync when the primary began to terminate takes over within this time, however new it is. Most
/// short grace periods are 30 s.
const ANY_REPLICA_AFTER: Duration = Duration::from_secs(25);

/// The state of a request to terminate this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Termination {
    /// Termination was requested at this time.
    Requested(Mono),
    /// The request was withdrawn.
    Withdrawn,
}

impl MemberCore {
    /// The command that reports whether this process is terminating. `None` once the ring is up to date.
    pub(super) fn termination_command(&self, ring: &Ring) -> Option<Command> {
        let leaving = matches!(self.termination?, Termination::Requested(_));
        let member = ring.members.get(&self.me.member).filter(|member| member.boot() == Some(self.me.boot))?;
        let command = if leaving { Command::Leave } else { Command::Stay };
        (member.leaving != leaving).then(|| command(self.me))
    }

    /// The handover that a terminating primary proposes itself, once it has waited long enough for the operator.
    pub(super) fn hand_over(&self, ring: &Ring, shard: &Shard, now: Mono) -> Option<ShardChange> {
        let Some(Termination::Requested(at)) = self.termination else { return None };
        let is_due = now.since(at) >= OPERATOR_TIMEOUT && shard.pending_from.is_none();
        if !is_due || !self.is_primary(shard) || ring.is_superseded(self.me) {
            return None;
        }
        let in_sync = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
        let candidates =
            in_sync.filter(|replica| !ring.differs(replica.member) && self.can_take_over(*replica, ring, at, now));
        // Choose as the operator does: prefer a replica that is not being replaced, then the one whose node serves the
        // fewest shards.
        let to = candidates.min_by_key(|replica| {
            (ring.spare_of(replica.member).is_some(), primaries_on_node(ring, replica.member), replica.member)
        })?;
        Some(ShardChange::Handover { to })
    }

    /// A replica that is also leaving does not qualify, because either of the two could be killed first.
    fn can_take_over(&self, replica: Holder, ring: &Ring, asked_at: Mono, now: Mono) -> bool {
        let (Some(progress), Some(member)) = (&self.progress, ring.members.get(&replica.member)) else { return false };
        let joined_at = self.joined_at.get(&replica.member).copied().flatten();
        let discovery_delay = if ring.settings.tls == TlsUse::Off { DISCOVERY_DELAY } else { DISCOVERY_DELAY_TLS };
        let is_late = now.since(asked_at) >= ANY_REPLICA_AFTER;
        let is_known = joined_at.is_none_or(|at| now.since(at) >= discovery_delay || (is_late && at <= asked_at));
        let lag_max = millis(ring.settings.copy_lag_ms_max);
        replica.member != self.me.member
            && !member.leaving
            && is_known
            && progress.keeps_up(replica, ring, now, lag_max)
    }
}

/// How many primaries run on the same Kubernetes node as `member`, according to the ring's placement data.
fn primaries_on_node(ring: &Ring, member: MemberId) -> usize {
    let node_of = |id: MemberId| ring.members.get(&id).map(|member| &member.placement.node);
    ring.shards.values().filter(|shard| node_of(shard.primary.member) == node_of(member)).count()
}
