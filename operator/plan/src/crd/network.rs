//! Settings for the cluster's Services and its NetworkPolicy.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Embedded, rules};

/// Extra settings for the cluster's Services.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceSettings {
    /// Annotations for the Service that has the cluster's name. Default: none. Example:
    /// `{service.kubernetes.io/topology-mode: Auto}`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = rules::KEYS_MAX, "x-kubernetes-validations" = [rules::keys("service.annotations")]))]
    pub annotations: BTreeMap<String, String>,
    /// Annotations for the Services that lead to individual members: `NAME-members` and the stable addresses. Default:
    /// none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = rules::KEYS_MAX, "x-kubernetes-validations" = [rules::keys("service.memberAnnotations")]))]
    pub member_annotations: BTreeMap<String, String>,
    /// Makes the Services of the cluster and of its buckets prefer members close to the client, so that most reads stay
    /// in the client's zone. `PreferSameNode` needs Kubernetes 1.34. Default: no preference.
    /// Example: `PreferClose`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<TrafficDistribution>,
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrafficDistribution {
    PreferClose,
    PreferSameZone,
    PreferSameNode,
}

/// Who may connect to the members, in addition to the operator and the cluster's own pods.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkPolicySettings {
    /// Who may use the cache, in the same form as `from` in a NetworkPolicy. An empty list admits no client. Default:
    /// all pods in this namespace. Example: `[{podSelector: {matchLabels: {app: shop}}}]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients: Option<Vec<Embedded>>,
    /// Who may reach metrics and status on port 8379, in the same form. List Prometheus and, for `kubectl ringmaster`,
    /// the addresses of the API server. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub monitoring: Vec<Embedded>,
}
