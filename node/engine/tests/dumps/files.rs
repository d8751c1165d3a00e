//! Reading intact and damaged RDB files. Each file was written by the server in its name, and also seeds the fuzzer.

use std::io::{BufRead, BufReader, Read};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use ringmaster_engine::{BadRdb, Engine, Pieces, Protocol, RdbKey, RdbReader, UnixMs};
use ringmaster_ring::{ShardId, SlotRange};

use crate::common::*;

const REDIS_6: &[u8] = include_bytes!("../../../../fuzz/seeds/rdb_files/redis-6.2.rdb");
const REDIS_8: &[u8] = include_bytes!("../../../../fuzz/seeds/rdb_files/redis-8.8.rdb");
const VALKEY_9: &[u8] = include_bytes!("../../../../fuzz/seeds/rdb_files/valkey-9.1.rdb");
/// A cluster node that owns the key `a`, and is importing the slot of `b`.
const IMPORTING: &[u8] = include_bytes!("../../../../fuzz/seeds/rdb_files/valkey-9.1-importing.rdb");
const FILES: &[&[u8]] = &[REDIS_6, REDIS_8, VALKEY_9, IMPORTING];

type ShardPieces = Vec<(ShardId, Bytes)>;

fn one_shard() -> Pieces {
    Pieces::new([(ShardId(0), &ALL_SLOTS[..])])
}

fn read_filtered(
    mut input: impl BufRead,
    mut pieces: Pieces,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<ShardPieces, BadRdb> {
    let mut reader = RdbReader::new(&mut input)?;
    let mut sent = Vec::new();
    while let Some(key) = reader.next_key()? {
        if is_wanted(key.name) {
            reader.read_value(&mut pieces, &mut |shard, piece| sent.push((shard, piece)))?;
        }
    }
    Ok([sent, pieces.take_all()].concat())
}

fn read(input: impl BufRead) -> Result<ShardPieces, BadRdb> {
    read_filtered(input, one_shard(), |key| !key.starts_with(b"foreign:"))
}

fn load(pieces: &[(ShardId, Bytes)]) -> Engine {
    let engine = engine();
    for (_, piece) in pieces {
        engine.restore(piece, &always).unwrap().unwrap();
    }
    engine
}

fn without_checksum(body: &[u8]) -> Vec<u8> {
    [b"REDIS0014", body, b"\xff", &[0; 8]].concat()
}

#[test]
fn every_server_gives_the_same_values() {
    let long = "x".repeat(70);
    let expected = engine();
    let writes = format!(
        "SET string {long}; SET int -300 PXAT 4102444800000; RPUSH list a 7 {long}; PEXPIREAT list 4102444800000; \
         SADD ints 1 70000; SADD set a b; SADD wide-set {long}; HSET hash a 1 b 2; HSET wide-hash a 1 b {long} c 3; \
         ZADD zset 1.5 a; ZADD wide-zset inf {long}; SET moved 1; MOVE moved 3"
    );
    let field_expiries = "HPEXPIREAT hash 4102444800000 FIELDS 1 a; HPEXPIREAT wide-hash 4102444800000 FIELDS 1 a; \
         HPEXPIREAT wide-hash 4102444800500 FIELDS 1 c";
    for (file, more_writes) in [(REDIS_6, &*writes), (REDIS_8, field_expiries), (VALKEY_9, field_expiries)] {
        more_writes.split("; ").for_each(|line| drop(run(&expected, line)));
        let loaded = load(&read(file).unwrap());
        assert_eq!(run(&loaded, "XLEN stream"), "2");
        assert_eq!(run(&loaded, "XACK stream g 1-1 2-1"), "2");
        run(&loaded, "DEL stream idempotent");
        assert!(digests(&loaded) == digests(&expected), "{}", file[..9].escape_ascii());
    }
}

#[test]
fn a_file_is_read_exactly_to_its_end_with_any_buffer_size() {
    for (file, capacity) in FILES.iter().flat_map(|file| [1, 7, 4_096].map(|capacity| (*file, capacity))) {
        let stream = [file, b"commands"].concat();
        let mut input = BufReader::with_capacity(capacity, &stream[..]);
        assert_eq!(read(&mut input).unwrap(), read(file).unwrap());
        assert_eq!(std::io::read_to_string(input).unwrap(), "commands");
    }
}

#[test]
fn metadata_is_known_before_the_first_key() {
    let mut input = REDIS_8;
    let mut reader = RdbReader::new(&mut input).unwrap();
    assert!(!reader.is_empty().unwrap());
    assert_eq!((reader.aux("redis-ver"), reader.libraries().len()), (Some("8.8.0"), 1));
    assert_eq!(std::iter::from_fn(|| reader.next_key().unwrap().map(drop)).count(), 16);
}

#[test]
fn every_truncation_and_every_changed_byte_is_detected() {
    for at in 0..REDIS_8.len() {
        assert!(matches!(read(&REDIS_8[..at]), Err(BadRdb::Cut(bytes)) if bytes == at as u64), "cut at {at}");
        let mut changed = REDIS_8.to_vec();
        changed[at] ^= 0x10;
        assert!(read(&changed[..]).is_err(), "changed at {at}");
    }
}

/// No server that writes these versions is packaged yet, so the bytes follow the description of the format.
#[test]
fn hash_templates_of_redis_8_10_become_plain_hashes() {
    let names = b"\x0d\x0d\0\0\0\x02\0\x81a\x02\x81b\x02\xff";
    let values = b"\x0e\x0e\0\0\0\x03\0\x07\x01\x01\x01\x81x\x02\xff";
    let file: [&[u8]; 9] = [
        b"REDIS0015\xf2\x07\x02\x01a\x01b\x1e\x02h1",
        values,
        b"\x20\x02h2\x07\xc0\x01\x01x\x1d\x02h3\0",
        names,
        values,
        b"\x1f\x02h4\x01\x02\x01a\x01b",
        b"\xc0\x01\x01x",
        b"\xff",
        &[0; 8],
    ];
    let engine = load(&read(&file.concat()[..]).unwrap());
    let dump = [&b"\x1d\0"[..], names, values, b"\x0f\0", &[0; 8]].concat();
    let mut pieces = one_shard();
    pieces.put_dump(RdbKey { db: 0, name: b"h5", expires_at: None }, &dump, b"").unwrap();
    pieces.take_all().iter().for_each(|(_, piece)| _ = engine.restore(piece, &always).unwrap().unwrap());
    for key in ["h1", "h2", "h3", "h4", "h5"] {
        assert_eq!(run(&engine, &format!("HGETALL {key}")), r#"["a" "1" "b" "x"]"#, "{key}");
    }
    assert!(read(&[b"REDIS0015\x1e\x02h1", &values[..]].concat()[..]).is_err(), "the template is missing");
    assert!(read(&[&b"VALKEY081\0\x01k\x01v\xff"[..], &[0; 8]].concat()[..]).is_ok());
}

#[test]
fn a_refusal_names_its_cause() {
    let refusal = |file: &[u8], key_suffix: &str| {
        read_filtered(file, one_shard(), |key| key.ends_with(key_suffix.as_bytes())).unwrap_err().to_string()
    };
    for (message, cause) in [
        (refusal(b"REDIS0016", ""), "RDB version 16 is newer"),
        (refusal(b"VALKEY082", ""), "RDB version 82 is newer"),
        (refusal(b"<html>\n<head>", ""), r#"it begins with "<html>\n<h""#),
        (refusal(REDIS_8, "vectors"), r#""foreign:vectors" holds a value of the module type vectorset"#),
        (refusal(REDIS_8, "array"), r#""foreign:array" holds an array"#),
        (refusal(&without_checksum(b"\xfe\x10\0\x02k\n\x01v"), ""), r#""k\n" is in database 16"#),
        (refusal(&without_checksum(b"\x63\x01k"), ""), "type 99 is unknown"),
        (refusal(&without_checksum(b"\x14\x01k\x01x"), ""), r#"invalid value of the key "k""#),
        (refusal(&without_checksum(b"\0\x01k\x80\xff\0\0\0"), ""), "above 512 MiB"),
    ] {
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn auxiliary_module_data_and_empty_collections_are_skipped() {
    let module_aux = b"\xf7\x01\x02\x02\x03abcd\x04abcdefgh\0";
    let empty_set = b"\xfd\0\0\0\x70\x02\x01e\0";
    let file = without_checksum(&[&module_aux[..], empty_set, b"\xf3\x01meta\x05\x01x\0", b"\0\x01k\x01v"].concat());
    let loaded = load(&read(&file[..]).unwrap());
    assert_eq!((loaded.lanes.key_count(), &*run(&loaded, "TTL k")), (1, "-1"));
}

#[test]
fn keys_of_an_unfinished_slot_import_are_left_to_their_owner() {
    let loaded = load(&read(IMPORTING).unwrap());
    assert_eq!((loaded.lanes.key_count(), &*run(&loaded, "EXISTS a")), (1, "1"));
}

#[test]
fn a_large_collection_spans_pieces_of_its_own_shard() {
    // A list of 3,000 elements with 1,000 bytes each.
    let elements = [&b"\x43\xe8"[..], &[b'x'; 1_000]].concat().repeat(3_000);
    let file = b"REDIS0004\x01\x01a\x4b\xb8".chain(&elements[..]).chain(&b"\xff"[..]);
    let thirds = SlotRange::split(3);
    let sent = read_filtered(file, Pieces::new((0..).map(ShardId).zip(thirds.chunks(1))), |_| true).unwrap();
    assert!(sent.iter().all(|(shard, piece)| *shard == ShardId(2) && piece.len() < 1_100_000));
    assert_eq!(run(&load(&sent), "LLEN a"), "3000");
}

#[test]
fn a_dump_replaces_a_key_of_any_type() {
    let source = load(&read(VALKEY_9).unwrap());
    let mut pieces = one_shard();
    pieces.put_string(b"k", b"v", 7, None);
    for key in ["hash", "list", "list"] {
        let dump = super::bulk(&execute_raw(&source, &words(&format!("DUMP {key}")), NOW, Protocol::Resp2).1);
        let key = ringmaster_engine::RdbKey { db: 0, name: b"k", expires_at: Some(UnixMs(NOW.0 + 5)) };
        pieces.put_dump(key, &dump, &[]).unwrap();
    }
    let loaded = load(&pieces.take_all());
    assert_eq!([run(&loaded, "LLEN k"), run(&loaded, "PTTL k")], ["3", "5"]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(1_000) })]

    #[test]
    fn a_damaged_file_without_a_checksum_is_refused_or_loads(
        file in select(FILES),
        changes in prop::collection::vec(any::<(Index, u8)>(), 1..4),
    ) {
        let mut file = file[..file.len() - 8].to_vec();
        changes.iter().for_each(|(at, byte)| *at.get_mut(&mut file) = *byte);
        file.extend([0; 8]);
        let whole = read(&file[..]).ok();
        prop_assert_eq!(&read(BufReader::with_capacity(3, &file[..])).ok(), &whole);
        if let Some(pieces) = whole {
            load(&pieces);
        }
    }
}
