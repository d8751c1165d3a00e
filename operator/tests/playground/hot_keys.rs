//! Tests that a full cache keeps its hot keys through maintenance and faults, and estimates the hit ratio with more
//! memory.

use super::*;

const HOT: usize = 6_000;
const UNREAD: usize = 21_000;
/// Enough new keys to evict all hot keys, if those counted as the oldest.
const NEW: usize = 12_000;

fn pair(settings: &str) -> Playground {
    let playground = Playground::start_from(&format!(
        "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {{name: playground}}
spec: {{shards: 1, copies: 2, memory: {{max: 32Mi}}, maintenance: {{lingerSeconds: 1}}, auth: {{generatePassword: false}}, {settings}}}
"
    ));
    copies(&playground, &[]);
    playground
}

/// The primary and the replica, once both are in sync and none of the `former` processes is left.
fn copies(playground: &Playground, former: &[&Member]) -> [Member; 2] {
    let is_copy = |member: &&Member| member.shard == Some(0) && member.state == "InSync";
    let find = |members: &[Member], role| members.iter().filter(is_copy).find(|it| it.role == role).cloned();
    let members = playground.wait("a primary and a replica", |members| {
        let is_former = |member: &Member| former.iter().any(|old| old.pid == member.pid);
        ["Primary", "Copy"].into_iter().all(|role| find(members, role).is_some())
            && !members.iter().filter(is_copy).any(is_former)
    });
    ["Primary", "Copy"].map(|role| find(&members, role).unwrap())
}

fn connect(member: &Member) -> redis::Connection {
    let mut connection = redis::Client::open(("127.0.0.1", member.ports.client)).unwrap().get_connection().unwrap();
    redis::cmd("READONLY").exec(&mut connection).unwrap();
    connection
}

/// Sends a command for each of `count` keys, and returns the replies.
fn for_keys<T: redis::FromRedisValue>(member: &Member, command: &str, prefix: &str, count: usize) -> Vec<T> {
    let mut connection = connect(member);
    let value = (command == "SET").then(|| "x".repeat(1_000));
    let send = |numbers: &[usize]| {
        let mut pipeline = redis::pipe();
        numbers.iter().for_each(|number| _ = pipeline.cmd(command).arg(format!("{prefix}:{number}")).arg(&value));
        pipeline.query::<Vec<T>>(&mut connection).unwrap()
    };
    Vec::from_iter(0..count).chunks(500).flat_map(send).collect()
}

/// Almost fills the cache, and reads the oldest keys at `reader`. Returns once `other` has learned of these reads.
fn fill_and_read(playground: &Playground, primary: &Member, [reader, other]: [&Member; 2]) {
    for_keys::<()>(primary, "SET", "hot", HOT);
    for_keys::<()>(primary, "SET", "unread", UNREAD);
    let mut connection = connect(other);
    let mut idle_s = |key: String| redis::cmd("OBJECT").arg("IDLETIME").arg(key).query::<u64>(&mut connection).unwrap();
    thread::sleep(Duration::from_millis(1_500));
    for_keys::<String>(reader, "GET", "hot", HOT);
    Wait::up_to(TIMEOUT).every_ms(50).until(playground.describe("a hint"), || {
        idle_s(format!("hot:{}", HOT - 1)) < idle_s(format!("unread:{}", UNREAD - 1))
    });
}

fn assert_hot_keys_stay(primary: &Member) {
    for_keys::<()>(primary, "SET", "new", NEW);
    let kept = |prefix, count| for_keys::<usize>(primary, "EXISTS", prefix, count).into_iter().sum::<usize>();
    let hot = kept("hot", HOT);
    let unread = kept("unread", UNREAD);
    println!("{hot} of {HOT} hot keys and {unread} of {UNREAD} unread ones stay");
    assert!(hot >= HOT * 95 / 100 && unread < UNREAD - HOT, "{hot} hot keys and {unread} unread ones stay");
}

#[test]
fn keys_that_are_read_at_a_replica_stay() {
    let playground = pair("");
    let [primary, replica] = copies(&playground, &[]);
    fill_and_read(&playground, &primary, [&replica, &primary]);
    assert_hot_keys_stay(&primary);
}

#[test]
fn hot_keys_stay_after_the_primarys_node_is_drained() {
    let playground = pair("");
    let [primary, replica] = copies(&playground, &[]);
    fill_and_read(&playground, &primary, [&primary, &replica]);
    playground.run(&["cordon", &primary.node]);
    assert_hot_keys_stay(&copies(&playground, &[&primary])[0]);
}

#[test]
fn hot_keys_stay_after_the_primary_is_killed() {
    let playground = pair("");
    let [primary, replica] = copies(&playground, &[]);
    fill_and_read(&playground, &primary, [&primary, &replica]);
    signal(primary.pid, Signal::KILL);
    assert_hot_keys_stay(&copies(&playground, &[&primary])[0]);
}

fn replace_both(playground: &Playground, [primary, replica]: [&Member; 2]) -> [Member; 2] {
    let has_left = |old: &Member| playground.wait(&old.name, |members| members.iter().all(|it| it.name != old.name));
    playground.run(&["cordon", &replica.node]);
    has_left(replica);
    playground.run(&["uncordon", &replica.node]);
    playground.run(&["cordon", &primary.node]);
    has_left(primary);
    copies(playground, &[])
}

#[test]
fn hot_keys_stay_after_every_member_is_replaced() {
    let playground = pair("");
    let [primary, replica] = copies(&playground, &[]);
    fill_and_read(&playground, &primary, [&primary, &replica]);
    assert_hot_keys_stay(&replace_both(&playground, [&primary, &replica])[0]);
}

/// A spare writes a snapshot when it is synced, so the members restart from snapshots that were taken after the reads.
#[test]
fn hot_keys_stay_after_a_restart_from_snapshots() {
    let playground = pair("storage: {type: Volume, sync: always}");
    let [primary, replica] = copies(&playground, &[]);
    fill_and_read(&playground, &primary, [&primary, &replica]);
    let [first, second] = replace_both(&playground, [&primary, &replica]);
    playground.run(&["power-cut"]);
    assert_hot_keys_stay(&copies(&playground, &[&first, &second])[0]);
}

#[test]
fn the_hit_ratio_is_estimated_once_there_is_enough_traffic() {
    let playground = pair("");
    let [primary, _] = copies(&playground, &[]);
    let row = || playground.run(&["hit-ratio"]).lines().find(|line| line.starts_with("cluster ")).map(str::to_owned);
    playground.wait("the first lookups", |_| {
        for_keys::<Option<String>>(&primary, "GET", "absent", 1);
        row().is_some_and(|row| row.ends_with("too little traffic for an estimate"))
    });
    // These keys fit in memory, but with half the memory LRU would miss every one of them.
    for_keys::<()>(&primary, "SET", "page", UNREAD);
    let percents = || {
        let row = row().unwrap_or_default();
        Vec::from_iter(row.split_whitespace().filter_map(|word| word.strip_suffix('%')?.parse::<f64>().ok()))
    };
    playground.wait("an estimate", |_| {
        for_keys::<String>(&primary, "GET", "page", UNREAD);
        matches!(percents()[..], [now, half, double, _] if now > 99.0 && half < 50.0 && double > 99.0)
    });
}
