//! Collects usage hints, which report recent reads of keys to the other copies of a shard, for their eviction policy
//! (ADR 0036).
//!
//! In: reads that changed a key's usage. Out: batches in the format of a log record, which each replication stream
//! reads at its own pace. The queue has a budget of bytes per second. To stay within it, a key produces at most one
//! hint per *period*, which grows under load. Hints for long-idle keys, which matter most, are therefore the last to be
//! dropped.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::Key;
use super::usage::{Usage, UsageKind};
use crate::record::{Effect, RecordWriter};
use crate::time::UnixMs;

/// About 10,000 hints per second, and bursts of 40,000.
const BYTES_PER_MS: usize = 256;
const BURST_BYTES: usize = 1 << 20;
/// Batches are small, because the log records that follow a batch must wait until it is applied.
const BATCH_BYTES: usize = 16 << 10;
/// How often the budget is refilled, the period is adjusted, and a batch is closed before it is full.
const ROUND_MS: u64 = 50;
/// How long a finished batch is retained. A replication stream that has not read it by then misses it.
const RETENTION_MS: u64 = 2_000;
const PERIOD_MIN_MS: u64 = 64;
const PERIOD_MAX_MS: u64 = 1 << 26;

#[derive(Debug, Default)]
pub(crate) struct HintQueue {
    /// A copy of `State::period_ms`: each key produces at most one hint per period, which is a power of two. 1 admits
    /// every hint. 0 admits none: the budget is spent, or no replication stream has asked for hints yet.
    period_ms: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    open: RecordWriter,
    /// Each batch with the time at which it was closed. `first` is the number of the oldest.
    closed: VecDeque<(UnixMs, Bytes)>,
    first: u64,
    period_ms: u64,
    budget_bytes: usize,
    /// When the budget was last refilled, and its size after that refill.
    round: Option<(UnixMs, usize)>,
}

/// A replication stream's position in the usage hints. A new cursor skips hints that were collected before its first
/// use.
#[derive(Debug, Default)]
pub struct HintCursor(Option<u64>);

impl HintQueue {
    /// Reports that a key's usage has changed.
    #[inline]
    pub(super) fn record(&self, key: &Key<'_>, kind: UsageKind, before: Usage, after: Usage, now: UnixMs) {
        let is_due = match self.period_ms.load(Ordering::Relaxed) {
            0 => false,
            1 => true,
            // Only the first use in a period produces a hint. The hash staggers the periods of different keys.
            period_ms => now.0.wrapping_add(key.hash >> u32::BITS) & (period_ms - 1) < before.idle_ms(kind, now),
        };
        if is_due {
            self.push(key, kind, after, now);
        }
    }

    #[inline(never)]
    fn push(&self, key: &Key<'_>, kind: UsageKind, usage: Usage, now: UnixMs) {
        if key.bytes.len() > BATCH_BYTES {
            return;
        }
        let mut state = self.lock();
        let len = state.open.len();
        state.open.push(&Effect::Usage { db: key.db, key: key.bytes, hint: usage.to_hint(kind, now) });
        state.budget_bytes = state.budget_bytes.saturating_sub(state.open.len() - len);
        if state.budget_bytes == 0 {
            self.period_ms.store(0, Ordering::Relaxed);
        }
        if state.open.len() >= BATCH_BYTES {
            state.close(now);
        }
    }

    /// The next batch after the cursor, if there is one.
    pub(crate) fn next(&self, cursor: &mut HintCursor, now: UnixMs) -> Option<Bytes> {
        let mut state = self.lock();
        if state.round.is_none_or(|(began, _)| now.0.abs_diff(began.0) >= ROUND_MS) {
            state.begin_round(now);
            self.period_ms.store(state.period_ms, Ordering::Relaxed);
        }
        let next = cursor.0.get_or_insert(state.first + state.closed.len() as u64);
        *next = state.first.max(*next);
        let (_, batch) = state.closed.get(usize::try_from(*next - state.first).ok()?)?;
        *next += 1;
        Some(batch.clone())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn begin_round(&mut self, now: UnixMs) {
        let (began, budget_before) = self.round.unwrap_or((UnixMs(0), 0));
        let earned = usize::try_from(now.0.abs_diff(began.0)).unwrap_or(usize::MAX).saturating_mul(BYTES_PER_MS);
        let spent = budget_before.saturating_sub(self.budget_bytes);
        let is_overspent = spent > earned || spent > 0 && self.budget_bytes == 0;
        if is_overspent && self.budget_bytes < BURST_BYTES / 2 {
            self.period_ms = (self.period_ms * 2).clamp(PERIOD_MIN_MS, PERIOD_MAX_MS);
        } else if spent < earned / 4 {
            self.period_ms = if self.period_ms > PERIOD_MIN_MS { self.period_ms / 2 } else { 1 };
        }
        self.budget_bytes = self.budget_bytes.saturating_add(earned).min(BURST_BYTES);
        self.round = Some((now, self.budget_bytes));
        while self.closed.pop_front_if(|(closed_at, _)| now.0.abs_diff(closed_at.0) > RETENTION_MS).is_some() {
            self.first += 1;
        }
        if !self.open.is_empty() {
            self.close(now);
        }
    }

    fn close(&mut self, now: UnixMs) {
        // The writer's buffer may be much longer than its content.
        self.closed.push_back((now, Bytes::copy_from_slice(self.open.content())));
        self.open.finish(|_| ());
    }
}
