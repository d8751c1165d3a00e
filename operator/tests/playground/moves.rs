//! Slot migrations to more and to fewer shards, under writes and while primaries are killed.

use super::*;
use crate::support::playground::Move;

/// A cluster whose migrations take seconds, which leaves time to disturb the members.
const SLOW_CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec:
  shards: 3
  copies: 2
  memory: {max: 256Mi}
  auth: {generatePassword: false}
  maintenance: {lingerSeconds: 2, repairAfterSeconds: 10, syncBytesPerSecond: 1Mi}
";

#[test]
fn shards_are_added_and_removed_under_writes_without_an_error() {
    let (playground, values) = with_values(Playground::start_undisturbed(Some(SLOW_REPAIR_CLUSTER), &[]));
    let ledger = Ledger::begin(&playground);
    for shards in ["5", "3"] {
        playground.run(&["scale", shards]);
        playground.wait_for_shards(shards.parse().unwrap());
        ledger.wait_for_progress();
    }
    let (count, errors) = ledger.verify(&playground);
    assert!(errors.is_empty(), "{errors:?} in {count} writes");
    values.verify(&playground);
    playground.assert_clean_exit();
}

#[test]
fn a_number_of_shards_that_is_changed_back_while_slots_move_costs_nothing() {
    let (playground, values) = with_values(Playground::start_undisturbed(Some(SLOW_CLUSTER), &[]));
    let ledger = Ledger::begin(&playground);
    playground.run(&["scale", "5"]);
    playground.wait_for_migration();
    playground.run(&["scale", "3"]);
    playground.wait_for_shards(3);
    ledger.wait_for_progress();
    let (count, errors) = ledger.verify(&playground);
    assert!(errors.is_empty(), "{errors:?} in {count} writes");
    values.verify(&playground);
    playground.assert_clean_exit();
}

#[test]
fn a_primary_that_is_killed_while_its_slots_leave_loses_no_acknowledged_write() {
    kill_during_migration(|moved| moved.from);
}

#[test]
fn a_primary_that_is_killed_while_slots_come_to_it_loses_no_acknowledged_write() {
    kill_during_migration(|moved| moved.to);
}

/// Kills one shard's primary with SIGKILL during a slot migration, both when scaling up and when scaling back down.
fn kill_during_migration(of_shard: fn(Move) -> u16) {
    let (playground, values) = with_values(Playground::start_from(SLOW_CLUSTER));
    let ledger = Ledger::begin(&playground);
    for shards in ["4", "3"] {
        playground.run(&["scale", shards]);
        signal(stop_during_migration(&playground, of_shard), Signal::KILL);
        playground.wait_for_shards(shards.parse().unwrap());
        ledger.wait_for_progress();
    }
    ledger.verify(&playground);
    values.verify(&playground);
    playground.assert_clean_exit();
}

/// Stops the primary of one of a migration's shards, and returns its PID. Retries if the migration had finished before
/// the stop.
fn stop_during_migration(playground: &Playground, of_shard: fn(Move) -> u16) -> i32 {
    let begin = Instant::now();
    loop {
        assert!(begin.elapsed() < TIMEOUT, "no primary was stopped in a move");
        let moved = playground.wait_for_migration();
        let is_victim = |member: &&Member| member.role == "Primary" && member.shard == Some(of_shard(moved));
        let members = playground.wait("a victim", |members| members.iter().any(|member| is_victim(&member)));
        let victim = members.iter().find(is_victim).unwrap().pid;
        signal(victim, Signal::STOP);
        if playground.status().moves.contains(&moved) {
            return victim;
        }
        signal(victim, Signal::CONT);
    }
}

/// The keys that were written before the slots moved.
struct Values(Vec<String>);

fn with_values(playground: Playground) -> (Playground, Values) {
    let mut client = playground.client();
    let values = Values((0..200).map(|number| format!("value-{number}")).collect());
    for key in &values.0 {
        client.set::<_, _, ()>(key, key.repeat(8_000)).unwrap();
    }
    (playground, values)
}

impl Values {
    fn verify(self, playground: &Playground) {
        let mut client = playground.client();
        for key in &self.0 {
            let found: String = client.get(key).unwrap();
            assert!(found == key.repeat(8_000), "{key} is not what it was");
        }
    }
}

#[test]
fn scaling_down_stops_for_good_when_the_data_cannot_move_to_the_tier() {
    let playground = Playground::start_from(
        "{apiVersion: cache.ringmaster.dev/v1alpha1, kind: CacheCluster, metadata: {name: playground}, spec: {shards: 2, \
        copies: 1, auth: {generatePassword: false}, memory: {max: 16Mi, policy: noeviction}, storage: {type: Volume, tier: {size: 64Mi}}}}",
    );
    let mut client = playground.client();
    let value = "x".repeat(10_000);
    for key in 0..2_200 {
        let () = client.rpush(key, &value).unwrap();
    }
    playground.run(&["scale", "1"]);
    let is_given_up = || {
        let status = playground.status();
        let is_explained =
            status.condition("Progressing").is_some_and(|it| it.message.contains("cannot move to the disk tier"));
        is_explained && status.moves.is_empty()
    };
    playground.wait("the migration to be aborted", |_| is_given_up());
    // The target shard discards the data that it has received.
    playground.wait("room for writes", |_| playground.client().set::<_, _, ()>("b", 0).is_ok());
    for write in 0..50 {
        let () = client.set("b", write).unwrap();
        assert!(is_given_up(), "{}", playground.run(&["status"]));
        thread::sleep(Duration::from_millis(100));
    }
    assert!((0..2_200).all(|key| client.llen::<_, usize>(key).unwrap() == 1));
}
