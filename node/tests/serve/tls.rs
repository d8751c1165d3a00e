//! Tests TLS on the client port, with a client that verifies the host name in the certificate.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use ringmaster_node::peer::Secrets;
use ringmaster_node::serve::{ProxyPort, ServeConfig, Services, Tls};
use ringmaster_node::{CertificateFiles, CertificateProblem, ClientStats};
use ringmaster_ring::{MemberId, TlsUse};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

use super::forwarding::Pair;
use super::harness::{Client, Node, TIMEOUT, parse, until, with_secrets};
use super::stable_addresses::add_stable_addresses;

const HOST: &str = "cache-{member}.members.test";

/// A member's certificate and key files, which are deleted when the test ends.
struct TestCertificate {
    _folder: TempDir,
    files: CertificateFiles,
}

impl TestCertificate {
    /// Creates a self-signed certificate for `names`.
    fn with(test: &str, names: &[&str]) -> Self {
        let folder = TempDir::with_prefix(format!("ringmaster-tls-{test}-")).unwrap();
        let files = CertificateFiles { certificate: folder.path().join("tls.crt"), key: folder.path().join("tls.key") };
        let files = Self { _folder: folder, files };
        files.renew(names, 2999);
        files
    }

    fn renew(&self, names: &[&str], last_year: i32) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(last_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        std::fs::write(&self.files.certificate, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&self.files.key, key.serialize_pem()).unwrap();
    }

    fn put(&self, [certificate, key]: &[Vec<u8>; 2]) {
        std::fs::write(&self.files.certificate, certificate).unwrap();
        std::fs::write(&self.files.key, key).unwrap();
    }

    fn tls(&self) -> Arc<Tls> {
        let secrets = Secrets::parse("secret").unwrap();
        Arc::new(Tls::new(self.files.clone(), None, HOST, MemberId(1), &secrets).unwrap())
    }

    fn services(&self) -> Services {
        Services { tls: Some(self.tls()), ..with_secrets() }
    }

    /// Connects a client that trusts the certificate currently in the files.
    fn connect(&self, port: u16, host: &str) -> TlsClient {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&self.files.certificate).unwrap()).unwrap();
        let provider = ringmaster_tls::provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let session = ClientConnection::new(Arc::new(config), ServerName::try_from(host.to_owned()).unwrap()).unwrap();
        let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        TlsClient { stream: StreamOwned::new(session, socket), read: Vec::new() }
    }
}

struct TlsClient {
    stream: StreamOwned<ClientConnection, TcpStream>,
    read: Vec<u8>,
}

impl TlsClient {
    fn send(&mut self, args: &[&[u8]]) -> &mut Self {
        let mut wire = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            wire.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
        }
        self.stream.write_all(&wire).unwrap();
        self
    }

    fn reply(&mut self) -> String {
        loop {
            if let Some((text, used)) = parse(&self.read) {
                self.read.drain(..used);
                return text;
            }
            let mut buffer = vec![0; 64 << 10];
            let count = self.stream.read(&mut buffer).unwrap();
            assert!(count > 0, "the connection was closed");
            self.read.extend_from_slice(&buffer[..count]);
        }
    }

    fn ask(&mut self, words: &str) -> String {
        let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        self.send(&args).reply()
    }
}

#[test]
fn tls_and_plain_clients_share_a_port_and_each_get_addresses_that_they_can_use() {
    let files = TestCertificate::with("both", &["*.members.test"]);
    let node = Node::with_services(files.services());
    let mut over_tls = files.connect(node.port(), "cache-1.members.test");
    let mut plain = node.connect();
    assert_eq!((over_tls.ask("SET k v"), plain.ask("GET k")), ("OK".into(), "v".into()));
    assert_eq!((node.shared.clients(), node.shared.clients_over_tls()), (2, Some(1)));
    assert_eq!(over_tls.stream.conn.handshake_kind(), Some(rustls::HandshakeKind::Full), "no second ClientHello");
    // Slot 12182 belongs to the other shard, whose member is 3.
    assert_eq!(over_tls.ask("GET foo"), "-MOVED 12182 cache-3.members.test:7003");
    assert_eq!(plain.ask("GET foo"), "-MOVED 12182 127.0.0.1:7003");
    assert!(over_tls.ask("CLUSTER SLOTS").contains("[cache-3.members.test 7003 "));
    assert!(plain.ask("CLUSTER SLOTS").contains("[127.0.0.1 7003 "));
    assert!(over_tls.ask("CLUSTER SHARDS").contains("endpoint cache-3.members.test"));
    assert!(over_tls.ask("CLUSTER NODES").contains("127.0.0.1:7003@1,cache-3.members.test master"));
    assert!(!plain.ask("CLUSTER NODES").contains("cache-3.members.test"));
}

#[test]
fn a_tls_client_that_connects_for_each_request_is_counted_between_requests() {
    let files = TestCertificate::with("lately", &["*.members.test"]);
    let node = Node::with_services(files.services());
    let hour_ms = 3_600_000;
    assert_eq!(node.connect().ask("PING"), "PONG");
    until("it has left", || node.shared.clients() == 0);
    assert_eq!(node.shared.recent_clients_over_tls(hour_ms), 0);
    assert_eq!(files.connect(node.port(), "cache-1.members.test").ask("SET k v"), "OK");
    until("it has left", || node.shared.clients() == 0);
    assert_eq!([hour_ms, 0].map(|within_ms| node.shared.recent_clients_over_tls(within_ms)), [1, 0]);
}

#[test]
fn tls_clients_get_stable_addresses_only_if_the_certificate_covers_their_names() {
    for (names, advertised, free) in [
        (&["*.members.test"][..], "cache-3.members.test:7003", 0),
        (&["*.members.test", "*.places.test"], "1-0.places.test:6379", 2),
    ] {
        let files = TestCertificate::with(&format!("places-{free}"), names);
        let node = add_stable_addresses(Node::with_services(files.services()));
        let mut client = files.connect(node.port(), "cache-1.members.test");
        assert_eq!(client.ask("GET foo"), format!("-MOVED 12182 {advertised}"));
        assert_eq!(client.ask("CLUSTER NODES").matches("fail").count(), free);
    }
}

#[test]
fn long_values_and_pipelines_arrive_whole() {
    let files = TestCertificate::with("long", &["*.members.test"]);
    let node = Node::with_services(files.services());
    let mut client = files.connect(node.port(), "cache-1.members.test");
    let value: Vec<u8> = (0..5_000_000_u32).map(|at| b'a' + (at / 7 % 26) as u8).collect();
    assert_eq!(client.send(&[b"SET", b"k", &value]).reply(), "OK");
    assert_eq!(client.send(&[b"GET", b"k"]).reply().as_bytes(), value);
    for round in 0..3_000 {
        client.send(&[b"ECHO", format!("{round}").as_bytes()]);
    }
    for round in 0..3_000 {
        assert_eq!(client.reply(), format!("{round}"));
    }
    assert_eq!(client.ask("QUIT"), "OK");
    let mut rest = Vec::new();
    // Without the server's `close_notify`, this read would fail.
    assert_eq!(client.stream.read_to_end(&mut rest).unwrap(), 0);
}

#[test]
fn when_tls_is_required_new_plain_connections_get_an_error() {
    let files = TestCertificate::with("required", &["*.members.test"]);
    let mut node = Node::with_services(files.services());
    let mut before = node.connect();
    assert_eq!(before.ask("PING"), "PONG");
    node.publish_ring(|ring| ring.settings.tls = TlsUse::Required);
    let mut plain = node.connect();
    for request in ["CLIENT SETINFO LIB-NAME redis-py", "SET k v"] {
        assert_eq!(plain.ask(request), "-ERR this cluster needs TLS: use rediss://");
    }
    let refusals = node.shared.samples().into_iter().find(|sample| sample.name == "tls_refusals").unwrap();
    assert_eq!(
        (format!("{:?}", refusals.value).as_str(), node.shared.stats.totals().connections_refused),
        ("Counter(1)", 0)
    );
    assert_eq!(before.ask("GET k"), "nil", "existing connections stay open");
    assert_eq!(files.connect(node.port(), "cache-1.members.test").ask("SET k v"), "OK");
}

#[test]
fn clients_of_memcached_and_of_http_use_tls_as_others_do() {
    let files = TestCertificate::with("protocols", &["*.members.test"]);
    let mut node = super::memcached::node_with_services(files.services(), |_| {});
    node.publish_ring(|ring| ring.settings.tls = TlsUse::Required);
    let handle = node.handle.as_ref().unwrap();
    let value: String = (0..3_000_000_u32).map(|at| char::from(b'a' + (at / 7 % 26) as u8)).collect();
    let len = value.len();
    let memcached = format!("set k 0 0 {len}\r\n{value}\r\nget k\r\nquit\r\n");
    let http = format!(
        "PUT /keys/b HTTP/1.1\r\ncontent-length: {len}\r\n\r\n{value}GET /keys/b HTTP/1.1\r\nconnection: close\r\n\r\n"
    );
    for (port, requests, refusal) in
        [(handle.memcached_port(), memcached, "SERVER_ERROR "), (handle.http_api_port(), http, "HTTP/1.1 400 ")]
    {
        let talk = |stream: &mut dyn Stream| {
            let mut replies = String::new();
            stream.write_all(requests.as_bytes()).unwrap();
            stream.read_to_string(&mut replies).unwrap();
            replies
        };
        assert!(talk(&mut files.connect(port.unwrap(), "cache-1.members.test").stream).contains(&value));
        let plain = talk(&mut Client::connect(port.unwrap()).stream);
        assert!(plain.starts_with(refusal) && plain.contains("needs TLS"), "{plain}");
    }
    assert_eq!(node.shared.stats.totals().connections_refused, 0, "there are not too many");

    trait Stream: Read + Write {}
    impl<T: Read + Write> Stream for T {}
}

#[test]
fn a_renewed_certificate_is_used_for_new_connections_and_an_invalid_one_is_ignored() {
    let files = TestCertificate::with("renewed", &["*.members.test"]);
    let tls = files.tls();
    let node = Node::with_services(Services { tls: Some(Arc::clone(&tls)), ..with_secrets() });
    let mut before = files.connect(node.port(), "cache-1.members.test");
    assert_eq!(before.ask("PING"), "PONG");
    files.renew(&["cache-1.members.test"], 2998);
    assert_eq!(tls.reload(), Ok(true));
    assert_eq!(
        (files.connect(node.port(), "cache-1.members.test").ask("PING"), before.ask("PING")),
        ("PONG".into(), "PONG".into())
    );
    assert_eq!(tls.reload(), Ok(false));
    let good = [&files.files.certificate, &files.files.key].map(|file| std::fs::read(file).unwrap());
    let refused = |reason: &str| {
        let problem = tls.reload().unwrap_err();
        assert_eq!(problem.reason(), reason, "{problem}");
        let wrong = [&files.files.certificate, &files.files.key].map(|file| std::fs::read(file).unwrap_or_default());
        files.put(&good);
        assert_eq!(files.connect(node.port(), "cache-1.members.test").ask("PING"), "PONG", "after {problem}");
        files.put(&wrong);
        problem
    };
    files.renew(&["cache-1.members.test"], 2002);
    assert!(matches!(refused("CertificateExpired"), CertificateProblem::Expired { .. }));
    files.renew(&["other.test"], 2999);
    let named = "the certificate names other.test, and not cache-1.members.test";
    assert_eq!(refused("CertificateLacksName").to_string(), named);
    std::fs::write(&files.files.certificate, &good[0]).unwrap();
    refused("CertificateMismatched");
    std::fs::write(&files.files.key, "-----BEGIN PRIVATE KEY-----\nhunter2\n").unwrap();
    assert!(!refused("CertificateUnreadable").to_string().contains("hunter2"));
    std::fs::remove_file(&files.files.key).unwrap();
    assert!(refused("CertificateUnreadable").to_string().contains("tls.key cannot be read"));
    files.put(&good);
    assert_eq!(tls.reload(), Ok(false));
}

/// A member may restart while its Secret is invalid, and the cluster still needs its data and its vote.
#[test]
fn a_member_without_a_valid_certificate_serves_plain_clients_and_loads_a_valid_one_later() {
    let files = TestCertificate::with("mended", &["*.members.test"]);
    let good = std::fs::read(&files.files.key).unwrap();
    std::fs::write(&files.files.key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    let tls = files.tls();
    let node = Node::with_services(Services { tls: Some(Arc::clone(&tls)), ..with_secrets() });
    assert_eq!(node.connect().ask("PING"), "PONG");
    assert_eq!(tls.reload(), Err(CertificateProblem::Mismatched));
    std::fs::write(&files.files.key, good).unwrap();
    assert_eq!(tls.reload(), Ok(true));
    assert_eq!(files.connect(node.port(), "cache-1.members.test").ask("PING"), "PONG");
}

#[test]
fn a_failed_handshake_is_counted_and_does_not_affect_other_clients() {
    let files = TestCertificate::with("broken", &["*.members.test"]);
    let node = Node::with_services(files.services());
    let failures = || {
        let samples = node.shared.samples();
        let found = samples.iter().find(|sample| sample.name == "tls_handshake_failures").unwrap();
        format!("{:?}", found.value)
    };
    let mut client = node.connect();
    client.send_bytes(&[22, 3, 1, 0, 5, 9, 9, 9, 9, 9]);
    client.expect_closed();
    until("it is counted", || failures() == "Counter(1)");
    assert_eq!(node.connect().ask("PING"), "PONG");
}

#[test]
fn with_cluster_mode_off_requests_are_forwarded_over_tls_too() {
    let files = TestCertificate::with("forwarded", &["*.members.test"]);
    let mut pair = Pair::with_services(|| files.services(), |_| {});
    pair.publish_ring(|ring| {
        ring.settings.tls = TlsUse::Required;
    });
    let mut client = files.connect(pair.second.port(), "cache-2.members.test");
    let value = "v".repeat(300_000);
    assert_eq!(client.ask(&format!("SET k {value}")), "OK");
    assert_eq!(client.ask("GET k"), value);
    assert_eq!(
        (pair.first.engine.lanes.key_count(), pair.second.engine.lanes.key_count()),
        (1, 0),
        "the primary has executed it"
    );
    assert_eq!(pair.first.shared.clients_over_tls(), Some(1), "the upstream connection uses TLS");
    pair.hand_over();
    assert_eq!(client.ask("SET k w"), "OK", "here from now on");
    let mut at_first = files.connect(pair.first.port(), "cache-1.members.test");
    assert_eq!(at_first.ask("GET k"), "w");
}

#[test]
fn clients_of_the_proxy_port_use_tls_as_well() {
    let configure = |config: &mut ServeConfig| (config.cluster_mode, config.proxy_port) = (true, ProxyPort::At(0));
    let files = TestCertificate::with("outside", &["*.members.test"]);
    let mut pair = Pair::with_services(|| files.services(), configure);
    pair.publish_ring(|ring| {
        ring.settings.tls = TlsUse::Required;
    });
    let port = pair.second.handle.as_ref().unwrap().proxy_port().unwrap();
    let mut client = files.connect(port, "cache-2.members.test");
    let value = "v".repeat(300_000);
    assert_eq!(client.ask(&format!("SET b {value}")), "OK");
    assert_eq!(client.ask("GET b"), value);
    assert_eq!((pair.first.engine.lanes.key_count(), pair.first.shared.clients_over_tls()), (1, Some(1)));
    assert_eq!(Client::connect(port).ask("GET b"), "-ERR this cluster needs TLS: use rediss://");
}

#[test]
fn a_shared_upstream_connection_is_reopened_once_tls_is_required() {
    let configure = |config: &mut ServeConfig| (config.cluster_mode, config.proxy_port) = (true, ProxyPort::At(0));
    let files = TestCertificate::with("shared-way", &["*.members.test"]);
    let mut pair = Pair::with_services(|| files.services(), configure);
    make_tls_optional(&mut pair);
    let mut client = Client::connect(pair.second.handle.as_ref().unwrap().proxy_port().unwrap());
    assert_eq!((client.ask("SET b 0").as_str(), pair.first.shared.clients_over_tls()), ("OK", Some(0)));
    require_tls_mid_pipeline(&mut pair, &mut client);
    until("the old upstream connection is closed", || {
        pair.first.shared.clients_over_tls() == Some(pair.first.shared.clients())
    });
}

#[test]
fn per_client_upstream_connections_are_reopened_without_loss_once_tls_is_required() {
    let files = TestCertificate::with("own-ways", &["*.members.test"]);
    let mut pair = Pair::with_services(|| files.services(), |_| {});
    make_tls_optional(&mut pair);
    let [mut counter, mut watcher, mut listener] = [(); 3].map(|()| pair.second.connect());
    assert_eq!([counter.ask("SET b 0"), watcher.ask("WATCH b")], ["OK", "OK"]);
    assert!(listener.ask("SUBSCRIBE news").contains("subscribe"));
    require_tls_mid_pipeline(&mut pair, &mut counter);
    counter.ask("PUBLISH news first");
    assert_eq!([watcher.ask("MULTI"), watcher.ask("SET b 0")], ["OK", "QUEUED"]);
    watcher.ask("EXEC");
    assert_eq!(watcher.ask("GET b"), "2000", "the key was watched all along");
    until("the old upstream connections are closed", || {
        (pair.first.shared.clients(), pair.first.shared.clients_over_tls()) == (3, Some(3))
    });
    counter.ask("PUBLISH news second");
    assert!(listener.reply().contains("first") && listener.reply().contains("second"));
}

fn make_tls_optional(pair: &mut Pair) {
    pair.publish_ring(|ring| {
        ring.settings.tls = TlsUse::Optional;
    });
}

/// Makes TLS required in the middle of a pipeline of INCRs, and checks every reply.
fn require_tls_mid_pipeline(pair: &mut Pair, client: &mut Client) {
    let requests = b"INCR b\r\n".repeat(1_000);
    client.send_bytes(&requests);
    pair.publish_ring(|ring| ring.settings.tls = TlsUse::Required);
    client.send_bytes(&requests);
    (1..=2_000).for_each(|count| assert_eq!(client.reply().trim_start_matches(':'), count.to_string()));
}
