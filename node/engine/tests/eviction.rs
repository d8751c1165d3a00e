//! Which keys a full engine evicts, however they are spread over slots, databases, sizes and TTLs.

use std::collections::VecDeque;

use ringmaster_engine::{BucketLimits, Ctx, Engine, Eviction, ReplyBuf, UnixMs, lookup};
use ringmaster_ring::{BucketPlacement, Database};

use crate::common::{NOW, always, digests, engine, engine_seeded, replicate, run, run_at, run_in_database};

const BUCKET: u8 = 16;
const BY_USAGE: [Eviction; 4] =
    [Eviction::AllKeysLru, Eviction::AllKeysLfu, Eviction::AllKeysS3Fifo, Eviction::AllKeysDensity];

/// A client whose requests are a millisecond apart.
pub struct Cache {
    pub engine: Engine,
    pub db: Database,
    pub now: UnixMs,
}

impl Cache {
    /// `bytes` is the bucket's quota if `bucket` is given, and the member's memory limit otherwise.
    pub fn new(eviction: Eviction, bytes: u64, bucket: Option<BucketPlacement>) -> Self {
        let engine = engine();
        engine.set_maxmemory(if bucket.is_some() { 0 } else { bytes }, eviction);
        let limits = |placement| (BUCKET, BucketLimits { bytes_max: bytes, placement, ..BucketLimits::default() });
        engine.set_buckets(&bucket.map(limits).into_iter().collect());
        Self { engine, db: bucket.map_or(Database::ZERO, |placement| Database::of_bucket(BUCKET, placement)), now: NOW }
    }

    pub fn run(&mut self, line: &str) -> String {
        self.now.0 += 1;
        run_in_database(&self.engine, self.db, line, self.now)
    }

    pub fn set(&mut self, key: &str, bytes: usize, options: &str) {
        assert_eq!(self.run(&format!("SET {key} {} {options}", "x".repeat(bytes))), "OK");
    }

    fn set_all(&mut self, prefix: &str, count: usize, options: &str) {
        (0..count).for_each(|n| self.set(&format!("{prefix}{n}"), 200, options));
    }

    fn count_present(&mut self, prefix: &str, count: usize) -> usize {
        (0..count).filter(|n| self.run(&format!("EXISTS {prefix}{n}")) == "1").count()
    }
}

/// Generates `count` key numbers with a skewed distribution: lower numbers are much more frequent.
pub fn skewed_keys(keys: u64, count: u64) -> impl Iterator<Item = u64> {
    (1..=count).map(move |n| {
        let mixed = (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 17 ^ n).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 11;
        (keys as f64).powf(mixed as f64 / (1_u64 << 53) as f64) as u64
    })
}

#[test]
fn new_keys_with_one_hash_tag_displace_the_old_keys_of_all_slots() {
    for (eviction, bucket) in BY_USAGE.into_iter().flat_map(|it| [(it, None), (it, Some(BucketPlacement::Spread))]) {
        let mut cache = Cache::new(eviction, 2 << 20, bucket);
        cache.set_all("unread:", 10_000, "");
        cache.set_all("{app}:", 1_000, "");
        // After their first second, LFU ranks all unread keys equally, so it evicts some of the new ones too.
        let kept = cache.count_present("{app}:", 1_000);
        let kept_min = if eviction == Eviction::AllKeysLfu { 870 } else { 1_000 };
        assert!(kept >= kept_min, "{kept} with {eviction} in {bucket:?}");
    }
}

#[test]
fn lfu_and_s3fifo_keep_a_part_of_a_loop_that_does_not_fit() {
    for eviction in [Eviction::AllKeysLfu, Eviction::AllKeysS3Fifo] {
        let mut cache = Cache::new(eviction, 1 << 20, None);
        for key in (0..6_500).cycle().take(4 * 6_500) {
            if cache.run(&format!("TOUCH k{key}")) == "0" {
                cache.set(&format!("k{key}"), 200, "");
            }
        }
        let next = (0..2_000).filter(|key| cache.run(&format!("EXISTS k{key}")) == "1").count();
        assert!(next > 600, "{eviction} has {next} of the loop's next keys, which LRU would all have evicted");
    }
}

#[test]
fn new_keys_of_all_slots_and_databases_displace_old_keys_with_one_hash_tag() {
    for bucket in [None, Some(BucketPlacement::Spread), Some(BucketPlacement::OneShard)] {
        let mut cache = Cache::new(Eviction::AllKeysLru, 2 << 20, bucket);
        cache.set_all("{app}:", 10_000, "");
        cache.db = cache.db.with_number(3);
        cache.set_all("new:", 1_000, "");
        assert_eq!(cache.count_present("new:", 1_000), 1_000, "{bucket:?}");
    }
}

#[test]
fn lru_misses_as_rarely_as_exact_lru_whatever_the_tags() {
    const REQUESTS: u64 = 30_000;
    for tagged_tenths in [0, 5, 10] {
        let mut cache = Cache::new(Eviction::AllKeysLru, 500_000, None);
        let mut misses = 0;
        for key in skewed_keys(30_000, REQUESTS) {
            let name = format!("{}{key:05}", if key % 10 < tagged_tenths { "{k}" } else { "key" });
            if cache.run(&format!("TOUCH {name}")) == "0" {
                misses += 1_u64;
                cache.set(&name, 200, "");
            }
        }
        let mut exact = VecDeque::new();
        let mut exact_misses = 0;
        let capacity = cache.engine.lanes.key_count() as usize;
        for key in skewed_keys(30_000, REQUESTS) {
            let found = exact.iter().position(|cached| *cached == key).and_then(|at| exact.remove(at));
            exact_misses += u64::from(found.is_none());
            exact.push_front(key);
            exact.truncate(capacity);
        }
        assert!(
            misses.abs_diff(exact_misses) < REQUESTS / 200,
            "{misses} and {exact_misses}, {tagged_tenths}/10 tagged"
        );
    }
}

#[test]
fn volatile_policies_choose_among_the_few_keys_with_a_ttl() {
    for (eviction, tag) in [(Eviction::VolatileLru, ""), (Eviction::VolatileLru, "{a}"), (Eviction::VolatileLfu, "")] {
        let mut cache = Cache::new(eviction, 2 << 20, None);
        let mut permanent = 0;
        while cache.engine.used_bytes() < 1_800_000 {
            cache.set(&format!("{tag}permanent:{permanent}"), 50, "");
            permanent += 1;
        }
        cache.set_all(&format!("{tag}session:"), 20, "EX 3600");
        for page in 0..1_000 {
            cache.set(&format!("{tag}page:{page}"), 2_000, "EX 3600");
            cache.run(&format!("GET {tag}session:{}", page % 20));
        }
        let kept = [
            cache.count_present(&format!("{tag}session:"), 20),
            cache.count_present(&format!("{tag}permanent:"), permanent),
        ];
        assert_eq!(kept, [20, permanent], "{eviction} {tag}");
    }
}

#[test]
fn volatile_ttl_evicts_the_keys_that_expire_first() {
    let mut cache = Cache::new(Eviction::VolatileTtl, 1 << 20, None);
    cache.set_all("{a}long:", 2_000, "EX 9000");
    cache.set_all("short:", 5_000, "EX 1000");
    assert_eq!(cache.count_present("{a}long:", 2_000), 2_000);
}

#[test]
fn expired_keys_are_removed_before_live_ones_are_evicted() {
    for eviction in [&BY_USAGE[..], &[Eviction::AllKeysRandom, Eviction::VolatileRandom]].concat() {
        let mut cache = Cache::new(eviction, 0, None);
        cache.set_all("live:", 5_000, "EX 9000");
        cache.set_all("brief:", 500, "EX 100");
        cache.engine.limits.set_memory_limit(cache.engine.used_bytes());
        cache.now.0 += 100_000;
        cache.set_all("later:", 450, "EX 9000");
        assert_eq!(cache.engine.removals.evicted_keys(), 0, "{eviction}");
        assert!(cache.engine.removals.expired_keys() >= 440, "{eviction}");
        let replica = engine_seeded(2);
        replicate(&cache.engine, &replica);
        assert_eq!(digests(&replica), digests(&cache.engine));
    }
}

#[test]
fn an_eviction_candidate_that_is_used_again_is_not_evicted() {
    let engine = engine();
    (0..1_000).for_each(|n| _ = run_at(&engine, &format!("SET k{n} v"), UnixMs(NOW.0 - 1_000_000 + n * 1_000)));
    engine.set_maxmemory(1, Eviction::AllKeysLru);
    assert_eq!(engine.evict_cycle(NOW, 1, &always), 1);
    assert_eq!(["GET k0", "GET k1"].map(|line| run(&engine, line)), ["(nil)", "\"v\""]);
    assert_eq!(engine.evict_cycle(NOW, 1, &always), 1);
    assert_eq!(["EXISTS k1", "EXISTS k2", "EXISTS k3"].map(|line| run(&engine, line)), ["1", "0", "1"]);
}

#[test]
fn density_misses_less_than_the_other_policies_when_sizes_differ() {
    let [lru, lfu, s3fifo, density] = BY_USAGE.map(|eviction| {
        let mut cache = Cache::new(eviction, 1 << 20, None);
        let misses = skewed_keys(10_000, 20_000).filter(|key| {
            let is_missing = cache.run(&format!("TOUCH k{key}")) == "0";
            if is_missing {
                cache.set(&format!("k{key}"), if key % 8 == 0 { 4_000 } else { 100 }, "");
            }
            is_missing
        });
        misses.count()
    });
    assert!(density < lru.min(lfu).min(s3fifo), "{density}, against {lru}, {lfu} and {s3fifo}");
}

#[test]
fn density_keeps_a_huge_value_that_is_in_use() {
    let mut cache = Cache::new(Eviction::AllKeysDensity, 6 << 20, None);
    cache.run("SETRANGE ranking 4000000 x");
    for n in 0..20_000 {
        cache.set(&format!("page:{n}"), 200, "");
        cache.now.0 += 20;
        assert_eq!(cache.run("TOUCH ranking"), "1", "after {n} pages");
    }
    assert!(cache.engine.removals.evicted_keys() > 5_000);
}

#[test]
fn a_bucket_does_not_inherit_the_sample_of_a_deleted_one() {
    let mut cache = Cache::new(Eviction::AllKeysLru, 8 << 20, Some(BucketPlacement::Spread));
    cache.set_all("old:", 30_000, "");
    assert!(cache.engine.removals.evicted_keys() > 0);
    cache.engine.set_buckets(&Default::default());
    cache.engine.empty_bucket(BUCKET, cache.now, &always);
    let limits = BucketLimits { bytes_max: 10_000, placement: BucketPlacement::OneShard, ..BucketLimits::default() };
    cache.engine.set_buckets(&[(BUCKET, limits)].into());
    cache.db = Database::of_bucket(BUCKET, BucketPlacement::OneShard);
    for n in 0..200 {
        cache.now.0 += 100;
        cache.set(&format!("new:{n:03}"), 200, "");
    }
    assert_eq!(cache.run("EXISTS new:170 new:180 new:190"), "3");
    assert!(cache.engine.bucket_use(BUCKET).bytes < 10_300);
}

#[test]
fn writes_evict_from_other_lanes_while_the_lane_with_most_keys_is_locked() {
    let mut cache = Cache::new(Eviction::AllKeysLru, 0, None);
    (0..30_000).for_each(|n| cache.set(&format!("{{app}}{n}"), 1, ""));
    cache.set("first", 30_000, "");
    cache.engine.limits.set_memory_limit(cache.engine.used_bytes() - 1);
    cache.set("second", 1, "");
    // The gate is called with the lane locked, so it can simulate a slow command.
    let write_meanwhile = |_| {
        let write = |n| run_at(&cache.engine, &format!("SETRANGE large:{n} 30000 x"), cache.now);
        let replies = std::thread::scope(|scope| scope.spawn(|| (0..20).map(write).collect::<Vec<_>>()).join());
        assert_eq!(replies.unwrap(), ["30001"; 20]);
        true
    };
    let ctx = Ctx::new(cache.now, cache.db, &write_meanwhile);
    cache.engine.execute(lookup(b"GET").unwrap(), &[b"GET", b"{app}0"], &ctx, &mut ReplyBuf::default());
    assert!(cache.engine.removals.evicted_keys() > 10);
}

#[test]
fn a_growing_string_does_not_double_its_room() {
    let engine = engine();
    run(&engine, &format!("SET k {}", "x".repeat(50_000)));
    let before = engine.used_bytes();
    assert_eq!(run(&engine, "APPEND k y"), "50001");
    assert_eq!(engine.used_bytes() - before, (56 << 10) - 50_000);
}
