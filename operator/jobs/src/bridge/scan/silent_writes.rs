//! Detects writes that send no keyspace notification, by comparing the source's statistics with their previous values.
//!
//! The command lists come from tests on Redis 6.2, 8.0 and 8.8 and on Valkey 9.1. The statistics also count commands
//! inside scripts.

use std::ops::Range;

use super::{FLUSHED, NO_NOTIFICATIONS};
use crate::backup::Failure;
use crate::bridge::Bridge;
use crate::bridge::server::Info;

const FLUSHES: &[&str] = &["flushall", "flushdb", "flushtag", "swapdb", "sflush", "cluster|flushslot"];
const GROUP_CHANGES: &[&str] = &["xreadgroup", "xack", "xackdel", "xdelex", "xnack", "xclaim", "xautoclaim"];
/// These commands may count as a change although no key needs copying. Functions are compared at each exact barrier
/// instead.
const HARMLESS: &[&str] = &[
    "pfcount",
    "pfdebug",
    "xcfgset",
    "script",
    "function|load",
    "function|delete",
    "function|flush",
    "function|restore",
];

pub(super) struct Counters {
    /// The `run_id` of the server. It reveals a failover of a Ringmaster, whose address switches to the next primary
    /// without a disconnect.
    run_id: Option<String>,
    last: Sample,
    /// How many notifications had arrived before the last sample.
    received: u64,
    have_groups_changed: bool,
}

#[derive(Clone, Copy)]
struct Sample {
    has_commandstats: bool,
    commands: Option<u64>,
    changes: Option<u64>,
    flushes: u64,
    group_changes: u64,
    harmless: u64,
}

impl Sample {
    fn of(info: &Info) -> Self {
        let all: Vec<_> = info.calls().collect();
        let calls = |names: &[&str]| all.iter().filter(|(name, _)| names.contains(name)).map(|(_, calls)| calls).sum();
        Self {
            has_commandstats: !all.is_empty(),
            commands: info.number("total_commands_processed"),
            // Ignored for a Ringmaster, which also counts changes in buckets, and reports lost notifications itself.
            changes: info.number("rdb_changes_since_last_save").filter(|_| !info.is_ringmaster()),
            flushes: calls(FLUSHES),
            group_changes: calls(GROUP_CHANGES),
            harmless: calls(HARMLESS),
        }
    }
}

impl Counters {
    pub(super) fn new(bridge: &Bridge, info: &Info) -> Self {
        let last = Sample::of(info);
        if !last.has_commandstats {
            bridge.warn(
                "Avoid FLUSHDB, FLUSHALL and SWAPDB until the cut-over: this source does not report them.".into(),
            );
        }
        Self { run_id: info.text("run_id").map(str::to_owned), last, received: 0, have_groups_changed: false }
    }

    /// Fails if the copy must start over. `received.start` is the number of notifications that had arrived before
    /// `info` was requested. `received.end` includes at least all that were sent before `info`.
    pub(super) fn update(&mut self, info: &Info, received: Range<u64>) -> Result<(), Failure> {
        let last = self.last;
        let now = Sample::of(info);
        if info.text("role") == Some("slave") || info.is_ringmaster() && info.text("run_id") != self.run_id.as_deref() {
            return Err(Failure::new("SourceChanged", "the source has failed over, so the copy starts over"));
        }
        // CONFIG RESETSTAT may hide a flush.
        if now.flushes != last.flushes || now.commands < last.commands {
            let message =
                "the source has flushed keys, swapped databases or reset its statistics, so the copy starts over";
            return Err(Failure::new(FLUSHED, message));
        }
        let may_groups_differ = !now.has_commandstats || now.group_changes != last.group_changes;
        if now.changes > last.changes
            && received.end == self.received
            && !may_groups_differ
            && now.harmless == last.harmless
        {
            let message = "the source has changed without a notification: keep notify-keyspace-events at EA";
            return Err(Failure::new(NO_NOTIFICATIONS, message));
        }
        (self.last, self.received) = (now, received.start);
        self.have_groups_changed |= may_groups_differ;
        Ok(())
    }

    /// Whether a consumer group may have changed since the last call.
    pub(super) fn take_group_changes(&mut self) -> bool {
        std::mem::take(&mut self.have_groups_changed)
    }
}
