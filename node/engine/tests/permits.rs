//! A member that may only read changes neither its data nor its log.

use ringmaster_engine::{
    Access, BadRecord, BucketLimits, CacheChange, Ctx, Engine, Eviction, ExecOutcome, Handler, QueuedScript, ReplyBuf,
    ScriptCall, ScriptTxn, TransactionHooks, TxnCommand, UnixMs, commands, lookup, tag_of,
};
use ringmaster_ring::{Database, RingEpoch, Seq};

use crate::common::{ALL_SLOTS, NOW, always, digests, engine, replicate, run, run_in, words};

const BUCKET: u8 = 16;
const LATER: UnixMs = UnixMs(NOW.0 + 1_000);
const VALUES: [&str; 10] = [
    "SET {k}string 1 TAGS 1 tag",
    "SET {k}expired 1 PX 1",
    "HSET {k}hash 0 v 1 v",
    "HPEXPIRE {k}hash 1 FIELDS 1 1",
    "RPUSH {k}list 2 1",
    "SADD {k}set 1",
    "GEOADD {k}geo 1 1 1",
    "PFADD {k}counter 1",
    "XADD {k}stream 2 f v",
    "XGROUP CREATE {k}stream g 0",
];

fn only_reads(access: Access) -> bool {
    access == Access::Read
}

/// Runs `work` in an ordinary database and in a bucket. Both are above their memory limits and contain expired data.
fn assert_changes_nothing(mut work: impl FnMut(&Engine, &Ctx<'_>)) {
    let engine = engine();
    let set_quota = |bytes_max| engine.set_buckets(&[(BUCKET, BucketLimits { bytes_max, ..<_>::default() })].into());
    set_quota(1 << 20);
    for db in [0, BUCKET] {
        VALUES.iter().for_each(|line| assert!(!run_in(&engine, db, line, NOW).starts_with("(error)"), "{line}"));
    }
    set_quota(100);
    engine.set_maxmemory(200, Eviction::AllKeysLru);
    let end = engine.log().end();
    let keys = engine.lanes.key_count();
    let data = digests(&engine);
    for db in [0, BUCKET].map(Database::from_byte) {
        work(&engine, &Ctx::new(LATER, db, &only_reads));
    }
    assert_eq!((engine.log().end(), engine.lanes.key_count()), (end, keys));
    assert!(digests(&engine) == data);
}

#[test]
fn a_read_only_script_evicts_nothing_at_a_replica_or_a_primary() {
    let call = ScriptCall {
        keys: &[b"{k}list"],
        new_body: Some(b"body"),
        bucket: None,
        access: Access::Read,
        uses_only_declared_keys: true,
        one_slot: false,
    };
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        txn.call(lookup(b"llen").unwrap(), &[b"llen", b"{k}list"], reply);
    };
    assert_changes_nothing(|engine, replica_ctx| {
        for ctx in [replica_ctx, &Ctx { permit: &always, ..*replica_ctx }] {
            let mut reply = ReplyBuf::default();
            engine.execute_script(&call, ctx, &mut script, &mut reply);
            let queued =
                TxnCommand { spec: lookup(b"eval_ro").unwrap(), args: &[b"eval_ro", b"body", b"1", b"{k}list"] };
            let mut run = |queued: QueuedScript<'_, '_>, _: &TxnCommand<'_>, reply: &mut ReplyBuf| {
                queued.run(&call, &mut script, reply);
            };
            let mut parts =
                TransactionHooks { session: &mut |_, _| None, script: Some(&mut run), suspend: None, on_reply: None };
            engine.execute_transaction_with(&[queued], &[], ctx, &mut parts, &mut reply);
            assert_eq!(reply.as_bytes(), b":2\r\n*1\r\n:2\r\n");
        }
    });
}

#[test]
fn no_command_changes_a_replica_alone_or_in_a_transaction() {
    // These reads share their code with commands that write.
    let mut lines = Vec::from(
        [
            "SORT_RO {k}list STORE {k}new",
            "BITFIELD_RO {k}string SET u8 0 1",
            "BITFIELD_RO {k}new GET u8 800",
            "GEORADIUS_RO {k}geo 1 1 9 km STORE {k}new",
            "GEORADIUSBYMEMBER_RO {k}geo 1 9 km STOREDIST {k}new",
            "GEOSEARCH {k}geo FROMMEMBER 1 BYRADIUS 9 km STORE {k}new",
            "XREAD GROUP g c STREAMS {k}stream >",
            "MC.GET {k}string 'gat 1'",
            "MC.GET {k}string 'mg k T1'",
            "MC.GET {k}expired gets",
        ]
        .map(str::to_owned),
    );
    for spec in commands().filter(|spec| matches!(spec.handler, Handler::Data(_))) {
        for key in VALUES.iter().filter_map(|line| line.split(' ').nth(1)) {
            lines.extend(["", "1", "0 1", "FIELDS 1 1"].map(|rest| format!("{} {key} {rest}", spec.name)));
        }
    }
    assert_changes_nothing(|engine, ctx| {
        for owned in lines.iter().map(|line| words(line)) {
            let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
            let spec = lookup(args[0]).unwrap();
            let reply = &mut ReplyBuf::default();
            if spec.accepts(args.len()) && spec.check_subcommand(&args).is_ok() {
                engine.execute(spec, &args, ctx, reply);
                engine.execute_transaction(&[TxnCommand { spec, args: &args }], &[], ctx, &mut |_, _| None, reply);
            }
        }
    });
}

#[test]
fn no_background_work_changes_a_replica() {
    assert_changes_nothing(|engine, ctx| {
        engine.expire_cycle(LATER, 1_000, ctx.permit);
        engine.evict_cycle(LATER, 1_000, ctx.permit);
        engine.evict_in_buckets(LATER, 1_000, ctx.permit);
        engine.empty_bucket(BUCKET, LATER, ctx.permit);
        assert_eq!(engine.empty_slots(&ALL_SLOTS, RingEpoch(1), ctx.permit), None);
        assert_eq!(engine.flush_tag(&ALL_SLOTS, tag_of(b"tag"), ctx), ExecOutcome::NotPermitted);
        assert_eq!(engine.flush_slots(&ALL_SLOTS, None, ctx), ExecOutcome::NotPermitted);
        assert_eq!(engine.change_script_cache(None, CacheChange::Flush, ctx), ExecOutcome::NotPermitted);
    });
}

#[test]
fn a_replica_that_wrote_its_own_record_refuses_the_next_batch() {
    let primary = engine();
    let replica = engine();
    run(&primary, "SET a 1");
    replicate(&primary, &replica);
    run(&replica, "DEL a");
    run(&primary, "SET b 1");
    let batch = primary.log().read_after(Seq(1), 100).unwrap().unwrap();
    assert_eq!(replica.apply(&batch), Err(BadRecord::OutOfSequence { first: 2, end: 2 }));
}
