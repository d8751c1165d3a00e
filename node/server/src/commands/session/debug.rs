//! The DEBUG subcommands that client test suites use. Disabled unless the member runs with `--enable-debug-command`.

use std::net::IpAddr;
use std::time::Duration;

use ringmaster_engine::{Ctx, ReplyBuf};
use ringmaster_replica::Access;
use ringmaster_ring::Slot;

use super::{Call, RequestOutcome, parse};
use crate::commands::diversion::Diversion;
use crate::commands::gated::{self, GatedOutcome};
use crate::routing;
use crate::state::options::DebugCommand;

const NOT_ALLOWED: &str = "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a local \
                           connection, otherwise you need to set this option in the configuration file, and then restart the server.";
/// Enables the subcommands of [`run_test_hook`].
const TEST_HOOKS_VARIABLE: &str = "RINGMASTER_TEST_HOOKS";
/// The upper limit for DEBUG SLEEP. No test needs more.
const SLEEP_MAX: Duration = Duration::from_secs(600);

pub(super) fn debug(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    if run_test_hook(call, reply) {
        return RequestOutcome::Replied;
    }
    let allowed = match call.thread.config.debug_command {
        DebugCommand::Yes => true,
        DebugCommand::No => false,
        DebugCommand::Local => is_local(call.session.client.addr.ip()),
    };
    if !allowed {
        reply.error(NOT_ALLOWED);
        return RequestOutcome::Replied;
    }
    if call.session.request.in_transaction
        && matches!(call.subcommand().as_str(), "DIGEST" | "DIGEST-VALUE" | "OBJECT" | "RELOAD")
    {
        reply.error("ERR this subcommand of DEBUG is not allowed inside a transaction");
        return RequestOutcome::Replied;
    }
    let engine = &call.thread.shared.engine;
    match (call.subcommand().as_str(), call.args_from(2)) {
        ("DIGEST", []) => return read_gated(call, &[], reply, |ctx, reply| engine.debug_digest(ctx, reply).into()),
        ("DIGEST-VALUE", keys) => {
            return read_gated(call, keys, reply, |ctx, reply| engine.debug_digest_values(keys, ctx, reply).into());
        }
        ("OBJECT", [key, fast @ ..]) if fast.len() <= 1 => {
            let fast = fast.first().is_some_and(|word| word.eq_ignore_ascii_case(b"fast"));
            return read_gated(call, &[key], reply, |ctx, reply| engine.debug_object(key, fast, ctx, reply).into());
        }
        ("RELOAD", options) => {
            let known =
                |option: &&[u8]| [&b"merge"[..], b"noflush", b"nosave"].iter().any(|o| option.eq_ignore_ascii_case(o));
            if options.iter().all(known) {
                return read_gated(call, &[], reply, |ctx, reply| engine.debug_reload(ctx, reply).into());
            }
            reply.error("ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.");
        }
        ("SET-ACTIVE-EXPIRE", [on]) => {
            engine.expiry_cycle.set_active(parse::<i64>(on).unwrap_or(0) != 0);
            reply.ok();
        }
        ("SLEEP", [seconds]) => {
            let seconds = parse::<f64>(seconds).filter(|seconds| seconds.is_finite() && *seconds > 0.0).unwrap_or(0.0);
            // Deliberately blocks this thread, and with it all of its connections.
            std::thread::sleep(Duration::from_secs_f64(seconds.min(SLEEP_MAX.as_secs_f64())));
            reply.ok();
        }
        ("HELP", []) => super::client::write_help("DEBUG", HELP, reply),
        _ => call.wrong_arguments(reply),
    }
    RequestOutcome::Replied
}

/// Runs a subcommand that concerns this member alone, whatever its role. Returns whether the request was one.
///
/// `ALTER-COPY key` corrupts a value, to test the comparison of copies. `CHECK-INVARIANTS` checks the engine.
fn run_test_hook(call: &Call<'_>, reply: &mut ReplyBuf) -> bool {
    if call.session.request.in_transaction || std::env::var_os(TEST_HOOKS_VARIABLE).is_none_or(|value| value != "1") {
        return false;
    }
    let engine = &call.thread.shared.engine;
    match (call.subcommand().as_str(), call.args_from(2)) {
        ("ALTER-COPY", [key]) if engine.corrupt_for_test(call.session.db, key, call.wall) => reply.ok(),
        ("ALTER-COPY", [_]) => reply.error("ERR this member has no such key, or a script is using it"),
        #[cfg(debug_assertions)]
        ("CHECK-INVARIANTS", []) => match engine.check_invariants() {
            Ok(()) => reply.ok(),
            Err(broken) => reply.error(&format!("ERR broken invariant: {broken}")),
        },
        #[cfg(not(debug_assertions))]
        ("CHECK-INVARIANTS", []) => reply.error("ERR only a build with debug assertions can check its invariants"),
        _ => return false,
    }
    true
}

const HELP: &[&str] = &[
    "DIGEST",
    "DIGEST-VALUE <key> [<key> ...]",
    "OBJECT <key> [FAST]",
    "RELOAD [MERGE] [NOFLUSH] [NOSAVE]",
    "SET-ACTIVE-EXPIRE <0|1>",
    "SLEEP <seconds>",
];

fn is_local(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// Reads data under the gate, like any read.
fn read_gated(
    call: &mut Call<'_>,
    keys: &[&[u8]],
    reply: &mut ReplyBuf,
    execute: impl FnOnce(&Ctx<'_>, &mut ReplyBuf) -> GatedOutcome,
) -> RequestOutcome {
    let moment = call.moment();
    let thread = call.thread;
    if thread.config.cluster_mode
        && let Some(slot) = keys.iter().map(|key| Slot::of_key(key)).find(|slot| !routing::is_own_slot(thread, *slot))
    {
        return Diversion::redirect(thread, &call.session.client, slot).apply(thread, reply);
    }
    let access = if thread.config.cluster_mode { Access::ReplicaRead } else { Access::Read };
    match gated::run_gated(thread, call.session, access, None, moment, reply, execute) {
        // Only data commands can be rerun. This one changed nothing, and its reply was true when it ran.
        RequestOutcome::Gated { ticket, after, .. } => RequestOutcome::Gated { ticket, after, rerun: None },
        outcome => outcome,
    }
}
