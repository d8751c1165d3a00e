//! Which TLS settings are in effect while only some members have a certificate, and while clients still use TLS. A
//! rolling update enables or disables TLS.

use std::borrow::Cow;

use ringmaster_ring::{Holder, Member, MemberId, Ring, TlsUse};

use super::view::View;
use crate::crd::{CacheCluster, CacheClusterSpec, Tls, TlsMode};
use crate::observed::Observed;

/// A member's DNS record appears at about the time its pod is ready, and CoreDNS caches an earlier NXDOMAIN for 30 s.
const DNS_PROPAGATION_S: i64 = 35;

/// The resource with its effective TLS settings. TLS that was removed from the spec stays on until no client uses it.
/// Once members are being created without a certificate, the removal continues even if new TLS clients connect.
pub(crate) fn effective_cluster(observed: &Observed) -> Cow<'_, CacheCluster> {
    let instead = observed.ring.as_ref().and_then(|ring| match &observed.cluster.spec.tls {
        Some(wanted) => deferred(observed, ring, wanted),
        None => retained(observed, ring),
    });
    match instead {
        Some(tls) => {
            let mut cluster = observed.cluster.clone();
            cluster.spec.tls = Some(tls);
            Cow::Owned(cluster)
        }
        None => Cow::Borrowed(&observed.cluster),
    }
}

fn retained(observed: &Observed, ring: &Ring) -> Option<Tls> {
    let is_needed = ring.settings.tls != TlsUse::Off && (may_be_used(observed) || some_require_certificates(observed));
    let mut tls = is_needed.then(|| of_members(observed).next())??;
    tls.mode = TlsMode::Optional;
    tls.client_certificates.iter_mut().for_each(|clients| clients.mode = TlsMode::Optional);
    Some(tls)
}

/// Defers a change of `clientCertificates`. A member that requires certificates accepts forwarded requests only over
/// TLS, from members that present the ring's key. The old setting stays until all members forward that way.
fn deferred(observed: &Observed, ring: &Ring, wanted: &Tls) -> Option<Tls> {
    let is_early = wanted.requires_client_certificates()
        && wanted.mode == TlsMode::Required
        && ring.settings.tls != TlsUse::Required;
    let current = || of_members(observed).next()?.client_certificates;
    is_early.then(|| Tls { client_certificates: current(), ..wanted.clone() })
}

pub(crate) fn some_require_certificates(observed: &Observed) -> bool {
    of_members(observed).any(|tls| tls.requires_client_certificates())
}

/// Whether clients may still be using TLS. This includes clients of retired members, and of members that did not
/// respond this time.
pub(crate) fn may_be_used(observed: &Observed) -> bool {
    let Some(ring) = &observed.ring else { return false };
    let holder = |id: MemberId, member: &Member| member.boot().map(|boot| Holder { member: id, boot });
    let may_live = |holder: Holder| ring.is_ready(holder) && !ring.is_superseded(holder);
    ring.members.iter().any(|(id, member)| match observed.statuses.get(id) {
        Some(status) => status.clients_over_tls > 0,
        None => holder(*id, member).is_some_and(may_live),
    })
}

/// The TLS settings that the members were created with, newest first.
fn of_members(observed: &Observed) -> impl Iterator<Item = Tls> {
    let recipes = observed.workloads.values().rev().filter_map(|workload| workload.set.as_ref()?.recipe.as_ref());
    recipes.filter_map(|recipe| serde_json::from_str::<CacheClusterSpec>(recipe).ok()?.tls)
}

/// Whether clients would reject the certificate that a new member would load from the Secret. Running members may hold
/// the only copy of the last good certificate, so they are kept until the Secret is fixed.
pub(crate) fn is_unusable(view: &View<'_>) -> bool {
    view.certificate_problem().is_some_and(|problem| !problem.is_tolerable)
}

/// Whether TLS clients may fail to resolve a member's hostname, because they may have queried it before the DNS record
/// existed.
pub(crate) fn is_dns_pending(view: &View<'_>, member: MemberId) -> bool {
    let advertises_names = view.spec.cluster_mode && view.ring.is_some_and(|ring| ring.settings.tls != TlsUse::Off);
    let ready_since = view.pod(member).and_then(|pod| pod.ready_since);
    advertises_names
        && !view.observed.environment.is_one_machine
        && ready_since.is_none_or(|since| view.seconds_since(since) < DNS_PROPAGATION_S)
}
