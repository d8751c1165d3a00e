//! `SCRIPT`: the script cache of the cluster, or of the client's bucket.

use std::rc::Rc;

use ringmaster_engine::{BucketId, CacheChange, Ctx, ReplyBuf, ScriptId, script_id};
use ringmaster_replica::Access;
use ringmaster_script::{Interpreter, Script};

use super::NO_SCRIPT;
use crate::commands::gated::{self, GatedOutcome};
use crate::commands::session::{Call, RequestOutcome, Session, client};
use crate::commands::temp_forwarding::keyless_forward_slot;
use crate::state::scripts::{KillError, Owner, TimeSlices};
use crate::state::thread::Thread;

const BUCKET_BODY_BYTES_MAX: usize = 1 << 20;

/// The bucket whose cache and interpreters a client uses, if it has one.
pub(super) fn bucket_of(session: &Session) -> Result<Option<BucketId>, &'static str> {
    match session.identity.bucket() {
        Some(bucket) => Ok(Some(bucket.id)),
        None if session.db.bucket().is_some() => Err("ERR the bucket was deleted"),
        None => Ok(None),
    }
}

/// Compiles a body within the limits of its bucket.
pub(super) fn compile(
    interpreter: &Interpreter,
    bucket: Option<BucketId>,
    (id, body): (&ScriptId, &[u8]),
    slices: &TimeSlices<'_>,
) -> Result<Rc<Script>, String> {
    if bucket.is_some() && body.len() > BUCKET_BODY_BYTES_MAX {
        return Err("ERR a bucket's script may be at most 1 MiB long".into());
    }
    interpreter.compile_until(id, body, &|| slices.charge())
}

/// `SCRIPT LOAD|EXISTS|SHOW|FLUSH|KILL`.
pub(in crate::commands::session) fn script(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let mark = reply.len();
    let thread = call.thread;
    let Some((bucket, update)) =
        answer_or_change(thread, call.session, call.args, &mut TimeSlices::new(&thread.shared), reply)
    else {
        return RequestOutcome::Replied;
    };
    let engine = &thread.shared.engine;
    // A former primary forwards this client's scripts to the new primary, which must therefore get the change too.
    if call.targets_replica() && keyless_forward_slot(thread, call.session).is_none() {
        // Clients send the command to every member in turn. Only the primary changes the shard's replicated cache.
        if let CacheChange::Insert { body, .. } = update {
            engine.cache_script_locally(bucket, body);
        }
        return RequestOutcome::Replied;
    }
    // Discard the reply for now, since the change may not be permitted.
    reply.truncate(mark);
    apply_change(call, reply, |ctx, reply| {
        match update {
            CacheChange::Insert { body, .. } => reply.bulk(hex::encode(script_id(body)).as_bytes()),
            CacheChange::Flush => reply.ok(),
        }
        engine.change_script_cache(bucket, update, ctx).into()
    })
}

/// Writes the reply to SCRIPT. If the subcommand changes a cache, returns the cache's bucket and the change.
pub(super) fn answer_or_change<'a>(
    thread: &Thread,
    session: &Session,
    args: &'a [&'a [u8]],
    slices: &mut TimeSlices<'_>,
    reply: &mut ReplyBuf,
) -> Option<(Option<BucketId>, CacheChange<'a>)> {
    let bucket = bucket_of(session).inspect_err(|error| reply.error(error)).ok()?;
    let [_, subcommand, rest @ ..] = args else { return None };
    match (subcommand.to_ascii_uppercase().as_slice(), rest) {
        (b"LOAD", [body]) => {
            let id = script_id(body);
            if let Err(error) = thread.shared.engine.check_room_for_script(bucket, &id, body) {
                reply.error(error);
                return None;
            }
            slices.limit(session.db.bucket());
            let interpreter = thread.scripts.interpreter(Owner::Scripts(bucket));
            let compiled = interpreter.and_then(|interpreter| compile(&interpreter, bucket, (&id, body), slices));
            if let Err(error) = compiled {
                reply.error(&error);
                return None;
            }
            reply.bulk(hex::encode(id).as_bytes());
            return Some((bucket, CacheChange::Insert { body, is_pinned: true }));
        }
        (b"EXISTS", ids) => {
            reply.array(ids.len());
            for id in ids {
                let known =
                    parse_id(id).is_some_and(|id| thread.shared.engine.script_caches.body(bucket, &id).is_some());
                reply.integer(known.into());
            }
        }
        (b"SHOW", [id]) => match parse_id(id).and_then(|id| thread.shared.engine.script_caches.body(bucket, &id)) {
            Some(body) => reply.bulk(&body),
            None => reply.error(NO_SCRIPT),
        },
        (b"FLUSH", rest) => {
            let is_mode = |mode: &[u8]| mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async");
            if matches!(rest, []) || matches!(rest, [mode] if is_mode(mode)) {
                reply.ok();
                return Some((bucket, CacheChange::Flush));
            }
            reply.error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
        }
        (b"KILL", _) => kill(thread, reply),
        _ => client::write_help(
            "SCRIPT",
            &["EXISTS <sha1> [<sha1> ...]", "FLUSH [ASYNC|SYNC]", "KILL", "LOAD <script>", "SHOW <sha1>"],
            reply,
        ),
    }
    None
}

/// Kills the long-running scripts and functions.
pub(in crate::commands::session) fn kill(thread: &Thread, reply: &mut ReplyBuf) {
    match thread.shared.scripts.kill() {
        Ok(()) => reply.ok(),
        Err(KillError::NotBusy) => reply.error("NOTBUSY No scripts in execution right now."),
        Err(KillError::HasWritten) => reply.error(
            "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait \
             the script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command.",
        ),
    }
}

/// Changes the script cache or the libraries. This passes through the gate like any other write.
pub(in crate::commands::session) fn apply_change(
    call: &mut Call<'_>,
    reply: &mut ReplyBuf,
    execute: impl FnOnce(&Ctx<'_>, &mut ReplyBuf) -> GatedOutcome,
) -> RequestOutcome {
    let moment = call.moment();
    // For a single-shard bucket the proxy sends the change only to that shard, so it must be routed by the bucket's
    // slot.
    let slot = call.session.db.slot().filter(|_| call.session.peer.is_proxied && call.thread.config.cluster_mode);
    gated::run_gated(call.thread, call.session, Access::Write, slot, moment, reply, execute)
}

pub(in crate::commands::session) fn parse_id(digits: &[u8]) -> Option<ScriptId> {
    hex::FromHex::from_hex(digits).ok()
}
