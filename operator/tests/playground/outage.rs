//! Shards that have all their copies serve while the ring has no quorum.

use super::*;

const CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec: {shards: 4, copies: 2, memory: {max: 64Mi}, maintenance: {repairAfterSeconds: 600}, auth: {generatePassword: false}}
";

#[test]
fn healthy_shards_serve_while_a_majority_of_the_voters_is_stopped() {
    let outage =
        Duration::from_secs(std::env::var("RINGMASTER_OUTAGE_S").map_or(3, |seconds| seconds.parse().unwrap()));
    let playground = Playground::start_from(CLUSTER);
    playground.wait("five voters", |members| members.iter().filter(|member| member.votes()).count() == 5);
    playground.wait_for_shards(4);
    let members = playground.members();
    let stopped: Vec<&Member> = members.iter().filter(|member| member.votes()).take(3).collect();
    let is_healthy = |member: &&Member| stopped.iter().all(|voter| voter.shard != member.shard);
    let primaries = members.iter().filter(|member| member.role == "Primary").filter(is_healthy);
    let mut counters: Vec<_> = primaries.map(counter_at).collect();
    assert!(!counters.is_empty());

    stopped.iter().for_each(|voter| signal(voter.pid, Signal::STOP));
    let began = Instant::now();
    let mut count = 0_u64;
    while began.elapsed() < outage {
        thread::sleep(Duration::from_millis(10));
        count += 1;
        for (connection, key) in &mut counters {
            assert_eq!(connection.incr::<_, _, u64>(&*key, 1).unwrap(), count);
        }
    }
    stopped.iter().for_each(|voter| signal(voter.pid, Signal::CONT));
    println!("{} shards took {count} writes each in {outage:?}", counters.len());

    playground.wait_for_shards(4);
    for (_, key) in &counters {
        assert_eq!(playground.client().get::<_, u64>(key).unwrap(), count);
    }
    playground.assert_clean_exit();
}

/// A connection to a primary, and a key of its shard with the value 0.
fn counter_at(primary: &Member) -> (redis::Connection, String) {
    let mut connection = redis::Client::open(("127.0.0.1", primary.ports.client)).unwrap().get_connection().unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut keys = (0..1_000).map(|number| format!("counter-{number}"));
    let key = keys.find(|key| connection.set::<_, _, ()>(key, 0).is_ok()).unwrap();
    (connection, key)
}
