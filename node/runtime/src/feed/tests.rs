use std::sync::Arc;
use std::time::Duration;

use ringmaster_replica::Mono;
use ringmaster_ring::{BootId, Holder, MemberId};

use super::followers::{COUNTS_BYTES_MAX, QUEUE_BYTES_MAX};
use super::*;

const PEER: Holder = Holder { member: MemberId(1), boot: BootId(1) };
const SHOP: Namespace = Some(16);

fn pair() -> (Arc<Announcer>, Followers) {
    let announcer = Arc::new(Announcer::default());
    announcer.set_peers(&[PEER].into());
    (announcer, Followers::default())
}

fn send_all(announcer: &Announcer, first: Option<Announcement>, followers: &Followers) {
    for announcement in first.into_iter().chain(std::iter::from_fn(|| announcer.pending(PEER))) {
        assert!(followers.update(PEER, announcement, Mono::ZERO));
        announcer.acknowledge(PEER);
    }
}

#[test]
fn nothing_is_sent_while_nobody_listens() {
    let (announcer, followers) = pair();
    assert_eq!(announcer.begin(PEER), None);
    let interest = announcer.want(SHOP, Topic::Invalidations);
    send_all(&announcer, announcer.begin(PEER), &followers);
    followers.send(None, Topic::Invalidations, || panic!("another namespace"));
    drop(interest);
    assert!(followers.update(PEER, announcer.pending(PEER).unwrap(), Mono::ZERO));
    assert!(!announcer.acknowledge(PEER));
    followers.send(SHOP, Topic::Invalidations, || panic!("nobody listens"));
}

#[test]
fn a_barrier_waits_for_its_own_change_but_not_for_a_dead_member() {
    let (announcer, _) = pair();
    announcer.set_count(None, Kind::Channel, b"a", 1);
    let first = announcer.barrier(|| {}).unwrap();
    announcer.begin(PEER).unwrap();
    announcer.set_count(None, Kind::Channel, b"b", 1);
    let second = announcer.barrier(|| {}).unwrap();
    announcer.acknowledge(PEER);
    assert!(first.is_open() && !second.is_open());
    announcer.fail(PEER);
    assert!(second.is_open() && announcer.barrier(|| {}).is_none());
}

#[test]
fn an_invalidation_that_does_not_fit_becomes_a_flush() {
    let (announcer, followers) = pair();
    let _interest = announcer.want(SHOP, Topic::Invalidations);
    send_all(&announcer, announcer.begin(PEER), &followers);
    let event = || Event::Invalidation { key: Some(vec![0; QUEUE_BYTES_MAX / 2]), writer: 0 };
    (0..2).for_each(|_| followers.send(SHOP, Topic::Invalidations, event));
    let flush = Event::Invalidation { key: None, writer: 0 };
    assert!(followers.take(PEER, 1, Mono::ZERO).unwrap() == [(SHOP, flush), (SHOP, event())]);
}

#[test]
fn replaced_and_expired_sessions_are_refused() {
    let (announcer, followers) = pair();
    let _interest = announcer.want(None, Topic::Invalidations);
    let late = announcer.begin(PEER).unwrap();
    send_all(&announcer, announcer.begin(PEER), &followers);
    assert!(!followers.update(PEER, late, Mono::ZERO));
    assert_eq!([1, 2].map(|session| followers.take(PEER, session, Mono::ZERO)), [None, Some(Vec::new())]);
    assert!(followers.expire(Mono::ZERO.plus(Duration::from_secs(2)), Duration::from_secs(1)));
    assert_eq!(followers.take(PEER, 2, Mono::ZERO), None);
}

#[test]
fn counts_over_the_limit_are_marked_missing_and_do_not_affect_other_tables() {
    let (announcer, followers) = pair();
    let names = || (0..COUNTS_BYTES_MAX >> 15).map(|number| (number as u64).to_be_bytes().repeat(1 << 12));
    names().for_each(|name| announcer.set_count(None, Kind::Channel, &name, 1));
    announcer.set_count(SHOP, Kind::Channel, b"news", 1);
    send_all(&announcer, announcer.begin(PEER), &followers);
    assert_eq!([None, SHOP].map(|namespace| followers.is_complete(namespace, Kind::Channel)), [false, true]);
    names().skip(1).for_each(|name| announcer.set_count(None, Kind::Channel, &name, 0));
    send_all(&announcer, None, &followers);
    assert!(followers.is_complete(None, Kind::Channel));
}

const LEASE_END: Mono = Mono(100);

#[test]
fn a_publisher_skips_only_messages_that_match_no_confirmed_subscription() {
    let (announcer, followers) = pair();
    let nothing = announcer.grant_filter_lease(PEER, LEASE_END).unwrap();
    assert!(!followers.may_have_subscriber(PEER, nothing, b"a"));
    announcer.set_count(None, Kind::Channel, b"a", 1);
    announcer.set_count(SHOP, Kind::Pattern, b"b?x", 1);
    let barrier = announcer.delivery_barrier(|| {}).unwrap();
    assert_eq!(announcer.grant_filter_lease(PEER, LEASE_END), None);
    send_all(&announcer, announcer.begin(PEER), &followers);
    assert!(barrier.is_open() && followers.may_have_subscriber(PEER, nothing, b"a"));
    let announced = announcer.grant_filter_lease(PEER, LEASE_END).unwrap();
    let is_sent = |channel: &str| followers.may_have_subscriber(PEER, announced, channel.as_bytes());
    assert_eq!(["a", "ab", "box", "c"].map(is_sent), [true, false, true, false]);
    announcer.set_count(None, Kind::Channel, b"a", 2);
    assert!(announcer.delivery_barrier(|| {}).is_none(), "the channel is known");
    let too_long = "c".repeat(1 << 17);
    announcer.set_count(None, Kind::Channel, too_long.as_bytes(), 1);
    send_all(&announcer, None, &followers);
    assert!(is_sent(&too_long));
    followers.expire(LEASE_END, Duration::ZERO);
    assert!(is_sent("a"));
}

#[test]
fn a_subscription_waits_out_the_filter_lease_of_an_unreachable_publisher() {
    let (announcer, _) = pair();
    announcer.grant_filter_lease(PEER, LEASE_END).unwrap();
    announcer.set_count(None, Kind::Channel, b"a", 1);
    let barriers = [announcer.barrier(|| {}).unwrap(), announcer.delivery_barrier(|| {}).unwrap()];
    announcer.fail(PEER);
    announcer.expire_filters(Mono(LEASE_END.0 - 1));
    assert!(!barriers.iter().any(Barrier::is_open));
    announcer.expire_filters(LEASE_END);
    assert!(barriers.iter().all(Barrier::is_open));
    assert_eq!(announcer.grant_filter_lease(PEER, Mono(200)), None);
}
