//! The results of comparing replicas with their primary, as stored in the ring (ADR 0035).

use serde::{Deserialize, Serialize};

use crate::apply::check_announced;
use crate::{Holder, MemberId, Rejection, Ring, ShardEpoch, ShardId};

/// If the data still differs after this many replacements of a replica in a row, the cause is a bug that another
/// replacement would not fix.
pub const REPAIRS_MAX: u8 = 3;

/// The outcome of comparing a member's data with its primary's. It belongs to the member rather than its process,
/// because a restarted process may load the differing data from its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyCheck {
    /// The member's data differed from its primary's, and has not been found equal since.
    pub differs: bool,
    /// How many of this member's predecessors and spares have differed since a comparison last found this copy equal.
    pub repairs: u8,
}

impl CopyCheck {
    #[must_use]
    pub fn is_clean(&self) -> bool {
        *self == Self::default()
    }

    #[must_use]
    pub fn may_repair(self) -> bool {
        self.repairs < REPAIRS_MAX
    }

    /// The state with which a spare of this member starts.
    pub(crate) fn for_spare(self) -> Self {
        Self { differs: false, repairs: self.repairs.saturating_add(self.differs.into()) }
    }
}

/// The result of comparing a replica with the primary of one shard epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckResult {
    pub shard: ShardId,
    pub epoch: ShardEpoch,
    pub replica: Holder,
    pub differs: bool,
}

impl Ring {
    /// Whether this is an active member whose data was found to differ from its primary's.
    #[must_use]
    pub fn differs(&self, member: MemberId) -> bool {
        self.members.get(&member).is_some_and(|member| member.is_active() && member.check.differs)
    }

    /// Whether the ring would accept `result`, and has not recorded it yet.
    #[must_use]
    pub fn lacks_result(&self, result: CheckResult) -> bool {
        let Ok(primary) = self.compared_primary(result) else { return false };
        let Some(replica) = self.members.get(&result.replica.member) else { return false };
        if result.differs { !replica.check.differs } else { !replica.check.is_clean() || self.differs(primary) }
    }

    pub(crate) fn record_check(&mut self, result: CheckResult) -> Result<(), Rejection> {
        let primary = self.compared_primary(result)?;
        let replica = self.active_mut(result.replica.member)?;
        if !result.differs {
            replica.check = CopyCheck::default();
            // A primary has `differs` set only if it was promoted in a failover. Its data is now the shard's reference.
            self.active_mut(primary)?.check.differs = false;
        } else if !std::mem::replace(&mut replica.check.differs, true)
            && let Some(replaced) = replica.replaces.as_ref().map(|replaces| replaces.member)
            && let Ok(replaced) = self.active_mut(replaced)
        {
            replaced.check.repairs = replaced.check.repairs.saturating_add(1);
        }
        Ok(())
    }

    /// The primary with which the replica was compared. Fails if either has lost its role since.
    fn compared_primary(&self, result: CheckResult) -> Result<MemberId, Rejection> {
        let shard = self.shards.get(&result.shard).ok_or(Rejection::UnknownShard { shard: result.shard })?;
        shard.check_condition(result.epoch, shard.version)?;
        check_announced(&self.members, result.replica, result.shard)?;
        let member = shard.primary.member;
        if member == result.replica.member { Err(Rejection::IsPrimary { member }) } else { Ok(member) }
    }
}
