//! Named requests: which attempt executes one, and what every other attempt gets, at any copy of the shard.

use std::cell::Cell;
use std::sync::Arc;

use ringmaster_engine::{
    BlockingOutcome, Ctx, Engine, ExecOutcome, Named, Protocol, ReplyBuf, RequestName, UnixMs, Unresolved, Waiter,
    lookup,
};
use ringmaster_ring::{Database, Slot};

use crate::common::{NOW, always, digests, engine, full_sync_into, replicate, run, show, words};

const FIRST: RequestName = RequestName {
    session: [1; 16],
    attempt: 0,
    offset: 0,
    part: 0,
    unanswered_bytes: 0,
    in_doubt_since: None,
    is_pipelined: false,
    has_lost_watch: false,
};
const SECOND: RequestName = RequestName { attempt: 1, in_doubt_since: Some(NOW), ..FIRST };

enum Outcome {
    Replied(String),
    Waiting(Arc<Waiter>),
}

fn start(engine: &Engine, name: RequestName, line: &str) -> Result<Outcome, Unresolved> {
    let owned = words(line);
    let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
    let spec = lookup(args[0]).unwrap();
    let named = Named { name, slot: Some(Slot::of_key(args[1])), unresolved: Cell::default() };
    let ctx = Ctx { named: Some(&named), ..Ctx::new(NOW, Database::ZERO, &always) };
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    let waiter = Waiter::new(spec, &args, Database::ZERO, Protocol::Resp2, || {});
    let outcome = match spec.may_block(&args) {
        true => engine.execute_or_wait(spec, &args, &ctx, &mut reply, |_| Arc::clone(&waiter)),
        false => BlockingOutcome::Done(engine.execute(spec, &args, &ctx, &mut reply)),
    };
    match outcome {
        BlockingOutcome::Waiting { .. } => Ok(Outcome::Waiting(waiter)),
        BlockingOutcome::Done(ExecOutcome::NotPermitted) => Err(named.unresolved.get().unwrap()),
        BlockingOutcome::Done(_) => Ok(Outcome::Replied(show(reply.as_bytes()))),
    }
}

fn offer(engine: &Engine, name: RequestName, line: &str) -> Result<String, Unresolved> {
    start(engine, name, line).map(|outcome| match outcome {
        Outcome::Replied(reply) => reply,
        Outcome::Waiting(_) => panic!("{line} waits"),
    })
}

fn wait(engine: &Engine, name: RequestName, line: &str) -> Arc<Waiter> {
    let Ok(Outcome::Waiting(waiter)) = start(engine, name, line) else { panic!("{line} does not wait") };
    waiter
}

/// A replica that has followed the log, and one that has just been synced.
fn copies_of(primary: &Engine) -> [Box<Engine>; 2] {
    let [follower, synced] = [(); 2].map(|()| Box::new(engine()));
    replicate(primary, &follower);
    full_sync_into(primary, &synced);
    [follower, synced]
}

#[test]
fn every_copy_repeats_the_reply_and_not_the_write() {
    let primary = engine();
    run(&primary, "RPUSH jobs a b");
    assert_eq!(offer(&primary, FIRST, "LPOP jobs").unwrap(), "\"a\"");
    for copy in copies_of(&primary).iter().map(AsRef::as_ref).chain([&primary]) {
        assert_eq!(offer(copy, SECOND, "LPOP jobs").unwrap(), "\"a\"");
        assert_eq!(digests(copy), digests(&primary));
        assert_eq!(offer(copy, RequestName { part: 1, ..SECOND }, "LPOP jobs").unwrap(), "\"b\"");
    }
}

#[test]
fn an_attempt_that_arrives_after_its_successor_is_refused() {
    let primary = engine();
    assert_eq!(offer(&primary, SECOND, "INCR n").unwrap(), "1");
    // This request drops the receipt of the first one.
    assert_eq!(offer(&primary, RequestName { offset: 9, in_doubt_since: None, ..SECOND }, "INCR n").unwrap(), "2");
    for copy in copies_of(&primary).iter().map(AsRef::as_ref).chain([&primary]) {
        assert_eq!(offer(copy, FIRST, "INCR n"), Err(Unresolved::Superseded));
    }
}

#[test]
fn a_write_in_doubt_that_changes_nothing_still_stops_its_late_twin() {
    let engine = engine();
    assert_eq!(offer(&engine, SECOND, "LPOP jobs").unwrap(), "(nil)");
    run(&engine, "RPUSH jobs a");
    assert_eq!(offer(&engine, FIRST, "LPOP jobs"), Err(Unresolved::Superseded));
}

#[test]
fn a_job_that_a_lost_worker_has_taken_reaches_its_next_attempt() {
    let primary = engine();
    let _lost = wait(&primary, FIRST, "BLPOP jobs 0");
    run(&primary, "RPUSH jobs a b");
    for copy in copies_of(&primary) {
        assert_eq!(offer(&copy, SECOND, "BLPOP jobs 0").unwrap(), "[\"jobs\" \"a\"]");
        assert_eq!(run(&copy, "LLEN jobs"), "1");
    }
}

#[test]
fn a_lost_worker_takes_no_job_once_its_next_attempt_waits() {
    let engine = engine();
    let [lost, next] = [FIRST, SECOND].map(|name| wait(&engine, name, "BLPOP jobs 0"));
    run(&engine, "RPUSH jobs a b");
    assert!(lost.take().is_none());
    assert_eq!(show(&next.take().unwrap().reply), "[\"jobs\" \"a\"]");
    assert_eq!(run(&engine, "LLEN jobs"), "1");
}

#[test]
fn a_pipeline_never_shows_a_later_write_to_an_earlier_request() {
    let engine = engine();
    let in_pipeline = |name, offset| RequestName { offset, unanswered_bytes: offset, is_pipelined: true, ..name };
    assert_eq!(offer(&engine, in_pipeline(FIRST, 0), "LPOP jobs").unwrap(), "(nil)");
    assert_eq!(offer(&engine, in_pipeline(FIRST, 2), "RPUSH jobs a").unwrap(), "1");
    assert_eq!(offer(&engine, in_pipeline(SECOND, 0), "LPOP jobs").unwrap(), "(nil)");
    assert_eq!(offer(&engine, in_pipeline(SECOND, 1), "LLEN jobs"), Err(Unresolved::Overtaken));
}

#[test]
fn a_reply_that_is_too_long_to_keep_does_not_repeat_its_write() {
    let engine = engine();
    run(&engine, "SETRANGE k 1100000 x");
    assert!(offer(&engine, FIRST, "GETSET k short").unwrap().len() > 1_100_000);
    assert_eq!(offer(&engine, SECOND, "GETSET k short"), Err(Unresolved::ReplyNotKept));
}

#[test]
fn a_request_whose_receipt_was_dropped_is_never_executed_again() {
    let primary = engine();
    assert_eq!(offer(&primary, FIRST, "INCR n").unwrap(), "1");
    let fill = (2_u128..200_000).find(|number| {
        offer(&primary, RequestName { session: number.to_le_bytes(), ..FIRST }, "INCR others").unwrap();
        number % 1_000 == 0 && offer(&primary, SECOND, "INCR n") != Ok("1".to_owned())
    });
    assert!(fill.is_some_and(|sessions| sessions > 15_000), "{fill:?}");
    let synced = engine();
    full_sync_into(&primary, &synced);
    for copy in [&synced, &primary] {
        assert_eq!(offer(copy, SECOND, "INCR n"), Err(Unresolved::Forgotten));
        let later = RequestName { offset: 9, in_doubt_since: Some(UnixMs(NOW.0 + 1)), ..SECOND };
        assert_eq!(offer(copy, later, "INCR n").unwrap(), "2");
    }
}

#[test]
fn a_shard_that_has_lost_writes_vouches_for_no_earlier_request() {
    let engine = engine();
    engine.receipts.forget_until(NOW);
    assert_eq!(offer(&engine, SECOND, "INCR n"), Err(Unresolved::Forgotten));
    assert_eq!(offer(&engine, FIRST, "INCR n").unwrap(), "1");
}

#[test]
fn long_replies_displace_only_each_other() {
    let engine = engine();
    run(&engine, "SETRANGE large 100000 x");
    let of_session = |number: u128, name| RequestName { session: number.to_le_bytes(), is_pipelined: true, ..name };
    assert_eq!(offer(&engine, FIRST, "INCR n").unwrap(), "1");
    (0..400).for_each(|number| _ = offer(&engine, of_session(number, FIRST), "GETEX large"));
    assert_eq!(offer(&engine, SECOND, "INCR n").unwrap(), "1");
    let [oldest, newest] = [0, 399].map(|number| offer(&engine, of_session(number, SECOND), "GETEX large").err());
    assert_eq!([oldest, newest], [Some(Unresolved::ReplyNotKept), None]);
}

#[test]
fn a_refill_token_reaches_the_next_attempt() {
    let engine = engine();
    let first = offer(&engine, FIRST, "GETEX k FILL 5").unwrap();
    assert!(first.contains("\"t"), "{first}");
    assert_eq!(offer(&engine, SECOND, "GETEX k FILL 5").unwrap(), first);
}
