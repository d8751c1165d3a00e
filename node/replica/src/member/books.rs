//! A primary's books of its replicas: what each acknowledged in this epoch, and what follows from it.
//!
//! In: acknowledgements, the log's end, the ring. Out: what is committed, who should join the in-sync set and who
//! should leave it.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{BootId, Holder, MemberId, Ring, Rule, Seq, Shard, ShardChange, ShardEpoch, ShardId, Version};

use super::{DiskAck, StreamId};
use crate::Mono;

/// A replica whose stream broke has this part of the permitted lag to connect again. A live one does so within milliseconds.
const LAG_PARTS_TO_RECONNECT: u32 = 4;
/// This part of the permitted lag is left for the commit that removes a late replica: writes wait until the ring says that it is out.
const LAG_PARTS_TO_LEAVE: u32 = 8;

/// How far the disk of a replica may be behind when it joins the in-sync set: as far as `sync: everySecond` allows.
const DISK_LAG_MAX: Duration = Duration::from_secs(2);
/// A replica that syncs before it acknowledges is prompt if it takes so many times as long as others.
const SYNC_TIMES: u32 = 5;

/// What is known of a replica's disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskBook {
    said: DiskAck,
    /// A mark that the disk has not reached, and when it was the mark.
    goal: (Seq, Mono),
    /// The disk has everything that was committed at this time.
    current_at: Option<Mono>,
}

impl DiskBook {
    fn after(before: Option<Self>, said: DiskAck, mark: Seq, now: Mono) -> Self {
        let book = Self { said, ..before.unwrap_or(Self { said, goal: (mark, now), current_at: None }) };
        let (goal, since) = book.goal;
        match said.synced {
            Some(synced) if synced >= mark => Self { goal: (mark, now), current_at: Some(now), ..book },
            Some(synced) if synced >= goal => Self { goal: (mark, now), current_at: Some(since), ..book },
            Some(_) | None => book,
        }
    }

    fn has(&self, seq: Seq) -> bool {
        self.said.synced.is_some_and(|synced| synced >= seq)
    }

    fn is_current(&self, now: Mono) -> bool {
        !self.said.is_stopped && self.current_at.is_some_and(|at| now.since(at) <= DISK_LAG_MAX)
    }

    /// The replica will acknowledge nothing more.
    fn holds_up(&self) -> bool {
        self.said.syncs_first && self.said.is_stopped
    }

    /// Whether the disk lets its replica join (rule D7). A copy in memory alone is better than none, unless writes would wait for its disk.
    fn has_caught_up(&self, disk_mark: Seq, now: Mono) -> bool {
        if self.said.is_stopped {
            return !self.said.syncs_first;
        }
        (self.is_current(now) && self.has(disk_mark)) || !Rule::AdditionNeedsDisk.holds()
    }
}

/// What is known of one member that follows or should follow.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaBook {
    pub(super) boot: BootId,
    pub(super) stream: Option<StreamId>,
    /// The newest stream that it asked for: a request for an older one came late.
    pub(super) newest: StreamId,
    /// What it acknowledged in this epoch, under `boot`.
    pub(super) acked: Option<Seq>,
    /// What came with that. None if it has no disk.
    pub(super) disk: Option<DiskBook>,
    /// When it last said anything.
    heard_at: Mono,
    /// When its stream broke, if it has not come again.
    pub(super) lost_at: Option<Mono>,
    /// A sequence that it has not acknowledged, and since when.
    waiting: Option<(Seq, Mono)>,
    /// It holds what this primary does not, or lacks what cannot be read any more: it has to leave the set before it
    /// may discard (rule 2).
    pub(super) must_leave: bool,
}

impl ReplicaBook {
    pub(super) fn new(boot: BootId, now: Mono) -> Self {
        Self {
            boot,
            stream: None,
            newest: StreamId(0),
            acked: None,
            disk: None,
            heard_at: now,
            lost_at: None,
            waiting: None,
            must_leave: false,
        }
    }

    /// The book of a replica whose stream was refused. Its acknowledgements count again once it comes with a log that fits.
    pub(super) fn refused(boot: BootId, stream: StreamId, now: Mono) -> Self {
        Self { must_leave: true, newest: stream, ..Self::new(boot, now) }
    }

    pub(super) fn opened(
        boot: BootId,
        stream: StreamId,
        acked: Option<Seq>,
        disk: Option<DiskBook>,
        now: Mono,
    ) -> Self {
        Self { stream: Some(stream), newest: stream, acked, disk, ..Self::new(boot, now) }
    }

    fn is_late(&self, now: Mono, lag_max: Duration) -> bool {
        let patience = lag_max - lag_max / LAG_PARTS_TO_LEAVE;
        now.since(self.heard_at) > patience
            || self.waiting.is_some_and(|(_, since)| now.since(since) > patience)
            || self.lost_at.is_some_and(|since| now.since(since) > lag_max / LAG_PARTS_TO_RECONNECT)
    }
}

/// An addition whose outcome is not known (rule 5).
#[derive(Clone, Copy, Debug)]
pub(super) struct Adding {
    pub(super) replica: Holder,
    /// The version on which it was proposed.
    version: Version,
    since: Mono,
    /// The replica is not good any more: remove it, on the same version, so that one of the two comes first.
    pub(super) withdrawn: bool,
    /// It was chosen before it had acknowledged the mark: see [`Books::addition`].
    is_early: bool,
}

/// The books of one epoch.
#[derive(Debug)]
pub(super) struct Books {
    pub(super) epoch: ShardEpoch,
    /// Where the log ended when this epoch began.
    start: Seq,
    /// What a replica has to hold before it may be added (rule 3). Never goes back.
    mark: Seq,
    /// What its disk has to hold by then, however recent that is: all from before this epoch, and all slots that the shard took (rule D7).
    pub(super) disk_mark: Seq,
    /// The highest sequence that was ever counted as committed in this epoch.
    pub(super) committed: Seq,
    pub(super) adding: Option<Adding>,
    pub(super) replicas: BTreeMap<MemberId, ReplicaBook>,
}

impl Books {
    /// The books of a primary that begins `epoch` with a log that ends at `end`.
    pub(super) fn open(epoch: ShardEpoch, end: Seq, shard: &Shard, now: Mono) -> Self {
        let replicas = shard.in_sync.iter().map(|(member, boot)| (*member, ReplicaBook::new(*boot, now))).collect();
        Self { epoch, start: end, mark: end, disk_mark: end, committed: Seq(0), adding: None, replicas }
    }

    /// The last record from before this epoch.
    pub(super) fn start(&self) -> Seq {
        self.start
    }

    /// Everything from before this epoch is known to be kept: the former primary can answer what it executed.
    pub(super) fn start_is_committed(&self) -> bool {
        self.committed >= self.start
    }

    /// The replicas whose acknowledgement a write needs: the in-sync set, and the one that is being added to it (rules 5 and 6).
    pub(super) fn needed<'a>(&'a self, me: Holder, shard: &'a Shard) -> impl Iterator<Item = Holder> + 'a {
        let adding = self.adding.iter().filter(|_| Rule::AdditionNeedsUnion.holds()).map(|adding| adding.replica);
        let in_sync = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
        in_sync.chain(adding).filter(move |holder| holder.member != me.member)
    }

    /// Whether every in-sync replica has a stream, and no other replica has one.
    pub(super) fn is_steady(&self, me: Holder, shard: &Shard) -> bool {
        let mut others = self.replicas.iter().filter(|(member, _)| **member != me.member);
        others.all(|(member, book)| book.stream.is_some() == shard.in_sync.contains_key(member))
    }

    pub(super) fn is_needed(&self, me: Holder, shard: &Shard, replica: Holder) -> bool {
        shard.holds(replica) || self.needed(me, shard).any(|needed| needed == replica)
    }

    fn acked(&self, replica: Holder) -> Option<Seq> {
        let book = self.replicas.get(&replica.member)?;
        let same = book.boot == replica.boot || !Rule::AcksNameBoot.holds();
        book.acked.filter(|_| same)
    }

    /// Counts as committed what every needed replica has acknowledged, as far as this member `vouches` for it. To be called under a valid lease only.
    pub(super) fn count(&mut self, me: Holder, shard: &Shard, end: Seq, vouches: Seq) {
        let held = self.needed(me, shard).map(|replica| self.acked(replica).unwrap_or_default()).min();
        let held = held.map_or(end, |held| held.min(end));
        self.committed = self.committed.max(held.min(vouches));
        // Reads may see all of it, if the disk here stops.
        self.mark = self.mark.max(held);
    }

    /// Slots are to be taken that came with the log up to `own`. Their writes were acknowledged at the source, so whoever is added from now on must have
    /// them. A take needs no lease, and without one nothing else raises the mark.
    pub(super) fn note_take(&mut self, own: Seq) {
        self.mark = self.mark.max(own);
        self.disk_mark = self.disk_mark.max(own);
    }

    /// Whether every needed replica acknowledged this log up to `seq`, in this epoch. One that has acknowledged nothing yet may hold anything: it is
    /// not taken for one that acknowledged an empty log (rule M3).
    pub(super) fn all_hold(&self, me: Holder, shard: &Shard, seq: Seq) -> bool {
        self.needed(me, shard).all(|replica| self.acked(replica).is_some_and(|acked| acked >= seq))
    }

    /// Whether the disk of every needed replica that has one holds this log up to `seq`.
    pub(super) fn all_disks_hold(&self, me: Holder, shard: &Shard, seq: Seq) -> bool {
        self.needed(me, shard).all(|replica| self.disk(replica).is_none_or(|disk| disk.has(seq)))
    }

    /// Whether the replica has a disk, and that is no further behind than `everySecond` allows.
    pub(super) fn disk_keeps_up(&self, replica: Holder, now: Mono) -> bool {
        self.disk(replica).is_some_and(|disk| disk.is_current(now))
    }

    fn disk(&self, replica: Holder) -> Option<&DiskBook> {
        self.replicas.get(&replica.member)?.disk.as_ref()
    }

    fn syncs_first(&self, replica: Holder) -> bool {
        self.disk(replica).is_some_and(|disk| disk.said.syncs_first)
    }

    /// Whether no needed replica owes an acknowledgement for longer than `span`.
    pub(super) fn all_answer_within(&self, me: Holder, shard: &Shard, now: Mono, span: Duration) -> bool {
        self.needed(me, shard).all(|replica| {
            let waiting = self.replicas.get(&replica.member).and_then(|book| book.waiting);
            let span = if self.syncs_first(replica) { span * SYNC_TIMES } else { span };
            self.acked(replica).is_some() && waiting.is_none_or(|(_, since)| now.since(since) <= span)
        })
    }

    /// Takes in an acknowledgement of this epoch. False if the stream is not the replica's present one: nothing is sent on it.
    pub(super) fn ack(&mut self, from: Holder, stream: StreamId, seq: Seq, disk: Option<DiskAck>, now: Mono) -> bool {
        let Some(book) = self.replicas.get_mut(&from.member) else { return false };
        if book.boot != from.boot || book.stream != Some(stream) {
            return false;
        }
        // A replica that begins to sync first has acknowledged more than its disk has.
        let begins = disk.is_some_and(|said| said.syncs_first) && !book.disk.is_some_and(|disk| disk.said.syncs_first);
        book.acked = book.acked.filter(|_| !begins).max(Some(seq));
        book.disk = disk.map(|said| DiskBook::after(book.disk, said, self.mark, now));
        book.heard_at = now;
        if book.waiting.is_some_and(|(waiting, _)| seq >= waiting) {
            book.waiting = None;
        }
        true
    }

    /// A replica that gets on with a long record has as much time again.
    pub(super) fn busy(&mut self, from: Holder, stream: StreamId, now: Mono) {
        let book =
            self.replicas.get_mut(&from.member).filter(|book| book.boot == from.boot && book.stream == Some(stream));
        if let Some((_, since)) = book.and_then(|book| book.waiting.as_mut()) {
            *since = now;
        }
    }

    /// Takes in what a newer ring says about an addition: its version is above the condition, or a newer process of the
    /// replica was announced (rule 5).
    pub(super) fn see(&mut self, ring: &Ring, shard: &Shard, now: Mono) {
        if self.adding.is_some_and(|adding| {
            let superseded =
                ring.members.get(&adding.replica.member).is_none_or(|m| m.boot() != Some(adding.replica.boot));
            shard.version > adding.version || superseded
        }) {
            self.adding = None;
        }
        for (member, boot) in &shard.in_sync {
            self.replicas.entry(*member).or_insert_with(|| ReplicaBook::new(*boot, now));
        }
        self.replicas.retain(|member, _| ring.members.get(member).is_none_or(ringmaster_ring::Member::is_active));
    }

    /// Notes since when each replica owes an acknowledgement.
    pub(super) fn watch(&mut self, end: Seq, now: Mono) {
        for book in self.replicas.values_mut() {
            if book.waiting.is_none() && book.acked.is_none_or(|acked| acked < end) {
                book.waiting = Some((end, now));
            }
        }
    }

    /// Extends the deadlines of the replicas by the time for which this process did not run.
    pub(super) fn forgive(&mut self, gap: Duration) {
        for book in self.replicas.values_mut() {
            book.heard_at = book.heard_at.plus(gap);
            book.lost_at = book.lost_at.map(|lost_at| lost_at.plus(gap));
            if let Some((_, since)) = &mut book.waiting {
                *since = since.plus(gap);
            }
        }
        if let Some(adding) = &mut self.adding {
            adding.since = adding.since.plus(gap);
        }
    }

    /// The in-sync replicas that cannot stay: restarted, gone, too late, or with a log that does not fit.
    pub(super) fn to_remove(
        &self,
        me: Holder,
        ring: &Ring,
        shard: &Shard,
        now: Mono,
        lag_max: Duration,
    ) -> Vec<Holder> {
        let in_sync = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
        in_sync.filter(|replica| replica.member != me.member && !self.may_stay(*replica, ring, now, lag_max)).collect()
    }

    /// Whether a replica follows at present, and would not be removed.
    pub(super) fn keeps_up(&self, replica: Holder, ring: &Ring, now: Mono, lag_max: Duration) -> bool {
        let book = self.replicas.get(&replica.member).filter(|book| book.boot == replica.boot);
        book.is_some_and(|book| book.stream.is_some()) && self.may_stay(replica, ring, now, lag_max)
    }

    fn may_stay(&self, replica: Holder, ring: &Ring, now: Mono, lag_max: Duration) -> bool {
        if ring.is_superseded(replica) {
            return false;
        }
        match self.replicas.get(&replica.member) {
            Some(book) if book.boot == replica.boot => {
                !book.must_leave && !book.is_late(now, lag_max) && !book.disk.is_some_and(|disk| disk.holds_up())
            }
            // A newer process of this member follows: the one in the set is gone, or soon will be.
            Some(_) => false,
            None => true,
        }
    }

    /// Only where a test dropped the rule that a removal counts once it is seen committed: these count no more from now on.
    pub(super) fn count_as_removed(&mut self, replicas: &[Holder]) {
        for replica in replicas {
            if let Some(book) = self.replicas.get_mut(&replica.member) {
                book.acked = Some(Seq(u64::MAX));
            }
        }
    }

    /// Withdraws an addition whose replica is not good any more. Returns whether another may begin.
    pub(super) fn review_addition(&mut self, ring: &Ring, now: Mono, lag_max: Duration, timeout: Duration) -> bool {
        let Some(adding) = self.adding else { return true };
        if !Rule::AdditionHasNoTimeout.holds() && now.since(adding.since) > timeout {
            self.adding = None;
        } else if !self.may_stay(adding.replica, ring, now, lag_max) {
            self.adding = Some(Adding { withdrawn: true, ..adding });
        }
        false
    }

    /// What the ring is asked for about the addition. A replica that syncs first is behind by a sync for as long as the mark moves. So it is chosen by what
    /// it holds in memory. From then on writes wait for it, the mark stands, and it is proposed once it has acknowledged that.
    pub(super) fn addition(&self) -> Option<ShardChange> {
        let Adding { replica, withdrawn, is_early, .. } = self.adding?;
        if withdrawn {
            return Some(ShardChange::Remove(replica));
        }
        let waits = is_early && self.acked(replica) < Some(self.mark) && Rule::AdditionNeedsDisk.holds();
        (!waits).then_some(ShardChange::Add(replica))
    }

    /// Chooses a replica to add: it acknowledged everything up to the mark, in this epoch, under the boot that it announced
    /// (rules 3 and 4), and would not be removed again at once.
    pub(super) fn begin_addition(
        &mut self,
        shard_id: ShardId,
        ring: &Ring,
        shard: &Shard,
        now: Mono,
        lag_max: Duration,
    ) {
        let marked = |acked: Seq| acked >= self.mark || !Rule::AdditionNeedsMark.holds();
        let next = self.replicas.iter().find_map(|(id, book)| {
            let member = ring.members.get(id).filter(|m| m.is_active() && m.shard == Some(shard_id))?;
            let replica = Holder { member: *id, boot: member.boot()? };
            let follows = book.stream.is_some() || !Rule::AcksNameBoot.holds();
            let outside = !shard.in_sync.contains_key(id) && member.gone != Some(replica.boot);
            let good = follows && !book.must_leave && !book.is_late(now, lag_max);
            let held = self.acked(replica)?.max(book.disk.map_or(Seq(0), |disk| disk.said.held));
            let is_on_disk = book.disk.is_none_or(|disk| disk.has_caught_up(self.disk_mark, now));
            (outside && good && marked(held) && is_on_disk).then_some(replica)
        });
        self.adding = next.map(|replica| Adding {
            replica,
            version: shard.version,
            since: now,
            withdrawn: false,
            is_early: self.syncs_first(replica),
        });
    }
}
