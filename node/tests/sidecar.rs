//! Tests `ringmaster-node sidecar` as a real process.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use redis::{Commands, Connection};
use ringmaster_testkit::http::Request;
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use tempfile::TempDir;

use crate::support::nodes::{Node, TIMEOUT, folder, formation, spawn, until};

struct Sidecar {
    process: KillOnDrop,
    port: u16,
    http_port: u16,
}

impl Sidecar {
    fn start(target: u16, more: &[String]) -> Self {
        let port = free_port();
        let http_port = free_port();
        let own = ["sidecar".to_owned(), format!("--http-port={http_port}"), format!("{port}=localhost:{target}")];
        let sidecar = Self { process: spawn(&[&own, more].concat()), port, http_port };
        until("its probe succeeds", || sidecar.get("/readyz"));
        sidecar
    }

    fn get(&self, path: &str) -> Option<String> {
        let (status, body) =
            Request { method: "GET", path, headers: &[], body: &[] }.send(self.http_port, TIMEOUT).ok()?;
        String::from_utf8(body).ok().filter(|_| status == 200)
    }

    /// A connection that has had a reply.
    fn connect(&self) -> Option<Connection> {
        let mut connection = redis::Client::open(("localhost", self.port)).unwrap().get_connection().ok()?;
        connection.set::<_, _, ()>("key", "value").ok().map(|()| connection)
    }
}

/// A cluster of one member.
fn member(test: &str) -> (TempDir, Node) {
    let folder = folder(test);
    let nodes = [Node::start(&folder, 1, Some(0), "")];
    nodes[0].form(&formation(&nodes));
    nodes[0].until_reply(&["SET", "key", "old"], "+OK");
    let [node] = nodes;
    (folder, node)
}

#[test]
fn it_starts_without_its_cache_and_stops_after_its_last_connection() {
    let folder = folder("sidecar");
    let port = free_port();
    let mut sidecar = Sidecar::start(port, &[]);
    assert!(sidecar.connect().is_none());
    assert!(sidecar.get("/metrics").unwrap().contains("ringmaster_sidecar_connections_unserved_total 1\n"));
    let [peer, http] = ["peer", "http"].map(|name| format!("--{name}-port={}", free_port()));
    let directory = format!("--dir={}", folder.path().join("data").display());
    let _server = spawn(&["standalone".to_owned(), format!("--client-port={port}"), peer, http, directory]);
    let mut connection = until("a reply", || sidecar.connect());

    sidecar.process.signal(Signal::TERM);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(connection.get("key"), Ok("value".to_owned()));
    drop(connection);
    assert!(until("its end", || sidecar.process.try_wait().unwrap()).success());
}

#[test]
fn it_verifies_the_members_certificate_and_reloads_its_authorities() {
    let trusted = folder("sidecar-trusted");
    let folder = folder("sidecar-tls");
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap());
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| folder.path().join(name));
    std::fs::write(&certificate, own.cert.pem()).unwrap();
    std::fs::write(&key, own.signing_key.serialize_pem()).unwrap();
    let tls =
        vec![format!("--tls-certificate-file={}", certificate.display()), format!("--tls-key-file={}", key.display())];
    let nodes = [Node::start_with(&folder, 1, Some(0), "", tls)];
    nodes[0].form(&formation(&nodes));
    nodes[0].until_reply(&["SET", "key", "old"], "+OK");

    std::fs::write(trusted.path().join("ca.crt"), other.cert.pem()).unwrap();
    let sidecar = Sidecar::start(nodes[0].ports[0], &[format!("--tls={}", trusted.path().display())]);
    assert!(sidecar.connect().is_none());
    std::fs::write(trusted.path().join("ca.crt"), own.cert.pem()).unwrap();
    let _connection = until("a reply", || sidecar.connect());
    let status = nodes[0].status();
    assert!(status.connections.with_sidecar == 1 && status.clients_over_tls >= 1, "{status:?}");
}

#[test]
fn a_client_of_its_unix_socket_has_a_session() {
    let (folder, node) = member("sidecar-socket");
    let sidecar = Sidecar::start(node.ports[0], &[format!("--sockets={}", folder.path().display())]);
    let url = format!("unix://{}/{}.sock", folder.path().display(), sidecar.port);
    let mut connection = redis::Client::open(url).unwrap().get_connection().unwrap();
    assert_eq!(connection.get("key"), Ok("old".to_owned()));
    assert_eq!(node.status().connections.with_sidecar, 1);
}

#[test]
fn a_session_is_answered_beside_one_that_reads_nothing_and_one_that_writes_100_mb_values() {
    let (_folder, node) = member("sidecar-neighbours");
    let sidecar = Sidecar::start(node.ports[0], &[]);
    let mut third = sidecar.connect().unwrap();
    third.set_read_timeout(Some(TIMEOUT)).unwrap();
    third.set::<_, _, ()>("large", vec![0_u8; 1 << 20]).unwrap();
    let [mut deaf, mut writer] = [(); 2].map(|()| TcpStream::connect(("localhost", sidecar.port)).unwrap());
    deaf.write_all("GET large\r\n".repeat(100).as_bytes()).unwrap();
    let mut count = 0;
    for _ in 0..3 {
        writer.write_all(b"*3\r\n$3\r\nSET\r\n$4\r\nhuge\r\n$100000000\r\n").unwrap();
        for piece in std::iter::repeat_n(&vec![1; 1_000_000], 100) {
            writer.write_all(piece).unwrap();
            count += 1;
            assert_eq!(third.incr("count", 1), Ok(count));
        }
        writer.write_all(b"\r\n").unwrap();
    }
    let mut replies = [0; 15];
    writer.read_exact(&mut replies).unwrap();
    assert_eq!(&replies, b"+OK\r\n+OK\r\n+OK\r\n");
    deaf.read_exact(&mut vec![0; 100 << 20]).unwrap();
}

#[test]
fn it_stays_within_its_memory_limit_with_10_000_connections() {
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files }).unwrap();
    // A connection takes two files. A hard limit of 20,000 leaves room for 9,700.
    let count = files.map_or(10_000, |files| (files / 2 - 300).min(10_000));
    assert!(count >= 9_700, "raise the hard limit on open files to 20,000");
    let (_folder, node) = member("sidecar-memory");
    node.until_reply(&["CONFIG", "SET", "maxclients", "11000"], "+OK");
    let sidecar = Sidecar::start(node.ports[0], &[]);
    let value = vec![b'x'; 50_000];
    sidecar.connect().unwrap().set::<_, _, ()>("large", &value).unwrap();
    let connect = |_| {
        let mut connection = TcpStream::connect(("127.0.0.1", sidecar.port)).unwrap();
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        connection.write_all(b"PING\r\n").unwrap();
        connection.read_exact(&mut [0; 7]).unwrap();
        connection
    };
    let mut connections = Vec::from_iter((0..count).map(connect));
    let request = [b"*2\r\n$4\r\nECHO\r\n$8000\r\n", &value[..8_000], b"\r\nGET large\r\n"].concat();
    let expected = [b"$8000\r\n", &value[..8_000], b"\r\n$50000\r\n", &value, b"\r\n"].concat();
    connections.iter_mut().for_each(|connection| connection.write_all(&request).unwrap());
    for connection in &mut connections {
        let mut replies = vec![0; expected.len()];
        connection.read_exact(&mut replies).unwrap();
        assert!(replies == expected);
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", sidecar.process.id())).unwrap();
    let kib =
        |name| status.lines().find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    // The kernel reclaims the program's pages, and needs the rest of 256 MiB for the sockets.
    let peak = kib("VmHWM:").unwrap() - kib("RssFile:").unwrap();
    assert!(peak < 200 << 10, "{peak} KiB");
}
