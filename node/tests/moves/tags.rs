//! Tests tags and buckets across shards: a flush reaches each slot wherever it is, and removes only the keys that it
//! targets.

use std::sync::atomic::{AtomicBool, Ordering};

use redis::{Connection, RedisResult};
use ringmaster_ring::{BucketsChange, Command, Ring};
use ringmaster_testkit::wait::Wait;

use super::{SOURCE, TARGET, slots};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape, TIMEOUT};

const KEYS: usize = 40;

/// Connects to a member's proxy port. `user` is `name:password@`, or empty for no login.
fn connect(cluster: &InProcessCluster, member: usize, user: &str) -> Connection {
    let client =
        redis::Client::open(format!("redis://{user}127.0.0.1:{}/", cluster.members[member].proxy_port())).unwrap();
    Wait::up_to(TIMEOUT).until("a connection", || client.get_connection())
}

fn with_buckets(test: &'static str) -> (InProcessCluster, [String; 2]) {
    let cluster = InProcessCluster::new(test, Shape { long_timeouts: true, ..SHAPE });
    let buckets = || [("shop".to_owned(), bucket(16)), ("blog".to_owned(), bucket(17))].into();
    let change = |ring: &Ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets() });
    cluster.propose_until("there are buckets", |ring| !ring.buckets.is_empty(), change);
    (cluster, ["shop", "blog"].map(|name| format!("{name}:{PASSWORD}@")))
}

fn fill(tag: &str) -> redis::Pipeline {
    let mut pipeline = redis::pipe();
    (0..KEYS).for_each(|key| _ = pipeline.cmd("SET").arg(format!("{tag}:{key}")).arg("v").arg("TAGS").arg(1).arg(tag));
    pipeline
}

fn count(connection: &mut Connection, tag: &str) -> usize {
    redis::cmd("EXISTS").arg((0..KEYS).map(|key| format!("{tag}:{key}")).collect::<Vec<_>>()).query(connection).unwrap()
}

#[test]
fn flushtag_removes_all_earlier_keys_and_no_later_ones_during_migrations_and_handovers() {
    let (cluster, [shop, blog]) = with_buckets("tags");
    let mut neighbour = connect(&cluster, 0, &blog);
    let is_over = AtomicBool::new(false);
    fill("row").exec(&mut neighbour).unwrap();
    let mut writer = connect(&cluster, 1, &shop);
    let mut reader = connect(&cluster, 2, &shop);
    fill("other").exec(&mut writer).unwrap();
    let rounds = std::thread::scope(|scope| {
        let rounds = scope.spawn(|| {
            let mut rounds = 0;
            while !is_over.load(Ordering::Relaxed) {
                // In one pipeline: the flush must not overtake the writes.
                let flushed: RedisResult<()> = fill("row").cmd("FLUSHTAG").arg("row").exec(&mut writer);
                match flushed {
                    Ok(()) => assert_eq!(count(&mut reader, "row"), 0, "round {rounds}"),
                    Err(error) => assert!(error.to_string().contains("not flushed in all shards"), "{error}"),
                }
                fill(&format!("late{rounds}")).exec(&mut writer).unwrap();
                assert_eq!(count(&mut reader, &format!("late{rounds}")), KEYS, "round {rounds}");
                rounds += 1;
            }
            rounds
        });
        // Use a separate thread, so that the writer is also stopped if a change panics.
        let changes = scope.spawn(|| {
            for (first, last) in [(0, 2_047), (2_048, 6_000)] {
                cluster.move_slots(slots(first, last), SOURCE, TARGET);
                cluster.hand_over(TARGET);
            }
            cluster.hand_over(SOURCE);
            cluster.move_slots(slots(1_000, 5_000), TARGET, SOURCE);
        });
        let changed = changes.join();
        is_over.store(true, Ordering::Relaxed);
        changed.unwrap();
        rounds.join().unwrap()
    });
    println!("{rounds} flushes");
    assert!(rounds > 0);
    assert_eq!([count(&mut reader, "other"), count(&mut neighbour, "row")], [KEYS; 2]);
    // The tags have moved with their keys.
    redis::cmd("FLUSHTAG").arg("other").exec(&mut reader).unwrap();
    assert_eq!(count(&mut writer, "other"), 0);
}

#[test]
fn cluster_wide_commands_at_the_proxy_port_cover_only_the_clients_bucket() {
    let (cluster, [shop, blog]) = with_buckets("buckets");
    let [mut shop, mut blog, mut owner] = [shop.as_str(), &blog, ""].map(|user| connect(&cluster, 1, user));
    for (connection, tag) in [(&mut shop, "shop"), (&mut blog, "blog"), (&mut owner, "owner")] {
        fill(tag).exec(connection).unwrap();
    }
    // Slots that have just migrated are flushed at their new shard.
    cluster.move_slots(slots(0, 4_000), SOURCE, TARGET);
    let keys: Vec<String> = redis::cmd("KEYS").arg("*").query(&mut shop).unwrap();
    let scanned: Vec<String> =
        redis::cmd("SCAN").cursor_arg(0).clone().iter(&mut shop).unwrap().map(Result::unwrap).collect();
    assert!([&keys, &scanned].iter().all(|keys| keys.len() == KEYS && keys.iter().all(|key| key.starts_with("shop:"))));
    assert_eq!(redis::cmd("DBSIZE").query(&mut shop), Ok(KEYS));
    for user in [format!("shop:{PASSWORD}@"), String::new()] {
        let address = format!("redis://{user}127.0.0.1:{}/", cluster.primary_of(SOURCE).port());
        let mut source = redis::Client::open(address).unwrap().get_connection().unwrap();
        redis::pipe().atomic().cmd("FLUSHDB").exec(&mut source).unwrap();
    }
    redis::cmd("FLUSHALL").exec(&mut shop).unwrap();
    assert_eq!([count(&mut shop, "shop"), count(&mut blog, "blog")], [0, KEYS]);
    assert!((1..KEYS).contains(&count(&mut owner, "owner")), "the other shard's own slots keep theirs");
}
