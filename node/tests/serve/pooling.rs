//! Tests pooled connections with complete members: those of a replica with cluster mode off, and private ones for
//! scripts.

use ringmaster_ring::{Bucket, BucketPlacement, ShardId};

use super::bucket_scripts::{eval, log_in, send_eval};
use super::harness::{Client, until};
use super::memcached::Memcached;
use super::replica_reads::{add_buckets, clients, info, pair, replica};
use crate::support::buckets::bucket;
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

const INCR: &str = "return redis.call('INCR', KEYS[1])";

fn names(client: &mut Client) -> Vec<String> {
    let list = client.ask("CLIENT LIST");
    let mut names: Vec<String> =
        list.split(' ').filter_map(|field| Some(field.strip_prefix("name=")?.into())).collect();
    names.sort();
    names
}

#[test]
fn the_clients_of_a_replica_share_its_connections_through_a_handover() {
    let cluster = pair("shared-connections");
    let [mut primary, _replica] = clients(&cluster);
    let before = info(&mut primary, "total_connections_received") + 40;
    let mut all: Vec<Client> = (0..40).map(|_| Client::connect(replica(&cluster).port())).collect();
    for round in 0..3 {
        for (number, client) in all.iter_mut().enumerate() {
            client.send_bytes(format!("INCR k{number}\nMULTI\nINCR k{number}\nEXEC\nPUBLISH news x\n").as_bytes());
            let [first, second, third] = [1, 2, 3].map(|step| 3 * round + step);
            assert_eq!([(); 5].map(|()| client.reply()).join(" "), format!("{first} OK QUEUED [{second}] 0"));
            assert_eq!(eval(client, INCR, &[&format!("k{number}")]), third.to_string());
        }
        if round == 0 {
            assert!(info(&mut primary, "total_connections_received") - before < 10);
        }
        cluster.hand_over(ShardId(0));
    }
}

#[test]
fn each_client_is_listed_once_whether_it_is_direct_pooled_or_pinned() {
    let cluster = pair("listed-clients");
    let [mut direct, mut pooled] = clients(&cluster);
    let mut pinned = Client::connect(replica(&cluster).port());
    assert_eq!([pooled.ask("SET k 1"), pinned.ask("WATCH k")], ["OK", "OK"]);
    for (client, name) in [(&mut direct, "direct"), (&mut pinned, "pinned"), (&mut pooled, "pooled")] {
        assert_eq!(client.ask(&format!("CLIENT SETNAME {name}")), "OK");
    }
    for client in [&mut direct, &mut pinned, &mut pooled] {
        assert_eq!(names(client), ["direct", "pinned", "pooled"]);
        assert_eq!(info(client, "connected_clients"), 3);
        let own = format!(" addr={} ", client.stream.local_addr().unwrap());
        assert!(client.ask("CLIENT LIST").lines().any(|line| line.contains(&own) && line.contains("cmd=client|list")));
    }
    assert_eq!(direct.ask("CLIENT KILL TYPE normal"), "2");
    pooled.expect_closed();
    pinned.expect_closed();
}

#[test]
fn a_pinned_client_keeps_its_id_through_handovers() {
    let cluster = pair("kept-ids");
    let mut all = clients(&cluster).map(|mut client| (client.ask("CLIENT ID"), client));
    for _ in 0..3 {
        let mut admin = Client::connect(replica(&cluster).port());
        for (id, client) in &mut all {
            assert_eq!([client.ask("SET k v"), client.ask("CLIENT ID")], ["OK", id]);
            assert_eq!(admin.ask(&format!("CLIENT LIST ID {id}")).lines().count(), 1);
            client.send("BLPOP jobs 0");
            until("the client is unblocked", || admin.ask(&format!("CLIENT UNBLOCK {id}")) == "1");
            assert_eq!(client.reply(), "nil");
        }
        cluster.hand_over(ShardId(0));
    }
}

#[test]
fn neither_a_long_script_nor_a_request_that_waits_for_it_holds_up_other_clients() {
    let cluster = pair("slow-script");
    let [mut runner, mut waiter, mut other] = [(); 3].map(|()| Client::connect(replica(&cluster).port()));
    let mut memcached = Memcached::at(replica(&cluster));
    assert_eq!(other.ask("CONFIG SET busy-reply-threshold 600000"), "OK");
    // With cluster mode off, the first EVAL of a script locks all lanes.
    let script = "while redis.call('GET', KEYS[1]) do end";
    assert_eq!([eval(&mut runner, script, &["{a}1"]), runner.ask("SET {a}1 0")], ["nil", "OK"]);
    send_eval(&mut runner, script, &["{a}1"]);
    until("the script holds the key", || {
        waiter.send("SET {a}1 0").reply_within(std::time::Duration::from_secs(1)).is_none()
    });
    waiter.send("INCR {a}1");
    memcached.send("set {a}2 0 0 1|x|get {a}2");
    for count in 1..=20 {
        assert_eq!(other.ask("INCR b"), count.to_string());
    }
    assert_eq!(other.ask("SCRIPT KILL"), "OK");
    assert!(runner.reply().contains("killed"));
    assert_eq!([waiter.reply(), waiter.reply(), other.ask("GET {a}1")], ["OK", "1", "1"]);
    assert_eq!([(); 4].map(|()| memcached.line()), ["STORED", "VALUE {a}2 0 1", "x", "END"]);
}

#[test]
fn a_reply_over_the_output_limit_closes_only_its_own_client() {
    let cluster = pair("oversized-reply");
    let [mut reader, mut writer] = [(); 2].map(|()| Client::connect(replica(&cluster).port()));
    assert_eq!(writer.ask("SETRANGE large 2000000 x"), "2000001");
    assert_eq!(writer.send_args(&[b"CONFIG", b"SET", b"client-output-buffer-limit", b"normal 1mb 0 0"]).reply(), "OK");
    reader.send_bytes(b"SET k v\nGET large\n");
    for count in 1..=200 {
        assert_eq!(writer.ask("INCR n"), count.to_string());
    }
    assert_eq!(reader.reply(), "OK");
    reader.expect_closed();
}

#[test]
fn a_half_closed_client_gets_the_replies_that_cover_the_replica() {
    let cluster = pair("half-closed");
    for mut client in clients(&cluster) {
        client.send_bytes(b"SET k v\nINFO clients\nGET k\n").half_close();
        let [set, info, get] = [(); 3].map(|()| client.reply());
        assert_eq!((&*set, info.contains("connected_clients"), &*get), ("OK", true, "v"));
    }
}

#[test]
fn a_client_cannot_claim_to_be_a_pooled_connection() {
    let cluster = pair("false-claim");
    let [mut pretender, mut admin] = clients(&cluster);
    assert_eq!([pretender.ask("CLIENT FORWARDED ADMIN"), pretender.ask("CLIENT SETNAME pretender")], ["OK", "OK"]);
    assert_eq!(names(&mut admin), ["", "pretender"]);
    assert_eq!(admin.ask("CLIENT PAUSE 60000 WRITE"), "OK");
    pretender.send("SET k v").expect_silence();
}

#[test]
fn scripts_at_the_proxy_port_are_pipelined_on_kept_connections() {
    let cluster = InProcessCluster::new("kept-connections", Shape { shards: 3, members: 1, copies: 1, ..SHAPE });
    let mut client = Client::connect(cluster.members[0].proxy_port());
    let before = info(&mut client, "total_connections_received");
    for number in 0..100 {
        assert_eq!(eval(&mut client, INCR, &[&format!("rate:{number}")]), "1");
    }
    // One to each of the other primaries.
    assert_eq!(info(&mut client, "total_connections_received") - before, 2);

    // The key `a` is in the last shard. Its paused primary receives all scripts before it answers any.
    let mut primary = Client::connect(cluster.primary_of(ShardId(2)).port());
    assert_eq!(primary.ask("CLIENT PAUSE 60000 WRITE"), "OK");
    (0..20).for_each(|_| _ = send_eval(&mut client, INCR, &["a"]));
    until("the primary has the scripts", || {
        let list = primary.ask("CLIENT LIST");
        list.split(' ')
            .filter_map(|field| field.strip_prefix("qbuf=")?.parse().ok())
            .any(|bytes: usize| bytes > 20 * INCR.len())
    });
    assert_eq!(primary.ask("CLIENT UNPAUSE"), "OK");
    assert_eq!(Vec::from_iter((0..20).map(|_| client.reply())), Vec::from_iter((1..=20).map(|n| n.to_string())));
}

#[test]
fn a_bucket_sees_its_own_clients_at_all_members() {
    let cluster = InProcessCluster::new("bucket-clients", Shape { long_timeouts: true, ..SHAPE });
    add_buckets(
        &cluster,
        &[("jobs", Bucket { placement: BucketPlacement::OneShard, ..bucket(16) }), ("shop", bucket(17))],
    );
    let mut all = Vec::new();
    for (number, member) in cluster.members.iter().enumerate() {
        for name in ["shop", "jobs"] {
            let mut client = log_in(member.proxy_port(), name);
            assert_eq!([client.ask(&format!("CLIENT SETNAME {name}-{number}")), client.ask("SET k v")], ["OK", "OK"]);
            all.push(client);
        }
    }
    let jobs = all.last_mut().unwrap();
    until("only the named clients are left", || names(jobs) == ["jobs-0", "jobs-1", "jobs-2", "jobs-3"]);
    assert_eq!(info(jobs, "connected_clients"), 4);
    assert_eq!([jobs.ask("CLIENT LIST USER shop"), jobs.ask("CLIENT LIST USER nobody")], ["", ""]);
    for member in &cluster.members {
        let mut unnamed = log_in(member.port(), "jobs");
        until("no pooled connection is listed", || unnamed.ask("CLIENT LIST").matches(" name= ").count() == 1);
    }
    assert!(jobs.ask("CLIENT KILL TYPE normal").starts_with("-NOPERM"));
    let peak = info(jobs, "used_memory");
    assert_eq!(jobs.ask("DEL k"), "1");
    assert_eq!([info(jobs, "used_memory"), info(jobs, "used_memory_peak")], [0, peak]);
}
