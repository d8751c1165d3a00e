//! Handles requests from other members.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_replica::Input;
use ringmaster_ring::{Generation, Holder, MemberId, RingEpoch};
use ringmaster_runtime::env::Env;

use super::Control;
use crate::consensus::{Consensus, ConsensusError};
use crate::peer::{
    CallError, Handler, Peer, ProbeReport, ProposalOutcome, RaftResponse, Request, Response, RingUpdate, VoterRequest,
};

/// How long a probed member may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

impl<E: Env> Handler<Request, Response> for Control<E> {
    async fn handle(&self, from: Peer, request: Request) -> Response {
        match request {
            Request::Update(update) => {
                self.view.offer(&update.ring);
                if update.leader.is_some() {
                    self.view.set_leader(update.leader);
                }
                Response::Done
            }
            Request::Delta(delta) => self.apply_delta(from.member, *delta),
            Request::FindLeader if self.is_leader() => Response::Done,
            Request::FindLeader => Response::NotLeader,
            Request::AwaitRing { generation, epoch } => {
                self.await_ring((generation, epoch)).await;
                Response::Done
            }
            Request::Busy { stream } => {
                self.driver.handle(Input::Busy { stream, from: Holder { member: from.member, boot: from.boot } });
                Response::Done
            }
            Request::Suspect(suspicion) => self.handle_suspicion(suspicion),
            Request::Pull { known } => Response::Update(self.update_since(known)),
            Request::Propose(command) => match self.consensus.propose(command).await {
                Ok(proposed) => Response::Proposed(proposed),
                Err(ConsensusError::NotLeader) => Response::NotLeader,
                Err(_) => Response::Proposed(ProposalOutcome::Unknown),
            },
            Request::AskLease(ask) if ask.holder.member == from.member && ask.holder.boot == from.boot => {
                self.answer_lease(ask).await.unwrap_or(Response::NotLeader)
            }
            Request::AskLease(_) => Response::NotLeader,
            Request::Identify => Response::Identified(self.presence()),
            Request::Probe => Response::Probed(self.own_report()),
            Request::ProbeFor { member } => Response::Probed(self.probe(member).await),
            Request::Disband => {
                self.disbanded.store(true, Ordering::Release);
                Response::Done
            }
            Request::FlushTag(asked) => Response::Flushed(self.flush_tag_here(asked).await),
            Request::FlushSlots(asked) => {
                let from = Holder { member: from.member, boot: from.boot };
                Response::Flushed(self.flush_for(from, asked).await)
            }
        }
    }
}

impl<E: Env> Control<E> {
    fn update_since(&self, known: Option<(Generation, RingEpoch)>) -> Option<RingUpdate> {
        let ring = self.view.ring()?;
        let newer = known.is_none_or(|known| known < (ring.generation, ring.epoch));
        newer.then(|| RingUpdate { ring, leader: self.ring_leader() })
    }

    fn own_report(&self) -> ProbeReport {
        self.driver.report_log_end();
        let of_shard = self.driver.inspect(|core| (core.gate_state().epoch, core.position(), core.stale_position()));
        let (shard_epoch, position, stale) = of_shard.unwrap_or_default();
        ProbeReport::Alive { boot: self.identity.boot, shard_epoch, position, stale }
    }

    /// Checks whether a member is alive, and gets its log position.
    pub(super) async fn probe(&self, member: MemberId) -> ProbeReport {
        if member == self.identity.member {
            return self.own_report();
        }
        let Some(address) = self.address_of(member) else { return ProbeReport::Silent };
        match self.peers.call(&address, &Request::Probe, PROBE_TIMEOUT).await {
            Ok(Response::Probed(report)) => report,
            Err(CallError::Refused) => ProbeReport::Refused,
            _ => ProbeReport::Silent,
        }
    }

    /// Asks `other` to probe `member`.
    pub(super) async fn probe_through(&self, other: MemberId, member: MemberId) -> ProbeReport {
        let Some(address) = self.address_of(other) else { return ProbeReport::Silent };
        match self.peers.call(&address, &Request::ProbeFor { member }, PROBE_TIMEOUT * 2).await {
            Ok(Response::Probed(report)) => report,
            _ => ProbeReport::Silent,
        }
    }
}

/// Answers Raft's messages.
pub(super) struct RaftHandler<E: Env>(pub(super) Consensus<E>);

impl<E: Env> Handler<VoterRequest, RaftResponse> for RaftHandler<E> {
    async fn handle(&self, _from: Peer, request: VoterRequest) -> RaftResponse {
        self.0.serve(request).await
    }
}
