//! What users add to members' pods.

use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::cel;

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
    pub annotations: BTreeMap<String, String>,
    /// The PriorityClass of the members' pods, which lets them preempt pods of lower priority when nodes are full.
    /// Default: the Kubernetes cluster's default priority.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub priority_class_name: String,
    /// The ServiceAccount of the members' pods, for admission policies and registry credentials. Members do not call
    /// the Kubernetes API, so its token is not mounted. Default: the namespace's `default` ServiceAccount.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_account_name: String,
}

/// By labels that begin so, the operator, Services and budgets find the members.
pub(crate) const OWN_LABELS: [&str; 2] = ["ringmaster.dev/", "app.kubernetes.io/"];

impl PodSettings {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The values are checked here: a StatefulSet with a wrong one would be refused only when the next member is made. Rules over a map need its size.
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
        "x-kubernetes-validations": cel(
            &format!("self.all(label, {first} && {second})"),
            "pod.labels must not start with ringmaster.dev/ or app.kubernetes.io/, because the operator selects members by those labels",
        ),
    })
}
