//! Which addresses members advertise to clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Which addresses members advertise to Redis Cluster clients. `Services`: stable addresses. Each shard has several
/// Services that each point to a current member and survive its replacement; clients must be able to reach Services.
/// `Pods`: the addresses of the pods, which change when members are replaced. Default: `Services`, but a cluster that
/// was created without these Services keeps `Pods`. Changes apply without replacing members.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAddresses {
    /// The addresses of the pods, which change when members are replaced.
    Pods,
    /// The stable addresses of Services.
    Services,
}
