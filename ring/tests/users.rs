//! Tests of the ACL users that the ring stores, both from clients and from the `CacheCluster`.

use std::collections::BTreeSet;

use crate::common::{ring, successor};
use ringmaster_ring::*;
use serde_json::{from_value, to_value};

const ALL: &str = "on nopass ~* &* +@all";
const SHOP: &str = "on #9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 ~shop:* -@all +@read";

fn change(ring: &Ring, author: Author, users: &[(&str, &str)], deleted: &[&str]) -> UsersChange {
    let users = users.iter().map(|(name, rules)| ((*name).to_owned(), UserRules((*rules).to_owned())));
    let deleted = deleted.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    UsersChange { if_version: ring.users.version, author, users: users.collect(), deleted }
}

fn set(ring: &Ring, author: Author, users: &[(&str, &str)]) -> Result<Ring, Rejection> {
    ring.apply(&Command::Users(change(ring, author, users, &[])))
}

fn delete(ring: &Ring, names: &[&str]) -> Result<Ring, Rejection> {
    ring.apply(&Command::Users(change(ring, Author::Client, &[], names)))
}

fn names(ring: &Ring) -> Vec<(&str, Author)> {
    ring.users.users.iter().map(|(name, user)| (name.as_str(), user.author)).collect()
}

#[test]
fn clients_add_change_and_delete_users() {
    let first = set(&ring(6), Author::Client, &[("ann", ALL), ("shop", SHOP)]).unwrap();
    let next = set(&first, Author::Client, &[("ann", "off")]).unwrap();
    assert_eq!((&*next.users.users["ann"].rules.0, &*next.users.users["shop"].rules.0), ("off", SHOP));
    assert!(matches!(
        next.apply(&Command::Users(change(&first, Author::Client, &[], &["shop"]))),
        Err(Rejection::StaleVersion { .. })
    ));
    assert_eq!(names(&delete(&next, &["ann", "nobody"]).unwrap()), [("shop", Author::Client)]);
}

#[test]
fn clients_cannot_change_users_of_the_resource() {
    let ring = set(&ring(6), Author::Client, &[("ann", ALL), ("shop", ALL)]).unwrap();
    let ring = set(&ring, Author::Resource, &[("shop", SHOP), ("job", SHOP)]).unwrap();
    assert_eq!(names(&ring), [("ann", Author::Client), ("job", Author::Resource), ("shop", Author::Resource)]);
    let refused = Rejection::SetByResource { name: "the user shop".into() };
    assert_eq!(set(&ring, Author::Client, &[("ann", "off"), ("shop", ALL)]), Err(refused.clone()));
    assert_eq!(delete(&ring, &["ann", "shop"]), Err(refused));
    // A user that the resource no longer defines is deleted.
    let ring = set(&ring, Author::Resource, &[("job", SHOP)]).unwrap();
    assert_eq!(names(&ring), [("ann", Author::Client), ("job", Author::Resource)]);
}

#[test]
fn a_change_without_effect_is_detected() {
    let ring = set(&ring(6), Author::Client, &[("ann", ALL)]).unwrap();
    let ring = set(&ring, Author::Resource, &[("shop", SHOP)]).unwrap();
    for (author, users, deleted, holds) in [
        (Author::Client, &[("ann", ALL), ("shop", SHOP)][..], &[][..], true),
        (Author::Client, &[("ann", SHOP)], &[], false),
        (Author::Client, &[], &["bob"], true),
        (Author::Client, &[], &["bob", "ann"], false),
        (Author::Resource, &[("shop", SHOP)], &[], true),
        (Author::Resource, &[("shop", ALL)], &[], false),
        (Author::Resource, &[("shop", SHOP), ("ann", ALL)], &[], false),
        (Author::Resource, &[], &[], false),
    ] {
        let change = change(&ring, author, users, deleted);
        assert_eq!(ring.users.is_unchanged_by(&change), holds, "{change:?}");
    }
}

#[test]
fn a_ring_below_the_level_has_no_users_and_shows_none() {
    let old = ring(5);
    assert_eq!(
        set(&old, Author::Client, &[("ann", ALL)]),
        Err(Rejection::FeatureUnsupported { level: Feature::SharedUsers.level() })
    );
    assert!(to_value(&old).unwrap().get("users").is_none(), "an older member reads and writes the same");
    let ring = set(&ring(6), Author::Client, &[("ann", ALL)]).unwrap();
    assert_eq!(from_value::<Ring>(to_value(&ring).unwrap()).unwrap(), ring);
    assert!(to_value(ring.without_users()).unwrap().get("users").is_none());
}

#[test]
fn there_is_room_for_a_user_of_each_tenant_and_the_ring_stays_small() {
    let users = |names: &[String], rules: &str| {
        let users: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), rules)).collect();
        set(&ring(6), Author::Client, &users)
    };
    let names = |count: usize| (0..count).map(|n| format!("tenant-{n}")).collect::<Vec<_>>();
    let tenants = users(&names(3_000), SHOP).unwrap();
    assert!(to_value(&tenants).unwrap().to_string().len() < 600_000);
    let full = users(&names(10_000), SHOP).unwrap();
    let refused = set(&full, Author::Client, &[("one-more", SHOP)]).unwrap_err().to_string();
    assert!(refused.contains("there may be 10000 users"), "{refused}");
    for (names, rules) in [
        (names(1), &*"~k ".repeat(32 << 10)),
        (vec!["x".repeat(1_100)], ALL),
        (names(100), &*"~k ".repeat(10 << 10)),
        (names(100), &*"~\u{1} ".repeat(5 << 10)),
    ] {
        assert!(
            matches!(users(&names, rules), Err(Rejection::BadSettings { .. })),
            "{} of {}",
            names.len(),
            rules.len()
        );
    }
    let of_resource: Vec<(String, String)> =
        (0..64).map(|n| (format!("of-resource-{n}"), "~k ".repeat(1_300))).collect();
    let of_resource: Vec<_> = of_resource.iter().map(|(name, rules)| (name.as_str(), rules.as_str())).collect();
    assert!(set(&full, Author::Resource, &of_resource).is_ok(), "clients cannot keep the resource's out");
}

/// Applies random changes, many of which are stale or target another author's users.
#[test]
fn no_client_ever_changes_a_user_of_the_resource() {
    let mut seed = 1_u64;
    let mut below = |n: u64| {
        // Lehmer's generator.
        seed = seed * 48_271 % 0x7FFF_FFFF;
        seed % n
    };
    let mut ring = ring(6);
    let mut taken = 0;
    let mut refused = 0;
    for _ in 0..20_000 {
        let author = if below(4) == 0 { Author::Resource } else { Author::Client };
        let named =
            ["ann", "bob", "default", "shop"].map(|name| (name, ["off", ALL, SHOP][below(3) as usize], below(3)));
        let users: Vec<_> =
            named.iter().filter(|(.., action)| *action == 0).map(|(name, rules, _)| (*name, *rules)).collect();
        let deleted =
            named.iter().filter(|(.., action)| author == Author::Client && *action == 1).map(|(name, ..)| *name);
        let mut change = change(&ring, author, &users, &deleted.collect::<Vec<_>>());
        change.if_version.0 -= u64::from(change.if_version.0 > 0 && below(9) == 0);
        let holds = ring.users.is_unchanged_by(&change);
        let of_resource = |ring: &Ring| {
            let users = ring.users.users.iter().map(|(name, user)| (name.clone(), user.clone()));
            users.filter(|(_, user)| user.author == Author::Resource).collect::<Vec<_>>()
        };
        match ring.apply(&Command::Users(change.clone())) {
            Ok(next) => {
                taken += 1;
                assert!(next.users.is_unchanged_by(&change) && next.users.version > ring.users.version, "{change:?}");
                assert!(!holds || next.users.users == ring.users.users, "nothing was to change by {change:?}");
                match author {
                    Author::Client => assert_eq!(of_resource(&next), of_resource(&ring), "{change:?}"),
                    Author::Resource => assert_eq!(of_resource(&next).len(), users.len(), "{change:?}"),
                }
                // The sizes that changes keep are those that a reader counts.
                assert_eq!(next.users, serde_json::from_value(serde_json::json!(next.users)).unwrap());
                ring = next;
            }
            Err(Rejection::StaleVersion { .. } | Rejection::SetByResource { .. }) => refused += 1,
            Err(other) => panic!("{other} by {change:?}"),
        }
    }
    assert!(taken > 1_000 && refused > 1_000, "{taken} and {refused}");
}

#[test]
fn the_next_generation_keeps_the_users() {
    let former = set(&ring(6), Author::Client, &[("ann", ALL)]).unwrap();
    assert_eq!(successor(&former).users, former.users);
}

#[test]
fn digests_are_never_printed() {
    let ring = set(&ring(6), Author::Resource, &[("shop", SHOP)]).unwrap();
    let change = Command::Users(change(&ring, Author::Client, &[("shop", SHOP)], &[]));
    for printed in [format!("{ring:?}"), format!("{change:#?}")] {
        assert!(printed.contains("on #… ~shop:*") && !printed.contains("9f86d0"), "{printed}");
    }
}
