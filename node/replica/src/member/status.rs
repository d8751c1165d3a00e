//! Read-only status of a member, for tools and users. No protocol decision depends on it.

use ringmaster_ring::{Holder, Position, ReplicaStatus, Role, ShardEpoch};

use super::follow::Stage;
use super::{MemberCore, SyncState};
use crate::{GateState, History, Phase};

impl MemberCore {
    #[must_use]
    pub fn me(&self) -> Holder {
        self.me
    }

    /// The state that was published last.
    #[must_use]
    pub fn gate_state(&self) -> GateState {
        self.published
    }

    #[must_use]
    pub fn role(&self) -> Role {
        match self.published.phase {
            Phase::Primary => Role::Primary,
            Phase::Pending | Phase::Frozen => Role::Handover,
            Phase::Replica => Role::Replica,
            Phase::Retired => Role::Retired,
            Phase::Idle if self.follow.accepted().is_some() => Role::Replica,
            Phase::Idle => Role::Idle,
        }
    }

    /// Whether this process is in the in-sync set, according to the newest ring that it knows.
    #[must_use]
    pub fn is_in_sync(&self) -> bool {
        let shard = self.view.as_ref().and_then(|ring| ring.shards.get(&self.shard_id));
        shard.is_some_and(|shard| shard.has_in_sync(self.me))
    }

    /// The last record held.
    #[must_use]
    pub fn position(&self) -> Position {
        self.log.position()
    }

    /// Where each epoch of the local log began. Sent to a replica at the end of a full sync.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.log.history
    }

    #[must_use]
    pub fn sync_state(&self) -> SyncState {
        match self.follow.stream.map(|stream| stream.stage) {
            None => SyncState::None,
            Some(Stage::Requested) => SyncState::Requested,
            Some(Stage::Clearing | Stage::Scanning) => SyncState::Scanning,
            Some(Stage::Following) => SyncState::Following,
        }
    }

    /// The primary that this member follows, and the epoch in which it accepted the stream.
    #[must_use]
    pub fn following(&self) -> Option<(Holder, ShardEpoch)> {
        self.follow.accepted().map(|stream| (stream.primary, stream.epoch))
    }

    /// How many records behind its primary this replica is, as far as it knows; 0 at the primary.
    #[must_use]
    pub fn lag_records(&self) -> u64 {
        self.follow.accepted().map_or(0, |stream| stream.primary_end.0.saturating_sub(self.log.end.0))
    }

    /// On a primary, the status of each replica that follows it or should.
    #[must_use]
    pub fn replicas(&self) -> Vec<ReplicaStatus> {
        let Some(progress) = &self.progress else { return Vec::new() };
        let shard = self.view.as_ref().and_then(|ring| ring.shards.get(&self.shard_id));
        let others = progress.replicas.iter().filter(|(member, _)| **member != self.me.member);
        others
            .map(|(member, state)| {
                let replica = Holder { member: *member, boot: state.boot };
                let seq = state.acked.unwrap_or_default();
                ReplicaStatus {
                    copy: replica,
                    acknowledged: Position { epoch: self.log.history.epoch_at(seq).unwrap_or_default(), seq },
                    lag_records: self.log.end.0.saturating_sub(seq.0),
                    in_sync: shard.is_some_and(|shard| shard.has_in_sync(replica)),
                    follows: state.stream.is_some(),
                }
            })
            .collect()
    }
}
