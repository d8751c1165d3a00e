//! Extreme numbers in every argument of every write command. Tests are built with overflow checks, so an overflow
//! panics here.

use ringmaster_engine::{Arity, Flags, Handler, Keys, Protocol, commands};
use ringmaster_ring::Slot;

use crate::common::{NOW, engine, engine_seeded, execute, full_sync_into, replicate, run};

const NUMBERS: [&str; 7] =
    ["0", "-1", "4294967296", "9223372036854775807", "-9223372036854775808", "18446744073709551615", "1e308"];

/// Each list of commands sets the key `k` to a value at the limits of its type.
const VALUES: [&[&str]; 6] = [
    &["SET k 9223372036854775807 PXAT 9223372036854775807"],
    &["RPUSH k 0 1 -1"],
    &["HSET k 1 -9223372036854775808 0 1e308", "HPEXPIREAT k 281474976710655 FIELDS 1 1"],
    &["SADD k 1 0 9223372036854775807"],
    &["ZADD k inf 1 -inf 0 1e308 -1"],
    &[
        "XADD k 1 f v",
        "XGROUP CREATE k 1 0 ENTRIESREAD 9223372036854775807",
        "XCLAIM k 1 1 0 1 FORCE RETRYCOUNT 9223372036854775807",
        "XSETID k 18446744073709551615-0 ENTRIESADDED 9223372036854775807",
    ],
];

/// Requests with `words_min` to `words_max` words. The arguments are all 1 except for one extreme number, or all that
/// number.
fn requests(name: &str, words_min: usize, words_max: usize) -> Vec<String> {
    let mut all = Vec::new();
    for (count, number) in (words_min.max(3)..=words_max).flat_map(|count| NUMBERS.map(|number| (count - 2, number))) {
        for position in 0..=count {
            let words = (0..count).map(|at| if at == position || position == count { number } else { "1" });
            all.push(format!("{name} k {}", words.collect::<Vec<_>>().join(" ")));
        }
    }
    all
}

#[test]
fn no_number_in_a_write_crashes_the_primary_or_a_replica() {
    let primary = engine();
    let replica = engine_seeded(2);
    let mut accepted = 0;
    primary.limits.set_string_bytes_max(1 << 20);
    let writes = commands().filter(|spec| spec.flags.has(Flags::WRITE) && spec.keys != Keys::None);
    for spec in writes.filter(|spec| matches!(spec.handler, Handler::Data(_))) {
        let (words_min, words_max) = match spec.arity {
            Arity::Exactly(count) => (count, count),
            Arity::AtLeast(count) => (count, count + 2),
        };
        let requests = requests(spec.name, words_min, words_max).into_iter().step_by(crate::SEARCH_DIVISOR as usize);
        for (request, value) in requests.flat_map(|it| VALUES.map(|value| (it.clone(), value))) {
            run(&primary, "DEL k");
            value.iter().for_each(|line| assert!(!run(&primary, line).starts_with("(error)"), "{line}"));
            accepted += usize::from(!run(&primary, &request).starts_with("(error)"));
            replicate(&primary, &replica);
            let slot = Slot::of_key(b"k");
            assert_eq!(replica.lanes.slot_digest(slot), primary.lanes.slot_digest(slot), "{request} after {value:?}");
        }
    }
    assert!(accepted > 1_000 / crate::SEARCH_DIVISOR as usize, "only {accepted} requests were accepted");
    full_sync_into(&primary, &engine_seeded(3));
}

/// Comparing the value with each element would take hours.
#[test]
fn a_large_value_is_looked_up_among_many_small_elements() {
    let engine = engine();
    let elements = "[],".repeat(200_000);
    let run = |words: [&str; 4]| execute(&engine, &words.map(Vec::from), NOW, Protocol::Resp2).1;
    assert_eq!(run(["JSON.SET", "k", "$", &format!("[{elements}[{elements}1.5]]")]), "OK");
    assert_eq!(run(["JSON.ARRINDEX", "k", ".", &format!("[{elements}1.50]")]), "200000");
}
