//! Starts an early election when the leader's Raft connection closes.
//!
//! When a process dies, the kernel closes its connections and refuses new ones. A voter that sees both starts an
//! election without waiting for the timeout. This is no proof of death: a proxy, a firewall or another pod with the
//! same address looks the same. But an election is harmless if the leader is alive. Ending a lease early would need
//! proof: see docs/internals/adr/0008-a-lease-ends-by-time-alone.md.

use std::cmp::Reverse;
use std::time::Duration;

use ringmaster_ring::{MemberId, Ring, VoterId};
use ringmaster_runtime::env::Env;

use super::Control;
use crate::peer::{Peer, ProbeReport};

/// How many times to probe the process. The first probe may still use a connection that is about to break.
const TRIES: usize = 4;
const PAUSE: Duration = Duration::from_millis(4);

impl<E: Env> Control<E> {
    /// Handles a closed Raft connection from `peer`. If `peer` was the leader and its process is gone, triggers an
    /// early election.
    pub(super) async fn on_raft_disconnect(&self, peer: Peer) {
        for _ in 0..TRIES {
            if self.is_leader() || self.ring_leader() != Some(peer.member) {
                return;
            }
            match self.probe(peer.member).await {
                ProbeReport::Alive { boot, .. } if boot == peer.boot => return,
                ProbeReport::Alive { .. } | ProbeReport::Refused => {
                    let ring = self.view.ring();
                    let turn = ring.map_or(0, |ring| election_rank(&ring, self.consensus.voter(), peer.member));
                    tracing::info!(member = %peer.member, "the process that led the ring is gone");
                    self.consensus.record_leader_gone(turn);
                    return self.driver.resume_ticks();
                }
                ProbeReport::Silent => self.env.sleep(PAUSE).await,
            }
        }
    }
}

/// How many voters may start an election before `me`, now that the leader `gone` is dead. Members that are not
/// primaries go first, so that the next crash does not hit the leader and a primary at once. Ties go to the highest
/// voter ID, which Raft prefers too.
fn election_rank(ring: &Ring, me: VoterId, gone: MemberId) -> u32 {
    let rank = |voter: VoterId| {
        let member = ring.member_of_voter(voter).map(|(id, _)| id);
        (member.is_some_and(|id| ring.is_primary(id)), Reverse(voter), member)
    };
    let mine = rank(me);
    let others = ring.voters.iter().map(|voter| rank(*voter)).filter(|(.., member)| *member != Some(gone));
    u32::try_from(others.filter(|other| *other < mine).count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use ringmaster_runtime::fixture::{ME, MY_VOTER, ring_of_one};

    use super::*;

    #[test]
    fn voters_that_are_not_primaries_start_elections_first() {
        let mut ring = ring_of_one();
        for (serial, voter) in [(11, 1_001), (12, 1_002), (13, 1_003)] {
            let mut member = ring.members.get(&ME.member).unwrap().clone();
            member.present.as_mut().unwrap().voter = VoterId(voter);
            ring.members.insert(MemberId(serial), member);
            ring.voters.insert(VoterId(voter));
        }
        let turns =
            |gone| [1_001, 1_002, 1_003, MY_VOTER.0].map(|voter| election_rank(&ring, VoterId(voter), MemberId(gone)));
        assert_eq!(turns(13), [1, 0, 0, 2]);
        assert_eq!(turns(11), [2, 1, 0, 2]);
    }
}
