//! A running `ringmaster playground`: its commands, its members' processes, and their HTTP ports.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ringmaster_ring::{Command, MemberId, Ring, ShardId};
use ringmaster_testkit::http::Request;
use ringmaster_testkit::ports::PlaygroundPorts;
use ringmaster_testkit::process::playground_command;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for a request, and for copies to become equal once nothing is written.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Dropping this value stops the playground and deletes its files.
pub struct Playground {
    child: Child,
    program: PathBuf,
    directory: TempDir,
    _ports: PlaygroundPorts,
}

/// A member's process, as its command line describes it.
#[derive(Clone, Debug)]
pub struct Process {
    pub pid: Pid,
    pub member: MemberId,
    pub client_port: u16,
    pub proxy_port: u16,
    pub memcached_port: u16,
    pub http_api_port: u16,
    pub log: PathBuf,
    http_port: u16,
    token_file: PathBuf,
    is_stopped: bool,
}

impl Playground {
    /// Returns once the cluster is ready. `program` defaults to the `ringmaster` beside this program.
    pub fn start(program: Option<&Path>, manifest: &str, variables: &[(&str, &OsStr)]) -> anyhow::Result<Self> {
        let program = match program {
            Some(program) => program.to_owned(),
            None => std::env::current_exe()?.with_file_name("ringmaster"),
        };
        let ports = PlaygroundPorts::reserve();
        let directory = TempDir::with_prefix("ringmaster-test-")?;
        let file = directory.path().join("cluster.yaml");
        fs::write(&file, manifest)?;
        let child = playground_command(&program, &directory)
            .arg("--file")
            .arg(&file)
            .args(["--port", &ports.first.to_string()])
            .envs(variables.iter().copied())
            .stdout(File::create(directory.path().join("output"))?)
            .spawn()
            .with_context(|| program.display().to_string())?;
        let mut playground = Self { child, program, directory, _ports: ports };
        let started = Instant::now();
        while playground.port("Ready").is_none() {
            let is_starting = playground.child.try_wait()?.is_none() && started.elapsed() < START_TIMEOUT;
            ensure!(is_starting, "the playground did not become ready:\n{}", playground.output());
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(playground)
    }

    /// Everything that the playground has printed.
    pub fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("output")).unwrap_or_default()
    }

    /// The port of the address that the playground has printed after this label.
    pub fn port(&self, label: &str) -> Option<u16> {
        let port = |line: &str| line.strip_prefix(label)?.strip_prefix(": ")?.rsplit_once(':')?.1.parse().ok();
        self.output().lines().find_map(port)
    }

    /// Runs a subcommand such as `cordon node1`, and returns its output.
    pub fn run(&self, subcommand: &str) -> anyhow::Result<String> {
        let output = playground_command(&self.program, &self.directory).args(subcommand.split(' ')).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "`playground {subcommand}` failed: {text}");
        Ok(text)
    }

    pub fn processes(&self) -> Vec<Process> {
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.child.id()));
        children.unwrap_or_default().split_whitespace().filter_map(Process::of).collect()
    }

    /// The newest ring that a member knows.
    pub fn ring(&self) -> anyhow::Result<Ring> {
        let rings = self.processes().into_iter().filter_map(|process| process.get::<Ring>("/v1/ring").ok());
        rings.max_by_key(|ring| ring.epoch).context("no member knows the ring")
    }

    pub fn propose(&self, command: &Command) -> anyhow::Result<()> {
        let body = serde_json::to_string(command)?;
        self.processes().first().context("no members")?.request("POST", "/v1/propose", &body).map(drop)
    }

    /// The slots in which the in-sync copies of a shard differ. Nothing may write to the shard meanwhile.
    pub fn diverged_slots(&self, shard: ShardId) -> anyhow::Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Digests {
            digests: BTreeMap<u16, String>,
        }
        let started = Instant::now();
        loop {
            let (ring, processes) = (self.ring()?, self.processes());
            let mut copies = Vec::new();
            for member in ring.shards.get(&shard).context("no such shard")?.in_sync.keys() {
                let process = processes.iter().find(|process| process.member == *member);
                copies.push(process.context("an in-sync copy has no process")?.get::<Digests>("/v1/digests")?.digests);
            }
            let differs = |slot: &&u16| copies.iter().any(|copy| copy.get(slot) != copies[0].get(slot));
            let diverged: BTreeSet<&u16> = copies.iter().flat_map(BTreeMap::keys).filter(differs).collect();
            // A replica applies a record a moment after it has acknowledged it, and a handover may be in progress.
            if diverged.is_empty() || started.elapsed() > TIMEOUT {
                return Ok(diverged.iter().map(ToString::to_string).collect());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        // The playground stops its members before it exits.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
    }
}

impl Process {
    fn of(pid: &str) -> Option<Self> {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        let line = read("cmdline")?;
        let option = |name: &str| line.split('\0').find_map(|argument| argument.strip_prefix(name));
        let port = |name: &str| option(name)?.parse().ok();
        Some(Self {
            pid: Pid::from_raw(pid.parse().ok()?)?,
            member: MemberId(option("--member=")?.parse().ok()?),
            client_port: port("--client-port=")?,
            proxy_port: port("--outside-port=")?,
            memcached_port: port("--memcached-port=")?,
            http_api_port: port("--http-api-port=")?,
            log: Path::new(option("--data-dir=")?).with_file_name("log"),
            http_port: port("--http-port=")?,
            token_file: option("--token-file=")?.into(),
            is_stopped: read("stat")?.contains(") T "),
        })
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_str(&self.request("GET", path, "")?)?)
    }

    /// Sends one request with the ring's token, and returns the body of the response.
    fn request(&self, method: &str, path: &str, body: &str) -> anyhow::Result<String> {
        ensure!(!self.is_stopped, "the process is stopped");
        let authorization = format!("Bearer {}", fs::read_to_string(&self.token_file)?.trim());
        let headers = &[("authorization", &*authorization), ("content-type", "application/json")];
        let (status, response) =
            Request { method, path, headers, body: body.as_bytes() }.send(self.http_port, TIMEOUT)?;
        let response = String::from_utf8(response)?;
        ensure!(status == 200, "{path} is answered with {status}: {response}");
        Ok(response)
    }
}
