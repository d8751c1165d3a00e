//! Asks a cluster's members for their statuses.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use kube::ResourceExt;
use ringmaster_client::members::Members;
use ringmaster_plan::crd::{CacheCluster, MemberCondition};
use ringmaster_plan::{names, parse_uid};
use ringmaster_ring::{Holder, MemberId, MemberStatus};

use super::observe::Endpoints;

/// How long a copy gets to respond if it has just dropped out of sync. It is probably lost, and clients are waiting for
/// the Services to follow.
const DROPPED_COPY_TIMEOUT: Duration = Duration::from_millis(100);

type Statuses = BTreeMap<MemberId, MemberStatus>;

/// Members that do not respond are missing from the result.
pub(super) async fn statuses_of(members: &Members, endpoints: &Endpoints, cluster: &CacheCluster) -> Statuses {
    // A member of another cluster may have reused the IP of a pod on a lost node.
    let uuid = parse_uid(cluster.ring_uid());
    let answers = members.stream_statuses(endpoints);
    let mut answers = answers.filter(|(_, status)| std::future::ready(Some(status.cluster) == uuid)).boxed();
    let mut statuses: Statuses = answers.by_ref().take_until(tokio::time::sleep(DROPPED_COPY_TIMEOUT)).collect().await;
    if statuses.len() == endpoints.len() {
        return statuses;
    }
    // The remaining requests continue while the ring is read.
    let mut late = Vec::new();
    let remaining = answers.map(|answer| late.push(answer)).collect::<()>();
    tokio::select! {
        () = remaining => {}
        true = have_the_others_just_dropped(members, endpoints, &statuses, cluster) => {}
    }
    statuses.extend(late);
    statuses
}

/// Whether each member that is not in `statuses` was in sync in the cluster's last status, and no longer is.
async fn have_the_others_just_dropped(
    members: &Members,
    endpoints: &Endpoints,
    statuses: &Statuses,
    cluster: &CacheCluster,
) -> bool {
    let Some(last) = &cluster.status else { return false };
    let mut others = endpoints.keys().filter(|id| !statuses.contains_key(id));
    let was_in_sync = |id: &MemberId| {
        let name = names::member(&cluster.name_any(), *id);
        last.members.iter().any(|member| member.name == name && member.state == MemberCondition::InSync)
    };
    let newest = statuses.values().filter_map(|status| i64::try_from(status.ring_epoch?.0).ok()).max();
    if newest <= last.ring_epoch || !others.clone().all(was_in_sync) {
        return false;
    }
    let Some(ring) = members.newest_ring(endpoints, statuses, None).await else { return false };
    let holder = |member: MemberId| Some(Holder { member, boot: ring.members.get(&member)?.boot()? });
    !others.any(|id| holder(*id).is_some_and(|holder| ring.is_ready(holder)))
}
