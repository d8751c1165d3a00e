//! Restores: one engine's scan chunks and records are split into batches by slot, and applied to other engines.

use std::collections::BTreeMap;

use crate::common::*;
use proptest::prelude::*;
use ringmaster_engine::{BadRecord, BucketLimits, Cursor, Engine, PieceBuilder, UnixMs};
use ringmaster_ring::{Seq, Slot, SlotRange};

/// Returns the whole log of `source`, restricted to `slots`, as one batch to restore.
fn log_of(source: &Engine, slots: SlotRange, buckets: &[(u8, u8)]) -> bytes::Bytes {
    let mut builder = PieceBuilder::new(vec![slots], buckets.iter().copied().collect());
    let mut seq = Seq(0);
    while let Some(batch) = source.log().read_after(seq, 1_000).unwrap() {
        builder.add_records(&batch).unwrap();
        seq = batch.last;
    }
    builder.take_piece()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24 / crate::SEARCH_DIVISOR))]

    #[test]
    fn shards_with_other_seeds_and_their_replicas_get_the_data_as_of_the_end_of_the_scan(
        before in prop::collection::vec(writes::command(), 0..20),
        meanwhile in prop::collection::vec(writes::command(), 0..60),
        compresses in any::<bool>(),
    ) {
        let source = engine();
        let thirds = SlotRange::split(3);
        let targets = engines_seeded([2, 3, 4]);
        let mut builders: Vec<PieceBuilder> = thirds.iter().map(|slots| PieceBuilder::new(vec![*slots], BTreeMap::new())).collect();
        before.iter().for_each(|line| drop(run(&source, line)));
        let mut cursor = Cursor::start();
        let mut sent = source.log().end().seq;
        let mut meanwhile = meanwhile.iter();
        while !cursor.is_end() {
            let mut chunk = Vec::new();
            let scanned = source.scan_chunk(&cursor, sent, 300, &mut chunk).unwrap();
            while let Some(batch) = source.log().read_through(sent, scanned.at.seq, 1_000).unwrap() {
                let filtered = source.filter(&batch, &mut cursor).unwrap();
                builders.iter_mut().for_each(|builder| builder.add_records(&filtered).unwrap());
                sent = batch.last;
            }
            cursor = scanned.next;
            for (builder, target) in builders.iter_mut().zip(&targets) {
                builder.add_chunk(&chunk).unwrap();
                target.restore(&builder.take_piece(), &always).unwrap().unwrap();
            }
            if scanned.entries > 0 && !cursor.is_end() {
                meanwhile.by_ref().take(2).for_each(|line| drop(run(&source, line)));
                if compresses {
                    compress_eagerly(&source, UnixMs(NOW.0 + sent.0), usize::MAX, false);
                }
            }
        }
        for (slots, target) in thirds.iter().zip(&targets) {
            let own = Slot::all().map(|slot| if slots.contains(slot) { source.lanes.slot_digest(slot) } else { 0 });
            let replica = engine_seeded(5);
            replicate(target, &replica);
            prop_assert!(digests(target) == own.collect::<Vec<_>>() && digests(&replica) == digests(target));
        }
    }
}

#[test]
fn a_flush_affects_only_the_slots_of_its_shard_and_a_bucket_is_renumbered() {
    let other = engine();
    let source = engine();
    let target = engine();
    let halves = SlotRange::split(2);
    let limits = BucketLimits { bytes_max: 1 << 20, ..BucketLimits::default() };
    source.set_buckets(&[(16, limits), (17, limits)].into());
    // The keys b and c lie in the first half, and a in the second.
    run(&other, "SET a kept");
    for (db, line) in
        [(0, "SET b flushed"), (0, "FLUSHALL"), (16, "SET b 1 TAGS 1 t"), (16, "SET c 2"), (17, "SET b left-out")]
    {
        assert_eq!(run_in(&source, db, line, NOW), "OK");
    }
    assert!(flush_tag(&source, 16, &ALL_SLOTS, "t"));
    target.restore(&log_of(&other, halves[1], &[]), &always).unwrap();
    target.restore(&log_of(&source, halves[0], &[(16, 20)]), &always).unwrap();
    let reads = [(0, "GET a"), (0, "GET b"), (20, "GET b"), (20, "GET c"), (16, "GET c"), (17, "GET b")];
    assert_eq!(
        reads.map(|(db, line)| run_in(&target, db, line, NOW)),
        ["\"kept\"", "(nil)", "(nil)", "\"2\"", "(nil)", "(nil)"]
    );
    target.begin_restore(&always).unwrap();
    assert_eq!(target.lanes.key_count(), 0);
}

#[test]
fn a_conflicting_piece_leaves_the_primary_equal_to_its_replicas() {
    let list = engine();
    let text = engine();
    let target = engine();
    let replica = engine();
    run(&text, "SET a text");
    ["SET b 1", "RPUSH a element"].iter().for_each(|line| drop(run(&list, line)));
    target.restore(&log_of(&text, ALL_SLOTS[0], &[]), &always).unwrap();
    assert_eq!(target.restore(&log_of(&list, ALL_SLOTS[0], &[]), &always), Err(BadRecord::Diverged.into()));
    replicate(&target, &replica);
    assert!(digests(&replica) == digests(&target));
}

#[test]
fn a_write_beyond_the_maximum_string_length_is_refused() {
    let mut builder = PieceBuilder::new(SlotRange::split(1), BTreeMap::new());
    let target = engine();
    // A chunk that writes one byte at an offset of 2^54.
    builder.add_chunk(b"\x01\x03\x00\x01\xfe\xff\xff\xff\xff\xff\xff\x1f\x01e").unwrap();
    assert_eq!(target.restore(&builder.take_piece(), &always), Err(BadRecord::Diverged.into()));
    assert_eq!(target.lanes.key_count(), 0);
}
