//! System tests of the playground as a user runs it: real processes, an ordinary cluster client, user commands and
//! signals. Each test checks that every acknowledged write is still there at the end.

mod backups;
mod compression;
mod copy_checks;
mod hot_keys;
mod last_copy;
mod moves;
mod outage;
mod power_cut;
mod record_release;
mod s3;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use redis::cluster::{ClusterClient, ClusterConnection};
use redis::{AsyncCommands, Commands};
use ringmaster_testkit::wait::Wait;
use rustix::process::Signal;

use crate::support::playground::{Member, Playground, SLOW_REPAIR_CLUSTER, TIMEOUT, signal};

/// A background writer that remembers acknowledged writes. It sets each key only once, so the client's own retries are
/// harmless.
///
/// It uses the asynchronous client of redis-rs: the blocking one may request the topology on a closed connection, and
/// then fails repeatedly.
struct Ledger {
    stop: Arc<AtomicBool>,
    /// How many writes were acknowledged since the last error or reset.
    in_a_row: Arc<AtomicUsize>,
    writer: thread::JoinHandle<(BTreeMap<String, u64>, Vec<String>)>,
}

impl Ledger {
    fn begin(playground: &Playground) -> Self {
        Self::begin_as(&playground.cluster(), "ledger")
    }

    /// All keys begin with `prefix`.
    fn begin_as(cluster: &ClusterClient, prefix: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let in_a_row = Arc::new(AtomicUsize::new(0));
        let row = in_a_row.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut client = runtime.block_on(cluster.get_async_connection()).unwrap();
        let cluster = cluster.clone();
        let prefix = prefix.to_owned();
        let writer = thread::spawn(move || {
            let mut acknowledged = BTreeMap::new();
            let mut errors = Vec::new();
            for number in 0_u64.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let key = format!("{prefix}-{number}");
                match runtime.block_on(client.set::<_, _, ()>(&key, number)) {
                    Ok(()) => {
                        acknowledged.insert(key, number);
                        row.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => {
                        println!("{key}: {error}");
                        errors.push(error.to_string());
                        row.store(0, Ordering::Relaxed);
                        // After losing all its connections at once, this client may never reconnect.
                        if error.is_timeout() {
                            client = runtime.block_on(cluster.get_async_connection()).unwrap_or(client);
                        }
                    }
                }
                thread::sleep(Duration::from_millis(1));
            }
            (acknowledged, errors)
        });
        Self { stop, in_a_row, writer }
    }

    /// Waits for 300 consecutive acknowledged writes. A failure may cause errors that the client cannot hide, but they
    /// must stop.
    fn wait_for_progress(&self) {
        self.in_a_row.store(0, Ordering::Relaxed);
        Wait::up_to(TIMEOUT).every_ms(10).until("300 writes in a row", || {
            assert!(!self.writer.is_finished(), "the writer has ended");
            self.in_a_row.load(Ordering::Relaxed) >= 300
        });
    }

    /// Checks that every acknowledged write is present. Returns their number, and the errors that the client could not
    /// hide.
    fn verify(self, playground: &Playground) -> (usize, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        let (acknowledged, errors) = self.writer.join().unwrap();
        let mut client = playground.client();
        for (key, value) in &acknowledged {
            let found: Option<u64> = client.get(key).unwrap();
            assert_eq!(found, Some(*value), "{key} was acknowledged");
        }
        assert!(!acknowledged.is_empty());
        (acknowledged.len(), errors)
    }
}

#[test]
fn members_of_a_cordoned_node_are_replaced_under_writes_without_an_error() {
    let playground = Playground::start_alone(None);
    let members = playground.wait("every node to have a member", |members| members.iter().any(|m| m.node == "node1"));
    let on_node1: Vec<&String> = members.iter().filter(|m| m.node == "node1").map(|m| &m.name).collect();
    let ledger = Ledger::begin(&playground);
    playground.run(&["cordon", "node1"]);
    playground.wait("the members of node1 to go", |members| members.iter().all(|m| !on_node1.contains(&&m.name)));
    playground.wait_for_every_copy();
    assert!(playground.members().iter().all(|member| !member.cordoned));
    ledger.wait_for_progress();
    // The printed address keeps working for as long as the playground runs, even after members have left.
    let newcomer = ClusterClient::new([format!("redis://127.0.0.1:{}", playground.port)]).unwrap();
    newcomer.get_connection().unwrap().set::<_, _, ()>("newcomer", 1).unwrap();
    let (count, errors) = ledger.verify(&playground);
    assert!(errors.is_empty(), "{errors:?} in {count} writes");
    playground.assert_clean_exit();
}

#[test]
fn a_connection_to_the_proxy_port_outlives_every_member() {
    let playground = Playground::start_from(
        "{apiVersion: cache.ringmaster.dev/v1alpha1, kind: CacheCluster, metadata: {name: pair}, spec: {shards: 1, copies: 2, auth: {generatePassword: false}, maintenance: {lingerSeconds: 2}}}",
    );
    let is_copy = |member: &&Member| member.shard.is_some() && member.state == "InSync";
    let members = playground.wait("two copies", |members| members.iter().filter(is_copy).count() == 2);
    let proxy_port = playground.status().ports.proxy.unwrap();
    let mut connection = redis::Client::open(("127.0.0.1", proxy_port)).unwrap().get_connection().unwrap();
    redis::cmd("MULTI").exec(&mut connection).unwrap();
    for old in members.iter().filter(is_copy) {
        redis::cmd("INCR").arg("count").exec(&mut connection).unwrap();
        playground.run(&["cordon", &old.node]);
        playground.wait("a member has ended", |members| members.iter().all(|member| member.name != old.name));
        playground.run(&["uncordon", &old.node]);
    }
    assert_eq!(redis::cmd("EXEC").query(&mut connection), Ok([1, 2]));
}

#[test]
fn the_address_serves_while_no_spare_has_room() {
    let playground = Playground::start();
    playground.wait_for_every_copy();
    (1..=4).for_each(|node| drop(playground.run(&["cordon", &format!("node{node}")])));
    playground.wait_for_status("a spare for each member", |status| {
        let count = |state| status.members.iter().filter(|member| member.state == state).count();
        count("Starting") >= 6 && count("InSync") == 6
    });
    assert_eq!(raw_replies(playground.port, &["PING"]).as_deref(), Some("+PONG\r\n"));
}

#[test]
fn a_killed_primary_loses_no_acknowledged_write() {
    kill(|members| members.iter().find(|member| member.role == "Primary" && !member.leads()));
}

#[test]
fn a_killed_replica_loses_no_acknowledged_write() {
    kill(|members| members.iter().find(|member| member.role == "Copy" && !member.leads()));
}

#[test]
fn a_killed_ring_leader_loses_no_acknowledged_write() {
    kill(|members| members.iter().find(|member| member.leads()));
}

#[test]
fn a_stopped_primary_is_replaced_and_comes_back_as_a_copy() {
    stop(|members| members.iter().find(|member| member.role == "Primary" && !member.leads()));
}

#[test]
fn a_stopped_copy_does_not_block_writes_for_long() {
    stop(|members| members.iter().find(|member| member.role == "Copy" && !member.leads()));
}

#[test]
fn a_stopped_ring_leader_is_replaced() {
    stop(|members| members.iter().find(|member| member.leads()));
}

/// Kills the chosen member with SIGKILL in the middle of writes.
fn kill(victim: impl Fn(&[Member]) -> Option<&Member>) {
    let playground = Playground::start();
    let members = playground.wait("a victim", |members| victim(members).is_some());
    let pid = victim(&members).unwrap().pid;
    let ledger = Ledger::begin(&playground);
    ledger.wait_for_progress();
    signal(pid, Signal::KILL);
    playground.wait("the process to be gone", |members| members.iter().all(|member| member.pid != pid));
    playground.wait_for_every_copy();
    ledger.wait_for_progress();
    ledger.verify(&playground);
    playground.assert_clean_exit();
}

/// Stops the chosen member with SIGSTOP for longer than any lease, then resumes it. Others take over its roles
/// meanwhile, and it must not act on its stale state.
fn stop(choose: impl Fn(&[Member]) -> Option<&Member>) {
    let playground = Playground::start_from(SLOW_REPAIR_CLUSTER);
    let members = playground.wait("a victim", |members| choose(members).is_some());
    let victim = choose(&members).unwrap().clone();
    let is_other = |member: &Member| member.pid != victim.pid;
    let was_primary = victim.role == "Primary";
    let ledger = Ledger::begin(&playground);
    let mut client = playground.client();
    ledger.wait_for_progress();
    signal(victim.pid, Signal::STOP);
    let is_out = |member: &Member| member.pid == victim.pid && member.state != "InSync";
    playground.wait("the victim to be out of sync", |members| members.iter().any(is_out));
    if was_primary {
        playground.wait("another primary", |members| {
            members.iter().any(|m| m.shard == victim.shard && m.role == "Primary" && is_other(m))
        });
    } else {
        // Some of these keys are in the victim's shard, which keeps accepting writes without it.
        (0..30).for_each(|number| client.set(format!("without-it-{number}"), number).unwrap());
    }
    if victim.leads() {
        playground.wait("another leader", |members| members.iter().any(|m| m.leads() && is_other(m)));
    }
    // The stop must outlast every lease.
    thread::sleep(Duration::from_secs(3));
    signal(victim.pid, Signal::CONT);
    playground.wait("the victim as a copy", |members| {
        members.iter().any(|m| m.pid == victim.pid && m.role == "Copy" && m.state == "InSync")
    });
    playground.wait_for_every_copy();
    ledger.wait_for_progress();
    ledger.verify(&playground);
    playground.assert_clean_exit();
}

/// The example from docs/operate/security.md, plus a user with all permissions.
const USERS: &str = "
apiVersion: v1
kind: Secret
metadata: {name: shop-cache}
stringData: {password: \"old\\nnew\\n\"}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec:
  shards: 3
  copies: 2
  memory: {max: 256Mi}
  auth:
    users:
    - {name: shop, rules: \"~shop:* +@all -@dangerous\", passwordSecret: {name: shop-cache}}
    - {name: ops, rules: \"~* &* +@all\", passwordSecret: {name: shop-cache}}
    - {name: default, rules: \"off\"}
  config: {timeout: 300}
";

#[test]
fn users_and_settings_of_a_file_hold_at_every_member() {
    let playground = Playground::start_from(USERS);
    playground.wait_for_every_copy();
    playground.wait_until_all_reply("+OK", "AUTH shop old");
    for member in playground.members() {
        let reply = raw_replies(member.ports.client, &["AUTH ops new", "CONFIG GET timeout"]).unwrap();
        assert!(reply.ends_with("$7\r\ntimeout\r\n$3\r\n300\r\n"), "{}: {reply}", member.name);
        for refused in ["PING", "AUTH shop other", "AUTH old"] {
            let reply = raw_replies(member.ports.client, &[refused]).unwrap();
            assert!(reply.starts_with("-NOAUTH") || reply.starts_with("-WRONGPASS"), "{refused}: {reply}");
        }
        let reply = raw_replies(member.ports.client, &["AUTH ops new", "ACL SETUSER shop +@all"]).unwrap();
        assert!(reply.contains("the CacheCluster sets the user shop"), "{reply}");
    }
    let mut shop = playground.cluster_for("shop:new@").get_connection().unwrap();
    (0..30).for_each(|number| shop.set(format!("shop:{number}"), number).unwrap());
    assert!(shop.set::<_, _, ()>("other", 1).is_err());
    playground.assert_clean_exit();
}

/// How long a change of users may take to reach every member.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

#[test]
fn buckets_of_a_file_have_keys_and_limits_of_their_own_through_a_replacement() {
    let playground = Playground::start_from(include_str!("../../docs/examples/buckets.yaml"));
    for name in ["shop", "blog"] {
        playground.wait_until_all_reply("+OK", &format!("AUTH {name} {name}-password"));
    }
    let connect = || {
        ["shop:shop-password@", "blog:blog-password@"]
            .map(|user| playground.cluster_for(user).get_connection().unwrap())
    };
    let [mut shop, mut blog] = connect();
    let value = "x".repeat(20_000);
    for key in 0..200 {
        let () = blog.set(key, &value).unwrap();
        redis::cmd("SET").arg(key).arg("shop").arg("TAGS").arg(1).arg(key % 2).exec(&mut shop).unwrap();
    }
    assert!((3_200..=3_600).contains(&shop.ttl::<_, i64>(0).unwrap()));
    let node = playground.members().into_iter().find(|member| member.role == "Primary").unwrap().node;
    playground.run(&["cordon", &node]);
    playground
        .wait("the node to be empty", |members| members.len() == 4 && members.iter().all(|member| member.node != node));
    // The blocking client of redis-rs fails on a connection whose member has exited.
    let [mut shop, mut blog] = connect();
    redis::cmd("FLUSHTAG").arg(1).exec(&mut shop).unwrap();
    for key in 0..200 {
        assert_eq!(shop.get::<_, Option<String>>(key).unwrap().as_deref(), (key % 2 == 0).then_some("shop"));
    }
    // The blog bucket's 1 MiB has room for 51 of these values, and each shard may hold one more.
    let kept = (0..200).filter(|key| blog.exists(key).unwrap()).count();
    assert!((40..=54).contains(&kept), "{kept}");
}

#[test]
fn the_port_of_an_open_bucket_is_printed() {
    let file = include_str!("../../docs/examples/buckets.yaml").replace("memory: 1Mi", "memory: 1Mi, memcached: Open");
    let (playground, line) = Playground::start_until(&file, "Open bucket blog: ");
    let (_, address) = line.split_once("memcached without a password at ").expect(&line);
    playground.wait("the bucket to store a value", |_| {
        let Ok(mut client) = TcpStream::connect(address) else { return false };
        client.write_all(b"set a 0 0 1\r\n1\r\n").unwrap();
        BufReader::new(client).lines().next().is_some_and(|reply| reply.is_ok_and(|reply| reply == "STORED"))
    });
}

#[test]
fn users_change_at_all_members_at_once_while_members_are_replaced_and_others_write() {
    let playground = Playground::start_alone(None);
    let everybody = Ledger::begin(&playground);
    let members = playground.wait("every node to have a member", |members| members.iter().any(|m| m.node == "node1"));
    let on_node1: Vec<&String> = members.iter().filter(|m| m.node == "node1").map(|m| &m.name).collect();
    // The members on the other nodes stay until the end of the test.
    let stays = members.iter().find(|member| member.node != "node1").unwrap().ports.client;
    let change = |words: &str| {
        let reply = raw_replies(stays, &[words]).unwrap();
        assert!(reply == "+OK\r\n" || reply == ":1\r\n", "{words}: {reply}");
    };
    playground.run(&["cordon", "node1"]);
    let mut slowest = Duration::ZERO;
    let mut all_reply = |expected: &str, request: &str| {
        slowest = slowest.max(playground.all_reply_within(PROPAGATION_TIMEOUT, expected, request));
    };
    change("ACL SETUSER shop on >old ~shop:* +@all -@dangerous");
    all_reply("+OK", "AUTH shop old");
    let with_old = Ledger::begin_as(&playground.cluster_for("shop:old@"), "shop:old");
    let mut rounds = 0;
    // Keep creating, changing and deleting a user for as long as members are being replaced.
    while rounds == 0 || playground.members().iter().any(|member| on_node1.contains(&&member.name)) {
        rounds += 1;
        change("ACL SETUSER job on >one +@all");
        all_reply("+OK", "AUTH job one");
        change("ACL SETUSER job <one >two");
        all_reply("+OK", "AUTH job two");
        all_reply("-WRONGPASS", "AUTH job one");
        change("ACL DELUSER job");
        all_reply("-WRONGPASS", "AUTH job two");
    }
    change("ACL SETUSER shop >new");
    all_reply("+OK", "AUTH shop new");
    with_old.wait_for_progress();
    let with_new = Ledger::begin_as(&playground.cluster_for("shop:new@"), "shop:new");
    let (old_count, old_errors) = with_old.verify(&playground);
    change("ACL SETUSER shop <old");
    all_reply("-WRONGPASS", "AUTH shop old");
    playground.wait_for_every_copy();
    with_new.wait_for_progress();
    everybody.wait_for_progress();
    let (new_count, new_errors) = with_new.verify(&playground);
    let (count, errors) = everybody.verify(&playground);
    let errors = [errors, old_errors, new_errors].concat();
    assert!(errors.is_empty(), "{errors:?} in {count}, {old_count} and {new_count} writes");
    println!(
        "{} changes, known everywhere after {slowest:?}; {} writes",
        rounds * 3 + 3,
        count + old_count + new_count
    );
    playground.assert_clean_exit();
}

impl Playground {
    /// Waits until every member's reply to `request` starts with `expected`.
    fn wait_until_all_reply(&self, expected: &str, request: &str) {
        self.all_reply_within(TIMEOUT, expected, request);
    }

    /// Like `wait_until_all_reply`, but returns how long it took. Fails if a request sent after `limit` gets another
    /// reply. The time that the requests themselves take does not count against a member.
    fn all_reply_within(&self, limit: Duration, expected: &str, request: &str) -> Duration {
        let begin = Instant::now();
        let mut late_rounds = 0;
        loop {
            late_rounds += usize::from(begin.elapsed() > limit);
            let members = self.members();
            let query = |member: &Member| {
                let after = begin.elapsed();
                let reply = raw_replies_within(Duration::from_secs(1), member.ports.client, &[request]);
                let is_wrong = reply.as_ref().is_some_and(|reply| !reply.starts_with(expected));
                assert!(!is_wrong || after <= limit, "{request}: {} says {reply:?} after {after:?}", member.name);
                reply
            };
            let all_replies: Vec<Option<String>> = members.iter().map(query).collect();
            // A member that is not in sync may be joining or leaving, so it need not respond.
            let is_right = |(member, reply): (&Member, &Option<String>)| match reply {
                Some(reply) => reply.starts_with(expected),
                None => member.state != "InSync",
            };
            if !members.is_empty() && members.iter().zip(&all_replies).all(is_right) {
                return begin.elapsed();
            }
            // A member may miss one round because the machine stalls.
            assert!(late_rounds < 2, "{request} is not answered by {expected}, but {all_replies:?}");
        }
    }
}

fn raw_replies(port: u16, lines: &[&str]) -> Option<String> {
    raw_replies_within(TIMEOUT, port, lines)
}

/// Sends these lines to a member on one connection, and returns its raw replies.
fn raw_replies_within(limit: Duration, port: u16, lines: &[&str]) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(limit)).unwrap();
    write!(stream, "{}\r\nQUIT\r\n", lines.join("\r\n")).ok()?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).ok()?;
    reply.strip_suffix("+OK\r\n").map(str::to_owned)
}

#[test]
fn members_with_tls_form_a_ring_and_move_slots_under_writes_without_an_error() {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| format!("{}/{name}", env!("CARGO_TARGET_TMPDIR")));
    std::fs::write(&certificate, generated.cert.pem()).unwrap();
    std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
    let playground = Playground::start_undisturbed(None, &["--tls", &certificate, &key]);
    playground.wait_for_every_copy();
    let ledger = Ledger::begin(&playground);
    playground.run(&["scale", "4"]);
    playground.wait_for_shards(4);
    ledger.wait_for_progress();
    let (count, errors) = ledger.verify(&playground);
    assert!(errors.is_empty(), "{errors:?} in {count} writes");
    playground.assert_clean_exit();
}
