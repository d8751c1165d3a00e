//! Creates and resizes members' StatefulSets and pods.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{EnvVar, Pod};
use kube::api::{Api, Patch};
use kube::runtime::events::EventType;
use ringmaster_plan::{Bytes, NewMember, Spec, build, names};
use ringmaster_ring::{Feature, MemberId};

use super::{Actor, NOTE_BYTES_MAX, Taken, own_patch, publish};
use crate::cluster::{ClusterError, reference, within};

impl Actor<'_> {
    /// Creates a member's StatefulSet, with fewer placement rules if an admission policy rejects them.
    pub(super) async fn create_member(&self, spec: &Spec, new: &NewMember) -> Result<Taken, ClusterError> {
        let mut result = self.create(spec, self.logging(build::stateful_set(spec, new))).await;
        let Some(rejection) = rejected_affinity(&result) else { return result };
        let mut note = format!("Created {} with fewer placement rules: {rejection}", spec.member_name(new.member));
        for set in Vec::from(build::with_less_affinity(spec, new)) {
            if rejected_affinity(&result).is_some() {
                result = self.create(spec, self.logging(set)).await;
            }
        }
        if matches!(result, Ok(Taken::Done)) {
            note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX));
            let (cluster, action) = (reference(&self.observed.cluster), format!("Member{}", new.member));
            publish(self.context, &cluster, EventType::Warning, "AffinityRejected", &note, action).await;
        }
        result
    }

    pub(super) async fn resize_pod(
        &self,
        spec: &Spec,
        member: MemberId,
        uid: &str,
        limit: Bytes,
    ) -> Result<Taken, ClusterError> {
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let (name, patch) = (
            names::pod(&spec.name, member),
            Patch::Strategic(build::resized_pod(spec, uid, limit, self.guards_memory())),
        );
        match within("resize pod", api.patch_subresource("resize", &name, &own_patch(), &patch)).await {
            Ok(_) => Ok(Taken::Done),
            // Nothing is wrong where Kubernetes cannot do it: the member is replaced instead.
            Err(ClusterError::Api(kube::Error::Api(status))) => Ok(Taken::Refused(status.message.clone())),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn record_size(
        &self,
        spec: &Spec,
        member: MemberId,
        uid: &str,
        limit: Option<Bytes>,
    ) -> Result<Taken, ClusterError> {
        let api: Api<StatefulSet> = Api::namespaced(self.context.client.clone(), &spec.namespace);
        let name = spec.member_name(member);
        let set = within("get statefulset", api.get_opt(&name)).await?;
        let Some(set) = set.filter(|set| set.metadata.uid.as_deref() == Some(uid)) else { return Ok(Taken::Already) };
        let patch = Patch::Strategic(build::resized_set(spec, &set, limit, self.guards_memory()));
        within("patch statefulset", api.patch(&name, &own_patch(), &patch)).await.map(|_| Taken::Done)
    }

    /// Has a member log as the operator does. It is a variable, because images of older versions refuse options that they do not know.
    fn logging(&self, mut set: StatefulSet) -> StatefulSet {
        let pod = set.spec.as_mut().and_then(|spec| spec.template.spec.as_mut());
        if self.context.jobs.logs_json {
            let variable =
                EnvVar { name: "RINGMASTER_LOG_FORMAT".to_owned(), value: Some("json".to_owned()), value_from: None };
            for container in pod.into_iter().flat_map(|pod| &mut pod.containers) {
                let variables = container.env.get_or_insert_default();
                if variables.iter().all(|own| own.name != variable.name) {
                    variables.push(variable.clone());
                }
            }
        }
        set
    }

    fn guards_memory(&self) -> bool {
        self.observed.ring.as_ref().is_some_and(|ring| ring.has(Feature::MemoryPressure))
    }
}

/// The message with which an admission webhook or policy denied an object for its affinity.
fn rejected_affinity(result: &Result<Taken, ClusterError>) -> Option<&str> {
    let Err(ClusterError::Api(kube::Error::Api(status))) = result else { return None };
    let message = status.message.to_lowercase();
    (message.contains("denied") && message.contains("affinity")).then_some(&status.message)
}
