//! Tests `ringmaster-node standalone` and `health` as real processes.

mod as_redis;
mod full_volume;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use redis::{Commands, Connection};
use ringmaster_ring::{MemberStatus, Ring};
use ringmaster_testkit::http::Request;
use ringmaster_testkit::ports::free_ports;
use ringmaster_testkit::process::KillOnDrop;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::nodes::{TIMEOUT, until};

/// A loopback address at which a port that listens only on 127.0.0.1 is closed.
const OTHER_HOST: &str = "127.0.0.2";

struct Server {
    process: KillOnDrop,
    /// The client port. The peer, HTTP, memcached and HTTP API ports follow it.
    port: u16,
    scratch: TempDir,
}

/// `ringmaster-node` with these words. Those of the form `NAME=value` are passed as variables.
fn command(port: u16, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringmaster-node"));
    for (name, port) in ["CLIENT", "PEER", "HTTP"].into_iter().zip(port..) {
        command.env(format!("RINGMASTER_{name}_PORT"), port.to_string());
    }
    let (variables, arguments): (Vec<&str>, Vec<&str>) =
        words.iter().partition(|word| word.starts_with(char::is_uppercase) && word.contains('='));
    command.envs(variables.iter().filter_map(|it| it.split_once('='))).args(arguments).stdin(Stdio::null());
    command
}

/// The exit status and the error message of a command that fails.
fn failure(words: &[&str]) -> (Option<i32>, String) {
    let output = command(free_ports(3), words).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

fn is_healthy(port: u16) -> bool {
    command(port, &["health"]).output().unwrap().status.success()
}

impl Server {
    fn start(words: &[&str]) -> Self {
        Self::start_at(free_ports(3), words)
    }

    fn start_at(port: u16, words: &[&str]) -> Self {
        let scratch = TempDir::new().unwrap();
        let process = command(port, &[&["standalone"], words].concat()).env("TMPDIR", scratch.path()).spawn().unwrap();
        until("a healthy server", || is_healthy(port));
        Self { process: KillOnDrop(process), port, scratch }
    }

    fn client(&self) -> Connection {
        redis::Client::open(("127.0.0.1", self.port)).unwrap().get_connection().unwrap()
    }

    fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> T {
        let (_, body) = Request { method: "GET", path, headers: &[], body: b"" }.send(self.port + 2, TIMEOUT).unwrap();
        serde_json::from_slice(&body).unwrap()
    }

    fn assert_exits(mut self) {
        assert!(until("the server to exit", || self.process.try_wait().unwrap()).success());
        assert_eq!(std::fs::read_dir(&self.scratch).unwrap().count(), 0, "temporary files are left");
    }
}

fn dir_flag(dir: impl AsRef<Path>) -> String {
    format!("--dir={}", dir.as_ref().display())
}

#[test]
fn the_image_runs_one_open_server_whose_internal_ports_stay_on_loopback() {
    let dockerfile = include_str!("../../Dockerfile");
    assert!(dockerfile.contains("\nVOLUME /data\n"));
    let of_image = dockerfile.lines().filter_map(|line| line.strip_prefix("ENV ")).flat_map(|line| line.split(' '));
    let server = Server::start(&Vec::from_iter(of_image.chain(["RINGMASTER_DIR=", "RINGMASTER_PASSWORD="])));
    let mut client = server.client();
    let () = client.mset(&[("a", 1), ("b", 2)]).unwrap();
    assert_eq!(client.mget::<_, [u8; 2]>(&["a", "b"]).unwrap(), [1, 2]);
    assert_eq!([0, 1, 2].map(|it| TcpStream::connect((OTHER_HOST, server.port + it)).is_ok()), [true, false, false]);
    drop(redis::cmd("SHUTDOWN").exec(&mut client));
    server.assert_exits();
}

#[test]
fn other_machines_need_a_password_or_an_address_to_be_admitted() {
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&users, "user default on >secret +@all").unwrap();
    for (flag, is_open) in [
        ("--password=", false),
        ("--password=secret", true),
        ("--bind=0.0.0.0", true),
        (&format!("RINGMASTER_ACL_FILE={}", users.path().display()), true),
    ] {
        let server = Server::start(&[flag]);
        assert_eq!(TcpStream::connect((OTHER_HOST, server.port)).is_ok(), is_open, "{flag}");
    }
}

#[test]
fn in_a_container_it_limits_its_clients_and_evicts_nothing() {
    let group = TempDir::new().unwrap();
    std::fs::write(group.path().join("memory.max"), (256 << 20).to_string()).unwrap();
    let server = Server::start(&[&format!("RINGMASTER_CGROUP_DIR={}", group.path().display())]);
    let mut client = server.client();
    let mut setting =
        |name: &str| redis::cmd("CONFIG").arg("GET").arg(name).query::<(String, String)>(&mut client).unwrap().1;
    assert_eq!(setting("maxmemory-policy"), "noeviction");
    assert_eq!(setting("maxmemory-clients"), (32 << 20).to_string());
}

#[test]
fn variables_give_it_a_password_a_memory_limit_and_more_protocols() {
    let port = free_ports(5);
    let server = Server::start_at(
        port,
        &[
            "RINGMASTER_PASSWORD=-secret",
            "RINGMASTER_MEMORY_MAX=4Mi",
            &format!("RINGMASTER_MEMCACHED_PORT={}", port + 3),
            &format!("RINGMASTER_HTTP_API_PORT={}", port + 4),
        ],
    );
    let mut client = server.client();
    assert_eq!(client.set::<_, _, ()>("key", 1).unwrap_err().code(), Some("NOAUTH"));
    redis::cmd("AUTH").arg("-secret").exec(&mut client).unwrap();
    (0..200).for_each(|key| client.set(key, vec![7_u8; 50_000]).unwrap());
    assert!((50..100).contains(&redis::cmd("DBSIZE").query::<u32>(&mut client).unwrap()));
    let () = client.set("key", "value").unwrap();

    let mut memcached = TcpStream::connect(("127.0.0.1", port + 3)).unwrap();
    memcached.write_all(b"set login 0 0 15\r\ndefault -secret\r\nget key\r\n").unwrap();
    let lines = Vec::from_iter(BufReader::new(memcached).lines().take(4).map(Result::unwrap));
    assert_eq!(lines, ["STORED", "VALUE key 0 5", "value", "END"]);
    let get =
        |headers| Request { method: "GET", path: "/keys/key", headers, body: b"" }.send(port + 4, TIMEOUT).unwrap();
    assert_eq!(get(&[("authorization", "Basic ZGVmYXVsdDotc2VjcmV0")]), (200, b"value".to_vec()));
    assert_eq!(get(&[]).0, 401);
}

#[test]
fn cluster_clients_get_the_announced_host() {
    let server = Server::start(&["--cluster-mode", "--announce-host", OTHER_HOST, "--bind=0.0.0.0"]);
    let nodes: String = redis::cmd("CLUSTER").arg("NODES").query(&mut server.client()).unwrap();
    assert!(nodes.contains(&format!("{OTHER_HOST}:{}", server.port)) && nodes.contains("0-16383"), "{nodes}");
    let cluster = redis::cluster::ClusterClient::new([format!("redis://127.0.0.1:{}", server.port)]).unwrap();
    assert_eq!(cluster.get_connection().unwrap().incr::<_, _, u8>("counter", 3).unwrap(), 3);
}

#[test]
fn no_acknowledged_write_is_lost_by_a_signal_or_a_change_of_address_and_settings() {
    let dir = TempDir::new().unwrap();
    let mut acknowledged = 0_u64;
    let rounds =
        [(Signal::KILL, "--sync=always"), (Signal::TERM, "--sync=every-second"), (Signal::INT, "--sync=always")];
    for (round, (signal, sync)) in rounds.into_iter().cycle().take(7).enumerate() {
        let host = format!("--announce-host=127.0.0.{}", round + 1);
        let compression = round % 2 == 1;
        let server =
            Server::start(&[&dir_flag(&dir), sync, &host, "--cluster-mode", &format!("--compression={compression}")]);
        until("the new setting", || server.get::<Ring>("/v1/ring").settings.compresses == compression);
        let found: Option<u64> = server.client().get("counter").unwrap();
        assert!((acknowledged..=acknowledged + 1).contains(&found.unwrap_or(0)), "{found:?} after {acknowledged}");

        let mut client = server.client();
        let writer = thread::spawn(move || std::iter::from_fn(|| client.incr("counter", 1).ok()).last());
        until("more writes", || server.client().get::<_, Option<u64>>("counter").unwrap() > Some(acknowledged + 50));
        server.process.signal(signal);
        acknowledged = writer.join().unwrap().unwrap();
        if signal != Signal::KILL {
            server.assert_exits();
        }
    }
}

#[test]
fn it_exits_rather_than_discard_data_and_serves_it_after_a_repair() {
    let dir = TempDir::new().unwrap();
    let server = Server::start(&[&dir_flag(&dir), "--sync=always"]);
    let () = server.client().set("key", 1).unwrap();
    drop(server);
    let [ring, manifest, saved] = ["ring", "shard/MANIFEST", "saved"].map(|it| dir.path().join("standalone").join(it));
    let assert_refused = |cause| {
        let (status, message) = failure(&["standalone", &dir_flag(&dir)]);
        assert!(status == Some(1) && message.contains(cause) && message.contains("Restore"), "{message}");
    };
    let value = || Server::start(&[&dir_flag(&dir)]).client().get::<_, Option<u8>>("key").unwrap();

    std::fs::rename(&ring, &saved).unwrap();
    assert_refused("standalone/ring is missing");
    std::fs::remove_dir_all(&ring).unwrap();
    std::fs::rename(&saved, &ring).unwrap();
    assert_eq!(value(), Some(1));

    std::fs::rename(&manifest, &saved).unwrap();
    std::fs::write(&manifest, "damaged").unwrap();
    assert_refused("MANIFEST");
    std::fs::rename(&saved, &manifest).unwrap();
    assert_eq!(value(), Some(1));

    std::fs::remove_dir_all(manifest.parent().unwrap()).unwrap();
    assert_eq!(value(), None);
}

#[test]
fn it_exits_rather_than_hide_the_keys_of_a_database() {
    let dir = TempDir::new().unwrap();
    let server = Server::start(&[&dir_flag(&dir), "--sync=always"]);
    redis::pipe().cmd("SELECT").arg(9).set("key", 1).exec(&mut server.client()).unwrap();
    drop(server);
    let (status, message) = failure(&["redis-server", "--databases", "4", "--appendonly", "yes", &dir_flag(&dir)]);
    assert!(status == Some(1) && message.contains("database 9 has keys"), "{message}");
}

#[test]
fn a_second_server_on_the_same_folder_exits() {
    let dir = TempDir::new().unwrap();
    let first = Server::start(&[&dir_flag(&dir)]);
    let (status, message) = failure(&["standalone", &dir_flag(&dir)]);
    assert!(status == Some(1) && message.contains("another process uses"), "{status:?}, {message}");
    let () = first.client().set("key", 1).unwrap();
}

#[test]
fn a_second_server_on_the_same_port_exits() {
    let first = Server::start(&["RINGMASTER_THREADS=2"]);
    let (status, message) = failure(&["standalone", &format!("--client-port={}", first.port)]);
    assert!(status == Some(1) && message.contains("cannot listen"), "{status:?}, {message}");
}

#[test]
fn a_member_that_gets_the_default_argument_of_the_image_stays_a_member() {
    let dir = TempDir::new().unwrap();
    let port = free_ports(3);
    std::fs::write(dir.path().join("token"), "token").unwrap();
    let mut member = command(port, &["standalone", "RINGMASTER_MEMBER=7", "RINGMASTER_BIND=127.0.0.1"]);
    member.env("RINGMASTER_CLUSTER", "f".repeat(32)).env("RINGMASTER_TOKEN_FILE", dir.path().join("token"));
    member.env("REDIS_ARGS", "--tls-port 1");
    let process = KillOnDrop(member.env("RINGMASTER_DATA_DIR", dir.path()).spawn().unwrap());
    until("the member", || {
        String::from_utf8(command(port, &["health"]).output().unwrap().stderr).unwrap().contains("knows no ring")
    });
    assert_eq!(Server { process, port, scratch: dir }.get::<MemberStatus>("/v1/status").member.0, 7);
}

#[test]
fn an_error_names_its_cause() {
    for (words, status, cause) in [
        (&["health"][..], 1, "no server answers"),
        (&[], 2, "--member"),
        (&["standalone", "--memory-max=much"], 2, "256Mi"),
        (&["standalone", "--password=a", "--password-file=b"], 2, "--password-file"),
        (&["standalone", "--dir=/dev/null"], 2, "/dev/null/standalone"),
        (&["standalone", "--sync=always"], 2, "needs --dir"),
        (&["standalone", "REDIS_ARGS=--appendonly yes"], 2, "need --dir"),
        (&["redis-server", "--save", "60", "1", "RINGMASTER_DIR="], 2, "need --dir"),
        (&["standalone", "REDIS_ARGS=--user ann on", "RINGMASTER_ACL_FILE=users"], 2, "an ACL file"),
        (&["standalone", "REDIS_PASSWORD=", "ALLOW_EMPTY_PASSWORD=no"], 2, "no password"),
        (&["standalone", "RINGMASTER_TLS_CLIENT_CA_FILE=ca.pem"], 2, "no TLS"),
        (&["standalone", "RINGMASTER_STORAGE_SYNC=always"], 2, "RINGMASTER_SYNC"),
        (&["standalone", "--cluster-mode", "RINGMASTER_MEMBER=1"], 2, "RINGMASTER_MEMBER is for a member"),
    ] {
        let (found, message) = failure(words);
        assert!(found == Some(status) && message.contains(cause), "{words:?}: {found:?}, {message}");
    }
}
