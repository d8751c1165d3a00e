//! Recovery from permanent quorum loss, on the surviving members: each restarts with the next generation number, and
//! one of them forms a new ring.

use std::sync::Arc;

use ringmaster_ring::{Command, Generation, Member, Ring, Succession};
use ringmaster_runtime::env::Env;

use super::Control;
use crate::consensus::ConsensusError;
use crate::peer::ProposalOutcome;

/// Why a process refuses to leave its ring for a newly formed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaveRingError {
    #[error("it belongs to generation {0} already, which is later")]
    Later(Generation),
    #[error("its ring has a leader, and so can be changed: nothing has to be recovered")]
    HasLeader,
    #[error("it executes a script: end that first, with SCRIPT KILL")]
    Busy,
}

impl<E: Env> Control<E> {
    /// Forms a new ring (the next generation) from the survivors of the old one, with this process as the first voter.
    /// Repeating the call with the same `succession` is harmless.
    ///
    /// # Errors
    /// The ring rejected the succession, or Raft did not answer.
    pub async fn succeed(self: &Arc<Self>, succession: Succession) -> Result<ProposalOutcome, ConsensusError> {
        let me = succession.survivors.get(&self.identity.member).map(|survivor| &survivor.presence);
        let is_founder = me.is_some_and(|me| (me.voter, me.boot) == (self.consensus.voter(), self.identity.boot));
        let named = (succession.former.cluster, succession.generation);
        if !is_founder || named != (self.identity.cluster, self.identity.generation) {
            return Err(ConsensusError::NotFounder);
        }
        self.bootstrap(Command::Succeed(Box::new(succession))).await
    }

    /// The last ring in this voter's log, if members have disks and this process started after the quorum was lost.
    /// Without a leader, it cannot learn how much of its log is committed, so it knows no ring or an old one. Recovery
    /// uses this ring to judge the remaining disks.
    pub fn logged_ring(&self) -> Option<Arc<Ring>> {
        if self.announced_in.get().is_some() {
            return None;
        }
        self.consensus.logged_ring(self.config.feature_level).filter(|ring| ring.members.values().any(Member::has_disk))
    }

    /// Checks whether this process may move, with its data, to a newly formed ring. The caller has already proven that
    /// the majority is gone, so this only guards against ending a working ring by mistake.
    ///
    /// # Errors
    /// The reason why the process must stay in its ring.
    pub fn may_leave_ring(&self, generation: Generation) -> Result<(), LeaveRingError> {
        let votes = self.view.ring().is_some_and(|ring| ring.voters.contains(&self.consensus.voter()));
        if generation < self.identity.generation {
            Err(LeaveRingError::Later(self.identity.generation))
        } else if votes && self.is_leader_known() {
            Err(LeaveRingError::HasLeader)
        } else if self.driver.engine().barrier().is_err() {
            // The data cannot be carried over while a script runs.
            Err(LeaveRingError::Busy)
        } else {
            Ok(())
        }
    }
}
