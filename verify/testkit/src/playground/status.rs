//! The output of `ringmaster playground status -o json`, as far as tests need it.

use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub ports: Ports,
    pub members: Vec<Member>,
    pub conditions: Vec<Condition>,
    pub replacing: Vec<Value>,
    pub moves: Vec<Move>,
    pub import_warnings: Vec<String>,
}

/// The playground's own ports. Each is `None` while it leads to no member.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct Ports {
    pub client: Option<u16>,
    pub proxy: Option<u16>,
    pub sentinel: Option<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Member {
    pub name: String,
    /// `None` for a witness.
    pub shard: Option<u16>,
    pub role: String,
    pub state: String,
    /// `leads` or `votes` for a voter.
    pub ring: Option<String>,
    pub node: String,
    pub cordoned: bool,
    /// `None` while the member does not respond.
    pub keys: Option<u64>,
    /// Holds the member's log and volumes.
    pub folder: PathBuf,
    /// 0 while the member has no process. So are its ports.
    pub pid: i32,
    pub ports: MemberPorts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberPorts {
    pub client: u16,
    pub proxy: u16,
    pub memcached: u16,
    pub http_api: u16,
    pub peer: u16,
    pub http: u16,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Condition {
    pub r#type: String,
    pub status: String,
    pub reason: String,
    pub message: String,
}

/// A slot migration, by its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Move {
    pub from: u16,
    pub to: u16,
}

impl Status {
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.r#type == kind)
    }

    /// Whether every member responds, no operation is in progress, and nothing is wrong with the data.
    pub fn is_settled(&self) -> bool {
        let has = |kind, status| self.condition(kind).is_some_and(|condition| condition.status == status);
        self.members.iter().all(|member| member.keys.is_some() && !member.cordoned)
            && (self.replacing.is_empty() && self.moves.is_empty() && self.import_warnings.is_empty())
            && self.condition("Progressing").is_some_and(|condition| condition.reason == "Settled")
            && self.condition("CopiesDiffer").is_none()
            && (self.condition("Persistent").is_none() || has("Persistent", "True") && has("DataLost", "False"))
    }
}

impl Member {
    pub fn leads(&self) -> bool {
        self.ring.as_deref() == Some("leads")
    }

    pub fn votes(&self) -> bool {
        self.ring.is_some()
    }
}
