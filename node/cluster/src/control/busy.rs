//! Tells the primary that this replica is still applying one batch, so that it does not count as late.
//!
//! A short record can take seconds, and blocks the stream's thread meanwhile. So the control thread watches, and
//! reports over its own connection.

use std::sync::Arc;
use std::time::Duration;

use ringmaster_replica::{Input, Mono};
use ringmaster_ring::Position;
use ringmaster_runtime::env::Env;

use super::{Control, Upstream};
use crate::peer::Request;

/// Several times within the shortest `copyLagMs`.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A replica that takes longer for one batch is probably stuck, and must not hold up its shard's writes.
const BUSY_MAX: Duration = Duration::from_secs(60);
const REPORT_TIMEOUT: Duration = Duration::from_millis(250);

/// What the last check saw.
#[derive(Debug, Default)]
pub(super) struct LastCheck {
    at: Mono,
    log_end: Position,
    /// When a check last found that the log had advanced, or that nothing was being applied.
    free_at: Mono,
    steps: u64,
}

impl<E: Env> Control<E> {
    pub(super) fn report_if_busy(self: &Arc<Self>, last: &mut LastCheck, log_end: Position) {
        let now = self.env.now();
        if now.since(last.at) < CHECK_INTERVAL {
            return;
        }
        last.at = now;
        let is_same_batch = std::mem::replace(&mut last.log_end, log_end) == log_end;
        if !(self.driver.engine().work.advances(&mut last.steps) && is_same_batch) {
            last.free_at = now;
            return;
        }
        if now.since(last.free_at) > BUSY_MAX {
            return;
        }
        let Some(Upstream { stream, primary, .. }) = *self.driver.following().borrow() else { return };
        self.driver.handle(Input::Applying { stream });
        if let Some(address) = self.address_of(primary.member) {
            let control = Arc::clone(self);
            self.env.spawn(async move {
                // The next check reports again.
                drop(control.peers.call(&address, &Request::Busy { stream }, REPORT_TIMEOUT).await);
            });
        }
    }
}
