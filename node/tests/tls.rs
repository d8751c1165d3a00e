//! Tests TLS between real processes, by inspecting the traffic between them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::support::nodes::{Node, TIMEOUT, TOKEN, formation, until};
use crate::support::relay::{HOST, Relay};
use redis::Commands;
use ringmaster_node::peer::{Secrets, TlsFailure, connect_over_tls};
use ringmaster_ring::{Command, Ring, Settings, ShardId, TlsUse};
use ringmaster_testkit::http::{Request, block_on};
use tempfile::TempDir;

const SHARD: ShardId = ShardId(0);
const VALUE: &str = "a-value-of-a-client";
const MESSAGE: &str = "a-message-of-a-client";
const DIGEST: &str = "d7ecdf25eaf3deba0f2628771dbdd22d4138ab6cf38f91ed02a2ca0dec7c8ab7";

/// Two copies without a certificate, and a witness with one. The witness is never replaced, and forwards the clients'
/// requests.
struct RelayedCluster {
    nodes: Vec<Node>,
    folder: TempDir,
    relay: Relay,
}

impl RelayedCluster {
    fn form(test: &str) -> Self {
        let folder = crate::support::nodes::folder(test);
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(folder.path().join("tls.crt"), generated.cert.pem()).unwrap();
        std::fs::write(folder.path().join("tls.key"), generated.signing_key.serialize_pem()).unwrap();
        let mut cluster = Self { nodes: Vec::new(), folder, relay: Relay::default() };
        cluster.start(1, None, true);
        cluster.start(2, Some(0), false);
        cluster.start(3, Some(0), false);
        cluster.nodes[0].form(&formation(&cluster.nodes));
        cluster.nodes[0].until_three_voters();
        cluster.nodes[0].until_reply(&["SET", "first", VALUE], "+OK");
        cluster
    }

    fn start(&mut self, member: u32, shard: Option<u32>, has_certificate: bool) {
        let mut more = vec![format!("--announce-host={HOST}"), "--cluster-mode=false".to_owned()];
        if has_certificate {
            more.push(format!("--tls-certificate-file={}", self.folder.path().join("tls.crt").display()));
            more.push(format!("--tls-key-file={}", self.folder.path().join("tls.key").display()));
        }
        let seed = self.nodes.first().map(|witness| format!("{HOST}:{}", witness.ports[1]));
        let node = Node::start_with(&self.folder, member, shard, &seed.unwrap_or_default(), more);
        node.ports.iter().for_each(|port| self.relay.forward_port(*port));
        self.nodes.push(node);
    }

    /// Replaces each of the two copies with a spare, as the operator does in a rolling update.
    fn rolling_update(&mut self, with_certificates: bool) {
        for _ in 0..2 {
            let old = self.nodes[1].member;
            let spare = self.nodes[2].member.next();
            self.nodes[0].reserve_spare(SHARD, old, spare);
            self.start(spare.0, Some(0), with_certificates);
            self.nodes[0].swap_in(SHARD, old, spare);
            until("its clients to go", || self.nodes[1].status().clients == 0);
            self.nodes.remove(1);
        }
    }

    fn set_tls_mode(&self, tls: TlsUse) {
        let configure = |ring: &Ring| {
            let settings = Settings { tls, ..ring.settings.clone() };
            Command::Configure { if_version: ring.settings_version, settings }
        };
        self.nodes[0].propose_until("the mode", |ring| ring.settings.tls == tls, configure);
        for node in &self.nodes {
            node.until("all to know the mode", |ring| ring.settings.tls == tls);
        }
    }

    fn connect(&self) -> redis::Connection {
        self.nodes[0].connect().unwrap()
    }
}

/// A client that writes on one connection, and never retries.
struct Writer {
    written: Arc<AtomicUsize>,
    should_stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Writer {
    fn begin(mut connection: redis::Connection) -> Self {
        let written = Arc::<AtomicUsize>::default();
        let should_stop = Arc::<AtomicBool>::default();
        let count = Arc::clone(&written);
        let stop = Arc::clone(&should_stop);
        let thread = thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let length: usize = connection.rpush("written", VALUE).unwrap();
                assert_eq!(length, count.fetch_add(1, Ordering::Relaxed) + 1, "each write counts once");
                connection.publish::<_, _, ()>("news", MESSAGE).unwrap();
                thread::sleep(Duration::from_millis(2));
            }
        });
        Self { written, should_stop, thread }
    }

    fn expect_progress(&self) {
        let before = self.written.load(Ordering::Relaxed);
        until("more writes", || {
            assert!(!self.thread.is_finished(), "a request failed");
            self.written.load(Ordering::Relaxed) > before + 20
        });
    }

    fn stop(self) {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
    }
}

#[test]
fn tls_is_enabled_and_disabled_under_writes_and_no_plaintext_is_sent_while_required() {
    let mut cluster = RelayedCluster::form("tls-comes");
    let writer = Writer::begin(cluster.connect());
    let mut client = cluster.connect();
    let long = VALUE.repeat(20_000);
    client.set::<_, _, ()>("long", &long).unwrap();
    redis::cmd("ACL").arg(&["SETUSER", "ann", &format!("#{DIGEST}")]).exec(&mut client).unwrap();
    // Each spare receives all data and the ring, so the relay would see them if they were not encrypted.
    let readable = |cluster: &RelayedCluster| {
        writer.expect_progress();
        let traffic = cluster.relay.take();
        assert!(traffic.len() > long.len(), "members go through the relay");
        [VALUE, MESSAGE, DIGEST].map(|text| traffic.contains(text))
    };
    cluster.rolling_update(true);
    cluster.set_tls_mode(TlsUse::Optional);
    assert_eq!(client.get::<_, String>("first").unwrap(), VALUE);
    cluster.set_tls_mode(TlsUse::Required);
    writer.expect_progress();
    cluster.relay.take();
    assert_eq!(client.get::<_, String>("long").unwrap(), long);
    assert_eq!(readable(&cluster), [false; 3], "between members that met before");
    cluster.rolling_update(true);
    assert_eq!(readable(&cluster), [false; 3], "with new members");
    cluster.set_tls_mode(TlsUse::Off);
    cluster.rolling_update(false);
    let [value, message, _] = readable(&cluster);
    assert!(value && message, "without TLS the relay reads along");
    writer.stop();
    assert_eq!(client.get::<_, String>("long").unwrap(), long);
}

#[test]
fn the_http_port_serves_tls_and_plain_probes_and_leaks_no_secret() {
    let mut cluster = RelayedCluster::form("tls-http");
    let log = cluster.folder.path().join("log");
    cluster.nodes[0].restart_with_debug_log(&log);
    cluster.nodes[0].until("the witness to come back", |_| true);
    let dial = async |node: &Node| tokio::net::TcpStream::connect((HOST, node.ports[2])).await.unwrap();
    let connect = async |node, token| connect_over_tls(dial(node).await, &Secrets::parse(token).unwrap()).await;
    let with = &cluster.nodes[0];
    let without = &cluster.nodes[1];
    let _silent = std::net::TcpStream::connect((HOST, with.ports[2])).unwrap();
    let exchange = async {
        assert!(matches!(connect(with, "other").await, Err(TlsFailure::OtherSecret)));
        assert!(matches!(connect(without, TOKEN).await, Err(TlsFailure::Plain)));
        let headers = &[("authorization", &*format!("Bearer {TOKEN}"))];
        let request = Request { method: "GET", path: "/v1/ring", headers, body: b"" };
        request.send_over(connect(with, TOKEN).await.unwrap()).await
    };
    let (status, ring) = block_on(TIMEOUT, exchange).unwrap();
    let ring = String::from_utf8(ring).unwrap();
    assert!(status == 200 && ring.contains("featureLevel"), "{status}: {ring}");
    assert!(!cluster.relay.take().contains(TOKEN));

    let plain = |path| with.request_as("", "GET", path, "").unwrap().1;
    assert_eq!(plain("/livez"), "ok\n");
    until("connections with TLS", || !plain("/metrics").contains("peer_tls_connections_total 0\n"));
    assert!(plain("/metrics").contains("ringmaster_peer_plain_connections_total 0\n"));
    let mut output = ["/v1/ring", "/v1/rings", "/v1/status", "/v1/digests", "/metrics", "/readyz"].map(plain).concat();
    output.push_str(&std::fs::read_to_string(log).unwrap());
    let key = std::fs::read_to_string(cluster.folder.path().join("tls.key")).unwrap();
    assert!(
        output.contains("started") && key.lines().chain([TOKEN]).all(|secret| !output.contains(secret)),
        "{output}"
    );
}
