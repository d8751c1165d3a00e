//! Tests that pipelines at the proxy port behave as they do at a single server. The key `b` is in shard 0, and `a` is
//! in the last shard.

use ringmaster_node::serve::ProxyPort;
use ringmaster_ring::{Seq, ShardId};

use super::harness::{Client, ME, Node, with_secrets};
use super::proxy_port::cluster;

/// A primary that forwards the requests of its proxy port to itself, all on one connection.
fn proxying_node() -> Node {
    Node::as_member(ME, with_secrets(), |config| (config.proxy_port, config.threads) = (ProxyPort::At(0), 1), |_| {})
}

fn proxy_client(node: &Node) -> Client {
    Client::connect(node.handle.as_ref().unwrap().proxy_port().unwrap())
}

#[test]
fn cross_shard_requests_wait_for_the_write_before_them() {
    let cluster = cluster("overtaken");
    let connect = || Client::connect(cluster.primary_of(ShardId(1)).proxy_port());
    let mut primary = Client::connect(cluster.primary_of(ShardId(0)).port());
    let mut listener = connect();
    listener.ask("SUBSCRIBE a");
    listener.ask("SSUBSCRIBE a");
    for (version, publish) in ["PUBLISH a x", "SPUBLISH a x", "MULTI\nINCR a\nPUBLISH a x\nEXEC"].iter().enumerate() {
        let mut writer = connect();
        primary.ask("CLIENT PAUSE 60000 WRITE");
        writer.send_bytes(format!("SET b {version}\n{publish}\n").as_bytes());
        listener.expect_silence();
        primary.ask("CLIENT UNPAUSE");
        assert!(listener.reply().ends_with("message a x]"));
        assert_eq!(primary.ask("GET b"), version.to_string(), "{publish}");
    }
    let mut writer = connect();
    primary.ask("CLIENT PAUSE 60000 WRITE");
    writer.send("SET b 9").send("FLUSHDB").expect_silence();
    assert_eq!(connect().ask("GET a"), "1");
}

#[test]
fn a_subscription_covers_the_writes_after_it_and_none_before_it() {
    let cluster = cluster("subscribed");
    let mut client = Client::connect(cluster.primary_of(ShardId(1)).proxy_port());
    let mut primary = Client::connect(cluster.primary_of(ShardId(0)).port());
    assert_eq!(primary.ask("CONFIG SET notify-keyspace-events KA"), "OK");
    client.ask("HELLO 3");
    client.send_bytes(b"SET b 1\nSUBSCRIBE __keyspace@0__:b\nINCR b\n");
    let mut replies = [(); 4].map(|()| client.reply());
    replies.sort();
    assert_eq!(replies, ["2", "OK", "[message __keyspace@0__:b incrby]", "[subscribe __keyspace@0__:b 1]"]);
}

#[test]
fn a_lost_read_is_not_repeated_after_the_write_that_followed_it() {
    let mut node = proxying_node();
    node.publish(|state| state.committed = Seq(0));
    let mut other = proxy_client(&node);
    let mut client = proxy_client(&node);
    other.send("SET b 1");
    node.until_executed(1);
    // Unlike GET, this read always uses the pool.
    client.send("TTL b").send("SET b 2");
    node.until_executed(2);
    node.publish(|state| (state.lineage, state.committed) = (1, Seq(2)));
    client.expect_eof();
}

#[test]
fn a_waitaof_closes_a_connection_that_has_outlived_a_loss_of_writes() {
    let mut node = proxying_node();
    let mut client = proxy_client(&node);
    assert_eq!(client.ask("SET b 1"), "OK");
    node.publish_ring(|ring| ring.shards.values_mut().for_each(|shard| shard.disks.tails_lost += 1));
    assert_eq!(client.ask("TTL b"), "-1");
    client.send("WAITAOF 0 0 0").expect_closed();
}

#[test]
fn a_pipeline_whose_replies_exceed_the_clients_memory_can_be_read_late() {
    let node = proxying_node();
    let mut client = proxy_client(&node);
    let page = "x".repeat(100_000);
    assert_eq!(node.connect().ask("CONFIG SET maxmemory-clients 64mb"), "OK");
    assert_eq!(client.ask(&format!("SET b {page}")), "OK");
    // The second round follows short replies, which have raised the limit on requests in flight to its maximum.
    for _ in 0..2 {
        client.send_bytes("GET b\n".repeat(1_500).as_bytes());
        // Other clients share the upstream connection, so their replies arrive after those of all requests in flight.
        (0..3).for_each(|_| assert_eq!(proxy_client(&node).ask("EXISTS b"), "1"));
        assert!((0..1_500).all(|_| client.reply() == page));
        assert!((0..100).all(|_| client.ask("EXISTS b") == "1"));
    }
}

#[test]
fn a_pipeline_is_served_to_its_end_after_the_client_stops_sending() {
    let cluster = cluster("half-closed");
    for (requests, expected) in [
        ("SELECT 1", "OK"),
        ("PUBLISH news x", "0"),
        ("FLUSHDB", "OK"),
        ("FLUSHTAG tag", "OK"),
        ("EVAL return(7) 1 b", "7"),
        ("WATCH b\nMULTI\nINCR b\nEXEC", "OK OK QUEUED [2]"),
    ] {
        let mut client = Client::connect(cluster.members[0].proxy_port());
        client.send_bytes(format!("SET b 1\n{requests}\nSET a 1\n").as_bytes()).half_close();
        for reply in format!("OK {expected} OK").split(' ') {
            assert_eq!(client.reply(), reply, "{requests}");
        }
        client.expect_eof();
    }
}

#[test]
fn a_write_that_is_stuck_on_a_stopped_disk_does_not_block_other_clients() {
    let mut node = proxying_node();
    node.publish(|state| state.committed = Seq(0));
    let mut writer = proxy_client(&node);
    let mut reader = proxy_client(&node);
    writer.send("SET b 1");
    node.until_executed(1);
    reader.send("STRLEN b").expect_silence();
    node.publish(|state| (state.disk_is_stopped, state.writes_refused, state.reads_uncommitted) = (true, true, true));
    writer.expect_eof();
    assert_eq!(reader.reply(), "1");
    assert!(reader.ask("SET b 2").starts_with("-MISCONF"));
}
