//! A proptest strategy for write commands.

use proptest::prelude::*;

/// Keys in a few slots. The five keys with the hash tag `{t}` share one slot.
pub fn key() -> impl Strategy<Value = String> {
    prop_oneof![(0u8..5).prop_map(|n| format!("{{t}}{n}")), (0u8..3).prop_map(|n| format!("k{n}")),]
}

fn element() -> impl Strategy<Value = String> {
    prop_oneof![
        4 => (0u16..12).prop_map(|n| format!("e{n}")),
        1 => (0u16..400).prop_map(|n| format!("element-{n}")),
        1 => (-3i16..12).prop_map(|n| n.pow(3).to_string()),
    ]
}

/// Commands that write any type over any other. Some add many elements at once, so that collections outgrow their
/// packed encoding.
pub fn command() -> impl Strategy<Value = String> {
    let many = |name: &'static str, has_scores: bool, has_values: bool| {
        (key(), prop_oneof![3 => 100u16..400, 1 => 500u16..600], any::<bool>()).prop_map(
            move |(key, count, is_text)| {
                let prefix = if is_text { "element-" } else { "" };
                let elements = (0..count).map(|n| match (has_scores, has_values) {
                    (true, _) => format!("{} {prefix}{n}", n % 7),
                    (_, true) => format!("{prefix}{n} v{n}"),
                    _ => format!("{prefix}{n}"),
                });
                format!("{name} {key} {}", elements.collect::<Vec<_>>().join(" "))
            },
        )
    };
    prop_oneof![
        3 => (key(), element()).prop_map(|(k, e)| format!("SET {k} {e}")),
        1 => (key(), element(), 1u32..5000).prop_map(|(k, e, t)| format!("SET {k} {e} PX {t}")),
        2 => (key(), 0u8..9, 0u8..3).prop_map(|(k, v, t)| format!("SET {k} {v} TAGS 2 t{t} all")),
        1 => key().prop_map(|k| format!("INCR {k}")),
        1 => (key(), element()).prop_map(|(k, e)| format!("APPEND {k} {e}")),
        1 => (key(), 0u8..40, element()).prop_map(|(k, at, e)| format!("SETRANGE {k} {at} {e}")),
        1 => (key(), element(), element()).prop_map(|(k, a, b)| format!("BF.INSERT {k} CAPACITY 1 ITEMS {a} {b}")),
        2 => key().prop_map(|k| format!("DEL {k}")),
        2 => (key(), 1u32..5000).prop_map(|(k, t)| format!("PEXPIRE {k} {t}")),
        1 => key().prop_map(|k| format!("PERSIST {k}")),
        1 => ((0u8..5), (0u8..5)).prop_map(|(a, b)| format!("RENAME {{t}}{a} {{t}}{b}")),
        1 => ((0u8..5), (0u8..5)).prop_map(|(a, b)| format!("COPY {{t}}{a} {{t}}{b} REPLACE")),
        3 => (key(), element(), element()).prop_map(|(k, f, v)| format!("HSET {k} {f} {v}")),
        2 => (key(), element()).prop_map(|(k, f)| format!("HDEL {k} {f}")),
        1 => (key(), element()).prop_map(|(k, f)| format!("HINCRBY {k} {f} 3")),
        2 => (key(), element(), 1u32..5000).prop_map(|(k, f, t)| format!("HPEXPIRE {k} {t} FIELDS 1 {f}")),
        1 => (key(), element()).prop_map(|(k, f)| format!("HPERSIST {k} FIELDS 1 {f}")),
        2 => (key(), element(), element(), 1u32..5000)
            .prop_map(|(k, f, g, t)| format!("HSETEX {k} PX {t} FIELDS 2 {f} 1 {g} 2")),
        3 => (key(), -9i32..9, element()).prop_map(|(k, s, m)| format!("ZADD {k} {s} {m}")),
        2 => (key(), element()).prop_map(|(k, m)| format!("ZREM {k} {m}")),
        1 => (key(), 0u8..80).prop_map(|(k, n)| format!("ZPOPMIN {k} {n}")),
        1 => (key(), 0u8..20, -40i8..0).prop_map(|(k, start, end)| format!("ZREMRANGEBYRANK {k} {start} {end}")),
        1 => (key(), -2i8..6).prop_map(|(k, low)| format!("ZREMRANGEBYSCORE {k} {low} {}", low + 2)),
        2 => (key(), element()).prop_map(|(k, m)| format!("SADD {k} {m}")),
        1 => (key(), 0u16..200).prop_map(|(k, n)| format!("SPOP {k} {n}")),
        2 => (key(), element()).prop_map(|(k, m)| format!("RPUSH {k} {m}")),
        1 => (key(), element()).prop_map(|(k, m)| format!("LPUSH {k} {m}")),
        1 => (key(), element()).prop_map(|(k, m)| format!("LREM {k} 0 {m}")),
        1 => key().prop_map(|k| format!("LTRIM {k} 1 -2")),
        1 => (key(), 1u8..40).prop_map(|(k, n)| format!("LPOP {k} {n}")),
        1 => (key(), 1u8..40).prop_map(|(k, n)| format!("RPOP {k} {n}")),
        1 => (key(), -40i8..40, element()).prop_map(|(k, at, m)| format!("LSET {k} {at} {m}")),
        1 => (key(), element(), element()).prop_map(|(k, p, m)| format!("LINSERT {k} BEFORE {p} {m}")),
        1 => ((0u8..5), (0u8..5)).prop_map(|(a, b)| format!("SUNIONSTORE {{t}}{a} {{t}}{a} {{t}}{b}")),
        1 => ((0u8..5), (0u8..5)).prop_map(|(a, b)| format!("LMOVE {{t}}{a} {{t}}{b} LEFT RIGHT")),
        4 => (key(), 1u32..90, element()).prop_map(|(k, ms, v)| format!("XADD {k} {ms}-* f {v}")),
        1 => (key(), 1u32..90).prop_map(|(k, ms)| format!("XADD {k} MAXLEN 20 {ms}-* f v")),
        1 => (key(), 1u32..90).prop_map(|(k, ms)| format!("XDEL {k} {ms}-0 {ms}-1")),
        1 => (key(), 0u32..40).prop_map(|(k, n)| format!("XTRIM {k} MAXLEN {n}")),
        1 => (key(), 0u32..90).prop_map(|(k, ms)| format!("XTRIM {k} MINID {ms}")),
        2 => (key(), 0u8..2).prop_map(|(k, g)| format!("XGROUP CREATE {k} g{g} 0 MKSTREAM")),
        1 => (key(), 0u8..2).prop_map(|(k, g)| format!("XGROUP DESTROY {k} g{g}")),
        3 => (key(), 0u8..2, 0u8..3).prop_map(|(k, g, c)| format!("XREADGROUP GROUP g{g} c{c} COUNT 7 STREAMS {k} >")),
        1 => (key(), 0u8..2, 0u8..3).prop_map(|(k, g, c)| format!("XAUTOCLAIM {k} g{g} c{c} 0 0 COUNT 3")),
        1 => (key(), 0u8..2, 0u8..3).prop_map(|(k, g, c)| format!("XGROUP DELCONSUMER {k} g{g} c{c}")),
        1 => (key(), 0u8..2, 1u32..90).prop_map(|(k, g, ms)| format!("XACK {k} g{g} {ms}-0 {ms}-1")),
        1 => (key(), 0u32..20).prop_map(|(k, n)| format!("XTRIM {k} MAXLEN {n} ACKED")),
        1 => (key(), 0u32..90).prop_map(|(k, ms)| format!("XTRIM {k} MINID {ms} DELREF")),
        1 => (key(), 1u32..90).prop_map(|(k, ms)| format!("XACKDEL {k} g0 DELREF IDS 2 {ms}-0 {ms}-1")),
        1 => (key(), 1u32..90).prop_map(|(k, ms)| format!("XNACK {k} g0 FAIL IDS 2 {ms}-0 {ms}-1 FORCE")),
        1 => (key(), 0u8..3).prop_map(|(k, c)| format!("XREADGROUP GROUP g0 c{c} COUNT 7 CLAIM 0 STREAMS {k} >")),
        1 => (key(), 0u32..400).prop_map(|(k, bit)| format!("SETBIT {k} {bit} 1")),
        1 => (key(), element()).prop_map(|(k, e)| format!("PFADD {k} {e}")),
        1 => ((0u8..5), (0u8..5)).prop_map(|(a, b)| format!("ZUNIONSTORE {{t}}{a} 2 {{t}}{a} {{t}}{b}")),
        2 => (key(), element()).prop_map(|(k, e)| format!(r#"JSON.SET {k} $ '{{"a":["{e}"],"n":1}}'"#)),
        2 => (key(), element()).prop_map(|(k, e)| format!(r#"JSON.ARRAPPEND {k} $.a '"{e}"'"#)),
        1 => key().prop_map(|k| format!("JSON.NUMMULTBY {k} $..n 7")),
        1 => key().prop_map(|k| format!("JSON.DEL {k} $.a[0]")),
        1 => many("HSET", false, true),
        1 => many("SADD", false, false),
        1 => many("ZADD", true, false),
        1 => many("RPUSH", false, false),
    ]
}
