//! The testkit's playground with assertions: it fails the test on an error, and has waits and clients.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use redis::cluster::{ClusterClient, ClusterConnection};
pub use ringmaster_testkit::playground::{Member, Move, Options, SKIP_WAITS, Status};
use ringmaster_testkit::wait::Wait;
use rustix::process::{Pid, Signal, kill_process};

use super::permits::Permits;

/// Generous, because the test machine may be busy. Other tests measure how long things take.
pub const TIMEOUT: Duration = Duration::from_secs(120);

const READY: &str = "Ready: 127.0.0.1:";

pub struct Playground {
    pub driver: ringmaster_testkit::playground::Playground,
    /// The client port that the playground prints. 0 if the test did not wait for it.
    pub port: u16,
    // Fields drop in order, so the next test finds the playground stopped.
    _permits: Permits,
}

/// Like the playground's default cluster, but a member that stalls on a busy machine is not replaced.
pub const SLOW_REPAIR_CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec: {shards: 3, copies: 2, memory: {max: 256Mi}, maintenance: {lingerSeconds: 2, repairAfterSeconds: 600}, auth: {generatePassword: false}}
";

impl Playground {
    pub fn start() -> Self {
        Self::spawn(Permits::shared(), quick(None)).when_ready()
    }

    pub fn start_from(cluster: &str) -> Self {
        Self::spawn(Permits::shared(), quick(Some(cluster))).when_ready()
    }

    /// Starts a playground whose members accept `DEBUG ALTER-COPY`.
    pub fn start_with_test_hooks(cluster: &str) -> Self {
        Self::start_with_variables(cluster, &[("RINGMASTER_TEST_HOOKS", "1")])
    }

    /// Starts a playground with the real waits, while no other playground runs.
    pub fn start_alone(manifest: Option<&str>) -> Self {
        Self::spawn(Permits::exclusive(), Options { manifest, ..Options::default() }).when_ready()
    }

    /// Starts a playground while no other one runs, for a test that allows no error while data moves.
    pub fn start_undisturbed(manifest: Option<&str>, arguments: &[&str]) -> Self {
        Self::spawn(Permits::exclusive(), Options { arguments, ..quick(manifest) }).when_ready()
    }

    /// Returns once the playground starts creating members. It may never become ready.
    pub fn begin_from(cluster: &str) -> Self {
        Self::start_until(cluster, "Creating ").0
    }

    /// Waits for the first output line that starts with `beginning`, and also returns the rest of that line.
    pub fn start_until(cluster: &str, beginning: &str) -> (Self, String) {
        let mut playground = Self::spawn(Permits::shared(), quick(Some(cluster)));
        let rest = playground.driver.wait_for_line(beginning).unwrap();
        (playground, rest)
    }

    /// Starts a playground with these variables besides the usual ones.
    pub fn start_with_variables(cluster: &str, variables: &[(&str, &str)]) -> Self {
        let variables = &[&[SKIP_WAITS], variables].concat();
        Self::spawn(Permits::shared(), Options { variables, ..quick(Some(cluster)) }).when_ready()
    }

    fn spawn(permits: Permits, options: Options<'_>) -> Self {
        let options = Options { program: Some(Path::new(env!("CARGO_BIN_EXE_ringmaster"))), ..options };
        Self { driver: ringmaster_testkit::playground::Playground::spawn(options).unwrap(), port: 0, _permits: permits }
    }

    pub fn when_ready(mut self) -> Self {
        self.port = self.driver.wait_for_line(READY).unwrap().parse().unwrap();
        self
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
        let ports = self.members().into_iter().map(|member| member.ports.client);
        ClusterClient::builder(ports.map(|port| format!("redis://{user}127.0.0.1:{port}")))
            .connection_timeout(Duration::from_secs(2))
            .response_timeout(Duration::from_secs(10))
            .retries(20)
            .build()
            .unwrap()
    }

    pub fn command(&self) -> Command {
        self.driver.command()
    }

    pub fn run(&self, words: &[&str]) -> String {
        self.driver.run(words).unwrap()
    }

    pub fn status(&self) -> Status {
        self.driver.status().unwrap()
    }

    /// The members that have a process.
    pub fn members(&self) -> Vec<Member> {
        self.status().members.into_iter().filter(|member| member.pid > 0).collect()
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
                let copies = members.iter().filter(|m| m.shard == Some(shard) && m.state == "InSync");
                copies.count() == 2
            })
        });
    }

    /// Waits for `wanted` shards with all their copies, and for no operation to be in progress.
    pub fn wait_for_shards(&self, wanted: usize) {
        self.wait_for_status(&format!("{wanted} shards"), |status @ Status { members, .. }| {
            let shards: BTreeSet<Option<u16>> = members.iter().map(|member| member.shard).collect();
            let are_whole = members.len() == 2 * wanted && members.iter().all(|member| member.state == "InSync");
            are_whole && shards.len() == wanted && status.is_settled()
        });
    }

    pub fn wait_for_status(&self, what: &str, holds: impl Fn(&Status) -> bool) {
        Wait::up_to(TIMEOUT).every_ms(100).until(self.describe(what), || holds(&self.status()));
    }

    pub fn wait_for_migration(&self) -> Move {
        Wait::up_to(TIMEOUT).every_ms(20).until(self.describe("slots to move"), || self.status().moves.first().copied())
    }

    pub fn assert_clean_exit(mut self) {
        let pids: Vec<i32> = self.members().iter().map(|member| member.pid).collect();
        assert!(pids.len() >= 6, "three shards of two copies run in {pids:?}");
        assert!(self.driver.stop().unwrap().success());
        for pid in pids {
            assert!(!PathBuf::from(format!("/proc/{pid}")).exists(), "process {pid} is left");
        }
        let left: Vec<_> =
            std::fs::read_dir(self.driver.scratch()).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(left.is_empty(), "{left:?} is left");
    }
}

fn quick(manifest: Option<&str>) -> Options<'_> {
    Options { manifest, variables: &[SKIP_WAITS], ..Options::default() }
}

pub fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}
