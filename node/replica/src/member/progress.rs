//! Tracks which records each replica has acknowledged to the primary in this epoch.
//!
//! From the acknowledgements, the log's end and the ring, it derives which records are committed and which replicas to
//! add to or remove from the in-sync set.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{BootId, Holder, MemberId, Ring, Rule, Seq, Shard, ShardChange, ShardEpoch, ShardId, Version};

use super::{DiskAck, StreamId};
use crate::Mono;

/// A replica whose stream broke must reconnect within 1/N of the maximum lag. A live one does so within milliseconds.
const RECONNECT_LAG_DIVISOR: u32 = 4;
/// A late replica's removal is proposed 1/N of the maximum lag early. That leaves time for the ring to commit the
/// removal, which writes have to wait for.
const REMOVAL_LAG_DIVISOR: u32 = 8;

/// How far the disk of a replica may be behind when it joins the in-sync set: as far as `sync: everySecond` allows.
const DISK_LAG_MAX: Duration = Duration::from_secs(2);
/// A replica that syncs before it acknowledges may take this many times longer than others and still count as prompt.
const SYNC_FACTOR: u32 = 5;

/// The primary's view of a replica's disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaDisk {
    report: DiskAck,
    /// A past value of `ReplicaProgress::mark` that the disk has not reached yet, and the time of that value.
    goal: (Seq, Mono),
    /// The disk has everything that was committed at this time.
    current_at: Option<Mono>,
}

impl ReplicaDisk {
    fn after(before: Option<Self>, report: DiskAck, mark: Seq, now: Mono) -> Self {
        let state = Self { report, ..before.unwrap_or(Self { report, goal: (mark, now), current_at: None }) };
        let (goal, since) = state.goal;
        match report.synced {
            Some(synced) if synced >= mark => Self { goal: (mark, now), current_at: Some(now), ..state },
            Some(synced) if synced >= goal => Self { goal: (mark, now), current_at: Some(since), ..state },
            Some(_) | None => state,
        }
    }

    fn has_synced(&self, seq: Seq) -> bool {
        self.report.synced.is_some_and(|synced| synced >= seq)
    }

    fn is_current(&self, now: Mono) -> bool {
        !self.report.is_stopped && self.current_at.is_some_and(|at| now.since(at) <= DISK_LAG_MAX)
    }

    /// Whether the replica has stopped acknowledging, because it acknowledges only synced records and its disk has
    /// stopped.
    fn is_blocking(&self) -> bool {
        self.report.syncs_first && self.report.is_stopped
    }

    /// Whether the disk is far enough for its replica to join the in-sync set (rule D7). A stopped disk is accepted,
    /// because a copy in memory is better than none, unless writes would wait for that disk.
    fn has_caught_up(&self, disk_mark: Seq, now: Mono) -> bool {
        if self.report.is_stopped {
            return !self.report.syncs_first;
        }
        (self.is_current(now) && self.has_synced(disk_mark)) || !Rule::AdditionNeedsDisk.holds()
    }
}

/// The primary's view of one member that replicates from it, or should.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaState {
    pub(super) boot: BootId,
    pub(super) stream: Option<StreamId>,
    /// The newest stream that the replica requested. Requests for older streams are stale.
    pub(super) newest: StreamId,
    /// The last record that the replica's process `boot` acknowledged in this epoch.
    pub(super) acked: Option<Seq>,
    /// The disk status sent with the replica's acknowledgements. `None` if it has no disk.
    pub(super) disk: Option<ReplicaDisk>,
    /// When the replica last sent a message.
    received_at: Mono,
    /// When the replica's stream broke, unless it has reconnected since.
    pub(super) lost_at: Option<Mono>,
    /// A record that the replica has not acknowledged yet, and since when the primary has been waiting for that.
    waiting: Option<(Seq, Mono)>,
    /// The replica has records that this primary lacks, or needs records that are no longer in the log. It must leave
    /// the in-sync set before it may discard its data (rule 2).
    pub(super) must_leave: bool,
}

impl ReplicaState {
    pub(super) fn new(boot: BootId, now: Mono) -> Self {
        Self {
            boot,
            stream: None,
            newest: StreamId(0),
            acked: None,
            disk: None,
            received_at: now,
            lost_at: None,
            waiting: None,
            must_leave: false,
        }
    }

    /// The state of a replica whose stream was refused. Its acknowledgements count again once it reconnects with a
    /// matching log.
    pub(super) fn refused(boot: BootId, stream: StreamId, now: Mono) -> Self {
        Self { must_leave: true, newest: stream, ..Self::new(boot, now) }
    }

    pub(super) fn opened(
        boot: BootId,
        stream: StreamId,
        acked: Option<Seq>,
        disk: Option<ReplicaDisk>,
        now: Mono,
    ) -> Self {
        Self { stream: Some(stream), newest: stream, acked, disk, ..Self::new(boot, now) }
    }

    fn is_late(&self, now: Mono, lag_max: Duration) -> bool {
        let timeout = lag_max - lag_max / REMOVAL_LAG_DIVISOR;
        now.since(self.received_at) > timeout
            || self.waiting.is_some_and(|(_, since)| now.since(since) > timeout)
            || self.lost_at.is_some_and(|since| now.since(since) > lag_max / RECONNECT_LAG_DIVISOR)
    }
}

/// A proposed addition to the in-sync set whose outcome is not known yet (rule 5).
#[derive(Clone, Copy, Debug)]
pub(super) struct Addition {
    pub(super) replica: Holder,
    /// The shard version that the proposal is conditional on.
    version: Version,
    since: Mono,
    /// The replica no longer qualifies. Its removal is proposed on the same version, so only one of the two can commit.
    pub(super) withdrawn: bool,
    /// The replica was chosen before it had acknowledged all the records that it needs. See
    /// [`ReplicaProgress::addition`].
    is_early: bool,
}

/// The progress of a primary's replicas within one epoch.
#[derive(Debug)]
pub(super) struct ReplicaProgress {
    pub(super) epoch: ShardEpoch,
    /// Where the log ended when this epoch began.
    start: Seq,
    /// A replica must hold the log up to this record before it may join the in-sync set (rule 3). It never decreases.
    mark: Seq,
    /// A joining replica's disk must hold the log up to this record, however recently that was written. It covers all
    /// earlier epochs and all slots that the shard has imported (rule D7).
    pub(super) disk_mark: Seq,
    /// The last record that was ever counted as committed in this epoch.
    pub(super) committed: Seq,
    pub(super) adding: Option<Addition>,
    pub(super) replicas: BTreeMap<MemberId, ReplicaState>,
}

impl ReplicaProgress {
    /// Starts tracking for a primary that begins `epoch` with a log that ends at `end`.
    pub(super) fn open(epoch: ShardEpoch, end: Seq, shard: &Shard, now: Mono) -> Self {
        let replicas = shard.in_sync.iter().map(|(member, boot)| (*member, ReplicaState::new(*boot, now))).collect();
        Self { epoch, start: end, mark: end, disk_mark: end, committed: Seq(0), adding: None, replicas }
    }

    /// The last record from before this epoch.
    pub(super) fn start(&self) -> Seq {
        self.start
    }

    /// Whether all records from earlier epochs are committed, so that the former primary can reply to the commands that
    /// it executed.
    pub(super) fn start_is_committed(&self) -> bool {
        self.committed >= self.start
    }

    /// The replicas whose acknowledgement a write needs: the in-sync set, and the one that is being added to it (rules
    /// 5 and 6).
    pub(super) fn needed<'a>(&'a self, me: Holder, shard: &'a Shard) -> impl Iterator<Item = Holder> + 'a {
        let adding = self.adding.iter().filter(|_| Rule::AdditionNeedsUnion.holds()).map(|adding| adding.replica);
        let in_sync = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
        in_sync.chain(adding).filter(move |holder| holder.member != me.member)
    }

    /// Whether every in-sync replica has a stream, and no other replica has one.
    pub(super) fn is_steady(&self, me: Holder, shard: &Shard) -> bool {
        let mut others = self.replicas.iter().filter(|(member, _)| **member != me.member);
        others.all(|(member, state)| state.stream.is_some() == shard.in_sync.contains_key(member))
    }

    pub(super) fn is_needed(&self, me: Holder, shard: &Shard, replica: Holder) -> bool {
        shard.has_in_sync(replica) || self.needed(me, shard).any(|needed| needed == replica)
    }

    pub(super) fn acked(&self, replica: Holder) -> Option<Seq> {
        let state = self.replicas.get(&replica.member)?;
        let same = state.boot == replica.boot || !Rule::AcksNameBoot.holds();
        state.acked.filter(|_| same)
    }

    /// Commits the records that all replicas in [`needed`](Self::needed) have acknowledged, but none beyond `ackable`,
    /// the last record that this member may acknowledge itself. Call only under a valid lease.
    pub(super) fn update_committed(&mut self, me: Holder, shard: &Shard, end: Seq, ackable: Seq) {
        let held = self.needed(me, shard).map(|replica| self.acked(replica).unwrap_or_default()).min();
        let held = held.map_or(end, |held| held.min(end));
        self.committed = self.committed.max(held.min(ackable));
        // `mark` is not limited by `ackable`, because reads may return all of these records if the local disk stops.
        self.mark = self.mark.max(held);
    }

    /// Raises `mark` and `disk_mark` before the shard takes slots that were imported with the records up to `own`. The
    /// source shard acknowledged those writes, so every replica added from now on must have them. `TakeSlots` needs no
    /// lease, and without a lease nothing else raises `mark`.
    pub(super) fn record_take(&mut self, own: Seq) {
        self.mark = self.mark.max(own);
        self.disk_mark = self.disk_mark.max(own);
    }

    /// Whether every in-sync or joining replica acknowledged this log up to `seq`, in this epoch. A replica that has
    /// acknowledged nothing may hold any data, so it does not count as having acknowledged an empty log (rule M3).
    pub(super) fn all_hold(&self, me: Holder, shard: &Shard, seq: Seq) -> bool {
        self.needed(me, shard).all(|replica| self.acked(replica).is_some_and(|acked| acked >= seq))
    }

    /// Whether the disks of all in-sync or joining replicas hold this log up to `seq`. Replicas without a disk are
    /// ignored.
    pub(super) fn all_disks_hold(&self, me: Holder, shard: &Shard, seq: Seq) -> bool {
        self.needed(me, shard).all(|replica| self.disk(replica).is_none_or(|disk| disk.has_synced(seq)))
    }

    /// How many in-sync or joining replicas have this log on their disks up to `seq`.
    pub(super) fn disks_with(&self, me: Holder, shard: &Shard, seq: Seq) -> usize {
        let acknowledging = self.needed(me, shard).filter(|replica| self.acked(*replica).is_some());
        acknowledging.filter(|replica| self.disk(*replica).is_some_and(|disk| disk.has_synced(seq))).count()
    }

    /// Whether every in-sync or joining replica has reported that its disk has stopped. One without a disk never does.
    pub(super) fn are_all_disks_stopped(&self, me: Holder, shard: &Shard) -> bool {
        self.needed(me, shard).all(|replica| self.disk(replica).is_some_and(|disk| disk.report.is_stopped))
    }

    /// Whether the replica has a disk that lags no more than `everySecond` allows.
    pub(super) fn disk_keeps_up(&self, replica: Holder, now: Mono) -> bool {
        self.disk(replica).is_some_and(|disk| disk.is_current(now))
    }

    fn disk(&self, replica: Holder) -> Option<&ReplicaDisk> {
        self.replicas.get(&replica.member)?.disk.as_ref()
    }

    fn syncs_first(&self, replica: Holder) -> bool {
        self.disk(replica).is_some_and(|disk| disk.report.syncs_first)
    }

    /// Whether no in-sync or joining replica has had an acknowledgement outstanding for longer than `limit`.
    pub(super) fn all_ack_within(&self, me: Holder, shard: &Shard, now: Mono, limit: Duration) -> bool {
        self.needed(me, shard).all(|replica| {
            let waiting = self.replicas.get(&replica.member).and_then(|state| state.waiting);
            let limit = if self.syncs_first(replica) { limit * SYNC_FACTOR } else { limit };
            self.acked(replica).is_some() && waiting.is_none_or(|(_, since)| now.since(since) <= limit)
        })
    }

    /// Records an acknowledgement of this epoch. Returns `false` if `stream` is not the replica's current stream, so
    /// nothing is being sent on it.
    pub(super) fn ack(&mut self, from: Holder, stream: StreamId, seq: Seq, disk: Option<DiskAck>, now: Mono) -> bool {
        let Some(state) = self.replicas.get_mut(&from.member) else { return false };
        if state.boot != from.boot || state.stream != Some(stream) {
            return false;
        }
        // When a replica starts to acknowledge only synced records, its earlier acknowledgements may exceed what its
        // disk has.
        let begins =
            disk.is_some_and(|report| report.syncs_first) && !state.disk.is_some_and(|disk| disk.report.syncs_first);
        state.acked = state.acked.filter(|_| !begins).max(Some(seq));
        state.disk = disk.map(|report| ReplicaDisk::after(state.disk, report, self.mark, now));
        state.received_at = now;
        if state.waiting.is_some_and(|(waiting, _)| seq >= waiting) {
            state.waiting = None;
        }
        true
    }

    /// Restarts the timeout of a replica that is making progress on a long or slow record.
    pub(super) fn on_busy(&mut self, from: Holder, stream: StreamId, now: Mono) {
        let state =
            self.replicas.get_mut(&from.member).filter(|state| state.boot == from.boot && state.stream == Some(stream));
        if let Some(state) = state {
            state.received_at = now;
            state.waiting = state.waiting.map(|(seq, _)| (seq, now));
        }
    }

    /// Updates from a newer ring. The outcome of a proposal to add a replica is known once the shard's version exceeds
    /// the proposal's, or the ring lists a newer process of that replica (rule 5).
    pub(super) fn on_ring(&mut self, ring: &Ring, shard: &Shard, now: Mono) {
        if self.adding.is_some_and(|adding| {
            let superseded =
                ring.members.get(&adding.replica.member).is_none_or(|m| m.boot() != Some(adding.replica.boot));
            shard.version > adding.version || superseded
        }) {
            self.adding = None;
        }
        for (member, boot) in &shard.in_sync {
            self.replicas.entry(*member).or_insert_with(|| ReplicaState::new(*boot, now));
        }
    }

    /// Starts the timeout of each replica that has not acknowledged `end`, unless one is already running.
    pub(super) fn start_ack_timers(&mut self, end: Seq, now: Mono) {
        for state in self.replicas.values_mut() {
            if state.waiting.is_none() && state.acked.is_none_or(|acked| acked < end) {
                state.waiting = Some((end, now));
            }
        }
    }

    /// Extends the replicas' deadlines by the time for which this process was paused.
    pub(super) fn extend_deadlines(&mut self, gap: Duration) {
        for state in self.replicas.values_mut() {
            state.received_at = state.received_at.plus(gap);
            state.lost_at = state.lost_at.map(|lost_at| lost_at.plus(gap));
            if let Some((_, since)) = &mut state.waiting {
                *since = since.plus(gap);
            }
        }
        if let Some(adding) = &mut self.adding {
            adding.since = adding.since.plus(gap);
        }
    }

    /// The in-sync replicas to remove: those that restarted, are gone, lag too much, or cannot resume from this log.
    pub(super) fn to_remove(
        &self,
        me: Holder,
        ring: &Ring,
        shard: &Shard,
        now: Mono,
        lag_max: Duration,
    ) -> Vec<Holder> {
        let in_sync = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
        in_sync.filter(|replica| replica.member != me.member && !self.can_stay(*replica, ring, now, lag_max)).collect()
    }

    /// Whether a replica is connected and is not due for removal.
    pub(super) fn keeps_up(&self, replica: Holder, ring: &Ring, now: Mono, lag_max: Duration) -> bool {
        let state = self.replicas.get(&replica.member).filter(|state| state.boot == replica.boot);
        state.is_some_and(|state| state.stream.is_some()) && self.can_stay(replica, ring, now, lag_max)
    }

    fn can_stay(&self, replica: Holder, ring: &Ring, now: Mono, lag_max: Duration) -> bool {
        if ring.is_superseded(replica) {
            return false;
        }
        match self.replicas.get(&replica.member) {
            Some(state) if state.boot == replica.boot => {
                !state.must_leave && !state.is_late(now, lag_max) && !state.disk.is_some_and(|disk| disk.is_blocking())
            }
            // A newer process of this member has subscribed, so the one in the in-sync set is gone or soon will be.
            Some(_) => false,
            None => true,
        }
    }

    /// Used only when a test disables `Rule::RemovalSeenCommitted`: stops waiting for these replicas before their
    /// removal commits.
    pub(super) fn count_as_removed(&mut self, replicas: &[Holder]) {
        for replica in replicas {
            if let Some(state) = self.replicas.get_mut(&replica.member) {
                state.acked = Some(Seq(u64::MAX));
            }
        }
    }

    /// Cancels the pending addition to the in-sync set if its replica no longer qualifies. Returns whether a new
    /// addition may begin.
    pub(super) fn review_addition(&mut self, ring: &Ring, now: Mono, lag_max: Duration, timeout: Duration) -> bool {
        let Some(adding) = self.adding else { return true };
        if !Rule::AdditionHasNoTimeout.holds() && now.since(adding.since) > timeout {
            self.adding = None;
        } else if !self.can_stay(adding.replica, ring, now, lag_max) {
            self.adding = Some(Addition { withdrawn: true, ..adding });
        }
        false
    }

    /// The change to propose for the replica that is joining the in-sync set.
    ///
    /// The replica must first acknowledge `self.mark`, a log position that advances with writes. A replica that
    /// acknowledges only after fsync would always trail that position, so it is chosen by what it has in memory. Writes
    /// then wait for it, `mark` stops advancing, and the addition is proposed once it has acknowledged `mark`.
    pub(super) fn addition(&self) -> Option<ShardChange> {
        let Addition { replica, withdrawn, is_early, .. } = self.adding?;
        if withdrawn {
            return Some(ShardChange::Remove(replica));
        }
        let waits = is_early && self.acked(replica) < Some(self.mark) && Rule::AdditionNeedsDisk.holds();
        (!waits).then_some(ShardChange::Add(replica))
    }

    /// Chooses a replica to add to the in-sync set. Its current process must have acknowledged the log up to
    /// `self.mark` in this epoch (rules 3 and 4), and it must not be due for immediate removal.
    pub(super) fn begin_addition(
        &mut self,
        shard_id: ShardId,
        ring: &Ring,
        shard: &Shard,
        now: Mono,
        lag_max: Duration,
    ) {
        let marked = |acked: Seq| acked >= self.mark || !Rule::AdditionNeedsMark.holds();
        let next = self.replicas.iter().find_map(|(id, state)| {
            let member = ring.members.get(id).filter(|m| m.is_active() && m.shard == Some(shard_id))?;
            let replica = Holder { member: *id, boot: member.boot()? };
            let follows = state.stream.is_some() || !Rule::AcksNameBoot.holds();
            let outside = !shard.in_sync.contains_key(id) && member.gone != Some(replica.boot);
            let good = follows && !state.must_leave && !state.is_late(now, lag_max);
            let held = self.acked(replica)?.max(state.disk.map_or(Seq(0), |disk| disk.report.held));
            let is_on_disk = state.disk.is_none_or(|disk| disk.has_caught_up(self.disk_mark, now));
            (outside && good && marked(held) && is_on_disk).then_some(replica)
        });
        self.adding = next.map(|replica| Addition {
            replica,
            version: shard.version,
            since: now,
            withdrawn: false,
            is_early: self.syncs_first(replica),
        });
    }
}
