//! `spec.pod`: the user's additions to the members' pods.

use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::{Embedded, rules};

/// Extra settings for the members' pods.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodSettings {
    /// Extra labels for the members' pods and StatefulSets, for example for admission policies or cost allocation.
    /// Default: none. Example: `{team: payments}`.
    #[schemars(schema_with = "labels")]
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Extra annotations for the members' pods. Default: none. Example: `{sidecar.istio.io/inject: "false"}`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = rules::KEYS_MAX, "x-kubernetes-validations" = [rules::keys("pod.annotations")]))]
    pub annotations: BTreeMap<String, String>,
    /// The PriorityClass of the members' pods, which lets them preempt pods of lower priority when nodes are full.
    /// While it changes, a new member is created only where it fits without preemption. Default: the Kubernetes
    /// cluster's default priority.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [rules::object_name("pod.priorityClassName")]))]
    pub priority_class_name: String,
    /// The ServiceAccount of the members' pods, for admission policies and registry credentials. Members do not call
    /// the Kubernetes API, so its token is not mounted. Default: the namespace's `default` ServiceAccount.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [rules::object_name("pod.serviceAccountName")]))]
    pub service_account_name: String,
    /// The ServiceAccount of the backup, restore and bridge Jobs. Bind an AWS IAM role to this one, so that members do
    /// not get its credentials. Default: `serviceAccountName`.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [rules::object_name("pod.jobServiceAccountName")]))]
    pub job_service_account_name: String,
    /// Extra containers, in the same form as a pod's `containers`. They start before the member and stop after it.
    /// Default: none. Example: `[{name: agent, image: registry.example/agent:1}]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sidecars: Vec<Embedded>,
    /// Extra volumes for `sidecars` and `volumeMounts`, in the same form as a pod's `volumes`. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Embedded>,
    /// Where the member's container mounts `volumes`, in the same form as a container's `volumeMounts`. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volume_mounts: Vec<Embedded>,
    /// Extra environment variables for the member's container, in the same form as a container's `env`. Default: none.
    /// Example: `[{name: RINGMASTER_LOG, value: debug}]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<Embedded>,
    /// Fields of the pods' `securityContext`, also for backup and restore Jobs. Default: `runAsNonRoot` and the
    /// `RuntimeDefault` seccomp profile, which stay unless you override them. Example: `{runAsUser: 1000, fsGroup: 1000}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub security_context: Option<Embedded>,
}

/// The reserved label prefixes. The operator, Services and PDBs select members by these labels.
pub(crate) const OWN_LABELS: [&str; 2] = ["ringmaster.dev/", "app.kubernetes.io/"];

impl PodSettings {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Label values are validated here, because otherwise an invalid one would fail only when the next member's StatefulSet
/// is created. CEL rules over a map need a maximum size.
fn labels(_: &mut SchemaGenerator) -> Schema {
    let [first, second] = OWN_LABELS.map(|own| format!("!label.startsWith('{own}')"));
    json_schema!({
        "type": "object",
        "additionalProperties": {
            "type": "string",
            "maxLength": 63,
            "pattern": "^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$",
        },
        "maxProperties": 64,
        "x-kubernetes-validations": [
            {
                "rule": format!("self.all(label, {first} && {second})"),
                "message": "pod.labels must not start with ringmaster.dev/ or app.kubernetes.io/, because the operator selects members by those labels",
            },
            rules::keys("pod.labels"),
        ],
    })
}
