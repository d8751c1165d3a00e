//! Creates, changes and deletes members' StatefulSets and pods.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{EnvVar, LimitRange, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Api, DeleteParams, Patch, Preconditions};
use kube::runtime::events::EventType;
use ringmaster_plan::{Bytes, KILL_GRACE_S, NewMember, Spec, Timestamp, build, names};
use ringmaster_ring::MemberId;
use serde_json::json;

use super::{Executor, StepOutcome, patch_params, publish};
use crate::reconcile::environment::{fit_job, limit_ranges};
use crate::reconcile::{ClusterError, reference, with_timeout};

impl Executor<'_> {
    /// Creates a member's StatefulSet, with fewer placement rules if an admission policy rejects them.
    pub(super) async fn create_member(&self, spec: &Spec, new: &NewMember) -> Result<StepOutcome, ClusterError> {
        let ranges = limit_ranges(&self.context.client, &spec.namespace).await;
        let mut result = self.create(spec, self.customize(build::stateful_set(spec, new), &ranges)).await;
        let Some(rejection) = rejected_affinity(&result) else { return result };
        let note = format!("Created {} with fewer placement rules: {rejection}", spec.member_name(new.member));
        for set in Vec::from(build::with_less_affinity(spec, new)) {
            if rejected_affinity(&result).is_some() {
                result = self.create(spec, self.customize(set, &ranges)).await;
            }
        }
        if matches!(result, Ok(StepOutcome::Done)) {
            let cluster = reference(&self.observed.cluster);
            let action = format!("Member{}", new.member);
            publish(self.context, &cluster, EventType::Warning, "AffinityRejected", &note, action).await;
        }
        result
    }

    pub(super) async fn delete_member(
        &self,
        spec: &Spec,
        member: MemberId,
        uid: &str,
    ) -> Result<StepOutcome, ClusterError> {
        let api: Api<StatefulSet> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let params = DeleteParams::background().preconditions(with_uid(uid));
        ignore_gone(with_timeout("delete statefulset", api.delete(&spec.member_name(member), &params)).await)
    }

    pub(super) async fn reset_replicas(
        &self,
        spec: &Spec,
        member: MemberId,
        uid: &str,
    ) -> Result<StepOutcome, ClusterError> {
        let api: Api<StatefulSet> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let patch = Patch::Merge(json!({"metadata": {"uid": uid}, "spec": {"replicas": 1}}));
        ignore_gone(
            with_timeout("patch statefulset", api.patch(&spec.member_name(member), &patch_params(), &patch)).await,
        )
    }

    /// A kubelet does not shorten a running grace period, so a terminating pod is force-deleted. This frees its
    /// resources on the node at once, and its process exits once the ring has retired the member.
    pub(super) async fn kill_pod(&self, spec: &Spec, member: MemberId, uid: &str) -> Result<StepOutcome, ClusterError> {
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let pod = self.observed.workloads.get(&member).and_then(|workload| workload.pod.as_ref());
        let grace_s = if pod.is_some_and(|pod| pod.is_deleting()) { 0 } else { KILL_GRACE_S as u32 };
        let params = DeleteParams::default().grace_period(grace_s).preconditions(with_uid(uid));
        ignore_gone(with_timeout("delete pod", api.delete(&names::pod(&spec.name, member), &params)).await)
    }

    pub(super) async fn set_ready(
        &self,
        spec: &Spec,
        member: MemberId,
        uid: &str,
        is_ready: bool,
    ) -> Result<StepOutcome, ClusterError> {
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let (status, reason, message) = match is_ready {
            true => ("True", None, None),
            false => ("False", Some(names::COPY_LOST), Some("the member is out of sync and unreachable")),
        };
        let since = Time(Timestamp::now());
        let ready = json!({"type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": since});
        let patch = Patch::Strategic(json!({"metadata": {"uid": uid}, "status": {"conditions": [ready]}}));
        let name = names::pod(&spec.name, member);
        ignore_gone(with_timeout("patch pod status", api.patch_status(&name, &patch_params(), &patch)).await)
    }

    pub(super) async fn check_room(
        &self,
        spec: &Spec,
        like: &NewMember,
        class: &str,
    ) -> Result<StepOutcome, ClusterError> {
        let mut job = build::room_check(spec, like, class);
        fit_job(&self.context.client, &mut job).await;
        self.create(spec, job).await
    }

    pub(super) async fn cancel_room_check(&self, spec: &Spec, member: MemberId) -> Result<StepOutcome, ClusterError> {
        let api: Api<Job> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let name = names::room_check(&spec.name, member);
        ignore_gone(with_timeout("delete job", api.delete(&name, &DeleteParams::background())).await)
    }

    pub(super) async fn resize_pod(
        &self,
        spec: &Spec,
        member: MemberId,
        uid: &str,
        limit: Bytes,
    ) -> Result<StepOutcome, ClusterError> {
        let Some(set) = self.stateful_set(spec, member).await? else { return Ok(StepOutcome::AlreadyDone) };
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let name = names::pod(&spec.name, member);
        let patch = Patch::Strategic(build::resized_pod(spec, &set, uid, limit));
        match with_timeout("resize pod", api.patch_subresource("resize", &name, &patch_params(), &patch)).await {
            Ok(_) => Ok(StepOutcome::Done),
            // It is not an error if Kubernetes cannot resize the pod: the member is replaced instead.
            Err(ClusterError::Api(kube::Error::Api(status))) => Ok(StepOutcome::Refused(status.message.clone())),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn record_size(
        &self,
        spec: &Spec,
        member: MemberId,
        uid: &str,
        limit: Option<Bytes>,
    ) -> Result<StepOutcome, ClusterError> {
        let api: Api<StatefulSet> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let name = spec.member_name(member);
        let set = self.stateful_set(spec, member).await?;
        let Some(set) = set.filter(|set| set.metadata.uid.as_deref() == Some(uid)) else {
            return Ok(StepOutcome::AlreadyDone);
        };
        let patch = Patch::Strategic(build::resized_stateful_set(spec, &set, limit));
        with_timeout("patch statefulset", api.patch(&name, &patch_params(), &patch)).await.map(|_| StepOutcome::Done)
    }

    async fn stateful_set(&self, spec: &Spec, member: MemberId) -> Result<Option<StatefulSet>, ClusterError> {
        let api: Api<StatefulSet> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        with_timeout("get statefulset", api.get_opt(&spec.member_name(member))).await
    }

    /// Fits a member to the namespace's LimitRanges, and gives it the operator's log format.
    fn customize(&self, mut set: StatefulSet, ranges: &[LimitRange]) -> StatefulSet {
        let Some(pod) = set.spec.as_mut().and_then(|spec| spec.template.spec.as_mut()) else { return set };
        build::fit_limit_ranges(pod, ranges);
        if self.context.jobs.logs_json {
            let variable =
                EnvVar { name: "RINGMASTER_LOG_FORMAT".to_owned(), value: Some("json".to_owned()), value_from: None };
            for container in &mut pod.containers {
                let variables = container.env.get_or_insert_default();
                if variables.iter().all(|own| own.name != variable.name) {
                    variables.push(variable.clone());
                }
            }
        }
        set
    }
}

fn with_uid(uid: &str) -> Preconditions {
    Preconditions { uid: Some(uid.to_owned()), resource_version: None }
}

fn ignore_gone<T>(result: Result<T, ClusterError>) -> Result<StepOutcome, ClusterError> {
    match result {
        // The object was deleted, or was replaced by another with the same name.
        Err(ClusterError::Api(kube::Error::Api(status))) if [404, 409].contains(&status.code) => {
            Ok(StepOutcome::AlreadyDone)
        }
        result => result.map(|_| StepOutcome::Done),
    }
}

/// The message with which an admission webhook or policy denied an object for its affinity.
fn rejected_affinity(result: &Result<StepOutcome, ClusterError>) -> Option<&str> {
    let Err(ClusterError::Api(kube::Error::Api(status))) = result else { return None };
    is_about_affinity(&status.message).then_some(&status.message)
}

pub(in crate::reconcile) fn is_about_affinity(refusal: &str) -> bool {
    let refusal = refusal.to_lowercase();
    refusal.contains("denied") && refusal.contains("affinity")
}
