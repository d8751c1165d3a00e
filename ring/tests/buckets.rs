//! Tests of the ring's bucket list, in which each bucket has a unique name and number.

use ringmaster_ring::*;

fn ring() -> Ring {
    let ring: Ring = serde_json::from_str(include_str!("golden/ring-0.1.json")).unwrap();
    Ring { feature_level: Feature::Buckets.level(), ..ring }
}

fn change(ring: &Ring, buckets: &[(&str, &str, u8)]) -> Command {
    let bucket = |uid: &str, db| {
        let json = serde_json::json!({"uid": uid, "db": db, "password": "d7ecdf25", "memoryBytes": 1 << 20});
        serde_json::from_value(json).unwrap()
    };
    let buckets = buckets.iter().map(|(name, uid, db)| ((*name).to_owned(), bucket(uid, *db))).collect();
    Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets })
}

fn with(ring: &Ring, buckets: &[(&str, &str, u8)]) -> Result<Ring, Rejection> {
    ring.apply(&change(ring, buckets))
}

fn with_user(ring: &Ring, name: &str) -> Result<Ring, Rejection> {
    let users = [(name.to_owned(), UserRules("on nopass".to_owned()))].into();
    ring.apply(&Command::Users(UsersChange {
        if_version: ring.users.version,
        author: Author::Client,
        users,
        deleted: [].into(),
    }))
}

#[test]
fn no_database_passes_from_one_bucket_to_another_in_one_step() {
    let ring = with(&ring(), &[("shop", "1", 16), ("blog", "2", 17)]).unwrap();
    let refused: [&[_]; 6] = [
        &[("shop", "1", 16), ("news", "3", 17)],
        &[("shop", "namesake", 16)],
        &[("shop", "1", 18)],
        &[("a", "3", 18), ("b", "4", 18)],
        &[("a", "3", 15)],
        &[("a", "3", 216)],
    ];
    for buckets in refused {
        assert!(matches!(with(&ring, buckets), Err(Rejection::BadSettings { .. })), "{buckets:?}");
    }
    let ring = with(&with(&ring, &[("shop", "1", 16)]).unwrap(), &[]).unwrap();
    assert_eq!(ring.buckets.released, [17, 16]);
    assert_eq!(with(&ring, &[("news", "3", 17)]).unwrap().buckets.released, [16]);
}

#[test]
fn an_adopted_bucket_gets_another_uid_and_keeps_its_database() {
    let ring = Ring { feature_level: Feature::AdoptedBuckets.level(), ..ring() };
    let ring = with(&ring, &[("shop", "1", 16)]).unwrap();
    assert!(with(&ring, &[("shop", "2", 16)]).unwrap().buckets.released.is_empty());
    assert!(with(&ring, &[("blog", "2", 16)]).is_err());
}

#[test]
fn a_bucket_and_a_user_cannot_share_a_name() {
    let ring = with_user(&with(&ring(), &[("shop", "1", 16)]).unwrap(), "ann").unwrap();
    assert_eq!(
        with_user(&ring, "shop").unwrap_err().to_string(),
        "settings are not usable: the user shop belongs to a bucket"
    );
    assert!(["ann", "default"].iter().all(|name| with(&ring, &[(name, "2", 17)]).is_err()));
}

#[test]
fn a_change_needs_the_feature_level_and_the_current_version() {
    let stale = change(&ring(), &[]);
    let ring = ring();
    let old = Ring { feature_level: FeatureLevel(7), ..ring.clone() };
    assert!(matches!(old.apply(&stale), Err(Rejection::FeatureUnsupported { .. })));
    assert!(matches!(with(&ring, &[("shop", "1", 16)]).unwrap().apply(&stale), Err(Rejection::StaleVersion { .. })));
}

#[test]
fn neither_logs_nor_the_public_ring_reveal_a_digest() {
    let ring = with(&ring(), &[("shop", "1", 16)]).unwrap();
    assert!(serde_json::to_string(&ring).unwrap().contains("d7ecdf25") && !format!("{ring:?}").contains("d7ecdf25"));
    assert!(!serde_json::to_string(&ring.without_users()).unwrap().contains("shop"));
}

#[test]
fn a_placement_needs_its_level_and_never_changes() {
    let Command::Buckets(mut change) = change(&ring(), &[("jobs", "1", 16)]) else { panic!() };
    change.buckets.values_mut().for_each(|bucket| bucket.placement = BucketPlacement::OneShard);
    let command = Command::Buckets(change);
    let level = Feature::OneServer.level();
    assert_eq!(ring().apply(&command), Err(Rejection::FeatureUnsupported { level }));
    let ring = Ring { feature_level: level, ..ring() }.apply(&command).unwrap();
    assert!(matches!(with(&ring, &[("jobs", "1", 16)]), Err(Rejection::BadSettings { .. })));
}
