//! Tests the settings that a member reads from its pod's environment: its namespace, and its share of the node's disk.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::nodes::{Node, folder, formation, until};
use ringmaster_testkit::process::KillOnDrop;

/// Restarts a member with these environment variables.
fn in_pod(mut node: Node, variables: &[(&str, &str)]) -> Node {
    node.kill();
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringmaster-node"));
    command.args(&node.arguments).envs(variables.iter().copied()).stdin(Stdio::null());
    node.process = KillOnDrop(command.spawn().unwrap());
    node
}

#[test]
fn a_copied_member_in_another_namespace_is_refused() {
    let folder = folder("namespaces");
    let first = in_pod(Node::start(&folder, 1, Some(0), ""), &[("POD_NAMESPACE", "shop")]);
    let seed = first.seed();
    let second = in_pod(Node::start(&folder, 2, Some(0), &seed), &[("POD_NAMESPACE", "shop")]);
    // The third member sets no namespace, like a member outside Kubernetes.
    let nodes = [first, second, Node::start(&folder, 3, None, &seed)];
    let copy = Node::start(folder.path().join("copy"), 3, None, &seed);
    std::fs::copy(folder.path().join("token"), folder.path().join("copy/token")).unwrap();
    let copy = in_pod(copy, &[("POD_NAMESPACE", "shop-copy")]);
    copy.status();
    nodes[0].form(&formation(&nodes));
    nodes[2].until_three_voters();
    // The copy contacts its seed several times a second.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(copy.status().ring_epoch, None);
}

#[test]
fn a_member_compacts_its_log_by_its_size_and_is_capped_only_by_its_pods_limit() {
    const MIB: u64 = 1 << 20;
    for (test, size, limit, capacity) in [("limit", 1_024, 64, 32), ("size", 32, 256, 160)] {
        let folder = folder(&format!("ephemeral-{test}"));
        let shard = folder.path().join("shard");
        let node = Node::start_with(&folder, 1, Some(0), "", vec![format!("--storage-dir={}", shard.display())]);
        let [size, limit] = [size, limit].map(|mib: u64| (mib * MIB).to_string());
        let nodes = [in_pod(node, &[("RINGMASTER_STORAGE_SIZE", &size), ("RINGMASTER_STORAGE_LIMIT", &limit)])];
        // The member refuses to form a ring while it is still reading its disk.
        until("a ring", || {
            let mut formation = formation(&nodes);
            formation.settings.copies = 1;
            nodes[0].post("/v1/form", &formation).0 == 200
        });
        let value = "x".repeat(60_000);
        // The data stays small, but the writes add up to three times the 32 MiB that the files should stay within.
        for write in 0..1_600 {
            nodes[0].until_reply(&["SET", &format!("k{}", write % 8), &value], "+OK");
            let files = std::fs::read_dir(&shard).into_iter().flatten().flatten();
            let used: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
            // `--storage-size` does not block writes, so the files may exceed it during a slow snapshot.
            assert!(used <= capacity.min(64) * MIB, "{test}: {used} bytes after {write} writes");
        }
        let storage = until("a working disk", || nodes[0].status().storage.filter(|it| it.problem.is_none()));
        assert_eq!(storage.capacity_bytes, capacity * MIB);
    }
}
