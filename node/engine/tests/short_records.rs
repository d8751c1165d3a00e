//! Records that name much more memory or work than they carry.

use ringmaster_engine::{Ctx, Engine, EngineConfig, Eviction, ReplyBuf, TxnCommand, lookup};
use ringmaster_ring::Database;

use crate::common::{NOW, always, digests, engine_seeded, replicate, run};

fn pair() -> (Engine, Engine) {
    let primary = Engine::new(EngineConfig { cluster_mode: false, ..EngineConfig::default() });
    primary.set_maxmemory(16 << 20, Eviction::NoEviction);
    (primary, engine_seeded(9))
}

fn transaction(engine: &Engine, lines: &[String]) -> String {
    let args: Vec<Vec<&[u8]>> = lines.iter().map(|line| line.split(' ').map(str::as_bytes).collect()).collect();
    let queued: Vec<_> = args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    let mut reply = ReplyBuf::default();
    engine.execute_transaction(&queued, &[], &ctx, &mut |_, _| None, &mut reply);
    String::from_utf8(reply.take()).unwrap()
}

/// Each makes a value of about 10 MB under the key `#`.
const MAKERS: [&str; 4] =
    ["SETBIT # 80000000 1", "SETRANGE # 10000000 x", "BITFIELD # SET u8 80000000 1", "BF.RESERVE # 0.01 8000000"];

#[test]
fn values_that_are_made_and_deleted_do_not_pile_up() {
    for maker in MAKERS {
        let (primary, replica) = pair();
        let lines: Vec<String> = [maker, "DEL #"].repeat(10).into_iter().map(String::from).collect();
        assert!(!transaction(&primary, &lines).contains('-'), "{maker}");
        lines.iter().for_each(|line| assert!(!run(&primary, line).contains("error"), "{line}"));
        replicate(&primary, &replica);
        for engine in [primary, replica] {
            let bytes = engine.lanes.take_garbage().bytes();
            assert!((1..25 << 20).contains(&bytes), "{bytes} bytes wait to be freed after {maker}");
        }
    }
}

#[test]
fn a_transaction_cannot_make_more_values_than_memory_allows() {
    for (maker, count) in MAKERS.map(|maker| (maker, 12)).into_iter().chain([("SETBIT # 4000000 1", 240)]) {
        let (primary, replica) = pair();
        let lines: Vec<String> = (0..count).map(|n| maker.replace('#', &format!("k{n}"))).collect();
        assert!(transaction(&primary, &lines).contains("-OOM"), "{maker}");
        assert!(primary.used_bytes() < 90 << 20, "{} bytes after {maker}", primary.used_bytes());
        replicate(&primary, &replica);
        assert_eq!(run(&replica, "DBSIZE"), run(&primary, "DBSIZE"));
    }
}

#[test]
fn both_copies_count_the_work_of_a_record() {
    let (primary, replica) = pair();
    (0..5_000).for_each(|n| drop(run(&primary, &format!("ZADD board {n} player-{n}"))));
    (0..5_000).for_each(|n| drop(run(&primary, &format!("SET k{n} v"))));
    for (line, has_work) in [
        ("COPY board published", true),
        ("SETBIT bits 8000000 1", true),
        ("SETBIT bits 7000000 1", false),
        ("RENAME published old", false),
        ("ZREMRANGEBYRANK old 0 -2", false),
        ("SWAPDB 0 1", true),
    ] {
        let before = [&primary, &replica].map(|engine| engine.work.bytes());
        run(&primary, line);
        replicate(&primary, &replica);
        for (engine, before) in [&primary, &replica].into_iter().zip(before) {
            let work = engine.work.bytes() - before;
            assert!(if has_work { work > 50_000 } else { work == 0 }, "{work} for {line}");
        }
    }
    assert_eq!(digests(&replica), digests(&primary));
}
