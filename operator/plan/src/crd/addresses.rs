//! Which addresses clients are told.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Which addresses clients of the Redis Cluster protocol are told.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAddresses {
    /// Those of the members, which change when members are replaced.
    Pods,
    /// Those of Services, which stay.
    Services,
}
