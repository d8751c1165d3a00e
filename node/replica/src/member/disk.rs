//! Tracks a member's own disk: its contents at startup, how far it is synced, and so which records may be acknowledged.
//!
//! From the storage thread's reports, it derives the [`DiskClaim`] to announce to the ring, that thread's instructions
//! ([`DiskDuty`]), and how far records may be acknowledged and committed. Rules D1 to D10 are under "Disks" in
//! `docs/internals/protocol.md`.

use std::time::Duration;

use ringmaster_ring::{Acks, DiskBoot, DiskClaim, Feature, Holder, Ring, Rule, Seq, Shard, ShardChange, SyncMode};
use serde::{Deserialize, Serialize};

use super::leave::Termination;
use super::log::Data;
use super::{HeldLog, MemberCore, Output};
use crate::Mono;
use crate::time::millis;

/// With `everySecond`, a primary hands over once a write has stayed unsynced for this long.
const UNSYNCED_MAX: Duration = Duration::from_secs(3);
/// A disk counts as stopped once writes have waited this many times `copyLagMs` for it. The storage thread cannot
/// report that while it is blocked in a system call.
const HANG_LAG_FACTOR: u32 = 5;
/// With `everySecond`, a disk counts as failed once it has synced nothing for this long, although records are waiting.
/// One sync covers a few megabytes, so a disk that is only slow needs far less.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Instructions for the storage thread, which writes the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskDuty {
    /// The files may be modified: the in-sync set lists no earlier process of this member, and never will again (rule
    /// D2).
    pub may_change: bool,
    /// Incremented whenever the data is discarded or a full sync begins. Files written before that are useless.
    pub lineage: u64,
    /// The data matches a log, and is not a partial full sync.
    pub is_whole: bool,
    /// Sync promptly, because replies or a slot import are waiting for [`Input::Synced`](super::Input::Synced).
    pub is_urgent: bool,
    /// The disk holds every record that this process has acknowledged, and future records will be synced before they
    /// are acknowledged. See [`DiskBoot::is_complete`].
    pub is_complete: bool,
}

/// The disk status that a replica sends to its primary with each acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskAck {
    /// The last sequence number in the replica's memory.
    pub held: Seq,
    /// The last sequence number on the replica's disk. `None` until the disk holds a full copy that is recorded as
    /// belonging to the replica's current process.
    pub synced: Option<Seq>,
    pub is_stopped: bool,
    /// The replica acknowledges only synced records.
    pub syncs_first: bool,
}

/// The disks of a shard that have synced some record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncedDisks {
    pub own: bool,
    /// On a primary: how many of its in-sync or joining replicas have reported that.
    pub replicas: usize,
}

/// Why a disk does not follow the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Failed,
    FellBehind,
}

#[derive(Debug)]
pub(super) struct OwnDisk {
    sync: SyncMode,
    lasts: bool,
    /// `None` while the files are being loaded.
    claim: Option<DiskClaim>,
    may_change: bool,
    lineage: u64,
    synced: Option<Seq>,
    /// A client waits until this record is synced.
    awaited: Seq,
    stop: Option<Stop>,
    is_hung: bool,
    /// Since when records have been waiting for the disk without any sync.
    stalled_since: Option<Mono>,
    /// Where the log ended when this process began to sync records before acknowledging them. With `sync: always`, it
    /// begins once the ring's feature level supports disks (rule D3). Otherwise it begins once every copy of the shard
    /// is terminating (rule D9).
    syncs_first_from: Option<Seq>,
    /// A record that is waiting to be synced, and since when.
    waiting: Option<(Seq, Mono)>,
}

impl OwnDisk {
    fn syncs_first(&self) -> bool {
        self.syncs_first_from.is_some()
    }

    fn has_synced(&self, seq: Seq) -> bool {
        self.synced.is_some_and(|synced| synced >= seq)
    }

    fn has_waited(&self, now: Mono, limit: Duration) -> bool {
        self.waiting.is_some_and(|(_, since)| now.since(since) > limit)
    }

    pub(super) fn extend_deadlines(&mut self, gap: Duration) {
        if let Some((_, since)) = &mut self.waiting {
            *since = since.plus(gap);
        }
        self.stalled_since = self.stalled_since.map(|since| since.plus(gap));
    }
}

impl MemberCore {
    /// Configures a member that also stores its data on disk. It is inactive until
    /// [`Input::Loaded`](super::Input::Loaded). For `lasts`, see [`DiskClaim::lasts`].
    #[must_use]
    pub fn with_disk(self, sync: SyncMode, lasts: bool) -> Self {
        let disk = OwnDisk {
            sync,
            lasts,
            claim: None,
            may_change: false,
            lineage: 0,
            synced: None,
            awaited: Seq(0),
            stop: None,
            is_hung: false,
            stalled_since: None,
            syncs_first_from: None,
            waiting: None,
        };
        Self { disk: Some(disk), ..self }
    }

    /// Whether the files are still being read.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.claim.is_none())
    }

    /// The description of its disk that this process announces to the ring.
    #[must_use]
    pub fn disk_claim(&self) -> Option<DiskClaim> {
        let OwnDisk { claim, lasts, .. } = self.disk.as_ref()?;
        claim.clone().or(Some(DiskClaim { lasts: *lasts, is_loading: true, ..DiskClaim::default() }))
    }

    /// The current instructions for the storage thread. `None` without a disk.
    #[must_use]
    pub fn disk_duty(&self) -> Option<DiskDuty> {
        let disk = self.disk.as_ref()?;
        let imports = self.view.as_ref().is_some_and(|ring| ring.moves.iter().any(|other| other.to == self.shard_id));
        Some(DiskDuty {
            may_change: disk.may_change,
            lineage: disk.lineage,
            is_whole: self.log.data == Data::Whole,
            is_urgent: disk.syncs_first() || imports || disk.synced.is_some_and(|synced| synced < disk.awaited),
            is_complete: disk.syncs_first_from.is_some_and(|end| disk.has_synced(end)),
        })
    }

    /// The current value of [`DiskDuty::lineage`], and the log that the data matches. `None` without a disk, during a
    /// full sync, or while the data is being discarded.
    #[must_use]
    pub fn whole(&self) -> Option<(u64, HeldLog)> {
        let lineage = self.disk.as_ref()?.lineage;
        (self.log.data == Data::Whole)
            .then(|| (lineage, HeldLog { history: self.log.history.clone(), end: self.log.end }))
    }

    pub(super) fn on_loaded(&mut self, held: HeldLog, boots: Vec<DiskBoot>, written_ms: u64) {
        let Some(disk) = self.disk.as_mut().filter(|disk| disk.claim.is_none()) else { return };
        self.log.reset(held.history, held.end);
        let position = self.log.position();
        disk.claim = Some(DiskClaim { lasts: disk.lasts, is_loading: false, boots, position, written_ms });
    }

    pub(super) fn on_synced(&mut self, lineage: u64, seq: Seq, out: &mut Vec<Output>) {
        let Some(disk) = self.disk.as_mut().filter(|disk| disk.claim.is_some()) else { return };
        if (lineage == disk.lineage && self.log.data == Data::Whole) || !Rule::SyncNamesLineage.holds() {
            disk.synced = disk.synced.max(Some(seq));
            disk.stop = None;
            disk.stalled_since = None;
            self.acknowledge(out);
        }
    }

    pub(super) fn on_disk_stopped(&mut self, stop: Stop, out: &mut Vec<Output>) {
        if let Some(disk) = &mut self.disk {
            disk.stop = Some(stop);
            self.acknowledge(out);
        }
    }

    /// Hurries this member's disk. A primary also hurries those of its replicas.
    pub(super) fn on_sync_awaited(&mut self, seq: Seq, out: &mut Vec<Output>) {
        let Some(disk) = self.disk.as_mut().filter(|disk| disk.awaited < seq) else { return };
        disk.awaited = seq;
        let (Some((ring, shard)), Some(progress)) = (self.own_shard(), &self.progress) else { return };
        if ring.has(Feature::SyncRequests) {
            let ask =
                |to: Holder| Some(Output::AskSync { stream: progress.replicas.get(&to.member)?.stream?, to, seq });
            out.extend(progress.needed(self.me, shard).filter_map(ask));
        }
    }

    /// The disks that hold the log up to `seq`.
    #[must_use]
    pub fn disks_with(&self, seq: Seq) -> SyncedDisks {
        let of_shard = self.own_shard().zip(self.progress.as_ref());
        SyncedDisks {
            own: self.disk.as_ref().is_some_and(|disk| disk.has_synced(seq)),
            replicas: of_shard.map_or(0, |((_, shard), progress)| progress.disks_with(self.me, shard, seq)),
        }
    }

    /// Increments [`DiskDuty::lineage`] because the data is about to be replaced. Earlier syncs no longer count.
    pub(super) fn begin_lineage(&mut self) {
        if let Some(disk) = &mut self.disk {
            disk.lineage = disk.lineage.saturating_add(1);
            disk.synced = None;
            disk.awaited = Seq(0);
            disk.waiting = None;
            disk.syncs_first_from = disk.syncs_first_from.map(|_| Seq(0));
        }
    }

    /// Updates the disk's state from the ring and the current time.
    pub(super) fn update_disk(&mut self, ring: &Ring, now: Mono) {
        let Some(disk) = &mut self.disk else { return };
        let shard = ring.shards.get(&self.shard_id);
        // An earlier process of this member may still join the in-sync set until the ring lists the current one.
        let is_announced = ring.members.get(&self.me.member).is_some_and(|member| member.boot() == Some(self.me.boot));
        let names_earlier =
            shard.and_then(|shard| shard.in_sync.get(&self.me.member)).is_some_and(|boot| *boot != self.me.boot);
        let may_count = names_earlier && disk.claim.as_ref().is_some_and(|claim| !claim.boots.is_empty());
        disk.may_change |= self.is_retired || (is_announced && (!may_count || !Rule::DiskStandsInSet.holds()));

        let end = self.log.end;
        // After a handover, clients still wait here for the writes that this member executed.
        let is_awaited = self.executing || (disk.syncs_first() && disk.waiting.is_some());
        disk.waiting = match disk.waiting {
            _ if !is_awaited || disk.has_synced(end) => None,
            Some((seq, since)) if !disk.has_synced(seq) => Some((seq, since)),
            Some(_) | None => Some((end, now)),
        };

        disk.is_hung = disk.has_waited(now, millis(ring.settings.copy_lag_ms_max) * HANG_LAG_FACTOR);

        // A first snapshot may take any time.
        let owes_sync = disk.stop.is_none() && disk.synced.is_some_and(|synced| synced < end);
        disk.stalled_since = owes_sync.then(|| disk.stalled_since.unwrap_or(now));
        if disk.stalled_since.is_some_and(|since| now.since(since) > STALL_MAX) {
            disk.stop = Some(Stop::Failed);
        }

        let is_terminating = matches!(self.termination, Some(Termination::Requested(_)));
        let may_close =
            is_terminating && disk.synced.is_some() && disk.stop.is_none() && ring.settings.acks == Acks::InSync;
        let closes = may_close && shard.is_some_and(|shard| all_terminating(ring, shard, self.me));
        if disk.sync == SyncMode::Always || closes {
            disk.syncs_first_from.get_or_insert(end);
        }
    }

    /// Whether the data must stay as it was loaded, because the shard may still recover from it (rule D2).
    pub(super) fn is_disk_pinned(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| !disk.may_change)
    }

    /// Whether this member syncs records before it acknowledges them or replies to clients.
    pub(super) fn syncs_first(&self) -> bool {
        self.disk.as_ref().is_some_and(OwnDisk::syncs_first)
    }

    /// The last record that this process may acknowledge, to its primary or to clients (rule D3).
    pub(super) fn ackable(&self, rule: Rule) -> Seq {
        match &self.disk {
            Some(disk) if disk.syncs_first() && rule.holds() => self.log.end.min(disk.synced.unwrap_or_default()),
            Some(_) | None => self.log.end,
        }
    }

    pub(super) fn disk_ack(&self) -> Option<DiskAck> {
        let disk = self.disk.as_ref()?;
        Some(DiskAck {
            held: self.log.end,
            synced: disk.synced,
            is_stopped: disk.stop.is_some(),
            syncs_first: disk.syncs_first(),
        })
    }

    /// Whether the disk has the log up to `seq`. Always true without a disk.
    pub(super) fn is_on_disk(&self, seq: Seq) -> bool {
        self.disk.as_ref().is_none_or(|disk| disk.has_synced(seq))
    }

    /// Whether writes must be refused, because they would never be synced.
    pub(super) fn disk_refuses_writes(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.syncs_first() && (disk.stop.is_some() || disk.is_hung))
    }

    /// Whether this primary's disk has failed, and no in-sync replica's disk follows the log either (rule D10).
    pub(super) fn have_all_disks_failed(&self, shard: &Shard) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.stop == Some(Stop::Failed))
            && self.progress.as_ref().is_some_and(|progress| progress.are_all_disks_stopped(self.me, shard))
    }

    /// Whether writes have waited too long for this disk.
    pub(super) fn is_disk_hung(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.syncs_first() && disk.is_hung)
    }

    /// The handover that a primary proposes when its disk has stopped or lags. Otherwise its writes would wait, or its
    /// outdated disk might become the last one in the in-sync set.
    pub(super) fn hand_over_for_disk(&self, ring: &Ring, shard: &Shard, now: Mono) -> Option<ShardChange> {
        let disk = self.disk.as_ref()?;
        let progress = self.progress.as_ref().filter(|_| self.is_primary(shard) && !ring.is_superseded(self.me))?;
        let lag_max = millis(ring.settings.copy_lag_ms_max);
        let is_late = match disk.syncs_first() {
            true => disk.stop.is_some() || disk.has_waited(now, lag_max),
            false => disk.has_waited(now, UNSYNCED_MAX),
        };
        if !is_late || shard.pending_from.is_some() {
            return None;
        }
        let in_sync = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
        let candidates = in_sync
            .filter(|replica| replica.member != self.me.member && progress.keeps_up(*replica, ring, now, lag_max));
        let candidates = candidates.filter(|replica| disk.syncs_first() || progress.disk_keeps_up(*replica, now));
        let candidates = candidates.filter(|replica| !ring.differs(replica.member));
        let leaves = |replica: &Holder| ring.members.get(&replica.member).is_some_and(|member| member.leaving);
        candidates.min_by_key(|replica| (leaves(replica), replica.member)).map(|to| ShardChange::Handover { to })
    }
}

/// Whether `me` is in sync, and every in-sync process is terminating or gone.
fn all_terminating(ring: &Ring, shard: &Shard, me: Holder) -> bool {
    let is_terminating = |holder: Holder| {
        ring.is_superseded(holder) || ring.members.get(&holder.member).is_some_and(|member| member.leaving)
    };
    shard.has_in_sync(me)
        && shard.in_sync.iter().all(|(member, boot)| is_terminating(Holder { member: *member, boot: *boot }))
}
