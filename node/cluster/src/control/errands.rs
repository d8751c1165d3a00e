//! The replica core's errands: leases, reports and proposals, each a task of its own, none of which waits for another.

use std::sync::{Arc, Weak};
use std::time::Duration;

use ringmaster_replica::{AskId, Input, Mono, Suspicion};
use ringmaster_ring::{MemberId, ShardEpoch};
use ringmaster_runtime::env::Env;
use tokio::sync::mpsc;

use super::{Control, RingRequest};
use crate::peer::{LeaseAsk, Request, Response};

/// How often one request for a lease is sent, and the pause between. Together less than the core waits before the next.
const LEASE_TRIES: usize = 3;
const LEASE_PAUSE: Duration = Duration::from_millis(5);
/// How long an unanswered request for a lease, or a report, stands for its repetitions.
const REPEAT_AFTER: Duration = Duration::from_millis(80);

/// Keeps members from flooding a leader that is slow to answer.
#[derive(Default)]
struct Throttle {
    subject: (Option<MemberId>, ShardEpoch),
    sent_at: Mono,
    under_way: Weak<()>,
}

impl Throttle {
    /// None for a repetition. Otherwise the request is under way until the result is dropped.
    fn admit(&mut self, leader: Option<MemberId>, epoch: ShardEpoch, now: Mono) -> Option<Arc<()>> {
        let subject = (leader, epoch);
        if subject == self.subject && self.under_way.strong_count() > 0 && now.since(self.sent_at) < REPEAT_AFTER {
            return None;
        }
        let under_way = Arc::new(());
        *self = Self { subject, sent_at: now, under_way: Arc::downgrade(&under_way) };
        Some(under_way)
    }
}

impl<E: Env> Control<E> {
    pub(super) async fn run_errands(self: Arc<Self>, mut due: mpsc::UnboundedReceiver<RingRequest>) {
        let mut throttle = Throttle::default();
        while let Some(errand) = due.recv().await {
            let admitted = match errand {
                RingRequest::AskLease { epoch, .. } | RingRequest::Suspect(Suspicion { epoch, .. }) => {
                    throttle.admit(self.ring_leader(), epoch, self.env.now())
                }
                RingRequest::Propose(_) => Some(Arc::default()),
            };
            let Some(under_way) = admitted else { continue };
            let control = Arc::clone(&self);
            self.env.spawn(async move {
                let _under_way = under_way;
                match errand {
                    RingRequest::Propose(command) => {
                        // What came of it shows in the ring; an answer alone would not be an outcome.
                        let proposed = control.propose_once(command.clone()).await;
                        tracing::info!(?command, ?proposed, "proposed");
                    }
                    RingRequest::Suspect(suspicion) if control.leads() => drop(control.note_suspicion(suspicion)),
                    RingRequest::Suspect(suspicion) => {
                        if control.ask_leader(&Request::Suspect(suspicion)).await.is_some() {
                            // The leader remembers it for longer than this.
                            control.env.sleep(REPEAT_AFTER).await;
                        }
                    }
                    RingRequest::AskLease { ask, shard, epoch, holder } => {
                        if let Some(granted) = control.ask_for_lease(ask, LeaseAsk { shard, epoch, holder }).await {
                            control.driver.handle(granted);
                        }
                    }
                }
            });
        }
    }

    /// Asks the ring's leader, and again at once where nobody leads at the moment or the leader has not caught up: clients
    /// wait. A lease runs from when its request was made, so what comes late is only shorter. None if no lease was
    /// granted, and then the core asks anew.
    async fn ask_for_lease(self: &Arc<Self>, ask: AskId, request: LeaseAsk) -> Option<Input> {
        for _ in 0..LEASE_TRIES {
            let answer = if self.leads() {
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
