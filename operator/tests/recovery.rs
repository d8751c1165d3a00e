//! Tests of `ringmaster playground recover` after the ring has lost its quorum: the primary and the witness are killed,
//! and their disks deleted. Every acknowledged write is read back.

use std::time::Duration;

use redis::Commands;
use redis::cluster::ClusterClient;
use ringmaster_testkit::wait::Wait;
use rustix::process::Signal;

use crate::support::playground::{Member, Playground, TIMEOUT, signal};

const CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: sessions}
spec:
  shards: 1
  copies: 2
  memory: {max: 64Mi}
  auth: {generatePassword: false}
  maintenance: {lingerSeconds: 1, repairAfterSeconds: 5}
";

impl Playground {
    fn refusal(&self, words: &[&str]) -> String {
        let output = self.command().args(words).output().unwrap();
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Kills a member with SIGKILL, and deletes its disk before it is restarted.
    fn lose(&self, member: &Member) {
        signal(member.pid, Signal::KILL);
        for entry in std::fs::read_dir(&member.folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                std::fs::remove_dir_all(path).unwrap();
            }
        }
    }

    /// The output of a `recover` dry run. Retries until the lost members' new processes respond from fresh disks: until
    /// then, the former ones might still be alive.
    fn dry_run(&self) -> String {
        Wait::up_to(TIMEOUT).every_ms(200).until("a dry run", || {
            match self.command().arg("recover").output().unwrap() {
                output if output.status.success() => Ok(String::from_utf8(output.stdout).unwrap()),
                output => Err(format!("{output:?}")),
            }
        })
    }
}

fn client(members: &[Member]) -> redis::cluster::ClusterConnection {
    let ports = members.iter().filter(|member| member.role != "Witness");
    ClusterClient::builder(ports.map(|member| format!("redis://127.0.0.1:{}", member.ports.client)))
        .response_timeout(Duration::from_secs(10))
        .retries(20)
        .build()
        .unwrap()
        .get_connection()
        .unwrap()
}

fn are_two_in_sync(members: &[Member]) -> bool {
    let copies = members.iter().filter(|member| ["Primary", "Copy"].contains(&member.role.as_str()));
    copies.filter(|member| member.state == "InSync").count() == 2
}

/// Whether both copies are in sync and all three members vote. A new cluster serves before its founder has handed out
/// the votes, and only voters keep the ring's log.
fn is_complete(members: &[Member]) -> bool {
    are_two_in_sync(members) && members.iter().filter(|member| member.votes()).count() == 3
}

#[test]
fn every_acknowledged_write_outlives_the_primary_the_witness_and_their_disks() {
    let playground = Playground::start_from(CLUSTER);
    let members = playground.wait("two copies and a witness that vote", is_complete);
    let refusal = playground.refusal(&["recover", "--yes"]);
    assert!(refusal.contains("no recovery is needed"), "{refusal}");

    let mut before = client(&members);
    (0..1_000).for_each(|number| before.set(format!("key-{number}"), number).unwrap());
    drop(before);
    for role in ["Primary", "Witness"] {
        playground.lose(members.iter().find(|member| member.role == role).unwrap());
    }
    let dry_run = playground.dry_run();
    assert!(dry_run.contains("which was in sync") && dry_run.contains("--yes"), "{dry_run}");
    assert!(playground.refusal(&["cordon", "node9"]).contains("there is no node node9"), "it still runs");

    playground.run(&["recover", "--yes"]);
    let members = playground.wait("two copies in sync", are_two_in_sync);
    let mut after = client(&members);
    for number in 0..1_000 {
        let found: Option<u32> = after.get(format!("key-{number}")).unwrap();
        assert_eq!(found, Some(number), "key-{number} was acknowledged");
    }
    after.set::<_, _, ()>("after", 1).unwrap();
    let refusal = playground.refusal(&["recover", "--yes"]);
    assert!(refusal.contains("no recovery is needed"), "{refusal}");
}

#[test]
fn every_acknowledged_write_outlives_all_processes_on_the_one_volume_that_is_left() {
    let playground = Playground::start_from(&format!("{CLUSTER}  storage: {{type: Volume, sync: always}}\n"));
    let members = playground.wait("two copies and a witness that vote", is_complete);
    let mut before = client(&members);
    (0..200).for_each(|number| before.set(format!("key-{number}"), number).unwrap());
    drop(before);
    // Stop all members first, so that none of them sees the others exit.
    members.iter().for_each(|member| signal(member.pid, Signal::STOP));
    for member in &members {
        if member.role == "Copy" { signal(member.pid, Signal::KILL) } else { playground.lose(member) }
    }
    let dry_run = playground.dry_run();
    assert!(
        dry_run.contains("resumes from the disk of") && dry_run.contains("has every acknowledged write"),
        "{dry_run}"
    );

    playground.run(&["recover", "--yes"]);
    let members = playground.wait("two copies in sync", are_two_in_sync);
    let mut after = client(&members);
    for number in 0..200 {
        let found: Option<u32> = after.get(format!("key-{number}")).unwrap();
        assert_eq!(found, Some(number), "key-{number} was acknowledged");
    }
    after.set::<_, _, ()>("after", 1).unwrap();
}
