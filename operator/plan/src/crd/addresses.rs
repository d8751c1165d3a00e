//! Which addresses clients are told.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Which addresses clients of the Redis Cluster protocol are told.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAddresses {
    /// Those of the members, which change when members are replaced.
    #[default]
    Pods,
    /// Those of Services, which stay.
    Services,
}

impl ClientAddresses {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
