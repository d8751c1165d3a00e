//! Taking part: find the ring, announce this process, hear of newer rings, and leave in good order.

use std::sync::Arc;
use std::time::Duration;

use ringmaster_replica::MemberCore;
use ringmaster_ring::{Address, Command, Holder, Member, Placement, Presence, Ring};
use ringmaster_runtime::env::{Env, within};

use super::Control;
use crate::peer::{Proposed, Request, Response};

/// How often a process that holds no announced place in the ring looks for one.
const SEEK_EVERY: Duration = Duration::from_millis(100);
/// How often a member asks somebody for a newer ring, in case that it missed one.
const PULL_EVERY: Duration = Duration::from_millis(500);
/// How long nobody may answer, or lead, before the seeds are asked where the others are.
const CUT_OFF_AFTER: Duration = Duration::from_secs(2);
/// How long a peer may take to answer.
const PULL_LIMIT: Duration = Duration::from_secs(1);
/// How long another process of this member may take to answer. The address of a pod that is gone mostly stays silent, and this one waits meanwhile.
const ASK_OTHER_LIMIT: Duration = Duration::from_millis(400);
/// Why a process ends that has outlived its successor.
const DISPLACED: &str =
    "a process in a deleted pod took the place of this one, which can take part only after a restart";

impl<E: Env> Control<E> {
    /// Looks for the ring until it knows it, announces itself until the ring says so, then keeps up to date.
    pub(super) async fn take_part(self: Arc<Self>) {
        let mut turn = 0usize;
        // When somebody answered, and somebody led, last.
        let mut connected_at = self.env.now();
        let mut answered = true;
        loop {
            if answered && self.ring_leader_is_known() {
                connected_at = self.env.now();
            } else if self.env.now().since(connected_at) > CUT_OFF_AFTER {
                self.look_for_voters().await;
                self.pull_from_seeds().await;
            }
            let ring = self.view.ring();
            match ring {
                None => {
                    self.pull_from_seeds().await;
                    self.env.sleep(SEEK_EVERY).await;
                }
                Some(ring) => {
                    let settled = self.announce(&ring).await;
                    answered = self.pull_from_ring(&ring, turn).await;
                    turn = turn.wrapping_add(1);
                    self.env.sleep(if settled { PULL_EVERY } else { SEEK_EVERY }).await;
                }
            }
        }
    }

    /// Proposes what the ring does not know of this process yet. Says whether there was nothing to propose.
    async fn announce(self: &Arc<Self>, ring: &Ring) -> bool {
        let id = self.identity.member;
        let Some(member) = ring.members.get(&id).filter(|member| member.is_active()) else { return true };
        if let Err(error) = ring.check_supported(self.config.feature_level) {
            // The ring would refuse it for ever.
            self.driver.fail(&error.to_string());
            return true;
        }
        let is_loading = self.driver.inspect(MemberCore::is_loading) == Some(true);
        let presence = self.presence().at(ring.feature_level);
        // The core has gone once this member's part has ended, and with it the claim: the disk would count as lost.
        if self.config.shard.is_some() && self.driver.inspect(|_| ()).is_none() {
            return false;
        }
        if member.present.as_ref() != Some(&presence) {
            if self.is_superseded(ring) {
                if self.has_outlived_successor(ring, member) {
                    self.driver.fail(DISPLACED);
                }
                return true;
            }
            if ring.would_displace_copy(id, &presence) || self.copy_answers(ring, member, &presence).await {
                return false;
            }
            let announce = Command::Announce { member: id, if_version: member.version, presence };
            let proposed = self.propose(announce).await;
            tracing::info!(?proposed, "announced");
            if let Proposed::Applied(epoch) = proposed {
                // The ring that said so may have been followed by another at once, and never come here.
                self.announced_in.get_or_init(|| epoch);
            }
            return false;
        }
        let placement = Placement { zone: self.config.zone.clone(), node: self.config.node.clone() };
        if !self.config.zone.is_empty() && member.placement != placement {
            self.propose(Command::Place { member: id, placement }).await;
            return false;
        }
        if self.is_leaving() && !member.leaving && member.shard.is_none() {
            let proposed = self.propose(Command::Leave(Holder { member: id, boot: self.identity.boot })).await;
            tracing::info!(?proposed, "asked to be replaced");
            return false;
        }
        // What the disk held is to be announced soon.
        !is_loading
    }

    /// Whether the member's announced process is a copy in sync that runs in another pod, and answers. One of the two pods was deleted by force, and
    /// only the operator can tell which. Until it does, the process with the data keeps its place.
    /// This check is all that protects the copy at feature levels where the ring has no rule for it.
    async fn copy_answers(&self, ring: &Ring, member: &Member, own: &Presence) -> bool {
        let Some(other) = member.present.as_ref().filter(|other| other.pod != own.pod) else { return false };
        let holder = Holder { member: self.identity.member, boot: other.boot };
        let is_copy = !ring.is_superseded(holder) && ring.shards.values().any(|shard| shard.holds(holder));
        if !is_copy || other.pod.is_none() || self.is_own(&other.address) {
            return false;
        }
        let answer = self.peers.call(&other.address, &Request::Identify, ASK_OTHER_LIMIT).await;
        matches!(answer, Ok(Response::Identified(found)) if found.boot == other.boot)
    }

    /// Whether a later process of this member has announced itself. This one holds no role any more, and proposes nothing.
    fn is_superseded(&self, ring: &Ring) -> bool {
        self.announced_in.get().is_some()
            && ring.members.get(&self.identity.member).and_then(|m| m.boot()) != Some(self.identity.boot)
    }

    /// Whether the process that superseded this one is proven to be gone. It ran in a pod that was deleted by force, and announced itself late.
    /// A superseded boot never counts again, so only a restart brings the member back.
    fn has_outlived_successor(&self, ring: &Ring, member: &Member) -> bool {
        // A ring from before the announcement names the predecessor of this process, which may be gone as well.
        let is_later = self.announced_in.get().is_some_and(|announced_in| ring.epoch > *announced_in);
        is_later && ring.generation == self.identity.generation && member.gone.is_some() && member.gone == member.boot()
    }

    /// Without a leader no new address can be committed, and the known ones may all be wrong, as after a power cut that gave every member another
    /// address. So the members behind the seeds are asked who they are.
    async fn look_for_voters(&self) {
        for (host, port) in &self.config.seeds {
            for host in self.resolve(host).await {
                let address = Address { host, client_port: 0, peer_port: *port, http_port: 0 };
                if self.is_own(&address) {
                    continue;
                }
                let answer = self.peers.call(&address, &Request::Identify, PULL_LIMIT).await;
                if let Ok(Response::Identified(presence)) = answer {
                    self.note_found(&presence);
                    self.consensus.found_at(presence.voter, presence.address);
                }
            }
        }
    }

    async fn pull_from_seeds(&self) {
        for (host, port) in &self.config.seeds {
            for host in self.resolve(host).await {
                let address = Address { host, client_port: 0, peer_port: *port, http_port: 0 };
                if self.is_own(&address) {
                    continue;
                }
                if self.pull_from(&address).await == Some(true) {
                    return;
                }
            }
        }
    }

    /// The addresses behind a name; none while nobody resolves names, which must not keep this process from being announced.
    async fn resolve(&self, host: &str) -> Vec<String> {
        within(&self.env, PULL_LIMIT, self.env.resolve(host)).await.and_then(Result::ok).unwrap_or_default()
    }

    fn is_own(&self, address: &Address) -> bool {
        address.host == self.config.address.host && address.peer_port == self.config.address.peer_port
    }

    /// Asks one member for a newer ring, another one each turn. Says whether it answered, or there is none to ask.
    async fn pull_from_ring(&self, ring: &Ring, turn: usize) -> bool {
        let others: Vec<&Address> = ring
            .members
            .values()
            .filter_map(|member| member.present.as_ref())
            .map(|presence| &presence.address)
            .filter(|address| !self.is_own(address))
            .collect();
        let next = turn.checked_rem(others.len()).and_then(|index| others.get(index));
        match next {
            Some(address) => self.pull_from(address).await.is_some(),
            None => true,
        }
    }

    /// Asks the member that refused a lease for a newer ring, without waiting for the answer. Another member may serve the shard already. A
    /// primary whose machine stood still, and its clock with it, takes its lease for a valid one until it hears so.
    pub(super) fn catch_up_with(&self, address: Address) {
        if let Some(control) = self.myself.upgrade() {
            self.env.spawn(async move {
                control.pull_from(&address).await;
            });
        }
    }

    /// Asks for a newer ring. None where nobody answered, else whether there was one.
    async fn pull_from(&self, address: &Address) -> Option<bool> {
        let request = Request::Pull { known: self.view.version() };
        let Ok(Response::News(news)) = self.peers.call(address, &request, PULL_LIMIT).await else { return None };
        let Some(news) = news else { return Some(false) };
        let newer = self.view.offer(&news.ring);
        if newer && news.leader.is_some() {
            self.view.set_leader(news.leader);
        }
        Some(newer)
    }

    /// Remembers that the ring once knew this very process.
    pub(super) fn note_announced(&self, ring: &Ring) {
        if ring.members.get(&self.identity.member).and_then(|m| m.boot()) == Some(self.identity.boot) {
            self.announced_in.get_or_init(|| ring.epoch);
        }
    }
}
