//! The planner: turns an [`Observed`] and the time into the steps to take now and the status to write.
//!
//! Planning is total and deterministic. Every step is safe to repeat, and safe if another actor got there first: a ring
//! command names the versions that it was based on, an object is created only once, and deletions name a UID.
//!
//! For example, `kubectl drain` cordons a node, `reasons` finds that its members must leave, `replace` creates a spare
//! for each, and `cleanup` deletes them once the ring has retired them.

mod addresses;
mod adoption;
mod backups;
mod bootstrap;
mod cleanup;
mod copies;
mod differences;
mod disks;
mod draft;
mod following;
pub(crate) mod health;
mod image;
mod last_status;
mod loss;
mod node_interest;
mod oom;
mod ownership;
mod pause;
mod placement;
mod pods;
mod preemption;
mod reachability;
mod readiness;
mod reasons;
mod recovery;
mod replace;
mod resize;
mod settings;
mod shards;
mod stale;
mod status;
mod tls;
mod users;
mod view;
mod volumes;
mod warnings;

use std::collections::BTreeSet;

use ringmaster_ring::{Command, Formation, Generation, MemberId, Ring, ShardId};

use crate::crd::CacheClusterStatus;
use crate::spec::describe_problems;
use crate::{Bytes, Observed, Spec, SpecProblem, Timestamp};

use crate::observed::{BootstrapRecord, Identity};
pub use addresses::Addresses;
pub use backups::RESTORED;
pub use disks::PERSISTENT;
pub use draft::Blocker;
use draft::Draft;
pub(crate) use following::is_forwarding;
pub use following::{CAUGHT_UP, progress};
use last_status::LastStatus;
pub use node_interest::NodeInterest;
pub use oom::{OOM_KILLED, oom_report};
pub use recovery::{Recovery, RecoveryStep, StaleCopies, recover};
pub use replace::{KILL_GRACE_S, URGENT_MAX};
pub use status::standstill::{UNKNOWN, blocked_status};
pub(crate) use status::whole_seconds;
pub use status::{IDLE_REASONS, INVALID_SPEC, ROLL_ABORTED, SETTLED, is_same_loss};
pub(crate) use users::of_resource;
use view::View;
pub use volumes::{VolumeChange, VolumeStep};

/// The steps to take now, in order, and the status to write.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub steps: Vec<PlannedStep>,
    pub status: CacheClusterStatus,
    /// Work is in progress or a shard is unavailable, so the operator should reconcile again soon.
    pub busy: bool,
    /// The desired spec, and what the PDBs must protect. `None` if the resource is invalid or paused. All objects are
    /// built from this spec, because it has the effective image.
    pub desired: Option<(Spec, PdbTargets)>,
    /// The desired Services for the stable addresses. `None` leaves the existing ones unchanged. During a pause, existing
    /// Services are repointed, but none is created or deleted.
    pub addresses: Option<Addresses>,
    /// The operator creates no spares now, so the PDBs must allow no eviction.
    pub blocks_evictions: bool,
    /// The changes of nodes that call for another plan.
    pub nodes: NodeInterest,
    /// The desired spec while the cluster is paused.
    paused: Option<Spec>,
}

impl Plan {
    /// The spec to execute the steps with. `None` if the resource is invalid.
    #[must_use]
    pub fn spec(&self) -> Option<&Spec> {
        self.desired.as_ref().map(|(spec, _)| spec).or(self.paused.as_ref())
    }
}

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

/// What the PDBs protect: the members that exist now, which may differ from those that the spec asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PdbTargets {
    /// How many copies of each shard the ring keeps in sync.
    pub copies: u16,
    pub shards: Vec<ShardId>,
    /// Shards that have members but no data, because they are not founded yet or were dissolved.
    pub empty_shards: Vec<ShardId>,
    pub witness: bool,
}

impl PdbTargets {
    fn of_ring(view: &View<'_>, ring: &Ring) -> Self {
        let of_members: BTreeSet<ShardId> = ring.members.values().filter_map(|member| member.shard).collect();
        Self {
            copies: ring.settings.copies,
            shards: ring.shards.keys().copied().collect(),
            empty_shards: of_members.into_iter().filter(|shard| !ring.shards.contains_key(shard)).collect(),
            witness: view.spec.wants_witness() || view.regular_members(ring, None).next().is_some(),
        }
    }

    /// The targets to use while no ring is known.
    fn of_spec(spec: &Spec, copies: u16, witness: bool) -> Self {
        Self { copies, shards: spec.shard_ids().collect(), empty_shards: Vec::new(), witness }
    }
}

/// Plans what to do about a cluster.
#[must_use]
pub fn plan(observed: &Observed, now: Timestamp) -> Plan {
    plan_refused(observed, Vec::new(), now)
}

/// Like [`plan`], but the status also reports the steps that were refused.
#[must_use]
pub fn plan_refused(observed: &Observed, refused: Vec<Blocker>, now: Timestamp) -> Plan {
    let resized = resize::with_current_templates(observed);
    let observed = &*bootstrap::with_record(&resized);
    let last_status = LastStatus::new(&observed.cluster, observed.bootstrap.is_some(), now);
    let cluster = tls::effective_cluster(observed);
    let spec = match Spec::of(&cluster, default_image(observed)) {
        // Do not create a cluster with invalid users, because it would require no password.
        Ok(_) if is_new_cluster(observed) && !observed.environment.invalid_settings.is_empty() => {
            return plan_invalid(observed, &observed.environment.invalid_settings, now);
        }
        Ok(spec) => following::effective_spec(observed, users::effective_spec(observed, spec)),
        Err(problems) => return plan_invalid(observed, &problems, now),
    };
    let view = View::new(observed, &spec, last_status, now);
    if let Some(refusal) = view.too_old_members().filter(|_| observed.cluster.metadata.deletion_timestamp.is_none()) {
        let message = format!("{refusal}. Until then, the operator neither repairs nor drains this cluster");
        return standstill(blocked_status(&observed.cluster, health::MEMBERS_TOO_OLD, message, now), Vec::new());
    }
    let mut draft = Draft::new(view.ring);
    if observed.cluster.metadata.deletion_timestamp.is_none() {
        match view.ring {
            None => bootstrap::reconcile(&view, &mut draft),
            Some(ring) if bootstrap::is_identity_missing(&view, ring) => {
                bootstrap::report_missing_identity(&view, &mut draft)
            }
            Some(ring) if loss::is_total_loss(&view, ring) => bootstrap::start_over(&view, &mut draft),
            Some(ring) => {
                settings::reconcile(&view, ring, &mut draft);
                users::reconcile(&view, ring, &mut draft);
                addresses::reconcile(&view, ring, &mut draft);
                cleanup::declare_gone(&view, ring, &mut draft);
                replace::advance(&view, ring, &mut draft);
                copies::reconcile(&view, ring, &mut draft);
                shards::reconcile(&view, ring, &mut draft);
                resize::reconcile(&view, ring, &mut draft);
                replace::begin(&view, ring, &mut draft);
                replace::make_room(&view, ring, &mut draft);
                cleanup::reconcile(&view, ring, &mut draft);
                loss::report(&view, ring, &mut draft);
            }
        }
        ownership::restore(&view, &mut draft);
        volumes::reconcile(&view, &mut draft);
    }
    replace::report_canary(&view, &mut draft);
    reachability::report(&view, &mut draft);
    disks::report(&view, &mut draft);
    backups::report_progress(&view, &mut draft);
    following::report_progress(&view, &mut draft);
    warnings::report(&view, &mut draft);
    tls::report(&view, &mut draft);
    users::report(&view, &mut draft);
    oom::report(&view, &mut draft);
    pods::report(&view, &mut draft);
    let is_unavailable =
        view.ring.is_some_and(|ring| !shards::with_slots(ring).all(|(shard, _)| view.is_serving(ring, shard)));
    if is_unavailable {
        draft.activities.push("waiting for all shards to be available".to_owned());
    }
    draft.blockers.extend(refused);
    if let Some(refusal) = &observed.environment.spec_refusal {
        draft.block(INVALID_SPEC, format!("{refusal}. The operator continues with the last accepted spec"));
    }
    if spec.paused {
        pause::apply(&view, &mut draft);
    }
    // Clients are waiting for these steps, so they come first, and a pause does not apply to them.
    draft.steps.splice(0..0, readiness::steps(&view));
    let status = status::report(&view, &draft);
    let targets = match view.ring {
        Some(ring) => PdbTargets::of_ring(&view, ring),
        // The bootstrap record is found through the identity. If the identity is missing, existing members may still
        // belong to a ring.
        None if observed.bootstrap.is_some() || observed.identity.is_none() && !observed.workloads.is_empty() => {
            PdbTargets::of_spec(&spec, spec.copies, spec.wants_witness())
        }
        // No client depends on the members before there is a ring, so they must not block a node drain.
        None => PdbTargets::of_spec(&spec, 0, false),
    };
    let busy = draft.is_busy() || is_unavailable;
    let addresses = match view.ring {
        Some(ring) => Some(addresses::desired(&view, ring)),
        None => addresses::at_bootstrap(&view).filter(|_| is_new_cluster(observed)),
    };
    let blocks_evictions = spec.paused || view.ring.is_some_and(|ring| bootstrap::is_identity_missing(&view, ring));
    let nodes = NodeInterest::of(&view);
    let (desired, paused) = if spec.paused { (None, Some(spec)) } else { (Some((spec, targets)), None) };
    Plan { steps: draft.steps, status, busy, desired, addresses, blocks_evictions, nodes, paused }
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

/// Whether the cluster has never had a ring, so that no client depends on its members.
fn is_new_cluster(observed: &Observed) -> bool {
    let has_begun = match &observed.identity {
        Some(identity) => identity.generation > Generation(1) || observed.bootstrap.is_some(),
        None => !observed.workloads.is_empty(),
    };
    !has_begun && observed.ring.is_none()
}

/// The plan for an invalid resource that has no earlier spec to continue from. It only reports dead processes to the
/// ring, and the problems in the status.
fn plan_invalid(observed: &Observed, problems: &[SpecProblem], now: Timestamp) -> Plan {
    let status = blocked_status(&observed.cluster, INVALID_SPEC, describe_problems(problems), now);
    standstill(status, cleanup::gone_steps(observed))
}

/// A plan that takes only these steps, and leaves the cluster's objects as they are.
fn standstill(status: CacheClusterStatus, steps: Vec<PlannedStep>) -> Plan {
    Plan {
        busy: !steps.is_empty(),
        steps,
        status,
        desired: None,
        addresses: None,
        blocks_evictions: true,
        nodes: NodeInterest::default(),
        paused: None,
    }
}
