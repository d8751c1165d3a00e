//! Tests that a client cannot tell whether it has reached the primary or the replica, with cluster mode off.

use std::collections::BTreeSet;

use ringmaster_engine::{Handler, commands};
use ringmaster_ring::ShardId;

use super::harness::{Client, until, until_reply};
use super::replica_reads::{clients, pair, replica};

/// Each runs on a new connection. The replies to a request that begins with `#` may differ in their digits, and those
/// to one with `?` only have to be no error.
const SEQUENCES: &[&str] = &[
    "PING; PING x; ECHO x; #TIME; #LASTSAVE; MODULE LIST; #ROLE; ?INFO; ?INFO everything; QUIT",
    "#HELLO 3 SETNAME a; CLIENT GETNAME; SET k 1; GET missing; #HELLO 2; GET missing; RESET; CLIENT GETNAME",
    "CLIENT SETINFO lib-name x; CLIENT NO-EVICT on; CLIENT NO-TOUCH on; CLIENT CAPA redirect; SET k 1; #CLIENT ID; ?CLIENT INFO",
    "?CLIENT LIST; CLIENT KILL ID 1 SKIPME yes USER app; CLIENT UNBLOCK 1; CLIENT PAUSE 1 WRITE; CLIENT UNPAUSE; CLIENT HELP",
    "HELLO 4; ?HELLO 3; CLIENT TRACKING on OPTIN; CLIENT CACHING yes; GET k; CLIENT TRACKINGINFO; CLIENT GETREDIR",
    "SELECT 1; SET k 1; SELECT 2; GET k; SELECT 16; RESET; SET k 2; SELECT 1; GETDEL k",
    "SELECT 1; CLIENT NO-TOUCH on; AUTH app app; SET k 1; BLPOP jobs 0.01; GET k; SELECT 0; ACL WHOAMI",
    "AUTH app wrong; AUTH x; ACL WHOAMI; ACL LIST; ACL USERS; ACL GETUSER app; ACL DRYRUN app GET k; ACL CAT; ?ACL GENPASS",
    "ACL SETUSER new on >new ~* +get; AUTH new new; GET missing; RESET; ACL DELUSER new; AUTH new new; ACL LOG RESET; ACL LOG 0",
    "?HELLO 3 AUTH app app; CLIENT MAINT_NOTIFICATIONS on; RESET; ACL LOG RESET; ACL SAVE; ACL LOAD",
    "CONFIG SET slowlog-max-len 77; CONFIG GET slowlog-max-len; CONFIG SET databases 1; CONFIG RESETSTAT; CONFIG REWRITE",
    "SLOWLOG RESET; ?SLOWLOG LEN; ?SLOWLOG GET; COMMANDLOG LEN large-reply; LATENCY RESET; LATENCY LATEST",
    "COMMAND COUNT; COMMAND INFO get; COMMAND GETKEYS SET k v; COMMAND DOCS ping; NOSUCH x",
    "MULTI; SET k 1; INCR k; PING; SELECT 1; EXEC; GET k; MULTI; DISCARD; EXEC; DISCARD",
    "MULTI; NOSUCH; EXEC; MULTI; MULTI; EXEC; MULTI; CLIENT SETNAME b; EXEC; CLIENT GETNAME",
    "WATCH k; SET k 2; MULTI; INCR k; EXEC; WATCH k; UNWATCH; MULTI; INCR k; EXEC",
    "SET k 1; WAIT 1 0; WAIT 2 10; WAITAOF 0 1 10; READONLY; GET k; READWRITE; ASKING; CLUSTER INFO; CLUSTERSCAN 0",
    "SUBSCRIBE a; PING; GET k; PSUBSCRIBE b*; UNSUBSCRIBE; PUNSUBSCRIBE; GET missing",
    "?HELLO 3; SSUBSCRIBE c; PUBSUB SHARDNUMSUB c; SUNSUBSCRIBE; SPUBLISH c x; PUBLISH d x; PUBSUB NUMSUB d",
    "SCRIPT FLUSH; SCRIPT LOAD return(1); SCRIPT EXISTS x; EVAL return(2) 0; EVAL_RO return(3) 1 k; SCRIPT KILL",
    "EVALSHA ffffffffffffffffffffffffffffffffffffffff 0; EVALSHA_RO ffffffffffffffffffffffffffffffffffffffff 0",
    "FUNCTION FLUSH; FUNCTION LIST; FCALL f 0; FCALL_RO f 0; FUNCTION STATS; FUNCTION KILL",
    "SET k 1 TAG t; FLUSHTAG t; BGSAVE; SAVE; DEBUG SLEEP 0; REPLICAOF NO ONE; SLAVEOF NO ONE; SHUTDOWN ABORT",
    "REPLCONF capa eof; PSYNC; SYNC x",
    "MONITOR",
];

fn replies(mut client: Client, sequence: &str) -> Vec<String> {
    let reply = |request: &str| match request.split_at(1) {
        ("#", request) => client.ask(request).replace(|it: char| it.is_ascii_digit(), ""),
        ("?", request) => Some(client.ask(request)).filter(|reply| reply.starts_with('-')).unwrap_or_default(),
        _ => client.ask(request),
    };
    sequence.split("; ").map(reply).collect()
}

#[test]
fn every_command_that_is_not_about_data_has_the_same_reply() {
    let cluster = pair("same-replies");
    assert_eq!(Client::connect(replica(&cluster).port()).ask("ACL SETUSER app on >app ~* +set +blpop"), "OK");
    for sequence in SEQUENCES {
        let [at_primary, at_replica] = clients(&cluster).map(|client| replies(client, sequence));
        assert_eq!(at_replica, at_primary, "{sequence}");
    }
    let requests = SEQUENCES.iter().flat_map(|sequence| sequence.split("; "));
    let names =
        requests.map(|request| request.trim_start_matches(['#', '?']).split(' ').next().unwrap().to_lowercase());
    let names: BTreeSet<String> = names.collect();
    let missing = commands().filter(|spec| matches!(spec.handler, Handler::Session(_)) && !names.contains(spec.name));
    assert_eq!(missing.map(|spec| spec.name).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn a_change_of_users_applies_to_the_next_request_at_any_member() {
    let cluster = pair("prompt-users");
    for (round, at) in (0..20).zip([0, 1].into_iter().cycle()) {
        let mut both = clients(&cluster);
        both.rotate_left(at);
        let [mut admin, mut client] = both;
        assert_eq!(admin.ask(&format!("ACL SETUSER user{round} on >pw ~* +get")), "OK");
        assert_eq!([client.ask(&format!("AUTH user{round} pw")), client.ask("GET k")], ["OK", "nil"]);
        assert_eq!(admin.ask(&format!("ACL SETUSER user{round} -get")), "OK");
        assert!(client.ask("GET k").starts_with("-NOPERM"));
    }
}

#[test]
fn a_client_cannot_claim_that_its_requests_are_replayed() {
    let cluster = pair("false-replay");
    assert_eq!(Client::connect(replica(&cluster).port()).ask("ACL SETUSER app on >app ~* +blpop"), "OK");
    for mut client in clients(&cluster) {
        assert_eq!([client.ask("AUTH app app"), client.ask("BLPOP jobs 0.01")], ["OK", "nil"]);
        assert_eq!(client.ask("CLIENT FORWARDED REPLAY app 127.0.0.1:1 00"), "OK");
        assert!(client.ask("GET k").starts_with("-NOPERM"));
        assert_eq!([client.ask("CLIENT FORWARDED SHARED"), client.ask("AUTH default x")], ["OK", "OK"]);
        assert!(client.ask("CLIENT INFO").contains(" flags=N "));
    }
}

#[test]
fn the_clients_of_a_replica_are_served_while_the_primary_is_at_maxclients() {
    let cluster = pair("full-primary");
    let [mut admin, mut client] = clients(&cluster);
    assert_eq!(admin.ask("CONFIG SET maxclients 1"), "OK");
    assert_eq!([client.ask("EVAL return(1) 0"), client.ask("BLPOP jobs 0.01")], ["1", "nil"]);
    for request in [&b""[..], b"PING\n", b"CLIENT FORWARDED MARKED default 127.0.0.1:1 00\n"] {
        let mut refused = Client::connect(cluster.primary_of(ShardId(0)).port());
        assert_eq!(refused.send_bytes(request).reply(), "-ERR max number of clients reached");
    }
}

#[test]
fn a_handover_makes_exec_return_null_for_a_client_that_watches() {
    let cluster = pair("lost-watch");
    let mut all = [clients(&cluster), clients(&cluster), clients(&cluster)];
    all.iter_mut().flatten().for_each(|client| assert_eq!(client.ask("WATCH k"), "OK"));
    let [queueing, reading, unwatching] = &mut all;
    queueing.iter_mut().for_each(|client| assert_eq!([client.ask("MULTI"), client.ask("INCR k")], ["OK", "QUEUED"]));
    cluster.hand_over(ShardId(0));
    let ask_all = |client: &mut Client, requests: &str| Vec::from_iter(requests.split("; ").map(|it| client.ask(it)));
    queueing.iter_mut().for_each(|client| assert_eq!(client.ask("EXEC"), "nil"));
    for client in reading {
        assert_eq!(ask_all(client, "GET k; WATCH other; MULTI; INCR k; EXEC"), ["nil", "OK", "OK", "QUEUED", "nil"]);
    }
    for client in unwatching {
        assert_eq!(ask_all(client, "GET k; UNWATCH; MULTI; GET k; EXEC"), ["nil", "OK", "OK", "QUEUED", "[nil]"]);
    }
    for (number, client) in all.iter_mut().flatten().enumerate() {
        assert_eq!(ask_all(client, "WATCH k; MULTI; INCR k; EXEC")[3], format!("[{}]", number + 1));
    }
}

#[test]
fn a_client_that_has_lost_its_watch_is_closed_at_the_end_of_its_input() {
    let cluster = pair("orphaned-watch");
    let mut both = clients(&cluster);
    both.iter_mut().for_each(|client| assert_eq!(client.ask("WATCH k"), "OK"));
    cluster.hand_over(ShardId(0));
    both.iter_mut().for_each(|client| client.half_close().expect_closed());
}

#[test]
fn a_pipeline_is_executed_although_its_client_reads_no_reply() {
    let cluster = pair("unread-replies");
    let mut observer = Client::connect(replica(&cluster).port());
    for first in ["PING", "CLIENT ID"] {
        for mut client in clients(&cluster) {
            assert_eq!(observer.ask("SET n 0"), "OK");
            client.ask(first);
            client.send_bytes("INCR n\nEVAL \"redis.call('INCR', KEYS[1])\" 1 n\n".repeat(100).as_bytes());
            drop(client);
            until_reply(&mut observer, "GET n", "200");
        }
    }
}

#[test]
fn an_oversized_reply_to_a_write_closes_only_its_own_client() {
    let cluster = pair("oversized-write");
    let [mut drainer, mut writer] = [(); 2].map(|()| Client::connect(replica(&cluster).port()));
    assert_eq!(writer.send_args(&[b"CONFIG", b"SET", b"client-output-buffer-limit", b"normal 1mb 0 0"]).reply(), "OK");
    assert_eq!(writer.ask("SETRANGE large 2000000 x"), "2000001");
    // The pause puts both requests on the shared connection before either is answered.
    assert_eq!(Client::connect(replica(&cluster).port()).ask("CLIENT PAUSE 300 WRITE"), "OK");
    drainer.send("GETDEL large");
    assert_eq!(writer.ask("INCR n"), "1");
    drainer.expect_closed();
    until("the write has taken effect", || writer.ask("EXISTS large") == "0");
}

#[test]
fn earlier_writes_do_not_lift_the_flow_control_of_a_shared_connection() {
    let cluster = pair("shared-flow-control");
    let mut writer = Client::connect(replica(&cluster).port());
    let page = vec![b'x'; 200_000];
    assert_eq!(writer.send_args(&[b"CONFIG", b"SET", b"client-output-buffer-limit", b"normal 4mb 0 0"]).reply(), "OK");
    (0..100).for_each(|_| assert_eq!(writer.send_args(&[b"SET", b"page", &page]).reply(), "OK"));
    let mut all: Vec<Client> = (0..60).map(|_| Client::connect(replica(&cluster).port())).collect();
    assert_eq!(Client::connect(replica(&cluster).port()).ask("CLIENT PAUSE 300 WRITE"), "OK");
    all.iter_mut().for_each(|client| _ = client.send("GETEX page EX 100"));
    all.iter_mut().for_each(|client| assert_eq!(client.reply().len(), page.len()));
}
