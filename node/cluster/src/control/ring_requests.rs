//! Sends the replica core's lease requests, failure reports and proposals to the leader. Each runs in its own task, so
//! that none waits for another.

mod throttle;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_replica::{AskId, Input, Suspicion};
use ringmaster_runtime::env::Env;
use tokio::sync::mpsc;

use self::throttle::{REPEAT_AFTER, Throttle, backoff_max};
use super::{Control, RingRequest};
use crate::peer::{LeaseRequest, Request, Response};

/// How many times a lease request is sent, and the delay between tries. In total they take less time than the core
/// waits before its next request.
const LEASE_TRIES: usize = 3;
const LEASE_PAUSE: Duration = Duration::from_millis(5);

impl<E: Env> Control<E> {
    pub(super) async fn run_ring_requests(self: Arc<Self>, mut due: mpsc::UnboundedReceiver<RingRequest>) {
        let throttle = Arc::new(Mutex::new(Throttle::default()));
        while let Some(request) = due.recv().await {
            let admitted = match request {
                RingRequest::AskLease { epoch, .. } | RingRequest::Suspect(Suspicion { epoch, .. }) => {
                    let pause = self.view.ring().map(|ring| backoff_max(&ring.settings, ring.members.len()));
                    throttle.lock().admit(self.ring_leader(), epoch, pause.unwrap_or_default(), self.env.now())
                }
                RingRequest::Propose(_) => Some(Arc::default()),
            };
            let Some(in_flight) = admitted else { continue };
            let control = Arc::clone(&self);
            let throttle = Arc::clone(&throttle);
            self.env.spawn(async move {
                let _in_flight = in_flight;
                match request {
                    RingRequest::Propose(command) => {
                        // The core learns the outcome from the ring. The reply alone does not count as an outcome.
                        let proposed = control.propose_once(command.clone()).await;
                        tracing::info!(?command, ?proposed, "proposed");
                    }
                    RingRequest::Suspect(suspicion) if control.is_leader() => {
                        throttle.lock().end_backoff();
                        drop(control.handle_suspicion(suspicion));
                    }
                    RingRequest::Suspect(suspicion) => {
                        if control.ask_leader(&Request::Suspect(suspicion)).await.is_some() {
                            throttle.lock().end_backoff();
                            // Suppress repeats for a while. The leader remembers the report for longer than this.
                            control.env.sleep(REPEAT_AFTER).await;
                        }
                    }
                    RingRequest::AskLease { ask, shard, epoch, holder } => {
                        if let Some(granted) = control.ask_for_lease(ask, LeaseRequest { shard, epoch, holder }).await {
                            throttle.lock().end_backoff();
                            control.driver.handle(granted);
                        }
                    }
                }
            });
        }
    }

    /// Requests a lease from the leader. Retries quickly if there is no leader or it has not caught up, because clients
    /// are waiting. A lease counts from the time of the request, so a late grant is merely shorter. Returns `None` if
    /// no lease was granted, and the core then asks again.
    async fn ask_for_lease(self: &Arc<Self>, ask: AskId, request: LeaseRequest) -> Option<Input> {
        for _ in 0..LEASE_TRIES {
            let answer = if self.is_leader() {
                self.answer_lease(request).await
            } else {
                self.ask_leader(&Request::AskLease(request)).await
            };
            match answer {
                Some(Response::Lease { granted: true, prev_over }) => {
                    return Some(Input::LeaseGranted { ask, prev_over, is_long: false });
                }
                Some(Response::LongLease { prev_over }) => {
                    return Some(Input::LeaseGranted { ask, prev_over, is_long: true });
                }
                _ => self.env.sleep(LEASE_PAUSE).await,
            }
        }
        None
    }
}
