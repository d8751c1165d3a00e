//! Recovery from permanent quorum loss: the surviving members form a new ring, called the next *generation*.
//!
//! In: the newest ring that any survivor knows, and each survivor's data position. Out: the first ring of the next
//! generation, in which each shard continues with its best remaining copy. The caller must have proven that the
//! unreachable members are permanently gone, because a voter that was still running would never learn of the new
//! generation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    BootId, EligibleDisk, Feature, FeatureLevel, Generation, Holder, LONG_LEASE, Member, MemberId, Position, Presence,
    Rejection, Ring, RingEpoch, Shard, ShardEpoch, ShardId, ShardLeases, StaleCopies, Version,
};

/// The input from which the surviving members form a new ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Succession {
    pub generation: Generation,
    /// The newest ring that any survivor knows. Settings, owners of slots, epochs and losses come from it.
    pub former: Ring,
    /// Whether the lost members knew a newer ring than `former`. That ring may have removed any survivor from the
    /// in-sync set, so no copy counts as in sync.
    pub is_former_outdated: bool,
    pub survivors: BTreeMap<MemberId, Survivor>,
    /// Whether a shard without an in-sync copy continues with an out-of-sync copy. That counts as a loss.
    pub takes_stale: bool,
    /// The template hash for the new members of shards that have no surviving data.
    pub template: String,
    /// The number of the next new member. It is above every member number that was ever allocated.
    pub next_serial: MemberId,
}

/// A process that outlived its ring, and has restarted with a new boot ID to join the next ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Survivor {
    /// The process's boot ID in the former ring.
    pub former_boot: BootId,
    pub presence: Presence,
    /// The position of the process's last record.
    pub position: Position,
}

/// The best data that survives of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SurvivingData {
    /// Copies that were in sync, and so hold every acknowledged write that the survivors can know of.
    InSync {
        most_advanced: MemberId,
        copies: BTreeSet<MemberId>,
    },
    /// The best disk whose process was in sync and is now gone. A survivor has loaded it.
    Disk(EligibleDisk),
    /// The most advanced of the copies that were not in sync: acknowledged writes may be missing.
    Stale(MemberId),
    Nothing,
}

/// How many epochs each shard skips, because the lost members may have started epochs that no survivor saw.
const SKIPPED_SHARD_EPOCHS: u64 = 1_000;
/// How many ring epochs the new ring skips, to get past any commits that no survivor saw. Log records carry their
/// writer's ring epoch, and a replica whose ring has a lower epoch does not answer reads of the affected slots.
const SKIPPED_RING_EPOCHS: u64 = 1_000_000;
/// A placeholder boot ID for a lost copy. No real process has it.
const NO_BOOT: BootId = BootId(0);

impl Succession {
    /// Resets fields that need a feature level above `level` to their defaults. The former ring already has no fields
    /// above its own level.
    #[must_use]
    pub fn at_level(self, level: FeatureLevel) -> Self {
        let Self { generation, former, is_former_outdated, survivors, takes_stale, template, next_serial } = self;
        let survivors = survivors.into_iter().map(|(id, survivor)| (id, survivor.at_level(level))).collect();
        Self { generation, former, is_former_outdated, survivors, takes_stale, template, next_serial }
    }

    /// The best surviving data of a shard of the former ring, whether or not it may be used.
    #[must_use]
    pub fn surviving_data(&self, id: ShardId) -> SurvivingData {
        let Some(shard) = self.former.shards.get(&id) else { return SurvivingData::Nothing };
        let of_shard = || {
            let members = self.former.members_of(id);
            members.filter_map(|(member, _)| Some((member, self.survivors.get(&member)?)))
        };
        // At equal positions, prefer the former primary, since only it knows which requests it answered. Then prefer a
        // copy whose data was not found to differ, and then the lowest member number.
        let rank = |(member, survivor): &(MemberId, &Survivor)| {
            let is_equal = !self.former.differs(*member);
            (survivor.position, shard.primary.member == *member, is_equal, std::cmp::Reverse(*member))
        };
        let was_in_sync = |(member, survivor): &(MemberId, &Survivor)| {
            !self.is_former_outdated && shard.has_in_sync(Holder { member: *member, boot: survivor.former_boot })
        };
        if let Some((most_advanced, _)) = of_shard().filter(was_in_sync).max_by_key(rank) {
            let copies = of_shard().filter(was_in_sync).map(|(member, _)| member).collect();
            return SurvivingData::InSync { most_advanced, copies };
        }
        let eligible_disk = |(member, survivor): (MemberId, &Survivor)| {
            let claim = survivor.presence.disk.as_ref().filter(|claim| claim.position == survivor.position)?;
            let disk = shard.eligible_disk(
                Holder { member, boot: survivor.presence.boot },
                claim,
                self.former.settings.acks,
            )?;
            Some(EligibleDisk { differs: self.former.differs(member), ..disk })
        };
        let disks = of_shard().filter(|_| !self.is_former_outdated).filter_map(eligible_disk);
        if let Some(disk) = disks.max_by_key(EligibleDisk::rank) {
            return SurvivingData::Disk(disk);
        }
        let has_data = |(_, survivor): &(MemberId, &Survivor)| survivor.position > Position::default();
        match of_shard().filter(has_data).max_by_key(rank) {
            Some((member, _)) => SurvivingData::Stale(member),
            None => SurvivingData::Nothing,
        }
    }

    /// How long to wait after the last survivor has restarted. Until then, a primary of the former ring may still serve
    /// a shard that the next ring would serve immediately (rule L11). For a shard that starts empty, the new ring's
    /// leader waits instead.
    #[must_use]
    pub fn lease_wait(&self) -> Duration {
        let resumes = |id| match self.surviving_data(id) {
            SurvivingData::InSync { .. } | SurvivingData::Disk(_) => true,
            SurvivingData::Stale(_) => self.takes_stale,
            SurvivingData::Nothing => false,
        };
        // An importing shard may have taken slots in a commit that no survivor saw.
        let imports = |id| self.former.moves.iter().any(|slots| slots.to == id);
        match self
            .former
            .shards
            .iter()
            .any(|(id, shard)| (resumes(*id) || imports(*id)) && self.may_still_serve(*id, shard))
        {
            true => LONG_LEASE,
            false => Duration::from_millis(self.former.settings.lease_ms.into()),
        }
    }

    /// Whether processes of a former shard may still run somewhere, and renew their primary's lease.
    fn may_still_serve(&self, id: ShardId, shard: &Shard) -> bool {
        let has_ended = |member: MemberId, boot: BootId| {
            let Some(survivor) = self.survivors.get(&member) else { return false };
            let announced = self.former.members.get(&member).and_then(|member| member.present.as_ref());
            survivor.former_boot == boot
                || announced.is_some_and(|copy| copy.boot == boot && survivor.presence.proves_death_of(copy))
        };
        let lacks_a_copy =
            shard.withdrawn_copy().is_some() || shard.in_sync.iter().any(|(member, boot)| has_ended(*member, *boot));
        // Any two of the shard's processes may have become the in-sync set in a commit that no survivor saw.
        let announced = self.former.members_of(id).map(|(id, member)| (id, member.boot()));
        let known: BTreeSet<_> = announced.chain(shard.in_sync.iter().map(|(id, boot)| (*id, Some(*boot)))).collect();
        let may_run = known.into_iter().filter(|(id, boot)| !boot.is_some_and(|boot| has_ended(*id, boot)));
        // The ring that no survivor saw may have had a higher level, or more copies.
        let has_long_leases = |survivor: &Survivor| survivor.presence.feature_level.has(Feature::ReplicaLeases);
        (self.is_former_outdated && self.survivors.values().all(has_long_leases))
            || (self.former.may_have_long_lease(shard) && (!lacks_a_copy || may_run.count() > 1))
    }

    fn member(&self, id: MemberId, survivor: &Survivor) -> Result<Member, Rejection> {
        let bad = |why: &str| Rejection::BadFormation { why: why.to_owned() };
        let former = self.former.members.get(&id).filter(|member| member.is_active());
        let former = former.ok_or_else(|| bad("a survivor was no active member of the ring before"))?;
        let Member {
            version,
            shard,
            state,
            stable_address,
            placement,
            template,
            replaces,
            present: _,
            leaving: _,
            gone: _,
            check,
        } = former;
        Ok(Member {
            version: version.next(),
            shard: *shard,
            state: *state,
            stable_address: *stable_address,
            placement: placement.clone(),
            template: template.clone(),
            // The member that this spare was replacing may be gone.
            replaces: replaces.clone().filter(|replaces| self.survivors.contains_key(&replaces.member)),
            present: Some(survivor.presence.clone()),
            leaving: false,
            gone: None,
            check: *check,
        })
    }

    /// Returns an epoch greater than every epoch in which a member of the shard can have served.
    fn epoch_after(&self, id: ShardId, former: &Shard) -> ShardEpoch {
        let held = self
            .survivors
            .iter()
            .filter(|(member, _)| self.former.members.get(member).is_some_and(|member| member.shard == Some(id)));
        let newest = held.map(|(_, survivor)| survivor.position.epoch).fold(former.epoch, ShardEpoch::max);
        ShardEpoch(newest.0.saturating_add(SKIPPED_SHARD_EPOCHS))
    }
}

impl Survivor {
    fn at_level(self, level: FeatureLevel) -> Self {
        let Self { former_boot, presence, position } = self;
        let Position { epoch: _, seq: _ } = position;
        Self { former_boot, presence: presence.at_level(level), position }
    }
}

impl Ring {
    /// Creates a new ring from the members that survived a permanent loss of quorum.
    ///
    /// A shard continues with its in-sync copies, as after a failover to the most advanced one, or else from its best
    /// disk. A shard without usable data gets a newly reserved member, and stays lost until
    /// [`Settings::on_data_loss`](crate::Settings::on_data_loss) lets it start empty there.
    ///
    /// # Errors
    /// [`Rejection::BadFormation`] or [`Rejection::FeatureUnsupported`] if `succession` is invalid.
    pub fn succeed(succession: &Succession) -> Result<Self, Rejection> {
        let bad = |why: &str| Err(Rejection::BadFormation { why: why.to_owned() });
        let Some(level) = succession.survivors.values().map(|survivor| survivor.presence.feature_level).min() else {
            return bad("nobody survived");
        };
        let succession = &succession.clone().at_level(level);
        let Succession { generation, former, is_former_outdated: _, survivors, takes_stale, template, next_serial } =
            succession;
        if *generation <= former.generation {
            return bad("the generation has to be later than the one before");
        }
        let needed = former.feature_level.max(Feature::Succession.level());
        if level < needed {
            return Err(Rejection::FeatureUnsupported { level: needed });
        }
        // Below this level, records carry no ring epoch, and older members continue with the very next epoch.
        let skipped = if level.has(Feature::SlotMoves) { SKIPPED_RING_EPOCHS } else { 0 };
        let mut next = Self {
            cluster: former.cluster,
            generation: *generation,
            epoch: RingEpoch(former.epoch.0.saturating_add(skipped)).next(),
            feature_level: level,
            settings: former.settings.clone(),
            settings_version: former.settings_version.next(),
            config: former.config.clone(),
            users: former.users.clone(),
            buckets: former.buckets.clone(),
            stable_addresses: former.stable_addresses.clone(),
            members: BTreeMap::new(),
            shards: BTreeMap::new(),
            // Slot migrations in progress are aborted, and their slots keep their owner.
            moves: Vec::new(),
            voters: BTreeSet::new(),
            next_serial: former.next_serial.max(*next_serial),
            next_shard: former.next_shard,
        };
        for (id, survivor) in survivors {
            next.members.insert(*id, succession.member(*id, survivor)?);
        }
        for (id, shard) in &former.shards {
            let holder = |member: &MemberId| {
                survivors.get(member).map(|survivor| Holder { member: *member, boot: survivor.presence.boot })
            };
            let epoch = succession.epoch_after(*id, shard);
            let mut disks = shard.disks;
            let (primary, in_sync, losses) = match succession.surviving_data(*id) {
                SurvivingData::Disk(disk) => {
                    disks.record_recovery(epoch, disk);
                    (Some(disk.holder), Vec::new(), shard.losses)
                }
                SurvivingData::InSync { most_advanced, copies } => {
                    (holder(&most_advanced), copies.iter().filter_map(holder).collect(), shard.losses)
                }
                SurvivingData::Stale(member) if *takes_stale => {
                    // The stale copy's data may predate an empty start, but is valid from now on.
                    (disks.recovery, disks.empty_since) = (None, ShardEpoch(0));
                    (holder(&member), holder(&member).into_iter().collect(), shard.losses.saturating_add(1))
                }
                SurvivingData::Stale(_) | SurvivingData::Nothing => (None, Vec::new(), shard.losses),
            };
            let primary = primary.unwrap_or_else(|| next.reserve_for_lost(*id, template));
            let in_sync = in_sync.into_iter().chain([primary]).map(|copy| (copy.member, copy.boot)).collect();
            // The higher version invalidates proposals that were based on the former ring.
            let version = Version(shard.version.0.max(epoch.0)).next();
            let mut leases = ShardLeases { was_replicated: shard.leases.was_replicated, ..ShardLeases::default() };
            if primary.boot == NO_BOOT && level.has(Feature::ReplicaLeases) && !succession.may_still_serve(*id, shard) {
                leases.withdrawn.insert(primary);
            }
            // Every survivor has a new boot ID.
            let stale = StaleCopies { left: BTreeMap::new(), ..shard.stale };
            let new = Shard::new(shard.slots.clone(), primary, in_sync);
            next.shards.insert(*id, Shard { epoch, version, losses, disks, leases, stale, ..new });
        }
        next.assign_addresses();
        Ok(next)
    }

    /// Reserves a member for a shard without surviving data. A shard must have a primary, so this returns a placeholder
    /// process that is already marked as gone.
    fn reserve_for_lost(&mut self, shard: ShardId, template: &str) -> Holder {
        let member = Member { gone: Some(NO_BOOT), ..Member::new(Some(shard), template.to_owned()) };
        let id = self.add_member(member);
        Holder { member: id, boot: NO_BOOT }
    }
}
