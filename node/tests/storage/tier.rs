//! Tests the disk tier, with members whose data is larger than their memory.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;

use ringmaster_ring::*;
use ringmaster_testkit::ports::free_port;
use rustix::process::Signal;

use super::cluster::StorageCluster;
use crate::support::nodes::{TIMEOUT, until};

const MEMORY_BYTES: u64 = 4 << 20;
const SMALL: [&str; 3] = ["--memory-max=4194304", "--storage-tier-size=16777216", "--policy=noeviction"];
/// Enough keys to fill the memory three times.
const KEYS: usize = 3_000;

fn key(number: usize) -> String {
    format!("{{{}}}{number}", number / 10)
}

fn value(number: usize) -> String {
    format!("{number:04000}")
}

fn for_each_hundred(keys: Range<usize>, mut with: impl FnMut(Range<usize>)) {
    keys.clone().step_by(100).for_each(|first| with(first..keys.end.min(first + 100)));
}

fn fill(cluster: &StorageCluster, keys: Range<usize>) {
    let mut client = cluster.client(cluster.primary()).unwrap();
    for_each_hundred(keys, |numbers| {
        let mut sets = redis::pipe();
        numbers.for_each(|number| _ = sets.set(key(number), value(number)));
        sets.exec(&mut client).unwrap();
    });
}

fn assert_has(cluster: &StorageCluster, keys: Range<usize>) {
    let mut client = cluster.client(cluster.primary()).unwrap();
    for_each_hundred(keys, |numbers| {
        let mut gets = redis::pipe();
        numbers.clone().for_each(|number| _ = gets.get(key(number)));
        assert!(gets.query::<Vec<String>>(&mut client).unwrap().into_iter().eq(numbers.map(value)));
    });
}

fn count(cluster: &StorageCluster, node: usize, field: &str) -> u64 {
    cluster.info(node, field).parse().unwrap()
}

fn assert_is_tiered(cluster: &StorageCluster, node: usize) {
    until("room in memory", || cluster.nodes[node].status().used_bytes <= MEMORY_BYTES);
    assert!(cluster.storage(node).tier.unwrap().used_bytes > MEMORY_BYTES);
}

/// The numbers of the keys whose values are cold (only on disk) at a member.
fn cold_keys(cluster: &StorageCluster, node: usize) -> impl Iterator<Item = usize> {
    let mut client = cluster.client(node).unwrap();
    (0..KEYS).filter(move |number| {
        redis::cmd("MEMORY").arg("USAGE").arg(key(*number)).query::<u64>(&mut client).unwrap() < 200
    })
}

/// Sends a request, half-closes the connection, and returns the whole response.
fn send_and_close(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let mut reply = String::new();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    stream.read_to_string(&mut reply).unwrap();
    reply
}

#[test]
fn every_kind_of_request_gets_cold_values_and_the_replica_follows() {
    let cluster = StorageCluster::new("tier-requests", &SMALL);
    fill(&cluster, 0..KEYS);
    (0..2).for_each(|node| assert_is_tiered(&cluster, node));
    assert_has(&cluster, 0..KEYS);
    let primary = cluster.primary();
    let mut client = cluster.client(primary).unwrap();
    let mut cold = cold_keys(&cluster, primary);
    let mut next = || cold.next().map(|number| (key(number), value(number))).unwrap();

    let (key, value) = next();
    assert_eq!(
        send_and_close(cluster.nodes[primary].ports[0], &format!("GET {key}\r\n")),
        format!("$4000\r\n{value}\r\n")
    );
    let (key, value) = next();
    let replies: (u64, String) = redis::pipe().atomic().append(&key, "!").get(&key).query(&mut client).unwrap();
    assert_eq!(replies, (4_001, value + "!"));
    let (key, value) = next();
    assert_eq!(cluster.ask::<String>(primary, &["EVAL", "return redis.call('GET', KEYS[1])", "1", &key]), value);
    for _ in 0..200 {
        assert_eq!(redis::cmd("APPEND").arg(next().0).arg("!").query::<u64>(&mut client).unwrap(), 4_001);
    }
    assert_eq!(count(&cluster, primary, "tier_held_reads"), 0);
    // Other file systems may not support asynchronous reads.
    let is_ext4 = rustix::fs::statfs(cluster.directory(primary)).unwrap().f_type == libc::EXT4_SUPER_MAGIC;
    assert!(count(&cluster, primary, "tier_async_reads") >= 200 || !is_ext4);
    let (key, value) = next();
    assert_eq!(cluster.ask::<String>(primary, &["EVAL", "return redis.call('GET', ARGV[1])", "0", &key]), value);
    assert!(count(&cluster, 1 - primary, "tier_reads") > 0);
    cluster.assert_copies_are_equal();

    cluster.ask::<()>(primary, &["FLUSHALL"]);
    (0..2).for_each(|node| until("no segments", || count(&cluster, node, "tier_file_bytes") == 0));
}

#[test]
fn memcached_and_http_get_cold_values() {
    let mut cluster = StorageCluster::new("tier-protocols", &SMALL);
    let ports = [(); 2].map(|()| free_port());
    cluster.nodes[0]
        .arguments
        .extend([format!("--memcached-port={}", ports[0]), format!("--http-api-port={}", ports[1])]);
    cluster.signal(0, Signal::KILL);
    cluster.restart(0);
    let primary = cluster.settle();
    fill(&cluster, 0..KEYS);
    assert_is_tiered(&cluster, primary);
    let numbers: Vec<usize> = cold_keys(&cluster, primary).take(41).collect();
    let keys: Vec<String> = numbers[1..].iter().map(|number| key(*number)).collect();
    let items = numbers[1..].iter().map(|number| format!("VALUE {} 0 4000\r\n{}\r\n", key(*number), value(*number)));
    assert!(send_and_close(ports[0], &format!("get {}\r\n", keys.join(" "))) == items.collect::<String>() + "END\r\n");
    let path = key(numbers[0]).replace('{', "%7B").replace('}', "%7D");
    let reply =
        send_and_close(ports[1], &format!("GET /keys/{path} HTTP/1.1\r\nHost: cache\r\nConnection: close\r\n\r\n"));
    assert!(reply.ends_with(&value(numbers[0])), "{reply}");
}

#[test]
fn cold_values_are_in_snapshots_and_full_syncs_and_come_back_after_a_power_cut() {
    let mut cluster = StorageCluster::new("tier-restarts", &[&SMALL[..], &[super::ALWAYS]].concat());
    // Make the log so long that the replica gets a full sync instead of the log.
    let megabyte = "v".repeat(1 << 20);
    (0..65).for_each(|_| cluster.ask::<()>(cluster.primary(), &["SET", "overwritten", &megabyte]));
    fill(&cluster, 0..KEYS - 500);
    (0..2).for_each(|node| cluster.snapshot(node));
    fill(&cluster, KEYS - 500..KEYS);
    cluster.kill_all();
    cluster.restart_all();
    let primary = cluster.settle();
    assert_is_tiered(&cluster, primary);
    assert_has(&cluster, 0..KEYS);

    let replica = 1 - primary;
    let reads = count(&cluster, primary, "tier_reads");
    cluster.signal(replica, Signal::KILL);
    cluster.nodes[replica].process.wait().unwrap();
    std::fs::remove_dir_all(cluster.directory(replica)).unwrap();
    cluster.restart(replica);
    cluster.settle();
    assert_is_tiered(&cluster, replica);
    assert!(count(&cluster, primary, "tier_reads") > reads + 1_000);
    cluster.assert_copies_are_equal();
    cluster.signal(primary, Signal::KILL);
    assert_has(&cluster, 0..KEYS);
}

#[test]
fn a_damaged_segment_is_reported_and_a_restart_recovers_its_values() {
    let mut cluster = StorageCluster::new("tier-damage", &SMALL);
    fill(&cluster, 0..KEYS);
    let primary = cluster.primary();
    assert_is_tiered(&cluster, primary);
    // More values may still be moving to disk, so choose the key first, and overwrite the files without truncating
    // them.
    let lost = key(cold_keys(&cluster, primary).next().unwrap());
    for (path, bytes) in super::files(&cluster.directory(primary).join("tier")) {
        std::fs::File::options().write(true).open(path).unwrap().write_all(&vec![b'7'; bytes.len()]).unwrap();
    }
    let error = redis::cmd("GET").arg(lost).query::<String>(&mut cluster.client(primary).unwrap()).unwrap_err();
    assert_eq!(error.code(), Some("IOERR"));
    let problem = cluster.storage(primary).problem.unwrap();
    assert!(problem.cause == StorageCause::Damaged && problem.message.contains("tier-"), "{problem:?}");

    until("the process to end", || cluster.nodes[primary].process.try_wait().unwrap());
    cluster.restart(primary);
    cluster.settle();
    assert_eq!(cluster.storage(primary).problem, None);
    cluster.signal(1 - primary, Signal::KILL);
    assert_has(&cluster, 0..KEYS);
}

#[test]
fn an_unwritable_tier_is_reported_and_resumes_once_it_is_writable() {
    let cluster = StorageCluster::new("tier-blocked", &SMALL);
    let primary = cluster.primary();
    let directory = cluster.directory(primary).join("tier");
    std::fs::write(&directory, "a file in the place of the directory").unwrap();
    let mut client = cluster.client(primary).unwrap();
    let mut set = |number| redis::cmd("SET").arg(key(number)).arg(value(number)).exec(&mut client);
    let (written, error) = (0..KEYS).find_map(|number| Some((number, set(number).err()?))).unwrap();
    assert_eq!(error.code(), Some("OOM"));
    assert_eq!(cluster.storage(primary).problem.unwrap().cause, StorageCause::IoError);
    assert_has(&cluster, 0..written);

    std::fs::remove_file(directory).unwrap();
    until("no problem", || cluster.storage(primary).problem.is_none());
    fill(&cluster, written..KEYS);
    assert_has(&cluster, 0..KEYS);
}
