//! Executes a data command: finds its slot and the access that it needs, and passes it to the engine.

use ringmaster_engine::{CommandSpec, Ctx, Flags, Group, KeyLocation, Keys, ReplyBuf, TxnCommand};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::Slot;

use super::blocked;
use super::diversion::Diversion;
use super::gated::{access_of, run_gated};
use super::moment::Moment;
use super::searching::Searcher;
use super::session::{RequestOutcome, Session, scan_all_shards};
use crate::routing::{CROSS_SLOT, is_own_slot, slot_of};
use crate::state::flush::{self, Flush};
use crate::state::thread::Thread;

/// Executes a data command, or routes it to the member that serves it. Also used to execute a request again.
#[inline(always)]
pub(crate) fn execute_data(
    thread: &Thread,
    session: &mut Session,
    spec: &'static CommandSpec,
    (args, located): (&[&[u8]], Option<KeyLocation>),
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let shared = &thread.shared;
    shared.clock.record_use(moment.now);
    let cluster_mode = thread.config.cluster_mode;
    let Some(access) = access_of(spec, session, cluster_mode) else {
        // The command touches no data: any member may answer.
        let ctx = Ctx::new(moment.wall, session.db, &|_| true);
        let _nothing_to_wait_for = shared.engine.execute(spec, args, &ctx, reply);
        return RequestOutcome::Replied;
    };
    if cluster_mode && session.peer.is_forwarded && spec.name == "scan" {
        return scan_all_shards(thread, session, args, moment, reply);
    }
    // An earlier request of the pipeline may have entered or left a bucket since the key was located.
    let located = located.filter(|located| located.db() == session.db);
    let slot = match located {
        Some(located) if cluster_mode && matches!(spec.keys, Keys::FIRST) => Ok(Some(located.slot())),
        _ => slot_of(session.db, spec, args, cluster_mode),
    };
    let Ok(slot) = slot else { return Diversion::Refuse(CROSS_SLOT).apply(thread, reply) };
    if let Some(slot) = slot
        && !is_own_slot(thread, slot)
    {
        return Diversion::to_primary(thread, session, slot).apply(thread, reply);
    }
    let (access, routing_slot) = match slot {
        None if cluster_mode && spec.keys != Keys::None => match spec.keys_of(args) {
            // The request names no key (MEMORY STATS, for example), so it is about this member.
            Ok(_) if access == Access::Read => (Access::ReplicaRead, None),
            Ok(_) => (access, None),
            // The arguments are invalid, so no key can be found. The primary reports the error, and any slot of this
            // shard routes the request there.
            Err(_) => (access, thread.rings.first_of_mine()),
        },
        slot => (access, slot),
    };
    if access == Access::ReplicaRead
        && let Some(diversion) = Diversion::of_slow_reads(thread, session, slot, &[TxnCommand { spec, args }], moment)
    {
        return diversion.apply(thread, reply);
    }
    // A blocked request is served by the write that adds its data. So requests block only on the primary, and a replica
    // replies at once with the data that it has.
    let may_wait = || shared.gate.may_execute(Access::Write, moment.now) != Admission::Elsewhere;
    let mark = reply.len();
    let engine = &shared.engine;
    let may_block = spec.may_block(args);
    let outcome = if may_block && session.request.may_wait && (access == Access::Write || may_wait()) {
        blocked::execute(thread, session, spec, args, (access, routing_slot), moment, reply)
    } else if spec.group == Group::Search {
        execute_search(thread, session, TxnCommand { spec, args }, (access, slot), moment, reply)
    } else {
        run_gated(thread, session, access, routing_slot, moment, reply, |ctx, reply| {
            engine.execute_at(slot, located, spec, args, ctx, reply).into()
        })
    };
    if flush::is_flush(spec, args) && reply.as_bytes().get(mark) == Some(&b'+') {
        session.request.flushed = Some(Flush { is_alone: true, ..Flush::of(spec, session.db) });
    }
    if may_block && spec.flags.has(Flags::BLOCKING) && reply.as_bytes().get(mark..) == Some(b"$-1\r\n") {
        // A request that timed out always gets the null array, even if its command replies with a null string when it
        // does not block.
        reply.truncate(mark);
        reply.null_array();
    }
    outcome
}

#[cold]
fn execute_search(
    thread: &Thread,
    session: &mut Session,
    TxnCommand { spec, args }: TxnCommand<'_>,
    (access, slot): (Access, Option<Slot>),
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let searcher = Searcher::new(&thread.shared, session);
    run_gated(thread, session, access, slot, moment, reply, |ctx, reply| {
        thread.shared.engine.execute_at(slot, None, spec, args, &searcher.add_to(ctx), reply).into()
    })
}
