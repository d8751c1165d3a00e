//! Tests a member that gets SIGTERM while no operator is running, and is killed at the end of its grace period.

use std::sync::atomic::AtomicU32;

use ringmaster_engine::ExecOutcome;
use ringmaster_replica::Answer;
use ringmaster_ring::{Database, Shard, ShardEpoch};
use tokio::runtime::{Builder, Runtime};

use super::*;

const SHARD: ShardId = ShardId(0);

/// Writes a key at whichever member serves it, and returns once the write is acknowledged.
fn write(served_by: &[(Arc<Engine>, Arc<Gate>)], key: u32) {
    let key = key.to_string();
    loop {
        for (engine, gate) in served_by {
            let ticket = gate.ticket(Access::Write);
            let permit = |_| gate.may_execute(Access::Write, boot_now()) == Admission::Yes;
            let ctx = Ctx::new(UnixMs(1), Database::ZERO, &permit);
            let set = lookup(b"SET").unwrap();
            let mut reply = ReplyBuf::new(Protocol::Resp2);
            let executed = engine.execute(set, &[b"SET", key.as_bytes(), b"value"], &ctx, &mut reply);
            let ExecOutcome::Replied { after, .. } = executed else { continue };
            loop {
                match gate.answer(&ticket, after, boot_now()) {
                    Answer::Send => return,
                    Answer::Wait => std::thread::sleep(Duration::from_millis(1)),
                    failed @ (Answer::Rerun | Answer::Close) => panic!("the write of {key} failed: {failed:?}"),
                }
            }
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_primary_hands_over_within_a_short_grace_period_without_an_operator() {
    // One runtime for each member, so that a single member can be killed.
    let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let founder_rt = runtime();
    let second_rt = runtime();
    let third_rt = runtime();
    let begin = |(runtime, serial): (&Runtime, u32)| {
        runtime.block_on(start("leaves", MemberId(serial), SHARD, Vec::new(), "secret"))
    };
    let members: Vec<TestMember> = [&founder_rt, &second_rt, &third_rt].into_iter().zip(1..).map(begin).collect();
    let founder = &members[0];
    let second = &members[1];
    founder_rt.block_on(founder.control.form(formation(&members))).unwrap();
    let wait = |what: &str, holds: &dyn Fn() -> bool| second_rt.block_on(until(what, holds));

    let served_by =
        members.iter().map(|member| (Arc::clone(&member.engine), Arc::clone(member.control.driver().gate())));
    let served_by: Vec<_> = served_by.collect();
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU32::new(0));
    let stopped = Arc::clone(&stop);
    let count = Arc::clone(&written);
    let writer = std::thread::spawn(move || {
        while !stopped.load(Ordering::Relaxed) {
            write(&served_by, count.load(Ordering::Relaxed));
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    wait("the shard is served", &|| written.load(Ordering::Relaxed) > 0);

    // Simulate SIGTERM.
    founder.control.leave();
    let shard = || second.control.view().ring().unwrap().shards[&SHARD].clone();
    let leaving = founder.control.driver().holder();
    wait("another member serves", &|| shard().primary != leaving && shard().pending_from.is_none());
    wait("another member leads the ring", &|| second.control.ring_leader().is_some_and(|id| id != leaving.member));
    let Shard { primary: successor, in_sync, .. } = shard();
    assert_eq!(in_sync.len(), 3, "it stays as a replica");
    // The former primary may still hold a reply, until its successor tells it that the write has survived.
    let wait_for_a_write = |what| {
        let before = written.load(Ordering::Relaxed);
        // The first write may have been answered before now, and only its count be late.
        wait(what, &|| written.load(Ordering::Relaxed) > before + 1);
    };
    wait_for_a_write("the former primary answers its last write, and the successor takes the next one");

    // Simulate SIGKILL.
    founder_rt.shutdown_background();
    wait("the shard continues without it", &|| !shard().in_sync.contains_key(&leaving.member));
    wait_for_a_write("writes go on");
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    let Shard { epoch, primary, losses, .. } = shard();
    assert_eq!((epoch, primary, losses), (ShardEpoch(2), successor, 0), "one handover, and no failover");
    let serving = members.iter().find(|member| member.control.driver().holder() == successor).unwrap();
    assert_eq!(serving.engine.lanes.key_count(), u64::from(written.load(Ordering::Relaxed)));
    second_rt.shutdown_background();
    third_rt.shutdown_background();
    remove_directories("leaves");
}
