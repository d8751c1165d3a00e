//! Reports commands to the command logs, the latency monitor and MONITOR clients.

use std::time::Duration;

use ringmaster_engine::{CommandSpec, Flags};

use super::moment::Moment;
use super::session::{Session, is_internal};
use crate::state::Shared;
use crate::state::command_log::{Measure, Origin};
use crate::state::latency::Sample;
use crate::state::registry::Client;
use crate::state::thread::Thread;

/// Adds a command's duration to the slow log and the latency monitor, if it reaches their thresholds.
pub(crate) fn log_duration(
    thread: &Thread,
    client: &Client,
    (spec, args): (&CommandSpec, &[&[u8]]),
    took: Duration,
    moment: Moment,
) {
    let Shared { command_logs, latency, .. } = &*thread.shared;
    let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    if command_logs.of(Measure::Time).wants(took_us) {
        command_logs.of(Measure::Time).add(took_us, spec, args, origin(client, moment));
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
    session: &Session,
    (spec, args): (&CommandSpec, &[&[u8]]),
    reply_bytes: usize,
    moment: Moment,
) {
    for (measure, bytes) in [(Measure::Request, session.request.bytes), (Measure::Reply, reply_bytes)] {
        let log = thread.shared.command_logs.of(measure);
        if log.wants(bytes as u64) {
            log.add(bytes as u64, spec, args, origin(&session.client, moment));
        }
    }
}

fn origin(client: &Client, moment: Moment) -> Origin {
    let (addr, name) = (client.addr.to_string(), client.names.lock().name.clone());
    Origin { unix_s: moment.wall.0 / 1_000, addr, name }
}

#[cold]
pub(super) fn feed_monitors(thread: &Thread, session: &Session, (spec, args): (&CommandSpec, &[&[u8]])) {
    if is_internal(spec, args) {
        return;
    }
    let from = session.client.addr.to_string();
    thread.shared.monitors.show(spec, args, (session.db, &from), thread.limits().messages.hard_bytes());
}
