//! Tests that the cluster's users and settings match the resource and its Secrets.

use std::collections::BTreeMap;

use crate::world::World;
use ringmaster_plan::connection::password_sources;
use ringmaster_plan::crd::{CacheCluster, CacheClusterSpec};
use ringmaster_plan::observed::{PasswordDigests, PasswordProblem};
use ringmaster_plan::{Spec, SpecProblem, plan};
use ringmaster_ring::{Author, Command, Feature, FeatureLevel, MemberId, Ring, UserRules, UsersChange};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
/// SHA-256 of `old` and `new`.
const OLD: &str = "#cba06b5736faf67e54b07b561eae94395e774c517a7d910a54369e1263ccfbd4";
const NEW: &str = "#11507a0e2f5e69d5dfa40a62a1bd7b6ee57e6bcd85c67c9b8431b36fff21c437";
const SHOP: &str = "{name: shop, rules: '~shop:* +@read', passwordSecret: {name: shop-cache}}";
const DEFAULT_OFF: &str = "{name: default, rules: 'off'}";

const OPEN: &str = "auth: {generatePassword: false}";

fn spec(fields: &str) -> CacheClusterSpec {
    serde_yaml::from_str(&format!("{{shards: 1, copies: 3, {fields}}}")).unwrap()
}

fn settled_world(fields: &str) -> World {
    let mut world = World::new(spec(fields), &NODES);
    world.environment.user_passwords = Some(BTreeMap::new());
    world.settle(60);
    world
}

fn set_spec(world: &mut World, fields: &str) {
    world.cluster.spec = spec(fields);
    *world.cluster.metadata.generation.as_mut().unwrap() += 1;
}

/// Sets the contents of the password Secret of the user `shop`.
fn set_secret(world: &mut World, passwords: Result<&str, PasswordProblem>) {
    let passwords = passwords.map(|text| PasswordDigests::of(text.as_bytes()).unwrap());
    world.environment.user_passwords = Some(BTreeMap::from([("shop".to_owned(), passwords)]));
}

fn ring(world: &World) -> &Ring {
    world.ring.as_ref().unwrap()
}

fn users(world: &World) -> Vec<(&str, &str)> {
    ring(world).users.users.iter().map(|(name, user)| (name.as_str(), user.rules.0.as_str())).collect()
}

fn members(world: &World) -> Vec<MemberId> {
    ring(world).members.keys().copied().collect()
}

fn degraded(world: &World) -> (String, String) {
    let conditions = plan(&world.observed(), world.now).status.conditions;
    let found = conditions.into_iter().find(|condition| condition.type_ == "Degraded").unwrap();
    (found.reason, found.message)
}

#[test]
fn a_password_is_rotated_in_its_secret_without_replacing_a_member() {
    let mut world = settled_world(OPEN);
    let before = members(&world);
    set_spec(&mut world, &format!("auth: {{users: [{SHOP}, {DEFAULT_OFF}]}}"));
    set_secret(&mut world, Ok("old\n"));
    world.settle(10);
    let shop = |digests: &str| format!("on ~shop:* +@read {digests}");
    assert_eq!(users(&world), [("default", "on off"), ("shop", &*shop(OLD))]);
    let version = ring(&world).users.version;
    world.settle(10);
    assert_eq!(ring(&world).users.version, version, "what is set already is no change");
    set_secret(&mut world, Ok("old\r\nnew"));
    world.settle(10);
    assert_eq!(users(&world)[1].1, shop(&format!("{OLD} {NEW}")));
    set_secret(&mut world, Ok("new"));
    let planned = plan(&world.observed(), world.now);
    assert!(!planned.steps.is_empty() && !format!("{planned:?}").contains(&NEW[1..]), "{planned:?}");
    world.settle(10);
    assert_eq!(users(&world)[1].1, shop(NEW));
    set_spec(&mut world, OPEN);
    world.settle(10);
    assert!(users(&world).is_empty());
    assert_eq!(members(&world), before);
}

#[test]
fn a_pause_does_not_block_revoking_a_password() {
    let mut world = settled_world(OPEN);
    set_spec(&mut world, &format!("auth: {{users: [{SHOP}, {DEFAULT_OFF}]}}"));
    set_secret(&mut world, Ok("old\nnew"));
    world.settle(10);
    (world.cluster.spec.maintenance.paused, world.cluster.spec.threads) = (true, 2);
    set_secret(&mut world, Ok("new"));
    let plan = world.turn(|| true);
    assert_eq!((plan.steps.len(), plan.spec().is_some(), plan.desired), (1, true, None));
    assert_eq!(users(&world)[1].1, format!("on ~shop:* +@read {NEW}"));
}

#[test]
fn a_missing_secret_is_reported_and_locks_nobody_out() {
    let mut world = settled_world(OPEN);
    set_spec(&mut world, &format!("auth: {{users: [{SHOP}, {DEFAULT_OFF}]}}"));
    set_secret(&mut world, Err(PasswordProblem::SecretMissing));
    world.settle(10);
    assert_eq!(users(&world), [("default", "on off")], "without a password nobody gets in");
    let (reason, message) = degraded(&world);
    assert_eq!(reason, "PasswordMissing");
    assert!(message.contains("user shop") && message.contains("secret generic shop-cache -n default"), "{message}");
    set_secret(&mut world, Ok("old"));
    world.settle(10);
    let with_password = users(&world)[1].1.to_owned();
    let too_many: String = (0..17).map(|n| format!("{n}\n")).collect();
    for found in
        [Err(PasswordProblem::KeyMissing(vec!["pasword".to_owned()])), Err(PasswordProblem::Empty), Ok(&*too_many)]
    {
        set_secret(&mut world, found);
        world.settle(10);
        assert_eq!((users(&world)[1].1, &*degraded(&world).0), (&*with_password, "PasswordMissing"));
    }
}

#[test]
fn a_late_secret_does_not_disable_an_existing_user() {
    let mut world = settled_world(OPEN);
    let by_client = BTreeMap::from([("shop".to_owned(), UserRules("on nopass ~* +@all".to_owned()))]);
    let if_version = ring(&world).users.version;
    let deleted = Default::default();
    let change = UsersChange { if_version, author: Author::Client, users: by_client, deleted };
    world.ring = Some(ring(&world).apply(&Command::Users(change)).unwrap());
    set_spec(
        &mut world,
        "auth: {users: [{name: default, rules: '~* +@all', passwordSecret: {name: late}}, SHOP]}"
            .replace("SHOP", SHOP)
            .as_str(),
    );
    set_secret(&mut world, Err(PasswordProblem::SecretMissing));
    world.settle(10);
    assert_eq!(users(&world), [("shop", "on nopass ~* +@all")]);
    assert_eq!(degraded(&world).0, "PasswordMissing");
    set_secret(&mut world, Ok("old"));
    world.settle(10);
    assert_eq!(users(&world), [("shop", &*format!("on ~shop:* +@read {OLD}"))]);
}

#[test]
fn a_new_cluster_disables_the_default_user_until_its_password_exists() {
    let world = settled_world("auth: {users: [{name: default, rules: '~* +@all', passwordSecret: {name: late}}]}");
    assert_eq!(users(&world), [("default", "off")]);
}

#[test]
fn a_new_cluster_has_its_users_from_the_moment_its_ring_forms() {
    let late = "{name: default, rules: '~* +@all', passwordSecret: {name: late}}";
    for (default, rules) in [(DEFAULT_OFF, "on off"), (late, "off")] {
        let mut world = World::new(spec(""), &NODES);
        set_spec(&mut world, &format!("auth: {{users: [{SHOP}, {default}]}}"));
        set_secret(&mut world, Ok("old"));
        while world.ring.is_none() {
            let plan = world.turn(|| true);
            assert!(!format!("{plan:?}").contains(OLD));
        }
        assert_eq!(users(&world), [("default", rules), ("shop", &*format!("on ~shop:* +@read {OLD}"))]);
        let first = ring(&world).users.clone();
        world.settle(60);
        assert_eq!(ring(&world).users, first);
    }
}

#[test]
fn no_member_allows_anonymous_access_while_the_default_password_moves_to_a_file() {
    let mut world = settled_world(&format!("auth: {{users: [{DEFAULT_OFF}]}}"));
    assert_eq!(users(&world), [("default", "on off")]);
    let before = members(&world);
    set_spec(&mut world, "auth: {passwordSecret: {name: everybody}}");
    // Retired members also accept clients.
    while world.observed().statuses.keys().any(|id| before.contains(id)) {
        assert_eq!(users(&world), [("default", "on off")], "a member without the file would ask for no password");
        world.turn(|| true);
    }
    world.settle(400);
    assert!(users(&world).is_empty());
}

#[test]
fn members_are_created_with_the_password_until_the_ring_has_the_user() {
    let mut world = World::new(spec("auth: {passwordSecret: {name: everybody}}"), &NODES);
    world.environment.user_passwords = Some(BTreeMap::new());
    world.settle(60);
    let before = members(&world);
    let password = |world: &World| plan(&world.observed(), world.now).desired.unwrap().0.password.map(|key| key.name);
    set_spec(&mut world, "auth: {users: [{name: default, rules: '~* +@all', passwordSecret: {name: late}}]}");
    world.settle(30);
    assert_eq!((members(&world), password(&world).as_deref()), (before.clone(), Some("everybody")));
    world.cluster.spec.image = "ringmaster-node:2".to_owned();
    world.settle(600);
    assert!(members(&world) != before);
    assert_eq!((users(&world).len(), password(&world).as_deref()), (0, Some("everybody")), "its Secret is missing");
    let found = PasswordDigests::of(b"old").unwrap();
    world.environment.user_passwords = Some(BTreeMap::from([("default".to_owned(), Ok(found))]));
    world.settle(600);
    assert_eq!((users(&world), password(&world)), (vec![("default", &*format!("on ~* +@all {OLD}"))], None));
}

#[test]
fn the_status_says_so_while_members_are_too_old_to_deny_commands() {
    let mut world = World::new(spec("config: {denied-commands: flushall}"), &NODES);
    world.level = FeatureLevel(Feature::DeniedCommands.level().0 - 1);
    world.settle(60);
    assert!(ring(&world).config.is_of_resource("denied-commands"));
    assert_eq!(degraded(&world).0, "MembersTooOld");
    assert_ne!(degraded(&settled_world("config: {denied-commands: flushall}")).0, "MembersTooOld");
}

#[test]
fn users_are_left_unchanged_if_they_were_not_observed() {
    let mut world = settled_world(&format!("auth: {{users: [{DEFAULT_OFF}]}}"));
    let mut observed = world.observed();
    observed.environment.user_passwords = None;
    observed.ring = Some(ring(&world).without_users());
    assert!(plan(&observed, world.now).steps.is_empty());
    world.settle(10);
}

#[test]
fn settings_follow_the_resource_and_leave_those_of_clients() {
    let mut world = settled_world("config: {Notify-Keyspace-Events: Ex, timeout: 300}");
    let before = members(&world);
    let settings = |world: &World| -> Vec<(String, String, Author)> {
        let settings = ring(world).config.settings.iter();
        settings.map(|(name, set)| (name.clone(), set.value.clone(), set.author)).collect()
    };
    let by_resource = |name: &str, value: &str| (name.to_owned(), value.to_owned(), Author::Resource);
    assert_eq!(settings(&world), [by_resource("notify-keyspace-events", "Ex"), by_resource("timeout", "300")]);
    set_spec(&mut world, "config: {timeout: 60}");
    world.settle(10);
    assert_eq!((settings(&world), members(&world)), (vec![by_resource("timeout", "60")], before));
}

#[test]
fn invalid_users_or_settings_are_not_applied_but_block_nothing_else() {
    let mut world = settled_world(OPEN);
    set_spec(
        &mut world,
        &format!("config: {{timeout: 60}}, auth: {{users: [{DEFAULT_OFF}]}}, maintenance: {{lingerSeconds: 7}}"),
    );
    let problem = |field, why: &str| SpecProblem { field, why: why.to_owned() };
    world.environment.invalid_settings = vec![problem("spec.config", "nosuch: there is none")];
    let pdb_targets = world.turn(|| true).desired.unwrap().1;
    assert_eq!((pdb_targets.copies, pdb_targets.shards.len()), (3, 1), "the PDBs are kept");
    let (reason, message) = degraded(&world);
    assert!(reason == "InvalidSpec" && message.contains("spec.config: nosuch"), "{message}");
    world.settle(10);
    assert_eq!((ring(&world).config.settings.len(), ring(&world).settings.linger_s), (0, 7));
    assert_eq!(users(&world), [("default", "on off")], "these are understood");
    world.environment.invalid_settings = vec![problem("spec.auth.users.rules", "of default: nosuch")];
    set_spec(&mut world, "config: {timeout: 60}, auth: {users: [{name: default, rules: 'off nosuch'}]}");
    world.settle(10);
    assert_eq!((users(&world), ring(&world).config.settings.len()), (vec![("default", "on off")], 1));
}

#[test]
fn a_new_cluster_waits_until_its_users_are_valid() {
    let mut world = World::new(spec(&format!("auth: {{users: [{DEFAULT_OFF}]}}")), &NODES);
    world.environment.invalid_settings = vec![SpecProblem { field: "spec.auth.users.rules", why: "nosuch".to_owned() }];
    let plan = world.turn(|| true);
    let progressing = plan.status.conditions.iter().find(|condition| condition.type_ == "Progressing").unwrap();
    assert_eq!((progressing.reason.as_str(), plan.steps.len()), ("InvalidSpec", 0));
}

#[test]
fn invalid_users_are_rejected_by_name() {
    let refusal = |users: &str| {
        let mut cluster = CacheCluster::new("sessions", spec(&format!("auth: {{{users}}}")));
        cluster.metadata.uid = Some("6f1e5a4c-0000-4000-8000-000000000001".to_owned());
        let problems = Spec::of(&cluster, "image").err().unwrap_or_default();
        problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    };
    let ann = |rules: &str| format!("users: [{DEFAULT_OFF}, {{name: ann, rules: '{rules}'}}]");
    assert_eq!(refusal(&format!("users: [{SHOP}, {DEFAULT_OFF}]")), "");
    assert_eq!(refusal(&format!("passwordSecret: {{name: all}}, users: [{SHOP}]")), "");
    for (users, why) in [
        (format!("generatePassword: false, users: [{SHOP}]"), "the default user exactly once"),
        (format!("passwordSecret: {{name: all}}, users: [{DEFAULT_OFF}]"), "the default user exactly once"),
        (format!("users: [{DEFAULT_OFF}, {DEFAULT_OFF}]"), "lists a user twice"),
        (ann("on ~* +@all"), "ann needs passwordSecret, or nopass or off"),
        (ann("on >secret ~*"), "of ann contain a password: put passwords into a Secret"),
        (ann("off (~* #abc)"), "of ann contain a password"),
        (ann("off\t>secret "), "of ann contain a password"),
        (format!("users: [{DEFAULT_OFF}, {{name: 'a b', rules: 'off'}}]"), "must be printable ASCII"),
    ] {
        assert!(refusal(&users).contains(why), "{users}: {}", refusal(&users));
        assert!(!refusal(&users).contains("secret "), "no password is repeated");
    }
}

#[test]
fn all_members_accept_both_passwords_while_they_mount_different_secrets() {
    let mut world = settled_world("auth: {passwordSecret: {name: old}}");
    let with_secret = |name: &str| {
        (serde_yaml::from_str(&format!("name: {name}")).unwrap(), Ok(PasswordDigests::of(name.as_bytes()).unwrap()))
    };
    world.environment.default_passwords = ["old", "new"].map(with_secret).into();
    set_spec(&mut world, "auth: {passwordSecret: {name: new}}, maintenance: {window: {from: '02:00', hours: 1}}");
    let published = |world: &World| password_sources(&world.observed()).remove(0).unwrap().name;
    assert_eq!(published(&world), "old");
    world.delete_pod(MemberId(1));
    world.settle(60);
    assert_eq!(published(&world), "new");
    assert_eq!(users(&world), [("default", &*format!("on ~* &* +@all {NEW} {OLD}"))]);
    world.environment.default_passwords.insert(with_secret("old").0, Err(PasswordProblem::SecretMissing));
    world.settle(60);
    assert_eq!(users(&world), [("default", &*format!("on ~* &* +@all {NEW}"))]);
    world.cluster.spec.maintenance.window = None;
    world.settle(200);
    assert_eq!(users(&world), []);
}
