//! How many replacements may be under way at a time.

use ringmaster_ring::{MemberId, ReplaceReason, Ring};

use crate::plan::reasons::{self, Urgency};
use crate::plan::view::{View, replaced_by};

/// How long the first member of a roll has to be ready before the next one is replaced.
const FIRST_READY_S: i64 = 10;
/// How many replacements that somebody waits for may be under way in one cluster.
pub const AT_ONCE_MAX: usize = 16;

/// How many replacements may begin now.
pub(super) struct Budget {
    at_once: usize,
    in_turn: Result<usize, String>,
}

impl Budget {
    pub(super) fn of(view: &View<'_>, ring: &Ring) -> Self {
        let under_way = |wanted: Urgency| {
            let spares = ring.members.values().filter(|m| m.is_active() && replaced_by(ring, m).is_some());
            let reasons = spares.filter_map(|m| m.replaces.as_ref().map(|r| r.reason));
            reasons.filter(|reason| reasons::urgency(*reason) == wanted).count()
        };
        let at_once = AT_ONCE_MAX.saturating_sub(under_way(Urgency::AtOnce));
        let rolling = under_way(Urgency::InTurn);
        let in_turn = match first(view, ring) {
            First::Passed => Ok(view.spec.surge_max.saturating_sub(rolling)),
            First::None => Ok(1_usize.saturating_sub(rolling)),
            First::Waiting(waiting_for) => Err(waiting_for),
        };
        Self { at_once, in_turn }
    }

    /// Takes one replacement from the budget, or says what has to happen first.
    pub(super) fn take(
        &mut self,
        view: &View<'_>,
        ring: &Ring,
        id: MemberId,
        reason: ReplaceReason,
    ) -> Result<(), String> {
        let left = match reasons::urgency(reason) {
            Urgency::AtOnce => &mut self.at_once,
            Urgency::InTurn => {
                // A member that is out of sync costs no copy. Any other member goes only while every copy is there.
                if view.is_in_sync(ring, id) {
                    let short = ring.shards.iter().find(|(_, s)| s.in_sync.len() < usize::from(ring.settings.copies));
                    if let Some((shard, _)) = short {
                        return Err(format!("shard {shard} to have all of its copies in sync again"));
                    }
                }
                match &mut self.in_turn {
                    Ok(left) => left,
                    Err(waiting_for) => return Err(waiting_for.clone()),
                }
            }
        };
        *left = left.checked_sub(1).ok_or_else(|| "other replacements to finish".to_owned())?;
        Ok(())
    }
}

/// The first member of a new specification shows whether the others may follow.
enum First {
    /// No member has this specification yet: one may be made.
    None,
    Waiting(String),
    Passed,
}

fn first(view: &View<'_>, ring: &Ring) -> First {
    let mut waiting = None;
    for (id, member) in ring.members.iter().filter(|(_, m)| m.is_active() && !view.is_outdated(m)) {
        // A witness holds no data, and so shows nothing of how the others will do.
        if member.shard.is_none() {
            continue;
        }
        let ready_since = view.pod(*id).and_then(|pod| pod.ready_since);
        if view.is_in_sync(ring, *id) && ready_since.is_some_and(|since| view.seconds_since(since) >= FIRST_READY_S) {
            return First::Passed;
        }
        waiting = Some(format!("{}, the first updated member, to be ready for {FIRST_READY_S} s", view.name(*id)));
    }
    waiting.map_or(First::None, First::Waiting)
}
