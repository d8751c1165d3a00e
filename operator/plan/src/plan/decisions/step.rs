//! [`Step`]: what a plan can ask the operator to do.

use ringmaster_ring::{Command, Formation, Generation, MemberId, ShardId};

use crate::observed::{BootstrapRecord, Identity};
use crate::{Bytes, Spec};

/// The termination grace period for a running pod that is deleted without waiting for a spare. A member that is not
/// retired keeps running until this period ends.
pub const KILL_GRACE_S: i64 = 2;

/// A step with its explanation, for events, logs and `ringmaster plan`.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedStep {
    pub step: Step,
    pub why: String,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Create the Secret of a generation, with a token drawn at random. Never overwrite one.
    CreateIdentity(Identity),
    /// Create the bootstrap Secret of a generation. Never overwrite one.
    RecordBootstrap(BootstrapRecord),
    /// Ask the founder to form the ring.
    Form { founder: MemberId, formation: Box<Formation> },
    /// Propose a change of the ring.
    Propose(Command),
    /// Create a member's StatefulSet.
    CreateMember(NewMember),
    /// Raise the memory of a member's pod, if it still has this UID.
    ResizePod { member: MemberId, uid: String, limit: Bytes },
    /// Write the current spec into a member's StatefulSet, if it still has this UID. Without a `limit`, its memory is
    /// left unchanged.
    RecordSize { member: MemberId, uid: String, limit: Option<Bytes> },
    /// Delete a member's StatefulSet, if it still has this UID.
    DeleteMember { member: MemberId, uid: String },
    /// Set a member's StatefulSet back to one pod, if it still has this UID.
    ResetReplicas { member: MemberId, uid: String },
    /// Delete a member's pod if it still has this UID: with a grace period of [`KILL_GRACE_S`], or by force if it is
    /// already terminating.
    KillPod { member: MemberId, uid: String },
    /// Take a member's pod out of the Services for clients, or put it back, if it still has this UID.
    SetReady { member: MemberId, uid: String, is_ready: bool },
    /// Create a trial pod that is like this member but has another PriorityClass.
    CheckRoom { like: NewMember, priority_class: String },
    /// Delete the trial pod of a member that is no longer wanted.
    CancelRoomCheck { member: MemberId },
    /// Change or delete a member's PVC.
    Volume(VolumeStep),
}

#[derive(Clone, Debug, PartialEq)]
pub struct NewMember {
    pub member: MemberId,
    pub shard: Option<ShardId>,
    pub generation: Generation,
    /// The member must not share a node with another copy of its shard that has the same requirement. If false, as when
    /// nodes are scarce, a separate node is only a preference.
    pub own_node_required: bool,
    /// The preferred zone, as a value of the `placement.spread` label. `None` if any zone will do.
    pub zone: Option<String>,
    /// It may share a node with members of other shards, as long as the cluster has three nodes. An autoscaler would
    /// otherwise start a node for each member.
    pub may_share_node: bool,
    /// On OpenShift the namespace determines the group that owns the volumes.
    pub on_openshift: bool,
    /// The hostnames of nodes to avoid if possible: the node on which the last spare was lost, and the nodes of other
    /// copies.
    pub soft_avoid: Vec<String>,
    /// The hostnames of nodes that members must leave. The member must not be scheduled there, although its tolerations
    /// would allow it.
    pub hard_avoid: Vec<String>,
    /// The keys of the taints that nodes have in normal operation. Empty unless `hard_avoid` names a node.
    pub ordinary_taints: Vec<String>,
    /// The amount of data that it must have room for, if that exceeds `memory.max`; otherwise 0. The next rolling
    /// update shrinks the member again.
    pub data: Bytes,
    /// The memory limit of the member that it replaces. It refuses to start if admission lowers its own limit below
    /// that.
    pub replaced_limit: Option<Bytes>,
    /// The older spec to create it from. `None` for the current spec.
    pub former: Option<Box<Spec>>,
}

impl NewMember {
    /// A member with the current spec and no placement constraints.
    #[must_use]
    pub fn anywhere(member: MemberId, shard: Option<ShardId>, generation: Generation) -> Self {
        Self {
            member,
            shard,
            generation,
            own_node_required: false,
            zone: None,
            may_share_node: false,
            on_openshift: false,
            soft_avoid: Vec::new(),
            hard_avoid: Vec::new(),
            ordinary_taints: Vec::new(),
            data: Bytes(0),
            replaced_limit: None,
            former: None,
        }
    }

    /// The spec to create this member from.
    #[must_use]
    pub fn spec<'a>(&'a self, present: &'a Spec) -> &'a Spec {
        self.former.as_deref().unwrap_or(present)
    }

    /// How much memory its data may take.
    #[must_use]
    pub fn memory_max(&self, spec: &Spec) -> Bytes {
        spec.memory_max.max(self.data)
    }
}

/// A change of one PVC, applied only if it still has this UID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeStep {
    pub member: MemberId,
    pub name: String,
    pub uid: String,
    pub change: VolumeChange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeChange {
    /// Request this size. The StorageClass may reject the expansion.
    Grow(Bytes),
    /// Set whether the cluster owns the PVC, so that Kubernetes deletes them together.
    SetOwned(bool),
    /// Keep Argo CD from deleting it.
    Protect,
    /// Record how much data a shard of the store may hold.
    SetStoreSize(Bytes),
    /// Label a retained PVC as this cluster's.
    Adopt,
    Delete,
}
