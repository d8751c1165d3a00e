//! Repairs StatefulSets that were manually scaled, or deleted while orphaning their pod.

use super::draft::Draft;
use super::new_member::new_member;
use super::step::{NewMember, Step};
use crate::plan::facts::view::View;
use crate::plan::facts::volumes;

pub(crate) fn restore(view: &View<'_>, draft: &mut Draft) {
    for (&id, workload) in &view.observed.workloads {
        let name = view.name(id);
        let member = view.ring.and_then(|ring| ring.members.get(&id));
        match (&workload.set, &workload.pod) {
            (Some(set), _) if set.is_scaled && !set.deleting && member.is_none_or(|member| member.is_active()) => {
                let why = format!(
                    "Scaling the StatefulSet {name} back to 1, because it is one member. To scale the cache, change shards or copies in the CacheCluster."
                );
                draft.step(Step::ResetReplicas { member: id, uid: set.uid.clone() }, why);
            }
            (None, Some(pod)) if pod.is_orphan && !pod.is_deleting() => {
                let outdated = member.filter(|member| view.is_outdated(member));
                let former = outdated.and_then(|member| view.spec_of(&member.template)).map(Box::new);
                let former = former.or_else(|| volumes::fitting_spec(view, id));
                let why = format!(
                    "Recreating the StatefulSet {name} for its orphaned pod. To enlarge volumes, change storage.size in the CacheCluster."
                );
                let new = NewMember { former, ..new_member(view, workload.generation, id, workload.shard) };
                draft.step(Step::CreateMember(new), why);
            }
            _ => {}
        }
    }
}
