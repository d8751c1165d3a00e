//! The PersistentVolumeClaims of members, or their folders in the playground.

use ringmaster_ring::{Generation, ShardId};

use crate::persistence::{VolumePart, WantedVolume};
use crate::plan::{NewMember, VolumeChange};
use crate::{Bytes, Spec, build, names};

/// A volume of a member. It outlives the member's pod, and its StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeClaim {
    pub name: String,
    pub uid: String,
    pub part: VolumePart,
    /// Those that its member was made for.
    pub generation: Generation,
    pub shard: Option<ShardId>,
    pub requested: Bytes,
    /// None until the claim is bound: nothing was written so far.
    pub capacity: Option<Bytes>,
    pub deleting: bool,
    /// Kubernetes deletes it with its cluster.
    pub goes_with_cluster: bool,
    /// It has sync options for Argo CD, ours or the user's.
    pub is_protected: bool,
    /// It still has the labels of the deleted cluster that this one adopts.
    pub is_retained: bool,
    /// Why it is not bound, in the words of Kubernetes' last complaint.
    pub complaint: Option<String>,
}

impl VolumeClaim {
    /// Those of a member that was created just now, where volumes are there at once. Their names stand for their UIDs.
    #[must_use]
    pub fn created(spec: &Spec, new: &NewMember) -> Vec<Self> {
        let claim = |WantedVolume { part, size, class: _ }| {
            let name = format!("{}-{}", names::volume(&spec.ring_uid, part), names::pod(&spec.name, new.member));
            Self {
                uid: name.clone(),
                name,
                part,
                generation: new.generation,
                shard: new.shard,
                requested: size,
                capacity: Some(size),
                deleting: false,
                goes_with_cluster: false,
                is_protected: true,
                is_retained: false,
                complaint: None,
            }
        };
        build::wanted_volumes(spec, new).into_iter().map(claim).collect()
    }

    /// As the API server takes a change. The volume follows later.
    pub fn change(&mut self, change: VolumeChange) {
        match change {
            VolumeChange::Grow(size) => self.requested = size,
            VolumeChange::GoWithCluster(goes) => self.goes_with_cluster = goes,
            VolumeChange::Protect => self.is_protected = true,
            VolumeChange::Adopt => self.is_retained = false,
            VolumeChange::Delete => self.deleting = true,
        }
    }
}
