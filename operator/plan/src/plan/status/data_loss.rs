//! Builds the `DataLost` condition.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use ringmaster_ring::{Ring, Shard, ShardId};

use super::verdict::ConditionDraft;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::stale::{self, missing_writes};
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::EVERY_COPY_LOST;
use crate::plan::facts::{loss, shards};
use crate::{Timestamp, counted};

/// The `DataLost` reason when a whole generation of the ring was lost.
const RING_LOST: &str = "RingLost";

pub(super) fn data_lost(view: &View<'_>, draft: &Draft) -> ConditionDraft {
    let Some(ring) = view.ring else {
        if draft.blockers.iter().any(|blocker| blocker.reason == EVERY_COPY_LOST) {
            return ConditionDraft::new(true, RING_LOST, "all members were lost");
        }
        // The ring is unreachable, so keep reporting any earlier loss.
        return match view.last_status.data_loss() {
            Some(lost) => ConditionDraft::new(true, &lost.reason, lost.message.as_str()),
            None => ConditionDraft::new(false, "NothingLost", "no loss of acknowledged writes is known"),
        };
    };
    // A ring that is newer than the identity Secret is in the middle of a recovery.
    let identity = view.observed.identity.as_ref();
    let is_recovered = identity.is_some_and(|it| it.generation < ring.generation || !it.recovered.is_empty());
    let was_lost = view.last_status.data_loss().filter(|former| is_recovered && former.reason == RING_LOST);
    if let Some(former) = was_lost {
        return ConditionDraft::new(true, RING_LOST, former.message.as_str());
    }
    if ring.generation.0 > 1 && !is_recovered {
        let message =
            format!("the ring is at generation {}: all members of the previous generation were lost", ring.generation);
        return ConditionDraft::new(true, RING_LOST, message);
    }
    let unrecorded = shards::with_slots(ring).map(|(id, _)| id).filter(|id| loss::has_no_copy(view, ring, *id));
    let now = loss::lost_shards(ring).chain(unrecorded.filter(|_| view.lacks_quorum(ring)));
    let (undecided, now): (BTreeSet<ShardId>, _) = now.partition(|id| stale::may_remain(view, ring, *id));
    let empty_starts = |shard: &Shard| shard.losses.saturating_sub(shard.stale.resumes);
    let times = ring.shards.iter().map(|(id, shard)| (id, empty_starts(shard) + u32::from(now.contains(id))));
    let lost: Vec<String> = times
        .filter(|(_, times)| *times > 0)
        .map(|(id, times)| format!("shard {id} ({})", counted(times, "time")))
        .collect();
    let whole = (!lost.is_empty()).then(|| format!("all copies were lost: {}", lost.join(", ")));
    let reason = match &whole {
        Some(_) => "NoCopyLeft",
        None if undecided.is_empty() => "LastWritesLost",
        None => "NoCopyInSync",
    };
    let undecided =
        undecided.iter().map(|id| format!("shard {id} lost its last in-sync copy, and may have a stale one"));
    let partial = lost_tails(view, ring).into_iter().chain(resumes(view, ring));
    let losses: Vec<String> = whole.into_iter().chain(undecided).chain(partial).collect();
    match losses.is_empty() {
        true => ConditionDraft::new(false, "NothingLost", "no loss of acknowledged writes is known"),
        false => ConditionDraft::new(true, reason, losses.join("; ")),
    }
}

/// Whether a `DataLost` condition reports the same losses as this reason and message. Only the numbers in the messages
/// count, because another release of the operator may word them differently.
#[must_use]
pub fn is_same_loss(known: &Condition, reason: &str, message: &str) -> bool {
    fn numbers(text: &str) -> impl Iterator<Item = &str> {
        text.split(|c: char| !c.is_ascii_digit()).filter(|number| !number.is_empty())
    }
    known.reason == reason && numbers(&known.message).eq(numbers(message))
}

/// One message for each shard that recovered from disk and may have lost its latest writes.
fn lost_tails(view: &View<'_>, ring: &Ring) -> Vec<String> {
    const MOST_RECENTLY: &str = ", most recently those after";
    let with_loss = ring.shards.iter().filter(|(_, shard)| shard.disks.tails_lost > 0);
    let messages = with_loss.map(|(id, shard)| {
        let times = shard.disks.tails_lost;
        let last = shard.disks.recovery.filter(|recovery| !recovery.is_complete);
        let written = last.filter(|last| last.written_ms > 0).and_then(|last| {
            let at = Timestamp::from_millisecond(i64::try_from(last.written_ms).ok()?).ok()?;
            Some(format!("{MOST_RECENTLY} {at} (the disk of {})", view.name(last.member)))
        });
        let loss =
            format!("shard {id} resumed {} from a disk that may have lacked its latest writes", counted(times, "time"));
        // The ring forgets the time after a later lossless recovery. Reuse it from the last status, because a changed
        // message would count as a new loss.
        let is_this_loss =
            |former: &&str| former.starts_with(&format!("shard {id} ")) && former.contains(&format!(" {times} time"));
        let former = view.last_status.data_loss().into_iter().flat_map(|former| former.message.split("; "));
        let remembered = former.filter(is_this_loss).find_map(|former| former.get(former.find(MOST_RECENTLY)?..));
        loss + written.as_deref().or(remembered).unwrap_or_default()
    });
    messages.collect()
}

/// One message for each shard that has resumed from a stale copy.
fn resumes(view: &View<'_>, ring: &Ring) -> Vec<String> {
    let messages = ring.shards.iter().filter_map(|(id, shard)| {
        let last = shard.stale.last_resume?;
        let times = counted(shard.stale.resumes, "time");
        let name = view.name(last.member);
        let missing = missing_writes(last.complete_until_ms);
        Some(format!("shard {id} resumed {times} from a stale copy, most recently from {name}, and may lack {missing}"))
    });
    messages.collect()
}
