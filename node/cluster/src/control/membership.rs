//! Keeps this process in the ring: finds the ring, announces the process, pulls newer rings, and leaves gracefully.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ringmaster_replica::MemberCore;
use ringmaster_ring::{Address, Command, Holder, Member, MemberId, Placement, Presence, Ring, UPGRADE_STEP};
use ringmaster_runtime::env::Env;

use super::Control;
use super::seeds::Search;
use crate::peer::{Pool, ProposalOutcome, Request, Response};

/// How often a process retries while it has no ring, or the ring lacks its announcement.
const JOIN_INTERVAL: Duration = Duration::from_millis(100);
/// How often a member asks another for a newer ring, in case it missed a broadcast.
const PULL_INTERVAL: Duration = Duration::from_millis(500);
/// A large ring pulls less often: it skips one pull per this many members, up to `SKIPPED_PULLS_MAX` in a row.
const MEMBERS_PER_SKIPPED_PULL: usize = 16;
const SKIPPED_PULLS_MAX: usize = 3;
/// How many members to pull from, besides the voters and this member's own shard.
const NEIGHBOURS: usize = 2;
/// After this long without an answer or without a leader, a member searches the seeds for the others.
const CUT_OFF_AFTER: Duration = Duration::from_secs(2);
/// How long a peer may take to answer.
pub(super) const PULL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long another process of this member may take to answer. A deleted pod's address usually stays silent, so this
/// timeout delays the announcement.
const OTHER_PROCESS_TIMEOUT: Duration = Duration::from_millis(400);
/// The exit message of a process that has outlived the process that superseded it.
const DISPLACED: &str =
    "a process in a deleted pod took the place of this one, which can take part only after a restart";

impl<E: Env> Control<E> {
    /// Finds the ring, announces this process until the ring lists it, and then keeps pulling newer rings.
    pub(super) async fn run_membership(self: Arc<Self>) {
        // Members start at different offsets, so that they do not all ask the same voter at once.
        let mut turn = self.identity.member.0 as usize;
        let mut skipped = 0;
        let mut search = Search::default();
        // The last time that a peer answered and a leader was known.
        let mut connected_at = self.env.now();
        let mut answered = true;
        loop {
            let has_ring = self.view.ring().is_some();
            if has_ring && answered && self.is_leader_known() {
                (connected_at, search) = (self.env.now(), Search::default());
            }
            let is_cut_off = self.env.now().since(connected_at) > CUT_OFF_AFTER;
            if is_cut_off || !has_ring {
                self.search_seeds(&mut search, is_cut_off).await;
            }
            let Some(ring) = self.view.ring() else {
                self.env.sleep(JOIN_INTERVAL).await;
                continue;
            };
            let settled = self.announce(&ring).await;
            let skipped_max = (ring.members.len() / MEMBERS_PER_SKIPPED_PULL).min(SKIPPED_PULLS_MAX);
            if settled && answered && self.announced_in.get().is_some() && skipped < skipped_max {
                skipped += 1;
            } else {
                answered = self.pull_from_ring(&ring, turn).await;
                (turn, skipped) = (turn.wrapping_add(1), 0);
            }
            self.env.sleep(if settled { self.pull_interval(skipped_max > 0) } else { JOIN_INTERVAL }).await;
        }
    }

    /// A pull during a broadcast may fetch the whole ring. In a large ring the interval varies, so that members which
    /// have started together do not all do that at once.
    fn pull_interval(&self, is_large: bool) -> Duration {
        let percent = if is_large { 50 + self.env.random() % 100 } else { 100 };
        PULL_INTERVAL * percent as u32 / 100
    }

    /// Proposes any change to this process's entry that the ring lacks. Returns whether the entry is up to date.
    async fn announce(self: &Arc<Self>, ring: &Ring) -> bool {
        let id = self.identity.member;
        let Some(member) = ring.members.get(&id).filter(|member| member.is_active()) else { return true };
        if let Err(error) = ring.check_supported(self.config.feature_level) {
            // The ring would never accept this process.
            self.driver.fail(&error.to_string());
            return true;
        }
        let is_loading = self.driver.inspect(MemberCore::is_loading) == Some(true);
        let presence = self.presence().at_level(ring.feature_level);
        // After shutdown, the replica core is gone, and with it the description of the disk's contents. An announcement
        // without that description would make the disk count as lost.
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
            if let Some(old) = self.running_old_member(ring).await {
                self.driver.fail(&format!("member {old} is older than 0.4.0: {UPGRADE_STEP}"));
                return true;
            }
            if ring.would_displace_copy(id, &presence) || self.is_other_copy_alive(ring, member, &presence).await {
                return false;
            }
            let announce = Command::Announce { member: id, if_version: member.version, presence };
            let proposed = self.propose(announce).await;
            tracing::info!(?proposed, "announced");
            if let ProposalOutcome::Applied(epoch) = proposed {
                // Record the epoch here, because this process may never see that ring if another commit follows at
                // once.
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
        // While the disk loads, another announcement is due soon, with the disk's contents.
        !is_loading
    }

    /// Whether the process that the ring lists for this member is an in-sync copy that runs in another pod and still
    /// answers. Then one of the two pods was force-deleted, and only the operator can tell which. Until it does, the
    /// process with the data stays in the ring. At feature levels where the ring has no rule for this, only this check
    /// protects the copy.
    async fn is_other_copy_alive(&self, ring: &Ring, member: &Member, own: &Presence) -> bool {
        let Some(other) = member.present.as_ref().filter(|other| other.pod != own.pod) else { return false };
        let holder = Holder { member: self.identity.member, boot: other.boot };
        let is_copy = !ring.is_superseded(holder) && ring.shards.values().any(|shard| shard.has_in_sync(holder));
        if !is_copy || other.pod.is_none() || self.is_own_address(&other.address) {
            return false;
        }
        self.is_running(other).await
    }

    /// A member whose process is too old to work with this one, and still answers. Only the first announcement waits
    /// for this: a process that may hold data never exits because of another.
    async fn running_old_member(&self, ring: &Ring) -> Option<MemberId> {
        let old = ring.too_old_members().filter(|_| self.announced_in.get().is_none());
        let calls = old.map(async |(id, presence)| self.is_running(presence).await.then_some(id));
        join_all(calls).await.into_iter().flatten().next()
    }

    async fn is_running(&self, process: &Presence) -> bool {
        let answer = self.peers.call(&process.address, &Request::Identify, OTHER_PROCESS_TIMEOUT).await;
        matches!(answer, Ok(Response::Identified(found)) if found.boot == process.boot)
    }

    /// Whether a later process of this member has announced itself. If so, this process has no role and proposes
    /// nothing.
    fn is_superseded(&self, ring: &Ring) -> bool {
        self.announced_in.get().is_some()
            && ring.members.get(&self.identity.member).and_then(|m| m.boot()) != Some(self.identity.boot)
    }

    /// Whether the process that superseded this one is proven gone. That happens when a force-deleted pod announced
    /// itself late. The ring never accepts a superseded process again, so only a restart brings the member back.
    fn has_outlived_successor(&self, ring: &Ring, member: &Member) -> bool {
        // A ring from before the announcement names the predecessor of this process, which may be gone as well.
        let is_later = self.announced_in.get().is_some_and(|announced_in| ring.epoch > *announced_in);
        is_later && ring.generation == self.identity.generation && member.gone.is_some() && member.gone == member.boot()
    }

    pub(super) fn is_own_address(&self, address: &Address) -> bool {
        address.host == self.config.address.host && address.peer_port == self.config.address.peer_port
    }

    /// Asks one member for a newer ring, rotating with `turn`. Returns true if it answered, or if there is no member to
    /// ask.
    async fn pull_from_ring(&self, ring: &Ring, turn: usize) -> bool {
        let others = self.contacts(ring);
        let next = turn.checked_rem(others.len()).and_then(|index| others.get(index));
        match next {
            Some(address) => self.pull_from(&self.peers, address).await.is_some(),
            None => true,
        }
    }

    /// The members to pull from: the voters, this member's shard, and the next few members by ID, which relay the ring
    /// around a partial partition. Their number does not grow with the ring, so neither does a member's connection
    /// count.
    fn contacts<'a>(&self, ring: &'a Ring) -> Vec<&'a Address> {
        let me = self.identity.member;
        let (close, others): (Vec<_>, Vec<_>) = (ring.members.range(me..).chain(ring.members.range(..me)))
            .filter_map(|(_, member)| Some((member.shard, member.present.as_ref()?)))
            .filter(|(_, presence)| !self.is_own_address(&presence.address))
            .partition(|(shard, presence)| *shard == self.config.shard || ring.voters.contains(&presence.voter));
        close.into_iter().chain(others.into_iter().take(NEIGHBOURS)).map(|(_, presence)| &presence.address).collect()
    }

    /// Pulls a newer ring in the background from the member that refused a lease, because another member may already
    /// serve the shard. A primary whose machine and clock were paused considers its lease valid until it sees that
    /// ring.
    pub(super) fn catch_up_with(&self, address: Address) {
        if let Some(control) = self.myself.upgrade() {
            self.env.spawn(async move {
                control.pull_from(&control.peers, &address).await;
            });
        }
    }

    /// Asks for a newer ring. Returns whether there was one, or `None` if the peer did not answer.
    pub(super) async fn pull_from(&self, pool: &Pool<E, Request, Response>, address: &Address) -> Option<bool> {
        let request = Request::Pull { known: self.view.version() };
        let Ok(Response::Update(update)) = pool.call(address, &request, PULL_TIMEOUT).await else { return None };
        let Some(update) = update else { return Some(false) };
        let newer = self.view.offer(&update.ring);
        if newer && update.leader.is_some() {
            self.view.set_leader(update.leader);
        }
        Some(newer)
    }

    /// Records the epoch of the first ring version that lists this process.
    pub(super) fn record_announced(&self, ring: &Ring) {
        if ring.members.get(&self.identity.member).and_then(|m| m.boot()) == Some(self.identity.boot) {
            self.announced_in.get_or_init(|| ring.epoch);
        }
    }
}
