//! The end of a ring that lost its majority for good, as its survivors see it: each begins anew in the next generation, and one forms that.

use std::sync::Arc;

use ringmaster_ring::{Command, Generation, Member, Ring, Succession};
use ringmaster_runtime::env::Env;

use super::Control;
use crate::consensus::ConsensusError;
use crate::peer::Proposed;

/// Why a process does not begin anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StaysError {
    #[error("it belongs to generation {0} already, which is later")]
    Later(Generation),
    #[error("its ring has a leader, and so can be changed: nothing has to be recovered")]
    Led,
    #[error("it executes a script: end that first, with SCRIPT KILL")]
    Busy,
}

impl<E: Env> Control<E> {
    /// Forms the next generation from what survived the last one, as its founder. Repeating it with the same succession is harmless.
    ///
    /// # Errors
    /// The ring refused it, or the consensus did not answer.
    pub async fn succeed(self: &Arc<Self>, succession: Succession) -> Result<Proposed, ConsensusError> {
        let me = succession.survivors.get(&self.identity.member).map(|survivor| &survivor.presence);
        let is_founder = me.is_some_and(|me| (me.voter, me.boot) == (self.consensus.voter(), self.identity.boot));
        let named = (succession.former.cluster, succession.generation);
        if !is_founder || named != (self.identity.cluster, self.identity.generation) {
            return Err(ConsensusError::NotFounder);
        }
        self.found(Command::Succeed(Box::new(succession))).await
    }

    /// The last ring in this voter's log, where members have disks and this process began after the ring had lost its majority. Only a leader could
    /// tell it how much of its log is committed, so it knows no ring, or an old one. The disks that are left are judged by this one.
    pub fn logged_ring(&self) -> Option<Arc<Ring>> {
        if self.announced_in.get().is_some() {
            return None;
        }
        self.consensus.logged_ring(self.config.feature_level).filter(|ring| ring.members.values().any(Member::has_disk))
    }

    /// Whether this process may leave its ring, with its data, for a later generation. Others have proven that the majority is gone: this only keeps a
    /// mistake from ending a ring that lives.
    ///
    /// # Errors
    /// Why it stays.
    pub fn may_leave_ring(&self, generation: Generation) -> Result<(), StaysError> {
        let votes = self.view.ring().is_some_and(|ring| ring.voters.contains(&self.consensus.voter()));
        if generation < self.identity.generation {
            Err(StaysError::Later(self.identity.generation))
        } else if votes && self.ring_leader_is_known() {
            Err(StaysError::Led)
        } else if self.driver.engine().barrier().is_err() {
            // Its data could not be taken over for as long as that lasts.
            Err(StaysError::Busy)
        } else {
            Ok(())
        }
    }
}
