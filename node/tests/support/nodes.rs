//! Real processes of a ring, on loopback and with disks of their own.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{self, Child, Stdio};
use std::time::{Duration, Instant};

use ringmaster_ring::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ports::free_port;

/// Long, because a test machine may do much else.
pub const PATIENCE: Duration = Duration::from_secs(60);
const CLUSTER: ClusterUuid = ClusterUuid(0xff);
pub const TOKEN: &str = "token-of-the-ring";

pub struct Node {
    pub member: MemberId,
    /// For clients, members and HTTP.
    pub ports: [u16; 3],
    data: PathBuf,
    pub arguments: Vec<String>,
    pub process: Child,
}

impl Node {
    pub fn start(folder: &std::path::Path, member: u32, shard: Option<u32>, seeds: &str) -> Self {
        Self::start_with(folder, member, shard, seeds, Vec::new())
    }

    pub fn start_with(
        folder: &std::path::Path,
        member: u32,
        shard: Option<u32>,
        seeds: &str,
        more: Vec<String>,
    ) -> Self {
        // They stay the same when the process is started again.
        let ports = [(); 3].map(|()| free_port());
        let data = folder.join(member.to_string());
        let token = folder.join("token");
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

    /// Starts it again. All that it logs goes to a file.
    pub fn restart_telling_all(&mut self, file: &std::path::Path) {
        self.kill();
        let arguments = self.arguments.iter().map(|argument| argument.replace("--log=warn", "--log=debug"));
        let log = std::fs::File::create(file).unwrap();
        let mut command = process::Command::new(env!("CARGO_BIN_EXE_ringmaster-node"));
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = command.spawn().unwrap();
    }

    pub fn lose(&mut self) {
        self.kill();
        std::fs::remove_dir_all(&self.data).unwrap();
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
        self.request_as(TOKEN, method, path, body)
    }

    /// What it answers to somebody who gives this as the ring's secret.
    pub fn request_as(&self, token: &str, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[2])).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\nAuthorization: Bearer {token}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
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

    /// What it answers to one command, without the line's end.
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

    /// Its ring, once this holds of it.
    pub fn until(&self, what: &str, holds: impl Fn(&Ring) -> bool) -> Ring {
        until(what, || self.get("/v1/ring").filter(&holds))
    }

    /// Proposes a command here until its effect shows.
    pub fn insist(&self, what: &str, holds: impl Fn(&Ring) -> bool, command: impl Fn(&Ring) -> Command) {
        self.until(what, |ring| {
            if !holds(ring) {
                self.post("/v1/propose", &command(ring));
            }
            holds(ring)
        });
    }

    pub fn reserve_spare(&self, shard: ShardId, old: MemberId, spare: MemberId) {
        let (template, replaces, reason) = (String::new(), Some(old), Some(ReplaceReason::NodeCordoned));
        let wanted = ReserveMember { if_next_serial: spare, shard: Some(shard), template, replaces, reason };
        self.insist("a serial", |ring| ring.next_serial > spare, |_| Command::ReserveMember(wanted.clone()));
    }

    /// Gives a spare that was started the place of the old member, as the operator does.
    pub fn swap_in(&self, shard: ShardId, old: MemberId, spare: MemberId) {
        let ring = self.until("the spare to be in sync", |ring| ring.is_offered(spare));
        let to = Holder { member: spare, boot: ring.members[&spare].boot().unwrap() };
        let hand_over = |ring: &Ring| Command::on_shard(ring, shard, ShardChange::Handover { to }).unwrap();
        self.insist("a handover", |ring| !ring.is_primary(old), hand_over);
        let retire = |ring: &Ring| Command::Retire { member: old, if_version: ring.members[&old].version };
        self.insist("a retirement", |ring| !ring.members[&old].is_active(), retire);
    }

    /// Has it begin anew for a generation that is to be formed, and waits until it has.
    pub fn begin_anew(&self, generation: Generation) -> MemberStatus {
        let body = BTreeMap::from([("generation", generation)]);
        assert_eq!(self.post("/v1/recover", &body), (204, String::new()));
        until("the next generation", || {
            self.get("/v1/status").filter(|now: &MemberStatus| now.generation == generation)
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// An argument like `RINGMASTER_NAME=value` is set in the environment.
pub fn spawn(arguments: &[String]) -> Child {
    let mut command = process::Command::new(env!("CARGO_BIN_EXE_ringmaster-node"));
    let (arguments, variables): (Vec<_>, Vec<_>) = arguments.iter().partition(|word| !word.starts_with("RINGMASTER_"));
    command.envs(variables.iter().filter_map(|variable| variable.split_once('=')));
    command.args(arguments).stdin(Stdio::null()).spawn().unwrap()
}

pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begin.elapsed() < PATIENCE, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn formation(nodes: &[Node]) -> Formation {
    let members = nodes.iter().map(|node| {
        let status = node.status();
        let (template, placement) = (String::new(), Placement::default());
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

/// A folder with the ring's secret in it.
pub fn folder(test: &str) -> PathBuf {
    let folder = std::env::temp_dir().join(format!("ringmaster-recover-{test}-{}", process::id()));
    // Once, before any process reads it: a file that is written again is empty for a moment.
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("token"), TOKEN).unwrap();
    folder
}

/// Two copies of one shard and a witness, with so many acknowledged writes.
pub fn cluster(test: &str, writes: usize) -> (PathBuf, Vec<Node>) {
    let folder = folder(test);
    let first = Node::start(&folder, 1, Some(0), "");
    let seed = format!("127.0.0.1:{}", first.ports[1]);
    let nodes = vec![first, Node::start(&folder, 2, Some(0), &seed), Node::start(&folder, 3, None, &seed)];
    assert_eq!(nodes[0].post("/v1/form", &formation(&nodes)).0, 200);
    until("three voters", || nodes[1].get("/v1/ring").filter(|ring: &Ring| ring.voters.len() == 3));
    for write in 0..writes {
        let key = format!("key-{write}");
        until("a write", || nodes[0].command(&["SET", &key, "kept"]).filter(|answer| answer == "+OK"));
    }
    (folder, nodes)
}
