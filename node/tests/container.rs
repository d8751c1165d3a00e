//! Tests that real members release fragmented memory and stay within their container's limit. The tests write the
//! limit to a file, and check the peak that the kernel reports. The tests on kind and the soak test run under limits
//! that the kernel enforces.

use redis::Pipeline;
use ringmaster_ring::{Formation, Settings, StorageState};
use tempfile::TempDir;

use crate::support::nodes::{Node, folder, formation, until};

const MIB: u64 = 1 << 20;
const LEVEL: &str = "ringmaster_memory_pressure";

/// Two copies of one shard, and a witness.
struct Shard {
    nodes: Vec<Node>,
    folder: TempDir,
    primary: usize,
    replica: usize,
}

impl Shard {
    /// In the arguments `more`, `{data}` stands for the member's own folder.
    fn new(test: &str, more: &[&str], copy_lag_ms_max: u32) -> Self {
        let folder = folder(&format!("container-{test}"));
        let mut nodes = Vec::<Node>::new();
        for (member, shard) in [(1, Some(0)), (2, Some(0)), (3, None)] {
            let own = folder.path().join(member.to_string());
            std::fs::create_dir_all(&own).unwrap();
            std::fs::write(own.join("memory.max"), "max").unwrap();
            let usual = ["RINGMASTER_CGROUP_DIR={data}", "--outside-port=0", "--log-bytes-max=4194304"];
            let arguments = usual.iter().chain(more).map(|word| word.replace("{data}", own.to_str().unwrap()));
            nodes.push(Node::start_with(&folder, member, shard, "", arguments.collect()));
        }
        let seeds: Vec<String> = nodes.iter().map(Node::seed).collect();
        nodes.iter_mut().for_each(|node| node.arguments.push(format!("--seeds={}", seeds.join(","))));
        let is_loading = |node: &Node| node.status().storage.is_some_and(|disk| disk.state == StorageState::Loading);
        until("the disks", || !nodes.iter().any(is_loading));
        // Long timeouts, so that a member that stalls on a busy machine keeps its role.
        let settings = Settings { copies: 2, lease_ms: 2_000, failover_after_ms: 10_000, ..Settings::default() };
        let formation = Formation { settings: Settings { copy_lag_ms_max, ..settings }, ..formation(&nodes) };
        nodes[0].form(&formation);
        nodes[0].until_three_voters();
        let primary = until("a primary", || (0..2).find(|node| nodes[*node].status().serves));
        let shard = Self { folder, nodes, primary, replica: 1 - primary };
        shard.until_equal();
        shard
    }

    /// Sends a command for each number. In `template`, `#` stands for the number, `%` for the number modulo 50, and `*`
    /// for a value of `value_bytes` bytes.
    fn send(&self, template: &str, value_bytes: usize, numbers: impl Iterator<Item = usize>) {
        let mut connection = self.nodes[self.primary].connect().unwrap();
        let value = "v".repeat(value_bytes);
        for batch in numbers.collect::<Vec<_>>().chunks(500) {
            let mut pipeline = Pipeline::new();
            for number in batch {
                let line = template.replace('#', &number.to_string()).replace('%', &(number % 50).to_string());
                let line = line.replace('*', &value);
                let mut words = line.split(' ');
                pipeline.cmd(words.next().unwrap()).arg(words.collect::<Vec<_>>());
            }
            pipeline.exec(&mut connection).unwrap();
        }
    }

    fn metric(&self, node: usize, name: &str) -> u64 {
        let (_, text) = self.nodes[node].request_as("", "GET", "/metrics", "").unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name}")).parse::<f64>().unwrap() as u64
    }

    /// Reads a size from the member's `/proc/PID/status`.
    fn proc_bytes(&self, node: usize, name: &str) -> u64 {
        self.nodes[node].process.status_kib(name) << 10
    }

    fn peak_bytes(&self, node: usize) -> u64 {
        self.proc_bytes(node, "VmHWM") - self.proc_bytes(node, "RssFile")
    }

    fn set_limit(&self, node: usize, bytes: u64) {
        let file = self.folder.path().join(format!("{}/memory.max", node + 1));
        std::fs::write(file.with_extension("new"), bytes.to_string()).unwrap();
        std::fs::rename(file.with_extension("new"), file).unwrap();
    }

    fn until_equal(&self) {
        let [one, other] = [0, 1].map(|node| &self.nodes[node]);
        until("both copies in sync", || one.status().in_sync && other.status().in_sync);
        let digests = |node: &Node| node.get::<serde_json::Value>("/v1/digests").map(|all| all["digests"].clone());
        until("equal copies", || digests(one).filter(|all| !all.is_null() && Some(all) == digests(other).as_ref()));
    }

    /// Waits until both copies have freed their sparse pages. A member's overhead is then about 20 MiB. Without
    /// defragmentation it would also hold the 55 MiB that were deleted.
    fn until_compact(&self, what: &str) {
        for node in [self.primary, self.replica] {
            let overhead = || self.proc_bytes(node, "RssAnon").saturating_sub(self.nodes[node].status().used_bytes);
            until(&format!("member {node} to free the memory of {what}"), || {
                let overhead = overhead();
                let fragmented = self.metric(node, "ringmaster_memory_fragmented_bytes");
                println!("member {node}: {} MiB beside the data, {} MiB fragmented", overhead / MIB, fragmented / MIB);
                overhead < 48 * MIB && fragmented < 8 * MIB
            });
        }
        self.until_equal();
    }
}

#[test]
fn both_copies_release_the_memory_of_every_type_when_nine_tenths_are_deleted() {
    let shard = Shard::new("types", &[], 20_000);
    // Each case uses about 64 MiB.
    let types = [
        ("SET k# *", "DEL k#", 100, 500_000),
        ("SET k# *", "DEL k#", 3_000, 20_000),
        ("HSET h# a * b * c * d * e * f * g * h *", "DEL h#", 60, 100_000),
        ("HSET h% f# *", "HDEL h% f#", 600, 100_000),
        ("HSETEX h% EX 9000 FIELDS 1 f# *", "HDEL h% f#", 600, 100_000),
        ("SADD s% *#", "SREM s% *#", 600, 100_000),
        ("ZADD z% # *#", "ZREM z% *#", 600, 100_000),
        ("RPUSH l# * * *", "DEL l#", 200, 100_000),
        ("XADD x% #-1 f *", "XDEL x% #-1", 600, 100_000),
    ];
    for (add, delete, value_bytes, count) in types {
        shard.send(add, value_bytes, 0..count);
        assert!(shard.nodes[shard.primary].status().used_bytes > 55 * MIB, "{add}");
        shard.send(delete, value_bytes, (0..count).filter(|number| number % 11 != 0));
        shard.until_compact(add);
        shard.send("FLUSHALL", 0, 0..1);
    }
}

#[test]
fn data_that_was_loaded_from_disk_is_defragmented_too_unless_that_is_switched_off() {
    let mut shard = Shard::new("loaded", &["--storage-dir={data}/shard", "--storage-lasts=true"], 20_000);
    shard.send("SET k# *", 1_000, 0..80_000);
    shard.until_equal();
    let replica = &mut shard.nodes[shard.replica];
    until("the disk", || replica.status().storage.filter(|disk| disk.synced.seq >= replica.status().position.seq));
    replica.restart();
    shard.until_equal();
    shard.send("CONFIG SET activedefrag no", 0, 0..1);
    shard.send("DEL k#", 0, (0..80_000).filter(|number| number % 11 != 0));
    for node in 0..2 {
        until("the count", || shard.metric(node, "ringmaster_memory_fragmented_bytes") > 60 * MIB);
    }
    shard.send("CONFIG SET activedefrag yes", 0, 0..1);
    shard.until_compact("loaded strings");
}

#[test]
fn a_primary_evicts_for_a_replica_with_less_memory_until_the_replica_is_resized() {
    let shard = Shard::new("smaller", &["--memory-max=209715200", "--policy=allkeys-lru"], 20_000);
    let primary = shard.primary;
    let replica = shard.replica;
    let limit = 160 * MIB;
    shard.set_limit(replica, limit);
    for (value_bytes, count) in [(500, 300_000), (1_100, 150_000), (5_000, 40_000)] {
        shard.send(&format!("SET {value_bytes}:# *"), value_bytes, 0..count);
    }
    shard.until_equal();
    assert!(shard.peak_bytes(replica) < limit, "{} bytes", shard.peak_bytes(replica));
    let kept = shard.nodes[primary].status().used_bytes;
    assert!((70 * MIB..limit).contains(&kept), "{kept} bytes of data");
    assert_eq!([primary, replica].map(|node| shard.metric(node, LEVEL)), [0, 3]);
    assert_eq!(shard.metric(replica, "ringmaster_evicted_keys_total"), 0);
    shard.set_limit(replica, 600 * MIB);
    until("the full size", || shard.metric(primary, "ringmaster_max_bytes") == 200 * MIB);
}

#[test]
fn without_eviction_a_full_container_refuses_writes_and_keeps_all_that_were_acknowledged() {
    let shard = Shard::new("noeviction", &["--memory-max=209715200", "--policy=noeviction"], 20_000);
    let limit = 160 * MIB;
    (0..2).for_each(|node| shard.set_limit(node, limit));
    let mut connection = shard.nodes[shard.primary].connect().unwrap();
    let value = vec![b'v'; 10_300];
    let mut set = |number: usize| redis::cmd("SET").arg(number).arg(&value).exec(&mut connection);
    let (written, error) = (0..).find_map(|number| set(number).err().map(|error| (number, error))).unwrap();
    assert_eq!((error.code(), written > 6_000), (Some("OOM"), true), "after {written} keys");
    shard.until_equal();
    for node in 0..2 {
        assert!(shard.peak_bytes(node) < limit, "{} bytes", shard.peak_bytes(node));
        assert_eq!(shard.nodes[node].status().keys, written as u64);
    }
    shard.send("DEL #", 0, (0..written).step_by(2));
    until("room for a write", || set(0).ok());
}

#[test]
fn a_replica_whose_container_is_full_stays_in_sync_while_its_primary_refuses_writes() {
    let shard = Shard::new("full", &["--policy=noeviction"], 20_000);
    let primary = &shard.nodes[shard.primary];
    let replica = shard.replica;
    shard.send("SET k# *", 1_000, 0..20_000);
    shard.until_equal();
    shard.set_limit(replica, shard.proc_bytes(replica, "RssAnon") / 2);
    until("the primary to refuse", || primary.command(&["SET", "a", "1"]).filter(|reply| reply.starts_with("-OOM")));
    assert_eq!(primary.command(&["DEL", "k1"]).as_deref(), Some(":1"));
    shard.until_equal();
    shard.set_limit(replica, 600 * MIB);
    primary.until_reply(&["SET", "a", "1"], "+OK");
}

/// Restarts the replica without data, in a container that is too small for its primary's data.
fn restart_too_small(test: &str, policy: &str) -> Shard {
    let mut shard = Shard::new(test, &[policy, "--sync-bytes-per-second=40000000"], 1_000);
    shard.send("SET k# *", 1_000, 0..160_000);
    shard.set_limit(shard.replica, 128 * MIB);
    shard.nodes[shard.replica].restart();
    shard
}

#[test]
fn a_primary_evicts_until_a_new_replica_fits() {
    let shard = restart_too_small("fits", "--policy=allkeys-lru");
    shard.until_equal();
    assert!(shard.peak_bytes(shard.replica) < 128 * MIB && shard.nodes[shard.replica].status().keys > 50_000);
}

#[test]
fn without_eviction_a_replica_that_cannot_fit_stays_out_of_sync_and_alive_until_it_is_resized() {
    let shard = restart_too_small("unfit", "--policy=noeviction");
    let primary = &shard.nodes[shard.primary];
    let replica = shard.replica;
    until("a full replica", || shard.nodes[replica].status().used_bytes > 100 * MIB);
    primary.until_reply(&["SET", "a", "1"], "+OK");
    shard.send("SET more# *", 1_000, 0..20_000);
    // Without the memory limit, a full sync would have finished in this time.
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert!(!shard.nodes[replica].status().in_sync && shard.peak_bytes(replica) < 128 * MIB);
    shard.set_limit(replica, 600 * MIB);
    shard.until_equal();
    assert_eq!(primary.status().keys, 180_001);
}
