//! Decides whether two replies are equivalent.
//!
//! Most replies must be identical. Some contain an unspecified order, a random choice or a time, and for these only the
//! documented properties are compared. Every other allowed difference is listed in [`KNOWN_DIFFERENCES`] with its
//! reason.
//!
//! The generator avoids commands that differ by design:
//!
//! - Reports about memory or encodings (MEMORY USAGE, OBJECT ENCODING).
//! - IDs generated from the clock (XADD with `*`).
//! - Trimming with `~`, which is exact in Ringmaster, while Valkey keeps whole nodes.
//! - PFCOUNT with one key, because Valkey then caches its estimate in the value, while Ringmaster only reads.
//! - Lexicographic ranges of sorted sets whose scores differ, which the documentation leaves unspecified.
//! - In scripts, commands that are random, return a time or have a known difference, because the script's result could
//!   not be compared.

use crate::generate::is_explicit_time;
use crate::reply::Reply;
use crate::target::Command;

/// The largest allowed difference between the times at which the two servers executed a command.
const CLOCK_SKEW_MS_MAX: i64 = 5_000;

/// An intentional difference from Valkey.
pub struct KnownDifference {
    pub reason: &'static str,
    /// Whether the two servers hold different data afterwards.
    diverges: bool,
    applies: fn(&Command, &Reply, &Reply) -> bool,
}

/// All intentional differences. Keep the list short.
pub const KNOWN_DIFFERENCES: &[KnownDifference] = &[
    KnownDifference {
        diverges: false,
        reason: "an error of a script names the script, as documented; Valkey 9.1 leaves a gap there",
        applies: |_, valkey, ours| match (valkey, ours) {
            (Reply::Error(valkey), Reply::Error(ours)) => without_script_id(ours).as_ref() == Some(valkey),
            _ => false,
        },
    },
    KnownDifference {
        diverges: false,
        reason: "XREAD from + gives the last entry that there is; Valkey none if the one that was added last is deleted",
        applies: |command, valkey, ours| {
            let asked_for_last = |key: &Reply| {
                let streams = command.iter().position(|word| word.eq_ignore_ascii_case(b"STREAMS")).unwrap_or(0);
                let (keys, ids) = command[streams + 1..].split_at((command.len() - streams) / 2);
                keys.iter().zip(ids).any(|(name, id)| id == b"+" && Some(name.as_slice()) == key.bulk())
            };
            let other_streams = |reply: &Reply| -> Vec<Reply> {
                let chunk_len = if matches!(reply, Reply::Map(_)) { 2 } else { 1 };
                let streams = reply.elements().chunks(chunk_len);
                let key = |stream: &[Reply]| stream[0].elements().first().unwrap_or(&stream[0]).clone();
                streams.filter(|stream| !asked_for_last(&key(stream))).flatten().cloned().collect()
            };
            name(command) == "XREAD"
                && command.iter().any(|word| word == b"+")
                && valkey.elements().len() < ours.elements().len()
                && other_streams(valkey) == other_streams(ours)
        },
    },
    KnownDifference {
        diverges: false,
        reason: "HELP is in our own words",
        applies: |command, _, _| command.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"HELP")),
    },
    KnownDifference {
        diverges: false,
        reason: "a score is written in its shortest form; Valkey takes another one now and then, and 17 digits in ZSCAN if the set is large",
        applies: |command, valkey, ours| {
            let is_shorter = name(command) == "ZSCAN" || length(ours) <= length(valkey);
            is_on_sorted_sets(command) && same_numbers(valkey, ours) && is_shorter
        },
    },
    KnownDifference {
        diverges: false,
        reason: "zero has no sign in a sorted set; in Valkey it has one if the set is large, or in the reply that made it",
        applies: |command, valkey, ours| is_on_sorted_sets(command) && same_except_zero_sign(valkey, ours),
    },
    KnownDifference {
        diverges: true,
        reason: "decimal fractions add up exactly; in Valkey as the machine's long doubles do",
        applies: |command, valkey, ours| {
            let number = |reply: &Reply| -> Option<f64> { std::str::from_utf8(reply.bulk()?).ok()?.parse().ok() };
            let near = |(a, b): (f64, f64)| (a - b).abs() <= 1e-9 * a.abs().max(b.abs()).max(1e-6);
            let both = number(valkey).zip(number(ours));
            matches!(name(command).as_str(), "INCRBYFLOAT" | "HINCRBYFLOAT") && both.is_some_and(near)
        },
    },
    KnownDifference {
        diverges: false,
        reason: "no two keys share a value; Valkey's OBJECT REFCOUNT also counts the transaction that brought it",
        applies: |command, valkey, ours| {
            let is_refcount = command.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"REFCOUNT"));
            name(command) == "OBJECT" && is_refcount && *valkey == Reply::Integer(2) && *ours == Reply::Integer(1)
        },
    },
    KnownDifference {
        diverges: false,
        reason: "a cursor that no scan gave goes on somewhere else",
        applies: |command, valkey, ours| {
            let at = if name(command) == "SCAN" { 1 } else { 2 };
            let has_cursor = name(command).ends_with("SCAN") && command.get(at).is_some_and(|cursor| cursor != b"0");
            has_cursor && matches!((valkey, ours), (Reply::Array(_), Reply::Array(_)))
        },
    },
    KnownDifference {
        diverges: true,
        reason: "a list's index beyond 32 bits is out of range; Valkey takes its low bits if the list is small",
        applies: |command, _, ours| {
            let is_huge = command.get(2).is_some_and(|index| index.len() > 15);
            let is_none = matches!(ours, Reply::Error(_) | Reply::Null | Reply::NullBulk);
            matches!(name(command).as_str(), "LSET" | "LINDEX") && is_huge && is_none
        },
    },
    KnownDifference {
        diverges: true,
        reason: "a hash may have any name; Valkey 9.1 takes the key `fields` for the option FIELDS",
        applies: |command, valkey, ours| {
            let is_refused = matches!(valkey, Reply::Error(_)) || matches!(ours, Reply::Error(_));
            let is_named_fields = command.get(1).is_some_and(|key| key.eq_ignore_ascii_case(b"fields"));
            matches!(name(command).as_str(), "HGETEX" | "HSETEX") && is_named_fields && is_refused
        },
    },
    KnownDifference {
        diverges: false,
        reason: "SORT ALPHA compares whole texts; Valkey ends each at its first zero byte",
        applies: |command, valkey, ours| {
            let sorts = match name(command).as_str() {
                "EVAL" | "EVAL_RO" => String::from_utf8_lossy(&command[1]).contains("'SORT"),
                "SORT" | "SORT_RO" | "EVALSHA" | "EVALSHA_RO" => true,
                _ => false,
            };
            let mut valkey = valkey.clone();
            let mut ours = ours.clone();
            valkey.sort_all();
            ours.sort_all();
            sorts && valkey == ours && has_zero_byte(&ours)
        },
    },
    KnownDifference {
        diverges: true,
        reason: "a number in hexadecimal is none",
        applies: |command, _, ours| {
            let adds = matches!(name(command).as_str(), "INCRBYFLOAT" | "HINCRBYFLOAT");
            adds && command.last().is_some_and(|word| word.eq_ignore_ascii_case(b"0x10"))
                && matches!(ours, Reply::Error(_))
        },
    },
    KnownDifference {
        diverges: true,
        reason: "a LIMIT from before the first member takes nothing; in Valkey it counts from the end if the set is large",
        applies: |command, _, ours| {
            let limit = command.iter().position(|word| word.eq_ignore_ascii_case(b"LIMIT"));
            let is_negative = limit.and_then(|at| command.get(at + 1)).is_some_and(|offset| offset.starts_with(b"-"));
            is_negative && (*ours == Reply::Integer(0) || *ours == Reply::Array(Vec::new()))
        },
    },
    KnownDifference {
        diverges: true,
        reason: "the proxy port refuses what would cover only one member or shard, and a script's keys of other shards",
        applies: |command, _, ours| {
            let Reply::Error(error) = ours else { return false };
            let sets_untagged_key =
                command.get(1).is_some_and(|body| body.starts_with(b"return redis.pcall('SET', 'a'"));
            match name(command).as_str() {
                "LATENCY" | "FUNCTION" => error.contains("covers only one member"),
                "EVAL" | "EVAL_RO" | "EVALSHA" | "EVALSHA_RO" => {
                    error.contains("would cover only one shard") || sets_untagged_key && error.contains("non local key")
                }
                _ => false,
            }
        },
    },
];

fn has_zero_byte(reply: &Reply) -> bool {
    reply.bulk().is_some_and(|bytes| bytes.contains(&0)) || reply.elements().iter().any(has_zero_byte)
}

/// Whether a known difference leaves the two servers with different data.
pub fn diverges(known: usize) -> bool {
    KNOWN_DIFFERENCES.get(known).is_some_and(|known| known.diverges)
}

/// Rewrites `… script: ID, on …` to the form of Valkey 9.1, `… script: on …`. For a function, its name takes the place
/// of the ID.
fn without_script_id(error: &str) -> Option<String> {
    let (before, after) = error.rsplit_once(" script: ")?;
    let (id, rest) = after.split_once(", ")?;
    let is_id = id.len() == 40 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    (is_id || rest.starts_with("on @user_function:")).then(|| format!("{before} script: {rest}"))
}

/// Whether two replies are equal except for the formatting of their numbers.
fn same_numbers(a: &Reply, b: &Reply) -> bool {
    let number = |reply: &Reply| -> Option<f64> { std::str::from_utf8(reply.bulk()?).ok()?.parse().ok() };
    match (a, b) {
        (Reply::Array(a), Reply::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_numbers(a, b)),
        (Reply::Double(a), Reply::Double(b)) => a == b || a.parse::<f64>().ok() == b.parse::<f64>().ok(),
        _ => a == b || number(a).is_some() && number(a) == number(b),
    }
}

/// The number of characters in a reply.
fn length(reply: &Reply) -> usize {
    match reply {
        Reply::Array(of) => of.iter().map(length).sum(),
        Reply::Double(text) => text.len(),
        reply => reply.bulk().map_or(0, <[u8]>::len),
    }
}

/// Whether two replies are equal except for the signs of zeros, including zeros inside a string that a script built.
fn same_except_zero_sign(a: &Reply, b: &Reply) -> bool {
    let is_zero = |reply: &Reply| match reply {
        Reply::Double(text) => matches!(text.as_str(), "0" | "-0"),
        reply => matches!(reply.bulk(), Some(b"0" | b"-0")),
    };
    if let (Some(a), Some(b)) = (a.bulk(), b.bulk()) {
        return without_zero_sign(a) == without_zero_sign(b);
    }
    match (a, b) {
        (Reply::Array(a), Reply::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_except_zero_sign(a, b))
        }
        _ => a == b || is_zero(a) && is_zero(b),
    }
}

fn without_zero_sign(text: &[u8]) -> Vec<u8> {
    let is_sign = |at: usize| {
        let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'.';
        text[at..].starts_with(b"-0") && !text.get(at + 2).is_some_and(is_part)
    };
    (0..text.len()).filter(|at| !is_sign(*at)).map(|at| text[at]).collect()
}

#[derive(Debug, PartialEq, Eq)]
pub enum Comparison {
    Same,
    /// The replies differ as described by the [`KnownDifference`] with this index.
    Known(usize),
    Different,
}

pub fn compare(command: &Command, valkey: &Reply, ours: &Reply) -> Comparison {
    compare_within(CLOCK_SKEW_MS_MAX, command, valkey, ours)
}

/// Compares the replies of two servers that executed the command up to `skew_ms` apart.
pub fn compare_within(skew_ms: i64, command: &Command, valkey: &Reply, ours: &Reply) -> Comparison {
    if valkey == ours {
        return Comparison::Same;
    }
    let a = normalize(command, valkey.clone());
    let b = normalize(command, ours.clone());
    if a == b || is_nearly_same_time(skew_ms, command, &a, &b) {
        return Comparison::Same;
    }
    match KNOWN_DIFFERENCES.iter().position(|known| (known.applies)(command, &a, &b)) {
        Some(at) => Comparison::Known(at),
        None => Comparison::Different,
    }
}

fn name(command: &Command) -> String {
    String::from_utf8_lossy(command.first().map(Vec::as_slice).unwrap_or_default()).to_ascii_uppercase()
}

/// Whether a command operates on sorted sets, or is a script that calls such a command. EVALSHA always counts, since
/// its body is not visible.
fn is_on_sorted_sets(command: &Command) -> bool {
    match name(command).as_str() {
        "EVAL" | "EVAL_RO" => {
            let body = command.get(1).map(|body| String::from_utf8_lossy(body).to_ascii_uppercase());
            body.is_some_and(|body| body.contains("'Z") || body.contains("'BZ"))
        }
        "EVALSHA" | "EVALSHA_RO" => true,
        name => name.trim_start_matches('B').starts_with('Z'),
    }
}

/// Normalizes a reply: sorts unordered parts, and blanks random or server-specific ones.
fn normalize(command: &Command, reply: Reply) -> Reply {
    let mut reply = reply.sorted();
    match name(command).as_str() {
        "SMEMBERS" | "SUNION" | "SINTER" | "SDIFF" | "HKEYS" | "HVALS" | "KEYS" | "SPOP" => reply.sort_chunks(1),
        "HGETALL" => reply.sort_chunks(2),
        "FUNCTION" if command.get(1).is_some_and(|word| word == b"DUMP") => reply = shape(&reply),
        "FUNCTION" => reply.sort_all(),
        // One value has many valid encodings. A dump is checked by restoring it on the other server.
        "DUMP" => reply = shape(&reply),
        // The count exceeds the size of any collection, so the reply holds all elements, in any order.
        "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER" if command.get(2).is_some_and(|count| count == b"100000") => {
            let flat = command.len() > 3 && reply.elements().iter().all(|element| element.elements().is_empty());
            reply.sort_chunks(if flat { 2 } else { 1 });
        }
        "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER" | "RANDOMKEY" => reply = shape(&reply),
        // Elements with equal weights have no defined order, and neither do the members of a set that SORT leaves
        // unsorted.
        "SORT" | "SORT_RO" if sorts_by_text(command) => reply.sort_all(),
        "SCAN" | "SSCAN" => sort_scanned(&mut reply, 1),
        "HSCAN" | "ZSCAN" => {
            let is_option =
                |word: &Vec<u8>| word.eq_ignore_ascii_case(b"NOVALUES") || word.eq_ignore_ascii_case(b"NOSCORES");
            sort_scanned(&mut reply, if command.iter().any(is_option) { 1 } else { 2 });
        }
        // Each server measures idle time with its own clock.
        "OBJECT" if command.get(1).is_some_and(|word| word == b"IDLETIME") && reply.integer().is_some() => {
            reply = Reply::Integer(0);
        }
        "INFO" if command.get(1).is_some_and(|word| word == b"keyspace") => reply = without_estimates(&reply),
        "EVAL" | "EVAL_RO" if command[1].ends_with(b"any order") => reply.sort_all(),
        // Neither the order of delivery to subscriptions nor the order in which subscriptions end is specified.
        "MESSAGES" => reply.sort_all(),
        "UNSUBSCRIBE" => {
            let names = |reply: &Reply| Reply::Array(reply.elements().iter().take(2).cloned().collect());
            let mut channels = Reply::Array(reply.elements().iter().map(names).collect());
            channels.sort_all();
            let counts = reply.elements().iter().filter_map(|reply| reply.elements().get(2).cloned()).collect();
            reply = Reply::Array(vec![channels, Reply::Array(counts)]);
        }
        "ROLE" => {
            if let Some(offset) = reply.element_mut(1) {
                *offset = Reply::Null;
            }
        }
        "PUBSUB" => reply.sort_chunks(1),
        "TIME" => reply = shape(&reply),
        "ACL" if command.get(1).is_some_and(|word| word == b"GENPASS") => reply = shape(&reply),
        "HELLO" => blank_server_info(&mut reply),
        "XINFO" => blank_times(&mut reply),
        // Blank the time since each entry was delivered.
        "XPENDING" if command.len() > 3 => {
            for at in 0..reply.elements().len() {
                if let Some(idle) = reply.element_mut(at).and_then(|entry| entry.element_mut(2)) {
                    *idle = Reply::Null;
                }
            }
        }
        _ => {}
    }
    reply
}

/// Whether SORT compares the strings that a BY pattern refers to, or skips sorting.
fn sorts_by_text(command: &Command) -> bool {
    let has = |option: &str| command.iter().position(|word| word.eq_ignore_ascii_case(option.as_bytes()));
    let pattern = has("BY").and_then(|at| command.get(at + 1));
    pattern.is_some_and(|pattern| !pattern.contains(&b'*') || has("ALPHA").is_some())
}

/// The lines of `INFO keyspace` without the average TTL, which is only an estimate.
fn without_estimates(reply: &Reply) -> Reply {
    let text = String::from_utf8_lossy(reply.text());
    let lines = text.lines().map(|line| line.split_once(",avg_ttl=").map_or(line, |(counts, _)| counts));
    Reply::Array(lines.map(|line| Reply::Simple(line.to_owned())).collect())
}

fn sort_scanned(reply: &mut Reply, chunk_len: usize) {
    if let Some(elements) = reply.element_mut(1) {
        elements.sort_chunks(chunk_len);
    }
}

/// Blanks the server's name, version, modules and connection ID in a HELLO reply. Also removes the availability zone,
/// which only Ringmaster reports without being configured to.
fn blank_server_info(reply: &mut Reply) {
    if let Some(elements) = reply.elements_mut()
        && let Some(at) = elements.iter().position(|name| matches!(name.bulk(), Some(b"availability_zone")))
    {
        elements.drain(at..at + 2);
    }
    for at in 1..reply.elements().len() {
        let is_server_specific =
            matches!(reply.elements()[at - 1].bulk(), Some(b"server" | b"version" | b"id" | b"modules"));
        if let Some(value) = reply.element_mut(at).filter(|_| is_server_specific) {
            *value = Reply::Null;
        }
    }
}

/// Blanks the times in an XINFO reply, and the size of the radix tree, which only Valkey has.
fn blank_times(reply: &mut Reply) {
    const TIMES: [&[u8]; 6] =
        [b"idle", b"inactive", b"seen-time", b"active-time", b"radix-tree-keys", b"radix-tree-nodes"];
    let count = reply.elements().len();
    // A pending entry of XINFO FULL: ID, consumer (optional), delivery time and delivery count.
    let is_id = |reply: Option<&Reply>| {
        let text = reply.and_then(Reply::bulk).unwrap_or_default();
        text.first().is_some_and(u8::is_ascii_digit) && text.contains(&b'-')
    };
    if (3..=4).contains(&count) && is_id(reply.elements().first()) && reply.elements()[count - 1].integer().is_some() {
        if let Some(time) = reply.element_mut(count - 2) {
            *time = Reply::Null;
        }
        return;
    }
    for at in 0..count {
        let is_time = at > 0 && reply.elements()[at - 1].bulk().is_some_and(|name| TIMES.contains(&name));
        if let Some(element) = reply.element_mut(at) {
            match element.integer() {
                // A negative value means "never active", and is compared.
                Some(time) if is_time && time >= 0 => *element = Reply::Null,
                _ => blank_times(element),
            }
        }
    }
}

/// Keeps only the types and the structure of a reply, for commands whose result is random.
fn shape(reply: &Reply) -> Reply {
    match reply {
        Reply::Bulk(_) => Reply::Bulk(Vec::new()),
        Reply::Double(_) => Reply::Double(String::new()),
        Reply::Array(of) => Reply::Array(of.iter().map(shape).collect()),
        other => other.clone(),
    }
}

/// Whether two replies hold nearly the same time. Only applies to times that each server computed from its own clock:
/// an absolute time that a command specified must match exactly.
fn is_nearly_same_time(skew_ms: i64, command: &Command, a: &Reply, b: &Reply) -> bool {
    if let (Reply::Array(a), Reply::Array(b)) = (a, b)
        && name(command).starts_with('H')
    {
        return a.len() == b.len()
            && a.iter().zip(b).all(|(a, b)| a == b || is_nearly_same_time(skew_ms, command, a, b));
    }
    let (Some(a), Some(b)) = (a.integer(), b.integer()) else { return false };
    let (unit_ms, is_explicit) = match name(command).as_str() {
        "TTL" | "HTTL" => (1000, false),
        "PTTL" | "HPTTL" => (1, false),
        "EXPIRETIME" | "HEXPIRETIME" => (1000, is_explicit_time(a)),
        "PEXPIRETIME" | "HPEXPIRETIME" => (1, a % 1000 == 0 && is_explicit_time(a / 1000)),
        _ => return false,
    };
    a > 0 && b > 0 && !is_explicit && (a - b).saturating_mul(unit_ms).abs() <= skew_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sign_of_zero_is_ignored_in_scores_returned_by_scripts() {
        let script = ["EVAL", "local ok, e = pcall(redis.call, 'BZPOPMIN', 'z', 1) return e", "0"];
        let script: Command = script.iter().map(|word| word.as_bytes().to_vec()).collect();
        let compared =
            |valkey: &str, ours: &str| compare(&script, &Reply::Bulk(valkey.into()), &Reply::Bulk(ours.into()));
        assert!(matches!(compared("{1=number:-0,2=a}", "{1=number:0,2=a}"), Comparison::Known(_)));
        assert_eq!(compared("-0.5", "0.5"), Comparison::Different);
        assert_eq!(compared("a-0b", "a0b"), Comparison::Different);
    }
}
