//! Tests that the shortest spec is safe, and that no default harms a running cluster.

use std::collections::BTreeMap;

use ringmaster_plan::crd::{CacheClusterSpec, EvictionPolicy, StorageType};
use ringmaster_plan::observed::PasswordDigests;
use ringmaster_plan::{SpecProblem, accepted};
use ringmaster_ring::MemberId;
use serde_json::json;

use crate::world::World;

const STORE: &str = "memory: {policy: noeviction}";

fn pair(fields: &str) -> String {
    format!("{{shards: 1, copies: 2, {fields}}}")
}

fn members(world: &World) -> Vec<MemberId> {
    world.workloads.keys().copied().collect()
}

/// How many members mount the generated password.
fn with_password(world: &World) -> usize {
    let mounts_it = |id: &&MemberId| json!(world.templates[id]).to_string().contains("sessions-password");
    world.workloads.keys().filter(mounts_it).count()
}

#[test]
fn the_policy_decides_the_defaults_that_keep_data() {
    for (fields, storage_type, on_data_loss, when_full) in [
        ("", "Memory", "StartEmpty", "Evict"),
        ("memory: {policy: allkeys-density}", "Memory", "StartEmpty", "Evict"),
        ("storage: {className: ssd}", "Volume", "Wait", "Evict"),
        (STORE, "Volume", "Wait", "Reject"),
        ("memory: {policy: volatile-lru}", "Volume", "Wait", "Reject"),
        ("memory: {policy: noeviction}, storage: {type: Memory}", "Memory", "ResumeStale", "Reject"),
        ("memory: {policy: volatile-ttl}, storage: {type: Ephemeral}", "Ephemeral", "ResumeStale", "Reject"),
    ] {
        let spec: CacheClusterSpec = serde_yaml::from_str(&pair(fields)).unwrap();
        let expected = json!({
            "requiresPassword": true, "storageType": storage_type, "onDataLoss": on_data_loss, "whenFull": when_full,
        });
        assert_eq!(json!(spec.effective()), expected, "{fields}");
    }
}

#[test]
fn a_password_is_generated_unless_the_spec_defines_the_default_user_or_declines() {
    for (auth, expected) in [
        ("{}", 3),
        ("{users: [{name: shop, rules: 'off'}]}", 3),
        ("{generatePassword: false}", 0),
        ("{passwordSecret: {name: own}}", 0),
        ("{users: [{name: default, rules: 'off'}]}", 0),
    ] {
        let world = World::settled(&pair(&format!("auth: {auth}")));
        assert_eq!((with_password(&world), &*world.condition("Stalled")), (expected, ""), "{auth}");
    }
}

#[test]
fn a_running_open_cluster_closes_only_on_an_explicit_true() {
    let records: [fn(&mut String); 3] = [
        |_| {},
        // Version 0.4.0 omits the value.
        |accepted| *accepted = accepted.replace(r#""generatePassword":false"#, ""),
        String::clear,
    ];
    for record in records {
        let mut world = World::settled(&pair("auth: {generatePassword: false}"));
        let before = members(&world);
        world.cluster.spec.auth.generate_password = None;
        record(&mut world.cluster.status.as_mut().unwrap().accepted_spec);
        world.run(20);
        assert_eq!(members(&world), before);
        let stalled = world.condition("Stalled");
        assert!(stalled.starts_with("True PasswordUndecided"), "{stalled}");
        assert!(stalled.contains("to false") && stalled.contains("to true"), "{stalled}");

        // Other changes apply, and their members are open too.
        world.cluster.spec.threads = 2;
        assert_eq!(world.settle(200).status.state, "Settled");
        assert!(members(&world).iter().all(|id| !before.contains(id)));
        assert_eq!(with_password(&world), 0);

        world.cluster.spec.auth.generate_password = Some(true);
        world.settle(200);
        world.cluster.spec.auth.generate_password = None;
        world.settle(200);
        assert_eq!((with_password(&world), &*world.condition("Stalled")), (3, ""));
    }
}

#[test]
fn a_reverted_edit_neither_opens_nor_closes_a_cluster() {
    for (first, edit, expected) in [
        ("{}", "{generatePassword: false}", 3),
        ("{generatePassword: false}", "{generatePassword: true}", 0),
        ("{generatePassword: false}", "{passwordSecret: {name: own}}", 0),
    ] {
        let mut world = World::settled(&pair(&format!("auth: {first}")));
        for auth in [edit, "{}"] {
            world.cluster.spec.auth = serde_yaml::from_str(auth).unwrap();
            world.run(2);
        }
        world.settle(200);
        assert_eq!(with_password(&world), expected, "{edit}");
    }
}

#[test]
fn new_users_wait_for_the_decision_and_a_restricted_default_user_stays() {
    for (first, expected) in [
        ("{generatePassword: false}", &[][..]),
        ("{users: [{name: default, rules: 'nopass +@read'}]}", &["default", "shop"]),
    ] {
        let mut world = World::settled(&pair(&format!("auth: {first}")));
        world.environment.user_passwords = Some(BTreeMap::new());
        world.cluster.spec.auth = serde_yaml::from_str("{users: [{name: shop, rules: 'off'}]}").unwrap();
        world.cluster.spec.copies = 3;
        world.settle(200);
        let ring = world.ring.as_ref().unwrap();
        assert_eq!(Vec::from_iter(ring.users.users.keys()), expected);
        assert_eq!((ring.settings.copies, with_password(&world)), (3, 0));
        assert!(world.condition("Stalled").starts_with("True PasswordUndecided"), "{}", world.condition("Stalled"));
    }
}

#[test]
fn the_volumes_of_a_store_record_its_largest_size() {
    let mut world = World::settled(&pair(STORE));
    world.cluster.spec.memory = serde_yaml::from_str("{policy: noeviction, max: 2Gi}").unwrap();
    world.run(1);
    let sizes = world.storage.pvcs.values().flatten().map(|pvc| pvc.store_size.unwrap().to_string());
    assert_eq!(Vec::from_iter(sizes), ["2Gi"; 3]);
}

#[test]
fn removing_the_default_user_does_not_open_a_cluster() {
    for loses_status in [false, true] {
        let mut world = World::settled(&pair("auth: {users: [{name: default, rules: 'off'}]}"));
        world.environment.user_passwords = Some(BTreeMap::new());
        world.cluster.spec.auth.users.clear();
        world.cluster.status.take_if(|_| loses_status);
        world.settle(200);
        assert_eq!(with_password(&world), 3);
    }
}

#[test]
fn an_edit_of_the_policy_alone_keeps_the_volumes() {
    let mut world = World::settled(&pair(STORE));
    assert_eq!(world.volumes().len(), 3);
    world.cluster.spec.memory.policy = EvictionPolicy::AllkeysLru;
    world.settle(200);
    assert!(members(&world).iter().all(|id| id.0 > 3), "the policy is applied");
    assert_eq!(world.volumes().len(), 3);
    assert_eq!(accepted::recorded(&world.cluster).unwrap().storage_type(), StorageType::Volume);
    assert!(world.condition("Stalled").starts_with("True StorageUndecided"), "{}", world.condition("Stalled"));

    world.cluster.spec.storage.r#type = Some(StorageType::Memory);
    world.settle(200);
    world.cluster.spec.storage.r#type = None;
    world.run(5);
    assert_eq!((world.volumes().len(), &*world.condition("Stalled")), (0, ""));
}

#[test]
fn only_a_store_without_volumes_requests_its_whole_memory_limit() {
    for (fields, expected) in [("", false), (STORE, false), (&format!("{STORE}, storage: {{type: Memory}}"), true)] {
        let world = World::settled(&pair(fields));
        let resources = json!(world.templates[&MemberId(1)])["spec"]["containers"][0]["resources"].take();
        assert_eq!(resources["requests"]["memory"] == resources["limits"]["memory"], expected, "{fields}");
    }
}

#[test]
fn a_pause_still_replaces_the_deleted_pods_of_a_store_without_volumes() {
    for edited in [StorageType::Memory, StorageType::Volume] {
        let mut world = World::settled(&pair(&format!("{STORE}, storage: {{type: Memory}}")));
        world.cluster.spec.maintenance.paused = true;
        world.cluster.spec.copies = 3;
        world.cluster.spec.storage.r#type = Some(edited);
        members(&world).into_iter().for_each(|id| world.delete_pod(id));
        world.run(60);
        assert_eq!(members(&world), [4, 5, 6].map(MemberId), "{}", world.log.join("\n"));
        assert_eq!((world.fewest_copies, world.rings_formed), (2, 1));
        assert!(world.condition("DataLost").starts_with("False"));
    }
}

#[test]
fn a_paused_edit_that_cannot_start_does_not_cost_a_store_its_data() {
    // If the pause comes later, the spares already have the edit.
    for pause_after_s in [0, 30] {
        let mut world = World::settled(&pair(&format!("{STORE}, storage: {{type: Memory}}")));
        members(&world).into_iter().for_each(|id| world.delete_pod(id));
        world.cluster.spec.storage = serde_yaml::from_str("{type: Volume, className: missing}").unwrap();
        world.run(pause_after_s);
        world.cluster.spec.maintenance.paused = true;
        // Longer than the pods' grace period.
        world.run(700);
        assert_eq!((world.fewest_copies, world.rings_formed), (2, 1), "{pause_after_s}\n{}", world.log.join("\n"));
        assert!(world.condition("DataLost").starts_with("False"), "{pause_after_s}");
    }
}

#[test]
fn a_pause_holds_back_the_removal_of_volumes() {
    let mut world = World::settled(&pair(STORE));
    world.cluster.spec.maintenance.paused = true;
    world.cluster.spec.storage.r#type = Some(StorageType::Memory);
    members(&world).into_iter().for_each(|id| world.delete_pod(id));
    world.run(60);
    assert_eq!((members(&world), world.volumes().len()), ([1, 2, 3].map(MemberId).into(), 3));
}

#[test]
fn a_user_is_removed_at_once_although_the_rest_of_the_edit_is_refused() {
    let edits: [fn(&mut World); 2] = [
        |world| world.cluster.spec.shards = 0,
        |world| {
            let problem = SpecProblem { field: "spec.auth.users.rules", why: "of blog: unknown command".to_owned() };
            world.environment.invalid_settings.push(problem);
        },
    ];
    for refuse in edits {
        let user = |name| format!("{{name: {name}, rules: '+@read', passwordSecret: {{name: {name}}}}}");
        let mut world =
            World::settled(&pair(&format!("auth: {{users: [{}]}}", ["default", "blog", "shop"].map(user).join(", "))));
        let passwords =
            ["default", "blog", "shop"].map(|name| (name.to_owned(), Ok(PasswordDigests::of(b"x").unwrap())));
        world.environment.user_passwords = Some(passwords.into());
        world.run(3);
        let mut expected = world.ring.as_ref().unwrap().users.users.clone();
        assert!(expected.remove_mut("shop"));
        let users = &mut world.cluster.spec.auth.users;
        users.pop();
        users[1].rules = "+gte".to_owned();
        refuse(&mut world);
        world.run(2);
        assert!(world.condition("Stalled").starts_with("True InvalidSpec"), "{}", world.condition("Stalled"));
        assert_eq!(world.ring.as_ref().unwrap().users.users, expected);
    }
}

#[test]
fn a_refused_edit_keeps_the_default_user() {
    let mut world = World::settled(&pair("auth: {users: [{name: default, rules: 'off'}]}"));
    world.environment.user_passwords = Some(BTreeMap::new());
    world.cluster.spec = serde_yaml::from_str("{shards: 0, copies: 2}").unwrap();
    world.run(3);
    assert!(world.ring.as_ref().unwrap().users.users.contains_key("default"));
}
