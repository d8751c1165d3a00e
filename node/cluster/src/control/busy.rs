//! Tells the primary that this replica is still applying one batch, so that it does not count as late.
//!
//! A short record can take seconds, and blocks the stream's thread meanwhile. So the control thread watches, and
//! reports over its own connection.

use std::sync::Arc;
use std::time::Duration;

use ringmaster_replica::{Input, Mono};
use ringmaster_ring::{Feature, Position};
use ringmaster_runtime::env::Env;

use super::{Control, Upstream};
use crate::peer::Request;

/// Several times within the shortest `copyLagMs`.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const REPORT_TIMEOUT: Duration = Duration::from_millis(250);

/// What the last check saw.
#[derive(Debug, Default)]
pub(super) struct LastCheck {
    at: Mono,
    log_end: Position,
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
            return;
        }
        let Some(Upstream { stream, primary, .. }) = *self.driver.following().borrow() else { return };
        self.driver.handle(Input::Applying { stream });
        let is_understood = self.view.ring().is_some_and(|ring| ring.has(Feature::BusyReplicas));
        if let Some(address) = self.address_of(primary.member).filter(|_| is_understood) {
            let control = Arc::clone(self);
            self.env.spawn(async move {
                // The next check reports again.
                drop(control.peers.call(&address, &Request::Busy { stream }, REPORT_TIMEOUT).await);
            });
        }
    }
}
