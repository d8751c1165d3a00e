//! Tests clients that use more than their share of resources: each is handled as documented, while other clients on the
//! same thread are still served.

use std::io::{ErrorKind, Write};

use rand::{Rng, SeedableRng, rngs::StdRng};
use ringmaster_engine::Eviction;
use ringmaster_node::serve::{ClientLimits, DebugCommand};
use ringmaster_testkit::wait::Wait;

use super::harness::{Client, Node, TIMEOUT};

/// A node with one serving thread, and `memory_bytes_max` for all clients together.
fn node(memory_bytes_max: usize) -> Node {
    Node::with(|config| {
        config.threads = 1;
        config.limits = ClientLimits::with_memory(memory_bytes_max);
    })
}

/// Reads a numeric field of INFO.
fn info(client: &mut Client, name: &str) -> usize {
    let text = client.ask("INFO everything");
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("no {name} in {text}")).trim().parse().unwrap()
}

#[test]
fn when_memory_is_full_writes_are_refused_or_keys_are_evicted() {
    let node = node(0);
    let mut client = node.connect();
    let value = vec![b'v'; 10_000];
    let mut fill = |count: u32| {
        let mut refused = 0;
        for key in 0..count {
            let reply = client.send_args(&[b"SET", format!("{{b}}{key}").as_bytes(), &value]).reply();
            match reply.as_str() {
                "OK" => {}
                "-OOM command not allowed when used memory > 'maxmemory'." => refused += 1,
                other => panic!("{other}"),
            }
        }
        refused
    };
    node.engine.set_maxmemory(1 << 20, Eviction::NoEviction);
    assert!(fill(200) > 90, "what does not fit is refused");
    node.engine.set_maxmemory(1 << 20, Eviction::AllKeysLru);
    assert_eq!(fill(200), 0, "something else goes");
    assert!(node.engine.used_bytes() < (1 << 20) * 9 / 8, "{}", node.engine.used_bytes());
    assert_eq!(client.ask("GET {b}199").len(), value.len());
    assert_eq!(client.ask("DEL {b}199"), "1");
}

#[test]
fn idle_connections_use_almost_no_memory() {
    const IDLE: usize = 400;
    let node = node(64 << 20);
    let mut clients: Vec<Client> = (0..IDLE).map(|_| node.connect()).collect();
    for client in &mut clients {
        assert_eq!(client.send_args(&[b"ECHO", &[b'x'; 10_000]]).reply().len(), 10_000);
    }
    let mut other = node.connect();
    Wait::up_to(TIMEOUT).every_ms(100).until("the buffers shrink", || {
        let bytes = info(&mut other, "mem_clients_normal");
        (bytes <= IDLE * (3 << 10) + (256 << 10)).then_some(()).ok_or(bytes)
    });
    for client in &mut clients {
        assert_eq!(client.ask("PING"), "PONG", "they are served as before");
    }
    drop(clients);
    node.wait_for_clients(1);
    assert!(info(&mut other, "mem_clients_normal") < 256 << 10, "all of it was given back");
}

#[test]
fn a_client_that_never_reads_does_not_affect_others() {
    let node = node(64 << 20);
    let mut greedy = node.connect();
    let mut other = node.connect();
    assert_eq!(greedy.send_args(&[b"SET", b"b", &vec![b'v'; 1 << 20]]).reply(), "OK");
    greedy.stream.set_nonblocking(true).unwrap();
    let mut sent = 0;
    loop {
        match greedy.stream.write(b"*2\r\n$3\r\nGET\r\n$1\r\nb\r\n") {
            Ok(_) => sent += 1,
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(sent > 1_000, "{sent} requests fit into the sockets");
    for count in 1..200 {
        assert_eq!(other.ask("INCR 2"), count.to_string());
    }
    assert!(info(&mut other, "mem_clients_normal") < 8 << 20);
}

#[test]
fn a_value_too_large_for_client_memory_is_refused_before_it_is_sent() {
    let node = node(8 << 20);
    let mut client = node.connect();
    assert_eq!(client.send_args(&[b"SET", b"b", &vec![b'v'; 3 << 20]]).reply(), "OK");
    assert_eq!(client.send_args(&[b"SETRANGE", b"b", b"536870911", b"x"]).reply().chars().next(), Some('-'));
    client.send_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$536870912\r\n");
    assert_eq!(client.reply(), "-ERR Protocol error: invalid bulk length");
    client.expect_closed();
    let mut other = node.connect();
    assert_eq!(other.ask("STRLEN b"), (3 << 20).to_string());
    assert!(info(&mut other, "mem_clients_normal") < 1 << 20);
}

#[test]
fn a_long_transaction_is_one_record_and_does_not_block_other_clients() {
    const COMMANDS: usize = 100_000;
    let node = node(0);
    let mut queueing = node.connect();
    assert_eq!(queueing.ask("MULTI"), "OK");
    for _ in 0..COMMANDS / 1_000 {
        queueing.send_bytes(&b"*2\r\n$4\r\nINCR\r\n$1\r\nb\r\n".repeat(1_000));
        for _ in 0..1_000 {
            assert_eq!(queueing.reply(), "QUEUED");
        }
    }
    let mut other = node.connect();
    assert_eq!(other.ask("PING"), "PONG");
    queueing.send("EXEC");
    let mut served = 0;
    while node.engine.log().end().seq.0 == 0 {
        assert_eq!(other.ask("PING"), "PONG");
        served += 1;
    }
    assert!(served > 5, "{served} requests were served meanwhile");
    let reply = queueing.reply();
    assert_eq!(reply.split(' ').count(), COMMANDS);
    assert!(reply.ends_with(&format!(" {COMMANDS}]")));
    assert_eq!(node.engine.log().end().seq.0, 1, "one record");
}

#[test]
fn a_pipeline_of_slow_commands_yields_to_other_clients() {
    const COMMANDS: usize = 30;
    let node = Node::with(|config| {
        config.threads = 1;
        config.debug_command = DebugCommand::Yes;
    });
    let mut slow = node.connect();
    let mut other = node.connect();
    assert_eq!(other.ask("PING"), "PONG");
    slow.send_bytes(&b"DEBUG SLEEP 0.05\r\n".repeat(COMMANDS));
    assert_eq!(slow.reply(), "OK");
    for _ in 0..5 {
        assert_eq!(other.ask("PING"), "PONG");
    }
    let node_has_executed = node.shared.stats.totals().commands;
    assert!(node_has_executed < COMMANDS as u64, "{node_has_executed} commands were executed first");
    (1..COMMANDS).for_each(|_| assert_eq!(slow.reply(), "OK"));
}

#[test]
fn above_maxmemory_clients_the_largest_client_is_evicted() {
    let node = node(0);
    let mut small = node.connect();
    let mut large = node.connect();
    let mut spared = node.connect();
    let mut other = node.connect();
    for (client, bytes) in [(&mut small, 1 << 20), (&mut large, 3 << 20), (&mut spared, 4 << 20)] {
        assert_eq!(client.ask("MULTI"), "OK");
        assert_eq!(client.send_args(&[b"SET", b"b", &vec![b'v'; bytes]]).reply(), "QUEUED");
    }
    assert!(info(&mut other, "mem_clients_normal") > 8 << 20);
    assert_eq!(spared.ask("DISCARD"), "OK");
    assert_eq!(spared.ask("CLIENT NO-EVICT ON"), "OK");
    assert_eq!(spared.ask("MULTI"), "OK");
    assert_eq!(spared.send_args(&[b"SET", b"b", &vec![b'v'; 4 << 20]]).reply(), "QUEUED");
    assert_eq!(other.send_args(&[b"CONFIG", b"SET", b"maxmemory-clients", b"7mb"]).reply(), "OK");
    large.expect_closed();
    assert_eq!(info(&mut other, "evicted_clients"), 1);
    assert_eq!((small.ask("EXEC"), spared.ask("EXEC")), ("[OK]".into(), "[OK]".into()));
}

#[test]
fn a_script_that_uses_too_much_memory_fails_without_affecting_others() {
    let node = Node::with(|config| {
        config.threads = 1;
        config.limits = ClientLimits::with_memory(16 << 20);
        config.script_memory_bytes_max = config.limits.script_bytes_max();
    });
    let mut greedy = node.connect();
    let mut other = node.connect();
    let bodies: [&[u8]; 4] = [
        b"local t = {} for i = 1, 1e9 do t[i] = i .. 'x' end",
        b"local s = string.rep('x', 100000) while true do redis.call('PUBLISH', 'c', s) end",
        b"local s, t = string.rep('x', 100000), {} for i = 1, 10000 do t[i] = s end return cjson.encode(t)",
        b"local s, t = string.rep('x', 100000), {} for i = 1, 10000 do t[i] = s end return cmsgpack.pack(t)",
    ];
    for body in bodies {
        let reply = greedy.send_args(&[b"EVAL", body, b"0"]).reply();
        assert!(reply.contains("not enough memory"), "{}: {reply}", body.escape_ascii());
    }
    assert_eq!(other.ask("SET b 1"), "OK");
    assert_eq!(greedy.send_args(&[b"EVAL", b"return redis.call('GET', 'b')", b"0"]).reply(), "1");
}

#[test]
fn malformed_input_does_not_affect_other_clients() {
    let node = node(64 << 20);
    let mut other = node.connect();
    let malformed: [&[u8]; 12] = [
        b"*-1\r\n*x\r\n",
        b"*99999999999999999999\r\n",
        b"*2\r\n$-5\r\n",
        b"*1\r\n$4\r\nPINGxx*1\r\n",
        b"*1048577\r\n",
        b"*3\r\n$3\r\nSET\r\n:1\r\n",
        b"\"unbalanced\r\n",
        b"\0\0\0\0\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n",
        b"*1\r\n$0\r\n\r\n",
        &[b'x'; 70_000],
    ];
    for bytes in malformed {
        let mut client = node.connect();
        client.send_bytes(bytes);
        assert_eq!(other.ask("PING"), "PONG", "after {:?}", bytes.escape_ascii().to_string());
    }
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..300 {
        let noise: Vec<u8> = (0..64).flat_map(|_| [b"*$3\r\n"[rng.gen_range(0..5)], rng.r#gen()]).collect();
        // The node may already have closed the connection because of the first bytes.
        let _ = node.connect().stream.write_all(&noise);
    }
    assert_eq!(other.ask("PING"), "PONG");
    node.wait_for_clients(1);
}
