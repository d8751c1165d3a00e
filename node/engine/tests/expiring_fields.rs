//! Expiring hash fields: their replication, their removal by the expiry cycle, and their memory cost.

use crate::common::{NOW, always, digests, engine, replicate, run, run_at};
use ringmaster_engine::{Cursor, UnixMs};

fn later(ms: u64) -> UnixMs {
    UnixMs(NOW.0 + ms)
}

#[test]
fn expired_fields_are_hidden_at_once_and_deleted_by_a_record() {
    let primary = engine();
    let copy = engine();
    run(&primary, "HSETEX h PX 100 FIELDS 2 a 1 b 2");
    run(&primary, "HSET h c 3");
    run(&primary, "HSETEX gone PX 100 FIELDS 1 a 1");
    replicate(&primary, &copy);
    for side in [&primary, &copy] {
        assert_eq!(run_at(side, "HGETALL h", later(100)), "[\"c\" \"3\"]");
        assert_eq!(run_at(side, "HGETALL h", later(99)).len(), "[\"a\" \"1\" \"b\" \"2\" \"c\" \"3\"]".len());
        assert_eq!(run_at(side, "EXISTS h gone", later(100)), "2", "reading deletes nothing");
    }
    assert_eq!(primary.expire_cycle(later(99), 1_000, &always), 0);
    assert_eq!(primary.expire_cycle(later(100), 1_000, &always), 3);
    replicate(&primary, &copy);
    assert_eq!(digests(&copy), digests(&primary));
    assert_eq!((run(&copy, "EXISTS gone"), run(&copy, "HLEN h")), ("0".to_owned(), "1".to_owned()));
}

#[test]
fn expiry_cycles_respect_their_budget_and_remove_every_field() {
    let engine = engine();
    for key in 0..3 {
        let fields: Vec<String> = (0..500).map(|field| format!("f{field} v")).collect();
        run(&engine, &format!("HSETEX {{one}}{key} PX 100 FIELDS 500 {}", fields.join(" ")));
    }
    run(&engine, "HSET {one}0 stays v");
    let mut removed = 0;
    let mut cycles = 0;
    while removed < 1_500 {
        let in_cycle = engine.expire_cycle(later(100), 70, &always);
        assert!(in_cycle <= 70, "{in_cycle} of a budget of 70");
        removed += in_cycle;
        cycles += 1;
        assert!(cycles < 100, "{removed} after {cycles} cycles");
    }
    assert_eq!(engine.lanes.key_count(), 1);
}

#[test]
fn only_hashes_with_expiring_fields_use_extra_memory() {
    for fields in [3, 100, 1_000] {
        let engine = engine();
        let pairs: Vec<String> = (0..fields).map(|field| format!("field-{field} value")).collect();
        run(&engine, &format!("HSET h {}", pairs.join(" ")));
        let before = engine.used_bytes();
        run(&engine, "HEXPIRE h 100 FIELDS 2 field-0 field-1");
        let with_expiry = engine.used_bytes();
        assert!(with_expiry > before && with_expiry < before + 600, "{before} became {with_expiry}");
        run(&engine, "HPERSIST h FIELDS 2 field-0 field-1");
        // The next write packs a small hash back into its entry.
        run(&engine, "HSET h field-0 value");
        run(&engine, "HDEL h field-1");
        run(&engine, "HSET h field-1 value");
        assert!(engine.used_bytes() <= before, "{before} became {}", engine.used_bytes());
        run(&engine, "HEXPIRE h 100 FIELDS 1 field-0");
        run(&engine, "DEL h");
        assert_eq!(engine.used_bytes(), 0);
    }
}

#[test]
fn field_expiries_survive_copy_rename_and_full_sync() {
    let synced = engine();
    let engine = engine();
    run(&engine, "HSET h a 1 b 2");
    run(&engine, "HPEXPIRE h 5000 FIELDS 1 a");
    run(&engine, "COPY h {h}copied");
    run(&engine, "RENAME {h}copied {h}renamed");
    let mut cursor = Cursor::start();
    let mut chunk = Vec::new();
    while !cursor.is_end() {
        chunk.clear();
        cursor = engine.scan_chunk(&cursor, engine.log().end().seq, 10, &mut chunk).unwrap().next;
        synced.apply_chunk(&chunk).unwrap();
    }
    for side in [&engine, &synced] {
        for key in ["h", "{h}renamed"] {
            assert_eq!(run(side, &format!("HPTTL {key} FIELDS 2 a b")), "[5000 -1]");
        }
    }
    // The expiry cycle also finds the field in both hashes.
    assert_eq!(engine.expire_cycle(later(5_000), 100, &always), 2);
    assert_eq!(synced.expire_cycle(later(5_000), 100, &always), 2);
}
