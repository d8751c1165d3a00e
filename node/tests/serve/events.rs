//! Tests channels, keyspace notifications and client tracking across the members of a cluster, and in buckets.

use std::collections::BTreeSet;

use ringmaster_ring::{BucketsChange, Command, ShardId, Slot, SlotRange};
use ringmaster_runtime::stats::{ClientStats, SampleValue};

use super::harness::{Client, until};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

const FLUSH: &str = "[invalidate nil]";
/// Members 0 and 1 hold the key `b`, members 2 and 3 the key `a`. The first of each pair is the primary.
const STEADY: Shape = Shape { long_timeouts: true, ..SHAPE };

fn cluster(test: &'static str, shape: Shape) -> InProcessCluster {
    let cluster = InProcessCluster::new(test, shape);
    let buckets = [("shop".to_owned(), bucket(16)), ("blog".to_owned(), bucket(17))];
    cluster.propose_until(
        "there are buckets",
        |ring| !ring.buckets.is_empty(),
        |ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets.clone().into() }),
    );
    (0..cluster.members.len()).for_each(|member| drop(proxied(&cluster, member, "shop")));
    cluster
}

fn connect(port: u16, user: &str) -> Client {
    let mut client = Client::connect(port);
    until("the user is known", || !client.ask(&format!("HELLO 3 AUTH {user} {PASSWORD}")).starts_with('-'));
    client
}

fn proxied(cluster: &InProcessCluster, member: usize, user: &str) -> Client {
    connect(cluster.members[member].proxy_port(), user)
}

/// Sends requests that must succeed, and returns the last reply.
#[track_caller]
fn run(client: &mut Client, requests: &str) -> String {
    let replies: Vec<_> = requests.split("; ").map(|request| client.ask(request)).collect();
    assert!(!replies.iter().any(|reply| reply.starts_with('-')), "{requests}: {replies:?}");
    replies.last().unwrap().clone()
}

fn prepare(mut client: Client, requests: &str) -> Client {
    run(&mut client, requests);
    client
}

fn set_events(cluster: &InProcessCluster, user: &str, letters: &str) {
    run(&mut proxied(cluster, 0, user), &format!("CONFIG SET notify-keyspace-events {letters}"));
    for member in &cluster.members {
        let mut client = connect(member.port(), user);
        let expected = format!("[notify-keyspace-events {letters}]");
        until("the setting has arrived", || client.ask("CONFIG GET notify-keyspace-events") == expected);
    }
}

fn move_b(cluster: &InProcessCluster) {
    let slot = Slot::of_key(b"b");
    cluster.move_slots(SlotRange { first: slot, last: slot }, ShardId(0), ShardId(1));
}

#[test]
fn a_buckets_channels_are_private_unless_they_begin_with_its_name() {
    let cluster = cluster("channels", STEADY);
    let users = ["shop", "blog", "default"];
    let mut listeners = users.map(|user| prepare(proxied(&cluster, 3, user), "PSUBSCRIBE *"));
    for (user, channel, receivers) in [
        ("shop", "news", &[0][..]),
        ("shop", "blog:news", &[0]),
        ("shop", "shop:news", &[0, 2]),
        ("default", "news", &[2]),
        ("default", "blog:news", &[1, 2]),
    ] {
        for requests in ["PUBLISH ? x", "MULTI; PUBLISH ? x; EXEC", "EVAL return{redis.call('PUBLISH','?','x')} 1 b"] {
            let count = run(&mut proxied(&cluster, 1, user), &requests.replace('?', channel));
            assert_eq!(count.trim_matches(['[', ']']), receivers.len().to_string(), "{user} {channel} {requests}");
            receivers.iter().for_each(|at| assert_eq!(listeners[*at].reply(), format!("[pmessage * {channel} x]")));
        }
    }
    listeners.iter_mut().for_each(Client::expect_silence);
    run(&mut listeners[0], "SUBSCRIBE jobs; SUBSCRIBE shop:news");
    let ask = |request| users.map(|user| proxied(&cluster, 0, user).ask(request));
    assert_eq!(ask("PUBSUB CHANNELS"), ["[jobs shop:news]", "[]", "[shop:news]"]);
    assert_eq!(ask("PUBSUB NUMSUB jobs"), ["[jobs 1]", "[jobs 0]", "[jobs 0]"]);
    assert_eq!(ask("PUBSUB NUMPAT"), ["1"; 3]);
    listeners[0].send(&format!("AUTH blog {PASSWORD}")).expect_closed();
}

#[test]
fn the_proxy_port_counts_the_subscribers_of_all_members() {
    let cluster = cluster("counts", STEADY);
    let subscribe = |member| prepare(proxied(&cluster, member, "default"), "SUBSCRIBE a; SSUBSCRIBE a; PSUBSCRIBE x*");
    let mut listeners = [0, 1, 2, 3].map(subscribe);
    let mut client = proxied(&cluster, 1, "default");
    for (request, push) in [("PUBLISH a x", "[message a x]"), ("SPUBLISH a x", "[smessage a x]")] {
        assert_eq!(client.ask(request), "4");
        listeners.iter_mut().for_each(|listener| assert_eq!(listener.reply(), push));
    }
    assert_eq!(connect(cluster.members[0].port(), "default").ask("PUBSUB NUMSUB a"), "[a 1]");
    run(&mut listeners[3], "UNSUBSCRIBE");
    let counts = ["NUMSUB a", "SHARDNUMSUB a", "NUMPAT"].map(|request| client.ask(&format!("PUBSUB {request}")));
    assert_eq!(counts, ["[a 3]", "[a 4]", "1"]);
    drop(listeners);
    until("closed connections are not counted", || client.ask("PUBLISH a x") == "0");
}

#[test]
fn every_member_relays_each_notification_once_across_handovers_and_migrations() {
    let cluster = cluster("notified", STEADY);
    set_events(&cluster, "default", "$E");
    let subscribe = |client| prepare(client, "SUBSCRIBE __keyevent@0__:set");
    let mut listeners = [0, 1, 2, 3].map(|member| subscribe(proxied(&cluster, member, "default")));
    let mut direct = subscribe(connect(cluster.members[2].port(), "default"));
    let event = |key| format!("[message __keyevent@0__:set {key}]");
    let mut check = || {
        for key in ["b", "a"] {
            run(&mut proxied(&cluster, 1, "default"), &format!("SET {key} 1"));
            listeners.iter_mut().for_each(|listener| assert_eq!(listener.reply(), event(key)));
        }
    };
    check();
    assert_eq!(direct.reply(), event("a"));
    cluster.hand_over(ShardId(0));
    check();
    move_b(&cluster);
    check();
    listeners.iter_mut().for_each(Client::expect_silence);
}

#[test]
fn a_bucket_has_its_own_notifications() {
    let cluster = cluster("bucket-events", STEADY);
    let users = ["shop", "blog", "default"];
    set_events(&cluster, "shop", "$K");
    set_events(&cluster, "default", "$E");
    let mut listeners = users.map(|user| prepare(proxied(&cluster, 1, user), "PSUBSCRIBE *"));
    users.iter().for_each(|user| drop(run(&mut proxied(&cluster, 0, user), &format!("SELECT 2; SET {user} 1"))));
    let events = ["__keyspace@2__:shop set", "__keyevent@2__:set blog", "__keyevent@2__:set default"];
    assert_eq!(listeners.each_mut().map(Client::reply), events.map(|event| format!("[pmessage * {event}]")));
    listeners.iter_mut().for_each(Client::expect_silence);
    for refused in ["timeout 1", "notify-keyspace-events q", "notify-keyspace-events KA timeout 1"] {
        assert!(listeners[0].ask(&format!("CONFIG SET {refused}")).starts_with('-'), "{refused}");
    }
    assert_eq!(listeners[0].ask("CONFIG GET *"), "[notify-keyspace-events $K]");
}

#[test]
fn each_tracking_mode_gets_invalidations_for_its_own_namespace_from_all_shards() {
    let cluster = cluster("tracked", STEADY);
    for (user, neighbour) in [("default", "shop"), ("shop", "blog")] {
        let mut neighbour = prepare(proxied(&cluster, 1, neighbour), "CLIENT TRACKING ON BCAST");
        let mut writer = proxied(&cluster, 3, user);
        for (number, requests) in [
            "ON; GET ?",
            "ON; EVAL return{redis.call('GET',KEYS[1])} 1 ?",
            "ON OPTIN; CLIENT CACHING YES; MULTI; PTTL ?; GET ?; EXEC; GET other?",
            "ON OPTOUT; CLIENT CACHING NO; MULTI; GET other?; EXEC; GET ?",
            "ON OPTOUT; CLIENT CACHING NO; EVAL return 1 other?; GET ?",
            "ON BCAST PREFIX ?",
            "ON NOLOOP; GET other?; GET ?; SET ? 1; GET ?",
            "ON BCAST NOLOOP; SET own? 1; MULTI; SET own? 2; EXEC; EVAL redis.call('DEL',KEYS[1]) 1 own?",
        ]
        .into_iter()
        .enumerate()
        {
            for (member, tag) in [(0, "b"), (1, "b"), (1, "a")] {
                let key = format!("{{{tag}}}{number}{member}");
                let requests = format!("CLIENT TRACKING {}", requests.replace('?', &key));
                let mut reader = prepare(proxied(&cluster, member, user), &requests);
                let untracked = if requests.contains("NOLOOP") { &mut reader } else { &mut writer };
                assert_eq!(untracked.ask(&format!("SET other{key} 1")), "OK");
                run(&mut writer, &format!("SET {key} 2"));
                assert_eq!(reader.reply(), format!("[invalidate [{key}]]"), "{requests}");
                assert_eq!(reader.ask(&format!("GET {key}")), "2", "{requests}");
            }
        }
        run(&mut writer, "FLUSHDB");
        neighbour.expect_silence();
    }
}

#[test]
fn a_tracking_redirect_stays_within_its_member_and_bucket() {
    let cluster = cluster("redirected", STEADY);
    let direct = |user| connect(cluster.members[0].port(), user);
    let mut target = direct("shop");
    let request = format!("CLIENT TRACKING ON BCAST REDIRECT {}", target.ask("CLIENT ID"));
    assert!(proxied(&cluster, 0, "shop").ask(&request).contains("RESP3"));
    assert!(direct("blog").ask(&request).ends_with("does not exist"));
    let mut reader = prepare(direct("shop"), &format!("{request}; SET b 1"));
    assert_eq!(target.reply(), "[invalidate [b]]");
    run(&mut target, &format!("AUTH blog {PASSWORD}"));
    run(&mut reader, "SET b 2");
    assert!(reader.reply().starts_with("[tracking-redir-broken"));
    target.expect_silence();
}

#[test]
fn a_read_that_races_with_a_write_never_stays_cached() {
    let cluster = cluster("raced", STEADY);
    let mut reader = prepare(proxied(&cluster, 1, "default"), "CLIENT TRACKING ON");
    let mut writer = connect(cluster.members[2].port(), "default");
    for round in 0..200 {
        let key = format!("{{a}}{round}");
        let read =
            ["GET ?\r\n", "MULTI\r\nGET ?\r\nEXEC\r\n", "EVAL \"return redis.call('GET',KEYS[1])\" 1 ?\r\n"][round % 3];
        reader.send_bytes(read.replace('?', &key).as_bytes());
        run(&mut writer, &format!("SET {key} 1"));
        while !["nil", "1"].contains(&reader.reply().trim_matches(['[', ']'])) {}
        run(&mut writer, &format!("SET {key} 2"));
        assert_eq!(reader.reply(), format!("[invalidate [{key}]]"));
    }
}

#[test]
fn a_client_gets_invalidations_while_it_blocks_and_right_after_its_own_write() {
    let cluster = cluster("blocked", STEADY);
    let mut reader = prepare(proxied(&cluster, 1, "default"), "CLIENT TRACKING ON; MGET a b; SET b 1");
    assert_eq!([reader.ask("PING"), reader.reply()], ["[invalidate [b]]", "PONG"]);
    reader.send("BLPOP list 0").expect_silence();
    let mut writer = prepare(proxied(&cluster, 0, "default"), "SET a 1");
    assert_eq!(reader.reply(), "[invalidate [a]]");
    run(&mut writer, "RPUSH list x");
    assert_eq!(reader.reply(), "[list x]");
    reader.send("XREAD BLOCK 0 STREAMS stream 5-0").expect_silence();
    run(&mut writer, "XADD stream 1-0 f v");
    assert_eq!(reader.reply(), "[invalidate [stream]]");
    run(&mut writer, "XADD stream 6-0 f v");
    assert_eq!([reader.reply(), reader.reply()], ["[stream [[6-0 [f v]]]]", FLUSH]);
}

#[test]
fn a_key_that_is_too_long_to_track_is_invalidated_right_after_its_reply() {
    let cluster = cluster("long-key", STEADY);
    let key = "k".repeat(5_000);
    for read in ["GET ?", "MULTI\r\nGET ?\r\nEXEC", "PING\r\nEVAL return 1 ?"] {
        let mut reader = prepare(proxied(&cluster, 1, "default"), "CLIENT TRACKING ON");
        reader.send_bytes(format!("{}\r\n", read.replace('?', &key)).as_bytes());
        let replies: Vec<_> = read.lines().map(|_| reader.reply()).collect();
        assert_eq!(replies.last().unwrap().trim_matches(['[', ']']), "nil", "{read}");
        assert_eq!(reader.reply(), format!("[invalidate [{key}]]"), "{read}");
    }
}

#[test]
fn client_caches_are_flushed_by_flushall_migrations_handovers_and_failovers() {
    let mut cluster = cluster("flushed", SHAPE);
    cluster.until("four members have three votes", |ring| ring.voters.len() == 3);
    let changes: [fn(&mut InProcessCluster); 4] = [
        |cluster| drop(run(&mut proxied(cluster, 0, "default"), "FLUSHALL")),
        |cluster| move_b(cluster),
        |cluster| cluster.hand_over(ShardId(1)),
        |cluster| cluster.kill_primary_of(ShardId(1)),
    ];
    for change in changes {
        let mut reader = prepare(proxied(&cluster, 1, "shop"), "CLIENT TRACKING ON BCAST");
        change(&mut cluster);
        assert_eq!(reader.reply(), FLUSH);
        run(&mut proxied(&cluster, 0, "shop"), "GET b; SET b 1");
        while reader.reply() != "[invalidate [b]]" {}
    }
}

#[test]
fn caches_are_flushed_for_as_long_as_a_primary_is_unreachable() {
    let mut cluster = cluster("unreachable", Shape { shards: 3, members: 1, copies: 1, ..STEADY });
    let mut reader = prepare(proxied(&cluster, 0, "default"), "CLIENT TRACKING ON; GET a");
    cluster.kill_primary_of(ShardId(2));
    assert_eq!((0..4).map(|_| reader.reply()).collect::<BTreeSet<_>>(), [FLUSH.to_owned()].into());
    assert_eq!(proxied(&cluster, 0, "default").ask("SUBSCRIBE news"), "[subscribe news 1]");
}

/// Waits until the first member sends messages only to members with subscribers. Each attempt publishes to an unused
/// channel and to `marker`, and expects a single send.
fn until_filtered(cluster: &InProcessCluster, publisher: &mut Client, marker: &mut Client) {
    let sent =
        || match cluster.members[0].shared().samples().iter().find(|it| it.name == "messages_sent").unwrap().value {
            SampleValue::Counter(count) => count,
            _ => unreachable!(),
        };
    until("messages go only to subscribers", || {
        let before = sent();
        run(publisher, "PUBLISH unheard x; PUBLISH marker x");
        assert_eq!(marker.reply(), "[message marker x]");
        sent() == before + 1
    });
}

#[test]
fn a_large_cluster_sends_messages_only_to_subscribers_and_a_new_one_misses_none() {
    let mut cluster = InProcessCluster::new("filtered", Shape { shards: 4, members: 1, copies: 1, ..STEADY });
    let [mut publisher, mut marker, mut last] = [0, 1, 2].map(|at| connect(cluster.members[at].port(), "default"));
    run(&mut marker, "SUBSCRIBE marker");
    let ports = [cluster.members[1].port(), cluster.members[2].port(), cluster.members[3].proxy_port()];
    let variants = ["SUBSCRIBE ?", "PSUBSCRIBE ?*", "MULTI; SUBSCRIBE ?; EXEC"];
    // Skip one case: the proxy port does not support SUBSCRIBE in a transaction.
    let cases = ports
        .into_iter()
        .flat_map(|port| variants.map(|variant| (port, variant)))
        .filter(|case| *case != (ports[2], variants[2]));
    for (round, (port, variant)) in cases.cycle().take(80).enumerate() {
        until_filtered(&cluster, &mut publisher, &mut marker);
        let channel = format!("channel-{round}.");
        let mut listener = prepare(connect(port, "default"), &variant.replace('?', &channel));
        run(&mut publisher, &format!("PUBLISH {channel} x"));
        assert!(listener.reply().ends_with(&format!("{channel} x]")), "{variant}");
    }
    cluster.members[0].kill();
    assert_eq!(last.ask("SUBSCRIBE late"), "[subscribe late 1]", "a dead publisher's lease runs out");
}
