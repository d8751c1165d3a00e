//! Disk recovery as the ring sees it: what members announce about their disks, which disks are eligible, and how a
//! shard recovers from one.
//!
//! In: the data that a process found on its disk at startup. Out: whether the shard can recover from that disk, and
//! which writes may be lost. Rules D1 to D9 are under "Disks" in `docs/internals/protocol.md`. All of this requires
//! [`Feature::Storage`](crate::Feature::Storage).

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Acks, BootId, Holder, Member, MemberId, OnDataLoss, Position, Rejection, Ring, Rule, Settings, Shard, ShardEpoch,
    ShardId,
};

/// The maximum number of earlier processes that a disk lists. When the list is full, a new process drops the second
/// entry, because the first is the last process that changed the files.
pub const DISK_BOOTS_MAX: usize = 32;
/// How long a shard waits for a disk if [`Settings::disk_wait_s`] is not set.
const DISK_WAIT_S: u32 = 60;

/// When a member's writes reach its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SyncMode {
    /// Within about a second after the member acknowledged them.
    #[default]
    EverySecond,
    /// Before the member acknowledges them.
    Always,
}

/// The data that a process found on its disk. Once loading has finished, this report does not change for the life of
/// the process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskClaim {
    /// The disk outlives the member's pod, so a later process may load it.
    pub lasts: bool,
    /// The process is still loading the disk, and will announce the result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_loading: bool,
    /// The earlier processes whose data the disk holds. Empty if the disk is new, damaged, another member's, or in the
    /// middle of a full sync.
    pub boots: Vec<DiskBoot>,
    /// The position of the last record on the disk.
    pub position: Position,
    /// When the last record was written, in milliseconds since 1970, or 0 if unknown.
    pub written_ms: u64,
}

/// A process whose data a disk holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskBoot {
    pub boot: BootId,
    /// The disk has every write that the process acknowledged: the process synced before acknowledging, or shut down
    /// cleanly.
    pub is_complete: bool,
}

/// A shard's history of disk recoveries and empty starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ShardDisks {
    /// The shard's latest recovery from a disk, unless it has started empty since.
    pub recovery: Option<DiskRecovery>,
    /// How often the shard recovered from a disk that may have lacked the last acknowledged writes. [`Shard::losses`]
    /// does not count these.
    pub tails_lost: u32,
    /// The last epoch in which the shard restarted without data. Older data on its disks, and in its stale copies, is
    /// invalid (rule D6).
    pub empty_since: ShardEpoch,
}

/// A shard's recovery from a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskRecovery {
    /// The epoch that the recovery started.
    pub epoch: ShardEpoch,
    pub member: MemberId,
    /// The process that had loaded the disk.
    pub boot: BootId,
    pub position: Position,
    /// As [`DiskClaim::written_ms`]. Unless the disk was complete, writes after this time may be lost.
    pub written_ms: u64,
    /// No acknowledged write was lost.
    pub is_complete: bool,
}

/// A disk from which its shard may recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EligibleDisk {
    /// The process that loaded the disk.
    pub holder: Holder,
    pub position: Position,
    pub written_ms: u64,
    /// The disk has every acknowledged write of the shard.
    pub is_complete: bool,
    /// The data of the disk's member was found to differ from its primary's.
    pub differs: bool,
}

/// Whether and how a shard can recover, judging only by the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryOutlook {
    /// At least one in-sync process is not proven gone.
    MayLive,
    /// The processes of these in-sync members are gone, but their disks may return or are being loaded. If no disk is
    /// ready within [`Settings::disk_wait`], the shard recovers from `best`. If `best` is `None`,
    /// [`Settings::on_data_loss`] applies. The timer does not run [while a disk is loading](Ring::is_loading_disk).
    AwaitsDisks { members: Vec<MemberId>, best: Option<EligibleDisk> },
    /// The leader recovers the shard from this disk.
    Recovers(EligibleDisk),
    /// No in-sync copy is left, in memory or on a disk: [`Settings::on_data_loss`] decides.
    Lost,
}

impl ShardDisks {
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    /// Records that `epoch` starts with the data of `disk`.
    pub(crate) fn record_recovery(&mut self, epoch: ShardEpoch, disk: EligibleDisk) {
        let EligibleDisk { holder, position, written_ms, is_complete, differs: _ } = disk;
        let Holder { member, boot } = holder;
        self.recovery = Some(DiskRecovery { epoch, member, boot, position, written_ms, is_complete });
        self.tails_lost = self.tails_lost.saturating_add(u32::from(!is_complete));
    }
}

impl EligibleDisk {
    /// A sort key; greater is better. A disk with every acknowledged write ranks first, because a disk with a higher
    /// log position can only add writes that were never acknowledged.
    #[must_use]
    pub fn rank(&self) -> impl Ord + use<> {
        let position = if Rule::RecoveryTakesGreatest.holds() { self.position } else { Position::default() };
        (self.is_complete, position, !self.differs, Reverse(self.holder.member))
    }
}

impl Settings {
    /// How long a shard waits for disks and stale copies, once all its in-sync processes are gone.
    #[must_use]
    pub fn disk_wait(&self) -> Duration {
        Duration::from_secs(self.disk_wait_s.unwrap_or(DISK_WAIT_S).into())
    }
}

impl Member {
    /// Whether the member's newest process is loading its disk, and is not known to be gone.
    #[must_use]
    pub fn is_loading_disk(&self) -> bool {
        let present = self.present.as_ref().filter(|present| self.gone != Some(present.boot));
        present.and_then(|present| present.disk.as_ref()).is_some_and(|claim| claim.is_loading)
    }
}

impl Shard {
    /// Returns the disk of `holder` if the shard may recover from it: a process that wrote the disk is in the in-sync
    /// set (rule D1), and the shard has not restarted empty since the data was written (rule D6).
    #[must_use]
    pub fn eligible_disk(&self, holder: Holder, claim: &DiskClaim, acks: Acks) -> Option<EligibleDisk> {
        let DiskClaim { lasts: _, is_loading: _, boots, position, written_ms } = claim;
        let is_named = |of: &&DiskBoot| self.has_in_sync(Holder { member: holder.member, boot: of.boot });
        let is_complete = match boots.iter().find(|of| is_named(of) || !Rule::DiskNamesBoot.holds()) {
            Some(named) => named.is_complete,
            None if !boots.is_empty() && self.has_recovered_from(holder.member, *position) => false,
            None => return None,
        };
        let is_older = *position != Position::default() && position.epoch < self.disks.empty_since;
        if self.has_in_sync(holder) || (is_older && Rule::EmptyVoidsDisks.holds()) {
            return None;
        }
        // With `acks: primary`, replicas may lack acknowledged writes. So may the new primary in a handover, until the
        // old one reports that it has stopped executing.
        let had_all = acks == Acks::InSync || (self.primary.member == holder.member && self.pending_from.is_none());
        let is_complete = is_complete && had_all;
        Some(EligibleDisk { holder, position: *position, written_ms: *written_ms, is_complete, differs: false })
    }

    /// Whether the in-sync process of `member` recovered the shard from its disk at `position`. This is needed because
    /// a full or read-only disk cannot record that process's boot ID.
    fn has_recovered_from(&self, member: MemberId, position: Position) -> bool {
        self.disks.recovery.is_some_and(|from| {
            (from.member, from.position) == (member, position) && self.has_in_sync(Holder { member, boot: from.boot })
        })
    }
}

impl Ring {
    /// Returns the member's disk if its shard may recover from it, and the process that loaded it is not known to be
    /// gone.
    #[must_use]
    pub fn eligible_disk(&self, id: MemberId) -> Option<EligibleDisk> {
        let member = self.members.get(&id).filter(|member| member.is_active())?;
        let present = member.present.as_ref().filter(|present| member.gone != Some(present.boot))?;
        let (_, shard) = self.shard_of_member(id)?;
        let disk = shard.eligible_disk(
            Holder { member: id, boot: present.boot },
            present.disk.as_ref()?,
            self.settings.acks,
        )?;
        Some(EligibleDisk { differs: member.check.differs, ..disk })
    }

    /// The disks from which a shard may recover.
    pub fn eligible_disks(&self, shard: ShardId) -> impl Iterator<Item = EligibleDisk> {
        self.members_of(shard).filter_map(|(member, _)| self.eligible_disk(member))
    }

    /// Whether and how a shard can recover. `None` if there is no such shard.
    #[must_use]
    pub fn recovery_outlook(&self, id: ShardId) -> Option<RecoveryOutlook> {
        let shard = self.shards.get(&id)?;
        if self.has_live_copy(shard) {
            return Some(RecoveryOutlook::MayLive);
        }
        let members: Vec<MemberId> = shard.in_sync.keys().copied().filter(|id| self.awaits_disk(*id, shard)).collect();
        Some(match self.eligible_disks(id).max_by_key(EligibleDisk::rank) {
            Some(best) if best.is_complete || members.is_empty() => RecoveryOutlook::Recovers(best),
            None if members.is_empty() => RecoveryOutlook::Lost,
            best => RecoveryOutlook::AwaitsDisks { members, best },
        })
    }

    /// The policy for a shard that has lost all copies. A shard without slots has nothing to lose, so it always starts
    /// empty.
    #[must_use]
    pub fn on_data_loss(&self, shard: ShardId) -> OnDataLoss {
        let has_no_slots = self.shards.get(&shard).is_some_and(|shard| shard.slots.is_empty());
        if has_no_slots { OnDataLoss::StartEmpty } else { self.settings.on_data_loss }
    }

    /// Whether an in-sync member of the shard has a process that is loading its disk and is not known to be gone.
    #[must_use]
    pub fn is_loading_disk(&self, shard: &Shard) -> bool {
        shard.in_sync.keys().filter_map(|id| self.members.get(id)).any(Member::is_loading_disk)
    }

    /// Whether the member's newest process is loading its disk, or is gone and has left a disk from which the shard
    /// might recover.
    fn awaits_disk(&self, id: MemberId, shard: &Shard) -> bool {
        let Some(member) = self.members.get(&id) else { return false };
        if member.is_loading_disk() {
            return true;
        }
        let Some(present) = member.present.as_ref().filter(|present| member.gone == Some(present.boot)) else {
            return false;
        };
        let holder = Holder { member: id, boot: present.boot };
        let would_be_eligible =
            |claim| shard.has_in_sync(holder) || shard.eligible_disk(holder, claim, self.settings.acks).is_some();
        present.disk.as_ref().is_some_and(|claim| claim.lasts && (claim.is_loading || would_be_eligible(claim)))
    }

    /// Applies `change` to a member. If that changes whether its disk is loading or usable for recovery, the shard's
    /// version is raised, so that earlier proposals are refused (rule D5).
    pub(crate) fn with_disk_tracking(
        &mut self,
        member: MemberId,
        change: impl FnOnce(&mut Self) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        let disk = |ring: &Self| {
            let is_in_sync = ring.shard_of_member(member).is_some_and(|(_, shard)| shard.in_sync.contains_key(&member));
            (ring.eligible_disk(member), is_in_sync && ring.members.get(&member).is_some_and(Member::is_loading_disk))
        };
        let before = disk(self);
        change(self)?;
        if disk(self) != before
            && Rule::DisksRaiseVersion.holds()
            && let Some(shard) = self.members.get(&member).and_then(|member| self.shards.get_mut(&member.shard?))
        {
            shard.version = shard.version.next();
        }
        Ok(())
    }
}

/// A member's report on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StorageStatus {
    pub sync: SyncMode,
    pub state: StorageState,
    pub problem: Option<StorageProblem>,
    /// The position of the last synced record.
    pub synced: Position,
    /// The age of the oldest unsynced write, or 0 if there is none.
    pub unsynced_ms: u64,
    pub used_bytes: u64,
    pub capacity_bytes: u64,
    /// Usage of the log's volume. Both fields are 0 unless the log has a separate volume.
    pub log_used_bytes: u64,
    pub log_capacity_bytes: u64,
    /// None without a disk tier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<TierStatus>,
}

/// A member's report on its disk tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TierStatus {
    /// How many bytes of data the tier allows beyond the member's memory.
    pub size_bytes: u64,
    /// How much more memory the data would take without the tier.
    pub used_bytes: u64,
    /// Memory is full of keys, and of values that cannot move to disk, so the rest of the tier cannot be used.
    pub is_exhausted: bool,
}

/// The state of a member's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageState {
    /// The process is loading the data of an earlier process.
    #[default]
    Loading,
    /// The disk holds a full copy, and new log records are appended to it.
    Writing,
    /// The disk holds no full copy yet, or its copy can no longer catch up from the log.
    Snapshotting,
    /// Nothing is written: see [`StorageStatus::problem`].
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StorageProblem {
    pub cause: StorageCause,
    /// A human-readable message with the file name and the operating system's error.
    pub message: String,
}

/// Why a member cannot persist its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StorageCause {
    Full,
    /// The disk fell so far behind that the in-memory log no longer has the records that it needs.
    Slow,
    /// Data that was synced fails its checksum, or a file is missing.
    Damaged,
    ReadOnly,
    /// The files belong to another cluster, shard or member.
    Foreign,
    /// The files have a format that this version does not support.
    LaterVersion,
    /// The disk failed again after an I/O error. The member should be replaced.
    Failing,
    /// Also any cause that only a later version knows.
    #[serde(other)]
    IoError,
}
