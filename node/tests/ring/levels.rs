//! Tests rings whose members support different feature levels.

use std::time::Duration;

use ringmaster_node::peer::ProposalOutcome;
use ringmaster_ring::{
    Command, Feature, FeatureLevel, MemberId, Rejection, ReserveMember, Ring, ShardId, UPGRADE_STEP, Version,
};

use super::{TestMember, directory, formation, remove_directories, start, start_at_level, until};

const OLDER: FeatureLevel = FeatureLevel::PREVIOUS_RELEASE;
const TOO_OLD: FeatureLevel = FeatureLevel(OLDER.0 - 1);

async fn start_older(test: &str, member: u32, seeds: Vec<(String, u16)>) -> TestMember {
    start_at_level(OLDER, "127.0.0.1", test, MemberId(member), ShardId(0), seeds, "secret").await
}

fn versions(ring: &Ring) -> Vec<Version> {
    ring.members.values().map(|member| member.version).collect()
}

/// The first release's ring cannot store every field of the member's announcement. If the member waited to see them
/// all, it would announce itself forever.
#[tokio::test]
async fn a_newer_member_announces_itself_only_once_in_a_ring_of_an_older_level() {
    let newer = start("two-versions", MemberId(1), ShardId(0), Vec::new(), "secret").await;
    let old =
        start_at_level(FeatureLevel::FIRST, "127.0.0.1", "two-versions", MemberId(2), ShardId(0), Vec::new(), "secret");
    let members = [newer, old.await];
    members[1].control.stop().await;
    members[0].control.form(formation(&members)).await.unwrap();
    let ring = || members[0].control.view().ring();
    until("the ring is formed", || ring().is_some()).await;
    assert!(!ring().unwrap().has(Feature::PodOfProcess));
    let before = versions(&ring().unwrap());
    // A member that considered its entry outdated would announce itself several times during this wait.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(versions(&ring().unwrap()), before);
    remove_directories("two-versions");
}

/// Waits for a member's fatal error, and checks that it names the two incompatible feature levels.
async fn expect_level_error(member: &TestMember) {
    until("it ends", || member.failure.lock().unwrap().is_some()).await;
    let why = member.failure.lock().unwrap().clone().unwrap();
    let levels = [format!("level {}", FeatureLevel::SUPPORTED), format!("supports {OLDER}")];
    assert!(levels.iter().all(|level| why.contains(level)), "{why}");
}

/// Forms a ring and reserves member 10. Returns that member's seeds.
async fn form_with_spare(members: &[TestMember]) -> Vec<(String, u16)> {
    let control = &members[0].control;
    control.form(formation(members)).await.unwrap();
    let spare = ReserveMember {
        if_next_serial: MemberId(10),
        shard: Some(ShardId(0)),
        template: String::new(),
        replaces: None,
        reason: None,
    };
    control.propose(Command::ReserveMember(spare)).await;
    vec![("127.0.0.1".to_owned(), control.config().address.peer_port)]
}

#[tokio::test]
async fn an_older_spare_exits_if_the_ring_is_above_its_level() {
    let members = [start("older-spare", MemberId(1), ShardId(0), Vec::new(), "secret").await];
    let seeds = form_with_spare(&members).await;
    expect_level_error(&start_older("older-spare", 10, seeds).await).await;
    remove_directories("older-spare");
}

#[tokio::test]
async fn an_older_voter_exits_if_its_log_has_a_ring_above_its_level() {
    let members = [start("older-voter", MemberId(1), ShardId(0), Vec::new(), "secret").await];
    members[0].control.form(formation(&members)).await.unwrap();
    members[0].control.stop().await;
    let older = start_older("older-voter", 1, Vec::new()).await;
    expect_level_error(&older).await;
    assert!(older.control.view().ring().is_none(), "it acted on a ring that it does not understand");
    remove_directories("older-voter");
}

/// A process that is too old for the ring may announce itself ten times a second for as long as it runs.
#[tokio::test]
async fn an_announcement_below_the_rings_level_is_not_written_to_the_log() {
    let members = [start("too-old", MemberId(1), ShardId(0), Vec::new(), "secret").await];
    let control = &members[0].control;
    control.form(formation(&members)).await.unwrap();
    until("the ring is formed", || control.view().ring().is_some()).await;
    let if_version = control.view().ring().unwrap().members[&MemberId(1)].version;
    let mut presence = control.presence();
    (presence.feature_level, presence.address.host) = (OLDER, "older.test".to_owned());
    let announce = Command::Announce { member: MemberId(1), if_version, presence };
    let proposed = control.consensus().propose(announce).await.unwrap();
    let refused = Rejection::FeatureUnsupported { level: FeatureLevel::SUPPORTED };
    assert!(matches!(&proposed, ProposalOutcome::Rejected(rejection) if *rejection == refused), "{proposed:?}");
    let log = std::fs::read(directory("too-old", MemberId(1)).join("raft.log")).unwrap();
    let names = |host: &str| log.windows(host.len()).any(|bytes| bytes == host.as_bytes());
    assert_eq!((names("127.0.0.1"), names("older.test")), (true, false), "the formation's host, and the refused one");
    remove_directories("too-old");
}

/// The ring itself would accept the announcement, since it must replay the logs of old releases.
#[tokio::test]
async fn a_process_before_the_previous_release_is_refused_even_by_a_ring_of_its_level() {
    let members =
        [start_at_level(TOO_OLD, "127.0.0.1", "refused", MemberId(1), ShardId(0), Vec::new(), "secret").await];
    let control = &members[0].control;
    control.form(formation(&members)).await.unwrap();
    until("the ring is formed", || control.view().ring().is_some()).await;
    let ring = control.view().ring().unwrap();
    let mut presence = control.presence();
    presence.address.host = "moved.test".to_owned();
    let announce = Command::Announce { member: MemberId(1), if_version: ring.members[&MemberId(1)].version, presence };
    assert!(ring.apply(&announce).is_ok());
    let proposed = control.consensus().propose(announce).await.unwrap();
    let refused = Rejection::FeatureUnsupported { level: OLDER };
    assert!(matches!(&proposed, ProposalOutcome::Rejected(rejection) if *rejection == refused), "{proposed:?}");
    remove_directories("refused");
}

#[tokio::test]
async fn a_spare_exits_with_the_upgrade_step_while_a_process_before_the_previous_release_runs() {
    let members =
        [start_at_level(TOO_OLD, "127.0.0.1", "old-ring", MemberId(1), ShardId(0), Vec::new(), "secret").await];
    let seeds = form_with_spare(&members).await;
    let spare = start("old-ring", MemberId(10), ShardId(0), seeds, "secret").await;
    until("it ends", || spare.failure.lock().unwrap().is_some()).await;
    let why = spare.failure.lock().unwrap().clone().unwrap();
    assert!(why.contains("member 1 is older than 0.4.0") && why.contains(UPGRADE_STEP), "{why}");
    assert_eq!(members[0].control.view().ring().unwrap().members[&MemberId(10)].present, None);
    remove_directories("old-ring");
}
