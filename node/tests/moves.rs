//! Tests slot migrations while clients write: no acknowledged write is lost, and clients see no error except MOVED. The
//! module `addresses` uses the same fixture to replace members behind stable addresses.

mod addresses;
mod clients;
mod databases;
mod flushes;
mod tags;

use std::sync::mpsc;
use std::time::{Duration, Instant};

use ringmaster_engine::{Ctx, ReplyBuf, SlotState, UnixMs, lookup};
use ringmaster_node::peer::ProposalOutcome;
use ringmaster_ring::{Command, Database, ImportProgress, ShardId, Slot, SlotRange};

use crate::support::cluster::{InProcessCluster, SHAPE, Shape, owns};
use clients::{Client, Flood, Ledger, Writers, check};

const SOURCE: ShardId = ShardId(0);
const TARGET: ShardId = ShardId(1);

fn slots(first: u16, last: u16) -> SlotRange {
    SlotRange::new(first, last).unwrap()
}

/// The number of key groups. The keys of a group share one slot.
const GROUPS: usize = 400;
const KEYS_PER_GROUP: usize = 5;

fn key(group: usize, key: usize) -> String {
    format!("{{{group}}}-{key}")
}

fn value(group: usize, key: usize) -> String {
    format!("value-{group}-{key}-{}", "x".repeat((group * 7 + key) % 600))
}

/// Writes strings and hashes that are spread over the slots.
fn fill(cluster: &InProcessCluster) {
    let mut client = Client::new(cluster.ports()[0]);
    for group in 0..GROUPS {
        let strings = (0..KEYS_PER_GROUP).flat_map(|at| [key(group, at), value(group, at)]);
        let strings: Vec<String> = ["MSET".to_owned()].into_iter().chain(strings).collect();
        client.ask(&strings).unwrap();
        let fields = (0..group % 50 + 1).flat_map(|field| [format!("field-{field}"), field.to_string()]);
        let hash: Vec<String> = ["HSET".to_owned(), format!("{{{group}}}-hash")].into_iter().chain(fields).collect();
        client.ask(&hash).unwrap();
    }
}

fn check_filled(cluster: &InProcessCluster) {
    let mut client = Client::new(cluster.ports()[0]);
    for group in 0..GROUPS {
        for at in 0..KEYS_PER_GROUP {
            assert_eq!(client.ask(&["GET", &key(group, at)]).unwrap(), value(group, at));
        }
        let fields = client.ask(&["HLEN", &format!("{{{group}}}-hash")]).unwrap();
        assert_eq!(fields, format!(":{}", group % 50 + 1));
    }
}

#[test]
fn slots_migrate_to_another_shard_and_back_under_writes() {
    let cluster = InProcessCluster::new("moves", SHAPE);
    fill(&cluster);
    let moving = (0..GROUPS).map(|group| key(group, 0)).find(|key| is_in_source(key)).unwrap();
    let mut client = Client::new(cluster.ports()[0]);
    client.ask(&["GET", &moving]).unwrap();
    let writers = Writers::start(&cluster.ports(), 4, 200);
    for (first, last) in [(0, 4_095), (4_096, 8_191)] {
        cluster.move_slots(slots(first, last), SOURCE, TARGET);
    }
    client.ask(&["GET", &moving]).unwrap();
    assert_eq!(client.moved, 1, "it is sent on once, to the shard that has the slot now");
    cluster.move_slots(slots(2_000, 6_000), TARGET, SOURCE);
    let ledgers = writers.stop();
    let slowest = ledgers.iter().map(|ledger| ledger.slowest).max().unwrap();
    let acknowledged = check(&ledgers, &cluster.ports());
    println!("{acknowledged} writes, the slowest took {slowest:?}");
    check_filled(&cluster);
}

/// A cluster whose slot migrations take several seconds, and whose shards can survive the loss of a member.
fn slow_cluster(test: &'static str) -> InProcessCluster {
    let cluster = InProcessCluster::new(test, Shape { members: 3, sync_bytes_per_second: 200_000, ..SHAPE });
    fill(&cluster);
    cluster
}

/// Waits until the target has received some of the slots, but not all.
fn until_half_way(cluster: &InProcessCluster) {
    cluster.until("some slots have arrived", |ring| {
        assert!(!ring.moves.is_empty(), "the move is over already");
        cluster.primary_of(TARGET).engine.imports.all().iter().any(|import| import.slots_done > 500)
    });
    let imports = cluster.primary_of(TARGET).control.driver().import_progress();
    let Some(ImportProgress { from: SOURCE, progress, .. }) = imports.first() else { panic!("{imports:?}") };
    assert!(progress.bytes_done > 0 && progress.bytes_total > 0, "{progress:?}");
}

/// The number of fully imported slots at each live member of the target shard.
fn imported_slots(cluster: &InProcessCluster) -> impl Iterator<Item = u16> {
    let members = cluster.members.iter().filter(|member| !member.is_killed() && member.shard() == TARGET);
    members.map(|member| member.engine.imports.all().iter().map(|import| import.slots_done).max().unwrap_or(0))
}

fn fail_over_during_migration(test: &'static str, shard: ShardId) {
    let mut cluster = slow_cluster(test);
    // While only two members vote, the ring cannot survive the loss of one.
    cluster.until("six members have five votes", |ring| ring.voters.len() == 5);
    let writers = Writers::start(&cluster.ports(), 2, 200);
    let moving = slots(0, 8_191);
    cluster.begin_move(moving, SOURCE, TARGET);
    until_half_way(&cluster);
    cluster.until("the target's replicas have them, too", |_| imported_slots(&cluster).all(|whole| whole > 500));
    cluster.kill_primary_of(shard);
    cluster.until("the slots have moved", |ring| {
        // After a failover at the source the import may restart, because it may hold records that the new primary never
        // had.
        assert!(shard == SOURCE || imported_slots(&cluster).any(|whole| whole > 500), "the import restarted");
        owns(ring, TARGET, moving)
    });
    let acknowledged = check(&writers.stop(), &cluster.ports());
    assert!(acknowledged > 0);
    check_filled(&cluster);
}

#[test]
fn a_migration_continues_after_a_failover_at_the_source() {
    fail_over_during_migration("source", SOURCE);
}

#[test]
fn a_migration_continues_after_a_failover_at_the_target() {
    fail_over_during_migration("target", TARGET);
}

#[test]
fn a_migration_continues_through_handovers_on_both_sides() {
    let cluster = slow_cluster("handovers");
    let writers = Writers::start(&cluster.ports(), 2, 200);
    let moving = slots(0, 8_191);
    cluster.begin_move(moving, SOURCE, TARGET);
    until_half_way(&cluster);
    let whole =
        || cluster.primary_of(TARGET).engine.imports.all().iter().map(|import| import.slots_done).max().unwrap_or(0);
    for shard in [SOURCE, TARGET] {
        let before = whole();
        cluster.hand_over(shard);
        cluster.until("more slots have arrived", |ring| {
            let now = whole();
            assert!(now >= before, "{before} slots had arrived, and now {now}");
            now > before || owns(ring, TARGET, moving)
        });
    }
    cluster.until("the slots have moved", |ring| owns(ring, TARGET, moving));
    let ledgers = writers.stop();
    assert_eq!(ledgers.iter().map(Ledger::unanswered).sum::<u64>(), 0, "nobody died");
    check(&ledgers, &cluster.ports());
    check_filled(&cluster);
}

#[test]
fn a_stalled_import_stays_within_the_backlog_while_other_slots_are_written() {
    let mut cluster = InProcessCluster::new("quiet", SHAPE);
    cluster.until("four members have three votes", |ring| ring.voters.len() == 3);
    // A target shard that is missing a copy does not take ownership of slots.
    cluster.kill_primary_of(TARGET);
    cluster.until("the target has one copy", |ring| ring.shards[&TARGET].in_sync.len() == 1);
    cluster.begin_move(slots(0, 0), SOURCE, TARGET);
    cluster.until("the slot has arrived", |_| imported_slots(&cluster).any(|whole| whole == 1));
    let source = cluster.primary_of(SOURCE);
    let target = cluster.primary_of(TARGET);
    let log = source.engine.log();
    let mut client = Client::new(source.port());
    let other = (0..).map(|name| format!("other-{name}")).find(|name| is_in_source(name)).unwrap();
    let arrived_at = log.end().seq;
    while log.kept_after() <= arrived_at {
        client.ask(&["SET", &other, &"x".repeat(16 << 10)]).unwrap();
    }
    cluster.until("another stream could go on from the log", |ring| {
        assert!(!ring.moves.is_empty(), "the move is over already");
        target.engine.imports.all().iter().any(|import| import.position.seq >= log.kept_after())
    });
}

#[test]
fn slots_are_not_frozen_until_the_targets_replicas_have_the_scanned_data() {
    let cluster = InProcessCluster::new("spreads", Shape { long_timeouts: true, ..SHAPE });
    let source = cluster.primary_of(SOURCE);
    let target = cluster.primary_of(TARGET);
    let replica = cluster.members.iter().find(|one| one.shard() == TARGET && one.port() != target.port()).unwrap();
    let slot = Slot::of_key(b"b");
    let moving = slots(slot.number(), slot.number());
    Client::new(source.port()).ask(&["SET", "b", "1"]).unwrap();
    let engine = &replica.engine;
    std::thread::scope(|scope| {
        // A command holds its lanes while its `permit` callback runs. Blocking the callback keeps the replica from
        // applying records until this scope ends.
        let (_hold, released) = mpsc::channel::<()>();
        let (holds, held) = mpsc::channel();
        scope.spawn(move || {
            let permit = |_| holds.send(()).is_ok() && released.recv().is_ok();
            let ctx = Ctx { touches: false, ..Ctx::new(UnixMs(1), Database::ZERO, &permit) };
            engine.execute(lookup(b"FLUSHALL").unwrap(), &[b"FLUSHALL"], &ctx, &mut ReplyBuf::default());
        });
        held.recv().unwrap();
        cluster.begin_move(moving, SOURCE, TARGET);
        cluster.until("the move has begun", |ring| !ring.moves.is_empty());
        let version = cluster.ring().shards[&SOURCE].version;
        cluster
            .until("the slot has arrived", |_| target.engine.imports.all().iter().any(|import| import.slots_done == 1));
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(source.engine.slots().of(slot), SlotState::Served);
        assert_eq!(cluster.ring().shards[&SOURCE].version, version, "a freeze in vain raises it");
    });
    cluster.until("the slot has moved", |ring| owns(ring, TARGET, moving));
}

#[test]
fn large_values_and_collections_migrate_while_they_change() {
    let cluster = InProcessCluster::new("long", SHAPE);
    let mut client = Client::new(cluster.ports()[0]);
    // Larger than the whole replication backlog.
    let long = "x".repeat(6 << 20);
    let names: Vec<String> =
        (0..).map(|name| format!("long-{name}")).filter(|name| is_in_source(name)).take(2).collect();
    client.ask(&["SET", &names[0], &long]).unwrap();
    let elements: Vec<String> = (0..20_000).map(|element| format!("element-{element}")).collect();
    let push: Vec<&str> = ["RPUSH", &names[1]].into_iter().chain(elements.iter().map(String::as_str)).collect();
    assert_eq!(client.ask(&push).unwrap(), ":20000");
    let moving = slots(0, 8_191);
    cluster.begin_move(moving, SOURCE, TARGET);
    let mut changes = 0;
    let began = Instant::now();
    while !owns(&cluster.ring(), TARGET, moving) || changes < 10 {
        assert!(began.elapsed() < Duration::from_secs(120), "the move does not end");
        client.ask(&["APPEND", &names[0], "y"]).unwrap();
        client.ask(&["LPUSH", &names[1], "first"]).unwrap();
        changes += 1;
    }
    assert_eq!(client.ask(&["STRLEN", &names[0]]).unwrap(), format!(":{}", long.len() + changes));
    assert_eq!(client.ask(&["LLEN", &names[1]]).unwrap(), format!(":{}", elements.len() + changes));
    assert_eq!(client.ask(&["LINDEX", &names[1], "-1"]).unwrap(), "element-19999");
    assert_eq!(client.ask(&["LINDEX", &names[1], &changes.to_string()]).unwrap(), "element-0");
}

#[test]
fn a_migration_finishes_however_much_clients_write_to_its_slots() {
    let cluster = InProcessCluster::new("flooded", SHAPE);
    let keys = (0..).map(|name| format!("flooded-{name}")).filter(|name| is_in_source(name)).take(6);
    let flood = Flood::start(cluster.ports()[0], keys, 32 << 10);
    cluster.move_slots(slots(0, 8_191), SOURCE, TARGET);
    flood.stop(cluster.ports()[0]);
}

/// A client flushes one primary after the other. Here the slots migrate in between, from the second primary to the
/// first, which has already been flushed.
#[test]
fn no_key_survives_flushing_every_primary_while_slots_migrate() {
    let cluster = InProcessCluster::new("flushed", SHAPE);
    let mut client = Client::new(cluster.ports()[0]);
    let mut from = SOURCE;
    let mut to = TARGET;
    for round in 0..2 {
        fill(&cluster);
        client.flush(cluster.primary_of(to).port());
        cluster.move_slots(slots(0, 4_095), from, to);
        client.flush(cluster.primary_of(from).port());
        for group in 0..GROUPS {
            assert_eq!(client.ask(&["EXISTS", &key(group, 0)]).unwrap(), ":0", "group {group} in round {round}");
        }
        // The next round writes its keys immediately, and no delayed flush may remove them.
        (from, to) = (to, from);
    }
    fill(&cluster);
    check_filled(&cluster);
}

fn is_in_source(key: &str) -> bool {
    slots(0, 8_191).contains(Slot::of_key(key.as_bytes()))
}

#[test]
fn an_aborted_migration_leaves_nothing_at_the_target_and_can_be_restarted() {
    let cluster = slow_cluster("aborts");
    let writers = Writers::start(&cluster.ports(), 2, 200);
    let moving = slots(0, 8_191);
    cluster.begin_move(moving, SOURCE, TARGET);
    until_half_way(&cluster);
    let aborted = cluster.propose(Command::AbortMove { slots: moving });
    assert!(matches!(aborted, ProposalOutcome::Applied(_)), "{aborted:?}");
    cluster.until("the target has emptied the slots", |_| {
        cluster.members.iter().filter(|member| member.shard() == TARGET).all(|member| {
            member.engine.imports.all().is_empty()
                && member.engine.lanes.key_count() == member.engine.dbsize(Database::ZERO)
        })
    });
    assert!(owns(&cluster.ring(), SOURCE, moving));
    cluster.move_slots(moving, SOURCE, TARGET);
    check(&writers.stop(), &cluster.ports());
    check_filled(&cluster);
}

#[test]
fn several_migrations_run_at_once_and_in_both_directions() {
    let cluster = InProcessCluster::new("crossing", SHAPE);
    fill(&cluster);
    let writers = Writers::start(&cluster.ports(), 4, 200);
    let there = [slots(0, 999), slots(1_000, 1_999), slots(5_000, 5_999)];
    let back = [slots(10_000, 10_999), slots(16_000, 16_383)];
    there.iter().for_each(|moving| cluster.begin_move(*moving, SOURCE, TARGET));
    back.iter().for_each(|moving| cluster.begin_move(*moving, TARGET, SOURCE));
    cluster.until("all have moved", |ring| ring.moves.is_empty());
    let ring = cluster.ring();
    assert!(
        there.iter().all(|moved| owns(&ring, TARGET, *moved)) && back.iter().all(|moved| owns(&ring, SOURCE, *moved))
    );
    let ledgers = writers.stop();
    assert!(ledgers.iter().all(|ledger| ledger.slowest < Duration::from_secs(10)), "somebody was forgotten");
    check(&ledgers, &cluster.ports());
    check_filled(&cluster);
}
