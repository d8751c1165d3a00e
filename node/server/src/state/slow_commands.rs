//! Writes slow commands to the member's log, which outlives its pod. A line names the first key, and no value.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use super::log_budget::{LogBudget, excerpt};
use super::sender::Sender;

/// Has 10 lines a minute for one command from one host, and 100 in all.
#[derive(Debug, Default)]
pub(crate) struct SlowCommands(Mutex<LogBudget<(&'static str, IpAddr), 10, 100>>);

impl SlowCommands {
    pub(crate) fn record(
        &self,
        Sender { addr, name, user }: &Sender,
        (command, key): (&'static str, Option<&[u8]>),
        took: Duration,
        unix_ms: u64,
    ) {
        let Some(omitted) = self.0.lock().admit((command, addr.ip()), unix_ms) else { return };
        tracing::info!(
            command,
            key = key.map(excerpt).as_deref(),
            took_ms = took.as_micros() as f64 / 1e3,
            user = &*excerpt(user),
            %addr,
            name = &*excerpt(name.as_bytes()),
            omitted = (omitted > 0).then_some(omitted),
            "a command was slow"
        );
    }
}
