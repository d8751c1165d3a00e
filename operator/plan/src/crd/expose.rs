//! The Service by which clients reach all shards at one address.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One address at which the whole cluster looks like a single server.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Expose {
    /// From where the address can be reached, as the type of a Service. `ClusterIP`: from within Kubernetes. `NodePort` and `LoadBalancer`:
    /// from outside, too. Default: ClusterIP.
    pub r#type: ExposeType,
    /// Annotations of the Service, by which load balancers are configured. Default: none. Example:
    /// `{service.beta.kubernetes.io/aws-load-balancer-scheme: internal}`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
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
    /// As Kubernetes spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ClusterIp => "ClusterIP",
            Self::LoadBalancer => "LoadBalancer",
            Self::NodePort => "NodePort",
        }
    }
}
