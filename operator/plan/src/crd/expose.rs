//! The Service by which clients reach all shards at one address.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::rules;

/// The Service for the proxy port, where the whole cluster looks like a single server.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Expose {
    /// The type of the Service. `ClusterIP` is reachable only inside Kubernetes; `NodePort` and `LoadBalancer` are also
    /// reachable from outside. Default: `ClusterIP`.
    pub r#type: ExposeType,
    /// Annotations for the Service, for example to configure a load balancer. Default: none. Example:
    /// `{service.beta.kubernetes.io/aws-load-balancer-scheme: internal}`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = rules::KEYS_MAX, "x-kubernetes-validations" = [rules::keys("expose.annotations")]))]
    pub annotations: BTreeMap<String, String>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExposeType {
    #[default]
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    LoadBalancer,
    NodePort,
}

impl ExposeType {
    /// The name in a Service's `spec.type`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ClusterIp => "ClusterIP",
            Self::LoadBalancer => "LoadBalancer",
            Self::NodePort => "NodePort",
        }
    }
}
