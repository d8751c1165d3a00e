//! Tests `ringmaster-node sidecar` as a real process.

use std::time::Duration;

use redis::{Commands, Connection};
use ringmaster_testkit::http::Request;
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;
use rustix::process::Signal;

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
