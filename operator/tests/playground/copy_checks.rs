//! A value that is altered at one replica is found and repaired.

use super::*;

/// A playground with one shard, in which the value of `altered` differs at the returned replica.
fn with_altered_replica(settings: &str) -> (Playground, Member) {
    let playground = Playground::start_with_test_hooks(&format!(
        "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {{name: playground}}
spec: {{shards: 1, copies: 2, memory: {{max: 64Mi}}, maintenance: {{lingerSeconds: 2}}, auth: {{generatePassword: false}}, {settings}}}
"
    ));
    let replica = wait_for_replica(&playground, |_| true);
    connect(playground.port).set::<_, _, ()>("altered", "right").unwrap();
    alter(&playground, &replica, "altered");
    (playground, replica)
}

/// Alters a key at a replica. Retries, because a replica applies a write a moment after acknowledging it.
fn alter(playground: &Playground, replica: &Member, key: &str) {
    let alter = || redis::cmd("DEBUG").arg("ALTER-COPY").arg(key).exec(&mut connect(replica.ports.client));
    playground.wait("the key at the replica", |_| alter().is_ok());
}

fn connect(port: u16) -> redis::Connection {
    redis::Client::open(("127.0.0.1", port)).unwrap().get_connection().unwrap()
}

fn wait_for_replica(playground: &Playground, accepts: impl Fn(&Member) -> bool) -> Member {
    let is_wanted = |member: &Member| member.role == "Copy" && member.state == "InSync" && accepts(member);
    playground.wait("a replica", |members| members.iter().any(is_wanted)).into_iter().find(is_wanted).unwrap()
}

fn assert_repaired(playground: &Playground, altered: &Member) {
    wait_for_replica(playground, |member| member.name != altered.name);
    assert_eq!(playground.run(&["check"]), "Shard 0: 2 copies are equal.\n");
    assert!(playground.status().condition("CopiesDiffer").is_none());
    assert_eq!(connect(playground.port).get::<_, String>("altered").unwrap(), "right");
}

#[test]
fn the_background_check_finds_an_altered_value_under_load_and_the_replica_is_replaced() {
    let (playground, replica) = with_altered_replica("");
    let ledger = Ledger::begin(&playground);
    assert_repaired(&playground, &replica);
    ledger.verify(&playground);
}

#[test]
fn a_requested_check_fails_and_names_the_replica_that_differs() {
    let (playground, replica) = with_altered_replica("clusterMode: false");
    let output = playground.command().arg("check").output().unwrap();
    let id = replica.name.trim_start_matches("playground-");
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("Shard 0: member {id} differs from its primary.\n"));
    assert!(!output.status.success());
    assert_repaired(&playground, &replica);
}

/// The replica exits, and its next process has correct data. So only the replica's own report can get it replaced.
#[test]
fn a_replica_that_cannot_apply_a_write_is_replaced() {
    let (playground, replica) = with_altered_replica("");
    let mut client = connect(playground.port);
    client.rpush::<_, _, ()>("list", 1).unwrap();
    alter(&playground, &replica, "list");
    client.rpush::<_, _, ()>("list", 2).unwrap();
    assert_repaired(&playground, &replica);
    assert_eq!(client.lrange::<_, Vec<u32>>("list", 0, -1).unwrap(), [1, 2]);
}
