//! Executes the steps of a plan. A step may fail, run twice, or come too late: the next reconciliation plans again from
//! the current state.

mod flushes;
mod network_policy;
mod services;
mod workloads;

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::{Api, PatchParams, PostParams};
use kube::runtime::events::{Event, EventType};
use kube::{Resource, ResourceExt};
use ringmaster_client::members::{ProposeError, proposal_endpoint};
use ringmaster_plan::crd::{CacheCluster, CacheClusterStatus, CanaryPhase, CanaryReport};
use ringmaster_plan::{
    IDLE_REASONS, INVALID_SPEC, OOM_KILLED, Observed, Plan, PlannedStep, ROLL_ABORTED, Spec, Step, Timestamp,
    VolumeChange, blocked_status, is_same_loss, names, oom_report, plan_refused,
};
use ringmaster_ring::{Command, Member, Ring};

use super::identity::{bootstrap_secret, identity_secret, random_token};
use super::observe::Handles;
use super::refusals::Refusals;
use super::status::{apply_status, merge_status, write_status};
use super::{ClusterError, Context, guards, reference, restore, volumes, with_timeout};
pub(super) use workloads::is_about_affinity;

/// The event reason for restoring an object that someone else changed or deleted.
pub(super) const RESTORED: &str = "ObjectRestored";

/// The outcome of the steps of a plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ActOutcome {
    /// Something was changed, so the next step may be possible at once.
    pub(crate) changed: bool,
    /// An operation is in progress.
    pub(crate) busy: bool,
    /// The plan is blocked, and nothing has changed since the last reconciliation.
    pub(crate) stuck: bool,
    /// The cluster is healthy, and its status is unchanged since the last reconciliation.
    pub(crate) quiet: bool,
    /// The kind of error, if a request failed and will be retried.
    pub(crate) failed: Option<&'static str>,
    /// The cluster's namespace is being deleted.
    pub(crate) namespace_terminating: bool,
    /// The longest delay until the next reconciliation, regardless of the other fields.
    pub(crate) due_in: Option<std::time::Duration>,
}

/// Executes the steps and writes the status. A rejected step does not block the other steps.
pub(super) async fn act(
    context: &Context,
    observed: &Observed,
    handles: &Handles,
    plan: &Plan,
    now: Timestamp,
) -> Result<ActOutcome, ClusterError> {
    let mut refusals = Refusals::default();
    let cluster = &observed.cluster;
    let mut outcome = ActOutcome { busy: plan.busy, ..ActOutcome::default() };
    if cluster.metadata.deletion_timestamp.is_none() {
        // PDBs are applied before members are created, so that no member is ever unprotected from eviction.
        outcome.changed |= services::reconcile(context, (observed, handles), plan, &mut refusals).await;
        let executor = Executor { context, observed, handles, spec: plan.spec() };
        let name = cluster.name_any();
        let namespace = cluster.namespace().unwrap_or_default();
        let mut ring_responds = true;
        let mut executed = Vec::new();
        for note in &plan.steps {
            if !ring_responds && matches!(note.step, Step::Propose(_)) {
                continue;
            }
            match executor.execute(&note.step).await {
                Ok(StepOutcome::Done) => {
                    outcome.changed = true;
                    tracing::info!(cluster = %name, %namespace, "{}", note.why);
                    executed.push(note);
                }
                Ok(StepOutcome::AlreadyDone) => {}
                // The ring has changed since it was read. Proposals about other shards may still be accepted.
                Ok(StepOutcome::Refused(why)) => {
                    tracing::info!(cluster = %name, step = %note.why, %why, "step rejected")
                }
                // Each further proposal would also time out, delaying the status and other clusters.
                Ok(StepOutcome::Unanswered(why)) => {
                    ring_responds = false;
                    tracing::warn!(cluster = %name, step = %note.why, %why, "the ring does not respond");
                }
                Err(error) => refusals.record(&note.why, error),
            }
        }
        // Events are written last and under a timeout, because no member depends on them.
        let publishing = async {
            for note in executed {
                executor.report_step(note).await;
            }
            flushes::report(context, observed, handles).await;
        };
        if tokio::time::timeout(super::REQUEST_TIMEOUT, publishing).await.is_err() {
            tracing::warn!(cluster = %name, "writing events timed out, so some were dropped");
        }
        if plan.desired.is_some() {
            handles.exclusions.exclude(&context.client, &namespace).await;
        }
    }
    let blockers = refusals.blockers();
    let mut status = match blockers.is_empty() {
        true => plan.status.clone(),
        // Plan again with the failed requests as blockers, so that the status reports them.
        false => plan_refused(observed, blockers, now).status,
    };
    // Events are written before the status: once the status is updated, later reconciliations see no change to report.
    report_problems(context, cluster, &status).await;
    report_canary(context, cluster, &status).await;
    restore::report_milestone(context, cluster, &status).await;
    context.metrics.clusters.record_reconciliation(observed, &status, now);
    // Buckets and backups are reconciled even if the status cannot be written.
    if let Err(error) = apply_status(&context.client, cluster, &status).await {
        let is_outdated = matches!(error, ClusterError::CrdsOutdated);
        report_failure(context, &reference(cluster), &error).await;
        refusals.record("Writing the status.", error);
        if is_outdated {
            status = plan_refused(observed, refusals.blockers(), now).status;
            merge_status(&context.client, cluster, &status).await?;
        }
    }
    let is_blocked = |condition: &Condition| {
        // An aborted update and an invalid spec hold up no other work, and wait for a change of the resource.
        let is_idle = IDLE_REASONS.iter().chain(&[ROLL_ABORTED, INVALID_SPEC]).any(|idle| condition.reason == *idle);
        condition.type_ == "Progressing" && condition.status == "False" && !is_idle
    };
    let is_problem = |condition: &Condition| condition.type_ == "Degraded" && condition.status == "True";
    let is_unchanged = cluster.status.as_ref() == Some(&status);
    outcome.stuck = is_unchanged && status.conditions.iter().any(is_blocked);
    outcome.quiet = is_unchanged && !status.conditions.iter().any(is_problem);
    outcome.namespace_terminating = refusals.namespace_terminating();
    outcome.failed = refusals.first().map(ClusterError::kind);
    Ok(outcome)
}

pub(super) enum StepOutcome {
    Done,
    AlreadyDone,
    Refused(String),
    /// The ring may or may not have applied the step.
    Unanswered(String),
}

struct Executor<'a> {
    context: &'a Context,
    observed: &'a Observed,
    handles: &'a Handles,
    /// None while the spec is invalid.
    spec: Option<&'a Spec>,
}

impl Executor<'_> {
    async fn execute(&self, step: &Step) -> Result<StepOutcome, ClusterError> {
        self.context.metrics.record_step(kind(step));
        let spec = match (self.spec, step) {
            (Some(spec), _) => spec,
            (None, Step::Propose(command)) => return Ok(self.propose(command).await),
            (None, _) => return Ok(StepOutcome::Refused("the spec is invalid".to_owned())),
        };
        match step {
            Step::CreateIdentity(identity) => {
                self.create(spec, identity_secret(&self.observed.cluster, identity, random_token())).await
            }
            Step::RecordBootstrap(bootstrap) => {
                self.create(spec, bootstrap_secret(&self.observed.cluster, bootstrap)).await
            }
            Step::CreateMember(new) => self.create_member(spec, new).await,
            Step::DeleteMember { member, uid } => self.delete_member(spec, *member, uid).await,
            Step::ResetReplicas { member, uid } => self.reset_replicas(spec, *member, uid).await,
            Step::KillPod { member, uid } => self.kill_pod(spec, *member, uid).await,
            Step::SetReady { member, uid, is_ready } => self.set_ready(spec, *member, uid, *is_ready).await,
            Step::CheckRoom { like, priority_class } => self.check_room(spec, like, priority_class).await,
            Step::CancelRoomCheck { member } => self.cancel_room_check(spec, *member).await,
            Step::ResizePod { member, uid, limit } => self.resize_pod(spec, *member, uid, *limit).await,
            Step::RecordSize { member, uid, limit } => self.record_size(spec, *member, uid, *limit).await,
            Step::Volume(step) => volumes::execute(&self.context.client, spec, step).await,
            Step::Form { founder, formation } => {
                let (Some(endpoint), Some(token)) = (self.handles.endpoints.get(founder), &self.handles.token) else {
                    return Ok(StepOutcome::Refused("the bootstrap member has no address".to_owned()));
                };
                Ok(outcome_of(self.context.members.form(endpoint, token, formation).await))
            }
            Step::Propose(command) => Ok(self.propose(command).await),
        }
    }

    /// Proposes a change to the ring's leader or, if the leader is unknown, to a member that forwards it.
    async fn propose(&self, command: &Command) -> StepOutcome {
        let Some(token) = &self.handles.token else {
            return StepOutcome::Refused("the Secret with the ring's token is missing".to_owned());
        };
        match proposal_endpoint(&self.observed.statuses, &self.handles.endpoints) {
            Some(endpoint) => outcome_of(self.context.members.propose(endpoint, token, command).await),
            None => StepOutcome::Refused("no member that has the ring is reachable".to_owned()),
        }
    }

    /// Creates an object unless one with its name exists; nothing is overwritten. Fails if the existing object does not
    /// belong to this cluster.
    async fn create<K>(&self, spec: &Spec, object: K) -> Result<StepOutcome, ClusterError>
    where
        K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
            + Clone
            + std::fmt::Debug
            + serde::Serialize
            + serde::de::DeserializeOwned,
    {
        let api: Api<K> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        match with_timeout("create", api.create(&post_params(), &object)).await {
            Ok(_) => Ok(StepOutcome::Done),
            Err(ClusterError::Api(kube::Error::Api(status))) if status.code == 409 => {
                match with_timeout("get", api.get_opt(&object.name_any())).await? {
                    Some(present) if !guards::belongs_to(&present, &spec.uid) => {
                        Err(ClusterError::name_taken(&present, &object))
                    }
                    // If the object was deleted in the meantime, the next reconciliation creates it.
                    Some(_) | None => Ok(StepOutcome::AlreadyDone),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Writes an event for a step. Losing the event is harmless.
    async fn report_step(&self, note: &PlannedStep) {
        let cluster = &self.observed.cluster;
        // Kubernetes merges events with the same action, even if their notes differ, so the action names the member.
        let action = event_action(&note.step);
        let (type_, reason) = match &note.step {
            Step::CreateMember(new) if self.observed.workloads.contains_key(&new.member) => {
                (EventType::Warning, RESTORED)
            }
            step @ (Step::ResetReplicas { .. } | Step::KillPod { .. } | Step::SetReady { is_ready: false, .. }) => {
                (EventType::Warning, kind(step))
            }
            step => (EventType::Normal, reason(step, self.observed.ring.as_ref())),
        };
        publish(self.context, &reference(cluster), type_, reason, &note.why, action).await;
    }
}

pub(super) fn post_params() -> PostParams {
    PostParams { field_manager: Some(names::MANAGER.to_owned()), ..PostParams::default() }
}

pub(super) fn patch_params() -> PatchParams {
    PatchParams { field_manager: Some(names::MANAGER.to_owned()), ..PatchParams::default() }
}

/// Writes an event for a reconciliation that failed before it could write the status.
pub(crate) async fn report_failure(context: &Context, about: &ObjectReference, error: &ClusterError) {
    let note = format!("Reconciliation failed: {error}");
    let action = "Look".to_owned();
    publish(context, about, EventType::Warning, "LookFailed", &note, action).await;
}

/// Reports a failed reconciliation in the status too, which would otherwise keep showing a healthy cluster.
pub(super) async fn report_standstill(context: &Context, cluster: &CacheCluster, error: &ClusterError) {
    write_standstill(context, cluster, "LookFailed", format!("reconciliation failed: {error}")).await;
}

pub(super) async fn write_standstill(context: &Context, cluster: &CacheCluster, reason: &str, message: String) {
    let now = Timestamp::now();
    let status = blocked_status(cluster, reason, message, now);
    context.metrics.clusters.record_status(cluster, &status, now);
    if let Err(error) = write_status(&context.client, cluster, &status).await {
        tracing::warn!(%error, "failed to write the status");
    }
}

pub(super) async fn publish(
    context: &Context,
    about: &ObjectReference,
    type_: EventType,
    reason: &str,
    note: &str,
    action: String,
) {
    let note = note.get(..note.floor_char_boundary(NOTE_BYTES_MAX)).map(str::to_owned);
    let event = Event { type_, reason: reason.to_owned(), note, action, secondary: None };
    let publish = context.recorder.publish(&event, about);
    if let Ok(Err(error)) = tokio::time::timeout(super::REQUEST_TIMEOUT, publish).await {
        tracing::warn!(%error, "failed to record an event");
    }
}

/// Writes warning events for a new OOM kill, a new data loss, or a different problem than before.
pub(super) async fn report_problems(context: &Context, cluster: &CacheCluster, status: &CacheClusterStatus) {
    let former = cluster.status.as_ref();
    if let Some(kill) = oom_report(status).filter(|kill| former.and_then(oom_report) != Some(kill)) {
        tracing::warn!(cluster = %cluster.name_any(), namespace = ?cluster.namespace(), "{kill}");
        publish(context, &reference(cluster), EventType::Warning, OOM_KILLED, kill, action_for("Kill", kill)).await;
    }
    for condition in new_loss(former, status).into_iter().chain(new_problem(former, status)) {
        tracing::warn!(cluster = %cluster.name_any(), namespace = ?cluster.namespace(), reason = %condition.reason, "{}", condition.message);
        let action = action_for(&condition.type_, &condition.message);
        publish(context, &reference(cluster), EventType::Warning, &condition.reason, &condition.message, action).await;
    }
}

/// Derives an event's action from its note, because Kubernetes merges events with the same action even if their notes
/// differ.
fn action_for(prefix: &str, note: &str) -> String {
    let mut hasher = DefaultHasher::new();
    note.hash(&mut hasher);
    format!("{prefix}{:x}", hasher.finish())
}

async fn report_canary(context: &Context, cluster: &CacheCluster, status: &CacheClusterStatus) {
    let former = cluster.status.as_ref().and_then(|status| status.canary.as_ref());
    let Some(canary) = &status.canary else { return };
    let Some((type_, reason)) = canary_event(former, canary) else { return };
    let note = format!("{}: {}", canary.image, canary.message);
    tracing::info!(cluster = %cluster.name_any(), namespace = ?cluster.namespace(), %reason, "{note}");
    let action = format!("{}Dropouts{}Doubts{}", canary.member, canary.dropouts, canary.doubts);
    publish(context, &reference(cluster), type_, reason, &note, action).await;
}

/// The API server refuses events with longer notes.
const NOTE_BYTES_MAX: usize = 1_024;

/// The event type and reason for a canary verdict or setback that the previous status did not report.
fn canary_event(former: Option<&CanaryReport>, now: &CanaryReport) -> Option<(EventType, &'static str)> {
    let is_new = !now.message.is_empty() && former.is_none_or(|former| former.message != now.message);
    is_new.then_some(match now.phase {
        CanaryPhase::Passed => (EventType::Normal, "CanaryPassed"),
        CanaryPhase::Aborted => (EventType::Warning, ROLL_ABORTED),
        CanaryPhase::Starting | CanaryPhase::Following | CanaryPhase::Serving => (EventType::Warning, "CanaryInDoubt"),
    })
}

/// The `Degraded` condition, if the previous status reported no problem or a different one.
fn new_problem<'a>(former: Option<&CacheClusterStatus>, now: &'a CacheClusterStatus) -> Option<&'a Condition> {
    let is_problem = |condition: &&Condition| condition.type_ == "Degraded" && condition.status == "True";
    let known = former.and_then(|former| former.conditions.iter().find(is_problem));
    // Aborts and OOM kills have their own events, so that other problems cannot mask them.
    let has_own_event = |problem: &Condition| [ROLL_ABORTED, OOM_KILLED].contains(&problem.reason.as_str());
    let problem = now.conditions.iter().find(is_problem).filter(|problem| !has_own_event(problem))?;
    known.is_none_or(|known| known.reason != problem.reason).then_some(problem)
}

/// The `DataLost` condition, unless the previous status reported the same loss. The condition stays for the cluster's
/// lifetime, but each loss causes only one event.
pub(crate) fn new_loss<'a>(former: Option<&CacheClusterStatus>, now: &'a CacheClusterStatus) -> Option<&'a Condition> {
    let is_loss = |condition: &&Condition| condition.type_ == "DataLost" && condition.status == "True";
    let known = former.and_then(|former| former.conditions.iter().find(is_loss));
    let loss = now.conditions.iter().find(is_loss)?;
    known.is_none_or(|known| !is_same_loss(known, &loss.reason, &loss.message)).then_some(loss)
}

fn outcome_of<T>(result: Result<T, ProposeError>) -> StepOutcome {
    match result {
        Ok(_) => StepOutcome::Done,
        Err(error @ ProposeError::Unknown(_)) => StepOutcome::Unanswered(error.to_string()),
        Err(error) => StepOutcome::Refused(error.to_string()),
    }
}

/// The reason of a step's event: the step's kind, unless it retires a spare because the replacement was abandoned.
pub(super) fn reason(step: &Step, ring: Option<&Ring>) -> &'static str {
    let (Step::Propose(Command::Retire { member, .. }), Some(ring)) = (step, ring) else { return kind(step) };
    let replaces = ring.members.get(member).and_then(|spare| spare.replaces.as_ref());
    match replaces.and_then(|replaces| ring.members.get(&replaces.member)).is_some_and(Member::is_active) {
        true => "ReplacementGivenUp",
        false => kind(step),
    }
}

/// The kind of a step: the label of its metric.
pub fn kind(step: &Step) -> &'static str {
    match step {
        Step::CreateIdentity(_) => "IdentityWritten",
        Step::RecordBootstrap(_) => "BirthRecorded",
        Step::Form { .. } => "RingFormed",
        Step::CreateMember(_) => "MemberCreated",
        Step::DeleteMember { .. } => "MemberDeleted",
        Step::ResetReplicas { .. } => RESTORED,
        Step::KillPod { .. } => "MemberStopped",
        Step::SetReady { is_ready: false, .. } => "PodMarkedNotReady",
        Step::SetReady { is_ready: true, .. } => "PodMarkedReady",
        Step::CheckRoom { .. } => "RoomCheckBegun",
        Step::CancelRoomCheck { .. } => "RoomCheckCancelled",
        Step::ResizePod { .. } => "ResizeBegun",
        Step::RecordSize { .. } => "MemberResized",
        Step::Volume(step) => match step.change {
            VolumeChange::Grow(_) => "VolumeGrowthBegun",
            VolumeChange::SetOwned(_) => "VolumeOwnerSet",
            VolumeChange::Protect | VolumeChange::SetStoreSize(_) => "VolumeProtected",
            VolumeChange::Adopt => "VolumeAdopted",
            VolumeChange::Delete => "VolumeDeleted",
        },
        Step::Propose(command) => match command {
            Command::Form(_) | Command::Succeed(_) => "RingFormed",
            Command::ReserveMember(wanted) if wanted.replaces.is_some() => "ReplacementBegun",
            Command::ReserveMember(_) => "MemberReserved",
            Command::Place { .. } => "MemberPlaced",
            Command::Announce { .. } => "MemberAnnounced",
            Command::Leave(_) | Command::EndGrants(_) => "MemberLeaving",
            Command::RecordCheck(_) => "CopyChecked",
            Command::Stay(_) => "MemberStaying",
            Command::Retire { .. } => "MemberRetired",
            Command::Forget { .. } => "MemberForgotten",
            Command::Gone(_) => "MemberGone",
            Command::Configure { .. } | Command::Config(_) | Command::Users(_) | Command::Buckets(_) => "Configured",
            Command::SetStableAddresses { .. } => "AddressesNamed",
            Command::RaiseFeatureLevel { .. } => "FeatureLevelRaised",
            Command::Shard { .. } => "HandoverBegun",
            Command::FoundShard { .. } => "ShardFounded",
            Command::MoveSlots { .. } => "SlotMoveBegun",
            Command::AbortMove { .. } => "SlotMoveAborted",
            Command::TakeSlots { .. } => "SlotsMoved",
            Command::CutOver { .. } => "CutOver",
            Command::DissolveShard { .. } => "ShardDissolved",
        },
    }
}

fn event_action(step: &Step) -> String {
    match step {
        Step::CreateIdentity(identity) => format!("Generation{}", identity.generation),
        Step::RecordBootstrap(bootstrap) => format!("Generation{}", bootstrap.generation),
        Step::Form { formation, .. } => format!("Generation{}", formation.generation),
        Step::CreateMember(new) | Step::CheckRoom { like: new, .. } => format!("Member{}", new.member),
        Step::Volume(step) => format!("Member{}", step.member),
        // This step has the same event reason as the recreation of a StatefulSet, so it needs a different action.
        Step::ResetReplicas { member, .. } => format!("Member{member}Replicas"),
        Step::DeleteMember { member, .. }
        | Step::KillPod { member, .. }
        | Step::SetReady { member, .. }
        | Step::CancelRoomCheck { member }
        | Step::ResizePod { member, .. }
        | Step::RecordSize { member, .. } => {
            format!("Member{member}")
        }
        Step::Propose(command) => match command {
            Command::ReserveMember(wanted) => format!("Member{}", wanted.if_next_serial),
            Command::Place { member, .. }
            | Command::Announce { member, .. }
            | Command::Retire { member, .. }
            | Command::Forget { member, .. } => format!("Member{member}"),
            Command::Leave(holder) | Command::EndGrants(holder) | Command::Stay(holder) | Command::Gone(holder) => {
                format!("Member{}", holder.member)
            }
            Command::RecordCheck(result) => format!("Member{}", result.replica.member),
            Command::Shard { shard, if_epoch, .. } => format!("Shard{shard}Epoch{if_epoch}"),
            Command::FoundShard { shard, .. } | Command::DissolveShard { shard, .. } => format!("Shard{shard}"),
            Command::MoveSlots { slots, .. } | Command::AbortMove { slots } | Command::TakeSlots { slots, .. } => {
                format!("Slots{slots}")
            }
            Command::Form(_)
            | Command::Succeed(_)
            | Command::Configure { .. }
            | Command::CutOver { .. }
            | Command::Config(_)
            | Command::Users(_)
            | Command::Buckets(_)
            | Command::SetStableAddresses { .. }
            | Command::RaiseFeatureLevel { .. } => "Ring".to_owned(),
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(lost: &str, message: &str) -> CacheClusterStatus {
        let condition = json!({
            "type": "DataLost", "status": lost, "reason": "NoCopyLeft", "message": message,
            "lastTransitionTime": "2027-01-15T08:00:00Z",
        });
        CacheClusterStatus { conditions: vec![serde_json::from_value(condition).unwrap()], ..Default::default() }
    }

    #[test]
    fn each_setback_of_a_canary_and_its_verdict_are_reported_once() {
        use CanaryPhase::{Aborted, Following, Serving};
        let phases = [(Serving, ""), (Following, "slow"), (Serving, "slow"), (Aborted, "again"), (Aborted, "again")];
        let reports =
            phases.map(|(phase, text)| CanaryReport { phase, message: text.to_owned(), ..Default::default() });
        let events = reports.windows(2).filter_map(|pair| canary_event(Some(&pair[0]), &pair[1]));
        assert_eq!(events.map(|(_, reason)| reason).collect::<Vec<_>>(), ["CanaryInDoubt", "RollAborted"]);
        assert!(canary_event(None, &reports[0]).is_none());
    }

    #[test]
    fn each_loss_is_reported_once() {
        let none = status("False", "");
        let one = status("True", "1 times");
        let two = status("True", "2 times");
        assert!(new_loss(None, &one).is_some() && new_loss(Some(&none), &one).is_some());
        assert!(new_loss(Some(&one), &two).is_some());
        assert!(new_loss(Some(&one), &status("True", "1 loss, in the words of another release")).is_none());
        assert!(new_loss(Some(&one), &one).is_none() && new_loss(None, &none).is_none());
    }
}
