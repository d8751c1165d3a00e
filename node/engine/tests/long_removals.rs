//! Commands that remove more elements than fit in their record, on a member whose memory is full.

use crate::common::{NOW, digests, execute, replicate, run};
use ringmaster_engine::{Engine, EngineConfig, HeldThrough, Protocol};

const MEMBERS: usize = 1_000;
const MEMBER_BYTES: usize = 60_000;

/// A primary with 60 MB in one collection, and its replica.
fn filled(add: &[&str]) -> (Engine, Engine) {
    let member = || Engine::new(EngineConfig { maxmemory_bytes: 72 << 20, ..EngineConfig::default() });
    let primary = member();
    let replica = member();
    for number in 0..MEMBERS {
        let member = format!("{number:04}{}", "m".repeat(MEMBER_BYTES));
        let args: Vec<Vec<u8>> = add.iter().chain([&member.as_str()]).map(|word| word.as_bytes().to_vec()).collect();
        execute(&primary, &args, NOW, Protocol::Resp2);
    }
    replicate(&primary, &replica);
    let held = replica.log().end().seq;
    primary.log().set_held(HeldThrough { in_sync: held, all: held });
    (primary, replica)
}

fn assert_refused(primary: &Engine, line: &str) {
    let before = primary.log().end();
    let reply = run(primary, line);
    assert!(reply.starts_with("(error) OOM"), "{line}: {reply:.60}");
    assert_eq!(primary.log().end(), before, "{line}");
}

#[test]
fn most_of_a_sorted_set_must_be_popped_in_parts_but_all_of_it_need_not() {
    let (primary, replica) = filled(&["ZADD", "k", "1"]);
    for line in ["ZPOPMIN k 999", "ZMPOP 1 k MAX COUNT 999"] {
        assert_refused(&primary, line);
    }
    assert_eq!(run(&primary, "ZREMRANGEBYRANK k 10 109"), "100");
    assert_eq!(run(&primary, "ZLEXCOUNT k [0010 (0110"), "0");
    replicate(&primary, &replica);
    assert_eq!(digests(&replica), digests(&primary));

    let before = primary.log().end().seq;
    assert_eq!(run(&primary, "ZREMRANGEBYSCORE k -inf +inf"), "900");
    let record = primary.log().read_after(before, usize::MAX).unwrap().unwrap();
    assert!(record.bytes.len() < 2 * MEMBER_BYTES, "{} bytes", record.bytes.len());
    replicate(&primary, &replica);
    assert_eq!([primary.lanes.key_count(), replica.lanes.key_count()], [0, 0]);
}

#[test]
fn the_record_of_a_range_has_only_its_bounds() {
    let (primary, replica) = filled(&["ZADD", "k", "1"]);
    let before = primary.log().appended_bytes();
    assert_eq!(run(&primary, "ZREMRANGEBYRANK k 1 -2"), "998");
    assert!(primary.log().appended_bytes() - before < 3 * MEMBER_BYTES as u64);
    replicate(&primary, &replica);
    assert_eq!(digests(&replica), digests(&primary));
}

#[test]
fn most_of_a_set_must_be_removed_in_parts() {
    let (primary, replica) = filled(&["SADD", "k"]);
    assert_refused(&primary, "SPOP k 999");
    run(&primary, "SPOP k 100");
    replicate(&primary, &replica);
    assert_eq!(run(&replica, "SCARD k"), "900");
}
