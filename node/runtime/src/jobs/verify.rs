//! The queries of `POST /v1/verify`, with which the bridge compares a primary with a source, and the body of
//! `POST /v1/barrier`.

use std::collections::BTreeMap;

use ringmaster_engine::ScriptId;
use ringmaster_ring::{BootId, ShardEpoch, SlotRange};
use serde::{Deserialize, Serialize};

/// A query, which only the primary of `epoch` answers.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    pub epoch: ShardEpoch,
    pub query: Query,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Query {
    /// The response is a [`Summary`].
    Summary,
    /// The response has an `Option<Fingerprint>` for each key.
    Fingerprints { keys: Vec<KeyName>, now_ms: u64 },
    /// The response is a [`KeyPage`].
    Keys(KeyCursor),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyName {
    pub db: u64,
    pub name: Vec<u8>,
}

/// The remaining slots, and where to continue in the first of them. A cursor is valid at every member of a shard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct KeyCursor {
    pub slots: SlotRange,
    pub hash: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct KeyPage {
    pub keys: Vec<KeyName>,
    pub next: Option<KeyCursor>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Summary {
    /// Memory and disk tier together; `None` without a limit.
    pub capacity_bytes: Option<u64>,
    pub eviction: String,
    /// The SHA-1 of each function library's code, by name.
    pub libraries: BTreeMap<String, ScriptId>,
    pub limits: Limits,
}

/// The limits that clients will be subject to after the cut-over.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Limits {
    /// How much more data the shard holds than its limit allows.
    pub excess_bytes: u64,
    pub string_bytes_max: u64,
    pub needs_login: bool,
}

/// A member's request to be told once all copies have every write that the source had acknowledged before it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BarrierId {
    pub boot: BootId,
    /// A barrier that is reached includes those of the same process with lower numbers.
    pub number: u64,
}
