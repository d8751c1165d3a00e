//! The PersistentVolumeClaims of members, or their folders in the playground.

use ringmaster_ring::{Generation, ShardId};

use crate::persistence::{DesiredVolume, VolumePart};
use crate::plan::{NewMember, VolumeChange};
use crate::{Bytes, Spec, build, names};

/// A volume of a member. It outlives the member's pod, and its StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeClaim {
    pub name: String,
    pub uid: String,
    pub part: VolumePart,
    /// The generation and shard that its member was created for.
    pub generation: Generation,
    pub shard: Option<ShardId>,
    pub requested: Bytes,
    /// `None` until the PVC is bound, which means that nothing has been written to it.
    pub capacity: Option<Bytes>,
    /// See [`names::ANNOTATION_STORE_SIZE`].
    pub store_size: Option<Bytes>,
    pub deleting: bool,
    /// The cluster owns the PVC, so Kubernetes deletes them together.
    pub is_owned_by_cluster: bool,
    /// It has sync options for Argo CD, ours or the user's.
    pub is_protected: bool,
    /// It still has the labels of the deleted cluster that this one adopts.
    pub is_retained: bool,
    /// The message of Kubernetes' latest event about why the PVC is unbound.
    pub bind_error: Option<String>,
}

impl VolumeClaim {
    /// The PVCs of a newly created member, assuming that they bind immediately. Their names serve as their UIDs.
    #[must_use]
    pub fn created(spec: &Spec, new: &NewMember) -> Vec<Self> {
        let claim = |DesiredVolume { part, size, class: _ }| {
            let name = format!("{}-{}", names::volume(&spec.ring_uid, part), names::pod(&spec.name, new.member));
            Self {
                uid: name.clone(),
                name,
                part,
                generation: new.generation,
                shard: new.shard,
                requested: size,
                capacity: Some(size),
                store_size: new.spec(spec).store_size(),
                deleting: false,
                is_owned_by_cluster: false,
                is_protected: true,
                is_retained: false,
                bind_error: None,
            }
        };
        build::desired_volumes(spec, new).into_iter().map(claim).collect()
    }

    /// Applies a change as the API server would. The underlying volume is updated later.
    pub fn change(&mut self, change: VolumeChange) {
        match change {
            VolumeChange::Grow(size) => self.requested = size,
            VolumeChange::SetOwned(is_owned) => self.is_owned_by_cluster = is_owned,
            VolumeChange::Protect => self.is_protected = true,
            VolumeChange::SetStoreSize(size) => self.store_size = Some(size),
            VolumeChange::Adopt => self.is_retained = false,
            VolumeChange::Delete => self.deleting = true,
        }
    }
}
