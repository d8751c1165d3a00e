//! Tests what a retired member does with its data. It uses real processes, because it measures their memory.

use std::time::Duration;

use crate::support::nodes::{Node, cluster, until};
use ringmaster_ring::*;
use rustix::process::Signal;

const SHARD: ShardId = ShardId(0);
const VALUES: u64 = 1_000;
const VALUE_KIB: u64 = 100;

/// Freeing the memory would delay the clients whose requests the member still forwards.
#[test]
fn a_retired_member_drops_its_keys_but_does_not_free_their_memory_before_it_exits() {
    let (folder, mut nodes) = cluster("retired", 0);
    let old = nodes[0].member;
    let spare = MemberId(4);
    let value = "v".repeat(VALUE_KIB as usize * 1024);
    for key in 0..VALUES {
        nodes[0].until_reply(&["SET", &key.to_string(), &value], "+OK");
    }
    let configure = |ring: &Ring| Command::Configure {
        if_version: ring.settings_version,
        settings: Settings { linger_s: 1, ..ring.settings.clone() },
    };
    nodes[1].propose_until("a short linger", |ring| ring.settings.linger_s == 1, configure);
    nodes[1].reserve_spare(SHARD, old, spare);
    nodes.push(Node::start(&folder, spare.0, Some(0), &nodes[1].seed()));
    nodes[1].swap_in(SHARD, old, spare);

    until("its keys to go", || nodes[0].status().keys == 0);
    assert_eq!(nodes[3].status().keys, VALUES);
    // Any freed memory would have been returned to the kernel in this time.
    std::thread::sleep(Duration::from_secs(3));
    let kept_kib = nodes[0].process.status_kib("RssAnon") + nodes[0].process.status_kib("VmSwap");
    assert!(kept_kib >= VALUES * VALUE_KIB, "only {kept_kib} KiB are left");

    nodes[0].process.signal(Signal::TERM);
    assert!(until("its end", || nodes[0].process.try_wait().unwrap()).success());
}
