//! Tests that at the proxy port, a reply covers the whole cluster or the request is refused.

use ringmaster_ring::{Acks, Command, Settings, ShardId};

use super::forwarding::Pair;
use super::harness::{Client, until};
use super::proxy_port::{clients, cluster};

/// Runs `requests` in a transaction, and returns the reply to EXEC.
fn exec(client: &mut Client, requests: &[&str]) -> String {
    assert_eq!(client.ask("MULTI"), "OK");
    requests.iter().for_each(|request| drop(client.ask(request)));
    client.ask("EXEC")
}

#[test]
fn clients_of_all_members_are_listed_and_killed_by_their_own_ids() {
    let mut cluster = cluster("rules-clients");
    let mut all = clients(&cluster);
    for (number, client) in all.iter_mut().enumerate() {
        assert_eq!(client.ask(&format!("CLIENT SETNAME app-{number}")), "OK");
        assert_eq!(client.ask("MGET a b c"), "[nil nil nil]");
    }
    let list = all[1].ask("CLIENT LIST");
    assert!(list.lines().count() == 6 && (0..6).all(|number| list.contains(&format!("name=app-{number} "))), "{list}");
    let id = all[4].ask("CLIENT ID");
    assert_eq!(all[1].ask(&format!("CLIENT KILL ID {id}")), "1");
    all[4].expect_closed();
    assert_eq!(all[1].ask("CLIENT KILL TYPE normal"), "4");
    cluster.until("three members vote", |ring| ring.voters.len() >= 3);
    cluster.kill_primary_of(ShardId(2));
    until("only the asking client is left", || all[1].ask("CLIENT LIST").lines().count() == 1);
    assert_eq!(all[1].ask("CLIENT KILL TYPE normal SKIPME no"), "1");
    all[1].expect_closed();
}

#[test]
fn info_commandlog_and_client_pause_cover_all_shards() {
    let cluster = cluster("rules-figures");
    let mut all = clients(&cluster);
    assert_eq!(all[0].ask("MSET a 1 b 2 c 3"), "OK");
    assert!(all[3].ask("INFO keyspace").contains("db0:keys=3,"));
    assert_eq!(all[3].ask("CONFIG SET commandlog-request-larger-than 500"), "OK");
    for client in &mut all {
        until("the setting", || client.ask("CONFIG GET commandlog-request-larger-than").contains("500"));
    }
    for key in ["a", "b", "c"] {
        assert_eq!(all[1].ask(&format!("SET {key} {}", "v".repeat(600))), "OK");
    }
    assert_eq!(all[5].ask("COMMANDLOG LEN large-request"), "3");
    assert_eq!(all[5].ask("COMMANDLOG GET 2 large-request").matches("[SET ").count(), 2);
    assert_eq!(all[5].ask("CLIENT PAUSE 60000 WRITE"), "OK");
    all[0].send("DEL b").expect_silence();
    assert_eq!((all[2].ask("CLIENT UNPAUSE"), all[0].reply()), ("OK".into(), "1".into()));
    for request in ["MONITOR", "LATENCY LATEST", "MEMORY STATS", "SHUTDOWN"] {
        assert!(all[0].ask(request).ends_with("send it to a member's port 6379"), "{request}");
    }
}

#[test]
fn wait_covers_every_shard_that_was_written_to() {
    let mut cluster = cluster("rules-wait");
    let mut client = clients(&cluster).remove(0);
    cluster.until("three members vote", |ring| ring.voters.len() >= 3);
    cluster.kill_primary_of(ShardId(2));
    cluster.until("one copy is left", |ring| ring.shards[&ShardId(2)].in_sync.len() == 1);
    assert_eq!(["SET b 1", "WAIT 1 0"].map(|request| client.ask(request)), ["OK", "1"]);
    assert_eq!(["SET a 1", "SET b 1", "WAIT 1 50"].map(|request| client.ask(request)), ["OK", "OK", "0"]);
    cluster.propose_until(
        "primaries acknowledge alone",
        |ring| ring.settings.acks == Acks::Primary,
        |ring| Command::Configure {
            if_version: ring.settings_version,
            settings: Settings { acks: Acks::Primary, ..ring.settings.clone() },
        },
    );
    until("WAIT is refused", || client.ask("WAIT 1 1").starts_with("-ERR with acks: primary"));
    assert_eq!(
        ["SET b 2", "WAIT 1 0", "SET c 2", "WAIT 1 0"].map(|request| client.ask(request)),
        ["OK", "1", "OK", "1"]
    );
}

#[test]
fn a_waitaof_ends_with_its_client_and_is_not_repeated_at_the_next_primary() {
    let mut cluster = cluster("rules-waitaof");
    let [mut gone, mut client] = [(); 2].map(|()| Client::connect(cluster.members[0].proxy_port()));
    gone.send("WAITAOF 0 1 0").expect_silence();
    gone.half_close().expect_closed();
    client.send("WAITAOF 0 1 0").expect_silence();
    cluster.until("three members vote", |ring| ring.voters.len() >= 3);
    cluster.kill_primary_of(ShardId(2));
    client.expect_closed();
}

#[test]
fn clients_that_share_connections_keep_their_own_databases() {
    let cluster = cluster("rules-databases");
    let [mut jobs, mut cache] = [0, 0].map(|member| Client::connect(cluster.members[member].proxy_port()));
    assert_eq!(jobs.ask("MSET a job b job"), "OK");
    cache.send("SELECT 1").send("MSET a 1 b 2 c 3").send("DBSIZE").send("FLUSHDB").send("DBSIZE");
    assert_eq!([(); 5].map(|()| cache.reply()), ["OK", "OK", "3", "OK", "0"]);
    assert_eq!(exec(&mut cache, &["SELECT 2", "SET a two"]), "[OK OK]");
    assert_eq!(cache.ask("GET a"), "two");
    assert_eq!(cache.ask("SELECT 1"), "OK");
    assert_eq!(cache.ask("EVAL return{redis.call('EXISTS',KEYS[1])} 1 a"), "[0]");
    assert_eq!(jobs.ask("MGET a b"), "[job job]");
}

#[test]
fn a_cross_shard_transaction_is_split_only_with_proxy_split_transactions() {
    let cluster = cluster("rules-split");
    let mut client = clients(&cluster).remove(0);
    let batch = ["MSET a 1 b 2 c 3", "EXPIRE a 300", "INCR b", "LPUSH b x", "DEL c none b"];
    assert!(exec(&mut client, &batch).starts_with("-EXECABORT"));
    assert_eq!(client.ask("CONFIG SET proxy-split-transactions yes"), "OK");
    assert_eq!(
        exec(&mut client, &batch),
        "[OK 1 3 -WRONGTYPE Operation against a key holding the wrong kind of value 2]"
    );
    assert!(exec(&mut client, &["GET a", "SET b 1"]).starts_with("-CROSSSLOT"));
    assert!(exec(&mut client, &["RENAME a b"]).starts_with("-EXECABORT"));
    assert_eq!(client.ask("WATCH a"), "OK");
    assert!(exec(&mut client, &["MSET a 9 b 9"]).starts_with("-CROSSSLOT"));
    assert_eq!(client.ask("MGET a b c"), "[1 nil nil]");
    std::thread::scope(|scope| {
        let handovers = scope.spawn(|| (0..6).for_each(|round| cluster.hand_over(ShardId(round % 3))));
        for round in (1..).take_while(|_| !handovers.is_finished()) {
            let expected = format!("[{} {round} {}]", 2 * round - 1, 2 * round);
            assert_eq!(exec(&mut client, &["INCR b", "INCR c", "INCR b"]), expected);
        }
    });
}

#[test]
fn a_subscriber_loses_no_message_while_it_is_blocked() {
    let cluster = cluster("rules-listener");
    let [mut listener, mut other] = [0, 0].map(|member| Client::connect(cluster.members[member].proxy_port()));
    listener.ask("HELLO 3");
    assert_eq!(listener.ask("SUBSCRIBE news"), "[subscribe news 1]");
    listener.send("BLPOP a 0").expect_silence();
    assert_eq!([other.ask("PUBLISH news hi"), other.ask("RPUSH a x")], ["1", "1"]);
    let mut received = [listener.reply(), listener.reply()];
    received.sort();
    assert_eq!(received, ["[a x]", "[message news hi]"]);
}

#[test]
fn forwarding_by_a_replica_shows_neither_in_replies_nor_in_monitor() {
    let pair = Pair::with(|_| {});
    let mut monitor = pair.first.connect();
    let mut client = pair.second.connect();
    assert_eq!([monitor.ask("MONITOR"), client.ask("GET k")], ["OK", "nil"]);
    assert!(monitor.reply().ends_with(r#""GET" "k""#));
    client.send("MULTI").send("CLIENT REPLY OFF").send("EXEC").send("PING");
    let starts = [(); 4].map(|()| client.reply().split(' ').next().unwrap().to_owned());
    assert_eq!(starts, ["OK", "-ERR", "-EXECABORT", "PONG"]);
}
