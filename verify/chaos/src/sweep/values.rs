//! The requests that build a large value of each kind, and that shrink it again.

use std::ops::Range;

use anyhow::bail;

/// How many elements a shrunk value keeps.
pub const KEPT: usize = 100;
const ELEMENTS_PER_REQUEST: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Ten bytes for each element.
    String,
    Bloom,
    HyperLogLog,
    Hash,
    Set,
    List,
    SortedSet,
    /// All entries are pending in the group `g`.
    Stream,
    /// An object with the array `a` of numbers, a string `s`, a number `n` and a boolean `b`.
    Json,
    /// A hash for every fourth element, all in the index `i`.
    Indexed,
    /// Not one value, but a key for each element.
    Keys,
    None,
}

impl Kind {
    pub fn parse(name: &str) -> anyhow::Result<Self> {
        Ok(match name {
            "string" => Self::String,
            "bloom" => Self::Bloom,
            "hyperloglog" => Self::HyperLogLog,
            "hash" => Self::Hash,
            "set" => Self::Set,
            "list" => Self::List,
            "zset" => Self::SortedSet,
            "stream" => Self::Stream,
            "json" => Self::Json,
            "indexed" => Self::Indexed,
            "keys" => Self::Keys,
            "none" => Self::None,
            _ => bail!("there is no kind {name}"),
        })
    }

    /// Builds `$full`, or the keys.
    pub fn build(self, elements: usize) -> Vec<String> {
        let add = |start, element| in_batches(start, 0..elements, element);
        match self {
            Self::String => vec![format!("SETRANGE $full {} x", 10 * elements - 1)],
            Self::Bloom => add("BF.MADD $full", |n| format!("m{n}")),
            Self::HyperLogLog => add("PFADD $full", |n| format!("m{n}")),
            Self::Hash => add("HSET $full", |n| format!("m{n} v{n}")),
            Self::Set => add("SADD $full", |n| format!("m{n}")),
            Self::List => add("RPUSH $full", |n| format!("m{n}")),
            Self::SortedSet => add("ZADD $full", |n| format!("{n} m{n}")),
            Self::Stream => {
                let group = ["XGROUP CREATE $full g 0".to_owned()];
                let read = format!("XREADGROUP GROUP g c COUNT {ELEMENTS_PER_REQUEST} STREAMS $full >");
                let reads = std::iter::repeat_n(read, elements.div_ceil(ELEMENTS_PER_REQUEST));
                (1..=elements).map(|n| format!("XADD $full {n}-1 f v")).chain(group).chain(reads).collect()
            }
            Self::Json => {
                let create = r#"JSON.SET $full $ {"a":[],"s":"","n":1,"b":true}"#.to_owned();
                [vec![create], add("JSON.ARRAPPEND $full $.a", |n| n.to_string())].concat()
            }
            Self::Indexed => {
                let create = "FT.CREATE i PREFIX 1 m SCHEMA t TEXT n NUMERIC".to_owned();
                [create].into_iter().chain((0..elements / 4).map(|n| format!("HSET m{n} t w{n} n {n}"))).collect()
            }
            Self::Keys => add("MSET", |n| format!("m{n} v")),
            Self::None => Vec::new(),
        }
    }

    /// Shrinks `$k`, or the keys. Empty if the kind cannot shrink.
    pub fn shrink(self, elements: usize) -> Vec<String> {
        let remove = |start| in_batches(start, KEPT..elements, |n| format!("m{n}"));
        match self {
            Self::String => vec![format!("SET $k {}", "x".repeat(10 * KEPT))],
            Self::Hash => remove("HDEL $k"),
            Self::Set => remove("SREM $k"),
            Self::List => vec![format!("LTRIM $k 0 {}", KEPT - 1)],
            Self::SortedSet => remove("ZREM $k"),
            Self::Stream => in_batches("XDEL $k", KEPT + 1..elements + 1, |n| format!("{n}-1")),
            Self::Json => vec![format!("JSON.ARRTRIM $k $.a 0 {}", KEPT - 1)],
            Self::Keys => remove("DEL"),
            Self::Bloom | Self::HyperLogLog | Self::Indexed | Self::None => Vec::new(),
        }
    }

    /// The request that measures `$k`, or the keys.
    pub fn measure(self) -> &'static str {
        match self {
            Self::String | Self::Bloom | Self::HyperLogLog | Self::None => "STRLEN $k",
            Self::Hash => "HLEN $k",
            Self::Set => "SCARD $k",
            Self::List => "LLEN $k",
            Self::SortedSet => "ZCARD $k",
            Self::Stream => "XLEN $k",
            Self::Json => "JSON.ARRLEN $k .a",
            Self::Indexed | Self::Keys => "DBSIZE",
        }
    }
}

fn in_batches(start: &str, numbers: Range<usize>, element: fn(usize) -> String) -> Vec<String> {
    let batch = |first: usize| {
        let elements: Vec<String> = (first..numbers.end.min(first + ELEMENTS_PER_REQUEST)).map(element).collect();
        format!("{start} {}", elements.join(" "))
    };
    numbers.clone().step_by(ELEMENTS_PER_REQUEST).map(batch).collect()
}
