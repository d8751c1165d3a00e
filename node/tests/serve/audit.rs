//! Tests that a flush or a slow command is attributed to its real client, whichever way it takes. `standalone` tests the log's lines.

use std::net::{SocketAddr, TcpStream};

use ringmaster_ring::{Feature, FeatureLevel};

use super::harness::Client;
use super::sidecar_site::{ONE_SERVER, Site, ask_all};
use crate::support::cluster::{InProcessCluster, Member, SHAPE, Shape};

/// Members reach each other from 127.0.0.1, so only a client can have this address.
const CLIENT_HOST: [u8; 4] = [127, 0, 0, 7];
const SCRIPT: &str = "EVAL return(redis.call(ARGV[1])) 1 k FLUSHALL";

fn connect(port: u16) -> Client {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let stream: TcpStream = runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from((CLIENT_HOST, 0))).unwrap();
        socket.connect(SocketAddr::from(([127, 0, 0, 1], port))).await.unwrap().into_std().unwrap()
    });
    stream.set_nonblocking(false).unwrap();
    Client::over(stream)
}

/// What the members have reported since the last call.
fn reports(cluster: &InProcessCluster) -> Vec<String> {
    let flushes = cluster.members.iter().flat_map(|member| member.shared().audit.take_flushes());
    flushes.map(|flush| format!("{} by {} at {}", flush.command, flush.user, flush.host)).collect()
}

fn add_user(cluster: &InProcessCluster) {
    assert_eq!(Client::connect(cluster.members[0].port()).ask("ACL SETUSER ann on >pw ~* &* +@all"), "OK");
}

#[test]
fn a_flush_through_a_replica_names_its_client() {
    let cluster = InProcessCluster::new("audit-replica", ONE_SERVER);
    add_user(&cluster);
    for member in &cluster.members[..2] {
        for (requests, command) in [
            ("FLUSHALL", "FLUSHALL"),
            ("SELECT 2|FLUSHDB ASYNC", "FLUSHDB in database 2"),
            ("MULTI|FLUSHDB|EXEC", "FLUSHDB in database 0"),
            ("WATCH k|MULTI|FLUSHDB|SELECT 3|FLUSHDB|EXEC", "FLUSHDB in database 0, 3"),
            (SCRIPT, "FLUSHALL"),
            (&format!("MULTI|{SCRIPT}|EXEC"), "FLUSHALL"),
        ] {
            let replies = ask_all(&mut connect(member.port()), &format!("AUTH ann pw|{requests}"));
            assert_eq!(reports(&cluster), [format!("{command} by ann at 127.0.0.7")], "{requests}: {replies}");
        }
        ask_all(&mut connect(member.port()), "FLUSHALL NOW|MULTI|FLUSHALL|DISCARD|EVAL return(1) 0");
        assert_eq!(reports(&cluster), Vec::<String>::new());
    }
}

#[test]
fn the_slow_log_names_the_client_of_a_replica_and_never_another() {
    let cluster = InProcessCluster::new("audit-slow", ONE_SERVER);
    for member in &cluster.members[..2] {
        let mut admin = Client::connect(member.port());
        assert_eq!(ask_all(&mut admin, "CONFIG SET slowlog-log-slower-than 0|SLOWLOG RESET"), "OK|OK");
        let mut named = connect(member.port());
        assert_eq!(ask_all(&mut named, "CLIENT SETNAME billing|DEL first"), "OK|0");
        assert_eq!(admin.ask("SET second 1"), "OK");
        let log = admin.ask("SLOWLOG GET 100");
        let after = |key: &str| log.split_once(key).unwrap().1.split(']').nth(1).unwrap().to_owned();
        assert!(after("first").contains("127.0.0.7") && after("first").contains("billing"), "{log}");
        assert!(after("second").contains("127.0.0.1") && !after("second").contains("billing"), "{log}");
    }
}

#[test]
fn each_shard_names_the_client_of_the_proxy_port_of_memcached_and_of_http() {
    let cluster = InProcessCluster::new("audit-ports", SHAPE);
    let member = &cluster.members[1];
    assert_eq!(connect(member.proxy_port()).ask("FLUSHALL"), "OK");
    assert_eq!(reports(&cluster), ["FLUSHALL by default at 127.0.0.7"; 2]);
    for (port, request) in [
        (member.serving().memcached_port(), "flush_all\r\n"),
        (member.serving().http_api_port(), "DELETE /keys HTTP/1.1\r\n\r\n"),
    ] {
        let mut client = connect(port.unwrap());
        assert_eq!(client.send_bytes(request.as_bytes()).stream.peek(&mut [0]).unwrap(), 1);
        assert_eq!(reports(&cluster), ["FLUSHDB in database 0 by default at 127.0.0.7"; 2], "{request}");
    }
}

#[test]
fn a_flush_through_a_sidecar_names_its_user() {
    let site = Site::new(ONE_SERVER, Member::port);
    add_user(&site.cluster);
    assert_eq!(ask_all(&mut site.connect(), "AUTH ann pw|FLUSHALL"), "OK|OK");
    assert_eq!(reports(&site.cluster), ["FLUSHALL by ann at 127.0.0.1"]);
}

#[test]
fn no_client_is_named_while_a_member_may_be_too_old_for_that() {
    let level = FeatureLevel(Feature::NamedClients.level().0 - 1);
    let cluster = InProcessCluster::new("audit-upgrade", Shape { level, ..ONE_SERVER });
    assert_eq!(connect(cluster.members[1].port()).ask("FLUSHALL"), "OK");
    assert_eq!(reports(&cluster), ["FLUSHALL by default at 127.0.0.1"]);
}

#[test]
fn a_client_cannot_name_another_address() {
    let cluster = InProcessCluster::new("audit-claim", ONE_SERVER);
    for member in &cluster.members[..2] {
        let replies = ask_all(&mut connect(member.port()), "WATCH k|NEXTCLIENT 127.0.0.9:1 name|FLUSHALL");
        assert!(replies.contains("unknown command"), "{replies}");
        assert_eq!(reports(&cluster), ["FLUSHALL by default at 127.0.0.7"]);
    }
}
