//! Tests changes of the set of voters that are interrupted by a fault.

use std::collections::BTreeSet;

use ringmaster_node::consensus::{ConsensusError, Leadership};
use ringmaster_ring::{Address, MemberId, RingEpoch, ShardId, VoteMove, VoterId};

use super::{TIMEOUT, TestMember, form_ring, free_port, remove_directories, set_zone, start, until};

fn is_leader(member: &&TestMember) -> bool {
    matches!(member.control.consensus().leadership(), Leadership::Leading { .. })
}

/// Waits for three voters, and returns the leader and the other two.
async fn three_voters(members: &[TestMember]) -> (&TestMember, [VoterId; 2]) {
    let has_three = |member: &TestMember| member.control.consensus().electorates().iter().map(BTreeSet::len).eq([3]);
    until("three vote", || members.iter().all(has_three) && members.iter().any(|member| is_leader(&member))).await;
    let (leader, others): (Vec<_>, Vec<_>) = members.iter().partition(is_leader);
    (leader[0], [0, 1].map(|other| others[other].control.consensus().voter()))
}

fn cut_off(leader: &TestMember, voter: VoterId) {
    let nowhere = Address { peer_port: free_port(), ..leader.control.config().address.clone() };
    leader.control.consensus().override_address(voter, nowhere);
}

#[tokio::test]
async fn a_voter_change_interrupted_in_joint_consensus_is_completed() {
    let members = form_ring("halves").await;
    until("somebody leads", || members.iter().any(|member| is_leader(&member))).await;
    let leader = members.iter().find(is_leader).unwrap().control.consensus();
    // Wait for the second ring with three voters. The first one is from the joint consensus step that adds the last
    // voter.
    let of_three = || leader.rings_after(RingEpoch(0)).iter().filter(|ring| ring.voters.len() == 3).count();
    until("there are three voters", || of_three() >= 2).await;
    let from = members.iter().map(|member| member.control.consensus().voter()).find(|voter| *voter != leader.voter());
    let step = VoteMove::Take { from: from.unwrap() };
    let mut rings = leader.ring();
    let before = rings.borrow_and_update().clone().unwrap();
    tokio::select! {
        biased;
        // The joint consensus step is applied. Dropping `move_vote` here leaves no caller to request the final step.
        changed = rings.changed() => changed.unwrap(),
        moved = leader.move_vote(step, &members[0].control.config().address) => panic!("not cut in half: {moved:?}"),
    }
    let half = rings.borrow().clone().unwrap();
    assert_eq!((half.voters.len(), half.epoch), (3, before.epoch.next()), "both the former voters and the new ones");
    until("the vote was taken", || leader.rings_after(half.epoch).iter().any(|ring| ring.voters.len() == 2)).await;
    remove_directories("halves");
}

#[tokio::test]
async fn a_voter_is_not_removed_if_the_quorum_would_depend_on_one_that_has_just_failed() {
    let members = form_ring("just-gone").await;
    let (leader, [gone, from]) = three_voters(&members).await;
    cut_off(leader, gone);
    let moving = leader.control.consensus().move_vote(VoteMove::Take { from }, &leader.control.config().address);
    let moved = tokio::time::timeout(TIMEOUT, moving).await;
    assert!(matches!(moved, Ok(Err(ConsensusError::TooFewLeft))), "{moved:?}");
    set_zone(leader, "goes on").await;
    remove_directories("just-gone");
}

#[tokio::test]
async fn a_voter_is_not_added_if_the_quorum_would_depend_on_voters_that_failed_during_catch_up() {
    let members = form_ring("went").await;
    let newcomer = start("went", MemberId(4), ShardId(0), Vec::new(), "secret").await;
    let to = newcomer.control.consensus().voter();
    let address = &newcomer.control.config().address;
    let (leader, [gone, from]) = three_voters(&members).await;
    set_zone(leader, "behind the third vote").await;
    let mut moving = Box::pin(leader.control.consensus().move_vote(VoteMove::Give { to, from: Some(from) }, address));
    // Start the change, and leave it suspended while the newcomer receives the log.
    assert!(futures::poll!(&mut moving).is_pending());
    set_zone(leader, "behind the newcomer").await;
    let epoch = |member: &TestMember| member.control.consensus().ring().borrow().as_ref().map(|ring| ring.epoch);
    until("the newcomer has the log", || epoch(&newcomer) == epoch(leader)).await;
    cut_off(leader, gone);
    cut_off(leader, to);
    let moved = tokio::time::timeout(TIMEOUT, moving).await;
    assert!(matches!(moved, Ok(Err(ConsensusError::TooFewLeft))), "{moved:?}");
    set_zone(leader, "goes on").await;
    remove_directories("went");
}
