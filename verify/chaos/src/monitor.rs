//! Monitors the members' processes for unplanned exits, memory use and running scans, and saves their logs.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};
use std::fs::File;

use anyhow::ensure;
use parking_lot::Mutex;
use ringmaster_ring::{MemberId, MemberStatus, Slot};
use rustix::process::Pid;

use crate::cluster::Cluster;
use crate::scans::Scan;
use crate::scenario::ALTERED_KEY;

pub struct Monitor<'a> {
    cluster: &'a Cluster,
    members: Mutex<BTreeMap<MemberId, Member>>,
    killed: Mutex<HashSet<Pid>>,
}

struct Member {
    pid: Pid,
    /// Stays readable after the playground has deleted the member's folder.
    log: File,
    peak_bytes: u64,
}

impl<'a> Monitor<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, members: Mutex::default(), killed: Mutex::default() }
    }

    pub fn expect_exit(&self, pid: Pid) {
        self.killed.lock().insert(pid);
    }

    pub fn poll(&self) -> anyhow::Result<()> {
        let mut members = self.members.lock();
        for process in self.cluster.playground.processes() {
            let id = process.member;
            let pid = process.pid;
            let member = match members.entry(id) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Member { pid, log: File::open(&process.log)?, peak_bytes: 0 }),
            };
            let previous = std::mem::replace(&mut member.pid, pid);
            ensure!(previous == pid || self.killed.lock().contains(&previous), "member {id} exited by itself");
            member.peak_bytes = member.peak_bytes.max(peak_bytes(pid).unwrap_or(0));
            let peak = member.peak_bytes;
            let limit = self.cluster.limit_bytes;
            ensure!(peak <= limit, "member {id} used {peak} bytes, and its pod's limit would be {limit}");
        }
        Ok(())
    }

    /// Records the slots of the full syncs and slot migrations that members are receiving.
    pub fn sample_scans(&self) {
        let topology = self.cluster.topology();
        let mut synced = Vec::new();
        let mut migrated = Vec::new();
        for status in topology.processes.iter().filter_map(|process| process.get::<MemberStatus>("/v1/status").ok()) {
            let shard = status.sync.and(status.shard).and_then(|shard| topology.ring.shards.get(&shard));
            synced.extend(shard.iter().flat_map(|shard| &shard.slots));
            migrated.extend(status.imports.iter().map(|import| import.slots));
        }
        self.cluster.scans.set_slots(Scan::FullSync, synced);
        self.cluster.scans.set_slots(Scan::SlotMigration, migrated);
    }

    pub fn peak_bytes(&self) -> u64 {
        self.members.lock().values().map(|member| member.peak_bytes).max().unwrap_or(0)
    }

    /// Copies the logs to the round's directory, and searches them for panics and for reports of copies that differ.
    pub fn save_and_check_logs(&self) -> anyhow::Result<()> {
        let directory = &self.cluster.directory;
        std::fs::write(directory.join("playground.log"), self.cluster.playground.output())?;
        let mut findings = Vec::new();
        for (id, member) in self.members.lock().iter() {
            let log = std::io::read_to_string(&member.log)?;
            std::fs::write(directory.join(format!("member-{id}.log")), &log)?;
            findings.extend(
                log.lines()
                    .find(|line| line.contains("panicked") || self.is_unexpected_difference(line))
                    .map(|line| format!("{id}: {line}")),
            );
        }
        ensure!(findings.is_empty(), "{}", findings.join("\n"));
        Ok(())
    }

    fn is_unexpected_difference(&self, line: &str) -> bool {
        let altered = format!("slot={}", Slot::of_key(ALTERED_KEY.as_bytes()).number());
        line.contains("differs from its primary") && !(self.cluster.scenario.alters_a_copy && line.ends_with(&altered))
    }
}

/// The most memory that a process has held, without its mapped files, which a container can reclaim.
pub fn peak_bytes(pid: Pid) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
    let kibibytes = |name: &str| status.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
    Some(kibibytes("VmHWM:")?.saturating_sub(kibibytes("RssFile:")?) << 10)
}
