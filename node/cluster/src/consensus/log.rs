//! Raft's durable state in one file: this voter's identity, its vote, its log, and the last snapshot of the ring.
//!
//! The file is a list of records, each with its length and CRC32. A change is appended and synced before it is
//! acknowledged. A snapshot rewrites the file. A torn record at the end was never acknowledged, and is cut off when the
//! file is read. The first record is the voter's identity, so a voter that lost its disk comes back as a new voter.
//!
//! **A full disk** makes every change wait until there is space. Meanwhile this voter neither votes nor acknowledges
//! entries, and reports that through [`RaftStore::is_full`], but the process keeps running. Any other disk error is
//! passed to Raft, which then stops.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use openraft::storage::{LogFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{Entry, EntryPayload, LogId, OptionalSend, SnapshotMeta, StorageError, StorageIOError, Vote};
use parking_lot::Mutex;
use ringmaster_ring::{ClusterUuid, Generation, RingTooNew, VoterId};
use ringmaster_runtime::env::Disk;
use ringmaster_runtime::wire;
use serde::{Deserialize, Serialize};

use super::{RaftNode, Types};

/// The file's name in the data directory.
const FILE: &str = "raft.log";

/// Which voter of which ring the file belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreIdentity {
    pub(crate) cluster: ClusterUuid,
    pub(crate) generation: Generation,
    pub(crate) voter: VoterId,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Record {
    Identity(StoreIdentity),
    Vote(Vote<u64>),
    Append(Vec<Entry<Types>>),
    /// Removes the entries at and after this index.
    Truncate(u64),
    /// Removes the entries up to and including this one.
    Purge(LogId<u64>),
    Snapshot(StoredSnapshot),
}

/// A Raft snapshot as stored in the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredSnapshot {
    pub(crate) meta: SnapshotMeta<u64, RaftNode>,
    pub(crate) data: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum RaftStoreError {
    #[error("the data directory cannot be used: {0}")]
    Disk(#[from] io::Error),
    #[error("the data belongs to cluster {cluster} generation {generation}: it is left untouched")]
    Foreign { cluster: ClusterUuid, generation: Generation },
    #[error("the log's file is damaged at byte {offset}")]
    Damaged { offset: usize },
    #[error("the {what} in the log's file is whole, but another version of this program wrote it: run that version")]
    OtherFormat { what: &'static str },
    #[error(transparent)]
    TooNew(#[from] RingTooNew),
}

#[derive(Debug, Default)]
struct Contents {
    vote: Option<Vote<u64>>,
    entries: BTreeMap<u64, Entry<Types>>,
    purged: Option<LogId<u64>>,
    snapshot: Option<StoredSnapshot>,
}

/// A handle to the store. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct RaftStore {
    disk: Arc<dyn Disk>,
    identity: StoreIdentity,
    contents: Arc<Mutex<Contents>>,
    /// Held while the file is written, so that records are appended in the order of their changes.
    writing: Arc<tokio::sync::Mutex<()>>,
    /// Set while a write waits for disk space.
    is_full: Arc<AtomicBool>,
    /// How many votes were appended since the file was last rewritten.
    votes: Arc<AtomicU32>,
}

/// The file is rewritten after this many votes. Without a leader there are no snapshots to compact it, and votes could
/// pile up indefinitely.
const VOTES_MAX: u32 = 2_000;

impl RaftStore {
    /// Opens the file, or creates it with the identity `fresh`.
    pub(crate) async fn open(disk: Arc<dyn Disk>, fresh: StoreIdentity) -> Result<Self, RaftStoreError> {
        let bytes = disk.read(FILE).await?.unwrap_or_default();
        let (records, valid_bytes) = decode_all(&bytes)?;
        let mut contents = Contents::default();
        let mut identity = None;
        for record in records {
            contents.replay(record, &mut identity);
        }
        let identity = match identity {
            Some(found) if (found.cluster, found.generation) != (fresh.cluster, fresh.generation) => {
                return Err(RaftStoreError::Foreign { cluster: found.cluster, generation: found.generation });
            }
            Some(found) if contents.is_complete() => found,
            Some(found) => {
                tracing::warn!(
                    voter = %found.voter,
                    "this voter ended before it had written down a snapshot that it was sent: it comes back as another one"
                );
                contents = Contents::default();
                fresh
            }
            None => fresh,
        };
        let is_new = identity == fresh;
        let contents = Arc::new(Mutex::new(contents));
        let (writing, is_full, votes) = Default::default();
        let store = Self { disk, identity, contents, writing, is_full, votes };
        if valid_bytes < bytes.len() || is_new {
            // The process serves nothing yet, so there is no point in waiting for space: a full disk is an error here.
            store.try_rewrite().await?;
        }
        Ok(store)
    }

    pub(crate) fn identity(&self) -> StoreIdentity {
        self.identity
    }

    /// Whether a vote or an acknowledgement waits for space on the disk.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    /// Whether the store has no vote, entry or snapshot yet.
    pub(crate) fn is_blank(&self) -> bool {
        let contents = self.contents.lock();
        contents.vote.is_none() && contents.entries.is_empty() && contents.snapshot.is_none()
    }

    /// The vote that is on disk or being written. This voter has sent no newer vote to any process.
    pub(crate) fn vote(&self) -> Option<Vote<u64>> {
        self.contents.lock().vote
    }

    /// The ID of the last log entry.
    pub(crate) fn last_log(&self) -> Option<LogId<u64>> {
        self.contents.lock().last_log()
    }

    /// The voter sets of the newest membership: a leader needs a majority in each. Empty until this voter has joined.
    pub(crate) fn electorates(&self) -> Vec<BTreeSet<VoterId>> {
        self.contents.lock().electorates()
    }

    pub(crate) fn entries_after(&self, index: Option<u64>) -> Vec<Entry<Types>> {
        let contents = self.contents.lock();
        contents.entries.values().filter(|entry| Some(entry.log_id.index) > index).cloned().collect()
    }

    pub(crate) fn snapshot(&self) -> Option<StoredSnapshot> {
        self.contents.lock().snapshot.clone()
    }

    /// Stores a snapshot durably, unless there is a newer one. Either way the newest is on the disk afterwards.
    pub(crate) async fn save_snapshot(&self, snapshot: StoredSnapshot) -> io::Result<()> {
        self.contents.lock().keep_newest(snapshot);
        self.rewrite().await
    }

    async fn write(&self, record: Record) -> io::Result<()> {
        let _order = self.writing.lock().await;
        let bytes = encode(&record)?;
        self.contents.lock().replay(record, &mut None);
        loop {
            let written = self.disk.append(FILE, bytes.clone()).await;
            let is_full = written.as_ref().is_err_and(lacks_space);
            if self.is_full.swap(is_full, Ordering::AcqRel) != is_full {
                match &written {
                    Err(error) => {
                        tracing::error!(%error, "this voter neither votes nor acknowledges: its disk is full")
                    }
                    Ok(()) => tracing::info!("there is space on the disk again: this voter votes"),
                }
            }
            if !is_full {
                return written;
            }
            self.disk.wait_for_space().await;
        }
    }

    /// Rewrites the file. While it waits for disk space, appends can still proceed.
    async fn rewrite(&self) -> io::Result<()> {
        loop {
            match self.try_rewrite().await {
                Err(error) if lacks_space(&error) => self.disk.wait_for_space().await,
                written => return written,
            }
        }
    }

    async fn try_rewrite(&self) -> io::Result<()> {
        let _order = self.writing.lock().await;
        let records = self.contents.lock().records(self.identity);
        let mut bytes = Vec::new();
        for record in &records {
            bytes.extend(encode(record)?);
        }
        self.disk.replace(FILE, bytes).await?;
        self.votes.store(0, Ordering::Relaxed);
        Ok(())
    }
}

/// Clears a Raft log that dates from before the ring was formed again as `generation`, so that the member comes back as
/// a new voter. Leaves the log alone if it belongs to another cluster, or to this or a later generation.
pub async fn leave_former_generation(
    disk: &dyn Disk,
    cluster: ClusterUuid,
    generation: Generation,
) -> Result<(), RaftStoreError> {
    let bytes = disk.read(FILE).await?.unwrap_or_default();
    let (records, _) = decode_all(&bytes)?;
    let is_former = records.iter().any(
        |record| matches!(record, Record::Identity(found) if found.cluster == cluster && found.generation < generation),
    );
    if is_former {
        disk.replace(FILE, Vec::new()).await?;
    }
    Ok(())
}

impl Contents {
    /// Whether the snapshot covers all purged entries. Raft purges the log as soon as a snapshot arrives, possibly
    /// before the snapshot is on disk. With both missing, applying the next entries would produce a wrong ring.
    fn is_complete(&self) -> bool {
        self.purged <= self.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id)
    }

    fn last_log(&self) -> Option<LogId<u64>> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    fn electorates(&self) -> Vec<BTreeSet<VoterId>> {
        let logged = self.entries.values().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some((Some(entry.log_id), membership)),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        });
        let stored = self.snapshot.as_ref().map(|snapshot| &snapshot.meta.last_membership);
        let stored = stored.map(|membership| (*membership.log_id(), membership.membership()));
        let newest = logged.into_iter().chain(stored).max_by_key(|(log_id, _)| *log_id);
        let sets = newest.into_iter().flat_map(|(_, membership)| membership.get_joint_config());
        sets.filter(|voters| !voters.is_empty()).map(|voters| voters.iter().copied().map(VoterId).collect()).collect()
    }

    fn replay(&mut self, record: Record, identity: &mut Option<StoreIdentity>) {
        match record {
            Record::Identity(found) => *identity = Some(found),
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Append(entries) => self.entries.extend(entries.into_iter().map(|e| (e.log_id.index, e))),
            Record::Truncate(from) => drop(self.entries.split_off(&from)),
            Record::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(upto);
            }
            Record::Snapshot(snapshot) => self.keep_newest(snapshot),
        }
    }

    /// Raft may finish building a snapshot after it has installed a newer one from the leader and purged the log up to
    /// there. Storing the older snapshot would leave a gap before the log.
    fn keep_newest(&mut self, snapshot: StoredSnapshot) {
        let is_older = |stored: &StoredSnapshot| snapshot.meta.last_log_id < stored.meta.last_log_id;
        if !self.snapshot.as_ref().is_some_and(is_older) {
            self.snapshot = Some(snapshot);
        }
    }

    fn records(&self, identity: StoreIdentity) -> Vec<Record> {
        let mut records = vec![Record::Identity(identity)];
        records.extend(self.vote.map(Record::Vote));
        records.extend(self.snapshot.clone().map(Record::Snapshot));
        records.extend(self.purged.map(Record::Purge));
        if !self.entries.is_empty() {
            records.push(Record::Append(self.entries.values().cloned().collect()));
        }
        records
    }
}

fn lacks_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn encode(record: &Record) -> io::Result<Vec<u8>> {
    let body = wire::encode(record)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    let mut bytes = length.to_le_bytes().to_vec();
    bytes.extend(crc32fast::hash(&body).to_le_bytes());
    bytes.extend(body);
    Ok(bytes)
}

/// Returns the intact records and their total size. Any remaining bytes are a torn tail, unless they contain an intact
/// record. An intact record of an unknown kind is an error and not a torn tail, because it may be a vote that was cast.
fn decode_all(bytes: &[u8]) -> Result<(Vec<Record>, usize), RaftStoreError> {
    let mut records = Vec::new();
    let mut offset = 0;
    while let Some(rest) = bytes.get(offset..).filter(|rest| !rest.is_empty()) {
        let Some(body) = body_of(rest) else {
            // Only the last write can be torn, so no intact record may follow. After a power loss, any page of that
            // write may be zeros, including the page with its length.
            let mut later = (1..rest.len()).filter_map(|begin| rest.get(begin..));
            let is_last = !later.any(|rest| body_of(rest).is_some());
            return if is_last { Ok((records, offset)) } else { Err(RaftStoreError::Damaged { offset }) };
        };
        records.push(wire::decode(body).map_err(|_| RaftStoreError::OtherFormat { what: "record" })?);
        offset += 8 + body.len();
    }
    Ok((records, offset))
}

/// Returns the body of the first record if it is intact. A valid body is never empty.
fn body_of(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (crc, rest) = rest.split_first_chunk::<4>()?;
    let body = rest.get(..u32::from_le_bytes(*length) as usize).filter(|body| !body.is_empty())?;
    (crc32fast::hash(body) == u32::from_le_bytes(*crc)).then_some(body)
}

fn storage_error(error: &io::Error) -> StorageError<u64> {
    StorageIOError::write_logs(error).into()
}

impl RaftLogReader<Types> for RaftStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<Types>>, StorageError<u64>> {
        Ok(self.contents.lock().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }
}

impl RaftLogStorage<Types> for RaftStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError<u64>> {
        let contents = self.contents.lock();
        Ok(LogState { last_purged_log_id: contents.purged, last_log_id: contents.last_log() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError<u64>> {
        debug_assert!(
            self.vote().is_none_or(|last| last.leader_id.term <= vote.leader_id.term),
            "a voter never returns to an earlier term"
        );
        self.write(Record::Vote(*vote)).await.map_err(|e| storage_error(&e))?;
        if self.votes.fetch_add(1, Ordering::Relaxed) < VOTES_MAX {
            return Ok(());
        }
        match self.try_rewrite().await {
            // The vote itself is stored already. The next vote tries to rewrite the file again.
            Err(error) if lacks_space(&error) => Ok(()),
            rewritten => rewritten.map_err(|e| storage_error(&e)),
        }
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError<u64>> {
        Ok(self.contents.lock().vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        debug_assert!(
            entries.first().is_none_or(|first| !self.contents.lock().entries.contains_key(&first.log_id.index)),
            "an entry is truncated before another takes its place"
        );
        let written = self.write(Record::Append(entries)).await;
        callback.log_io_completed(written);
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<u64>) -> Result<(), StorageError<u64>> {
        self.write(Record::Truncate(log_id.index)).await.map_err(|e| storage_error(&e))
    }

    async fn purge(&mut self, log_id: LogId<u64>) -> Result<(), StorageError<u64>> {
        self.write(Record::Purge(log_id)).await.map_err(|e| storage_error(&e))
    }
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, Membership, StoredMembership};
    use ringmaster_runtime::env::RealDisk;

    use super::*;

    fn records() -> Vec<Record> {
        (0..3).map(|term| Record::Vote(Vote::new(term, 7))).collect()
    }

    #[tokio::test]
    async fn a_voter_with_a_purged_log_keeps_its_identity_only_with_its_snapshot() {
        let directory = std::env::temp_dir().join(format!("ringmaster-log-{}", std::process::id()));
        let open = async |voter| {
            let disk = Arc::new(RealDisk::open(&directory).unwrap());
            let cluster = ClusterUuid(1);
            let generation = Generation(1);
            RaftStore::open(disk, StoreIdentity { cluster, generation, voter: VoterId(voter) }).await.unwrap()
        };
        let log_id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        let entry = |index| Entry { log_id: log_id(index), payload: EntryPayload::Blank };
        let meta = SnapshotMeta { last_log_id: Some(log_id(2)), ..SnapshotMeta::default() };
        let mut store = open(1).await;
        store.write(Record::Append((0..4).map(entry).collect())).await.unwrap();
        store.save_snapshot(StoredSnapshot { meta, data: Vec::new() }).await.unwrap();
        store.purge(log_id(2)).await.unwrap();
        let mut store = open(2).await;
        assert_eq!((store.identity().voter, store.last_log()), (VoterId(1), Some(log_id(3))));
        // A snapshot up to 9 has arrived, and is not written yet.
        store.purge(log_id(9)).await.unwrap();
        let store = open(3).await;
        assert_eq!((store.identity().voter, store.is_blank()), (VoterId(3), true));
        assert_eq!(open(4).await.identity().voter, VoterId(3), "the new identity is kept");
        std::fs::remove_dir_all(&directory).unwrap();
    }

    #[tokio::test]
    async fn a_snapshot_that_was_built_while_a_newer_one_arrived_does_not_replace_it() {
        let directory = std::env::temp_dir().join(format!("ringmaster-snapshots-{}", std::process::id()));
        let open = async |voter| {
            let disk = Arc::new(RealDisk::open(&directory).unwrap());
            let cluster = ClusterUuid(1);
            let generation = Generation(1);
            RaftStore::open(disk, StoreIdentity { cluster, generation, voter: VoterId(voter) }).await.unwrap()
        };
        let log_id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        let up_to = |index| {
            let meta = SnapshotMeta { last_log_id: Some(log_id(index)), ..SnapshotMeta::default() };
            StoredSnapshot { meta, data: Vec::new() }
        };
        let stored = |store: &RaftStore| store.snapshot().and_then(|snapshot| snapshot.meta.last_log_id);
        let mut store = open(1).await;
        store.save_snapshot(up_to(9)).await.unwrap();
        store.purge(log_id(9)).await.unwrap();
        store.save_snapshot(up_to(2)).await.unwrap();
        assert_eq!(stored(&store), Some(log_id(9)));
        let store = open(2).await;
        assert_eq!(
            (store.identity().voter, stored(&store)),
            (VoterId(1), Some(log_id(9))),
            "it has all that it voted for"
        );
        std::fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn the_newest_membership_wins_whether_in_the_log_or_the_snapshot() {
        let log_id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        let membership = |voters: &[u64]| Membership::new(vec![voters.iter().copied().collect()], ());
        let entry = |index, payload| Entry { log_id: log_id(index), payload };
        let voters = |voters: &[u64]| vec![voters.iter().copied().map(VoterId).collect::<BTreeSet<_>>()];
        let mut contents = Contents::default();
        assert_eq!(contents.electorates(), Vec::new(), "it has not taken part");
        let first = entry(0, EntryPayload::Membership(membership(&[1])));
        contents.replay(Record::Append(vec![first, entry(1, EntryPayload::Blank)]), &mut None);
        assert_eq!(contents.electorates(), voters(&[1]));
        let last_membership = StoredMembership::new(Some(log_id(5)), membership(&[1, 2, 3]));
        let meta = SnapshotMeta { last_log_id: Some(log_id(9)), last_membership, ..SnapshotMeta::default() };
        contents.replay(Record::Snapshot(StoredSnapshot { meta, data: Vec::new() }), &mut None);
        assert_eq!(contents.electorates(), voters(&[1, 2, 3]), "the snapshot is ahead of the log");
        contents.replay(Record::Append(vec![entry(10, EntryPayload::Membership(membership(&[2])))]), &mut None);
        assert_eq!(contents.electorates(), voters(&[2]));
    }

    #[test]
    fn a_torn_tail_is_cut_off_wherever_it_tears() {
        let mut bytes = Vec::new();
        for record in &records() {
            bytes.extend(encode(record).unwrap());
        }
        let total = bytes.len();
        let last = total / 3;
        for length in total - last + 1..total {
            let (found, decoded_bytes) = decode_all(&bytes[..length]).unwrap();
            assert_eq!((found.len(), decoded_bytes), (2, total - last), "cut at {length}");
        }
    }

    #[test]
    fn damage_before_the_last_record_is_an_error() {
        let mut bytes = Vec::new();
        for record in &records() {
            bytes.extend(encode(record).unwrap());
        }
        bytes[9] ^= 0xff;
        assert!(matches!(decode_all(&bytes), Err(RaftStoreError::Damaged { offset: 0 })));
    }

    #[test]
    fn zeros_after_the_last_record_are_a_torn_tail() {
        let mut bytes = encode(&records()[0]).unwrap();
        let valid_bytes = bytes.len();
        for zeros in [1, 7, 8, 500] {
            bytes.resize(valid_bytes + zeros, 0);
            let (found, decoded_bytes) = decode_all(&bytes).unwrap();
            assert_eq!((found.len(), decoded_bytes), (1, valid_bytes), "{zeros} zeros");
        }
    }

    #[test]
    fn a_torn_record_whose_first_page_is_missing_is_cut_off() {
        let mut bytes = encode(&records()[0]).unwrap();
        let valid_bytes = bytes.len();
        bytes.extend([0; 64]);
        bytes.extend([0xa5; 200]);
        let (found, decoded_bytes) = decode_all(&bytes).unwrap();
        assert_eq!((found.len(), decoded_bytes), (1, valid_bytes));
    }

    #[test]
    fn an_intact_record_of_another_format_is_an_error_and_not_a_torn_tail() {
        let mut bytes = encode(&records()[0]).unwrap();
        let body = [0xfe, 1, 2, 3];
        bytes.extend(4_u32.to_le_bytes());
        bytes.extend(crc32fast::hash(&body).to_le_bytes());
        bytes.extend(body);
        assert!(matches!(decode_all(&bytes), Err(RaftStoreError::OtherFormat { .. })));
    }
}
