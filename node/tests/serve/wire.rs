//! Tests the RESP protocol: pipelining, parsing and protocol errors.

use ringmaster_ring::Seq;

use super::harness::Node;

#[test]
fn a_pipeline_is_answered_in_order_whatever_its_commands_are() {
    let node = Node::primary();
    let mut client = node.connect();
    for number in 0..500 {
        client.send(&format!("SET {{b}}{number} {number}")).send("PING").send(&format!("GET {{b}}{number}"));
    }
    for number in 0..500 {
        assert_eq!(client.reply(), "OK");
        assert_eq!(client.reply(), "PONG");
        assert_eq!(client.reply(), number.to_string());
    }
}

#[test]
fn a_request_may_come_byte_by_byte() {
    let node = Node::primary();
    let mut client = node.connect();
    for byte in b"*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$5\r\nhello\r\nGET b\r\n" {
        client.send_bytes(&[*byte]);
        std::thread::sleep(std::time::Duration::from_micros(200));
    }
    assert_eq!(client.reply(), "OK");
    assert_eq!(client.reply(), "hello");
}

#[test]
fn a_protocol_error_is_reported_after_earlier_replies_and_closes_the_connection() {
    let node = Node::primary();
    let mut client = node.connect();
    client.send("PING").send_bytes(b"*1\r\n+PING\r\n").send("PING");
    assert_eq!(client.reply(), "PONG");
    assert_eq!(client.reply(), "-ERR Protocol error: expected '$', got '+'");
    client.expect_closed();
    assert_eq!(node.shared.stats.totals().protocol_errors, 1);
}

#[test]
fn a_value_longer_than_its_declared_length_is_not_stored() {
    let node = Node::primary();
    // Short and long arguments use different parsers.
    for len in [2, 2_000] {
        let mut client = node.connect();
        client.send_bytes(format!("*3\r\n$3\r\nSET\r\n$1\r\nb\r\n${len}\r\n{}\r\n", "v".repeat(len + 2)).as_bytes());
        assert_eq!(client.reply(), "-ERR Protocol error: invalid CRLF in request");
        client.expect_closed();
    }
    assert_eq!(node.connect().ask("EXISTS b"), "0");
}

#[test]
fn the_body_of_an_http_request_is_not_executed() {
    let node = Node::primary();
    for method in ["POST", "PUT"] {
        let mut client = node.connect();
        client.send_bytes(format!("{method} / HTTP/1.1\r\nHost: cache\r\n\r\nSET b 1\r\n").as_bytes());
        if method == "PUT" {
            assert!(client.reply().starts_with("-ERR unknown command 'PUT'"));
        }
        assert_eq!(client.reply(), "-ERR Protocol error: this port speaks the Redis protocol, not HTTP");
        client.expect_closed();
    }
    assert_eq!(node.connect().ask("EXISTS b"), "0");
}

#[test]
fn a_connection_uses_resp2_until_hello_3() {
    let node = Node::primary();
    let mut client = node.connect();
    client.send("HSET b f v");
    assert_eq!(client.reply(), "1");
    client.send_bytes(b"HELLO 3\r\nGET nothing-here{b}\r\n");
    let hello = client.reply();
    assert!(hello.contains("proto 3") && hello.contains("mode cluster") && hello.contains("role master"), "{hello}");
    assert_eq!(client.reply(), "nil");
    assert_eq!(client.ask("HELLO 9"), "-NOPROTO unsupported protocol version");
    assert_eq!(client.ask("HELLO x"), "-ERR Protocol version is not an integer or out of range");
    assert_eq!(client.ask("HELLO 2 FOO"), "-ERR Syntax error in HELLO option 'FOO'");
    assert_eq!(client.ask("RESET"), "RESET");
}

#[test]
fn large_values_and_many_arguments_pass() {
    let node = Node::primary();
    let mut client = node.connect();
    let value = vec![b'v'; 3 << 20];
    assert_eq!(client.send_args(&[b"SET", b"b", &value]).reply(), "OK");
    assert_eq!(client.ask("STRLEN b"), value.len().to_string());
    assert_eq!(client.ask("GET b").len(), value.len());
    let keys: Vec<String> = (0..1_000).map(|number| format!("{{b}}{number}")).collect();
    let mut args: Vec<&[u8]> = vec![b"MSET"];
    for key in &keys {
        args.extend([key.as_bytes(), b"x"]);
    }
    assert_eq!(client.send_args(&args).reply(), "OK");
    assert_eq!(client.ask("DBSIZE"), "1001");
}

#[test]
fn a_long_value_is_sent_as_it_was_read_even_if_the_key_changes_first() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let mut client = node.connect();
    let [first, second] = ['a', 'z'].map(|start| (start..='~').cycle().take(300_000).collect::<String>());
    client.send_args(&[b"SET", b"b", first.as_bytes()]).send("GET b");
    client.send_args(&[b"SET", b"b", second.as_bytes()]).send("COPY b {b}copy").send("GET b");
    client.send("SETRANGE b 0 !").send("MGET b {b}none {b}copy").send("APPEND b ?").send("GETDEL b");
    client.send("MULTI").send("GET {b}copy").send("EXEC");
    client.send("CLIENT REPLY SKIP").send("GET {b}copy").send("PING").expect_silence();
    node.publish(|state| state.committed = Seq(100));
    let changed = format!("!{}", &second[1..]);
    let both = format!("[{changed} nil {second}]");
    let appended = format!("{changed}?");
    let queued = format!("[{second}]");
    let expected = ["OK", &first, "OK", "1", &second, "300000", &both, "300001", &appended, "OK", "QUEUED", &queued];
    for (number, expected) in expected.into_iter().chain(["PONG"]).enumerate() {
        assert!(client.reply() == expected, "reply {number}");
    }
}

#[test]
fn errors_for_unknown_commands_and_wrong_arities_match_redis() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("NOSUCH a b"), "-ERR unknown command 'NOSUCH', with args beginning with: 'a' 'b' ");
    assert_eq!(client.ask("GET"), "-ERR wrong number of arguments for 'get' command");
    assert_eq!(client.ask("CLIENT NOSUCH"), "-ERR unknown subcommand 'NOSUCH'. Try CLIENT HELP.");
    assert_eq!(client.ask("CLUSTER KEYSLOT"), "-ERR wrong number of arguments for 'cluster|keyslot' command");
    assert_eq!(client.ask("PING"), "PONG", "the connection stays open");
}

#[test]
fn quit_is_answered_and_nothing_after_it() {
    let node = Node::primary();
    let mut client = node.connect();
    client.send("QUIT").send("PING");
    assert_eq!(client.reply(), "OK");
    client.expect_closed();
}
