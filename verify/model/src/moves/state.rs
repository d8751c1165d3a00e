//! The state of two shards and the slot that migrates between them.

use std::ops::Range;

use super::{MovesModel, Mutation};
use crate::collections::{List, RingLog, Set, Table};

/// Members 0 and 1 form shard 0, which owns the slot at the start. Members 2 and 3 form shard 1.
pub(super) type MemberId = u8;
pub(super) type ShardId = u8;
/// A boot ID, which identifies one process of a member. It grows with each restart.
pub(super) type Boot = u8;
/// Grows with each change of a shard's primary. The first epoch is 1, and 0 means none.
pub(super) type Epoch = u8;

pub(super) const WRITES: Range<u8> = 0..3;
pub(super) const LAST_EPOCH: Epoch = 5;

pub(super) fn member_ids() -> Range<MemberId> {
    0..4
}

pub(super) fn shard_ids() -> Range<ShardId> {
    0..2
}

pub(super) fn shard_of(id: MemberId) -> ShardId {
    id / 2
}

pub(super) fn other_shard(shard: ShardId) -> ShardId {
    1 - shard
}

/// The other member of the same shard.
pub(super) fn peer_of(id: MemberId) -> MemberId {
    id ^ 1
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(super) rings: RingLog<Ring>,
    pub(super) members: Table<Member, 4>,
    /// The proposals in flight. Kept sorted, because they can arrive in any order.
    pub(super) takes: List<Take, 2>,
    /// The writes that clients know of, because they were acknowledged or read.
    pub(super) observed: Set,
    /// The writes that may be missing, because the shard that owned the slot later lost all of its copies.
    pub(super) forfeited: Set,
    /// The number of writes so far, which is also the ID of the next one.
    pub(super) writes: u8,
    pub(super) counts: Counts,
    pub(super) has_stale_read: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Ring {
    pub(super) shards: Table<Shard, 2>,
    pub(super) in_sync: Table<Option<Boot>, 4>,
    pub(super) owner: ShardId,
    /// Whether the slot is migrating from its owner to the other shard.
    pub(super) is_moving: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Shard {
    pub(super) epoch: Epoch,
    /// Grows with each change of the shard.
    pub(super) version: u8,
    pub(super) primary: MemberId,
    pub(super) is_handing_over: bool,
    /// This epoch starts without data, because all copies were lost.
    pub(super) starts_empty: bool,
}

/// The epoch and version of a shard. A pause of the slot (`Freeze`) or a proposal is valid only while they are
/// unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Condition {
    pub(super) epoch: Epoch,
    pub(super) version: u8,
}

/// The proposal `TakeSlots`, which changes the owner of the slot (rule M1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Take {
    pub(super) to: ShardId,
    pub(super) source: Condition,
    pub(super) target: Condition,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Member {
    pub(super) boot: Boot,
    /// The index of the newest ring that this process has applied.
    pub(super) view: Option<u8>,
    /// The last epoch in which this process served as the primary.
    pub(super) served_epoch: Epoch,
    /// The newest epoch whose replication stream this process has sent or accepted.
    pub(super) stream_epoch: Epoch,
    /// The epoch for which this process holds an unexpired lease.
    pub(super) lease: Epoch,
    /// On a primary: its replica's latest acknowledgement in this epoch.
    pub(super) ack: Option<Ack>,
    pub(super) log: Log,
    pub(super) slot: Slot,
    /// On the source shard's primary: set once it has stopped serving the slot for the migration.
    pub(super) freeze: Option<Freeze>,
    /// On the target shard's primary: the source shard's epoch and version, from that shard's message that it has
    /// stopped serving the slot.
    pub(super) release: Option<Condition>,
    /// On the target shard's primary: both shards' versions in its `TakeSlots` proposal, until the outcome is known
    /// (rule M6).
    pub(super) pending_take: Option<Table<u8, 2>>,
    /// For each write that this process has executed but not yet answered, the length of the log after that write.
    pub(super) unanswered: Table<Option<u8>, 3>,
    pub(super) pending_read: Option<Read>,
}

/// A shard's log, represented by the number of records from each epoch. These counts identify the log, because each
/// epoch has only one writer.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Log(Table<u8, { LAST_EPOCH as usize }>);

/// The slot's contents after applying a log. Each write deletes the previous write's key and sets a key of its own.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Slot {
    pub(super) writes: List<u8, 3>,
    /// The slot holds a key that a later write has deleted.
    pub(super) has_deleted_key: bool,
    /// How often the slot was emptied.
    pub(super) generation: u8,
    pub(super) import: Import,
    /// The length of this shard's log after the import's latest record.
    pub(super) import_end: u8,
    /// How many ring versions the primary had seen when it last emptied or imported the slot (rule M9).
    pub(super) rings_known: u8,
    pub(super) source: SourcePosition,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Import {
    #[default]
    None,
    Started,
    /// The scan of the source shard's keys has arrived, and that shard's log follows.
    Scanned,
}

/// The position in the source shard's log that an import has reached.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct SourcePosition {
    pub(super) log: Log,
    pub(super) writes: u8,
    pub(super) generation: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Ack {
    pub(super) boot: Boot,
    pub(super) length: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Freeze {
    pub(super) condition: Condition,
    pub(super) log_length: u8,
    /// Only with [`Mutation::UnfreezeOnTimeout`]: the source shard serves the slot again.
    pub(super) has_timed_out: bool,
}

/// A read that was executed but not yet answered.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Read {
    pub(super) epoch: Epoch,
    pub(super) log_length: u8,
    pub(super) saw: Set,
    /// The writes that clients knew of when the read started.
    pub(super) must_see: Set,
    /// The lease was still valid after the read, so it may be answered even after a handover (rule 8).
    pub(super) is_confirmed: bool,
}

/// How often each bounded event has happened.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Counts {
    pub(super) reads: u8,
    pub(super) other_writes: u8,
    pub(super) moves: u8,
    pub(super) aborts: u8,
    pub(super) ended_freezes: u8,
    pub(super) import_restarts: u8,
    pub(super) failovers: u8,
    pub(super) handovers: u8,
    pub(super) crashes: u8,
    pub(super) additions: u8,
    pub(super) removals: u8,
    pub(super) other_changes: u8,
}

impl Shard {
    pub(super) fn condition(&self) -> Condition {
        Condition { epoch: self.epoch, version: self.version }
    }

    /// Starts the next epoch with this primary.
    pub(super) fn promote(&mut self, primary: MemberId) {
        *self = Self { epoch: self.epoch + 1, version: self.version + 1, primary, ..Self::default() };
    }
}

impl Log {
    pub(super) fn length(&self) -> u8 {
        self.0.0.iter().sum()
    }

    pub(super) fn is_prefix_of(&self, other: &Self) -> bool {
        let Some(last) = (0..LAST_EPOCH).rfind(|index| self.0[*index] > 0) else { return true };
        (0..last).all(|index| self.0[index] == other.0[index]) && self.0[last] <= other.0[last]
    }
}

impl Slot {
    pub(super) fn write_ids(&self) -> Set {
        self.writes.iter().copied().collect()
    }
}

impl Member {
    pub(super) fn has_lease(&self) -> bool {
        self.lease != 0 && self.lease == self.served_epoch
    }

    /// Appends a record to the log, and returns the new length.
    pub(super) fn append(&mut self) -> u8 {
        self.log.0[self.served_epoch - 1] += 1;
        self.log.length()
    }

    /// How many ring versions this process has seen.
    pub(super) fn rings_known(&self) -> u8 {
        self.view.map_or(0, |index| index + 1)
    }

    /// Starts a new epoch. Migration state outside the log is valid for only one epoch, so it is cleared.
    pub(super) fn enter_epoch(&mut self, epoch: Epoch) {
        self.stream_epoch = epoch;
        self.freeze = None;
        self.release = None;
        self.pending_take = None;
    }

    pub(super) fn drop_requests(&mut self) {
        self.unanswered = Table::default();
        self.pending_read = None;
    }
}

impl State {
    pub(super) fn new(model: &MovesModel) -> Self {
        let shards = Table([0, 2].map(|primary| Shard { epoch: 1, version: 1, primary, ..Shard::default() }));
        let mut ring = Ring { shards, ..Ring::default() };
        model.members().for_each(|id| ring.in_sync[id] = Some(1));
        let replica = Member { boot: 1, view: Some(0), stream_epoch: 1, ..Member::default() };
        let primary = Member { served_epoch: 1, ..replica };
        Self {
            rings: RingLog::new(ring),
            members: Table([primary, replica, primary, replica]),
            takes: List::default(),
            observed: Set::default(),
            forfeited: Set::default(),
            writes: 0,
            counts: Counts::default(),
            has_stale_read: false,
        }
    }

    /// The latest committed ring.
    pub(super) fn ring(&self) -> &Ring {
        self.rings.latest()
    }

    /// The ring as this member knows it.
    pub(super) fn view(&self, id: MemberId) -> Option<&Ring> {
        self.members[id].view.map(|index| self.rings.at(index))
    }

    /// Whether this ring names the member's current process as the primary.
    pub(super) fn is_named_primary(&self, id: MemberId, ring: &Ring) -> bool {
        ring.shards[shard_of(id)].primary == id && ring.in_sync[id] == Some(self.members[id].boot)
    }

    /// Whether the member serves as the primary of the epoch that its shard has in this ring.
    pub(super) fn is_primary_in(&self, id: MemberId, ring: &Ring) -> bool {
        let member = &self.members[id];
        let epoch = ring.shards[shard_of(id)].epoch;
        self.is_named_primary(id, ring) && member.served_epoch == epoch && member.stream_epoch == epoch
    }

    /// The member's view of the ring, if it believes that it is the serving primary.
    pub(super) fn primary_view(&self, id: MemberId) -> Option<&Ring> {
        self.view(id).filter(|view| self.is_primary_in(id, view))
    }

    /// Whether the in-sync set has the member's current process.
    pub(super) fn is_live_copy(&self, id: MemberId) -> bool {
        self.ring().in_sync[id] == Some(self.members[id].boot)
    }

    /// Whether the member has stopped serving the slot for a migration. That lasts until it sees a newer version of its
    /// shard (rule M2).
    pub(super) fn is_frozen(&self, id: MemberId) -> bool {
        let member = &self.members[id];
        let (Some(freeze), Some(view)) = (member.freeze, self.view(id)) else { return false };
        let current = Condition { epoch: member.served_epoch, version: view.shards[shard_of(id)].version };
        freeze.condition == current && !freeze.has_timed_out
    }

    pub(super) fn is_primary_of_slot(&self, id: MemberId, model: &MovesModel) -> bool {
        let is_presumed = self.members[id].pending_take.is_some() && model.has(Mutation::ServeBeforeCommit);
        self.primary_view(id).is_some_and(|view| view.owner == shard_of(id) || is_presumed)
    }

    pub(super) fn serves_slot(&self, id: MemberId, model: &MovesModel) -> bool {
        self.is_primary_of_slot(id, model) && !self.is_frozen(id)
    }

    /// The boot IDs of the replica processes whose acknowledgements this primary needs: those that are in sync in its
    /// own ring or in the latest ring. Using the latest ring models an addition that is still pending.
    pub(super) fn awaited_boots(&self, id: MemberId) -> impl Iterator<Item = Boot> {
        self.view(id).into_iter().chain([self.ring()]).filter_map(move |ring| ring.in_sync[peer_of(id)])
    }

    /// How much of its log the member counts as committed.
    pub(super) fn committed(&self, id: MemberId) -> u8 {
        let member = &self.members[id];
        let acknowledged = |boot| member.ack.filter(|ack| ack.boot == boot).map_or(0, |ack| ack.length);
        self.awaited_boots(id).map(acknowledged).fold(member.log.length(), u8::min)
    }
}
