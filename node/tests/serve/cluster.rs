//! Tests how the ring appears to cluster clients: redirects and the CLUSTER commands.

use redis::Commands;
use ringmaster_replica::Phase;
use ringmaster_ring::{BootId, MemberId, ShardId};

use super::harness::{ME, Node};

#[test]
fn keys_of_other_shards_are_moved_and_keys_of_two_slots_refused() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("GET foo"), "-MOVED 12182 127.0.0.1:7003");
    assert_eq!(client.ask("SET foo 1"), "-MOVED 12182 127.0.0.1:7003");
    assert_eq!(client.ask("MGET b foo"), "-CROSSSLOT Keys in request don't hash to the same slot");
    assert_eq!(client.ask("MSET {b}1 1 {b}2 2"), "OK");
    assert_eq!(client.ask("ASKING"), "OK");
    assert_eq!(node.shared.stats.totals().moved, 2);
}

#[test]
fn without_a_ring_or_a_primary_the_cluster_is_down() {
    let mut node = Node::primary();
    let mut client = node.connect();
    node.publish_ring(|ring| ring.members.get_mut(&MemberId(3)).unwrap().present = None);
    assert_eq!(client.ask("GET foo"), "-CLUSTERDOWN Hash slot not served");
    node.forget_ring();
    assert_eq!(client.ask("GET b"), "-CLUSTERDOWN The cluster is down");
    assert_eq!(client.ask("CLUSTER SLOTS"), "-CLUSTERDOWN The cluster is down");
    assert!(client.ask("INFO persistence").contains("loading:1"));
}

#[test]
fn a_restarted_member_redirects_no_client_until_the_ring_has_its_boot() {
    let set_my_boot = |ring: &mut ringmaster_ring::Ring, boot| {
        ring.members.get_mut(&ME.member).unwrap().present.as_mut().unwrap().boot = boot;
    };
    // Start with the ring from before the restart, whose other members may no longer exist.
    let mut node = Node::with_first_ring(|_| {}, |ring| set_my_boot(ring, BootId(9)));
    let mut early = node.connect();
    early.send("GET foo");
    std::thread::sleep(std::time::Duration::from_millis(100));
    node.publish_ring(|ring| set_my_boot(ring, ME.boot));
    assert_eq!(early.reply(), "-MOVED 12182 127.0.0.1:7003", "it waited for the ring");
}

#[test]
fn a_member_that_gets_no_current_ring_replies_clusterdown() {
    let node = Node::with_first_ring(
        |_| {},
        |ring| ring.members.get_mut(&ME.member).unwrap().present.as_mut().unwrap().boot = BootId(9),
    );
    let mut client = node.connect();
    assert_eq!(client.ask("CLUSTER SLOTS"), "-CLUSTERDOWN The cluster is down");
    assert_eq!(client.ask("GET foo"), "-CLUSTERDOWN The cluster is down");
}

#[test]
fn a_member_that_the_ring_still_names_under_a_former_boot_serves_nothing() {
    let mut node = Node::primary();
    node.publish_ring(|ring| ring.shards.get_mut(&ShardId(0)).unwrap().primary.boot = BootId(9));
    node.publish(|state| state.phase = ringmaster_replica::Phase::Idle);
    assert_eq!(node.connect().ask("GET b"), "-CLUSTERDOWN Hash slot not served");
}

#[test]
fn cluster_slots_lists_primaries_first_and_only_usable_members() {
    let mut node = Node::primary();
    let port = node.port();
    let id = |serial: u32| format!("{serial:08x}{:032x}", 0xabc);
    let one = id(1);
    let two = id(2);
    let three = id(3);
    let mut client = node.connect();
    assert_eq!(
        client.ask("CLUSTER SLOTS"),
        format!(
            "[[0 8191 [127.0.0.1 {port} {one} []] [127.0.0.1 7002 {two} []]] [8192 16383 [127.0.0.1 7003 {three} []]]]"
        )
    );
    node.hand_over_in_ring();
    assert!(client.ask("CLUSTER SLOTS").starts_with(&format!("[[0 8191 [127.0.0.1 7002 {two} []] [127.0.0.1 {port}")));
    node.publish_ring(|ring| {
        ring.shards.get_mut(&ShardId(0)).unwrap().in_sync.remove(&ME.member);
    });
    let shards = client.ask("CLUSTER SHARDS");
    assert!(shards.contains("slots [0 8191]") && shards.contains("health online"), "{shards}");
    assert!(!shards.contains(&one) && !client.ask("CLUSTER SLOTS").contains(&one), "it is not in sync");
    assert_eq!(client.ask(&format!("CLUSTER REPLICAS {two}")), "[]");
    let own_line = format!("{one} 127.0.0.1:{port}@1 myself,master,noaddr - 0 0 0 connected");
    assert_eq!(client.ask("CLUSTER NODES").lines().last(), Some(own_line.as_str()));
    node.retire_me();
    assert!(!client.ask("CLUSTER SHARDS").contains(&one) && !client.ask("CLUSTER SLOTS").contains(&one));
    let nodes = client.ask("CLUSTER NODES");
    assert_eq!((nodes.lines().count(), nodes.lines().last()), (3, Some(own_line.as_str())));
    assert!(client.ask("CLUSTER INFO").contains("cluster_known_nodes:3"));
    // Lettuce rejects a reply in which the replying member has no address.
    let for_lettuce = nodes.replace(&format!("{own_line}\n"), "").replacen(" master ", " myself,master ", 1);
    for naming in ["SETINFO lib-name Lettuce", "SETNAME lettuce#ClusterTopologyRefresh"] {
        let mut lettuce = node.connect();
        assert_eq!(lettuce.ask(&format!("CLIENT {naming}")), "OK");
        assert_eq!(lettuce.ask("CLUSTER NODES"), for_lettuce);
    }
}

#[test]
fn the_topology_omits_a_replica_that_is_not_in_sync() {
    let mut node = Node::primary();
    node.publish_ring(|ring| {
        ring.shards.get_mut(&ShardId(0)).unwrap().in_sync.remove(&MemberId(2));
    });
    let mut client = node.connect();
    for question in ["CLUSTER NODES", "CLUSTER SLOTS", "CLUSTER SHARDS"] {
        assert!(!client.ask(question).contains("7002"), "{question}");
    }
}

#[test]
fn cluster_nodes_shows_each_replicas_primary() {
    let node = Node::primary();
    let port = node.port();
    let mut client = node.connect();
    let text = client.ask("CLUSTER NODES");
    let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split(' ').collect()).collect();
    assert_eq!(lines.len(), 3);
    assert_eq!(&lines[0][1..3], [format!("127.0.0.1:{port}@1").as_str(), "myself,master"]);
    assert_eq!(lines[0][7..], ["connected", "0-8191"]);
    assert_eq!(&lines[1][1..4], ["127.0.0.1:7002@1", "slave", lines[0][0]]);
    assert_eq!(lines[1][7..], ["connected"]);
    assert_eq!(client.ask("CLUSTER MYID"), lines[0][0]);
    assert_eq!(lines[0][0].len(), 40);
    assert_eq!(client.ask("CLUSTER MYSHARDID").len(), 40);
    let replicas = client.ask(&format!("CLUSTER REPLICAS {}", lines[0][0]));
    assert!(replicas.contains("127.0.0.1:7002@1 slave"), "{replicas}");
    assert_eq!(client.ask(&format!("CLUSTER REPLICAS {}", lines[1][0])), "-ERR The specified node is not a master");
}

#[test]
fn cluster_commands_report_slots_and_their_keys() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("CLUSTER KEYSLOT b"), "3300");
    assert_eq!(client.ask("SET b 1"), "OK");
    assert_eq!(client.ask("CLUSTER COUNTKEYSINSLOT 3300"), "1");
    assert_eq!(client.ask("CLUSTER GETKEYSINSLOT 3300 10"), "[b]");
    assert_eq!(client.ask("CLUSTER COUNTKEYSINSLOT 16384"), "-ERR Invalid slot");
    let info = client.ask("CLUSTER INFO");
    assert!(info.contains("cluster_state:ok") && info.contains("cluster_slots_assigned:16384"), "{info}");
    assert!(client.ask("CLUSTER FAILOVER").starts_with("-ERR the ring decides"));
    assert_eq!(client.ask("SELECT 0"), "OK");
    assert_eq!(client.ask("SELECT 16"), "-ERR DB index is out of range");
}

#[test]
fn a_retired_member_redirects_keys_and_refuses_the_rest() {
    let mut node = Node::primary();
    node.hand_over_in_ring();
    node.retire_me();
    let mut client = node.connect();
    assert_eq!(client.ask("GET b"), "-MOVED 3300 127.0.0.1:7002");
    assert_eq!(client.ask("READONLY"), "OK");
    assert_eq!(client.ask("GET b"), "-MOVED 3300 127.0.0.1:7002");
    assert_eq!(client.ask("DBSIZE"), "-CLUSTERDOWN This member is retired");
    assert_eq!(client.ask("FLUSHALL"), "-CLUSTERDOWN This member is retired");
    assert_eq!(client.ask("PING"), "PONG");
}

#[test]
fn a_replica_redirects_requests_with_malformed_key_arguments_to_the_primary() {
    let mut node = Node::primary();
    let mut client = node.connect();
    let wrong = ["ZUNION 7 b", "ZDIFFSTORE b x b", "BZMPOP 1 4 b MIN"];
    for request in wrong {
        assert!(client.ask(request).starts_with("-ERR "), "{request}");
    }
    node.hand_over();
    for request in wrong {
        assert_eq!(client.ask(request), "-MOVED 0 127.0.0.1:7002", "{request}");
    }
}

#[test]
fn replicas_accept_script_load_from_clients_that_send_it_to_every_member() {
    let mut node = Node::primary();
    node.hand_over();
    let mut client = node.connect();
    let id = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    assert_eq!(client.send_args(&[b"SCRIPT", b"LOAD", b"return 1"]).reply(), id);
    assert_eq!(client.ask(&format!("SCRIPT EXISTS {id}")), "[1]");
    assert_eq!(client.ask("SCRIPT FLUSH"), "OK");
    assert_eq!(client.ask(&format!("EVALSHA {id} 0")), "1");
    assert_eq!(client.send_args(&[b"EVAL", b"return redis.call('PING')", b"0"]).reply(), "PONG");
    assert_eq!(client.ask(&format!("EVALSHA {id} 1 b")), "-MOVED 3300 127.0.0.1:7002");
}

#[test]
fn a_replica_redirects_scripts_that_use_undeclared_keys_to_the_primary() {
    let mut node = Node::primary();
    node.hand_over();
    let mut client = node.connect();
    for body in [
        "return redis.call('SET', 'b', '1')",
        "return redis.pcall('GET', 'b')",
        "local ok = pcall(redis.call, 'GET', 'b') return 'caught'",
        "return redis.call('PUBLISH', 'channel', 'text')",
        "return redis.call('FLUSHALL')",
    ] {
        let reply = client.send_args(&[b"EVAL", body.as_bytes(), b"0"]).reply();
        assert_eq!(reply, "-MOVED 0 127.0.0.1:7002", "{body}");
    }
    assert_eq!(client.ask("READONLY"), "OK");
    assert_eq!(client.send_args(&[b"EVAL_RO", b"return redis.call('GET', 'b')", b"0"]).reply(), "nil");
    // Accessing another shard's key is an error at every member, as in Redis.
    let refused = client.send_args(&[b"EVAL", b"return redis.call('GET', 'foo')", b"0"]).reply();
    assert!(refused.starts_with("-ERR Script attempted to access a non local key in a cluster node"), "{refused}");
}

#[test]
fn a_member_that_has_no_scripts_redirects_script_calls_to_the_primary() {
    let mut node = Node::primary();
    let unknown = "0".repeat(40);
    let requests = ["FCALL f 0", "FCALL_RO f 0", &format!("EVALSHA {unknown} 0"), "EVAL syntax_error( 0"];
    for request in requests {
        assert!(!node.connect().ask(request).starts_with("-MOVED"), "{request}");
    }
    node.hand_over();
    let mut replica = node.connect();
    assert_eq!(replica.ask("FCALL f 0"), "-ERR Function not found", "it has all that its primary has");
    for retires in [false, true] {
        node.publish(|state| state.phase = Phase::Idle);
        if retires {
            node.retire_me();
        }
        let mut client = node.connect();
        for request in requests {
            assert_eq!(client.ask(request), "-MOVED 0 127.0.0.1:7002", "{request}");
        }
        assert_eq!(client.ask(&format!("EVALSHA {unknown} 1 b")), "-MOVED 3300 127.0.0.1:7002");
        assert_eq!(client.ask("READONLY"), "OK");
        assert_eq!(client.ask("FCALL_RO f 1 b"), "-MOVED 3300 127.0.0.1:7002");
    }
    let mut client = node.connect();
    assert_eq!((client.ask("MULTI"), client.ask("FCALL f 0")), ("OK".into(), "QUEUED".into()));
    assert_eq!(client.ask("EXEC"), "-CLUSTERDOWN This member is retired");
}

#[test]
fn a_replica_answers_keyspace_wide_reads_and_refuses_keyspace_wide_writes() {
    let mut node = Node::primary();
    node.hand_over();
    let mut client = node.connect();
    let stats = client.ask("MEMORY STATS");
    assert!(stats.starts_with("[keys.count 0 "), "{stats}");
    assert_eq!(client.ask("DBSIZE"), "0");
    assert_eq!(client.ask("FLUSHALL"), "-READONLY You can't write against a read only replica.");
    assert!(client.ask("ROLE").starts_with("[slave 127.0.0.1 7002"));
}

#[test]
fn the_redis_rs_cluster_client_reads_and_writes() {
    let mut node = Node::primary();
    let port = node.port();
    // One member serves both shards, so that every slot is reachable.
    node.publish_ring(|ring| {
        let slots = ring.shards.remove(&ShardId(1)).unwrap().slots;
        ring.shards.get_mut(&ShardId(0)).unwrap().slots.extend(slots);
    });
    let client = redis::cluster::ClusterClient::new(vec![format!("redis://127.0.0.1:{port}/")]).unwrap();
    let mut connection = client.get_connection().unwrap();
    for number in 0..100 {
        let () = connection.set(format!("key-{number}"), number).unwrap();
        let value: u32 = connection.get(format!("key-{number}")).unwrap();
        assert_eq!(value, number);
    }
    let count: u64 = connection.incr("counter", 5).unwrap();
    assert_eq!(count, 5);
}
