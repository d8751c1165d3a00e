//! Tests how rings reach members that do not vote and that contact only a sample of their seeds.

use super::*;

#[tokio::test]
async fn a_member_finds_the_ring_and_its_leader_behind_one_of_many_seeds() {
    let leader = start("sampled", MemberId(1), ShardId(0), Vec::new(), "secret").await;
    leader.control.form(formation(std::slice::from_ref(&leader))).await.unwrap();
    let ports = (0..11).map(|_| free_port()).chain([leader.control.config().address.peer_port]);
    let seeds = ports.map(|port| ("127.0.0.1".to_owned(), port)).collect();
    let other = start("sampled", MemberId(8), ShardId(0), seeds, "secret").await;
    until("it has the ring", || other.control.view().ring().is_some()).await;
    // Forget the leader, as after a request that timed out. No later ring update will name the leader again.
    other.control.view().set_leader(None);
    until("it knows the leader again", || other.control.ring_leader() == Some(MemberId(1))).await;
    remove_directories("sampled");
}

#[tokio::test]
async fn after_a_burst_of_commits_every_member_has_the_same_ring() {
    let mut members = Vec::new();
    for serial in 1..=4 {
        members.push(start("burst", MemberId(serial), ShardId(0), Vec::new(), "secret").await);
    }
    members[0].control.form(formation(&members)).await.unwrap();
    for round in 0..20 {
        set_zone(&members[0], &format!("zone-{round}")).await;
    }
    let agrees = |member: &TestMember| member.control.view().ring() == members[0].control.view().ring();
    until("all agree", || zone_known_to(&members[0]) == "zone-19" && members.iter().all(agrees)).await;
    remove_directories("burst");
}
