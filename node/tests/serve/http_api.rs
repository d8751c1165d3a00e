//! Tests the HTTP API: its status codes, and that it serves the same keys as RESP. `e2e/patterns/test_http.py` runs the
//! examples of its manual page.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use ringmaster_engine::Eviction;
use ringmaster_replica::Phase;
use ringmaster_ring::Bucket;

use super::harness::{Client, Node, until};
use super::memcached::{node, node_with};
use crate::support::buckets::bucket;
use crate::support::cluster::{InProcessCluster, SHAPE, TIMEOUT};

/// A raw HTTP client that uses one connection for all requests. Unlike hyper, it can send an invalid request, and can
/// withhold a body until the response has arrived.
pub struct HttpClient(BufReader<TcpStream>);

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    head: String,
    pub body: String,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

impl HttpClient {
    pub fn connect(port: u16) -> Self {
        let stream = Client::connect(port).stream;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    fn of(node: &Node) -> Self {
        Self::connect(node.handle.as_ref().unwrap().http_api_port().unwrap())
    }

    /// `request` is the method and the path, followed by any headers, each preceded by `|`.
    pub fn send(&mut self, request: &str, body: &str) -> Response {
        let (line, headers) = request.split_at(request.find('|').unwrap_or(request.len()));
        let head = format!("{line} HTTP/1.1{headers}|content-length: {}||", body.len()).replace('|', "\r\n");
        self.0.get_mut().write_all([head.as_str(), body].concat().as_bytes()).unwrap();
        self.response()
    }

    fn response(&mut self) -> Response {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(self.0.read_line(&mut head).unwrap() > 0, "the connection was closed");
        }
        let mut response = Response { status: head[9..12].parse().unwrap(), head, body: String::new() };
        let len = response.header("content-length").map_or(0, |len| len.parse().unwrap());
        (&mut self.0).take(len).read_to_string(&mut response.body).unwrap();
        response
    }

    /// Sends a request, and returns the status and the body as one string.
    pub fn ask(&mut self, request: &str, body: &str) -> String {
        let response = self.send(request, body);
        format!("{} {}", response.status, response.body).trim_end().to_owned()
    }
}

#[test]
fn every_member_serves_single_keys_and_batches_of_all_shards() {
    let cluster = InProcessCluster::new("http-every", SHAPE);
    let mut resp = Client::connect(cluster.members[0].proxy_port());
    for member in &cluster.members {
        let mut client = HttpClient::connect(member.serving().http_api_port().unwrap());
        assert_eq!(client.ask("PUT /keys/a/b%20%C3%A4?ttl=500", "one"), "204");
        assert_eq!(resp.send_args(&[b"GET", "a/b ä".as_bytes()]).reply(), "one");
        assert!(resp.send_args(&[b"TTL", "a/b ä".as_bytes()]).reply().parse::<u32>().unwrap() > 400);
        let items: Vec<String> = (0..1_000).map(|n| format!(r#"{{"key":"k{}","value":"\"{n}"}}"#, n % 500)).collect();
        assert_eq!(client.ask("POST /put", &format!(r#"{{"items":[{}]}}"#, items.join(","))), "204");
        let keys: Vec<String> = (0..1_000).map(|n| format!("k{n}")).collect();
        let values: Vec<_> = (0..1_000).map(|n| (n < 500).then(|| format!("\"{}", n + 500))).collect();
        let got = client.send("POST /get", &serde_json::json!({ "keys": keys }).to_string());
        let expected = serde_json::json!({ "values": values }).to_string();
        assert!(got.body.trim_end() == expected, "the last item of a key counts");
        assert_eq!(client.ask("PUT /keys/tagged?tag=row%3A7", "x"), "204");
        assert_eq!([client.ask("DELETE /tags/row:7", ""), client.ask("GET /keys/tagged", "")], ["204", "404"]);
        assert_eq!([client.ask("GET /keys/k1", ""), client.ask("DELETE /keys/k1", "")], ["200 \"501", "204"]);
        assert_eq!([client.ask("GET /keys/k1", ""), client.ask("DELETE /keys/k1", "")], ["404", "204"]);
        assert_eq!([client.ask("DELETE /keys", ""), resp.ask("DBSIZE")], ["204", "0"]);
    }
}

#[test]
fn an_invalid_request_is_refused_as_a_whole_and_the_connection_stays_open() {
    let node = node_with(|config| config.limits.argument_bytes_max = 1 << 20);
    let mut client = HttpClient::of(&node);
    let mut resp = node.connect();
    assert_eq!([resp.send_args(&[b"SET", b"k", b"\xff"]).reply(), resp.ask("HSET {k}h f v")], ["OK", "1"]);
    let large = "x".repeat((1 << 20) + 1);
    let many = serde_json::json!({ "keys": vec!["k"; 1_001] }).to_string();
    for (request, body, status) in [
        ("DELETE /keys/", "", 400),
        ("DELETE /keys", r#"{"keys":["b"]}"#, 400),
        ("DELETE /keys?prefix=k", "", 400),
        ("DELETE /keys/k|If-Match: \"x\"", "", 400),
        ("PUT /keys/b?tll=5", "x", 400),
        ("PUT /keys/b?ttl=0", "x", 400),
        ("PUT /keys/b?ttl=-1", "x", 400),
        ("PUT /keys/b?ttl=1e17", "x", 400),
        ("GET /keys/b?wait=1", "", 400),
        ("GET /keys/b?fill=1&wait=61", "", 400),
        ("POST /put", r#"{"items":[{"key":"b","value":"x"},{"key":"b","value":"x","ttl":0}]}"#, 400),
        ("POST /put?base64", r#"{"items":[{"key":"b","value":"eA=="},{"key":"b","value":"?"}]}"#, 400),
        ("POST /get", "[", 400),
        ("GET /", "", 404),
        ("POST /keys/b", "x", 405),
        ("GET /keys/%7Bk%7Dh", "", 409),
        ("PUT /keys/b|If-Match: *", "x", 412),
        ("PUT /keys/b|If-Match: \"none\"", "x", 412),
        ("PUT /keys/k|If-None-Match: *", "x", 412),
        ("PUT /keys/b", &large, 413),
        ("POST /get", &many, 413),
        ("POST /get", r#"{"keys":["k"]}"#, 422),
    ] {
        let response = client.send(request, body);
        assert_eq!(response.status, status, "{request}: {response:?}");
    }
    assert_eq!(client.ask("POST /get?base64", r#"{"keys":["k","b","{k}h"]}"#), r#"200 {"values":["/w==",null,null]}"#);
    node.engine.set_maxmemory(1, Eviction::NoEviction);
    assert_eq!(client.send("PUT /keys/b", "x").status, 507);
}

#[test]
fn each_request_has_its_own_user() {
    let node = node();
    let mut client = HttpClient::of(&node);
    let mut resp = node.connect();
    assert_eq!(resp.ask("ACL SETUSER reader on >secret ~* +@read"), "OK");
    node.shared.acl.set_passwords(["other"]);
    let [reader, wrong, default] =
        ["cmVhZGVyOnNlY3JldA==", "cmVhZGVyOnN0aWxs", "Om90aGVy"].map(|basic| format!("|Authorization: Basic {basic}"));
    for (request, user, status) in [
        ("PUT /keys/k", "", 401),
        ("PUT /keys/k", &default, 204),
        ("GET /keys/k", &wrong, 401),
        ("GET /keys/k", &default, 200),
        ("GET /keys/k", "", 401),
        ("GET /keys/k", "|Authorization: Bearer other", 401),
        ("PUT /keys/k", &reader, 403),
        ("GET /keys/k", &reader, 200),
    ] {
        let response = client.send(&format!("{request}{user}"), "x");
        assert_eq!((response.status, response.header("www-authenticate").is_some()), (status, status == 401), "{user}");
    }
    assert_eq!(resp.ask("ACL SETUSER reader resetpass >next"), "OK");
    assert_eq!(client.send(&format!("GET /keys/k{reader}"), "").status, 401, "a password is checked for each request");
}

#[test]
fn a_refill_is_stored_once_and_not_after_a_deletion() {
    let node = node();
    let mut client = HttpClient::of(&node);
    let mut other = HttpClient::of(&node);
    let mut refill = || {
        let missed = client.send("GET /keys/k?fill=90", "");
        assert_eq!(missed.status, 404);
        format!("PUT /keys/k|If-Match: {}", missed.header("etag").unwrap())
    };
    let put = refill();
    assert_eq!(other.send("GET /keys/k?fill=90&wait=0.02", "").header("etag"), None);
    assert_eq!([other.send("DELETE /keys/k", "").status, other.send(&put, "old").status], [204, 412]);
    let put = refill();
    let waiting = std::thread::spawn(move || other.ask("GET /keys/k?fill=90&wait=50", ""));
    assert_eq!([client.send(&put, "new").status, client.send(&put, "again").status], [204, 412]);
    assert_eq!(waiting.join().unwrap(), "200 new");
}

#[test]
fn without_a_primary_clients_get_retry_after_and_a_retired_member_closes_connections() {
    let mut node = node_with(|config| config.http_timeout_ms = 50);
    let mut client = HttpClient::of(&node);
    node.publish(|state| state.phase = Phase::Pending);
    for key in ["k", "a"] {
        let response = client.send(&format!("PUT /keys/{key}"), "x");
        assert_eq!((response.status, response.header("retry-after")), (503, Some("1")), "{key}");
    }
    node.publish(|state| state.phase = Phase::Primary);
    assert_eq!(client.ask("GET /keys/k", ""), "404");
    node.retire_me();
    assert_eq!(client.send("GET /", "").header("connection"), Some("close"));
}

#[test]
fn a_body_that_is_too_large_is_refused_before_it_is_sent() {
    let mut node = node_with(|config| config.limits.argument_bytes_max = 4 << 20);
    let shop = Bucket { memory_bytes: 1 << 20, ..bucket(16) };
    node.publish_ring(|ring| drop(Arc::make_mut(&mut ring.buckets).buckets.insert("shop".into(), shop)));
    until("the bucket is known", || node.connect().ask("AUTH shop open-sesame") == "OK");
    let begin = |headers: &str, len: usize| {
        let mut client = HttpClient::of(&node);
        let head = format!("PUT /keys/k HTTP/1.1|{headers}content-length: {len}||").replace('|', "\r\n");
        client.0.get_mut().write_all(head.as_bytes()).unwrap();
        assert_eq!(client.response().status, 413, "{headers}");
        client
    };
    begin("expect: 100-continue|authorization: Basic c2hvcDpvcGVuLXNlc2FtZQ==|", 2 << 20);
    // The 413 arrives while the member is still willing to read and discard the body, so the connection stays usable.
    let mut client = begin("", 5 << 20);
    client.0.get_mut().write_all(&vec![b'x'; 5 << 20]).unwrap();
    assert_eq!(client.ask("GET /keys/k", ""), "404");
}
