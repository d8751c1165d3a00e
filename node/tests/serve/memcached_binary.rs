//! Tests memcached's binary protocol, SASL, and the counters of `stats`.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use ringmaster_engine::Eviction;
use ringmaster_node::serve::ProtocolPort;
use ringmaster_ring::{Bucket, BucketPlacement, BucketsChange, Command};
use ringmaster_testkit::ports::free_ports;

use super::harness::{Client, Node, until};
use super::memcached::{Memcached, node, node_with};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape, TIMEOUT};

const GET: u8 = 0x00;
const SET: u8 = 0x01;
const ADD: u8 = 0x02;
const DELETE: u8 = 0x04;
const INCREMENT: u8 = 0x05;
const FLUSH: u8 = 0x08;
const GET_KEY_QUIETLY: u8 = 0x0d;
const STATS: u8 = 0x10;
const SET_QUIETLY: u8 = 0x11;
const TOUCH: u8 = 0x1c;
const SASL_LIST: u8 = 0x20;
const SASL_AUTH: u8 = 0x21;

struct BinaryClient(TcpStream);

struct Response {
    status: u8,
    key: String,
    value: String,
}

impl BinaryClient {
    fn connect(port: u16) -> Self {
        let stream = Client::connect(port).stream;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(stream)
    }

    fn send(&mut self, opcode: u8, extras: &[u8], key: &str, value: &str) -> &mut Self {
        let body = [extras, key.as_bytes(), value.as_bytes()].concat();
        let start = [0x80, opcode, 0, key.len() as u8, extras.len() as u8, 0, 0, 0];
        self.0.write_all(&[&start[..], &(body.len() as u32).to_be_bytes(), b"opaq", &[0; 8], &body].concat()).unwrap();
        self
    }

    fn response(&mut self) -> Response {
        let mut header = [0; 24];
        self.0.read_exact(&mut header).unwrap();
        assert_eq!((header[0], &header[12..16]), (0x81, &b"opaq"[..]));
        let mut body = vec![0; u32::from_be_bytes(header[8..12].try_into().unwrap()) as usize];
        self.0.read_exact(&mut body).unwrap();
        let mut key = String::from_utf8(body.split_off(header[4].into())).unwrap();
        let value = key.split_off(header[3].into());
        Response { status: header[7], key, value }
    }

    /// Sends a request, and returns the response's value, or its status if the request failed.
    fn ask(&mut self, opcode: u8, extras: &[u8], key: &str, value: &str) -> String {
        let Response { status, value, .. } = self.send(opcode, extras, key, value).response();
        if status == 0 { value } else { format!("{status:#04x}") }
    }

    fn get(&mut self, key: &str) -> String {
        self.ask(GET, &[], key, "")
    }

    fn set(&mut self, key: &str, value: &str) -> String {
        self.ask(SET, &[0; 8], key, value)
    }

    fn log_in(&mut self, user: &str, password: &str) -> String {
        self.ask(SASL_AUTH, &[], "PLAIN", &format!("\0{user}\0{password}"))
    }

    /// Checks the values of `stats`, which are given as `name=value`.
    fn expect_stats(&mut self, expected: &str) {
        self.send(STATS, &[], "", "");
        let responses = std::iter::repeat_with(|| self.response()).take_while(|response| !response.key.is_empty());
        let stats: BTreeMap<_, _> = responses.map(|response| (response.key, response.value)).collect();
        for (name, value) in expected.split_whitespace().map(|pair| pair.split_once('=').unwrap()) {
            assert_eq!(stats.get(name).map(String::as_str), Some(value), "{name} in {stats:?}");
        }
    }
}

fn port_of(node: &Node) -> u16 {
    node.handle.as_ref().unwrap().memcached_port().unwrap()
}

#[test]
fn a_session_is_locked_written_read_and_unlocked() {
    let node = node();
    let mut client = BinaryClient::connect(port_of(&node));
    let mut text = Memcached::connect(port_of(&node));
    let lock = "{k} any\r\nbytes";
    assert_eq!([0, 1].map(|_| client.ask(ADD, &[0; 8], lock, "1")), ["", "0x02"]);
    assert_eq!(client.ask(SET, &[0, 0, 1, 0, 0, 0, 9, 0], "k", "cart"), "");
    assert_eq!(client.ask(TOUCH, &[0; 4], "k", ""), "");
    assert_eq!(text.ask("mg k f t v"), "VA 4 f256 t-1|cart");
    assert_eq!([client.get("k"), client.get(lock)], ["cart", "1"]);
    assert_eq!([client.ask(DELETE, &[], lock, ""), client.get(lock)], ["", "0x01"]);
}

#[test]
fn errors_have_their_status_and_only_a_bad_header_ends_the_connection() {
    let node = node_with(|config| config.limits.argument_bytes_max = 1 << 20);
    let mut client = BinaryClient::connect(port_of(&node));
    assert_eq!([client.set("k", "old"), client.set("k", &"x".repeat(2 << 20)), client.get("k")], ["", "0x03", "0x01"]);
    assert_eq!([client.set("k", "old"), client.ask(INCREMENT, &[0; 20], "k", "")], ["", "0x06"]);
    assert_eq!([client.ask(0x7f, &[1], "k", "body"), client.ask(FLUSH, &[0, 0, 0, 9], "", "")], ["0x81", "0x83"]);
    assert_eq!(node.connect().ask("HSET b f v"), "1");
    assert_eq!([client.get("b"), client.set("b", "x")], ["0x01", "0x04"]);
    assert_eq!(client.get("a"), "0x86", "its shard has no reachable primary");
    node.engine.set_maxmemory(1, Eviction::NoEviction);
    assert_eq!([client.get("k"), client.set("k", "new"), client.get("k")], ["old", "0x82", "0x01"]);
    assert_eq!(client.ask(SET, &[], "k", "no extras"), "0x04");
    assert_eq!(client.0.read(&mut [0]).unwrap(), 0);
}

#[test]
fn sasl_gives_a_client_the_rights_of_its_user() {
    let node = node();
    let mut resp = node.connect();
    assert_eq!([resp.ask("ACL SETUSER reader on >secret ~k +@read"), resp.ask("SET k v")], ["OK", "OK"]);
    node.shared.acl.set_passwords(["other"]);
    let mut client = BinaryClient::connect(port_of(&node));
    assert_eq!(client.ask(SASL_LIST, &[], "", ""), "PLAIN");
    assert_eq!(client.ask(SASL_AUTH, &[], "CRAM-MD5", "\0reader\0secret"), "0x20");
    assert_eq!([client.log_in("reader", "wrong"), client.get("k"), client.set("k", &"x".repeat(1 << 16))], ["0x20"; 3]);
    assert_eq!(client.log_in("reader", "secret"), "Authenticated");
    assert_eq!([client.set("k", "w"), client.get("b"), client.get("k")], ["0x20", "0x20", "v"]);
}

#[test]
fn the_port_of_an_open_bucket_admits_no_other_user() {
    let open = free_ports(17) + 16;
    let mut node = node_with(|config| config.memcached_port = ProtocolPort::ForBuckets(open - 16));
    let buckets = [("shop".to_owned(), Bucket { is_open: true, ..bucket(16) }), ("blog".to_owned(), bucket(17))];
    node.publish_ring(|ring| Arc::make_mut(&mut ring.buckets).buckets = buckets.into());
    until("the port is open", || TcpStream::connect(("127.0.0.1", open)).is_ok());
    let mut client = BinaryClient::connect(open);
    assert_eq!(client.set("k", "shop"), "");
    let logins = ["shop", "blog", "default"].map(|user| client.log_in(user, PASSWORD));
    assert_eq!(logins, ["Authenticated", "0x20", "0x20"]);
    assert_eq!(client.get("k"), "shop");
}

#[test]
fn stats_count_each_command_once_over_all_shards_and_for_its_own_bucket() {
    let cluster =
        InProcessCluster::new("memcached-stats", Shape { members: 1, copies: 1, long_timeouts: true, ..SHAPE });
    let buckets = [
        ("shop".to_owned(), bucket(16)),
        ("blog".to_owned(), Bucket { placement: BucketPlacement::OneShard, ..bucket(17) }),
    ];
    cluster.propose_until(
        "the ring has the bucket",
        |ring| !ring.buckets.is_empty(),
        |ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets.clone().into() }),
    );
    for member in &cluster.members {
        until("the member knows it", || Client::connect(member.port()).ask(&format!("AUTH shop {PASSWORD}")) == "OK");
    }
    let ports = [0, 1].map(|index| cluster.members[index].serving().memcached_port().unwrap());
    let mut text = Memcached::connect(ports[0]);
    let mut shop = BinaryClient::connect(ports[1]);
    assert_eq!(shop.log_in("shop", PASSWORD), "Authenticated");
    // Each shard has one of these keys.
    for key in ["a", "b"] {
        let misses = "get K K|incr K 1|decr K 1|touch K 0|delete K|cas K 0 0 1 7|1";
        let hits = "ms K 1 E7|1|cas K 0 0 1 7|2|cas K 0 0 1 7|3|mg K|incr K 1|decr K 1|touch K 0|gat 0 K|delete K";
        text.ask(&format!("{misses}|{hits}").replace('K', key));
        shop.send(GET_KEY_QUIETLY, &[], key, "").send(SET_QUIETLY, &[0; 8], key, "v");
        let found = shop.send(GET_KEY_QUIETLY, &[], key, "").response();
        assert_eq!([found.key, found.value], [key, "v"]);
    }
    assert_eq!(text.ask("flush_all"), "OK");
    assert!(text.ask("stats").contains("|STAT cmd_set 8|"));
    for port in ports {
        BinaryClient::connect(port).expect_stats(
            "cmd_get=6 get_hits=2 get_misses=4 cmd_set=8 total_items=4 cas_hits=2 cas_misses=2 cas_badval=2 \
             incr_hits=2 incr_misses=2 decr_hits=2 decr_misses=2 cmd_touch=6 touch_hits=4 touch_misses=2 \
             delete_hits=2 delete_misses=2 cmd_flush=1 curr_items=0",
        );
        shop.expect_stats("cmd_get=4 get_hits=2 cmd_set=2 cas_hits=0 cmd_flush=0 curr_items=2 evictions=0");
    }
    let mut blog = ports.map(BinaryClient::connect);
    for (client, key) in blog.iter_mut().zip(["a", "b"]) {
        assert_eq!([client.log_in("blog", PASSWORD), client.set(key, "v")], ["Authenticated", ""]);
    }
    blog[0].expect_stats("cmd_get=0 cmd_set=2 curr_items=2 limit_maxbytes=67108864");
    assert_eq!([blog[0].ask(FLUSH, &[], "", ""), blog[1].get("a"), shop.get("a")], ["", "0x01", "v"]);
}
