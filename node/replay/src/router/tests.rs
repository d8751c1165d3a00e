use rand::prelude::*;
use ringmaster_ring::{Database, SlotRange};

use super::*;

fn encode(lines: &str) -> Vec<u8> {
    let packed = |line: &str| redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).get_packed_command();
    lines.split_terminator(';').flat_map(packed).collect()
}

/// A router for two shards at these offsets. The keys `b` and `c` belong to the first shard, and `a` to the second.
fn router(offsets: [usize; 2]) -> Router {
    let position = |(slots, offset)| SourcePosition { slots: vec![slots], offset: offset as u64, ..Default::default() };
    let rewriter = Rewriter { skip_keys: vec!["skip*".into()], cluster_mode: true };
    Router::new(rewriter, SlotRange::split(2).into_iter().zip(offsets).map(position).collect())
}

fn steps(db: u8, lines: &str) -> FollowSteps {
    let mut steps = FollowSteps::default();
    for line in lines.split_terminator(';') {
        steps.push_command(Database::from_byte(db), &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    steps
}

fn route(router: &mut Router, bytes: &[u8]) -> Result<Vec<FollowSteps>, &'static str> {
    router.feed(bytes);
    Ok(router.next_pieces().map_err(|failure| failure.reason)?.into_iter().map(|(steps, _)| steps).collect())
}

#[test]
fn commands_are_split_by_slot_and_lose_their_skipped_keys() {
    for (line, first, second) in [
        ("MSET a 1 skip 2 b 3", "SET b 3", "SET a 1"),
        ("MSETEX 2 a 1 b 2 NX PXAT 9", "SET b 2 PXAT 9", "SET a 1 PXAT 9"),
        ("DEL a b c", "UNLINK b;UNLINK c", "UNLINK a"),
        ("RENAME a skip{a}", "", "DEL a"),
        ("ZUNIONSTORE skip 1 a;BITOP NOT skip a;GEORADIUS a 0 0 1 km STORE skip", "", ""),
        (
            "COPY a skip;SORT a STORE skip;JSON.SET skip $ 1;TS.ADD skip 1 1;PFCOUNT a b;PUBLISH a b;SELECT 16;FLUSHDB",
            "",
            "",
        ),
        ("XADD a MAXLEN = 1 LIMIT 9 1-0 limit 9", "", "XADD a MAXLEN = 1 1-0 limit 9"),
    ] {
        assert_eq!(route(&mut router([0, 0]), &encode(line)), Ok(vec![steps(0, first), steps(0, second)]), "{line}");
    }
}

#[test]
fn a_command_that_cannot_be_replayed_stops_the_stream() {
    for line in ["RENAME a b", "SWAPDB 0 1"] {
        assert_eq!(route(&mut router([0, 0]), &encode(line)), Err("NeedsOneServer"), "{line}");
    }
    for line in ["BF.ADD a 1", "NEW a", "RENAME skip{a} a", "SELECT 16;SET a 1", "FUNCTION RESTORE x"] {
        assert_eq!(route(&mut router([0, 0]), &encode(line)), Err("CommandFailed"), "{line}");
    }
}

#[test]
fn a_shard_skips_commands_that_it_has_and_gets_a_transaction_in_one_piece() {
    let known = encode("SELECT 2;INCR a;INCR b");
    let transaction = encode("MULTI;DECR a;DECR b;EXEC");
    for cut in 0..transaction.len() {
        let router = &mut router([0, known.len()]);
        let (head, tail) = transaction.split_at(cut);
        assert_eq!(route(router, &[&known, head].concat()), Ok(vec![steps(2, "INCR b"), steps(2, "")]));
        assert!(router.state.targets.iter().all(|target| target.position.offset == known.len() as u64));
        assert_eq!(route(router, tail), Ok(vec![steps(2, "DECR b"), steps(2, "DECR a")]));
        assert_eq!(router.take_warnings().len(), 1);
    }
}

#[test]
fn garbage_causes_no_panic_and_no_position_passes_the_end_of_the_input() {
    let mut rng = StdRng::seed_from_u64(1);
    let names =
        "MSET MSETEX DEL XADD XTRIM SORT ZUNIONSTORE SELECT MULTI EXEC FUNCTION TRIMSLOTS SFLUSH CLUSTER RENAME";
    let words = "a b skip 0 2 -1 99999 LIMIT MAXLEN = STORE RESTORE FLUSHSLOT NX";
    for _ in 0..5_000 {
        let lists = std::iter::once(names).chain(std::iter::repeat_n(words, rng.gen_range(0..7)));
        let mut bytes =
            encode(&lists.filter_map(|list| list.split(' ').choose(&mut rng)).collect::<Vec<_>>().join(" "));
        if rng.gen_bool(0.3) {
            *bytes.choose_mut(&mut rng).unwrap() = rng.gen_range(0..=255);
        }
        let router = &mut router([0, 0]);
        drop(route(router, &bytes));
        assert!(router.state.targets.iter().all(|target| target.position.offset <= bytes.len() as u64));
    }
}
