//! Tests that the setting `denied-commands` holds for every user and on every path, and that members still cooperate.

use std::sync::Arc;

use ringmaster_ring::{Author, Command, ConfigChange, DENIED_COMMANDS, Ring};

use super::harness::{Client, Node, until, until_reply};
use super::http_api::HttpClient;
use super::memcached::Memcached;
use super::sidecar_site::{ONE_SERVER, Site, ask_all};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, Member, SHAPE};

fn change(ring: &Ring, names: &str) -> Command {
    let settings = [(DENIED_COMMANDS.to_owned(), names.to_owned())].into();
    Command::Config(ConfigChange { if_version: ring.config.version, author: Author::Resource, settings })
}

/// Returns once every member enforces the list, which must have `keys`.
fn deny(cluster: &InProcessCluster, names: &str) {
    let is_set = |ring: &Ring| ring.config.is_of_resource(DENIED_COMMANDS);
    cluster.propose_until("commands are denied", is_set, |ring| change(ring, names));
    for member in &cluster.members {
        until("the setting", || {
            Client::connect(member.proxy_port()).ask("ACL DRYRUN default KEYS *").contains("denied")
        });
    }
}

#[track_caller]
fn assert_denied(reply: &str) {
    assert!(reply.contains("because denied-commands lists it"), "{reply}");
}

#[test]
fn no_user_runs_a_denied_command_until_the_resource_permits_it() {
    let mut node = Node::with(|config| config.cluster_mode = false);
    let mut early = node.connect();
    assert_eq!(ask_all(&mut early, "SET k 1|MULTI|FLUSHALL"), "OK|OK|QUEUED");
    node.publish_ring(|ring| {
        ring.config = ring.apply(&change(ring, "FLUSHALL,flushdb later config|set")).unwrap().config;
        Arc::make_mut(&mut ring.buckets).buckets.insert("shop".to_owned(), bucket(16));
    });
    let mut client = node.connect();
    until_reply(&mut client, "CONFIG GET denied-commands", "[denied-commands FLUSHALL,flushdb later config|set]");
    assert!(early.ask("EXEC").contains("NOPERM"));
    assert_eq!(client.ask("ACL SETUSER ann reset on >pw ~* &* +@all (~* +flushall)"), "OK");
    let library = "#!lua name=l\nredis.register_function('f', function() return redis.call('FLUSHALL') end)";
    assert_eq!(client.send_args(&[b"FUNCTION", b"LOAD", library.as_bytes()]).reply(), "l");
    assert_denied(&client.ask("FCALL f 0"));
    assert_denied(&client.ask("ACL DRYRUN ann FLUSHALL"));
    for login in ["default x".to_owned(), "ann pw".to_owned(), format!("shop {PASSWORD}")] {
        assert_eq!(client.ask(&format!("AUTH {login}")), "OK");
        for request in ["FLUSHALL", "flushdb ASYNC", "CONFIG SET timeout 9", "EVAL return(redis.call('FLUSHDB')) 0"] {
            assert_denied(&client.ask(request));
        }
        assert_denied(&ask_all(&mut client, "MULTI|FLUSHALL|EXEC"));
    }
    assert_eq!(early.ask("GET k"), "1");

    node.publish_ring(|ring| ring.config.settings.clear());
    until_reply(&mut early, "FLUSHALL", "OK");
    assert_eq!(client.ask("FLUSHDB"), "OK");
}

#[test]
fn a_client_cannot_change_the_list() {
    let node = Node::with(|config| config.settings = vec![(DENIED_COMMANDS.to_owned(), "keys".to_owned())]);
    let mut client = node.connect();
    for request in ["CONFIG SET denied-commands get", "MULTI|CONFIG SET timeout 9 Denied-Commands |EXEC"] {
        let reply = ask_all(&mut client, request);
        assert!(reply.contains("only 'config' of the CacheCluster"), "{reply}");
    }
    assert_eq!(client.ask("CONFIG SET denied-commands keys"), "OK");
    assert_denied(&client.ask("KEYS *"));
}

#[test]
fn the_list_holds_at_every_port_of_every_member() {
    let cluster = InProcessCluster::new("denied", SHAPE);
    deny(&cluster, "keys flushall flushdb");
    for member in &cluster.members {
        let mut proxied = Client::connect(member.proxy_port());
        assert_eq!(proxied.ask("MSET a 1 b 2"), "OK");
        assert_denied(&proxied.ask("FLUSHALL"));
        assert_denied(&proxied.ask("EVAL return(redis.call('FLUSHALL')) 1 a"));
        assert_denied(&Client::connect(member.port()).ask("FLUSHALL"));
        assert_denied(&Memcached::at(member).send("flush_all").line());
        let response = HttpClient::connect(member.serving().http_api_port().unwrap()).send("DELETE /keys", "");
        assert_eq!(response.status, 403, "{response:?}");
        assert_eq!(proxied.ask("MGET a b"), "[1 2]");
    }
}

#[test]
fn members_forward_for_a_sidecar_although_their_own_commands_are_denied() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut client = site.connect();
    assert_eq!(ask_all(&mut client, "SELECT 3|CLIENT NO-TOUCH ON"), "OK|OK");
    deny(&site.cluster, "keys flushall client select ping info config acl");
    assert_eq!(ask_all(&mut client, "SET k 1|RPUSH jobs a|BLPOP jobs 1|GET k"), "OK|1|[jobs a]|1");
    assert_denied(&client.ask("FLUSHALL"));
    assert_eq!(client.ask("DBSIZE"), "1");
}
