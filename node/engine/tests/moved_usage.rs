//! Eviction at a shard that has received slots from another one.

use ringmaster_engine::{Cursor, Engine, Eviction, Import, UnixMs};
use ringmaster_ring::{FeatureLevel, RingEpoch, ShardId};

use crate::common::{ALL_SLOTS, NOW, always, engine_seeded, run, run_at};

const BEGUN: RingEpoch = RingEpoch(3);

/// Moves all slots to a shard that then has memory for half of the keys. Returns how many of the 100 keys in use stay.
fn used_keys_after_a_move(eviction: Eviction, level: FeatureLevel) -> usize {
    let (source, target, slots) = (Engine::new(Default::default()), engine_seeded(2), ALL_SLOTS[0]);
    source.set_feature_level(level);
    [&source, &target].iter().for_each(|engine| engine.set_maxmemory(0, eviction));
    (0..10_000).for_each(|n| _ = run(&source, &format!("SET k{n} v")));
    let later = UnixMs(NOW.0 + 10_000);
    (0..300).for_each(|n| _ = run_at(&source, &format!("GET k{}", n % 100), later));
    let position = source.log().end();
    let import = Import { slots, begun: BEGUN, from: ShardId(0), position, whole: 0, ring: BEGUN };
    target.set_now(later);
    target.begin_import(&import, &always).unwrap();
    let mut cursor = Cursor::behind(0, &slots);
    while !cursor.is_end() {
        let mut chunk = Vec::new();
        cursor = source.walk_slots(&slots, &cursor, position.seq, 1 << 16, &mut chunk).unwrap().next;
        target.import_walk(&import, &chunk, &always).unwrap().unwrap();
    }
    target.limit_memory(1);
    assert_eq!(target.evict_cycle(later, 5_000, &always), 5_000);
    (0..100).filter(|n| run_at(&target, &format!("EXISTS k{n}"), later) == "1").count()
}

#[test]
fn keys_that_were_in_use_before_a_move_are_not_evicted_after_it() {
    for eviction in [Eviction::AllKeysLru, Eviction::AllKeysLfu, Eviction::AllKeysS3Fifo] {
        assert_eq!(used_keys_after_a_move(eviction, FeatureLevel::SUPPORTED), 100, "{eviction}");
    }
    assert!(used_keys_after_a_move(Eviction::AllKeysLru, FeatureLevel(9)) < 100, "released members know no usage");
}
