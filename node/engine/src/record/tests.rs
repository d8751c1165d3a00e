//! Records round-trip, reject garbage, and keep their released bytes.

use super::*;
use crate::keyspace::EntryId;
use proptest::prelude::*;

fn bytes() -> impl Strategy<Value = &'static [u8]> {
    prop_oneof![Just(&b""[..]), Just(&b"a"[..]), Just(&b"some key"[..]), Just(&[0xff; 200][..])]
}

fn change() -> impl Strategy<Value = Change<'static>> {
    let at = prop::option::of(any::<u64>().prop_map(UnixMs));
    prop_oneof![
        (bytes(), at.clone()).prop_map(|(value, expires_at)| Change::Put { value, expires_at }),
        (any::<u64>(), bytes()).prop_map(|(offset, bytes)| Change::Splice { offset, bytes }),
        Just(Change::Del),
        at.clone().prop_map(|at| Change::Expire { at }),
        (bytes(), at).prop_map(|(field, at)| Change::HashExpire { field, at }),
        (bytes(), bytes()).prop_map(|(field, value)| Change::HashSet { field, value }),
        bytes().prop_map(|field| Change::HashDel { field }),
        (bytes(), -1e9f64..1e9).prop_map(|(member, score)| Change::ZSet { member, score }),
        bytes().prop_map(|member| Change::ZDel { member }),
        ((-1e9f64..1e9, bytes()), (-1e9f64..1e9, bytes())).prop_map(|(first, last)| Change::ZDelRange { first, last }),
        bytes().prop_map(|member| Change::SetAdd { member }),
        bytes().prop_map(|member| Change::SetDel { member }),
        (any::<u64>(), bytes()).prop_map(|(index, value)| Change::ListInsert { index, value }),
        (any::<u64>(), bytes()).prop_map(|(index, value)| Change::ListReplace { index, value }),
        (any::<u64>(), any::<u64>()).prop_map(|(index, count)| Change::ListRemove { index, count }),
        crate::keyspace::streams::change::tests::stream_change().prop_map(Change::Stream),
    ]
}

fn slots() -> impl Strategy<Value = SlotRange> {
    let slot = |number| Slot::new(number).unwrap();
    (0..ringmaster_ring::SLOT_COUNT, 0..ringmaster_ring::SLOT_COUNT)
        .prop_map(move |(one, other)| SlotRange { first: slot(one.min(other)), last: slot(one.max(other)) })
}

fn import() -> impl Strategy<Value = Import> {
    (slots(), any::<[u64; 4]>(), any::<u16>(), any::<u16>()).prop_map(
        |(slots, [started_in, epoch, seq, ring], from, slots_done)| Import {
            slots,
            started_in: RingEpoch(started_in),
            from: ShardId(from),
            position: Position { epoch: ShardEpoch(epoch), seq: Seq(seq) },
            slots_done,
            ring: RingEpoch(ring),
        },
    )
}

fn database() -> impl Strategy<Value = Database> {
    prop::sample::select(vec![0_u16, 2, 215, 0x0110, 0x1fd7]).prop_map(|number| number.try_into().unwrap())
}

fn effect() -> impl Strategy<Value = Effect<'static>> {
    let db = || prop::option::of(database());
    prop_oneof![
        9 => (database(), bytes(), change()).prop_map(|(db, key, change)| Effect::Keyed { db, key, change }),
        1 => (database(), bytes(), prop::sample::select(&UsageKind::ALL[..]), any::<(u8, u64)>()).prop_map(
            |(db, key, kind, (count, idle_ticks))| {
                Effect::Usage { db, key, hint: UsageHint { kind, count, idle_ticks } }
            }
        ),
        1 => ((database(), bytes()), (database(), bytes()), any::<bool>())
            .prop_map(|(from, to, is_copy)| Effect::Transfer(Transfer { from, to, is_copy })),
        1 => any::<[u8; 2]>().prop_map(|pair| Effect::Swap(pair.map(|number| Database::ZERO.with_number(number)))),
        1 => db().prop_map(|db| Effect::Flush { db }),
        1 => (db(), slots()).prop_map(|(db, slots)| Effect::FlushSlots { db, slots }),
        1 => slots().prop_map(|slots| Effect::EmptySlots { slots }),
        1 => import().prop_map(Effect::Import),
        1 => any::<u64>().prop_map(|ring| Effect::KnownRing(RingEpoch(ring))),
        2 => receipt_change().prop_map(Effect::Receipts),
    ]
}

fn receipt_change() -> impl Strategy<Value = ReceiptChange<'static>> {
    prop_oneof![
        (any::<(SessionId, u32, u64, u32, u64)>(), bytes()).prop_map(
            |((session, attempt, offset, part, unanswered_bytes), reply)| {
                ReceiptChange::Add(Receipt { session, attempt, offset, part, unanswered_bytes, reply })
            }
        ),
        any::<(SessionId, u32)>().prop_map(|(session, attempt)| ReceiptChange::Fence { session, attempt }),
        (slots(), any::<u64>()).prop_map(|(slots, at)| ReceiptChange::Horizon { slots, at: UnixMs(at) }),
    ]
}

proptest! {
    #[test]
    fn effects_round_trip_through_a_record(expected in prop::collection::vec(effect(), 0..12)) {
        let mut writer = RecordWriter::default();
        expected.iter().for_each(|effect| writer.push(effect));
        let framed = writer.finish(<[u8]>::to_vec);
        prop_assert!(writer.is_empty());
        let (content, rest) = split_frame(&framed).unwrap();
        prop_assert!(rest.is_empty());
        let found: Result<Vec<_>, _> = effects(content).collect();
        prop_assert_eq!(found.unwrap(), expected);
    }

    #[test]
    fn a_record_may_hold_the_contents_of_others(parts in prop::collection::vec(prop::collection::vec(effect(), 1..5), 1..5)) {
        let mut writer = RecordWriter::default();
        parts.iter().for_each(|part| writer.push_content(&content(part)));
        writer.push(&Effect::Keyed { db: Database::ZERO, key: b"a", change: Change::Del });
        let found: Result<Vec<_>, _> = effects(writer.content()).collect();
        let last = Effect::Keyed { db: Database::ZERO, key: b"a", change: Change::Del };
        prop_assert_eq!(found.unwrap(), parts.into_iter().flatten().chain([last]).collect::<Vec<_>>());
    }

    #[test]
    fn garbage_is_an_error_and_no_panic(content in prop::collection::vec(any::<u8>(), 0..60)) {
        let _ = effects(&content).count();
        let mut versioned = vec![VERSION];
        versioned.extend(content);
        let _ = effects(&versioned).count();
    }
}

#[test]
fn a_record_of_a_later_version_is_refused_whole() {
    let found: Vec<_> = effects(&[9, op::FLUSH_ALL]).collect();
    assert_eq!(found, [Err(BadRecord::Version(9))]);
}

/// Old and new releases copy each other's data in every upgrade, so the bytes of format version 1 must never
/// change.
#[test]
fn records_of_version_1_are_these_bytes() {
    use StreamChange as S;
    let v = &b"v"[..];
    let f = &b"f"[..];
    let g = &b"g"[..];
    let c = &b"c"[..];
    let at = UnixMs(300);
    let id = EntryId { ms: 300, seq: 1 };
    let keyed: &[(Change<'_>, u8, &[u8])] = &[
        (Change::Put { value: v, expires_at: None }, 1, b"\x01v"),
        (Change::Put { value: v, expires_at: Some(at) }, 2, b"\xac\x02\x01v"),
        (Change::Splice { offset: 300, bytes: v }, 3, b"\xac\x02\x01v"),
        (Change::Del, 4, b""),
        (Change::Expire { at: Some(at) }, 5, b"\xac\x02"),
        (Change::Expire { at: None }, 6, b""),
        (Change::HashSet { field: f, value: v }, 7, b"\x01f\x01v"),
        (Change::HashDel { field: f }, 8, b"\x01f"),
        (Change::ZSet { member: f, score: 1.0 }, 9, b"\0\0\0\0\0\0\xf0\x3f\x01f"),
        (Change::ZDel { member: f }, 10, b"\x01f"),
        (Change::SetAdd { member: f }, 11, b"\x01f"),
        (Change::SetDel { member: f }, 12, b"\x01f"),
        (Change::ListInsert { index: 300, value: v }, 13, b"\xac\x02\x01v"),
        (Change::ListReplace { index: 300, value: v }, 14, b"\xac\x02\x01v"),
        (Change::ListRemove { index: 300, count: 1 }, 15, b"\xac\x02\x01"),
        (Change::HashExpire { field: f, at: Some(at) }, 19, b"\xac\x02\x01f"),
        (Change::HashExpire { field: f, at: None }, 20, b"\x01f"),
        (Change::Stream(S::Add { id, fields: v }), 18, b"\x01\xac\x02\x01\x01v"),
        (Change::Stream(S::Delete { id }), 18, b"\x02\xac\x02\x01"),
        (Change::Stream(S::Trim { before: id }), 18, b"\x03\xac\x02\x01"),
        (Change::Stream(S::Meta { last_id: id, added: 7, deleted_max: id }), 18, b"\x04\xac\x02\x01\x07\xac\x02\x01"),
        (Change::Stream(S::Group { group: g, last_id: id, read: Some(7) }), 18, b"\x05\x01g\xac\x02\x01\x01\x07"),
        (Change::Stream(S::GroupDelete { group: g }), 18, b"\x06\x01g"),
        (
            Change::Stream(S::Consumer { group: g, consumer: c, seen_ms: 7, active_ms: None }),
            18,
            b"\x07\x01g\x01c\x07\0",
        ),
        (Change::Stream(S::ConsumerDelete { group: g, consumer: c }), 18, b"\x08\x01g\x01c"),
        (
            Change::Stream(S::Pending { group: g, consumer: c, id, delivered_ms: 7, deliveries: 8 }),
            18,
            b"\x09\x01g\x01c\xac\x02\x01\x07\x08",
        ),
        (Change::Stream(S::PendingDelete { group: g, id }), 18, b"\x0a\x01g\xac\x02\x01"),
    ];
    for (change, op, operands) in keyed {
        let expected = [&[1, *op, 2, 1, b'k'], *operands].concat();
        assert_eq!(
            content(&[Effect::Keyed { db: Database::from_byte(2), key: b"k", change: *change }]),
            expected,
            "{change:?}"
        );
    }
    let twice =
        [Change::Del, Change::Del].map(|change| Effect::Keyed { db: Database::from_byte(2), key: b"k", change });
    assert_eq!(content(&twice), [1, 4, 2, 1, b'k', 0x84]);
    let script = |is_pinned| Effect::Script { body: b"b", is_pinned };
    let others = [
        Effect::Flush { db: Some(Database::from_byte(2)) },
        Effect::Flush { db: None },
        script(false),
        script(true),
        Effect::FlushScripts,
        Effect::Libraries { change: b"b" },
    ];
    assert_eq!(content(&others), b"\x01\x10\x02\x11\x40\x01b\x41\x01b\x42\x43\x01b");
    let slots = SlotRange { first: Slot::new(1).unwrap(), last: Slot::new(300).unwrap() };
    let import = Import {
        slots,
        started_in: RingEpoch(2),
        from: ShardId(3),
        position: Position { epoch: ShardEpoch(4), seq: Seq(300) },
        slots_done: 5,
        ring: RingEpoch(6),
    };
    let of_slots = [
        Effect::FlushSlots { db: None, slots },
        Effect::FlushSlots { db: Some(Database::from_byte(2)), slots },
        Effect::EmptySlots { slots },
        Effect::Import(import),
        Effect::KnownRing(RingEpoch(300)),
    ];
    let expected: [&[u8]; 6] = [
        b"\x01",
        b"\x50\0\x01\xac\x02",
        b"\x50\x03\x01\xac\x02",
        b"\x51\x01\xac\x02",
        b"\x52\x01\xac\x02\x02\x03\x04\xac\x02\x05\x06",
        b"\x53\xac\x02",
    ];
    assert_eq!(content(&of_slots), expected.concat());
    let hint = UsageHint { kind: UsageKind::Density, count: 7, idle_ticks: 300 };
    let usage = Effect::Usage { db: Database::from_byte(2), key: b"k", hint };
    assert_eq!(content(&[usage, usage]), b"\x01\x18\x02\x01k\x03\x07\xac\x02\x98\x03\x07\xac\x02");
}

#[test]
fn key_operations_of_level_14_are_these_bytes() {
    let [two, three] = [2, 3].map(Database::from_byte);
    let transfer = |is_copy| Effect::Transfer(Transfer { from: (three, b"f"), to: (two, b"k"), is_copy });
    let all = [transfer(false), transfer(true), Effect::Swap([two, three])];
    assert_eq!(content(&all), b"\x01\x19\x02\x01k\x03\x01f\x9a\x03\x01f\x1b\x02\x03");
    let change = Change::ZDelRange { first: (0.0, b"a"), last: (1.0, b"b") };
    let range = b"\x01\x1c\x02\x01k\0\0\0\0\0\0\0\0\x01a\0\0\0\0\0\0\xf0\x3f\x01b";
    assert_eq!(content(&[Effect::Keyed { db: two, key: b"k", change }]), range);
}

#[test]
fn receipts_of_level_16_are_these_bytes() {
    let session = *b"0123456789abcdef";
    let all = [
        ReceiptChange::Add(Receipt { session, attempt: 1, offset: 300, part: 2, unanswered_bytes: 3, reply: b":7" }),
        ReceiptChange::Fence { session, attempt: 4 },
        ReceiptChange::Horizon { slots: SlotRange::new(1, 2).unwrap(), at: UnixMs(5) },
    ];
    let bytes = b"\x01\x560123456789abcdef\x01\xac\x02\x02\x03\x02:7\x570123456789abcdef\x04\x58\x01\x02\x05";
    assert_eq!(content(&all.map(Effect::Receipts)), bytes);
}

#[test]
fn the_usage_that_level_10_wrote_is_skipped() {
    let read = |content| effects(content).collect::<Result<Vec<_>, _>>();
    let del = Effect::Keyed { db: Database::from_byte(2), key: b"k", change: Change::Del };
    assert_eq!(read(b"\x01\x17\x02\x01k\x07\0\0\0\x84\x97\x07\0\0\0"), Ok(vec![del]));
    assert_eq!(read(b"\x01\x17\x02\x01k\x07\0\0"), Err(BadRecord::Short));
}

#[test]
fn databases_of_level_11_are_these_bytes() {
    let db = Database::of_bucket(17, ringmaster_ring::BucketPlacement::OneShard).with_number(2);
    let slots = SlotRange::new(1, 2).unwrap();
    let del = |db| Effect::Keyed { db, key: b"k", change: Change::Del };
    let cases: [(Effect<'_>, &[u8]); 6] = [
        (del(Database::from_byte(17)), b"\x01\x04\x11\x01k"),
        (del(Database::from_byte(17).with_number(1)), b"\x01\x04\xe1\x11\x01k"),
        (del(db), b"\x01\x04\xf2\x11\x01k"),
        (Effect::Flush { db: Some(db) }, b"\x01\x10\xf2\x11"),
        (Effect::FlushSlots { db: Some(db), slots }, b"\x01\x50\x92\x24\x01\x02"),
        (Effect::FlushTag { db, tag: *b"tag-hash", slots }, b"\x01\x54\xf2\x11tag-hash\x01\x02"),
    ];
    for (effect, bytes) in cases {
        assert_eq!(content(&[effect]), bytes);
        assert_eq!(effects(bytes).collect::<Vec<_>>(), [Ok(effect)]);
    }
    for unknown in [&b"\x01\x10\xd8"[..], b"\x01\x10\xf2\x03", b"\x01\x10\xf2"] {
        assert!(effects(unknown).next().unwrap().is_err(), "{unknown:?}");
    }
}

fn content(effects: &[Effect<'_>]) -> Vec<u8> {
    let mut writer = RecordWriter::default();
    effects.iter().for_each(|effect| writer.push(effect));
    writer.finish(|framed| split_frame(framed).unwrap().0.to_vec())
}
