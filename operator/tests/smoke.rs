//! The README's first command serves an ordinary cluster client, and leaves nothing behind.

use std::collections::BTreeMap;

use redis::Commands;
use ringmaster_testkit::wait::Wait;

use crate::support::playground::{Playground, TIMEOUT};

#[test]
fn the_newest_files_of_a_user_come_first() {
    let playground = Playground::start();
    let mut client = playground.client();
    for (time, file) in [(1, "a"), (2, "b"), (3, "c"), (4, "a")] {
        let _: () = client.zadd("recent:{ann}", file, time).unwrap();
    }
    // Only the newest two are kept.
    let _: () = redis::cmd("ZREMRANGEBYRANK").arg("recent:{ann}").arg(0).arg(-3).query(&mut client).unwrap();
    let newest: Vec<(String, f64)> = client.zrevrange_withscores("recent:{ann}", 0, -1).unwrap();
    assert_eq!(newest, [("a".to_owned(), 4.0), ("c".to_owned(), 3.0)]);
    playground.assert_clean_exit();
}

#[test]
fn a_session_is_read_extended_and_forgotten() {
    let playground = Playground::start();
    let mut client = playground.client();
    let _: () = client.hset_multiple("session:1", &[("user", "ann"), ("cart", "3")]).unwrap();
    let _: () = client.pexpire("session:1", 60_000).unwrap();
    let cart: i64 = client.hincr("session:1", "cart", 1).unwrap();
    let all: BTreeMap<String, String> = client.hgetall("session:1").unwrap();
    let left_ms: i64 = client.pttl("session:1").unwrap();
    assert_eq!((cart, all["user"].as_str(), all["cart"].as_str()), (4, "ann", "4"));
    assert!((1..=60_000).contains(&left_ms));
    let _: () = client.pexpire("session:1", 1).unwrap();
    Wait::up_to(TIMEOUT).every_ms(5).until("the session expires", || !client.exists::<_, bool>("session:1").unwrap());
    playground.assert_clean_exit();
}
