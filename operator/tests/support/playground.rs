//! Starts `ringmaster playground`, sends it commands, and reads its table of members.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use redis::cluster::{ClusterClient, ClusterConnection};
use ringmaster_testkit::process::{KillOnDrop, playground_command};
use ringmaster_testkit::wait::Wait;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::reservation::Reservation;

/// Generous, because the test machine may be busy. Other tests measure how long things take.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Skips the operator's waits for clients to learn of a new member. The longest is 35 s, with TLS.
const SKIP_WAITS: (&str, &str) = ("RINGMASTER_PLAYGROUND_READY_AGO_S", "60");

const PROGRAM: &str = env!("CARGO_BIN_EXE_ringmaster");

pub struct Playground {
    process: KillOnDrop,
    /// The client port that the playground prints.
    pub port: u16,
    pub scratch: TempDir,
    _reservation: Reservation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    pub shard: String,
    pub role: String,
    pub state: String,
    pub votes: bool,
    pub leads: bool,
    pub port: u16,
    pub pid: i32,
    pub node: String,
}

/// Like the playground's default cluster, but a member that stalls on a busy machine is not replaced.
pub const SLOW_REPAIR_CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec: {shards: 3, copies: 2, memory: {max: 256Mi}, maintenance: {lingerSeconds: 2, repairAfterSeconds: 600}}
";

impl Playground {
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    pub fn start_from(cluster: &str) -> Self {
        Self::start_with(&["--file", &file_with(cluster)])
    }

    pub fn start_with(options: &[&str]) -> Self {
        Self::start_in(Reservation::shared(), options, &[SKIP_WAITS])
    }

    /// Starts a playground whose members accept `DEBUG ALTER-COPY`.
    pub fn start_with_test_hooks(cluster: &str) -> Self {
        Self::start_in(
            Reservation::shared(),
            &["--file", &file_with(cluster)],
            &[SKIP_WAITS, ("RINGMASTER_TEST_HOOKS", "1")],
        )
    }

    /// Starts a playground with the real waits, while no other playground runs.
    pub fn start_alone(options: &[&str]) -> Self {
        Self::start_in(Reservation::exclusive(), options, &[])
    }

    /// Starts a playground while no other one runs, for a test that allows no error while data moves.
    pub fn start_undisturbed(options: &[&str]) -> Self {
        Self::start_in(Reservation::exclusive(), options, &[SKIP_WAITS])
    }

    fn start_in(reservation: Reservation, options: &[&str], variables: &[(&str, &str)]) -> Self {
        let (mut playground, line) = Self::run_until(reservation, "Ready: 127.0.0.1:", options, variables);
        playground.port = line.parse().unwrap();
        playground
    }

    /// Returns once the playground starts creating members. It may never become ready.
    pub fn begin_from(cluster: &str) -> Self {
        Self::run_until(Reservation::shared(), "Creating ", &["--file", &file_with(cluster)], &[SKIP_WAITS]).0
    }

    /// Waits for the first output line that starts with `beginning`, and also returns the rest of that line.
    pub fn start_until(cluster: &str, beginning: &str) -> (Self, String) {
        Self::run_until(Reservation::shared(), beginning, &["--file", &file_with(cluster)], &[SKIP_WAITS])
    }

    /// Also returns the rest of the first output line that starts with `beginning`.
    fn run_until(
        reservation: Reservation,
        beginning: &str,
        options: &[&str],
        variables: &[(&str, &str)],
    ) -> (Self, String) {
        let (port, scratch) = (reservation.ports.first, TempDir::with_prefix("ringmaster-test-").unwrap());
        let mut command = playground_command(PROGRAM, &scratch);
        command.args(["--port", &port.to_string()]).args(options).envs(variables.iter().copied());
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let Some(rest) = lines.find_map(|line| line.unwrap().strip_prefix(beginning).map(str::to_owned)) else {
            panic!("the playground exited before it printed {beginning}");
        };
        // Discard later output, so that the playground never blocks on a full pipe.
        thread::spawn(move || lines.for_each(drop));
        (Self { process: KillOnDrop(process), port, scratch, _reservation: reservation }, rest)
    }

    pub fn client(&self) -> ClusterConnection {
        self.cluster().get_connection().unwrap()
    }

    /// A client seeded with all members, because the first one may have been replaced.
    pub fn cluster(&self) -> ClusterClient {
        self.cluster_for("")
    }

    /// Like `cluster`, for a user given as `name:password@`.
    pub fn cluster_for(&self, user: &str) -> ClusterClient {
        let ports = self.members().into_iter().filter(|member| member.port > 0).map(|member| member.port);
        ClusterClient::builder(ports.map(|port| format!("redis://{user}127.0.0.1:{port}")))
            .connection_timeout(Duration::from_secs(2))
            .response_timeout(Duration::from_secs(10))
            .retries(20)
            .build()
            .unwrap()
    }

    /// The command `ringmaster playground`, to which the caller adds a subcommand.
    pub fn command(&self) -> Command {
        playground_command(PROGRAM, &self.scratch)
    }

    pub fn run(&self, words: &[&str]) -> String {
        let output = self.command().args(words).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn members(&self) -> Vec<Member> {
        self.run(&["status"]).lines().filter_map(Member::parse).collect()
    }

    /// The folder that holds a member's log and volumes.
    pub fn folder_of(&self, member: &Member) -> PathBuf {
        let id = member.name.rsplit('-').next().unwrap();
        self.scratch.path().join(format!("ringmaster-playground-{}/{id}", self.process.id()))
    }

    /// A failure message: `what`, and the playground's status at the time of the failure.
    pub fn describe(&self, what: &str) -> impl fmt::Display {
        fmt::from_fn(move |f| write!(f, "{what}\n{}", self.run(&["status"])))
    }

    pub fn wait(&self, what: &str, holds: impl Fn(&[Member]) -> bool) -> Vec<Member> {
        // A condition on all members would be vacuously true for an empty list.
        let attempt = || Some(self.members()).filter(|members| !members.is_empty() && holds(members));
        Wait::up_to(TIMEOUT).every_ms(100).until(self.describe(what), attempt)
    }

    pub fn wait_for_every_copy(&self) {
        self.wait("every copy in sync", |members| {
            (0..3).all(|shard| {
                let copies = members.iter().filter(|m| m.shard == shard.to_string() && m.state == "InSync");
                copies.count() == 2
            })
        });
    }

    /// Waits for `wanted` shards with all their copies, and for no operation to be in progress.
    pub fn wait_for_shards(&self, wanted: usize) {
        let is_extra_line = |line: &str| !line.starts_with("MEMBER") && !line.starts_with("playground-");
        self.wait(&format!("{wanted} shards"), |members| {
            let shards: BTreeSet<&String> = members.iter().map(|member| &member.shard).collect();
            let are_whole = members.len() == 2 * wanted && members.iter().all(|member| member.state == "InSync");
            are_whole && shards.len() == wanted && !self.run(&["status"]).lines().any(is_extra_line)
        });
    }

    /// Waits for a slot migration, and returns its source and target shards.
    pub fn wait_for_migration(&self) -> (String, String) {
        Wait::up_to(TIMEOUT).every_ms(20).until(self.describe("slots to move"), || {
            let status = self.run(&["status"]);
            let moved = status.lines().find_map(|line| line.strip_prefix("moving slots ")?.split_once(" from shard "));
            let (from, to) = moved?.1.split_once(" to shard ")?;
            Some((from.to_owned(), to.split(' ').next().unwrap().to_owned()))
        })
    }

    pub fn assert_clean_exit(mut self) {
        let pids: Vec<i32> = self.members().iter().map(|member| member.pid).filter(|pid| *pid > 0).collect();
        assert!(pids.len() >= 6, "three shards of two copies run in {pids:?}");
        self.process.signal(Signal::INT);
        assert!(self.process.wait().unwrap().success());
        for pid in pids {
            assert!(!PathBuf::from(format!("/proc/{pid}")).exists(), "process {pid} is left");
        }
        let left: Vec<_> = std::fs::read_dir(&self.scratch).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(left.is_empty(), "{left:?} is left");
    }
}

impl Drop for Playground {
    /// Stops the playground with SIGINT. The playground waits for its members, so their ports are free for the next
    /// test.
    fn drop(&mut self) {
        let began = Instant::now();
        while matches!(self.process.try_wait(), Ok(None)) {
            self.process.signal(if began.elapsed() < TIMEOUT { Signal::INT } else { Signal::KILL });
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Member {
    /// Parses a row of the table. Returns `None` for other lines, and for rows with fewer than eight words.
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let is_number = |word: &str| word.parse::<u32>().is_ok();
        if words.len() < 8 || !is_number(words[0].rsplit_once('-')?.1) {
            return None;
        }
        // Columns shift: a witness has no shard, and only voters have a Raft role.
        let (shard, rest) = if is_number(words[1]) { (words[1], &words[2..]) } else { ("", &words[1..]) };
        let votes = ["leads", "votes"].contains(&rest[2]);
        let numbers = &rest[2 + usize::from(votes)..];
        Some(Self {
            name: words[0].to_owned(),
            shard: shard.to_owned(),
            role: rest[0].to_owned(),
            state: rest[1].to_owned(),
            votes,
            leads: rest[2] == "leads",
            port: numbers[0].parse().unwrap_or(0),
            pid: numbers[1].parse().unwrap_or(0),
            node: words[words.len() - 1].to_owned(),
        })
    }
}

pub fn file_with(cluster: &str) -> String {
    static FILES: AtomicU16 = AtomicU16::new(0);
    let number = FILES.fetch_add(1, Ordering::Relaxed);
    let file = format!("{}/cluster-{}-{number}.yaml", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::write(&file, cluster).unwrap();
    file
}

pub fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}
