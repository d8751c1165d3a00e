//! Makes a plan: from an [`Observed`] and the time to the steps that can be taken now and the status to show.
//!
//! Every [`Observed`] leads to a plan, and the same one always to the same plan. Each step is harmless if it was taken
//! before, or if somebody else was faster: a ring command names the versions that it was decided on, an object is
//! created once, and deleted by its UID.
//!
//! How a drain goes: `kubectl drain` cordons the node, `reasons` finds that its members have to leave, `replace` brings
//! each of them a spare, and `remains` deletes them once the ring has retired them.

mod addresses;
mod adoption;
mod backups;
mod birth;
mod copies;
mod differences;
mod disks;
mod draft;
mod following;
pub(crate) mod health;
mod image;
mod loss;
mod oom;
mod ownership;
mod place;
mod pods;
mod preemption;
mod reasons;
mod recovery;
mod remains;
mod remembered;
mod replace;
mod resize;
mod settings;
mod shards;
mod silence;
mod status;
mod tls;
mod users;
mod view;
mod volumes;
mod warnings;

use std::collections::BTreeSet;

use ringmaster_ring::{Command, Formation, Generation, MemberId, Ring, ShardId};

use crate::crd::CacheClusterStatus;
use crate::{Bytes, Observed, Spec, SpecProblem, Timestamp};

use crate::observed::{Birth, Identity};
pub use addresses::Addresses;
pub use backups::RESTORED;
pub use disks::PERSISTENT;
pub use draft::Blocker;
use draft::Draft;
pub(crate) use following::is_forwarding;
pub use following::{CAUGHT_UP, progress};
pub use oom::{OOM_KILLED, oom_report};
pub use recovery::{Recovery, RecoveryStep, StaleCopies, recover};
use remembered::Remembered;
pub use replace::{AT_ONCE_MAX, KILL_GRACE_S};
pub(crate) use status::whole_seconds;
pub use status::{RESTING, ROLL_ABORTED, SETTLED, is_same_loss, standstill};
use view::View;
pub use volumes::{VolumeChange, VolumeStep};

/// What to do now, in this order, and what to show.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub steps: Vec<Note>,
    pub status: CacheClusterStatus,
    /// Something is under way, or a shard is not served: the next plan should be made soon.
    pub busy: bool,
    /// What the resource asks for, and what protects the members as they are; none where the resource cannot be read, or is paused.
    /// All objects are made from this, since it says which image is in force.
    pub asked: Option<(Spec, Guards)>,
    /// The Services that give places their addresses; none where those that there are stay.
    pub addresses: Option<Addresses>,
    /// The operator creates no spares now, so the disruption budgets must admit no eviction.
    pub closes_budgets: bool,
    /// What the resource asks for while it is paused.
    paused: Option<Spec>,
}

impl Plan {
    /// The specification by which the steps are taken; none where the resource cannot be read.
    #[must_use]
    pub fn spec(&self) -> Option<&Spec> {
        self.asked.as_ref().map(|(spec, _)| spec).or(self.paused.as_ref())
    }
}

/// A step, and why it is taken: a sentence for events, logs and `ringmaster plan`.
#[derive(Clone, Debug, PartialEq)]
pub struct Note {
    pub step: Step,
    pub why: String,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Create the Secret of a generation, with a token drawn at random. Never overwrite one.
    CreateIdentity(Identity),
    /// Create the birth Secret of a generation. Never overwrite one.
    RecordBirth(Birth),
    /// Ask the founder to form the ring.
    Form { founder: MemberId, formation: Box<Formation> },
    /// Propose a change of the ring.
    Propose(Command),
    /// Create a member's StatefulSet.
    CreateMember(NewMember),
    /// Raise the memory of a member's pod, if it still has this UID.
    ResizePod { member: MemberId, uid: String, limit: Bytes },
    /// Write the present specification into a member's StatefulSet, if it still has this UID. Without a limit its memory stays as it is.
    RecordSize { member: MemberId, uid: String, limit: Option<Bytes> },
    /// Delete a member's StatefulSet, if it still has this UID.
    DeleteMember { member: MemberId, uid: String },
    /// Set a member's StatefulSet back to one pod, if it still has this UID.
    ResetReplicas { member: MemberId, uid: String },
    /// Delete a member's pod if it still has this UID: with a grace period of [`KILL_GRACE_S`], or by force if it is
    /// already terminating.
    KillPod { member: MemberId, uid: String },
    /// Create a trial pod that is like this member but has another PriorityClass.
    CheckRoom { like: NewMember, priority_class: String },
    /// Delete the trial pod of a member that is no longer wanted.
    CancelRoomCheck { member: MemberId },
    /// Change or delete the claim of a member's volume.
    Volume(VolumeStep),
}

#[derive(Clone, Debug, PartialEq)]
pub struct NewMember {
    pub member: MemberId,
    pub shard: Option<ShardId>,
    pub generation: Generation,
    /// It must not share a node with another copy of its shard that was made under the same rule. Without the rule two
    /// copies should not share a node, but may: so it is where nodes are scarce.
    pub own_node_required: bool,
    /// The zone that it should prefer, as a value of the label by which copies are spread; none where any zone is as
    /// good.
    pub zone: Option<String>,
    /// It may share a node with members of other shards, as long as the cluster has three nodes. An autoscaler would otherwise start
    /// a node for each member.
    pub packs: bool,
    /// Its namespace decides which group its volumes are given to.
    pub on_openshift: bool,
    /// The nodes that it should not go to if others take it, by their hostnames: the one on which the last spare was lost, and
    /// those of other copies.
    pub shuns: Vec<String>,
    /// The hostnames of nodes that must not take it although its tolerations let it go there: members are to leave them.
    pub avoids: Vec<String>,
    /// The keys of the taints that nodes have in normal operation. Empty unless `avoids` names a node.
    pub ordinary_taints: Vec<String>,
    /// Its reserves follow its data, because its image guards its own memory limit.
    pub guards_memory: bool,
    /// How much data it must have room for, if that is more than the specification names; else 0. The next roll makes
    /// it smaller.
    pub data: Bytes,
    /// The memory limit of the member that it replaces. It refuses to start if admission lowers its own limit below that.
    pub replaced_limit: Option<Bytes>,
    /// The specification that it is made from, if that is not the present one.
    pub former: Option<Box<Spec>>,
}

impl NewMember {
    /// A member of the present specification that any node may take.
    #[must_use]
    pub fn anywhere(member: MemberId, shard: Option<ShardId>, generation: Generation) -> Self {
        Self {
            member,
            shard,
            generation,
            own_node_required: false,
            zone: None,
            packs: false,
            on_openshift: false,
            shuns: Vec::new(),
            avoids: Vec::new(),
            ordinary_taints: Vec::new(),
            guards_memory: false,
            data: Bytes(0),
            replaced_limit: None,
            former: None,
        }
    }

    /// The specification that it is made from.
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

/// What the disruption budgets protect: the members as they are, and not as the specification wants them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guards {
    /// How many copies of each shard the ring keeps in sync.
    pub copies: u16,
    pub shards: Vec<ShardId>,
    /// Shards without data that still have members: some are not founded yet, others are dissolved.
    pub empty_shards: Vec<ShardId>,
    pub witness: bool,
}

impl Guards {
    fn of_ring(view: &View<'_>, ring: &Ring) -> Self {
        let of_members: BTreeSet<ShardId> = ring.members.values().filter_map(|member| member.shard).collect();
        Self {
            copies: ring.settings.copies,
            shards: ring.shards.keys().copied().collect(),
            empty_shards: of_members.into_iter().filter(|shard| !ring.shards.contains_key(shard)).collect(),
            witness: view.spec.wants_witness() || view.seats(ring, None).next().is_some(),
        }
    }

    /// Where no ring is known.
    fn of_spec(spec: &Spec, copies: u16, witness: bool) -> Self {
        Self { copies, shards: spec.shard_ids().collect(), empty_shards: Vec::new(), witness }
    }
}

/// Plans what to do about a cluster.
#[must_use]
pub fn plan(observed: &Observed, now: Timestamp) -> Plan {
    plan_refused(observed, Vec::new(), now)
}

/// The same plan, with a status that tells which of its steps were refused.
#[must_use]
pub fn plan_refused(observed: &Observed, refused: Vec<Blocker>, now: Timestamp) -> Plan {
    let resized = resize::in_force(observed);
    let observed = &*birth::in_force(&resized);
    let remembered = Remembered::new(&observed.cluster, observed.birth.is_some(), now);
    let cluster = tls::in_force(observed);
    let spec = match Spec::of(&cluster, image_in_force(observed, remembered)) {
        // A cluster does not begin without its users: nobody would be asked for a password.
        Ok(_) if is_unborn(observed) && !observed.surroundings.misfits.is_empty() => {
            return unreadable(observed, &observed.surroundings.misfits, now);
        }
        Ok(spec) => following::in_force(observed, users::in_force(observed, spec)),
        Err(problems) => return unreadable(observed, &problems, now),
    };
    let view = View::new(observed, &spec, remembered, now);
    let mut draft = Draft::new(view.ring);
    if observed.cluster.metadata.deletion_timestamp.is_none() {
        match view.ring {
            None => birth::give(&view, &mut draft),
            Some(ring) if birth::misses_identity(&view, ring) => birth::say_identity_is_missing(&view, &mut draft),
            Some(ring) if loss::has_nothing_left(&view, ring) => birth::start_over(&view, &mut draft),
            Some(ring) => {
                settings::follow(&view, ring, &mut draft);
                users::follow(&view, ring, &mut draft);
                addresses::follow(&view, ring, &mut draft);
                remains::tell_who_is_gone(&view, ring, &mut draft);
                replace::go_on(&view, ring, &mut draft);
                copies::follow(&view, ring, &mut draft);
                shards::follow(&view, ring, &mut draft);
                resize::follow(&view, ring, &mut draft);
                replace::begin(&view, ring, &mut draft);
                replace::make_room(&view, ring, &mut draft);
                remains::clear(&view, ring, &mut draft);
                loss::tell(&view, ring, &mut draft);
            }
        }
        ownership::restore(&view, &mut draft);
        volumes::follow(&view, &mut draft);
    }
    replace::tell_of_canary(&view, &mut draft);
    silence::tell(&view, &mut draft);
    disks::tell(&view, &mut draft);
    backups::tell(&view, &mut draft);
    following::tell(&view, &mut draft);
    warnings::tell(&view, &mut draft);
    tls::tell(&view, &mut draft);
    users::tell(&view, &mut draft);
    oom::tell(&view, &mut draft);
    pods::tell(&view, &mut draft);
    if view.ring.is_some_and(|ring| !shards::with_slots(ring).all(|(shard, _)| view.is_serving(ring, shard))) {
        draft.doing.push("waiting for all shards to be available".to_owned());
    }
    draft.blockers.extend(refused);
    if spec.paused {
        draft.pause();
        draft.steps.extend(remains::only_who_is_gone(observed));
    }
    let status = status::report(&view, &draft);
    let guards = match view.ring {
        Some(ring) => Guards::of_ring(&view, ring),
        // The birth record is looked for by what the identity says. Without the identity, members that exist may belong
        // to a ring.
        None if observed.birth.is_some() || observed.identity.is_none() && !observed.workloads.is_empty() => {
            Guards::of_spec(&spec, spec.copies, spec.wants_witness())
        }
        // Nobody depends on members before there is a ring. They must not keep a node from being drained.
        None => Guards::of_spec(&spec, 0, false),
    };
    let busy = draft.is_busy();
    let addresses = match view.ring {
        Some(ring) => Some(addresses::wanted(&view, ring)),
        None => addresses::at_birth(&view).filter(|_| is_unborn(observed)),
    };
    let closes_budgets = spec.paused || view.ring.is_some_and(|ring| birth::misses_identity(&view, ring));
    let (asked, paused) = if spec.paused { (None, Some(spec)) } else { (Some((spec, guards)), None) };
    Plan { steps: draft.steps, status, busy, asked, addresses, closes_budgets, paused }
}

/// The image from which members are made if the resource names none. It was written down at birth; if that Secret is
/// lost, the last status says it.
fn image_in_force<'a>(observed: &'a Observed, remembered: Remembered<'a>) -> &'a str {
    match (&observed.identity, &observed.ring) {
        (Some(identity), _) => &identity.image,
        (None, Some(_)) => remembered.image().unwrap_or(&observed.defaults.image),
        (None, None) => &observed.defaults.image,
    }
}

/// Whether the cluster never had a ring, so that nobody depends on its members.
fn is_unborn(observed: &Observed) -> bool {
    let has_begun = match &observed.identity {
        Some(identity) => identity.generation > Generation(1) || observed.birth.is_some(),
        None => !observed.workloads.is_empty(),
    };
    !has_begun && observed.ring.is_none()
}

/// Where the resource cannot be read, the ring only learns which processes are gone, and the status says why.
fn unreadable(observed: &Observed, problems: &[SpecProblem], now: Timestamp) -> Plan {
    let status = status::refusal(&observed.cluster, problems, now);
    let steps = remains::only_who_is_gone(observed);
    Plan { busy: !steps.is_empty(), steps, status, asked: None, addresses: None, closes_budgets: true, paused: None }
}
