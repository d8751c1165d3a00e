//! Runs members as real processes, on loopback and each with its own data directory.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{self, Stdio};
use std::time::Duration;

use redis::{Connection, RedisResult};
use ringmaster_ring::*;
use ringmaster_testkit::http::Request;
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;
use ringmaster_testkit::wait::{Attempt, Wait};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

/// Generous, because the test machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTER: ClusterUuid = ClusterUuid(0xff);
pub const TOKEN: &str = "token-of-the-ring";

pub struct Node {
    pub member: MemberId,
    /// The client, peer and HTTP ports.
    pub ports: [u16; 3],
    data: PathBuf,
    pub arguments: Vec<String>,
    pub process: KillOnDrop,
}

impl Node {
    pub fn start(folder: impl AsRef<Path>, member: u32, shard: Option<u32>, seeds: &str) -> Self {
        Self::start_with(folder, member, shard, seeds, Vec::new())
    }

    pub fn start_with(
        folder: impl AsRef<Path>,
        member: u32,
        shard: Option<u32>,
        seeds: &str,
        more: Vec<String>,
    ) -> Self {
        // The ports stay the same when the process restarts.
        let ports = [(); 3].map(|()| free_port());
        let [data, token] = [&*member.to_string(), "token"].map(|name| folder.as_ref().join(name));
        std::fs::create_dir_all(&data).unwrap();
        let mut arguments = vec![
            format!("--member={member}"),
            format!("--cluster={CLUSTER}"),
            format!("--token-file={}", token.display()),
            format!("--data-dir={}", data.display()),
            "--bind=127.0.0.1".to_owned(),
            format!("--client-port={}", ports[0]),
            format!("--peer-port={}", ports[1]),
            format!("--http-port={}", ports[2]),
            "--log=warn".to_owned(),
        ];
        arguments.extend((!seeds.is_empty()).then(|| format!("--seeds={seeds}")));
        arguments.extend(shard.map(|shard| format!("--shard={shard}")));
        arguments.extend(more);
        let process = spawn(&arguments);
        Self { member: MemberId(member), ports, data, arguments, process }
    }

    pub fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    pub fn restart(&mut self) {
        self.kill();
        self.process = spawn(&self.arguments);
    }

    /// Restarts the process with debug logging to `file`.
    pub fn restart_with_debug_log(&mut self, file: &Path) {
        self.kill();
        let arguments = self.arguments.iter().map(|argument| argument.replace("--log=warn", "--log=debug"));
        let log = std::fs::File::create(file).unwrap();
        let mut command = process::Command::new(env!("CARGO_BIN_EXE_ringmaster-node"));
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = KillOnDrop(command.spawn().unwrap());
    }

    pub fn kill_and_wipe(&mut self) {
        self.kill();
        std::fs::remove_dir_all(&self.data).unwrap();
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
        self.request_as(TOKEN, method, path, body)
    }

    /// Sends an HTTP request with `token` as the ring's secret. Returns the status and the body.
    pub fn request_as(&self, token: &str, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
        let headers = &[("authorization", &*format!("Bearer {token}")), ("content-type", "application/json")];
        let (status, body) =
            Request { method, path, headers, body: body.as_bytes() }.send(self.ports[2], TIMEOUT).ok()?;
        Some((status, String::from_utf8(body).ok()?))
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let (status, body) = self.request("GET", path, "")?;
        (status == 200).then(|| serde_json::from_str(&body).unwrap())
    }

    pub fn post(&self, path: &str, body: &impl Serialize) -> (u16, String) {
        self.request("POST", path, &serde_json::to_string(body).unwrap()).unwrap()
    }

    pub fn status(&self) -> MemberStatus {
        until("a status", || self.get("/v1/status"))
    }

    /// The address that other members use as a seed.
    pub fn seed(&self) -> String {
        format!("127.0.0.1:{}", self.ports[1])
    }

    pub fn connect(&self) -> RedisResult<Connection> {
        let connection = redis::Client::open(("127.0.0.1", self.ports[0]))?.get_connection_with_timeout(TIMEOUT)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        Ok(connection)
    }

    /// Repeats a command until it gets the `expected` reply.
    pub fn until_reply(&self, words: &[&str], expected: &str) {
        until(&format!("{expected} to {}", words[0]), || self.command(words).is_some_and(|reply| reply == expected));
    }

    /// Sends one command, and returns the reply without the line ending.
    pub fn command(&self, words: &[&str]) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[0])).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let words: Vec<String> = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        write!(stream, "*{}\r\n{}", words.len(), words.concat()).ok()?;
        let mut lines = BufReader::new(stream).lines();
        let first = lines.next()?.ok()?;
        let is_text = first.starts_with('$') && first != "$-1";
        if is_text { lines.next()?.ok() } else { Some(first) }
    }

    pub fn form(&self, formation: &Formation) {
        let (status, body) = self.post("/v1/form", formation);
        assert_eq!(status, 200, "{body}");
    }

    pub fn until_three_voters(&self) {
        self.until("three voters", |ring| ring.voters.len() == 3);
    }

    /// Waits until `holds` is true for this member's ring, and returns the ring.
    pub fn until(&self, what: &str, holds: impl Fn(&Ring) -> bool) -> Ring {
        until(what, || self.get("/v1/ring").filter(&holds))
    }

    /// Proposes a command at this member until `holds` is true for its ring.
    pub fn propose_until(&self, what: &str, holds: impl Fn(&Ring) -> bool, command: impl Fn(&Ring) -> Command) {
        self.until(what, |ring| {
            if !holds(ring) {
                self.post("/v1/propose", &command(ring));
            }
            holds(ring)
        });
    }

    pub fn reserve_spare(&self, shard: ShardId, old: MemberId, spare: MemberId) {
        let template = String::new();
        let replaces = Some(old);
        let reason = Some(ReplaceReason::NodeCordoned);
        let wanted = ReserveMember { if_next_serial: spare, shard: Some(shard), template, replaces, reason };
        self.propose_until("a serial", |ring| ring.next_serial > spare, |_| Command::ReserveMember(wanted.clone()));
    }

    /// Replaces the old member with a running spare, as the operator does: hands over, then retires the old member.
    pub fn swap_in(&self, shard: ShardId, old: MemberId, spare: MemberId) {
        let ring = self.until("the spare to be in sync", |ring| ring.is_advertised(spare));
        let to = Holder { member: spare, boot: ring.members[&spare].boot().unwrap() };
        let hand_over = |ring: &Ring| Command::on_shard(ring, shard, ShardChange::Handover { to }).unwrap();
        self.propose_until("a handover", |ring| !ring.is_primary(old), hand_over);
        let retire = |ring: &Ring| Command::Retire { member: old, if_version: ring.members[&old].version };
        self.propose_until("a retirement", |ring| !ring.members[&old].is_active(), retire);
    }

    /// Requests an in-process restart for a generation that has yet to be formed, and waits for the restart.
    pub fn recover(&self, generation: Generation) -> MemberStatus {
        let body = BTreeMap::from([("generation", generation)]);
        assert_eq!(self.post("/v1/recover", &body), (204, String::new()));
        until("the next generation", || {
            self.get("/v1/status").filter(|now: &MemberStatus| now.generation == generation)
        })
    }
}

/// Starts a node. An argument of the form `RINGMASTER_NAME=value` is passed as an environment variable.
pub fn spawn(arguments: &[String]) -> KillOnDrop {
    let mut command = process::Command::new(env!("CARGO_BIN_EXE_ringmaster-node"));
    let (arguments, variables): (Vec<_>, Vec<_>) = arguments.iter().partition(|word| !word.starts_with("RINGMASTER_"));
    command.envs(variables.iter().filter_map(|variable| variable.split_once('=')));
    KillOnDrop(command.args(arguments).stdin(Stdio::null()).spawn().unwrap())
}

#[track_caller]
pub fn until<A: Attempt>(what: &str, attempt: impl FnMut() -> A) -> A::Value {
    Wait::up_to(TIMEOUT).every_ms(20).until(what, attempt)
}

pub fn formation(nodes: &[Node]) -> Formation {
    let members = nodes.iter().map(|node| {
        let status = node.status();
        let template = String::new();
        let placement = Placement::default();
        (node.member, FoundingMember { shard: status.shard, template, placement, presence: status.presence })
    });
    Formation {
        cluster: CLUSTER,
        generation: Generation(1),
        settings: Settings { copies: 2, ..Settings::default() },
        members: members.collect(),
        shards: BTreeMap::from([(ShardId(0), SlotRange::split(1))]),
        next_serial: MemberId(4),
        users: BTreeMap::new(),
    }
}

/// Builds the next generation from a single surviving process, whose status is `now`.
pub fn succession(former: Ring, now: &MemberStatus) -> Succession {
    let former_boot = now.former_boot.unwrap();
    let survivor = Survivor { former_boot, presence: now.presence.clone(), position: now.position };
    Succession {
        generation: now.generation,
        next_serial: former.next_serial,
        former,
        is_former_outdated: false,
        survivors: BTreeMap::from([(now.member, survivor)]),
        takes_stale: false,
        template: String::new(),
    }
}

/// Creates a folder for a test, with the ring's token file in it. Drop the nodes before their folder.
pub fn folder(test: &str) -> TempDir {
    let folder = TempDir::with_prefix(format!("ringmaster-{test}-")).unwrap();
    // Write the token once, before any process reads it: rewriting the file would leave it empty for a moment.
    std::fs::write(folder.path().join("token"), TOKEN).unwrap();
    folder
}

/// Starts two copies of one shard and a witness, and makes `writes` acknowledged writes.
pub fn cluster(test: &str, writes: usize) -> (TempDir, Vec<Node>) {
    let folder = folder(test);
    let first = Node::start(&folder, 1, Some(0), "");
    let seed = first.seed();
    let nodes = vec![first, Node::start(&folder, 2, Some(0), &seed), Node::start(&folder, 3, None, &seed)];
    nodes[0].form(&formation(&nodes));
    nodes[1].until_three_voters();
    (0..writes).for_each(|write| nodes[0].until_reply(&["SET", &format!("key-{write}"), "kept"], "+OK"));
    (folder, nodes)
}
