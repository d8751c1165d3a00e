//! The expected content of one collection, and the commands that grow, cut and read it.

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;

use crate::scenario::pick;

/// The commands that read a collection. Those for other types than its own fail.
pub const READS: [&str; 5] =
    ["LRANGE KEY 0 -1", "HGETALL KEY", "SMEMBERS KEY", "ZRANGE KEY 0 -1 WITHSCORES", "XRANGE KEY - +"];
const TYPES: [&str; 5] = ["list", "hash", "set", "zset", "stream"];
/// Lengths on both sides of the limits of compact encodings.
const LENGTHS: [usize; 10] = [1, 20, 127, 128, 129, 511, 512, 513, 600, 2_000];
/// With long elements, a collection of this length spans about five chunks of a keyspace scan.
const LARGE_LENGTH: usize = 600;
const LONG_BYTES: usize = 1_000;
/// The most memory that an element takes beyond its text.
const OVERHEAD_BYTES: usize = 100;
/// Lua's `unpack` limits the arguments of a command in a script.
const BATCH: usize = 256;

/// The ways to write a number as an element. No two results are equal.
const FORMS: [fn(u64) -> String; 10] = [
    |number| number.to_string(),
    |number| format!("-{number}"),
    |number| (i32::MAX as u64 + number).to_string(),
    |number| (i64::MAX as u64 - number).to_string(),
    // These resemble canonical 64-bit integers, as `-0` does.
    |number| (i64::MAX as u64 + 1 + number).to_string(),
    |number| format!("00{number}"),
    |number| format!("+{number}"),
    |number| format!("text{number}"),
    // These lie on both sides of the longest element in a compact encoding.
    |number| format!("{number:_<0$}", 64 + number as usize % 2),
    |number| number.to_string() + &".".repeat(LONG_BYTES),
];
const LONG_FORM: usize = FORMS.len() - 1;

/// A command whose arguments contain no space, and its reply if that is an integer.
pub type Line = (String, Option<usize>);

#[derive(Clone)]
pub struct Collection {
    kind: &'static str,
    /// The indexes into [`FORMS`] that most elements use.
    forms: std::ops::Range<usize>,
    /// Each element's number and form. The numbers rise, and also serve as values, scores and stream IDs.
    elements: Vec<(u64, usize)>,
    next_number: u64,
}

impl Collection {
    pub fn build(rng: &mut StdRng, key: &str) -> (Self, Vec<Line>) {
        let is_large = rng.gen_ratio(1, 3);
        let forms = if is_large { LONG_FORM..FORMS.len() } else { 0..pick(rng, &[1, 4, 7, 8, 9]) };
        let mut collection = Self { kind: pick(rng, &TYPES), forms, elements: Vec::new(), next_number: 0 };
        let length = if is_large { LARGE_LENGTH } else { pick(rng, &LENGTHS) };
        let lines = collection.grow(rng, key, length);
        (collection, lines)
    }

    /// Adds or removes a few elements, or sometimes as many as it takes to reach another encoding.
    pub fn resize(&mut self, rng: &mut StdRng, key: &str) -> Vec<Line> {
        let old = self.elements.len();
        let new =
            if rng.gen_ratio(1, 16) { pick(rng, &LENGTHS) } else { rng.gen_range(old.saturating_sub(8)..old + 9) };
        // An empty stream would hide its last ID, which a request in doubt may have raised.
        let new = new.max((self.kind == "stream").into());
        if new < old { self.cut(rng, key, old - new) } else { self.grow(rng, key, (new - old).max(1)) }
    }

    pub fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    /// An upper bound of the memory that the collection takes.
    pub fn bytes(&self) -> usize {
        self.elements.iter().map(|(_, form)| OVERHEAD_BYTES + if *form == LONG_FORM { LONG_BYTES } else { 0 }).sum()
    }

    /// The content that [`content_of`] must find.
    pub fn content(&self) -> Vec<String> {
        let row = |&(number, form): &(u64, usize)| match (self.kind, FORMS[form](number)) {
            ("list" | "set", text) => text,
            ("stream", text) => format!("{number}-1 field{} {text}", form % 2),
            (_, text) => format!("{text} {number}"),
        };
        normalized(self.kind, self.elements.iter().map(row).collect())
    }

    fn grow(&mut self, rng: &mut StdRng, key: &str, count: usize) -> Vec<Line> {
        // An occasional element of another form changes the encoding.
        let forms = if count < 4 && rng.gen_ratio(1, 16) { 0..FORMS.len() } else { self.forms.clone() };
        let mut length = self.elements.len();
        for _ in 0..count {
            self.elements.push((self.next_number, rng.gen_range(forms.clone())));
            self.next_number += rng.gen_range(1..40);
        }
        let arguments = |&(number, form): &(u64, usize)| match (self.kind, FORMS[form](number)) {
            ("zset", text) => format!(" {number} {text}"),
            ("hash", text) => format!(" {text} {number}"),
            ("stream", text) => format!(" {number}-1 field{} {text}", form % 2),
            (_, text) => format!(" {text}"),
        };
        let batches = self.elements[length..].chunks(if self.kind == "stream" { 1 } else { BATCH });
        let line = |batch: &[(u64, usize)]| {
            length += batch.len();
            let (name, reply) = match self.kind {
                "list" => ("RPUSH", Some(length)),
                "hash" => ("HSET", Some(batch.len())),
                "set" => ("SADD", Some(batch.len())),
                "zset" => ("ZADD", Some(batch.len())),
                _ => ("XADD", None),
            };
            (format!("{name} {key}{}", String::from_iter(batch.iter().map(arguments))), reply)
        };
        batches.map(line).collect()
    }

    fn cut(&mut self, rng: &mut StdRng, key: &str, count: usize) -> Vec<Line> {
        let kept = self.elements.len() - count;
        if self.kind == "list" {
            let head = rng.gen_range(0..=count);
            self.elements = self.elements[head..head + kept].to_vec();
            return vec![(format!("LTRIM {key} {head} -{}", count - head + 1), None)];
        }
        let start = if self.kind == "stream" { 0 } else { rng.gen_range(0..=kept) };
        let removed: Vec<_> = self.elements.drain(start..start + count).collect();
        let lowest = removed[0].0;
        let highest = removed[count - 1].0;
        let texts = || String::from_iter(removed.iter().map(|&(number, form)| format!(" {}", FORMS[form](number))));
        let line = match (self.kind, rng.r#gen()) {
            ("zset", true) => format!("ZREMRANGEBYSCORE {key} {lowest} {highest}"),
            ("zset", false) => format!("ZREMRANGEBYRANK {key} {start} {}", start + count - 1),
            ("stream", true) => format!("XTRIM {key} MINID {highest}-2"),
            ("stream", false) => format!("XTRIM {key} MAXLEN {kept}"),
            ("hash", _) => format!("HDEL {key}{}", texts()),
            _ => format!("SREM {key}{}", texts()),
        };
        vec![(line, Some(count))]
    }
}

/// A key's type and then a row for each element, given the replies to `TYPE` and [`READS`]. `None` for a missing key.
pub fn content_of(kind: &Reply, reads: &[Reply]) -> Option<Vec<String>> {
    fn leaves(reply: &Reply) -> Vec<String> {
        match reply {
            Reply::Bulk(bytes) => vec![String::from_utf8_lossy(bytes).into_owned()],
            Reply::Double(text) => vec![text.clone()],
            _ => reply.elements().iter().flat_map(leaves).collect(),
        }
    }
    let kind = String::from_utf8_lossy(kind.text());
    let width = match &*kind {
        "none" => return None,
        "hash" | "zset" => 2,
        "stream" => 3,
        _ => 1,
    };
    let leaves: Vec<String> = reads.iter().flat_map(leaves).collect();
    Some(normalized(&kind, leaves.chunks(width).map(|row| row.join(" ")).collect()))
}

fn normalized(kind: &str, mut rows: Vec<String>) -> Vec<String> {
    if matches!(kind, "hash" | "set") {
        rows.sort();
    }
    rows.insert(0, kind.to_owned());
    rows
}
