//! Generates the commands that take one value across the limits of its encodings, up and down again.
//!
//! In: a seed and a [`Wave`]. Out: stages of commands. The engine's invariants are checked after each stage.
//!
//! | limit in `node/engine/src/keyspace` | value | crossed by the waves of |
//! |---|---|---|
//! | inline collections | 16 or 32 elements, or 1 KiB; back at 8 | all |
//! | packed collections | 128 or 512 elements, of up to 64 bytes | sets, sorted sets, hashes |
//! | integers | 512 in a set; 1 to 8 bytes each | `Style::Integer` |
//! | a table's segment, page of segments and first hash bits | 64, about 2,900 and about 8,000 items | sets, keys |
//! | the levels of a tree | 63, 1,953, and 16,400 in half-full nodes | sorted sets, expiring fields |
//! | a list's block and group | 256 elements or 2 KiB; 128 blocks | lists |
//! | a stream's block, and a chunk of IDs | 64 entries or 4 KiB; 64 blocks or pending entries | streams |
//!
//! The limits on counts are at or next to powers of two. A wave passes those one element at a time, and takes each of
//! these steps back once.

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::generate::explicit_time;
use crate::target::Command;

/// Elements are numbered from here, so that no score is zero, whose sign Valkey keeps.
const FIRST_NUMBER: usize = 8;
/// The most elements that one command adds or removes.
const STRIDE_MAX: usize = 150;
/// Lengths on both sides of the limits for a packed item, a one-byte length, an inline collection and the blocks.
const ELEMENT_BYTES: [usize; 12] = [63, 64, 65, 126, 127, 128, 500, 1_010, 1_025, 2_040, 2_049, 4_100];
/// The limits for `embstr`, compression, inline strings, shared replies, and compression again. No request may reach
/// 1 MiB, or `COMMANDLOG` would show it to later sequences.
const STRING_BYTES: [usize; 5] = [44, 128, 1 << 10, 16 << 10, 256 << 10];
/// A longer key has its length stored outside the entry's header.
const KEY_BYTES: usize = 511;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Hash,
    ExpiringHash,
    Set,
    SortedSet,
    List,
    Stream,
    /// Strings in one slot, which share a table.
    Keys,
}

#[derive(Clone, Copy, Debug)]
enum Style {
    Integer,
    Short,
    /// Short, apart from a few with one of the [`ELEMENT_BYTES`].
    Mixed,
    /// Up to 15 bytes shorter than this.
    Bytes(usize),
}

/// The order in which elements are added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Ascending,
    Descending,
    Random,
    /// Ascending, but the last one comes first. That leaves the nodes of a tree half full.
    BeforeLast,
}

/// A collection that grows to `peak` elements, shrinks to a few, grows a little, and is emptied.
#[derive(Clone, Copy, Debug)]
pub struct Wave {
    kind: Kind,
    style: Style,
    order: Order,
    peak: usize,
    /// Whether it grows one element at a time throughout, for limits that depend on the order of insertion.
    is_stepwise: bool,
}

const fn wave(kind: Kind, style: Style, order: Order, peak: usize) -> Wave {
    Wave { kind, style, order, peak, is_stepwise: false }
}

/// A table stays a table, so only a collection with a low peak returns to its entry.
pub const WAVES: &[Wave] = &[
    wave(Kind::Hash, Style::Short, Order::Random, 100),
    wave(Kind::Hash, Style::Short, Order::Random, 1_100),
    wave(Kind::Hash, Style::Integer, Order::Random, 600),
    wave(Kind::Hash, Style::Mixed, Order::Random, 140),
    wave(Kind::ExpiringHash, Style::Short, Order::Random, 3_000),
    wave(Kind::ExpiringHash, Style::Mixed, Order::Random, 140),
    wave(Kind::Set, Style::Integer, Order::Ascending, 600),
    wave(Kind::Set, Style::Integer, Order::Random, 300),
    wave(Kind::Set, Style::Short, Order::Random, 9_000),
    wave(Kind::Set, Style::Mixed, Order::Random, 140),
    wave(Kind::SortedSet, Style::Short, Order::Random, 100),
    wave(Kind::SortedSet, Style::Short, Order::Random, 3_000),
    wave(Kind::SortedSet, Style::Short, Order::BeforeLast, 17_500),
    wave(Kind::SortedSet, Style::Mixed, Order::Random, 140),
    Wave { is_stepwise: true, ..wave(Kind::SortedSet, Style::Short, Order::Descending, 2_100) },
    wave(Kind::SortedSet, Style::Short, Order::Ascending, 2_100),
    wave(Kind::List, Style::Integer, Order::Ascending, 1_100),
    wave(Kind::List, Style::Short, Order::Descending, 1_100),
    wave(Kind::List, Style::Mixed, Order::Random, 600),
    wave(Kind::List, Style::Bytes(700), Order::Descending, 600),
    wave(Kind::List, Style::Bytes(700), Order::Random, 600),
    wave(Kind::List, Style::Bytes(1_100), Order::Ascending, 300),
    wave(Kind::Stream, Style::Integer, Order::Ascending, 4_200),
    wave(Kind::Stream, Style::Mixed, Order::Ascending, 300),
    wave(Kind::Stream, Style::Bytes(2_100), Order::Ascending, 140),
    wave(Kind::Keys, Style::Short, Order::Random, 3_500),
    wave(Kind::Keys, Style::Bytes(KEY_BYTES), Order::Random, 70),
];

impl Kind {
    /// Commands that leave the same elements in the same order. `K` is the key, and `O` another one. `E` is an element,
    /// `R` its rank and `S` its score. `F`, `Q` and `Z` are the same for a slightly later element. `V` is no element,
    /// `T` is a distant time, and `C` a consumer.
    fn probes(self) -> &'static [&'static str] {
        match self {
            Self::Hash => &["HMGET K E V F", "HSET K E V; HSTRLEN K E", "HINCRBY K E 7", "HSETNX K E V; HLEN K"],
            Self::ExpiringHash => &[
                "HEXPIRETIME K FIELDS 3 E V F",
                "HEXPIREAT K T GT FIELDS 2 E F",
                "HPERSIST K FIELDS 1 E; HLEN K",
                "HSET K E V; HEXPIRETIME K FIELDS 1 E",
                "HSETEX K KEEPTTL FIELDS 1 E V; HGETEX K EXAT T FIELDS 2 E F",
            ],
            Self::Set => &["SMISMEMBER K E V F", "SADD K E F; SCARD K", "SMOVE K O E; SMOVE O K E", "SRANDMEMBER K -3"],
            Self::SortedSet => &[
                "ZRANK K E; ZREVRANK K F WITHSCORE",
                "ZCOUNT K -inf S; ZCOUNT K S +inf",
                "ZRANGE K R Q WITHSCORES; ZRANGE K Z S BYSCORE REV LIMIT 1 9",
                "ZADD K Z E; ZRANK K E; ZADD K CH S E",
                "ZINCRBY K -9000 E; ZRANGE K 0 2; ZINCRBY K 9000 E",
            ],
            Self::List => &[
                "LINDEX K R; LLEN K",
                "LRANGE K R Q",
                "LPOS K E RANK -1",
                "LSET K R V; LRANGE K R Q; LSET K R E",
                "LINSERT K AFTER E V; LINDEX K Q; LREM K -1 V",
                "LMOVE K K LEFT RIGHT; LMOVE K K RIGHT LEFT",
            ],
            Self::Stream => &[
                "XRANGE K E F; XLEN K",
                "XREVRANGE K F - COUNT 3",
                "XPENDING K g; XPENDING K g E + 4 C",
                "XCLAIM K g C 0 E F FORCE; XPENDING K g E F 9",
                "XAUTOCLAIM K g C 0 E COUNT 70 JUSTID",
                "XREADGROUP GROUP g C COUNT 2 STREAMS K E",
                "XACK K g E F",
            ],
            Self::Keys => &["MGET E V F", "RENAME E V; EXISTS E V; RENAME V E", "EXPIREAT E T; PERSIST F"],
        }
    }

    /// Like [`probes`](Self::probes), for commands that read every element.
    fn survey(self) -> &'static str {
        match self {
            Self::Hash | Self::ExpiringHash => "HGETALL K",
            Self::Set => "SMEMBERS K; SUNIONSTORE O K K; SINTERCARD 2 K O; DEL O",
            Self::SortedSet => "ZRANGE K 0 -1 WITHSCORES; ZRANGESTORE O K 1 -2; ZINTERCARD 2 K O; DEL O",
            Self::List => "LRANGE K 0 -1",
            Self::Stream => "XINFO STREAM K FULL COUNT 0",
            Self::Keys => "EXISTS E F",
        }
    }
}

impl Wave {
    /// `key` must have a hash tag. The value at its peak is left behind in a copy.
    pub fn stages(self, key: &str, rng: &mut StdRng) -> Vec<Vec<Command>> {
        let mut run = Run { wave: self, key, rng, elements: Vec::new(), stages: vec![Vec::new()] };
        if self.kind == Kind::Stream {
            run.push(format!("XGROUP CREATE {key} g 0 MKSTREAM"));
        }
        run.grow(FIRST_NUMBER, self.peak);
        run.push(format!("COPY {key} {key}:peak"));
        run.shrink_to(3);
        // A stream takes only higher IDs.
        run.grow(FIRST_NUMBER + self.peak, 70);
        run.shrink_to(0);
        run.push(format!("EXISTS {key}"));
        run.stages
    }
}

/// Takes strings across the [`STRING_BYTES`], and a HyperLogLog from its sparse form to the dense one.
pub fn string_stages(key: &str, rng: &mut StdRng) -> Vec<Vec<Command>> {
    let mut lines = Vec::new();
    for bytes in STRING_BYTES.into_iter().chain(STRING_BYTES.into_iter().rev()) {
        let text = format!("word{}", rng.gen_range(0..1_000)).repeat(bytes);
        lines.extend((bytes - 1..=bytes + 1).map(|len| format!("SET {key} {}; GET {key}", &text[..len])));
        let at = bytes - 2;
        let shorter = &text[..bytes - 1];
        lines.push(format!("SET {key} {shorter}; APPEND {key} a; APPEND {key} b; COPY {key} {key}:{bytes} REPLACE"));
        lines.push(format!("SETRANGE {key} {at} range; GETRANGE {key} -9 -1; BITCOUNT {key}"));
    }
    for _ in 0..30 {
        let elements: String = (0..100).map(|_| format!(" {}", rng.gen_range(0..1_000_000))).collect();
        lines.push(format!("PFADD {key}:log{elements}; STRLEN {key}:log; PFCOUNT {key}:log {key}:none"));
    }
    lines.iter().map(|line| commands(line).collect()).collect()
}

struct Run<'a> {
    wave: Wave,
    key: &'a str,
    rng: &'a mut StdRng,
    /// The numbers of the present elements. They ascend, as the elements do in a list, a stream or a sorted set.
    elements: Vec<usize>,
    stages: Vec<Vec<Command>>,
}

impl Run<'_> {
    fn grow(&mut self, first: usize, count: usize) {
        let mut numbers: Vec<usize> = (first..first + count).collect();
        match self.wave.order {
            Order::Ascending => {}
            Order::Descending => numbers.reverse(),
            Order::Random => numbers.shuffle(self.rng),
            Order::BeforeLast => numbers.rotate_right(1),
        }
        let mut rest = numbers.as_slice();
        while !rest.is_empty() {
            let len = self.elements.len();
            let stride = if self.wave.is_stepwise { 1 } else { self.stride(|stride| len + stride) };
            let added;
            (added, rest) = rest.split_at(stride.min(rest.len()));
            self.add(added);
            if stride == 1 && self.wave.kind != Kind::Stream {
                self.remove(added);
                self.probe();
                self.add(added);
            }
            self.look(!self.wave.is_stepwise);
        }
        self.end_stage();
    }

    fn shrink_to(&mut self, len_min: usize) {
        // Removals at random places thin all nodes. The others empty one node after another.
        let scattered_share = [0.1, 0.5, 0.9][self.rng.gen_range(0..3)];
        while let len = self.elements.len()
            && len > len_min
        {
            let count = self.stride(|stride| len.saturating_sub(stride)).min(len - len_min);
            if self.rng.gen_bool(scattered_share) {
                let removed: Vec<usize> = self.elements.choose_multiple(self.rng, count).copied().collect();
                self.remove(&removed);
                if count == 1 && self.wave.kind != Kind::Stream {
                    self.add(&removed);
                    self.probe();
                    self.remove(&removed);
                }
            } else {
                let start = [0, len - count, self.rng.gen_range(0..=len - count)][self.rng.gen_range(0..3)];
                self.remove_range(start, count);
            }
            self.look(true);
        }
    }

    /// How many elements to add or remove next. `len_after` gives the length that results from a stride.
    fn stride(&mut self, len_after: impl Fn(usize) -> usize) -> usize {
        let is_near_limit = |len: usize| (len.saturating_sub(2)..=len + 2).any(usize::is_power_of_two);
        let stride = self.rng.gen_range(1..=STRIDE_MAX);
        (1..stride).find(|stride| is_near_limit(len_after(*stride))).unwrap_or(stride)
    }

    fn add(&mut self, numbers: &[usize]) {
        let key = self.key;
        let count = numbers.len();
        let names = self.each(numbers, |number| self.name(number));
        let pairs = self.each(numbers, |number| format!("{} {}", self.name(number), self.text(number + 1)));
        let time = self.time();
        let consumer = self.consumer();
        let line = match self.wave.kind {
            Kind::Hash => format!("HSET {key} {pairs}"),
            Kind::ExpiringHash => format!("HSET {key} {pairs}; HEXPIREAT {key} {time} FIELDS {count} {names}"),
            Kind::Set => format!("SADD {key} {names}"),
            Kind::SortedSet => {
                format!(
                    "ZADD {key} {}",
                    self.each(numbers, |number| format!("{} {}", score(number), self.name(number)))
                )
            }
            Kind::List => return numbers.iter().for_each(|number| self.insert_into_list(*number)),
            Kind::Stream => {
                // Most entries share their field's name.
                let add =
                    |number| format!("XADD {key} {} f{} {};", self.name(number), number % 9 / 8, self.text(number));
                format!("{} XREADGROUP GROUP g {consumer} STREAMS {key} >", self.each(numbers, add))
            }
            Kind::Keys => format!("MSET {pairs}"),
        };
        self.push(line);
        numbers.iter().for_each(|number| self.elements.insert(self.rank_of(*number), *number));
    }

    fn insert_into_list(&mut self, number: usize) {
        let key = self.key;
        let name = self.name(number);
        let rank = self.rank_of(number);
        self.push(match self.elements.get(rank) {
            None => format!("RPUSH {key} {name}"),
            Some(_) if rank == 0 => format!("LPUSH {key} {name}"),
            Some(next) => format!("LINSERT {key} BEFORE {} {name}", self.name(*next)),
        });
        self.elements.insert(rank, number);
    }

    fn remove(&mut self, numbers: &[usize]) {
        let key = self.key;
        let names = self.each(numbers, |number| self.name(number));
        let is_acknowledged = self.rng.gen_bool(0.8);
        self.push(match self.wave.kind {
            Kind::Hash | Kind::ExpiringHash => format!("HDEL {key} {names}"),
            Kind::Set => format!("SREM {key} {names}"),
            Kind::SortedSet => format!("ZREM {key} {names}"),
            Kind::List => self.each(numbers, |number| format!("LREM {key} 1 {};", self.name(number))),
            Kind::Stream if is_acknowledged => format!("XACK {key} g {names}; XDEL {key} {names}"),
            Kind::Stream => format!("XDEL {key} {names}"),
            Kind::Keys => format!("DEL {names}"),
        });
        numbers.iter().for_each(|number| _ = self.elements.remove(self.rank_of(*number)));
    }

    /// Removes consecutive elements, with one command for the range if there is one.
    fn remove_range(&mut self, start: usize, count: usize) {
        let key = self.key;
        let end = start + count;
        let len = self.elements.len();
        let line = match self.wave.kind {
            Kind::SortedSet if start == 0 => format!("ZPOPMIN {key} {count}"),
            Kind::SortedSet if end == len => format!("ZPOPMAX {key} {count}"),
            Kind::SortedSet => format!("ZREMRANGEBYRANK {key} {start} {}", end - 1),
            Kind::List if start == 0 && count.is_multiple_of(2) => format!("LTRIM {key} {count} -1"),
            Kind::List if start == 0 => format!("LPOP {key} {count}"),
            Kind::List if end == len => format!("RPOP {key} {count}"),
            Kind::Stream if start == 0 => format!("XTRIM {key} MAXLEN {}", len - count),
            _ => {
                let numbers = self.elements[start..end].to_vec();
                return self.remove(&numbers);
            }
        };
        self.push(line);
        self.elements.drain(start..end);
    }

    /// Probes the collection if asked to, and ends the stage just past a limit.
    fn look(&mut self, probes: bool) {
        if probes {
            self.probe();
        }
        if self.elements.len() > 8 && (self.elements.len() - 1).is_power_of_two() {
            self.end_stage();
        }
    }

    fn probe(&mut self) {
        let probes = self.wave.kind.probes();
        let template = probes[self.rng.gen_range(0..probes.len())];
        self.expand(template);
    }

    fn end_stage(&mut self) {
        self.expand(self.wave.kind.survey());
        self.stages.push(Vec::new());
    }

    fn expand(&mut self, template: &str) {
        let Some(last) = self.elements.len().checked_sub(1) else { return };
        let rank = self.rng.gen_range(0..=last);
        let later = last.min(rank + self.rng.gen_range(1..6));
        let absent = self.rng.gen_range(50_000..60_000);
        let time = self.time();
        let consumer = self.consumer();
        let word = |word: &str| match word {
            "K" => self.key.to_owned(),
            "O" => format!("{}:other", self.key),
            "E" => self.name(self.elements[rank]),
            "F" => self.name(self.elements[later]),
            "R" => rank.to_string(),
            "Q" => later.to_string(),
            "S" => score(self.elements[rank]).to_string(),
            "Z" => score(self.elements[later]).to_string(),
            "V" => self.name(absent),
            "T" => time.to_string(),
            "C" => consumer.clone(),
            _ => word.to_owned(),
        };
        let lines = template.split("; ").map(|line| line.split(' ').map(word).collect::<Vec<_>>().join(" "));
        self.push(lines.collect::<Vec<_>>().join(";"));
    }

    fn push(&mut self, line: String) {
        self.stages.last_mut().into_iter().for_each(|stage| stage.extend(commands(&line)));
    }

    fn rank_of(&self, number: usize) -> usize {
        self.elements.partition_point(|other| *other < number)
    }

    fn each(&self, numbers: &[usize], words: impl Fn(usize) -> String) -> String {
        numbers.iter().copied().map(words).collect::<Vec<_>>().join(" ")
    }

    /// The word by which commands refer to an element.
    fn name(&self, number: usize) -> String {
        match self.wave.kind {
            Kind::Stream => format!("{}-{}", number / 3, number % 3),
            Kind::Keys => format!("{}{}", self.key, self.text(number)),
            _ => self.text(number),
        }
    }

    fn text(&self, number: usize) -> String {
        let bytes = match self.wave.style {
            // The signs alternate, and the widths grow from one byte to eight. The low bits keep the integers distinct.
            Style::Integer => {
                let high = number.checked_sub(200).map_or(0, |beyond| 1i64 << (16 + beyond / 4 % 47));
                return ((high + number as i64) * if number.is_multiple_of(2) { 1 } else { -1 }).to_string();
            }
            Style::Mixed if number.is_multiple_of(11) => ELEMENT_BYTES[number / 11 % ELEMENT_BYTES.len()],
            Style::Short | Style::Mixed => 0,
            Style::Bytes(bytes) => bytes - number % 16,
        };
        format!("e{number:05}{}", "x".repeat(bytes.saturating_sub(6)))
    }

    /// A time in seconds that the comparison requires to match exactly.
    fn time(&mut self) -> u64 {
        explicit_time(4_000_000_000 + self.rng.gen_range(0..2_000_000))
    }

    fn consumer(&mut self) -> String {
        format!("c{}", self.rng.gen_range(0..3))
    }
}

/// Four consecutive elements have the same score. Half of the scores are whole numbers.
fn score(number: usize) -> f64 {
    (number / 4) as f64 / 2.0
}

/// Splits a line at semicolons into commands, and those at spaces.
fn commands(line: &str) -> impl Iterator<Item = Command> {
    let commands = line.split(';').map(|words| words.split_ascii_whitespace().map(Vec::from).collect::<Command>());
    commands.filter(|command| !command.is_empty())
}
