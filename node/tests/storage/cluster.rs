//! A fixture of real members with storage, and of clients that record which writes were acknowledged.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::{Connection, FromRedisValue, RedisResult};
use ringmaster_ring::*;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::nodes::{Node, folder, formation, spawn, until};

/// The number of concurrent writers. Each pushes 0, 1, 2, … to its own list.
pub const WRITERS: usize = 4;

pub struct StorageCluster {
    /// Two members with data, and a witness.
    pub nodes: Vec<Node>,
    folder: TempDir,
}

impl StorageCluster {
    /// One shard with two copies.
    pub fn new(test: &str, more: &[&str]) -> Self {
        Self::with_shards(test, 1, more)
    }

    /// With two shards, each shard has one copy.
    pub fn with_shards(test: &str, shards: u16, more: &[&str]) -> Self {
        let folder = folder(&format!("storage-{test}"));
        let mut nodes = Vec::<Node>::new();
        for (member, shard) in [(1, Some(0)), (2, Some(u32::from(shards) - 1)), (3, None)] {
            let mut arguments = vec!["--outside-port=0".to_owned(), "--storage-lasts=true".to_owned()];
            let shard_dir = format!("{}/{member}/shard", folder.path().display());
            arguments.push(format!("--storage-dir={shard_dir}"));
            // Member 2 keeps its write log in a separate directory.
            arguments.extend((member == 2).then(|| format!("--storage-log-dir={shard_dir}/log")));
            arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
            nodes.push(Node::start_with(&folder, member, shard, "", arguments));
        }
        let seeds: Vec<String> = nodes.iter().map(Node::seed).collect();
        // These arguments apply to restarted processes. Raft's logging is off, because it would log every message to a
        // voter that is still down.
        for node in &mut nodes {
            node.arguments.retain(|argument| !argument.starts_with("--log="));
            node.arguments.extend([format!("--seeds={}", seeds.join(",")), "--log=warn,openraft=off".to_owned()]);
        }
        let cluster = Self { folder, nodes };
        (0..2).for_each(|node| cluster.until_writing(node));
        let slots = SlotRange::split(shards).into_iter().zip(0..).map(|(range, shard)| (ShardId(shard), vec![range]));
        // Long timeouts, so that a member that stalls on a busy machine keeps its role.
        let settings = Settings { copies: 2 / shards, copy_lag_ms_max: 20_000, ..Settings::default() };
        let settings = Settings { on_data_loss: OnDataLoss::Wait, lease_ms: 500, failover_after_ms: 2_000, ..settings };
        let formation = Formation { shards: slots.collect(), settings, ..formation(&cluster.nodes) };
        cluster.nodes[0].form(&formation);
        cluster.nodes.iter().for_each(Node::until_three_voters);
        cluster.settle();
        cluster
    }

    pub fn directory(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("{}/shard", node + 1))
    }

    pub fn storage(&self, node: usize) -> StorageStatus {
        self.nodes[node].status().storage.unwrap()
    }

    pub fn until_writing(&self, node: usize) {
        until("the disk is written", || self.storage(node).state == StorageState::Writing);
    }

    /// Waits until both members are in sync and one serves. Returns the index of the primary.
    pub fn settle(&self) -> usize {
        (0..2).for_each(|node| until("a member in sync", || self.nodes[node].status().in_sync));
        self.primary()
    }

    pub fn primary(&self) -> usize {
        let serves = |node: &usize| self.nodes[*node].get("/v1/status").is_some_and(|it: MemberStatus| it.serves);
        until("a primary", || (0..2).find(serves))
    }

    pub fn until_synced(&self, node: usize) {
        let position = self.nodes[node].status().position;
        until("an fsync", || self.storage(node).synced >= position);
    }

    pub fn shard(&self) -> Shard {
        self.nodes[self.primary()].get::<Ring>("/v1/ring").unwrap().shards[&ShardId(0)].clone()
    }

    pub fn signal(&self, node: usize, signal: Signal) {
        self.nodes[node].process.signal(signal);
    }

    /// Stops and then kills all members, so that none can notice the failure of another.
    pub fn kill_all(&self) {
        [Signal::STOP, Signal::KILL].into_iter().for_each(|signal| (0..3).for_each(|node| self.signal(node, signal)));
    }

    pub fn restart(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        node.process.wait().unwrap();
        node.process = spawn(&node.arguments);
    }

    pub fn restart_all(&mut self) {
        (0..3).for_each(|node| self.restart(node));
    }

    pub fn client(&self, node: usize) -> RedisResult<Connection> {
        self.nodes[node].connect()
    }

    pub fn ask<T: FromRedisValue>(&self, node: usize, words: &[&str]) -> T {
        redis::cmd(words[0]).arg(&words[1..]).query(&mut self.client(node).unwrap()).unwrap()
    }

    /// Reads a field of `INFO persistence`.
    pub fn info(&self, node: usize, field: &str) -> String {
        let info: String = self.ask(node, &["INFO", "persistence"]);
        info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap().to_owned()
    }

    pub fn snapshot(&self, node: usize) {
        let before = self.info(node, "rdb_saves");
        assert_eq!(self.ask::<String>(node, &["BGSAVE"]), "Background saving started");
        until("a snapshot", || self.info(node, "rdb_saves") != before);
    }

    pub fn assert_copies_are_equal(&self) {
        let digests = |node: usize| self.nodes[node].get::<BTreeMap<String, serde_json::Value>>("/v1/digests").unwrap();
        let [one, other] =
            until("one position", || Some([0, 1].map(digests)).filter(|[a, b]| a["position"] == b["position"]));
        assert_eq!(one["digests"], other["digests"]);
    }

    /// Runs the writers while `meanwhile` runs. The callback that `meanwhile` gets waits until each writer has that
    /// many more acknowledged writes. Returns the acknowledged length of each list.
    pub fn under_writes(&self, meanwhile: impl FnOnce(&dyn Fn(u64))) -> [u64; WRITERS] {
        let lengths = self.lengths().map(AtomicU64::new);
        let stop = AtomicBool::new(false);
        let write = |writer: usize| -> RedisResult<()> {
            let mut client = self.client(self.primary())?;
            let length = &lengths[writer];
            while !stop.load(Ordering::Relaxed) {
                let next = length.load(Ordering::Relaxed);
                length.store(redis::cmd("RPUSH").arg(list(writer)).arg(next).query(&mut client)?, Ordering::Relaxed);
                std::thread::sleep(Duration::from_micros(200));
            }
            Ok(())
        };
        let now = || lengths.each_ref().map(|length| length.load(Ordering::Relaxed));
        let await_writes = |more| {
            let before = now();
            until("writes", || now().iter().zip(before).all(|(now, before)| *now >= before + more));
        };
        std::thread::scope(|threads| {
            (0..WRITERS).for_each(|writer| drop(threads.spawn(move || write(writer))));
            let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| meanwhile(&await_writes)));
            stop.store(true, Ordering::Relaxed);
            ran.unwrap();
        });
        now()
    }

    /// Returns the length of each list. Asserts that no list has a gap or a duplicate.
    pub fn lengths(&self) -> [u64; WRITERS] {
        let primary = self.primary();
        std::array::from_fn(|writer| {
            let elements: Vec<u64> = self.ask(primary, &["LRANGE", &list(writer), "0", "-1"]);
            assert!(elements.iter().copied().eq(0..elements.len() as u64), "{}: {elements:?}", list(writer));
            elements.len() as u64
        })
    }

    /// Asserts that each list has all acknowledged writes, and at most the one write that was in flight.
    pub fn assert_has(&self, acknowledged: [u64; WRITERS]) {
        let found = self.lengths();
        let is_kept = found.iter().zip(acknowledged).all(|(found, acked)| (acked..=acked + 1).contains(found));
        assert!(is_kept, "{acknowledged:?} were acknowledged, and {found:?} are there");
    }
}

fn list(writer: usize) -> String {
    format!("ledger-{writer}")
}
