//! Tests that the ring's buckets match their CacheBucket resources, and that an invalid bucket is rejected with a
//! reason.

use crate::world::World;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::SignedDuration;
use ringmaster_plan::buckets::{WantedBucket, password_of, plan_buckets, service, status};
use ringmaster_plan::crd::CacheBucket;
use ringmaster_plan::{NewMember, Observed, Spec, Timestamp, build};
use ringmaster_ring::{
    Author, Bucket, BucketUse, Command, FeatureLevel, Generation, MemberId, MemberStatus, Ring, RingEpoch, RingUser,
    ShardId, UserRules,
};

const NODES: [(&str, &str); 3] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3")];
const CLOSED: &str = "auth: {passwordSecret: {name: admin}}";

fn world(more: &str) -> World {
    World::new(
        serde_yaml::from_str(&format!("{{shards: 2, copies: 2, memory: {{max: 128Mi}}, {more}}}")).unwrap(),
        &NODES,
    )
}

struct Bed {
    observed: Observed,
    services: Vec<Service>,
    now: Timestamp,
}

fn bed(more: &str) -> Bed {
    let mut world = world(more);
    world.settle(60);
    let mut observed = world.observed();
    observed.ring.as_mut().unwrap().feature_level = FeatureLevel::SUPPORTED;
    Bed { observed, services: Vec::new(), now: world.now }
}

fn wanted(name: &str, spec: &str) -> WantedBucket {
    let mut resource = CacheBucket::new(name, serde_yaml::from_str(&format!("{{cluster: sessions, {spec}}}")).unwrap());
    resource.metadata.uid = Some(format!("uid-{name}"));
    WantedBucket { resource, password: Ok(password_of(b"first").unwrap()) }
}

impl Bed {
    /// Applies the planned change to the ring. Returns each bucket's `Ready` status and its state, such as `True
    /// Served`.
    fn follow(&mut self, wanted: &[WantedBucket]) -> Vec<String> {
        if let Some(change) = plan_buckets(&self.observed, wanted, &self.services, self.now).change {
            let ring = self.observed.ring.take().unwrap().apply(&change).unwrap();
            self.observed.statuses.values_mut().for_each(|status| status.ring_epoch = Some(ring.epoch));
            self.observed.ring = Some(ring);
        }
        let verdicts = plan_buckets(&self.observed, wanted, &self.services, self.now).verdicts;
        let statuses =
            wanted.iter().zip(&verdicts).map(|(bucket, verdict)| status(&bucket.resource, verdict, None, self.now));
        statuses.map(|status| format!("{} {}", status.conditions[0].status, status.state)).collect()
    }

    fn bucket(&self, name: &str) -> &Bucket {
        &self.observed.ring.as_ref().unwrap().buckets.buckets[name]
    }
}

#[test]
fn a_bucket_comes_with_its_limits_and_a_service_and_nothing_changes_afterwards() {
    let mut bed = bed(CLOSED);
    let all = [
        wanted("blog", ""),
        wanted("shop", "memory: 100Mi, requestsPerSecond: 50, ttl: {default: 1h30m, max: 24h}, memcached: Open"),
    ];
    assert_eq!(bed.follow(&all), ["True Served"; 2]);
    assert_eq!(plan_buckets(&bed.observed, &all, &[], bed.now).change, None);
    let shop = bed.bucket("shop");
    let limits = (shop.memory_bytes, shop.requests_per_s, shop.ttl_default_ms, shop.ttl_max_ms);
    assert_eq!(limits, (100 << 20, Some(50), Some(5_400_000), Some(86_400_000)));
    let targets = [(0, "blog"), (1, "shop")].map(|(at, name)| {
        let service =
            serde_json::to_value(service(&all[at].resource, &bed.observed.cluster, bed.bucket(name))).unwrap();
        [0, 1, 2].map(|port| service["spec"]["ports"][port]["targetPort"].as_u64().unwrap())
    });
    assert_eq!(targets, [[6378, 8080, 11211], [6378, 8080, 11228]]);
}

#[test]
fn an_adopted_bucket_keeps_its_database_until_its_new_resource_is_deleted() {
    let mut bed = bed(CLOSED);
    bed.follow(&[wanted("blog", ""), wanted("shop", "")]);
    let database = bed.bucket("shop").db;
    let cluster = &mut bed.observed.cluster;
    cluster.spec.adopt_volumes_of =
        cluster.metadata.uid.replace("11111111-0000-4000-8000-000000000002".into()).unwrap();
    bed.follow(&[]);
    let mut shop = wanted("shop", "");
    shop.resource.metadata.uid = Some("new".to_owned());
    assert_eq!(bed.follow(&[shop]), ["True Served"]);
    assert_eq!(bed.bucket("shop").db, database);
    bed.follow(&[]);
    assert_eq!(bed.observed.ring.unwrap().buckets.buckets.keys().collect::<Vec<_>>(), ["blog"]);
}

#[test]
fn each_refusal_names_its_cause_and_holds_up_no_other_bucket() {
    let users = "auth: {passwordSecret: {name: admin}, users: [{name: ann, rules: nopass}]}";
    let all = [
        wanted("a", "memory: 200Mi"),
        wanted("ann", "memory: 1Mi"),
        wanted("b", "memory: 57Mi"),
        wanted("c", "ttl: {default: 2h, max: 1h}"),
        wanted("d", "memory: lots"),
        wanted("e", "memory: 56Mi"),
    ];
    let states =
        ["True Served", "False NameTaken", "False NoRoom", "False InvalidSpec", "False InvalidSpec", "True Served"];
    assert_eq!(bed(users).follow(&all), states);
    assert_eq!(bed("").follow(&all[..1]), ["False ClusterHasNoPassword"]);
    let mut other = bed(CLOSED);
    other.observed.cluster.spec.maintenance.paused = true;
    assert_eq!(other.follow(&all[..1]), ["False Paused"]);
    other.observed.ring.as_mut().unwrap().feature_level = FeatureLevel(7);
    assert_eq!(other.follow(&all[..1]), ["False MembersTooOld"]);
    other.observed.ring = None;
    assert_eq!(other.follow(&all[..1]), ["False ClusterNotReady"]);
}

#[test]
fn a_user_with_the_name_of_a_bucket_holds_up_no_other_user() {
    let (mut bed, mut world) = (bed(CLOSED), world(CLOSED));
    bed.follow(&[wanted("shop", "")]);
    world.settle(60);
    world.ring = bed.observed.ring;
    world.surroundings.passwords_of_users = Some(Default::default());
    world.cluster.spec.auth.users =
        serde_yaml::from_str("[{name: ann, rules: nopass}, {name: shop, rules: nopass}]").unwrap();
    let conditions = world.settle(10).status.conditions;
    assert!(conditions.iter().any(|condition| condition.reason == "NameTaken"), "{conditions:?}");
    assert!(world.ring.unwrap().users.users.keys().eq(["ann"]));
}

#[test]
fn a_password_that_is_on_its_way_to_the_members_does_not_count() {
    let mut bed = bed("");
    bed.observed.cluster.spec.auth = serde_yaml::from_str("{passwordSecret: {name: admin}}").unwrap();
    assert_eq!(bed.follow(&[wanted("shop", "")]), ["False ClusterHasNoPassword"]);
}

#[test]
fn a_change_that_is_refused_leaves_the_bucket_as_it_was() {
    let mut bed = bed(CLOSED);
    bed.follow(&[wanted("shop", "")]);
    let before = bed.bucket("shop").clone();
    assert_eq!(bed.follow(&[wanted("shop", "memory: 1Gi")]), ["True NoRoom"]);
    assert_eq!(bed.follow(&[wanted("shop", "ttl: {max: soon}")]), ["True InvalidSpec"]);
    bed.observed.cluster.spec.auth.password_secret = None;
    assert_eq!(bed.follow(&[wanted("shop", "")]), ["True ClusterHasNoPassword"]);
    assert_eq!(*bed.bucket("shop"), before);
}

#[test]
fn the_former_password_holds_for_ten_minutes() {
    let mut bed = bed(CLOSED);
    bed.follow(&[wanted("shop", "")]);
    let exchanged = [WantedBucket { password: Ok(password_of(b"second").unwrap()), ..wanted("shop", "") }];
    for (after_s, valid) in [(0, &["second", "first"][..]), (599, &["second", "first"]), (1, &["second"])] {
        bed.now += SignedDuration::from_secs(after_s);
        bed.follow(&exchanged);
        assert!(
            bed.bucket("shop").passwords().cloned().eq(valid.iter().map(|text| password_of(text.as_bytes()).unwrap()))
        );
    }
}

#[test]
fn a_database_is_given_again_last_and_only_once_all_copies_are_rid_of_its_keys() {
    let mut bed = bed(CLOSED);
    let mut all: Vec<WantedBucket> = (0..201).map(|n| wanted(&format!("b{n:03}"), "memory: 1Mi")).collect();
    bed.follow(&all[..2]);
    all[0].resource.metadata.uid = Some("a namesake".to_owned());
    bed.follow(&all[..2]);
    assert_eq!([bed.bucket("b000").db, bed.bucket("b001").db], [18, 17]);
    let member = *bed.observed.statuses.iter().find(|(_, status)| status.in_sync).unwrap().0;
    bed.observed.statuses.get_mut(&member).unwrap().buckets.insert(16, BucketUse { keys: 1, bytes: 200 });
    assert_eq!(bed.follow(&all[..200])[198..], ["True Served", "False Pending"]);
    let status = bed.observed.statuses.get_mut(&member).unwrap();
    (status.buckets, status.ring_epoch) = ([].into(), Some(RingEpoch(1)));
    assert_eq!(bed.follow(&all[..200])[199], "False Pending");
    let epoch = bed.observed.ring.as_ref().unwrap().epoch;
    bed.observed.statuses.get_mut(&member).unwrap().ring_epoch = Some(epoch);
    assert_eq!(bed.follow(&all)[199..], ["True Served", "False TooManyBuckets"]);
    assert_eq!(bed.bucket("b199").db, 16);
}

#[test]
fn no_database_is_given_again_while_a_disk_may_hold_its_keys() {
    let mut bed = bed(&format!("{CLOSED}, storage: {{type: Volume}}"));
    let all: Vec<WantedBucket> = (0..201).map(|n| wanted(&format!("b{n:03}"), "memory: 1Mi")).collect();
    bed.follow(&all[..200]);
    let shard = bed.observed.ring.as_mut().unwrap().shards.values_mut().next().unwrap();
    let replica = *shard.in_sync.keys().find(|member| **member != shard.primary.member).unwrap();
    shard.in_sync.remove(&replica);
    let status = bed.observed.statuses.remove(&replica).unwrap();
    bed.follow(&all[1..200]);
    assert_eq!(bed.follow(&all[1..])[199], "False Pending");
    let ring_epoch = bed.observed.ring.as_ref().map(|ring| ring.epoch);
    bed.observed.statuses.insert(replica, MemberStatus { ring_epoch, ..status });
    assert_eq!(bed.follow(&all[1..])[199], "True Served");
}

#[test]
fn in_a_new_ring_no_service_leads_into_another_bucket() {
    let mut bed = bed(CLOSED);
    let all = ["a", "b", "c", "d"].map(|name| wanted(name, if name == "c" { "" } else { "memcached: Open" }));
    bed.follow(&all);
    // The Service of bucket `a` still exists after the bucket was deleted.
    let of = |it: &WantedBucket| {
        service(&it.resource, &bed.observed.cluster, bed.bucket(it.resource.metadata.name.as_ref().unwrap()))
    };
    bed.services = all.iter().map(of).collect();
    bed.observed.ring.as_mut().unwrap().buckets = Default::default();
    bed.follow(&[all[1].clone(), all[3].clone(), wanted("e", ""), wanted("f", "")]);
    assert_eq!(["b", "d", "e", "f"].map(|name| bed.bucket(name).db), [17, 19, 18, 20]);
}

#[test]
fn nobody_gets_in_without_a_password_while_there_are_buckets() {
    let open = "{users: [{name: default, rules: 'nopass ~* +@all'}]}";
    for closed in [CLOSED, "auth: {users: [{name: default, rules: 'off'}]}"] {
        for opened in ["{}", open] {
            let mut world = world(closed);
            world.surroundings.passwords_of_users = Some(Default::default());
            world.settle(60);
            let mut bed = Bed { observed: world.observed(), services: Vec::new(), now: world.now };
            assert_eq!(bed.follow(&[wanted("shop", "")]), ["True Served"]);
            world.ring = bed.observed.ring;
            let guards = |world: &World| {
                let ring = world.ring.as_ref().unwrap();
                (ring.users.clone(), ring.members.keys().copied().collect::<Vec<_>>())
            };
            let before = guards(&world);
            world.cluster.spec.auth = serde_yaml::from_str(opened).unwrap();
            assert_eq!(world.settle(10).status.state, "BucketsNeedPassword");
            assert_eq!(guards(&world), before);
            world.ring.as_mut().unwrap().buckets = Default::default();
            assert_ne!(world.turn(|| true).status.state, "BucketsNeedPassword");
            assert_ne!(guards(&world), before);
        }
    }
}

#[test]
fn the_resource_does_not_open_what_a_client_has_closed_while_there_are_buckets() {
    let mut world = world("");
    world.surroundings.passwords_of_users = Some(Default::default());
    world.settle(60);
    let closed = RingUser { rules: UserRules("off".to_owned()), author: Author::Client };
    std::sync::Arc::make_mut(&mut world.ring.as_mut().unwrap().users)
        .users
        .insert("default".to_owned(), closed.clone());
    let mut bed = Bed { observed: world.observed(), services: Vec::new(), now: world.now };
    assert_eq!(bed.follow(&[wanted("shop", "")]), ["True Served"]);
    world.ring = bed.observed.ring;
    world.cluster.spec.auth = serde_yaml::from_str("{users: [{name: default, rules: 'nopass ~* +@all'}]}").unwrap();
    assert_eq!(world.settle(10).status.state, "BucketsNeedPassword");
    assert_eq!(world.ring.unwrap().users.users["default"], closed);
}

#[test]
fn a_pause_holds_up_everything_but_passwords() {
    let mut bed = bed(CLOSED);
    bed.follow(&[wanted("blog", ""), wanted("shop", "")]);
    bed.observed.cluster.spec.maintenance.paused = true;
    let second = password_of(b"second").unwrap();
    let shop = WantedBucket { password: Ok(second.clone()), ..wanted("shop", "memory: 1Mi") };
    assert_eq!(bed.follow(&[shop]), ["True Paused"]);
    assert_eq!(
        (&bed.bucket("shop").password, bed.bucket("shop").memory_bytes),
        (&second, bed.bucket("blog").memory_bytes)
    );
}

#[test]
fn a_cluster_without_buckets_can_offer_memcached() {
    let [without, spec] = ["", "memcached: true"].map(|more| Spec::of(&world(more).cluster, "image").unwrap());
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

fn on_one_shard(name: &str, mebibytes: u32) -> WantedBucket {
    wanted(name, &format!("placement: OneShard, memory: {mebibytes}Mi"))
}

/// The shard of each bucket with `placement: OneShard`, in the order of the buckets' names.
fn shards_of(ring: Option<&Ring>) -> Vec<u16> {
    let ring = ring.unwrap();
    let slots = ring.buckets.buckets.values().filter_map(|bucket| bucket.database().slot());
    slots.map(|slot| ring.shard_of_slot(slot).unwrap().0.0).collect()
}

#[test]
fn a_bucket_on_one_shard_goes_to_the_emptiest_and_has_to_fit_there() {
    let mut bed = bed(CLOSED);
    assert_eq!(bed.follow(&[on_one_shard("a", 116)]), ["False NoRoom"]);
    let all = [on_one_shard("a", 100), on_one_shard("b", 30), on_one_shard("c", 30), wanted("d", "memory: 40Mi")];
    assert_eq!(bed.follow(&all), ["True Served", "True Served", "True Served", "False NoRoom"]);
    assert_eq!(shards_of(bed.observed.ring.as_ref()), [0, 1, 1]);
    assert_eq!(bed.follow(&[wanted("a", "")]), ["True InvalidSpec"]);
    bed.observed.ring.as_mut().unwrap().feature_level = FeatureLevel(10);
    assert_eq!(bed.follow(&[on_one_shard("e", 1), wanted("f", "whenFull: Reject")]), ["False MembersTooOld"; 2]);
}

#[test]
fn scaling_moves_a_bucket_only_to_a_shard_with_room_for_it() {
    let mut world = world(CLOSED);
    world.level = FeatureLevel::SUPPORTED;
    world.settle(60);
    let all = [on_one_shard("a", 100), on_one_shard("b", 100)];
    let Some(Command::Buckets(mut change)) = plan_buckets(&world.observed(), &all, &[], world.now).change else {
        panic!()
    };
    // Buckets 30 and 31 have slots near the end of their shards' ranges, which would migrate to a third shard.
    change.buckets.values_mut().zip([30, 31]).for_each(|(bucket, number)| bucket.db = number);
    world.ring = Some(world.ring.take().unwrap().apply(&Command::Buckets(change)).unwrap());
    for shards in [3, 2] {
        world.cluster.spec.shards = shards;
        world.settle(300);
        let homes = shards_of(world.ring.as_ref());
        assert!(homes[0] != homes[1] && homes.contains(&2) == (shards == 3), "{homes:?}");
        assert_eq!(world.ring.as_ref().unwrap().shards.len(), usize::try_from(shards).unwrap());
    }
    world.cluster.spec.shards = 1;
    let last = format!("{:?}", (0..100).map(|_| world.turn(|| true)).collect::<Vec<_>>().pop());
    assert!(last.contains("no remaining shard has room for the bucket"), "{last}");
    assert!(shards_of(world.ring.as_ref()).contains(&1));
}
