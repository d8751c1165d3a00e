//! Members' disks as the ring sees them: what each announces, which of them count, and how a shard comes back from one.
//!
//! In: what a process found on its disk when it began. Out: whether a shard may go on from there, and what may have been lost. Rules D1 to D9 are
//! those of "Disks" in `docs/internals/protocol.md`. All of this is of level [`Feature::Storage`](crate::Feature::Storage).

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Acks, BootId, Holder, Member, MemberId, OnDataLoss, Position, Rejection, Ring, Rule, Settings, Shard, ShardEpoch,
    ShardId,
};

/// How many boots a disk names at most. A process that adds one more drops the second: the first is the last that changed the files.
pub const DISK_BOOTS_MAX: usize = 32;
/// How long a shard waits for a disk where [`Settings::disk_wait_s`] does not say.
const DISK_WAIT_S: u32 = 60;

/// When a member's writes reach its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SyncMode {
    /// Within a second or so after it acknowledged them.
    #[default]
    EverySecond,
    /// Before it acknowledges them.
    Always,
}

/// What a process found on its disk. Once that is loaded, it stays the same for as long as the process lives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskClaim {
    /// The disk outlives the member's pod: a later process may bring it back.
    pub lasts: bool,
    /// The process still reads the disk, and will announce what it found.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_loading: bool,
    /// The earlier processes whose data the disk holds. None where it is new, damaged, another member's, or in the middle of a full sync.
    pub boots: Vec<DiskBoot>,
    /// How far that data goes.
    pub position: Position,
    /// When the last of it was written, in milliseconds since 1970; 0 if that is not known.
    pub written_ms: u64,
}

/// A process whose data a disk holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskBoot {
    pub boot: BootId,
    /// The disk has everything that the process ever acknowledged: it synced first, or it ended in good order.
    pub is_complete: bool,
}

/// What the ring remembers of a shard's disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ShardDisks {
    /// The last time that the shard came back from a disk, unless it started empty since.
    pub recovery: Option<DiskRecovery>,
    /// How often it came back from a disk that may have lacked the last acknowledged writes. [`Shard::losses`] does not count these.
    pub tails_lost: u32,
    /// The last epoch in which it started empty. Older data on a disk is void (rule D6).
    pub empty_since: ShardEpoch,
}

/// How a shard came back from a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskRecovery {
    /// The epoch that began with it.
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

/// A disk from which its shard may go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountingDisk {
    /// The process that has loaded it.
    pub holder: Holder,
    pub position: Position,
    pub written_ms: u64,
    /// It has every acknowledged write of the shard.
    pub is_complete: bool,
    /// Its member is marked as a copy that differs.
    pub differs: bool,
}

/// What is left of a shard, by the ring's word.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// A process of the in-sync set is not proven gone.
    MayLive,
    /// The processes of these in-sync members are gone, and their disks may come back, or are being loaded. If none comes within
    /// [`Settings::disk_wait`], the shard goes on from `best`. Without one [`Settings::on_data_loss`] decides then. That time does not run
    /// [while a disk is loaded](Ring::loads_disk).
    AwaitsDisks { members: Vec<MemberId>, best: Option<CountingDisk> },
    /// The ring's leader has it go on from this disk.
    Recovers(CountingDisk),
    /// No copy is left, in memory or on a disk: [`Settings::on_data_loss`] decides.
    Lost,
}

impl ShardDisks {
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    /// Notes that `epoch` begins with what `disk` held.
    pub(crate) fn note(&mut self, epoch: ShardEpoch, disk: CountingDisk) {
        let CountingDisk { holder, position, written_ms, is_complete, differs: _ } = disk;
        let Holder { member, boot } = holder;
        self.recovery = Some(DiskRecovery { epoch, member, boot, position, written_ms, is_complete });
        self.tails_lost = self.tails_lost.saturating_add(u32::from(!is_complete));
    }
}

impl CountingDisk {
    /// The greater is the better. A complete disk comes first: one that goes further has only writes beside these that nobody was told of.
    #[must_use]
    pub fn rank(&self) -> impl Ord + use<> {
        let position = if Rule::RecoveryTakesGreatest.holds() { self.position } else { Position::default() };
        (self.is_complete, position, !self.differs, Reverse(self.holder.member))
    }
}

impl Settings {
    /// How long a shard waits for the disks of its in-sync members, once all their processes are gone.
    #[must_use]
    pub fn disk_wait(&self) -> Duration {
        Duration::from_secs(self.disk_wait_s.unwrap_or(DISK_WAIT_S).into())
    }
}

impl Member {
    fn loads_disk(&self) -> bool {
        let present = self.present.as_ref().filter(|present| self.gone != Some(present.boot));
        present.and_then(|present| present.disk.as_ref()).is_some_and(|claim| claim.is_loading)
    }
}

impl Shard {
    /// The disk of the process `holder`, if it counts: the in-sync set names one of its boots (rule D1), and its data is not void (rule D6).
    #[must_use]
    pub fn counts(&self, holder: Holder, claim: &DiskClaim, acks: Acks) -> Option<CountingDisk> {
        let DiskClaim { lasts: _, is_loading: _, boots, position, written_ms } = claim;
        let is_named = |of: &&DiskBoot| self.holds(Holder { member: holder.member, boot: of.boot });
        let is_complete = match boots.iter().find(|of| is_named(of) || !Rule::DiskNamesBoot.holds()) {
            Some(named) => named.is_complete,
            None if !boots.is_empty() && self.went_on_from(holder.member, *position) => false,
            None => return None,
        };
        let is_older = *position != Position::default() && position.epoch < self.disks.empty_since;
        if self.holds(holder) || (is_older && Rule::EmptyVoidsDisks.holds()) {
            return None;
        }
        // With `acks: primary` replicas never had all that clients were told of, nor has the successor of a handover before the release.
        let had_all = acks == Acks::InSync || (self.primary.member == holder.member && self.pending_from.is_none());
        let is_complete = is_complete && had_all;
        Some(CountingDisk { holder, position: *position, written_ms: *written_ms, is_complete, differs: false })
    }

    /// Whether the process that is in sync for `member` began with its disk at `position`. A disk that is full or read-only cannot name that boot.
    fn went_on_from(&self, member: MemberId, position: Position) -> bool {
        self.disks.recovery.is_some_and(|from| {
            (from.member, from.position) == (member, position) && self.holds(Holder { member, boot: from.boot })
        })
    }
}

impl Ring {
    /// The disk of `member`, if it counts and the process that loaded it is not known to be gone.
    #[must_use]
    pub fn counting_disk(&self, id: MemberId) -> Option<CountingDisk> {
        let member = self.members.get(&id).filter(|member| member.is_active())?;
        let present = member.present.as_ref().filter(|present| member.gone != Some(present.boot))?;
        let (_, shard) = self.shard_of_member(id)?;
        let disk =
            shard.counts(Holder { member: id, boot: present.boot }, present.disk.as_ref()?, self.settings.acks)?;
        Some(CountingDisk { differs: member.check.differs, ..disk })
    }

    /// The disks from which a shard may go on.
    pub fn counting_disks(&self, shard: ShardId) -> impl Iterator<Item = CountingDisk> {
        self.members_of(shard).filter_map(|(member, _)| self.counting_disk(member))
    }

    /// What is left of a shard. None if there is no such shard.
    #[must_use]
    pub fn prospect(&self, id: ShardId) -> Option<Prospect> {
        let shard = self.shards.get(&id)?;
        if crate::apply::living(&self.members, shard).next().is_some() {
            return Some(Prospect::MayLive);
        }
        let members: Vec<MemberId> = shard.in_sync.keys().copied().filter(|id| self.awaits_disk(*id, shard)).collect();
        Some(match self.counting_disks(id).max_by_key(CountingDisk::rank) {
            Some(best) if best.is_complete || members.is_empty() => Prospect::Recovers(best),
            None if members.is_empty() => Prospect::Lost,
            best => Prospect::AwaitsDisks { members, best },
        })
    }

    /// What a shard does of which no copy is left. Nobody has to decide about one without slots: it has nothing to lose.
    #[must_use]
    pub fn on_data_loss(&self, shard: ShardId) -> OnDataLoss {
        let has_no_slots = self.shards.get(&shard).is_some_and(|shard| shard.slots.is_empty());
        if has_no_slots { OnDataLoss::StartEmpty } else { self.settings.on_data_loss }
    }

    /// Whether a member of the shard's in-sync set has a process that reads its disk, and is not known to be gone.
    #[must_use]
    pub fn loads_disk(&self, shard: &Shard) -> bool {
        shard.in_sync.keys().filter_map(|id| self.members.get(id)).any(Member::loads_disk)
    }

    /// Whether the member's newest process reads its disk, or is gone and has left one that may count.
    fn awaits_disk(&self, id: MemberId, shard: &Shard) -> bool {
        let Some(member) = self.members.get(&id) else { return false };
        if member.loads_disk() {
            return true;
        }
        let Some(present) = member.present.as_ref().filter(|present| member.gone == Some(present.boot)) else {
            return false;
        };
        let holder = Holder { member: id, boot: present.boot };
        let would_count = |claim| shard.holds(holder) || shard.counts(holder, claim, self.settings.acks).is_some();
        present.disk.as_ref().is_some_and(|claim| claim.lasts && (claim.is_loading || would_count(claim)))
    }

    /// Changes a member. If that adds a disk that counts or is loaded, or takes one away, what was decided about its shard before is refused (rule D5).
    pub(crate) fn minding_disk(
        &mut self,
        member: MemberId,
        change: impl FnOnce(&mut Self) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        let disk = |ring: &Self| {
            let is_in_sync = ring.shard_of_member(member).is_some_and(|(_, shard)| shard.in_sync.contains_key(&member));
            (ring.counting_disk(member), is_in_sync && ring.members.get(&member).is_some_and(Member::loads_disk))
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

/// What a member says of its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StorageStatus {
    pub sync: SyncMode,
    pub state: StorageState,
    pub problem: Option<StorageProblem>,
    /// How far the data on the disk goes.
    pub synced: Position,
    /// For how long the oldest write has been waiting that is not synced yet; 0 if there is none.
    pub unsynced_ms: u64,
    pub used_bytes: u64,
    pub capacity_bytes: u64,
    /// Of the log's volume; 0 unless it has one of its own.
    pub log_used_bytes: u64,
    pub log_capacity_bytes: u64,
    /// None without a disk tier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<TierStatus>,
}

/// What a member says of its disk tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TierStatus {
    /// By how much the data may exceed the memory.
    pub size_bytes: u64,
    /// How much more memory the data would take without the tier.
    pub used_bytes: u64,
    /// Memory is full of keys and of values that do not move, so the rest of the tier is of no use.
    pub is_exhausted: bool,
}

/// What a member does with its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageState {
    /// Reads what an earlier process left.
    #[default]
    Loading,
    /// The disk holds a whole copy, and follows the log.
    Writing,
    /// The disk holds no whole copy yet, or one that has lost touch with the log.
    Snapshotting,
    /// Nothing is written: see [`StorageStatus::problem`].
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StorageProblem {
    pub cause: StorageCause,
    /// For people: the file, and what the system said.
    pub message: String,
}

/// Why a disk does not keep the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StorageCause {
    Full,
    /// It fell so far behind that the log in memory no longer has what it lacks.
    Slow,
    /// Data that was synced fails its checksum, or a file is missing.
    Damaged,
    ReadOnly,
    /// The files are of another cluster, shard or member.
    Foreign,
    /// The files are of a format that this version does not know.
    LaterVersion,
    /// It failed again after an I/O error: the member should be replaced.
    Failing,
    /// Also any cause that only a later version knows.
    #[serde(other)]
    IoError,
}
