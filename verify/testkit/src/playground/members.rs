//! The processes of a playground's members, and their HTTP ports. Nothing here waits for the playground, which answers
//! only between two reconciliations, and takes seconds for one while a member is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ringmaster_ring::{Command, MemberId, Ring, ShardId};
use rustix::process::Pid;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{POLL_INTERVAL, Playground};
use crate::http::Request;

/// The timeout for a request, and for copies to become equal once nothing is written.
const TIMEOUT: Duration = Duration::from_secs(20);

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
            let ring = self.ring()?;
            let processes = self.processes();
            let mut copies = Vec::new();
            for member in ring.shards.get(&shard).context("no such shard")?.in_sync.keys() {
                let process = processes.iter().find(|process| process.member == *member);
                copies.push(process.context("an in-sync copy has no process")?.get::<Digests>("/v1/digests")?.digests);
            }
            let differs = |slot: &&u16| copies.array_windows().any(|[one, other]| one.get(slot) != other.get(slot));
            let diverged: BTreeSet<&u16> = copies.iter().flat_map(BTreeMap::keys).filter(differs).collect();
            // A replica applies a record a moment after it has acknowledged it, and a handover may be in progress.
            if diverged.is_empty() || started.elapsed() > TIMEOUT {
                return Ok(diverged.iter().map(ToString::to_string).collect());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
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

    pub fn id(&self) -> u32 {
        self.pid.as_raw_nonzero().get().cast_unsigned()
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_str(&self.request("GET", path, "")?)?)
    }

    /// Sends one request with the ring's token, and returns the body of the response.
    pub fn request(&self, method: &str, path: &str, body: &str) -> anyhow::Result<String> {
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
