//! Tests persistence with real processes, which are killed and restarted on the same directories.

mod cluster;
mod tier;

use std::collections::BTreeMap;
use std::path::Path;

use crate::support::nodes::{spawn, succession, until};
use cluster::StorageCluster;
use ringmaster_ring::*;
use rustix::process::Signal;

const ALWAYS: &str = "--storage-sync=always";
/// A small backlog, so that a member that was down has missed more records than the primary keeps in memory.
const SHORT_LOG: &str = "--log-bytes-max=262144";
const LIBRARY: &str = "#!lua name=kept\nredis.register_function('seven', function() return 7 end)";

/// Writes one megabyte, waiting for each write to be acknowledged before the next.
fn fill(cluster: &StorageCluster, node: usize) {
    let mut client = cluster.client(node).unwrap();
    let value = "v".repeat(10_000);
    for key in 0..100 {
        redis::cmd("SET").arg(format!("fill-{key}")).arg(&value).exec(&mut client).unwrap();
    }
}

fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let paths = std::fs::read_dir(directory).unwrap().map(|file| file.unwrap().path()).filter(|path| path.is_file());
    paths.map(|path| (path.display().to_string(), std::fs::read(&path).unwrap())).collect()
}

#[test]
fn with_always_no_acknowledged_write_is_lost_when_all_members_are_killed() {
    let mut cluster = StorageCluster::new("always", &[ALWAYS]);
    let primary = cluster.primary();
    cluster.ask::<()>(primary, &["SET", "flushed", "1"]);
    cluster.ask::<()>(primary, &["FLUSHALL"]);
    cluster.ask::<()>(primary, &["FUNCTION", "LOAD", LIBRARY]);
    cluster.ask::<()>(primary, &["SET", "expires", "1", "EXAT", "4000000000"]);
    let script: String = cluster.ask(primary, &["SCRIPT", "LOAD", "return 8"]);
    // Round 0 recovers from the log alone, round 1 from snapshots taken under writes, and round 2 from those snapshots
    // again.
    for round in 0..3 {
        let acknowledged = cluster.under_writes(|await_writes| {
            await_writes(20);
            if round == 1 {
                (0..2).for_each(|node| cluster.snapshot(node));
                await_writes(5);
            }
            cluster.kill_all();
        });
        cluster.restart_all();
        let primary = cluster.settle();
        cluster.assert_has(acknowledged);
        cluster.assert_copies_are_equal();
        assert_eq!(cluster.ask::<u8>(primary, &["FCALL", "seven", "0"]), 7);
        assert_eq!(cluster.ask::<u8>(primary, &["EVALSHA", &script, "0"]), 8);
        assert_eq!(cluster.ask::<u8>(primary, &["EXISTS", "flushed"]), 0);
        assert_eq!(cluster.ask::<u64>(primary, &["EXPIRETIME", "expires"]), 4_000_000_000);
        let shard = cluster.shard();
        assert_eq!((shard.losses, shard.disks.tails_lost), (0, 0));
    }
}

#[test]
fn with_every_second_synced_writes_survive_a_crash_and_a_clean_shutdown_loses_nothing() {
    let mut cluster = StorageCluster::new("second", &[]);
    let mut synced = [0; cluster::WRITERS];
    cluster.under_writes(|await_writes| {
        await_writes(20);
        synced = cluster.lengths();
        cluster.until_synced(cluster.primary());
        await_writes(5);
        cluster.kill_all();
    });
    cluster.restart_all();
    cluster.settle();
    let found = cluster.lengths();
    assert!(found.iter().zip(synced).all(|(found, synced)| *found >= synced), "{found:?} of {synced:?}");
    cluster.assert_copies_are_equal();
    assert_eq!((cluster.shard().losses, cluster.shard().disks.tails_lost), (0, 1));

    let acknowledged = cluster.under_writes(|await_writes| {
        await_writes(20);
        cluster.nodes.iter().for_each(|node| assert!(node.post("/v1/disband", &()).0 < 300));
        (0..3).for_each(|node| cluster.signal(node, Signal::TERM));
        until("their end", || cluster.nodes.iter().all(|node| node.get::<Ring>("/v1/ring").is_none()));
    });
    cluster.nodes.iter_mut().for_each(|node| assert!(node.process.wait().unwrap().success()));
    cluster.restart_all();
    cluster.settle();
    cluster.assert_has(acknowledged);
    assert_eq!(cluster.shard().disks.tails_lost, 1, "the ring knows that nothing more was lost");
}

#[test]
fn writes_that_waitaof_has_confirmed_survive_a_crash_of_all_members() {
    let mut cluster = StorageCluster::new("waitaof", &[]);
    let primary = cluster.primary();
    let at_replica = redis::cmd("WAITAOF").arg(&[0, 0, 0]).exec(&mut cluster.client(1 - primary).unwrap());
    assert!(at_replica.unwrap_err().to_string().contains("cannot be used with replica instances"));
    let mut client = cluster.client(primary).unwrap();
    for number in 0..20 {
        let mut requests = redis::pipe();
        requests.set("key", number).ignore().cmd("WAITAOF").arg(&[1, 1, 0]);
        assert_eq!(requests.query::<[[u8; 2]; 1]>(&mut client).unwrap(), [[1, 1]]);
    }
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(cluster.ask::<u8>(cluster.settle(), &["GET", "key"]), 19);
}

#[test]
fn a_restarted_member_gets_only_what_it_missed_also_from_the_disk_of_its_primary() {
    let mut cluster = StorageCluster::new("missed", &[SHORT_LOG, ALWAYS]);
    let primary = cluster.primary();
    let replica = 1 - primary;
    let acknowledged = cluster.under_writes(|await_writes| await_writes(10));
    cluster.nodes[replica].kill();
    fill(&cluster, primary);
    cluster.restart(replica);
    cluster.settle();
    cluster.assert_copies_are_equal();
    cluster.assert_has(acknowledged);
    // A full sync would have been followed by a snapshot, so `rdb_saves` shows that there was none.
    assert_eq!([cluster.info(replica, "rdb_last_load_keys_loaded"), cluster.info(replica, "rdb_saves")], ["4", "0"]);
}

#[test]
fn a_tail_that_was_never_acknowledged_does_not_survive_and_costs_no_full_sync() {
    let mut cluster = StorageCluster::new("tail", &[]);
    let primary = cluster.primary();
    let acknowledged = cluster.under_writes(|await_writes| await_writes(10));
    cluster.signal(1 - primary, Signal::STOP);
    // Write more than the socket buffers between the two members hold.
    let mut client = cluster.client(primary).unwrap();
    let before = cluster.nodes[primary].status().position;
    let write = redis::cmd("SETRANGE").arg("tail").arg(0).arg(vec![7_u8; 24 << 20]).get_packed_command();
    client.send_packed_command(&write).unwrap();
    until("the tail on the disk", || cluster.storage(primary).synced > before);
    cluster.nodes[primary].kill();
    cluster.signal(1 - primary, Signal::CONT);
    assert_eq!(cluster.primary(), 1 - primary);
    cluster.ask::<()>(1 - primary, &["SET", "in its place", "1"]);
    cluster.restart(primary);
    cluster.settle();
    cluster.assert_copies_are_equal();
    assert_eq!([cluster.info(primary, "rdb_last_load_keys_loaded"), cluster.info(primary, "rdb_saves")], ["4", "0"]);

    // The unacknowledged write has also been removed from the former primary's disk.
    cluster.until_synced(primary);
    cluster.kill_all();
    std::fs::remove_dir_all(cluster.directory(1 - primary)).unwrap();
    cluster.restart_all();
    assert_eq!(cluster.settle(), primary);
    cluster.assert_has(acknowledged);
    assert_eq!(
        [["EXISTS", "tail"], ["EXISTS", "in its place"]].map(|words| cluster.ask::<u8>(primary, &words)),
        [0, 1]
    );
}

#[test]
fn the_disk_of_a_fully_synced_replica_is_enough_to_recover_the_shard() {
    let mut cluster = StorageCluster::new("synced", &[SHORT_LOG, ALWAYS]);
    let primary = cluster.primary();
    let replica = 1 - primary;
    fill(&cluster, primary);
    cluster.nodes[replica].kill();
    std::fs::remove_dir_all(cluster.directory(replica)).unwrap();
    cluster.restart(replica);
    let acknowledged = cluster.under_writes(|await_writes| {
        cluster.settle();
        assert_eq!(cluster.info(replica, "rdb_saves"), "1");
        await_writes(10);
        cluster.kill_all();
    });
    std::fs::remove_dir_all(cluster.directory(primary)).unwrap();
    cluster.restart_all();
    assert_eq!(cluster.settle(), replica);
    cluster.assert_has(acknowledged);
    assert_eq!(cluster.ask::<u64>(replica, &["DBSIZE"]), 104);
}

#[test]
fn slots_that_have_just_migrated_are_recovered_at_their_new_shard() {
    let mut cluster = StorageCluster::with_shards("moved", 2, &[]);
    let slot = Slot::of_key(b"b");
    let keys = ["{b}one", "{b}two"];
    until("the first shard", || cluster.nodes[0].status().serves);
    keys.iter().for_each(|key| cluster.ask::<()>(0, &["SET", key, "moved"]));
    let slots = SlotRange { first: slot, last: slot };
    let begun = cluster.nodes[0].post("/v1/propose", &Command::MoveSlots { slots, from: ShardId(0), to: ShardId(1) });
    assert_eq!(begun.0, 200, "{}", begun.1);
    let has_moved = |ring: &Ring| ring.shards[&ShardId(1)].slots.iter().any(|range| range.contains(slot));
    until("the move", || cluster.nodes[1].get("/v1/ring").filter(has_moved));
    cluster.kill_all();
    cluster.restart_all();
    for key in keys {
        cluster.nodes[1].until_reply(&["GET", key], "moved");
    }
    until("the source to drop them", || Some(cluster.nodes[0].status()).filter(|it| it.serves && it.keys == 0));
}

#[test]
fn damaged_and_foreign_files_are_reported_and_left_alone_while_the_member_serves_from_memory() {
    let mut cluster = StorageCluster::new("unusable", &[]);
    let acknowledged = cluster.under_writes(|await_writes| await_writes(10));
    cluster.snapshot(0);
    for cause in [StorageCause::Damaged, StorageCause::Foreign] {
        cluster.nodes[0].kill();
        let directory = cluster.directory(0);
        if cause == StorageCause::Damaged {
            let (path, mut bytes) = files(&directory).into_iter().find(|(path, _)| path.contains("snap-")).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(path, bytes).unwrap();
        } else {
            std::fs::copy(cluster.directory(1).join("MANIFEST"), directory.join("MANIFEST")).unwrap();
        }
        let before = files(&directory);
        cluster.restart(0);
        cluster.settle();
        cluster.assert_copies_are_equal();
        cluster.assert_has(acknowledged);
        let StorageStatus { state, problem, .. } = cluster.storage(0);
        assert_eq!((state, problem.unwrap().cause), (StorageState::Stopped, cause));
        assert_eq!(cluster.info(0, "storage_problem"), format!("{cause:?}"));
        let metrics = cluster.nodes[0].request_as("", "GET", "/metrics", "").unwrap().1;
        assert!(metrics.contains(&format!("ringmaster_storage_problem{{cause=\"{cause:?}\"}} 1")), "{metrics}");
        assert!(files(&directory) == before, "the files have changed");
    }

    // A second process on the same directories waits for the first one to exit.
    let boot = cluster.nodes[1].status().presence.boot;
    let second = spawn(&cluster.nodes[1].arguments);
    let mut first = std::mem::replace(&mut cluster.nodes[1].process, second);
    std::thread::sleep(std::time::Duration::from_millis(300));
    let has_exited = cluster.nodes[1].process.try_wait().unwrap().is_some();
    first.kill().unwrap();
    first.wait().unwrap();
    assert!(!has_exited && cluster.nodes[1].status().presence.boot != boot);
}

#[test]
fn a_recovered_member_keeps_its_files_in_the_next_generation() {
    let mut cluster = StorageCluster::new("anew", &[ALWAYS]);
    let acknowledged = cluster.under_writes(|await_writes| await_writes(10));
    [0, 2].into_iter().for_each(|node| cluster.nodes[node].kill_and_wipe());
    let survivor = &cluster.nodes[1];
    until("it to miss the others", || survivor.status().ring_leader.is_none());
    survivor.recover(Generation(2));
    cluster.until_writing(1);
    let now = survivor.status();
    let former = survivor.get("/v1/ring").unwrap();
    assert_eq!(survivor.post("/v1/succeed", &succession(former, &now)).0, 200);
    cluster.assert_has(acknowledged);
    let acknowledged = cluster.under_writes(|await_writes| await_writes(10));
    cluster.nodes[1].kill();
    cluster.restart(1);
    cluster.assert_has(acknowledged);
    assert_eq!(cluster.info(1, "rdb_saves"), "0");
}
