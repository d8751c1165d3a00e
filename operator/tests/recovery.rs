//! Tests of `ringmaster playground recover` after the ring has lost its quorum: the primary and the witness are killed,
//! and their disks deleted. Every acknowledged write is read back.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use redis::Commands;
use redis::cluster::ClusterClient;
use rustix::process::Signal;

use crate::support::playground::{self, SKIP_WAITS, TIMEOUT, command, shut_down};
use crate::support::reservation::Reservation;

const CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: sessions}
spec:
  shards: 1
  copies: 2
  memory: {max: 64Mi}
  maintenance: {lingerSeconds: 1, repairAfterSeconds: 5}
";

struct Playground {
    process: Child,
    scratch: PathBuf,
    _reservation: Reservation,
}

#[derive(Clone, Debug)]
struct Member {
    name: String,
    role: String,
    state: String,
    votes: bool,
    port: u16,
    pid: u32,
}

impl Playground {
    fn start(cluster: &str) -> Self {
        let reservation = Reservation::shared();
        let port = reservation.ports.first;
        let scratch = std::env::temp_dir().join(format!("ringmaster-recovery-{}-{port}", std::process::id()));
        std::fs::create_dir_all(&scratch).unwrap();
        let file = scratch.join("sessions.yaml");
        std::fs::write(&file, cluster).unwrap();
        let mut command = command(&scratch);
        command.args(["--port", &port.to_string(), "--file"]).arg(file).envs([SKIP_WAITS]).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().starts_with("Ready: ")), "the playground ended before it was ready");
        thread::spawn(move || lines.for_each(drop));
        Self { process, scratch, _reservation: reservation }
    }

    fn run(&self, words: &[&str]) -> Output {
        command(&self.scratch).args(words).output().unwrap()
    }

    fn refusal(&self, words: &[&str]) -> String {
        let output = self.run(words);
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    fn members(&self) -> Vec<Member> {
        let table = String::from_utf8(self.run(&["status"]).stdout).unwrap();
        let rows = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
        let members = rows.filter(|words| words.len() >= 7 && words[0].starts_with("sessions-"));
        members
            .map(|words| {
                // Columns shift: a witness has no shard, and only voters have a Raft role.
                let numbers: Vec<u32> = words[3..].iter().filter_map(|word| word.parse().ok()).collect();
                let role = ["Primary", "Copy", "Witness", "Spare", "Retired", "Founder"];
                let at = words.iter().position(|word| role.contains(word)).unwrap();
                Member {
                    name: words[0].to_owned(),
                    role: words[at].to_owned(),
                    state: words[at + 1].to_owned(),
                    votes: ["leads", "votes"].iter().any(|part| words.contains(part)),
                    port: numbers.first().map_or(0, |port| u16::try_from(*port).unwrap()),
                    pid: numbers.get(1).copied().unwrap_or(0),
                }
            })
            .collect()
    }

    fn wait(&self, what: &str, holds: impl Fn(&[Member]) -> bool) -> Vec<Member> {
        let begin = Instant::now();
        loop {
            let members = self.members();
            if holds(&members) {
                return members;
            }
            let table = String::from_utf8(self.run(&["status"]).stdout).unwrap();
            assert!(begin.elapsed() < TIMEOUT, "waited in vain for {what}:\n{table}");
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Kills a member with SIGKILL, and deletes its disk before it is restarted.
    fn lose(&self, member: &Member) {
        signal(member, Signal::KILL);
        let folder = self.scratch.join(format!("ringmaster-playground-{}", self.process.id()));
        for entry in std::fs::read_dir(folder.join(member.name.trim_start_matches("sessions-"))).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                std::fs::remove_dir_all(path).unwrap();
            }
        }
    }

    /// The output of a `recover` dry run. Retries until the lost members' new processes respond from fresh disks: until
    /// then, the former ones might still be alive.
    fn dry_run(&self) -> String {
        let begin = Instant::now();
        loop {
            let output = self.run(&["recover"]);
            if output.status.success() {
                return String::from_utf8(output.stdout).unwrap();
            }
            assert!(begin.elapsed() < TIMEOUT, "{output:?}");
            thread::sleep(Duration::from_millis(200));
        }
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        shut_down(&mut self.process);
        drop(std::fs::remove_dir_all(&self.scratch));
    }
}

fn signal(member: &Member, signal: Signal) {
    assert!(member.pid > 0, "{member:?}");
    playground::signal(i32::try_from(member.pid).unwrap(), signal);
}

fn client(members: &[Member]) -> redis::cluster::ClusterConnection {
    let ports = members.iter().filter(|member| member.port > 0 && member.role != "Witness");
    ClusterClient::builder(ports.map(|member| format!("redis://127.0.0.1:{}", member.port)))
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
    are_two_in_sync(members) && members.iter().filter(|member| member.votes).count() == 3
}

#[test]
fn every_acknowledged_write_outlives_the_primary_the_witness_and_their_disks() {
    let playground = Playground::start(CLUSTER);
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

    let output = playground.run(&["recover", "--yes"]);
    assert!(output.status.success(), "{output:?}");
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
    let playground = Playground::start(&format!("{CLUSTER}  storage: {{type: Volume, sync: always}}\n"));
    let members = playground.wait("two copies and a witness that vote", is_complete);
    let mut before = client(&members);
    (0..200).for_each(|number| before.set(format!("key-{number}"), number).unwrap());
    drop(before);
    // Stop all members first, so that none of them sees the others exit.
    members.iter().for_each(|member| signal(member, Signal::STOP));
    for member in &members {
        if member.role == "Copy" { signal(member, Signal::KILL) } else { playground.lose(member) }
    }
    let dry_run = playground.dry_run();
    assert!(
        dry_run.contains("resumes from the disk of") && dry_run.contains("has every acknowledged write"),
        "{dry_run}"
    );

    let output = playground.run(&["recover", "--yes"]);
    assert!(output.status.success(), "{output:?}");
    let members = playground.wait("two copies in sync", are_two_in_sync);
    let mut after = client(&members);
    for number in 0..200 {
        let found: Option<u32> = after.get(format!("key-{number}")).unwrap();
        assert_eq!(found, Some(number), "key-{number} was acknowledged");
    }
    after.set::<_, _, ()>("after", 1).unwrap();
}
