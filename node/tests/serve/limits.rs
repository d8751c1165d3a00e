//! Tests the limits on connections, and on the memory that one client may use.

use std::io::{Read, Write};

use ringmaster_node::serve::ClientLimits;

use super::forwarding::Pair;
use super::harness::{Client, Node, SILENCE, TIMEOUT, until};

#[test]
fn connections_above_the_limit_are_refused_until_one_closes() {
    let node = Node::with(|config| config.limits.connections_max = 2);
    let mut one = node.connect();
    let mut two = node.connect();
    // Each connection may be accepted by a different thread, so make sure that both have been accepted.
    assert_eq!(one.ask("PING"), "PONG");
    assert_eq!(two.ask("PING"), "PONG");
    let mut third = node.connect();
    assert_eq!(third.reply(), "-ERR max number of clients reached");
    third.expect_closed();
    assert_eq!(node.shared.stats.totals().connections_refused, 1);
    drop(two);
    node.wait_for_clients(1);
    assert_eq!(node.connect().ask("PING"), "PONG");
}

#[test]
fn a_client_that_stops_reading_uses_little_memory_and_loses_no_reply() {
    let node = Node::with(|config| config.reply_backlog_bytes_max = 256 << 10);
    let mut client = node.connect();
    let value = vec![b'v'; 100 << 10];
    assert_eq!(client.send_args(&[b"SET", b"b", &value]).reply(), "OK");
    for _ in 0..1_000 {
        client.send("GET b");
    }
    std::thread::sleep(SILENCE);
    let mut other = node.connect();
    let list = other.ask("CLIENT LIST");
    let held: usize = list
        .split_ascii_whitespace()
        .filter_map(|part| part.strip_prefix("omem="))
        .map(|bytes| bytes.parse::<usize>().unwrap())
        .max()
        .unwrap();
    assert!(held <= 512 << 10, "{held} bytes of replies wait for one client");
    for _ in 0..1_000 {
        assert_eq!(client.reply().len(), value.len());
    }
}

#[test]
fn a_reply_beyond_the_output_limit_ends_the_connection() {
    let node = Node::with(|config| config.limits.replies.hard_bytes = 64 << 10);
    let mut client = node.connect();
    assert_eq!(client.send_args(&[b"SET", b"b", &vec![b'v'; 100 << 10]]).reply(), "OK");
    client.send("GET b").expect_closed();
    assert_eq!(node.shared.stats.totals().slow_readers, 1);
    assert_eq!(node.connect().ask("PING"), "PONG");
}

#[test]
fn the_output_limit_applies_to_the_whole_reply_of_a_transaction() {
    let node = Node::with(|config| config.limits.replies.hard_bytes = 1 << 20);
    let mut client = node.connect();
    assert_eq!(client.ask("MULTI"), "OK");
    for _ in 0..100 {
        assert_eq!(client.ask("COMMAND"), "QUEUED");
    }
    client.send("EXEC").expect_closed();
    assert_eq!(node.connect().ask("PING"), "PONG");
}

#[test]
fn a_client_that_reads_nothing_for_too_long_is_closed() {
    let node = Node::with(|config| config.write_stall_ms_max = 500);
    let mut client = node.connect();
    assert_eq!(client.send_args(&[b"SET", b"b", &vec![b'v'; 8 << 20]]).reply(), "OK");
    for _ in 0..4 {
        client.send("GET b");
    }
    until("it is disconnected", || node.shared.stats.totals().slow_readers > 0);
    client.expect_closed();
}

#[test]
fn a_pinned_client_that_reads_nothing_for_too_long_is_closed() {
    let pair = Pair::with(|config| config.write_stall_ms_max = 500);
    let mut client = pair.second.connect();
    assert_eq!(client.send_args(&[b"SET", b"b", &vec![b'v'; 8 << 20]]).reply(), "OK");
    assert_eq!(client.ask("WATCH other"), "OK");
    for _ in 0..4 {
        client.send("GET b");
    }
    until("the replica disconnects it", || pair.second.shared.stats.totals().slow_readers > 0);
    pair.second.wait_for_clients(0);
}

#[test]
fn a_request_beyond_the_query_limit_ends_the_connection() {
    let node = Node::with(|config| config.limits.query_bytes_max = 64 << 10);
    let mut client = node.connect();
    let _ = client.stream.write_all(b"*2\r\n$4\r\nECHO\r\n$1000000\r\n");
    let _ = client.stream.write_all(&vec![b'x'; 200 << 10]);
    client.expect_closed();
    assert_eq!(node.connect().ask("PING"), "PONG");
}

/// A small member, with 128 MiB of memory for its clients.
fn small_member() -> Node {
    Node::with(|config| {
        (config.threads, config.cluster_mode) = (1, false);
        config.limits = ClientLimits::with_memory(128 << 20);
    })
}

/// Sends the whole pipeline before reading, as many clients do. Then reads and returns `reply_bytes` bytes of replies.
fn send_all_then_read(client: &mut Client, requests: &[Vec<&[u8]>], reply_bytes: usize) -> Vec<u8> {
    let mut wire = Vec::new();
    for args in requests {
        wire.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
        for arg in args {
            wire.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            wire.extend_from_slice(arg);
            wire.extend_from_slice(b"\r\n");
        }
    }
    // Use timeouts, because both sides would deadlock if the node waited for the client to read.
    client.stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    client.stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.stream.write_all(&wire).unwrap();
    let mut replies = vec![0; reply_bytes];
    client.stream.read_exact(&mut replies).unwrap();
    replies
}

#[test]
fn values_and_replies_of_forty_megabytes_pass() {
    let node = small_member();
    let mut client = node.connect();
    let big = vec![b'v'; 40_000_000];
    let small = vec![b'v'; 100_000];
    assert_eq!(client.send_args(&[b"SET", b"big", &big]).reply(), "OK");
    assert_eq!(client.ask("GET big").len(), big.len());
    let keys: Vec<String> = (0..400).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        assert_eq!(client.send_args(&[b"SET", key.as_bytes(), &small]).reply(), "OK");
    }
    let mget: Vec<&[u8]> = std::iter::once(&b"MGET"[..]).chain(keys.iter().map(|key| key.as_bytes())).collect();
    let reply_bytes = b"*400\r\n".len() + 400 * (b"$100000\r\n".len() + small.len() + 2);
    let reply = send_all_then_read(&mut client, &[mget], reply_bytes);
    assert!(reply.starts_with(b"*400\r\n$100000\r\nv") && reply.ends_with(b"v\r\n"));
    assert_eq!(client.ask("PING"), "PONG");
}

#[test]
fn a_long_pipeline_passes_whose_replies_are_read_at_its_end() {
    let node = small_member();
    let pair = Pair::new();
    // With cluster mode off, a replica forwards the requests.
    for mut client in [node.connect(), pair.second.connect()] {
        const READS: usize = 150;
        const WRITES: usize = 300;
        let value = vec![b'v'; 100_000];
        assert_eq!(client.send_args(&[b"SET", b"b", &value]).reply(), "OK");
        let reads = std::iter::repeat_n(vec![&b"GET"[..], b"b"], READS);
        let writes = std::iter::repeat_n(vec![&b"SET"[..], b"b", &value], WRITES);
        let requests: Vec<_> = reads.chain(writes).collect();
        let replies = send_all_then_read(&mut client, &requests, READS * (value.len() + 11) + WRITES * 5);
        assert!(replies.starts_with(b"$100000\r\nv") && replies.ends_with(&b"+OK\r\n".repeat(WRITES)));
        // Now many short requests and replies.
        let requests = vec![vec![&b"SET"[..], b"counter", b"12345678901234567890"]; 1_000_000];
        let replies = send_all_then_read(&mut client, &requests, requests.len() * 5);
        assert!(replies.chunks(5).all(|reply| reply == b"+OK\r\n"));
    }
}

#[test]
fn a_transaction_of_forty_megabytes_passes() {
    const COMMANDS: usize = 400;
    let node = small_member();
    let mut client = node.connect();
    let value = vec![b'v'; 100_000];
    let mut requests = vec![vec![&b"MULTI"[..]]];
    requests.extend(std::iter::repeat_n(vec![&b"SET"[..], b"b", &value], COMMANDS));
    requests.push(vec![b"EXEC"]);
    let expected =
        [b"+OK\r\n".to_vec(), b"+QUEUED\r\n".repeat(COMMANDS), b"*400\r\n".to_vec(), b"+OK\r\n".repeat(COMMANDS)];
    let expected = expected.concat();
    assert!(send_all_then_read(&mut client, &requests, expected.len()) == expected);
}

/// If the connection were closed immediately, the client's write would fail and it would never read the error.
#[test]
fn a_client_that_sends_too_long_a_value_learns_why_it_is_refused() {
    let node = small_member();
    let mut client = node.connect();
    assert_eq!(
        client.send_args(&[b"SET", b"b", &vec![b'v'; 70_000_000]]).reply(),
        "-ERR Protocol error: invalid bulk length"
    );
    client.expect_closed();
    drop(client);
    node.wait_for_clients(0);
}

#[test]
fn a_request_may_have_more_than_a_million_arguments() {
    let node = small_member();
    let mut client = node.connect();
    assert_eq!(client.ask("HSET h 7 v"), "1");
    let mut hdel: Vec<&[u8]> = vec![b"7"; 1_100_000];
    (hdel[0], hdel[1]) = (b"HDEL", b"none");
    assert_eq!(client.send_args(&hdel).reply(), "0");
    hdel[1] = b"h";
    assert_eq!(client.send_args(&hdel).reply(), "1");
}

#[test]
fn unauthenticated_clients_may_only_send_small_requests() {
    let node = Node::primary();
    node.shared.acl.set_passwords(["secret"]);
    let mut client = node.connect();
    client.send_bytes(b"*2\r\n$4\r\nAUTH\r\n$100000\r\n");
    assert_eq!(client.reply(), "-ERR Protocol error: unauthenticated bulk length");
    client.expect_closed();
}

#[test]
fn idle_connections_time_out_and_only_data_commands_count_as_use() {
    let node = Node::primary();
    let mut idle = node.connect();
    assert_eq!(idle.ask("PING"), "PONG");
    assert_eq!(node.shared.last_use_ms(), None, "PING is no use of the data");
    assert_eq!(node.connect().ask("GET b"), "nil");
    assert!(node.shared.last_use_ms().is_some());
    assert_eq!(node.connect().ask("CONFIG SET timeout 1"), "OK");
    idle.expect_closed();
}

#[test]
fn a_shutdown_closes_every_connection_and_frees_the_port() {
    let mut node = Node::primary();
    let port = node.port();
    let mut client = node.connect();
    assert_eq!(client.ask("PING"), "PONG");
    node.handle.take().unwrap().shutdown();
    client.expect_closed();
    assert!(std::net::TcpStream::connect(("127.0.0.1", port)).is_err());
}

#[test]
fn hundreds_of_connections_at_once_are_all_served() {
    let node = Node::primary();
    let mut clients: Vec<Client> = (0..300).map(|_| node.connect()).collect();
    for client in &mut clients {
        client.send("INCR b");
    }
    let mut counts: Vec<u32> = clients.iter_mut().map(|client| client.reply().parse().unwrap()).collect();
    counts.sort_unstable();
    assert_eq!(counts, (1..=300).collect::<Vec<_>>());
}
