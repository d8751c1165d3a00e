//! Counts why this member has closed connections that sidecars offered after they had lost another member.

use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_runtime::stats::{Sample, by_reason};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("its ticket has expired, or no member of this cluster has signed it for this port")]
    Ticket,
    #[error("its user is deleted or disabled, or may no longer have its password, settings or subscriptions")]
    User,
    #[error("a write that left no receipt may have been executed")]
    NoReceipts,
    #[error("a command that never leaves a receipt may have been executed")]
    Command,
    #[error("the shard may have dropped the receipt of a write")]
    Forgotten,
    #[error("a write was executed, but its reply was too long to keep")]
    LongReply,
    #[error("a request would run after a later write of its pipeline")]
    Overtaken,
    #[error("a request that may have been executed would now get an error")]
    Error,
}

/// The value of the metric's label for each variant, in order.
const REASONS: [&str; 8] =
    ["ticket", "user", "no_receipts", "command", "forgotten", "long_reply", "overtaken", "error"];

#[derive(Debug, Default)]
pub(crate) struct Refusals([AtomicU64; REASONS.len()]);

impl Refusals {
    pub(crate) fn record(&self, refusal: Refusal) {
        // Anybody can offer a ticket.
        if refusal != Refusal::Ticket {
            tracing::warn!(reason = REASONS.get(refusal as usize), "closed a sidecar's connection: {refusal}");
        }
        if let Some(count) = self.0.get(refusal as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn sample(&self) -> Sample {
        let help = "Connections that a sidecar offered, and that could not continue";
        by_reason("sidecar_sessions_refused", help, &REASONS, &self.0)
    }
}
