//! Reports commands to the command logs, the latency monitor and MONITOR clients.

use std::time::Duration;

use ringmaster_engine::{CommandSpec, Flags, Group, lookup};
use ringmaster_replica::Mono;
use ringmaster_runtime::env::boot_now;

use super::moment::Moment;
use super::session::{Session, is_internal};
use crate::state::Shared;
use crate::state::command_log::{Measure, Origin};
use crate::state::latency::Sample;
use crate::state::registry::Client;
use crate::state::sender::Sender;
use crate::state::thread::Thread;

/// Adds a command's duration to the slow log, the member's log and the latency monitor, if it reaches their thresholds.
pub(crate) fn log_duration(
    thread: &Thread,
    client: &Client,
    (spec, args): (&CommandSpec, &[&[u8]]),
    took: Duration,
    moment: Moment,
) {
    let Shared { command_logs, latency, slow_commands, .. } = &*thread.shared;
    let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    if command_logs.of(Measure::Time).wants(took_us) {
        let sender = client.sender();
        let key = spec.keys_of(args).into_iter().flatten().next();
        slow_commands.record(&sender, (spec.name, key), took, moment.wall.0);
        command_logs.of(Measure::Time).add(took_us, spec, args, origin(sender, moment));
    }
    let took_ms = took_us / 1_000;
    if command_logs.is_latency_event(took) {
        let event = if spec.flags.has(Flags::FAST) { "fast-command" } else { "command" };
        latency.record(event, Sample { unix_s: moment.wall.0 / 1_000, took_ms });
    }
}

#[cold]
pub(super) fn log_sizes(
    thread: &Thread,
    client: &Client,
    (spec, args): (&CommandSpec, &[&[u8]]),
    (request_bytes, reply_bytes): (usize, usize),
    moment: Moment,
) {
    for (measure, bytes) in [(Measure::Request, request_bytes), (Measure::Reply, reply_bytes)] {
        let log = thread.shared.command_logs.of(measure);
        if log.wants(bytes as u64) {
            log.add(bytes as u64, spec, args, origin(client.sender(), moment));
        }
    }
}

/// Logs a request whose wait for data or replicas has ended. Its duration excludes the wait.
pub(crate) fn log_end_of_wait<'a>(
    thread: &Thread,
    session: &Session,
    args: impl Iterator<Item = &'a [u8]>,
    reply_bytes: usize,
) {
    let logs = &thread.shared.command_logs;
    let request = &session.request;
    if !logs.wants(request.took_before_wait) && !logs.may_be_long(request.bytes.max(reply_bytes)) {
        return;
    }
    let args = args.collect::<Vec<_>>();
    let moment = Moment::read();
    let Some(spec) = args.first().and_then(|name| lookup(name)) else { return };
    log_duration(thread, &session.client, (spec, &args), request.took_before_wait, moment);
    log_sizes(thread, &session.client, (spec, &args), (request.bytes, reply_bytes), moment);
}

/// Whether a command is always timed. Fast commands and string commands are usually so short that reading the clock
/// would be much of their cost.
#[inline]
pub(super) fn may_be_slow(spec: &CommandSpec) -> bool {
    !spec.flags.has(Flags::FAST) && spec.group != Group::String
}

/// Whether the member that executes a forwarded command must learn its [sender](crate::state::sender). Flushes, scripts,
/// `EXEC` and `CONFIG`, which the audit log needs, may all be slow.
pub(super) fn needs_sender(shared: &Shared, spec: &CommandSpec) -> bool {
    may_be_slow(spec) || shared.traffic.is_sampled()
}

/// Logs a command that a script has called. `timed_from` is `None` if it was not timed.
#[inline]
pub(super) fn log_script_call(
    thread: &Thread,
    client: &Client,
    command: (&CommandSpec, &[&[u8]]),
    timed_from: Option<Mono>,
    reply_bytes: usize,
) {
    let logs = &thread.shared.command_logs;
    if let Some(took) = timed_from.map(|began| boot_now().since(began)).filter(|took| logs.wants(*took)) {
        log_duration(thread, client, command, took, Moment::read());
    }
    if logs.may_be_long(reply_bytes) {
        // The command's arguments were not read from the network.
        log_sizes(thread, client, command, (0, reply_bytes), Moment::read());
    }
}

fn origin(Sender { addr, name, .. }: Sender, moment: Moment) -> Origin {
    Origin { unix_s: moment.wall.0 / 1_000, addr: addr.to_string(), name }
}

#[cold]
pub(super) fn feed_monitors(thread: &Thread, session: &Session, (spec, args): (&CommandSpec, &[&[u8]])) {
    if is_internal(spec, args) {
        return;
    }
    let from = session.client.addr.to_string();
    thread.shared.monitors.show(spec, args, (session.db, &from), thread.limits().messages.hard_bytes());
}
