//! Tests of `ringmaster playground power-cut` with storage. The kernel keeps the data that killed processes wrote, so
//! these tests do not prove that anything was synced.

use super::*;

fn with_storage(storage: &str) -> Playground {
    let playground =
        Playground::start_from(&SLOW_REPAIR_CLUSTER.replace("memory:", &format!("storage: {storage}, memory:")));
    wait_for_condition(&playground, "Persistent=True");
    playground
}

/// Waits for a condition that, written as `TYPE=STATUS: MESSAGE`, starts with `beginning`.
fn wait_for_condition(playground: &Playground, beginning: &str) {
    playground.wait_for_status(beginning, |status| {
        status.conditions.iter().any(|it| format!("{}={}: {}", it.r#type, it.status, it.message).starts_with(beginning))
    });
}

/// Returns once the same members are in sync again, each as a new process.
pub(super) fn cut_power(playground: &Playground) {
    let before = playground.members();
    let output = playground.run(&["power-cut"]);
    assert!(output.starts_with(&format!("Killed {} members", before.len())), "{output}");
    // The status shows the last reconciliation, which may predate the cut. New PIDs prove that it is a later one.
    playground.wait("the same members to be back", |members| {
        let is_back =
            |old: &Member| members.iter().any(|it| it.name == old.name && it.pid != old.pid && it.state == "InSync");
        before.iter().all(is_back)
    });
    wait_for_condition(playground, "Persistent=True");
}

#[test]
fn with_sync_always_two_power_cuts_under_writes_lose_nothing_acknowledged() {
    let playground = with_storage("{type: Volume, sync: always, logVolume: {}}");
    let ledger = Ledger::begin(&playground);
    for _ in 0..2 {
        ledger.wait_for_progress();
        cut_power(&playground);
    }
    ledger.wait_for_progress();
    ledger.verify(&playground);
    wait_for_condition(&playground, "DataLost=False");
    playground.assert_clean_exit();
}

#[test]
fn with_sync_every_second_synced_writes_survive_and_the_status_reports_possible_loss() {
    let playground = with_storage("{type: Volume}");
    let ledger = Ledger::begin(&playground);
    ledger.wait_for_progress();
    ledger.stop.store(true, Ordering::Relaxed);
    // A spare takes over only once all data is on its disk, so the replacements for node1's members restart from
    // snapshots.
    playground.run(&["cordon", "node1"]);
    playground.wait("the members of node1 to go", |members| {
        members.len() == 6 && members.iter().all(|member| !member.cordoned)
    });
    let has_synced = |member: &Member| {
        raw_replies(member.ports.client, &["INFO persistence"])
            .is_some_and(|info| info.contains("storage_unsynced_ms:0\r\n"))
    };
    playground
        .wait("every write to be synced", |members| ledger.writer.is_finished() && members.iter().all(has_synced));
    cut_power(&playground);
    ledger.verify(&playground);
    wait_for_condition(
        &playground,
        "DataLost=True: shard 0 resumed 1 time from a disk that may have lacked its latest writes",
    );
    playground.assert_clean_exit();
}

#[test]
fn buckets_and_tags_are_restored_from_snapshots_and_logs_without_flushed_keys() {
    let stored = "  shards: 3\n  storage: {type: Volume, sync: always}";
    let playground =
        Playground::start_from(&include_str!("../../../docs/examples/buckets.yaml").replace("  shards: 2", stored));
    wait_for_condition(&playground, "Persistent=True");
    let connect = |name: &str| {
        playground.wait_until_all_reply("+OK", &format!("AUTH {name} {name}-password"));
        playground.cluster_for(&format!("{name}:{name}-password@")).get_connection().unwrap()
    };
    let mut shop = connect("shop");
    let mut blog = connect("blog");
    let flush = |shop: &mut ClusterConnection, tag: u32| redis::cmd("FLUSHTAG").arg(tag).exec(shop).unwrap();
    for key in 0..200 {
        redis::cmd("SET").arg(key).arg("shop").arg("TAGS").arg(1).arg(key % 4).exec(&mut shop).unwrap();
        let () = blog.set(key, "flushed").unwrap();
    }
    flush(&mut shop, 0);
    for member in playground.members() {
        let query = |request| raw_replies(member.ports.client, &["AUTH admin-password", request]).unwrap();
        assert!(query("BGSAVE").ends_with("+Background saving started\r\n"));
        playground.wait("the snapshot", |_| query("INFO persistence").contains("rdb_bgsave_in_progress:0\r\n"));
    }
    flush(&mut shop, 1);
    redis::cmd("FLUSHDB").exec(&mut blog).unwrap();
    let () = blog.set(7, "blog").unwrap();

    cut_power(&playground);
    let mut shop = connect("shop");
    let mut blog = connect("blog");
    flush(&mut shop, 2);
    for key in 0..200 {
        assert_eq!(shop.get::<_, Option<String>>(key).unwrap().as_deref(), (key % 4 == 3).then_some("shop"), "{key}");
        assert_eq!(blog.get::<_, Option<String>>(key).unwrap().as_deref(), (key == 7).then_some("blog"), "{key}");
    }
    assert!(shop.ttl::<_, i64>(3).unwrap() > 0);
}

#[test]
fn a_log_that_has_lost_synced_writes_does_not_win_against_the_complete_one() {
    let cluster = SLOW_REPAIR_CLUSTER.replace("shards: 3", "shards: 1, storage: {type: Volume, sync: always}");
    for role in ["Primary", "Copy"] {
        let playground = Playground::start_from(&cluster);
        wait_for_condition(&playground, "Persistent=True");
        let are_two_in_sync =
            |members: &[Member]| members.iter().filter(|it| it.shard == Some(0) && it.state == "InSync").count() == 2;
        let before = playground.wait("two copies", are_two_in_sync);
        let mut client = playground.client();
        (0..200).for_each(|key| client.set(key, key).unwrap());
        let damaged = &before.iter().find(|member| member.role == role).unwrap().folder;
        let log = std::fs::File::options().write(true).open(damaged.join("data/shard/log-0000000001")).unwrap();
        // The members restart a second later.
        playground.run(&["power-cut"]);
        log.set_len(log.metadata().unwrap().len() / 2).unwrap();
        let is_new = |member: &Member| before.iter().all(|old| old.pid != member.pid);
        playground.wait("two new copies", |members| members.iter().all(is_new) && are_two_in_sync(members));
        let mut client = playground.client();
        (0..200).for_each(|key| assert_eq!(client.get::<_, Option<u32>>(key).unwrap(), Some(key), "{role}"));
    }
}
