//! Prepares the inputs of a plan: completes what was observed, and builds the [`View`] of it.

use std::borrow::Cow;

use ringmaster_ring::VoterId;

use super::image;
use super::last_status::LastStatus;
use super::view::{Trust, View};
use crate::observed::{BootstrapRecord, Identity};
use crate::{Observed, Spec, Timestamp};

impl<'a> View<'a> {
    pub(crate) fn new(observed: &'a Observed, spec: &'a Spec, last_status: LastStatus<'a>, now: Timestamp) -> Self {
        // Ignore a ring that belongs to an earlier cluster with the same name, or to a lost generation.
        let ring = observed.ring.as_ref().filter(|ring| {
            let generation = observed.identity.as_ref().map(|identity| identity.generation);
            ring.cluster == spec.uuid && generation.is_none_or(|generation| ring.generation >= generation)
        });
        let view = Self { observed, spec, ring, last_status, now, trust: Trust::Proven };
        Self { trust: ring.map_or(Trust::Proven, |ring| image::trust(&view, ring)), ..view }
    }
}

/// Replaces the template hashes in the observed ring with those of the StatefulSets. The ring has the template that a
/// member was created with, and its StatefulSet has the one that it was resized to.
pub(crate) fn with_current_templates(observed: &Observed) -> Cow<'_, Observed> {
    let mut updated = Cow::Borrowed(observed);
    for (id, member) in observed.ring.iter().flat_map(|ring| &ring.members) {
        let set = observed.workloads.get(id).and_then(|workload| workload.set.as_ref());
        if let Some(set) = set.filter(|set| set.recipe.is_some() && set.template != member.template)
            && let Some(member) = updated.to_mut().ring.as_mut().and_then(|ring| ring.members.get_mut(id))
        {
            member.template.clone_from(&set.template);
        }
    }
    updated
}

/// Synthesizes the bootstrap record of a ring that is known to have been formed, if its Secret is missing. The record
/// names a voter that does not exist, so no member can form that ring again.
pub(crate) fn with_record(observed: &Observed) -> Cow<'_, Observed> {
    let was_formed = |identity: &&Identity| {
        let status = observed.cluster.status.as_ref().filter(|status| status.ring_generation == identity.generation.0);
        !identity.recovered.is_empty() || status.is_some_and(|status| status.ring_epoch.is_some())
    };
    let is_missing = observed.bootstrap.is_none() && observed.ring.is_none();
    match observed.identity.as_ref().filter(|_| is_missing).filter(was_formed) {
        Some(&Identity { generation, first_serial: founder, .. }) => Cow::Owned(Observed {
            bootstrap: Some(BootstrapRecord { generation, founder, voter: VoterId(0) }),
            ..observed.clone()
        }),
        None => Cow::Borrowed(observed),
    }
}

/// The members' image if the resource names none. It was recorded in the identity Secret at bootstrap. If that Secret
/// is lost, it comes from the last status.
pub(crate) fn default_image(observed: &Observed) -> &str {
    let last_status = LastStatus::new(&observed.cluster, false, Timestamp::UNIX_EPOCH);
    match (&observed.identity, &observed.ring) {
        (Some(identity), _) => &identity.image,
        (None, Some(_)) => last_status.image().unwrap_or(&observed.defaults.image),
        (None, None) => &observed.defaults.image,
    }
}
