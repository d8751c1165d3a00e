//! Tests of the `CONFIG SET` parameters that the ring stores for all members.

use std::collections::BTreeMap;

use crate::common::{ring, successor};
use ringmaster_ring::*;
use serde_json::{from_value, to_value};

const EVENTS: &str = "notify-keyspace-events";

fn settings(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn set(ring: &Ring, author: Author, pairs: &[(&str, &str)]) -> Result<Ring, Rejection> {
    ring.apply(&Command::Config(ConfigChange { if_version: ring.config.version, author, settings: settings(pairs) }))
}

fn values(ring: &Ring) -> Vec<(&str, &str, Author)> {
    ring.config.settings.iter().map(|(name, set)| (name.as_str(), set.value.as_str(), set.author)).collect()
}

#[test]
fn client_settings_are_merged_into_existing_ones() {
    let ring = set(&ring(3), Author::Client, &[(EVENTS, "Ex"), ("timeout", "0")]).unwrap();
    let next = set(&ring, Author::Client, &[(EVENTS, "KEA")]).unwrap();
    assert_eq!(values(&next), [(EVENTS, "KEA", Author::Client), ("timeout", "0", Author::Client)]);
    let stale = Command::Config(ConfigChange {
        if_version: ring.config.version,
        author: Author::Client,
        settings: settings(&[(EVENTS, "")]),
    });
    assert!(matches!(next.apply(&stale), Err(Rejection::StaleVersion { .. })));
}

#[test]
fn clients_cannot_change_settings_of_the_resource() {
    let ring = set(&ring(3), Author::Client, &[(EVENTS, "Ex"), ("timeout", "5")]).unwrap();
    let ring = set(&ring, Author::Resource, &[(EVENTS, "KEA"), ("slowlog-max-len", "7")]).unwrap();
    let refused = Rejection::SetByResource { name: EVENTS.into() };
    assert_eq!(set(&ring, Author::Client, &[("timeout", "6"), (EVENTS, "")]), Err(refused));
    // A setting that the resource no longer defines returns to its default, and clients may set it again.
    let ring = set(&ring, Author::Resource, &[("slowlog-max-len", "7")]).unwrap();
    assert_eq!(values(&ring), [("slowlog-max-len", "7", Author::Resource), ("timeout", "5", Author::Client)]);
    assert_eq!(values(&set(&ring, Author::Client, &[(EVENTS, "")]).unwrap()).len(), 3);
}

#[test]
fn a_change_without_effect_is_detected() {
    let ring = set(&ring(3), Author::Client, &[(EVENTS, "Ex"), ("timeout", "5")]).unwrap();
    let ring = set(&ring, Author::Resource, &[(EVENTS, "Ex")]).unwrap();
    for (author, pairs, is_unchanged) in [
        (Author::Client, &[(EVENTS, "Ex")][..], true),
        (Author::Client, &[(EVENTS, "Ex"), ("timeout", "5")], true),
        (Author::Client, &[(EVENTS, "KEA")], false),
        (Author::Client, &[("maxclients", "5")], false),
        (Author::Resource, &[(EVENTS, "Ex")], true),
        (Author::Resource, &[], false),
        (Author::Resource, &[(EVENTS, "Ex"), ("timeout", "5")], false),
    ] {
        assert_eq!(ring.config.is_unchanged_by(author, &settings(pairs)), is_unchanged, "{author:?} {pairs:?}");
    }
}

#[test]
fn a_ring_below_the_level_has_no_such_settings_and_shows_none() {
    let old = ring(2);
    assert_eq!(
        set(&old, Author::Client, &[(EVENTS, "Ex")]),
        Err(Rejection::FeatureUnsupported { level: Feature::SharedConfig.level() })
    );
    assert!(to_value(&old).unwrap().get("config").is_none(), "an older member reads and writes the same");
    let ring = set(&ring(3), Author::Client, &[(EVENTS, "Ex")]).unwrap();
    assert_eq!(from_value::<Ring>(to_value(&ring).unwrap()).unwrap(), ring);
}

#[test]
fn the_ring_stays_small() {
    let long = "x".repeat(2 << 10);
    assert!(matches!(set(&ring(3), Author::Client, &[(EVENTS, &long)]), Err(Rejection::BadSettings { .. })));
    let names: Vec<String> = (0..300).map(|n| format!("name-{n}")).collect();
    let many: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "1")).collect();
    assert!(matches!(set(&ring(3), Author::Client, &many), Err(Rejection::BadSettings { .. })));
}

#[test]
fn the_next_generation_keeps_the_settings() {
    let former = set(&ring(3), Author::Client, &[(EVENTS, "Ex")]).unwrap();
    assert_eq!(successor(&former).config, former.config);
}
