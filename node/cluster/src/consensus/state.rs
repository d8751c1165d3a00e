//! Raft's state machine, which holds the ring. Each applied entry produces a new ring, which is published at once.

use std::io::Cursor;
use std::sync::Arc;

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageError, StorageIOError,
    StoredMembership,
};
use ringmaster_ring::{Command, FeatureLevel, Rejection, Ring, RingEpoch, RingTooNew, VoterId};
use ringmaster_runtime::wire;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::log::{RaftStore, RaftStoreError, StoredSnapshot};
use super::recent::RecentRings;
use super::{CommandOutcome, RaftNode, Types};

/// Receives the ring as of the last applied entry.
type RingReceiver = watch::Receiver<Option<Arc<Ring>>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct State {
    last_applied: Option<LogId<u64>>,
    membership: StoredMembership<u64, RaftNode>,
    ring: Option<Arc<Ring>>,
}

impl State {
    fn check_supported(&self, supported: FeatureLevel) -> Result<(), RingTooNew> {
        self.ring.as_ref().map_or(Ok(()), |ring| ring.check_supported(supported))
    }
}

#[derive(Debug)]
pub(crate) struct StateMachine {
    store: RaftStore,
    state: State,
    published: watch::Sender<Option<Arc<Ring>>>,
    recent: RecentRings,
    /// The highest feature level that this process supports.
    supported: FeatureLevel,
}

impl StateMachine {
    /// Starts from the snapshot in the store, if there is one.
    pub(crate) fn open(
        store: RaftStore,
        recent: RecentRings,
        supported: FeatureLevel,
    ) -> Result<(Self, RingReceiver), RaftStoreError> {
        let stored = store.snapshot().map(|snapshot| wire::decode::<State>(&snapshot.data));
        // An unreadable snapshot is an error: the log before it is purged, so the ring could not be rebuilt.
        let state =
            stored.transpose().map_err(|_| RaftStoreError::OtherFormat { what: "snapshot" })?.unwrap_or_default();
        state.check_supported(supported)?;
        let (published, ring) = watch::channel(state.ring.clone());
        Ok((Self { store, state, published, recent, supported }, ring))
    }

    /// Builds the ring from all entries in the store, including uncommitted ones.
    pub(crate) fn replay(store: &RaftStore, supported: FeatureLevel) -> Option<Arc<Ring>> {
        let (mut machine, _) = Self::open(store.clone(), RecentRings::default(), supported).ok()?;
        for entry in store.entries_after(machine.state.last_applied.map(|applied| applied.index)) {
            machine.apply_entry(entry).ok()?;
        }
        machine.state.ring
    }

    /// # Errors
    /// The entry produces a ring whose feature level this process does not support. That ring is not published.
    fn apply_entry(&mut self, entry: Entry<Types>) -> Result<CommandOutcome, RingTooNew> {
        self.state.last_applied = Some(entry.log_id);
        let epoch = self.state.ring.as_ref().map_or(RingEpoch(0), |ring| ring.epoch);
        Ok(CommandOutcome(match entry.payload {
            EntryPayload::Blank => Ok(epoch),
            EntryPayload::Normal(proposal) => {
                let term = entry.log_id.leader_id.term;
                if proposal.if_term.is_some_and(|decided| decided != term) {
                    return Ok(CommandOutcome(Err(Rejection::StaleLeadership)));
                }
                let next = match (&self.state.ring, &proposal.command) {
                    (None, Command::Form(formation)) => Ring::form(formation).map(|ring| self.with_voters(&ring)),
                    (None, Command::Succeed(succession)) => {
                        Ring::succeed(succession).map(|ring| self.with_voters(&ring))
                    }
                    (None, _) => Err(Rejection::NotFormed),
                    (Some(ring), command) => ring.apply_at(command, proposal.proposed_ms),
                };
                if let Ok(ring) = &next {
                    ring.check_supported(self.supported)?;
                }
                next.map(|ring| self.publish(ring))
            }
            EntryPayload::Membership(membership) => {
                self.state.membership = StoredMembership::new(Some(entry.log_id), membership);
                let next = self.state.ring.as_ref().map(|ring| self.with_voters(ring));
                Ok(next.map_or(epoch, |ring| self.publish(ring)))
            }
        }))
    }

    fn with_voters(&self, ring: &Ring) -> Ring {
        ring.with_voters(self.state.membership.membership().voter_ids().map(VoterId).collect())
    }

    fn publish(&mut self, ring: Ring) -> RingEpoch {
        let epoch = ring.epoch;
        debug_assert!(
            self.state.ring.as_ref().is_none_or(|last| last.epoch.next() == epoch),
            "each version of the ring is applied directly after its predecessor"
        );
        let ring = Arc::new(ring);
        self.state.ring = Some(Arc::clone(&ring));
        self.recent.push(&ring);
        self.published.send_replace(Some(ring));
        epoch
    }

    #[allow(clippy::result_large_err, reason = "Raft's own error")]
    fn stored_snapshot(&self) -> Result<StoredSnapshot, StorageError<u64>> {
        let data = wire::encode(&self.state)
            .map_err(|error| StorageError::from(StorageIOError::read_state_machine(&error)))?;
        let id = self.state.last_applied.map_or_else(|| "empty".to_owned(), |log_id| log_id.to_string());
        let meta = SnapshotMeta {
            last_log_id: self.state.last_applied,
            last_membership: self.state.membership.clone(),
            snapshot_id: id,
        };
        Ok(StoredSnapshot { meta, data })
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, RaftNode>), StorageError<u64>> {
        Ok((self.state.last_applied, self.state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<CommandOutcome>, StorageError<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut outcomes = Vec::new();
        for entry in entries {
            let log_id = entry.log_id;
            debug_assert!(
                self.state.last_applied.is_none_or(|last| last.index < log_id.index),
                "entries are applied once each, in the order of the log"
            );
            outcomes.push(self.apply_entry(entry).map_err(|error| StorageIOError::apply(log_id, &error))?);
        }
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { store: self.store.clone(), snapshot: self.stored_snapshot() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError<u64>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, RaftNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<u64>> {
        let data = snapshot.into_inner();
        let state: State =
            wire::decode(&data).map_err(|error| StorageIOError::read_snapshot(Some(meta.signature()), &error))?;
        state
            .check_supported(self.supported)
            .map_err(|error| StorageIOError::read_snapshot(Some(meta.signature()), &error))?;
        self.store
            .save_snapshot(StoredSnapshot { meta: meta.clone(), data })
            .await
            .map_err(|error| StorageIOError::write_snapshot(Some(meta.signature()), &error))?;
        self.state = state;
        self.published.send_replace(self.state.ring.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError<u64>> {
        Ok(self.store.snapshot().map(into_snapshot))
    }
}

fn into_snapshot(stored: StoredSnapshot) -> Snapshot<Types> {
    Snapshot { meta: stored.meta, snapshot: Box::new(Cursor::new(stored.data)) }
}

/// Holds the state as of the builder's creation.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    store: RaftStore,
    snapshot: Result<StoredSnapshot, StorageError<u64>>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError<u64>> {
        let snapshot = self.snapshot.clone()?;
        self.store
            .save_snapshot(snapshot.clone())
            .await
            .map_err(|error| StorageIOError::write_snapshot(Some(snapshot.meta.signature()), &error))?;
        Ok(into_snapshot(snapshot))
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{ClusterUuid, Generation};
    use ringmaster_runtime::env::RealDisk;
    use ringmaster_runtime::fixture::ring_of_one;

    use super::*;
    use crate::consensus::log::StoreIdentity;

    #[tokio::test]
    async fn a_voter_does_not_start_from_a_snapshot_of_a_ring_above_its_level() {
        let directory = std::env::temp_dir().join(format!("ringmaster-state-{}", std::process::id()));
        let disk = Arc::new(RealDisk::open(&directory).unwrap());
        let identity = StoreIdentity { cluster: ClusterUuid(1), generation: Generation(1), voter: VoterId(1) };
        let store = RaftStore::open(disk, identity).await.unwrap();
        let open = |supported| StateMachine::open(store.clone(), RecentRings::default(), FeatureLevel(supported));
        let (mut later, _) = open(8).unwrap();
        later.state.ring = Some(Arc::new(Ring { feature_level: FeatureLevel(8), ..ring_of_one() }));
        store.save_snapshot(later.stored_snapshot().unwrap()).await.unwrap();
        let message = open(7).unwrap_err().to_string();
        assert!(message.contains("level 8") && message.contains("supports 7"), "{message}");
        assert!(open(8).is_ok());
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
