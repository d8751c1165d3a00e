//! Writes slow commands to the member's log, which outlives its pod. A line names the first key, and no value.

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use super::log_budget::LogBudget;
use super::sender::Sender;

/// Longer names are cut off.
const NAME_BYTES_MAX: usize = 200;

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
            key = key.map(text).as_deref(),
            took_ms = took.as_micros() as f64 / 1e3,
            user = &*text(user),
            %addr,
            name = &*text(name.as_bytes()),
            omitted = (omitted > 0).then_some(omitted),
            "a command was slow"
        );
    }
}

fn text(name: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(name.get(..NAME_BYTES_MAX).unwrap_or(name))
}
