//! Builds the condition that reports copies which the ring has marked as differing from their primary.

use ringmaster_ring::{Member, MemberId, REPAIRS_MAX, Ring};

use crate::plan::facts::members::replaced_by;
use crate::plan::facts::reasons::needs_repair;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::Blocker;

pub(super) const COPIES_DIFFER: &str = "CopiesDiffer";

/// The condition is present only while it is true. It has the reason of the most serious case.
pub(super) fn condition(view: &View<'_>) -> Option<(bool, Blocker)> {
    let ring = view.ring?;
    let marked = ring.members.iter().filter(|(id, _)| ring.differs(**id));
    let mut cases: Vec<_> = marked.map(|(id, member)| describe(ring, *id, member, &view.name(*id))).collect();
    cases.sort();
    let reason = format!("{:?}", cases.first()?.0);
    let messages: Vec<String> = cases.into_iter().map(|(_, message)| message).collect();
    Some((true, Blocker { reason, message: messages.join("; ") }))
}

/// The variant names appear as reasons in the status. The most serious comes first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    DifferingCopyServes,
    RepairsFailed,
    ReplicaDiffers,
}

fn describe(ring: &Ring, id: MemberId, member: &Member, name: &str) -> (Reason, String) {
    if ring.is_primary(id) {
        let message = format!("{name} differed from its primary, and took over when that failed");
        return (Reason::DifferingCopyServes, message);
    }
    let replaced = replaced_by(ring, member).and_then(|replaced| ring.members.get(&replaced));
    if replaced.map_or(needs_repair(ring, id, member), |replaced| replaced.check.may_repair()) {
        return (Reason::ReplicaDiffers, format!("{name} differs from its primary, and is kept until it is replaced"));
    }
    let message =
        format!("{name} differs from its primary, and is kept because {REPAIRS_MAX} replacements did not help");
    (Reason::RepairsFailed, message)
}
