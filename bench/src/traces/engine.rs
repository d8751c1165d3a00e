//! Replays a trace on an engine in this process, with a clock that advances by a millisecond for each request.

use anyhow::{Context as _, ensure};
use ringmaster_engine::{BucketLimits, Ctx, Engine, EngineConfig, Eviction, Lookups, ReplyBuf, UnixMs, lookup};
use ringmaster_ring::{BUCKET_DATABASES, BucketPlacement, Database, HitCurve};

use super::{MIXED_MEMORY_BYTES, UNIFORM_MEMORY_BYTES, VALUE_BYTES, VALUE_BYTES_MAX, ValueSize, mixed_size};
use crate::load::{numbered_key, scrambled};

const START: UnixMs = UnixMs(1_800_000_000_000);
static VALUE: [u8; VALUE_BYTES_MAX] = [b'v'; VALUE_BYTES_MAX];

/// How keys are spread over slots, sizes and databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    NoTag,
    OneTag,
    HalfTagged,
    MixedSizes,
    Bucket(BucketPlacement),
}

impl Layout {
    pub(super) const ALL: [Self; 6] = [
        Self::NoTag,
        Self::OneTag,
        Self::HalfTagged,
        Self::MixedSizes,
        Self::Bucket(BucketPlacement::Spread),
        Self::Bucket(BucketPlacement::OneShard),
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::NoTag => "no tag",
            Self::OneTag => "one tag",
            Self::HalfTagged => "half tagged",
            Self::MixedSizes => "mixed sizes",
            Self::Bucket(BucketPlacement::Spread) => "`Spread` bucket",
            Self::Bucket(BucketPlacement::OneShard) => "`OneShard` bucket",
        }
    }

    pub(super) fn value_size(self) -> ValueSize {
        if self == Self::MixedSizes { mixed_size } else { |_| VALUE_BYTES }
    }

    pub(super) fn memory_bytes(self) -> u64 {
        if self == Self::MixedSizes { MIXED_MEMORY_BYTES } else { UNIFORM_MEMORY_BYTES }
    }

    /// The engine memory used by each key of a trace, not counting a bucket's tables.
    pub(super) fn entry_bytes(self, requests: &[u64]) -> Vec<u64> {
        let mut replay = Replay::empty(Self::NoTag, Eviction::NoEviction, 0);
        let bytes = |key| {
            let name = self.key_name(key);
            replay.execute(&[b"SET", &name, self.value(key)]);
            let bytes = replay.engine.used_bytes();
            replay.execute(&[b"DEL", &name]);
            bytes
        };
        (0..=requests.iter().copied().max().unwrap_or(0)).map(bytes).collect()
    }

    fn key_name(self, key: u64) -> Vec<u8> {
        let is_tagged = self == Self::OneTag || self == Self::HalfTagged && scrambled(key).is_multiple_of(2);
        numbered_key(if is_tagged { b"{k}:" } else { b"key:" }, key)
    }

    fn value(self, key: u64) -> &'static [u8] {
        VALUE.get(..self.value_size()(key)).unwrap_or(&VALUE)
    }

    fn db(self) -> Database {
        match self {
            Self::Bucket(placement) => Database::of_bucket(*BUCKET_DATABASES.start(), placement),
            _ => Database::ZERO,
        }
    }
}

pub(super) struct Replay {
    engine: Engine,
    layout: Layout,
    now: UnixMs,
    reply: ReplyBuf,
}

impl Replay {
    pub(super) fn empty(layout: Layout, eviction: Eviction, bytes_max: u64) -> Self {
        let bucket = layout.db().bucket();
        let maxmemory_bytes = if bucket.is_some() { 0 } else { bytes_max };
        let config = EngineConfig { maxmemory_bytes, eviction, log_bytes_max: 1 << 20, ..EngineConfig::default() };
        let engine = Engine::new(config);
        let limits = BucketLimits { bytes_max, placement: layout.db().placement(), ..BucketLimits::default() };
        engine.set_buckets(&bucket.map(|bucket| (bucket, limits)).into_iter().collect());
        Self { engine, layout, now: START, reply: ReplyBuf::default() }
    }

    /// Starts with the cache full of untagged keys that are never read.
    pub(super) fn full(layout: Layout, eviction: Eviction, bytes_max: u64) -> anyhow::Result<Self> {
        let mut replay = Self::empty(layout, eviction, bytes_max);
        for number in (0..).take_while(|number| number * (VALUE_BYTES as u64) < bytes_max) {
            replay.set(&numbered_key(b"unread:", number), Layout::NoTag.value(number))?;
        }
        Ok(replay)
    }

    /// Runs the requests, and returns whether each was a hit.
    pub(super) fn run(&mut self, requests: &[u64]) -> anyhow::Result<Vec<bool>> {
        let mut hits = Vec::with_capacity(requests.len());
        let mut totals = Lookups::default();
        for &key in requests {
            if self.now.0.is_multiple_of(1_000) {
                self.engine.update_hit_curves(self.now, |_| totals);
                drop(self.engine.lanes.take_garbage());
            }
            self.now.0 += 1;
            let name = self.layout.key_name(key);
            let is_hit = self.execute(&[b"GET", &name]).context("no GET")? != b"$-1\r\n";
            if !is_hit {
                self.set(&name, self.layout.value(key))?;
            }
            *if is_hit { &mut totals.hits } else { &mut totals.misses } += 1;
            hits.push(is_hit);
        }
        Ok(hits)
    }

    pub(super) fn key_count(&self) -> u64 {
        self.engine.lanes.key_count()
    }

    pub(super) fn curve(&self) -> Option<HitCurve> {
        self.engine.hit_curves.curve(self.layout.db().bucket())
    }

    fn set(&mut self, name: &[u8], value: &[u8]) -> anyhow::Result<()> {
        let reply = self.execute(&[b"SET", name, value]).context("no SET")?;
        ensure!(reply == b"+OK\r\n", "unexpected reply: {}", reply.escape_ascii());
        Ok(())
    }

    fn execute(&mut self, args: &[&[u8]]) -> Option<&[u8]> {
        let ctx = Ctx::new(self.now, self.layout.db(), &|_| true);
        self.reply.truncate(0);
        self.engine.execute(lookup(args.first()?)?, args, &ctx, &mut self.reply);
        Some(self.reply.as_bytes())
    }
}
