//! Takes the next step of one replacement in progress.

use ringmaster_ring::{Command, MemberId, Shard, ShardChange, ShardId};

use super::cancellation::Cancellation;
use super::pair::Swap;
use super::successor::{self, Successor};
use super::{deadline, spare};
use crate::plan::decisions::addresses;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::members::holder;
use crate::plan::facts::reasons;
use crate::plan::facts::retirement::blocks_retirement;
use crate::plan::facts::startup::{problem, waiting_for};

/// How long a spare's full sync may stall before the primary being replaced hands over to another replica, without
/// waiting for the spare.
const SYNC_BLOCKED_S: i64 = 10;

impl Swap<'_> {
    /// Plans the next step, and returns what the replacement waits for.
    pub(super) fn step(&self, draft: &mut Draft) -> String {
        let Self { view, ring, member_id, member, spare_id, .. } = *self;
        let shard = ring.shard_of_member(member_id);
        if let Some((id, _)) = shard.filter(|(_, shard)| shard.pending_from.is_some()) {
            return format!("the handover of shard {id} to end");
        }
        if let Some(cancellation) = Cancellation::of(self) {
            cancellation.remember(self, draft);
            return self.cancel(&cancellation.why(self), draft);
        }
        if !view.is_in_sync(ring, spare_id) {
            return self.hand_over_early(draft).unwrap_or_else(|| self.wait_for_sync(draft));
        }
        if self.is_spare_worse() {
            return format!("the data of {} to equal its primary's", view.name(spare_id));
        }
        if let Some(waiting_for) = spare::disk_blocker(view, ring, member_id, spare_id) {
            return waiting_for;
        }
        if let Some(waiting_for) = spare::sidecar_blocker(view, member_id, spare_id, draft) {
            return waiting_for;
        }
        if let Some((id, shard)) = shard
            && shard.primary.member == member_id
        {
            return self.hand_over(id, shard, draft);
        }
        match blocks_retirement(ring, member_id, member) {
            None => {
                let why = format!("Retiring {}: {} has replaced it.", view.name(member_id), view.name(spare_id));
                draft.propose_on(member.shard, Command::Retire { member: member_id, if_version: member.version }, why);
                "its retirement".to_owned()
            }
            Some(blocker) => blocker.to_string(),
        }
    }

    pub(super) fn wait_for_sync(&self, draft: &mut Draft) -> String {
        let Self { view, member_id, spare_id, spare, .. } = *self;
        if let Some(problem) = problem(view, spare_id) {
            let who = format!("{} (the spare for {})", view.name(spare_id), view.name(member_id));
            draft.cannot_start(who, problem);
        }
        deadline::warn_if_late(self, draft);
        waiting_for(view, spare_id, spare)
    }

    /// Hands over to a replica that stays, without waiting for the spare, so that clients are redirected meanwhile.
    /// Returns what the replacement waits for.
    ///
    /// A handover restarts a full sync, so a running one is interrupted only if it has stalled. A script that never
    /// ends causes that by keeping its keys locked, and the handover discards the script.
    fn hand_over_early(&self, draft: &mut Draft) -> Option<String> {
        let Self { view, ring, member_id, spare_id, .. } = *self;
        let (id, shard) = ring.shard_of_member(member_id).filter(|(_, shard)| shard.primary.member == member_id)?;
        let is_syncing = view.status(spare_id).is_some_and(|status| status.sync.is_some());
        let is_due = !is_syncing || reasons::is_stalled(view, ring, spare_id, SYNC_BLOCKED_S);
        match (is_due && view.is_serving(ring, id)).then(|| successor::of_primary(view, ring, id, shard, spare_id))? {
            Successor::Ready(replica) if replica != spare_id => Some(self.hand_to(replica, (id, shard), draft)),
            Successor::Ready(_) | Successor::Pending(_) => None,
        }
    }

    /// Hands over `shard`, whose primary is the member being replaced. The spare must be in sync.
    fn hand_over(&self, id: ShardId, shard: &Shard, draft: &mut Draft) -> String {
        let Self { view, ring, .. } = *self;
        if !view.is_serving(ring, id) {
            return format!("shard {id} to have an available primary");
        }
        let successor = match successor::of_primary(view, ring, id, shard, self.spare_id) {
            Successor::Ready(successor) => successor,
            Successor::Pending(successor) => {
                return format!("clients to discover {}, which will take over shard {id}", view.name(successor));
            }
        };
        self.hand_to(successor, (id, shard), draft)
    }

    /// Proposes a handover from the shard's primary to an in-sync copy. Returns what the replacement waits for.
    pub(super) fn hand_to(&self, successor: MemberId, (id, shard): (ShardId, &Shard), draft: &mut Draft) -> String {
        let Self { view, ring, .. } = *self;
        if shard.pending_from.is_some() || !view.is_serving(ring, id) {
            return format!("shard {id} to have an available primary");
        }
        if ring.differs(successor) {
            return format!("the data of {} to equal its primary's", view.name(successor));
        }
        if !addresses::point_to(view, ring, successor) {
            return format!("the Service of {} to point to its pod", view.name(successor));
        }
        let to = ring.members.get(&successor).and_then(|member| holder(successor, member));
        if let Some(command) = to.and_then(|to| Command::on_shard(ring, id, ShardChange::Handover { to })) {
            let why = format!(
                "Handing over shard {id} from {} to {}.",
                view.name(shard.primary.member),
                view.name(successor)
            );
            draft.propose_on(Some(id), command, why);
        }
        format!("the handover of shard {id}")
    }

    /// Retires the spare or, if that is blocked, marks it as leaving so that it can be retired later.
    pub(super) fn cancel(&self, why: &str, draft: &mut Draft) -> String {
        let Self { view, ring, spare_id, spare, .. } = *self;
        let name = view.name(spare_id);
        draft.dismissed.insert(spare_id);
        match blocks_retirement(ring, spare_id, spare) {
            None => {
                let command = Command::Retire { member: spare_id, if_version: spare.version };
                draft.propose_on(spare.shard, command, format!("Removing the spare {name}: {why}."));
                format!("{name} to be removed: {why}")
            }
            Some(blocker) => {
                // Marking the spare as leaving makes the ring move its vote away.
                if let Some(process) = holder(spare_id, spare).filter(|_| !spare.leaving) {
                    let command = Command::Leave(process);
                    draft.propose_on(spare.shard, command, format!("Removing the spare {name}: {why}."));
                }
                format!("{blocker}, before {name} is removed: {why}")
            }
        }
    }
}
