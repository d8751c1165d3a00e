//! The planner: turns an [`Observed`] and the time into the steps to take now and the status to write.
//!
//! Planning is total and deterministic. Every step is safe to repeat, and safe if another actor got there first: a ring
//! command names the versions that it was based on, an object is created only once, and deletions name a UID.
//!
//! The planner has three layers, which [`plan_refused`] calls in turn. Each imports only the layers before it:
//! 1. [`facts`] answers pure queries on what was observed and on the last status.
//! 2. [`decisions`] adds steps to a [`Draft`].
//! 3. [`status`] reports on the facts and the draft, and adds no step.
//!
//! For example, `kubectl drain` cordons a node, `reasons` finds that its members must leave, `replace` creates a spare
//! for each, and `cleanup` deletes them once the ring has retired them.

mod decisions;
mod facts;
mod status;

use std::collections::BTreeSet;

use ringmaster_ring::{Generation, Ring, ShardId};

use crate::crd::CacheClusterStatus;
use crate::spec::describe_problems;
use crate::{Observed, Spec, SpecProblem, Timestamp};
pub use decisions::addresses::Addresses;
use decisions::draft::Draft;
pub use decisions::recovery::{Recovery, RecoveryStep, StaleCopies, recover};
pub use decisions::replace::URGENT_MAX;
pub use decisions::step::{KILL_GRACE_S, NewMember, PlannedStep, Step, VolumeChange, VolumeStep};
use decisions::{
    addresses, bootstrap, cleanup, copies, ownership, pause, readiness, replace, resize, settings, shards, users,
    volumes,
};
pub(crate) use facts::following::is_forwarding;
pub(crate) use facts::inputs::default_image;
use facts::last_status::LastStatus;
pub use facts::node_interest::NodeInterest;
pub(crate) use facts::rounding::whole_seconds;
pub(crate) use facts::users::of_resource;
use facts::view::View;
use facts::vocabulary::MEMBERS_TOO_OLD;
pub use facts::vocabulary::{Blocker, INVALID_SPEC, RESTORED, ROLL_ABORTED};
pub use status::conditions::{IDLE_REASONS, SETTLED};
pub use status::data_loss::is_same_loss;
pub use status::follow::{CAUGHT_UP, progress};
pub(crate) use status::health;
pub use status::oom::{OOM_KILLED, oom_report};
pub use status::persistence::PERSISTENT;
pub use status::standstill::{UNKNOWN, blocked_status};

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
    let resized = facts::inputs::with_current_templates(observed);
    let observed = &*facts::inputs::with_record(&resized);
    let last_status = LastStatus::new(&observed.cluster, observed.bootstrap.is_some(), now);
    let cluster = facts::tls::effective_cluster(observed);
    let spec = match Spec::of(&cluster, default_image(observed)) {
        // Do not create a cluster with invalid users, because it would require no password.
        Ok(_) if is_new_cluster(observed) && !observed.environment.invalid_settings.is_empty() => {
            return plan_invalid(observed, &observed.environment.invalid_settings, now);
        }
        Ok(spec) => facts::following::effective_spec(observed, facts::users::effective_spec(observed, spec)),
        Err(problems) => return plan_invalid(observed, &problems, now),
    };
    let view = View::new(observed, &spec, last_status, now);
    if let Some(refusal) = view.too_old_members().filter(|_| observed.cluster.metadata.deletion_timestamp.is_none()) {
        let message = format!("{refusal}. Until then, the operator neither repairs nor drains this cluster");
        return standstill(blocked_status(&observed.cluster, MEMBERS_TOO_OLD, message, now), Vec::new());
    }
    let mut draft = Draft::new(view.ring);
    if observed.cluster.metadata.deletion_timestamp.is_none() {
        match view.ring {
            None => bootstrap::reconcile(&view, &mut draft),
            Some(ring) if bootstrap::is_identity_missing(&view, ring) => {
                bootstrap::report_missing_identity(&view, &mut draft)
            }
            Some(ring) if facts::loss::is_total_loss(&view, ring) => bootstrap::start_over(&view, &mut draft),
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
                status::outages::report(&view, ring, &mut draft);
            }
        }
        ownership::restore(&view, &mut draft);
        volumes::reconcile(&view, &mut draft);
    }
    debug_assert!(
        view.ring.is_none_or(|ring| draft.changes_each_shard_once(ring)),
        "the decisions change each shard at most once"
    );
    let decided = draft.steps.len();
    status::warnings::report_canary(&view, &mut draft);
    status::reachability::report(&view, &mut draft);
    status::persistence::report(&view, &mut draft);
    status::backups::report_progress(&view, &mut draft);
    status::follow::report_progress(&view, &mut draft);
    status::warnings::report(&view, &mut draft);
    status::unapplied::report_tls(&view, &mut draft);
    status::unapplied::report_password(&view, &mut draft);
    status::oom::report(&view, &mut draft);
    status::warnings::report_sidecar(&view, &mut draft);
    debug_assert_eq!(draft.steps.len(), decided, "reports follow the decisions, and add no step");
    let is_unavailable =
        view.ring.is_some_and(|ring| !facts::shards::with_slots(ring).all(|(shard, _)| view.is_serving(ring, shard)));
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
    debug_assert!(
        view.ring.is_none_or(|ring| draft.reserves_in_order(ring)),
        "reservations take the next serials in order, also during a pause"
    );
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
