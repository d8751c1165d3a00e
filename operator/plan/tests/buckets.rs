//! Tests that the ring's buckets match their CacheBucket resources, and that an invalid bucket is rejected with a
//! reason.

use crate::world::World;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::SignedDuration;
use ringmaster_plan::buckets::{DesiredBucket, password_of, plan_buckets, service, status};
use ringmaster_plan::crd::CacheBucket;
use ringmaster_plan::{NewMember, Observed, Spec, Timestamp, build};
use ringmaster_ring::{
    Author, Bucket, BucketUse, Command, Generation, MemberId, MemberStatus, Ring, RingEpoch, RingUser, ShardId,
    UserRules, UsersChange,
};

const NODES: [(&str, &str); 3] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3")];
const OPEN: &str = "auth: {generatePassword: false}";
const WITH_PASSWORD: &str = "auth: {passwordSecret: {name: admin}}";

fn world(fields: &str) -> World {
    World::new(
        serde_yaml::from_str(&format!("{{shards: 2, copies: 2, memory: {{max: 128Mi}}, {fields}}}")).unwrap(),
        &NODES,
    )
}

struct Fixture {
    observed: Observed,
    services: Vec<Service>,
    now: Timestamp,
}

fn new_fixture(fields: &str) -> Fixture {
    let mut world = world(fields);
    world.settle(60);
    let observed = world.observed();
    Fixture { observed, services: Vec::new(), now: world.now }
}

fn desired_bucket(name: &str, spec: &str) -> DesiredBucket {
    let mut resource = CacheBucket::new(name, serde_yaml::from_str(&format!("{{cluster: sessions, {spec}}}")).unwrap());
    resource.metadata.uid = Some(format!("uid-{name}"));
    DesiredBucket { resource, password: Ok(password_of(b"first").unwrap()) }
}

impl Fixture {
    /// Applies the planned change to the ring. Returns each bucket's `Ready` status and its state, such as
    /// `True Served`.
    fn reconcile(&mut self, desired: &[DesiredBucket]) -> Vec<String> {
        if let Some(change) = plan_buckets(&self.observed, desired, &self.services, self.now).change {
            let ring = self.observed.ring.take().unwrap().apply(&change).unwrap();
            self.observed.statuses.values_mut().for_each(|status| status.ring_epoch = Some(ring.epoch));
            self.observed.ring = Some(ring);
        }
        let verdicts = plan_buckets(&self.observed, desired, &self.services, self.now).verdicts;
        let statuses =
            desired.iter().zip(&verdicts).map(|(bucket, verdict)| status(&bucket.resource, verdict, None, self.now));
        statuses.map(|status| format!("{} {}", status.conditions[0].status, status.state)).collect()
    }

    fn bucket(&self, name: &str) -> &Bucket {
        &self.observed.ring.as_ref().unwrap().buckets.buckets[name]
    }
}

#[test]
fn a_bucket_of_a_store_rejects_writes_when_full_unless_it_asks_to_evict() {
    let all = [desired_bucket("jobs", "memory: 1Mi"), desired_bucket("pages", "memory: 1Mi, whenFull: Evict")];
    for (policy, rejects) in [("allkeys-lru", false), ("volatile-lru", true), ("noeviction", true)] {
        let mut fixture = new_fixture("");
        fixture.observed.cluster.spec.memory.policy = serde_yaml::from_str(policy).unwrap();
        assert_eq!(fixture.reconcile(&all), ["True Served"; 2]);
        assert_eq!(["jobs", "pages"].map(|name| fixture.bucket(name).rejects_when_full), [rejects, false], "{policy}");
    }
}

#[test]
fn a_bucket_gets_its_limits_and_a_service_and_a_second_reconcile_changes_nothing() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    let all = [
        desired_bucket("blog", ""),
        desired_bucket(
            "shop",
            "memory: 100Mi, requestsPerSecond: 50, ttl: {default: 1h30m, max: 24h}, memcached: Open",
        ),
    ];
    assert_eq!(fixture.reconcile(&all), ["True Served"; 2]);
    assert_eq!(plan_buckets(&fixture.observed, &all, &[], fixture.now).change, None);
    let shop = fixture.bucket("shop");
    let limits = (shop.memory_bytes, shop.requests_per_s, shop.ttl_default_ms, shop.ttl_max_ms);
    assert_eq!(limits, (100 << 20, Some(50), Some(5_400_000), Some(86_400_000)));
    let targets = [(0, "blog"), (1, "shop")].map(|(at, name)| {
        let service =
            serde_json::to_value(service(&all[at].resource, &fixture.observed.cluster, fixture.bucket(name))).unwrap();
        [0, 1, 2].map(|port| service["spec"]["ports"][port]["targetPort"].as_u64().unwrap())
    });
    assert_eq!(targets, [[6378, 8080, 11211], [6378, 8080, 11228]]);
}

#[test]
fn an_adopted_bucket_keeps_its_database_until_its_new_resource_is_deleted() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    fixture.reconcile(&[desired_bucket("blog", ""), desired_bucket("shop", "")]);
    let database = fixture.bucket("shop").db;
    let cluster = &mut fixture.observed.cluster;
    cluster.spec.adopt_volumes_of =
        cluster.metadata.uid.replace("11111111-0000-4000-8000-000000000002".into()).unwrap();
    fixture.reconcile(&[]);
    let mut shop = desired_bucket("shop", "");
    shop.resource.metadata.uid = Some("new".to_owned());
    let mut smaller = shop.clone();
    smaller.resource.spec.memory = "32Mi".into();
    assert_eq!(fixture.reconcile(&[smaller]), ["False InvalidSpec"]);
    assert_eq!(fixture.bucket("shop").memory_bytes, 64 << 20);
    assert_eq!(fixture.reconcile(&[shop]), ["True Served"]);
    assert_eq!(fixture.bucket("shop").db, database);
    fixture.reconcile(&[]);
    assert_eq!(fixture.observed.ring.unwrap().buckets.buckets.keys().collect::<Vec<_>>(), ["blog"]);
}

#[test]
fn each_rejection_names_its_cause_and_blocks_no_other_bucket() {
    let users = "auth: {passwordSecret: {name: admin}, users: [{name: ann, rules: nopass}]}";
    let all = [
        desired_bucket("a", "memory: 200Mi"),
        desired_bucket("ann", "memory: 1Mi"),
        desired_bucket("b", "memory: 57Mi"),
        desired_bucket("c", "ttl: {default: 2h, max: 1h}"),
        desired_bucket("d", "memory: lots"),
        desired_bucket("e", "memory: 56Mi"),
    ];
    let states =
        ["True Served", "False NameTaken", "False NoRoom", "False InvalidSpec", "False InvalidSpec", "True Served"];
    assert_eq!(new_fixture(users).reconcile(&all), states);
    assert_eq!(new_fixture(OPEN).reconcile(&all[..1]), ["False ClusterHasNoPassword"]);
    let mut other = new_fixture(WITH_PASSWORD);
    other.observed.cluster.spec.maintenance.paused = true;
    assert_eq!(other.reconcile(&all[..1]), ["False Paused"]);
    other.observed.ring = None;
    assert_eq!(other.reconcile(&all[..1]), ["False ClusterNotReady"]);
}

#[test]
fn a_user_with_the_name_of_a_bucket_blocks_no_other_user() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    let mut world = world(WITH_PASSWORD);
    fixture.reconcile(&[desired_bucket("shop", "")]);
    world.settle(60);
    world.ring = fixture.observed.ring;
    world.environment.user_passwords = Some(Default::default());
    world.cluster.spec.auth.users =
        serde_yaml::from_str("[{name: ann, rules: nopass}, {name: shop, rules: nopass}]").unwrap();
    let conditions = world.settle(10).status.conditions;
    assert!(conditions.iter().any(|condition| condition.reason == "NameTaken"), "{conditions:?}");
    assert!(world.ring.unwrap().users.users.keys().eq(["ann"]));
}

#[test]
fn a_password_that_the_members_do_not_have_yet_does_not_count() {
    let mut fixture = new_fixture(OPEN);
    fixture.observed.cluster.spec.auth = serde_yaml::from_str("{passwordSecret: {name: admin}}").unwrap();
    assert_eq!(fixture.reconcile(&[desired_bucket("shop", "")]), ["False ClusterHasNoPassword"]);
}

#[test]
fn a_change_that_is_refused_leaves_the_bucket_as_it_was() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    fixture.reconcile(&[desired_bucket("shop", "")]);
    let before = fixture.bucket("shop").clone();
    assert_eq!(fixture.reconcile(&[desired_bucket("shop", "memory: 1Gi")]), ["True NoRoom"]);
    assert_eq!(fixture.reconcile(&[desired_bucket("shop", "ttl: {max: soon}")]), ["True InvalidSpec"]);
    fixture.observed.cluster.spec.auth = serde_yaml::from_str("{generatePassword: false}").unwrap();
    assert_eq!(fixture.reconcile(&[desired_bucket("shop", "")]), ["True ClusterHasNoPassword"]);
    assert_eq!(*fixture.bucket("shop"), before);
}

#[test]
fn the_previous_password_stays_valid_for_ten_minutes() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    fixture.reconcile(&[desired_bucket("shop", "")]);
    let rotated = [DesiredBucket { password: Ok(password_of(b"second").unwrap()), ..desired_bucket("shop", "") }];
    for (after_s, valid) in [(0, &["second", "first"][..]), (599, &["second", "first"]), (1, &["second"])] {
        fixture.now += SignedDuration::from_secs(after_s);
        fixture.reconcile(&rotated);
        assert!(
            fixture
                .bucket("shop")
                .passwords()
                .cloned()
                .eq(valid.iter().map(|text| password_of(text.as_bytes()).unwrap()))
        );
    }
}

#[test]
fn a_database_is_reused_last_and_only_after_all_copies_have_deleted_its_keys() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    let mut all: Vec<DesiredBucket> = (0..201).map(|n| desired_bucket(&format!("b{n:03}"), "memory: 1Mi")).collect();
    fixture.reconcile(&all[..2]);
    all[0].resource.metadata.uid = Some("a namesake".to_owned());
    fixture.reconcile(&all[..2]);
    assert_eq!([fixture.bucket("b000").db, fixture.bucket("b001").db], [18, 17]);
    let member = *fixture.observed.statuses.iter().find(|(_, status)| status.in_sync).unwrap().0;
    fixture.observed.statuses.get_mut(&member).unwrap().buckets.insert(16, BucketUse { keys: 1, bytes: 200 });
    assert_eq!(fixture.reconcile(&all[..200])[198..], ["True Served", "False Pending"]);
    let status = fixture.observed.statuses.get_mut(&member).unwrap();
    (status.buckets, status.ring_epoch) = ([].into(), Some(RingEpoch(1)));
    assert_eq!(fixture.reconcile(&all[..200])[199], "False Pending");
    let epoch = fixture.observed.ring.as_ref().unwrap().epoch;
    fixture.observed.statuses.get_mut(&member).unwrap().ring_epoch = Some(epoch);
    assert_eq!(fixture.reconcile(&all)[199..], ["True Served", "False TooManyBuckets"]);
    assert_eq!(fixture.bucket("b199").db, 16);
}

#[test]
fn no_database_is_reused_while_a_disk_may_hold_its_keys() {
    let mut fixture = new_fixture(&format!("{WITH_PASSWORD}, storage: {{type: Volume}}"));
    let all: Vec<DesiredBucket> = (0..201).map(|n| desired_bucket(&format!("b{n:03}"), "memory: 1Mi")).collect();
    fixture.reconcile(&all[..200]);
    let shard = fixture.observed.ring.as_mut().unwrap().shards.values_mut().next().unwrap();
    let replica = *shard.in_sync.keys().find(|member| **member != shard.primary.member).unwrap();
    shard.in_sync.remove(&replica);
    let status = fixture.observed.statuses.remove(&replica).unwrap();
    fixture.reconcile(&all[1..200]);
    assert_eq!(fixture.reconcile(&all[1..])[199], "False Pending");
    let ring_epoch = fixture.observed.ring.as_ref().map(|ring| ring.epoch);
    fixture.observed.statuses.insert(replica, MemberStatus { ring_epoch, ..status });
    assert_eq!(fixture.reconcile(&all[1..])[199], "True Served");
}

#[test]
fn in_a_new_ring_no_existing_service_points_to_another_bucket() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    let all = ["a", "b", "c", "d"].map(|name| desired_bucket(name, if name == "c" { "" } else { "memcached: Open" }));
    fixture.reconcile(&all);
    // The Service of bucket `a` still exists after the bucket was deleted.
    let service_of = |it: &DesiredBucket| {
        service(&it.resource, &fixture.observed.cluster, fixture.bucket(it.resource.metadata.name.as_ref().unwrap()))
    };
    fixture.services = all.iter().map(service_of).collect();
    fixture.observed.ring.as_mut().unwrap().buckets = Default::default();
    fixture.reconcile(&[all[1].clone(), all[3].clone(), desired_bucket("e", ""), desired_bucket("f", "")]);
    assert_eq!(["b", "d", "e", "f"].map(|name| fixture.bucket(name).db), [17, 19, 18, 20]);
}

#[test]
fn authentication_cannot_be_turned_off_while_buckets_exist() {
    let open = "{users: [{name: default, rules: 'nopass ~* +@all'}]}";
    for closed in [WITH_PASSWORD, "auth: {users: [{name: default, rules: 'off'}]}"] {
        for opened in ["{generatePassword: false}", open] {
            let mut world = world(closed);
            world.environment.user_passwords = Some(Default::default());
            world.settle(60);
            let mut fixture = Fixture { observed: world.observed(), services: Vec::new(), now: world.now };
            assert_eq!(fixture.reconcile(&[desired_bucket("shop", "")]), ["True Served"]);
            world.ring = fixture.observed.ring;
            let users_and_members = |world: &World| {
                let ring = world.ring.as_ref().unwrap();
                (ring.users.clone(), ring.members.keys().copied().collect::<Vec<_>>())
            };
            let before = users_and_members(&world);
            world.cluster.spec.auth = serde_yaml::from_str(opened).unwrap();
            assert_eq!(world.settle(10).status.state, "BucketsNeedPassword");
            assert_eq!(users_and_members(&world), before);
            world.ring.as_mut().unwrap().buckets = Default::default();
            assert_ne!(world.turn(|| true).status.state, "BucketsNeedPassword");
            assert_ne!(users_and_members(&world), before);
        }
    }
}

#[test]
fn the_spec_cannot_open_a_default_user_that_a_client_disabled_while_buckets_exist() {
    let mut world = world("");
    world.environment.user_passwords = Some(Default::default());
    world.settle(60);
    let closed = RingUser { rules: UserRules("off".to_owned()), author: Author::Client };
    let ring = world.ring.take().unwrap();
    let users = [("default".to_owned(), closed.rules.clone())].into();
    let change = UsersChange { if_version: ring.users.version, author: Author::Client, users, deleted: [].into() };
    world.ring = Some(ring.apply(&Command::Users(change)).unwrap());
    let mut fixture = Fixture { observed: world.observed(), services: Vec::new(), now: world.now };
    assert_eq!(fixture.reconcile(&[desired_bucket("shop", "")]), ["True Served"]);
    world.ring = fixture.observed.ring;
    world.cluster.spec.auth = serde_yaml::from_str("{users: [{name: default, rules: 'nopass ~* +@all'}]}").unwrap();
    assert_eq!(world.settle(10).status.state, "BucketsNeedPassword");
    assert_eq!(world.ring.unwrap().users.users["default"], closed);
}

#[test]
fn a_ring_of_an_old_release_keeps_its_buckets_and_gets_no_new_ones() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    fixture.reconcile(&[desired_bucket("blog", "")]);
    fixture.observed.ring.as_mut().unwrap().feature_level = ringmaster_ring::Feature::Backups.level();
    let wanted = [desired_bucket("blog", "memory: 1Mi"), desired_bucket("shop", "placement: OneShard")];
    assert_eq!(plan_buckets(&fixture.observed, &wanted, &[], fixture.now).change, None);
    assert_eq!(fixture.reconcile(&wanted), ["True ClusterNotReady", "False ClusterNotReady"]);
}

#[test]
fn a_pause_blocks_all_changes_except_passwords() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    fixture.reconcile(&[desired_bucket("blog", ""), desired_bucket("shop", "")]);
    fixture.observed.cluster.spec.maintenance.paused = true;
    let second = password_of(b"second").unwrap();
    let shop = DesiredBucket { password: Ok(second.clone()), ..desired_bucket("shop", "memory: 1Mi") };
    assert_eq!(fixture.reconcile(&[shop]), ["True Paused"]);
    assert_eq!(
        (&fixture.bucket("shop").password, fixture.bucket("shop").memory_bytes),
        (&second, fixture.bucket("blog").memory_bytes)
    );
}

#[test]
fn a_cluster_without_buckets_can_offer_memcached() {
    let [without, spec] = ["", "memcached: true"].map(|fields| Spec::of(&world(fields).cluster, "image").unwrap());
    assert_ne!(spec.template, without.template);
    let new = NewMember::anywhere(MemberId(1), Some(ShardId(0)), Generation(1));
    let set = serde_json::to_string(&build::stateful_set(&spec, &new)).unwrap();
    assert!(
        set.contains(r#"{"name":"RINGMASTER_MEMCACHED_PORT","value":"11211"}"#)
            && set.contains(r#""name":"memcached""#),
        "{set}"
    );
    assert!(serde_json::to_string(&build::services(&spec)[0]).unwrap().contains(r#""targetPort":"memcached""#));
}

fn on_one_shard(name: &str, mebibytes: u32) -> DesiredBucket {
    desired_bucket(name, &format!("placement: OneShard, memory: {mebibytes}Mi"))
}

/// The shard of each bucket with `placement: OneShard`, in the order of the buckets' names.
fn shards_of(ring: Option<&Ring>) -> Vec<u16> {
    let ring = ring.unwrap();
    let slots = ring.buckets.buckets.values().filter_map(|bucket| bucket.database().slot());
    slots.map(|slot| ring.shard_of_slot(slot).unwrap().0.0).collect()
}

#[test]
fn a_bucket_on_one_shard_goes_to_the_emptiest_and_has_to_fit_there() {
    let mut fixture = new_fixture(WITH_PASSWORD);
    assert_eq!(fixture.reconcile(&[on_one_shard("a", 116)]), ["False NoRoom"]);
    let all =
        [on_one_shard("a", 100), on_one_shard("b", 30), on_one_shard("c", 30), desired_bucket("d", "memory: 40Mi")];
    assert_eq!(fixture.reconcile(&all), ["True Served", "True Served", "True Served", "False NoRoom"]);
    assert_eq!(shards_of(fixture.observed.ring.as_ref()), [0, 1, 1]);
    assert_eq!(fixture.reconcile(&[desired_bucket("a", "")]), ["True InvalidSpec"]);
}

#[test]
fn scaling_moves_a_bucket_only_to_a_shard_with_room_for_it() {
    let mut world = world(WITH_PASSWORD);
    world.settle(60);
    let all = [on_one_shard("a", 100), on_one_shard("b", 100)];
    let Some(Command::Buckets(mut change)) = plan_buckets(&world.observed(), &all, &[], world.now).change else {
        panic!()
    };
    // Databases 30 and 31 have slots near the end of their shards' ranges, which would migrate to a third shard.
    change.buckets.values_mut().zip([30, 31]).for_each(|(bucket, number)| bucket.db = number);
    world.ring = Some(world.ring.take().unwrap().apply(&Command::Buckets(change)).unwrap());
    for shards in [3, 2] {
        world.cluster.spec.shards = shards;
        world.settle(300);
        let bucket_shards = shards_of(world.ring.as_ref());
        assert!(
            bucket_shards[0] != bucket_shards[1] && bucket_shards.contains(&2) == (shards == 3),
            "{bucket_shards:?}"
        );
        assert_eq!(world.ring.as_ref().unwrap().shards.len(), usize::try_from(shards).unwrap());
    }
    world.cluster.spec.shards = 1;
    let last = format!("{:?}", (0..100).map(|_| world.turn(|| true)).collect::<Vec<_>>().pop());
    assert!(last.contains("no remaining shard has room for the bucket"), "{last}");
    assert!(shards_of(world.ring.as_ref()).contains(&1));
}
