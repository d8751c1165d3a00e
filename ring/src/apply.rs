//! The ring's state machine. It is deterministic and total: each command yields either the next ring, or the rule that
//! the command would break. The checks on shards implement the guards `add`, `remove`, `handover`, `failover`, `retire`
//! and `start_empty` of `RING` in `docs/internals/protocol.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::check::slot_without_one_owner;
use crate::document::is_superseded;
use crate::{
    Command, Config, EligibleDisk, Feature, FeatureLevel, Formation, FoundingMember, Holder, Member, MemberId,
    MemberState, Position, Presence, Rejection, ReplacedMember, ReserveMember, Ring, RingEpoch, Rule, Settings, Shard,
    ShardChange, ShardCondition, ShardEpoch, ShardId, SlotRange, StableAddresses, Users, Version, VoterId,
};

impl Ring {
    /// Creates the first ring. In `formation`, each shard must have a member and each slot an owner.
    ///
    /// # Errors
    /// [`Rejection::BadFormation`] or [`Rejection::BadSettings`] if `formation` is invalid.
    pub fn form(formation: &Formation) -> Result<Self, Rejection> {
        let feature_level = formation.feature_level();
        let formation = &formation.clone().at_level(feature_level);
        check_settings(&formation.settings)?;
        let bad = |why: &str| Err(Rejection::BadFormation { why: why.to_owned() });
        let ranges: Vec<SlotRange> = formation.shards.values().flatten().copied().collect();
        if slot_without_one_owner(&ranges).is_some() {
            return bad("each slot needs exactly one shard");
        }
        if formation.members.keys().any(|id| *id >= formation.next_serial) {
            return bad("the next serial was given out already");
        }
        let holds_data = |founder: &FoundingMember| {
            founder.presence.disk.as_ref().is_some_and(|disk| disk.is_loading || disk.position != Position::default())
        };
        if formation.members.values().any(holds_data) {
            return bad("a founder has data on its disk, or still reads it");
        }
        let mut members = BTreeMap::new();
        for (id, founding) in &formation.members {
            if founding.shard.is_some_and(|shard| !formation.shards.contains_key(&shard)) {
                return bad("a member belongs to a shard that is not there");
            }
            let FoundingMember { shard, template, placement, presence } = founding.clone();
            members.insert(*id, Member { placement, present: Some(presence), ..Member::new(shard, template) });
        }
        let mut shards = BTreeMap::new();
        for (id, slots) in &formation.shards {
            let of_shard = formation.members.iter().filter(|(_, m)| m.shard == Some(*id));
            let in_sync: BTreeMap<_, _> = of_shard.map(|(member, m)| (*member, m.presence.boot)).collect();
            let Some((member, boot)) = in_sync.first_key_value() else { return bad("a shard has no member") };
            let primary = Holder { member: *member, boot: *boot };
            shards.insert(*id, Shard::new(slots.clone(), primary, in_sync));
        }
        let mut ring = Self {
            cluster: formation.cluster,
            generation: formation.generation,
            epoch: RingEpoch(1),
            feature_level,
            settings: formation.settings.clone(),
            settings_version: Version(1),
            config: Config::default(),
            users: Arc::new(Users::initial(&formation.users)?),
            buckets: Arc::default(),
            stable_addresses: StableAddresses::default(),
            members,
            shards,
            moves: Vec::new(),
            voters: BTreeSet::new(),
            next_serial: formation.next_serial,
            next_shard: None,
        };
        ring.assign_addresses();
        Ok(ring)
    }

    /// Returns the ring that results from `command`.
    ///
    /// # Errors
    /// The rule that the command would break. `self` remains the current ring.
    pub fn apply(&self, command: &Command) -> Result<Self, Rejection> {
        self.apply_at(command, None)
    }

    /// Like [`Self::apply`], with the time at which the leader proposed the command, in milliseconds since 1970.
    ///
    /// # Errors
    /// As [`Self::apply`].
    pub fn apply_at(&self, command: &Command, proposed_ms: Option<u64>) -> Result<Self, Rejection> {
        let needed = command.level();
        if needed > self.feature_level {
            return Err(Rejection::FeatureUnsupported { level: needed });
        }
        let mut next = self.clone();
        // Voters of older versions drop unknown fields when they parse a command, so every voter must ignore those
        // fields.
        match command.clone().at_level(self.feature_level) {
            Command::Form(_) | Command::Succeed(_) => return Err(Rejection::AlreadyFormed),
            Command::ReserveMember(request) => next.reserve_member(request)?,
            Command::Place { member, placement } => next.active_mut(member)?.placement = placement,
            Command::Announce { member, if_version, presence } => {
                next.with_disk_tracking(member, |next| next.announce(member, if_version, presence))?;
            }
            Command::Leave(holder) => next.set_leaving(holder, true)?,
            Command::Stay(holder) => next.set_leaving(holder, false)?,
            Command::EndGrants(holder) => next.record_withdrawal(holder),
            Command::RecordCheck(result) => next.record_check(result)?,
            Command::Retire { member, if_version } => next.retire(member, if_version)?,
            Command::Forget { member, if_version } => next.forget(member, if_version)?,
            Command::Gone(holder) => next.with_disk_tracking(holder.member, |next| next.mark_gone(holder))?,
            Command::Configure { if_version, settings } => next.configure(if_version, settings)?,
            Command::CutOver { if_version, if_epochs, writes } => next.cut_over(if_version, &if_epochs, writes)?,
            Command::Config(change) => next.config = self.config.with_change(change)?,
            Command::Users(change) => {
                self.buckets.check_users(&change)?;
                next.users = Arc::new(self.users.with_change(change)?);
            }
            Command::Buckets(change) => {
                next.buckets = Arc::new(self.buckets.with_change(change, &self.users, self.feature_level)?)
            }
            Command::SetStableAddresses { if_version, addresses } => {
                next.stable_addresses = self.stable_addresses.with_change(if_version, addresses)?
            }
            Command::RaiseFeatureLevel { to } => next.raise_feature_level(to)?,
            Command::Shard { shard, if_epoch, if_version, change } => {
                next.change_shard(shard, if_epoch, if_version, &change)?;
                next.record_departures(self, shard, proposed_ms);
            }
            Command::FoundShard { shard, on } => next.found_shard(shard, on)?,
            Command::MoveSlots { slots, from, to } => next.move_slots(slots, from, to)?,
            Command::AbortMove { slots } => next.abort_move(slots)?,
            Command::TakeSlots { slots, from, to } => next.take_slots(slots, from, to)?,
            Command::DissolveShard { shard, if_epoch, if_version } => {
                next.dissolve_shard(ShardCondition { shard, epoch: if_epoch, version: if_version })?;
            }
        }
        next.assign_addresses();
        next.epoch = next.epoch.next();
        Ok(next)
    }

    /// Returns the ring that results from a Raft membership change.
    #[must_use]
    pub fn with_voters(&self, voters: BTreeSet<VoterId>) -> Self {
        Self { voters, epoch: self.epoch.next(), ..self.clone() }
    }

    fn member_mut(&mut self, member: MemberId) -> Result<&mut Member, Rejection> {
        self.members.get_mut(&member).ok_or(Rejection::UnknownMember { member })
    }

    /// Raises an active member's version, and returns the member for modification.
    pub(crate) fn active_mut(&mut self, id: MemberId) -> Result<&mut Member, Rejection> {
        let member = self.member_mut(id)?;
        if !member.is_active() {
            return Err(Rejection::Retired { member: id });
        }
        member.version = member.version.next();
        Ok(member)
    }

    fn reserve_member(&mut self, request: ReserveMember) -> Result<(), Rejection> {
        let serial = self.next_serial;
        if request.if_next_serial != serial {
            return Err(Rejection::StaleSerial { named: request.if_next_serial, now: serial });
        }
        if let Some(shard) = request.shard {
            self.reserve_shard(shard)?;
        }
        if let Some(member) = request.replaces {
            let replaced = self.members.get(&member).ok_or(Rejection::UnknownMember { member })?;
            if !replaced.is_active() {
                return Err(Rejection::Retired { member });
            }
            if let Some((spare, _)) = self.spare_of(member) {
                return Err(Rejection::AlreadyReplaced { member, spare });
            }
        }
        let replaces = request.replaces.zip(request.reason).map(|(member, reason)| ReplacedMember { member, reason });
        let replaced = request.replaces.and_then(|member| self.members.get(&member));
        let check = replaced.map(|member| member.check.for_spare()).unwrap_or_default();
        self.add_member(Member { replaces, check, ..Member::new(request.shard, request.template) });
        Ok(())
    }

    /// Inserts the member under the next member number, and returns that number.
    pub(crate) fn add_member(&mut self, member: Member) -> MemberId {
        let serial = self.next_serial;
        self.members.insert(serial, member);
        self.next_serial = serial.next();
        serial
    }

    /// Whether the ring refuses a process because its member's in-sync copy runs in another pod. One of the two pods
    /// was deleted, and only the operator knows which. The operator then declares the deleted pod's process gone.
    ///
    /// A new process with the same voter ID as the in-sync copy is accepted: it holds the lock on that copy's volume,
    /// so the earlier process has exited.
    #[must_use]
    pub fn would_displace_copy(&self, id: MemberId, presence: &Presence) -> bool {
        let Some(copy) = self.members.get(&id).and_then(|member| member.present.as_ref()) else { return false };
        let holder = Holder { member: id, boot: copy.boot };
        self.has(Feature::DisplacementGuard)
            && copy.pod.as_ref().zip(presence.pod.as_ref()).is_some_and(|(one, other)| one != other)
            && copy.voter != presence.voter
            && !self.is_superseded(holder)
            && self.shard_of_member(id).is_some_and(|(_, shard)| shard.has_in_sync(holder))
    }

    /// Registers a member's new process. Refuses a process that is below the ring's feature level or was declared gone.
    fn announce(&mut self, id: MemberId, if_version: Version, presence: Presence) -> Result<(), Rejection> {
        let feature_level = self.feature_level;
        let displaces = self.would_displace_copy(id, &presence);
        let member = self.member_mut(id)?;
        if !member.is_active() {
            return Err(Rejection::Retired { member: id });
        }
        check_version(if_version, member.version)?;
        if member.gone == Some(presence.boot) {
            return Err(Rejection::StaleBoot { member: id, boot: presence.boot });
        }
        if presence.feature_level < feature_level {
            return Err(Rejection::FeatureUnsupported { level: feature_level });
        }
        if displaces {
            return Err(Rejection::CopyInOtherPod { member: id });
        }
        member.version = member.version.next();
        if member.boot() != Some(presence.boot) {
            member.leaving = false;
        }
        if let Some(dead) = member.present.replace(presence.clone()).filter(|earlier| presence.proves_death_of(earlier))
        {
            self.record_withdrawal(Holder { member: id, boot: dead.boot });
        }
        Ok(())
    }

    fn set_leaving(&mut self, holder: Holder, leaving: bool) -> Result<(), Rejection> {
        let member = self.active_mut(holder.member)?;
        if member.boot() != Some(holder.boot) {
            return Err(Rejection::StaleBoot { member: holder.member, boot: holder.boot });
        }
        member.leaving = leaving;
        Ok(())
    }

    /// How many in-sync copies the shard keeps if `member` is retired. Processes known to be gone do not count.
    #[must_use]
    pub fn live_copies_without(&self, shard: &Shard, member: MemberId) -> usize {
        live_copies_without(&self.members, shard, member)
    }

    /// Retires a member. In-sync copies are counted at commit time: with `copies: 2`, two must remain without this
    /// member.
    fn retire(&mut self, id: MemberId, if_version: Version) -> Result<(), Rejection> {
        let member = self.members.get(&id).ok_or(Rejection::UnknownMember { member: id })?;
        if !member.is_active() {
            return Err(Rejection::Retired { member: id });
        }
        check_version(if_version, member.version)?;
        if member.voter().is_some_and(|voter| self.voters.contains(&voter)) {
            return Err(Rejection::IsVoter { member: id });
        }
        // If the member's shard has not been created yet, there is nothing to check.
        if let Some(shard_id) = member.shard
            && let Some(shard) = self.shards.get_mut(&shard_id)
        {
            let wanted = self.settings.copies;
            if shard.primary.member == id && shard.pending_from.is_none() {
                return Err(Rejection::IsPrimary { member: id });
            }
            if shard.primary.member == id || shard.pending_from.is_some_and(|from| from.member == id) {
                return Err(Rejection::InHandover { member: id });
            }
            if shard.in_sync.remove(&id).is_some() {
                let left = live_copies_without(&self.members, shard, id);
                if left < usize::from(wanted) && Rule::RetireCounts.holds() {
                    return Err(Rejection::TooFewCopies { shard: shard_id, left, wanted });
                }
            }
            // Raising the version invalidates any pending proposal to add this member to the in-sync set.
            shard.version = shard.version.next();
        }
        self.active_mut(id)?.state = MemberState::Retired;
        Ok(())
    }

    fn forget(&mut self, id: MemberId, if_version: Version) -> Result<(), Rejection> {
        let member = self.member_mut(id)?;
        if member.is_active() {
            return Err(Rejection::NotRetired { member: id });
        }
        check_version(if_version, member.version)?;
        self.members.remove(&id);
        for spare in self.members.values_mut().filter(|m| m.replaces.as_ref().is_some_and(|r| r.member == id)) {
            spare.replaces = None;
            spare.version = spare.version.next();
        }
        Ok(())
    }

    fn mark_gone(&mut self, holder: Holder) -> Result<(), Rejection> {
        let member = self.active_mut(holder.member)?;
        // An older process is already known to be gone, because a newer one has announced itself.
        if member.boot() == Some(holder.boot) {
            member.gone = Some(holder.boot);
        }
        Ok(())
    }

    /// Replaces the settings. The lease length cannot change, because a new leader might wait for a shorter lease than
    /// its predecessor granted.
    fn configure(&mut self, if_version: Version, settings: Settings) -> Result<(), Rejection> {
        check_version(if_version, self.settings_version)?;
        check_settings(&settings)?;
        if settings.lease_ms != self.settings.lease_ms {
            return Err(Rejection::BadSettings { why: "leaseMs is fixed when the ring is formed".to_owned() });
        }
        if settings.restoring.is_some() && self.settings.restoring.is_none() {
            return Err(Rejection::BadSettings { why: "a restore begins only when the ring is formed".to_owned() });
        }
        self.settings.check_following(&settings)?;
        if self.has_replica_leases() && settings.copies == 1 {
            self.shards.values_mut().for_each(|shard| shard.leases.was_replicated = true);
        }
        self.settings = settings;
        self.settings_version = self.settings_version.next();
        Ok(())
    }

    fn raise_feature_level(&mut self, to: FeatureLevel) -> Result<(), Rejection> {
        let supported = self.members.values().filter(|m| m.is_active());
        let lowest = supported.map(|m| m.present.as_ref().map_or(self.feature_level, |p| p.feature_level)).min();
        if to < self.feature_level || lowest.is_none_or(|lowest| to > lowest) {
            return Err(Rejection::FeatureUnsupported { level: to });
        }
        self.feature_level = to;
        Ok(())
    }

    fn change_shard(
        &mut self,
        id: ShardId,
        if_epoch: ShardEpoch,
        if_version: Version,
        change: &ShardChange,
    ) -> Result<(), Rejection> {
        let disks: Vec<EligibleDisk> = self.eligible_disks(id).collect();
        let members = &self.members;
        let has_stale_copies = self.has(Feature::StaleCopies);
        let shard = self.shards.get_mut(&id).ok_or(Rejection::UnknownShard { shard: id })?;
        if Rule::ChangesAreConditional.holds() {
            shard.check_condition(if_epoch, if_version)?;
        }
        match change {
            ShardChange::Add(copy) => {
                let copy = &holder_to_add(members, *copy);
                check_announced(members, *copy, id)?;
                if shard.primary.member == copy.member && shard.primary.boot != copy.boot {
                    return Err(Rejection::IsPrimary { member: copy.member });
                }
                shard.in_sync.insert(copy.member, copy.boot);
            }
            ShardChange::Remove(copy) => {
                if shard.primary.member == copy.member {
                    return Err(Rejection::IsPrimary { member: copy.member });
                }
                match shard.in_sync.get(&copy.member) {
                    // A primary can keep running briefly after a newer process of its member was announced, and lose
                    // contact with healthy replicas. It must not become the only holder of committed writes.
                    Some(boot) if *boot == copy.boot && live_copies_without(members, shard, copy.member) == 0 => {
                        return Err(Rejection::LastLiving { member: copy.member });
                    }
                    Some(boot) if *boot == copy.boot => drop(shard.in_sync.remove(&copy.member)),
                    Some(_) => return Err(Rejection::InSyncUnderOtherBoot { member: copy.member }),
                    None => {}
                }
            }
            ShardChange::Handover { to } => {
                if shard.pending_from.is_some() && Rule::OneHandoverAtATime.holds() {
                    return Err(Rejection::HandoverPending { shard: id });
                }
                if shard.primary.member == to.member {
                    return Err(Rejection::IsPrimary { member: to.member });
                }
                check_announced(members, *to, id)?;
                if members.get(&to.member).is_some_and(|member| member.check.differs) {
                    return Err(Rejection::CopyDiffers { member: to.member });
                }
                let from = shard.primary;
                shard.begin_epoch(*to)?;
                shard.pending_from = Some(from);
            }
            ShardChange::HandoverDone { start } => {
                if shard.pending_from.take().is_none() {
                    return Err(Rejection::NoHandover { shard: id });
                }
                shard.kept_through = Some(*start);
            }
            ShardChange::Failover { to, drop_former } => {
                if is_superseded(members, *to) && Rule::RolesNameBoot.holds() {
                    return Err(Rejection::StaleBoot { member: to.member, boot: to.boot });
                }
                let former = shard.primary;
                shard.begin_epoch(*to)?;
                if *drop_former && former.member != to.member {
                    shard.in_sync.remove(&former.member);
                }
            }
            ShardChange::StartEmpty { on } => {
                shard.begin_after_loss(members, id, *on)?;
                shard.recovered_at = Some(Position::default());
                shard.disks.recovery = None;
                if has_stale_copies || members.values().any(|member| member.shard == Some(id) && member.has_disk()) {
                    shard.disks.empty_since = shard.epoch;
                }
            }
            ShardChange::Recover { on, position } => {
                match disks.iter().find(|disk| (disk.holder, disk.position) == (*on, *position)) {
                    Some(disk) => shard.begin_from_disk(members, id, *disk)?,
                    None => shard.begin_after_loss(members, id, *on)?,
                }
                shard.recovered_at = Some(*position);
            }
            ShardChange::Resume { on } => {
                shard.begin_after_loss(members, id, *on)?;
                shard.record_resume(*on);
            }
        }
        shard.version = shard.version.next();
        Ok(())
    }
}

/// The members of the in-sync set whose processes are not known to be gone.
pub(crate) fn live_members<'a>(
    members: &'a BTreeMap<MemberId, Member>,
    shard: &'a Shard,
) -> impl Iterator<Item = MemberId> + 'a {
    let holders = shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot });
    holders.filter(|holder| !is_superseded(members, *holder)).map(|holder| holder.member)
}

fn live_copies_without(members: &BTreeMap<MemberId, Member>, shard: &Shard, without: MemberId) -> usize {
    live_members(members, shard).filter(|member| *member != without).count()
}

impl Shard {
    /// Refuses a command that is conditional on another epoch or version (rule 4).
    pub(crate) fn check_condition(&self, epoch: ShardEpoch, version: Version) -> Result<(), Rejection> {
        if self.epoch != epoch {
            return Err(Rejection::StaleEpoch { named: epoch, now: self.epoch });
        }
        check_version(version, self.version)
    }

    /// Makes an in-sync copy the primary of the next epoch. The in-sync set is unchanged.
    fn begin_epoch(&mut self, primary: Holder) -> Result<(), Rejection> {
        if !self.has_in_sync(primary) {
            return Err(Rejection::NotInSync { member: primary.member });
        }
        self.epoch = self.epoch.next();
        self.primary = primary;
        self.pending_from = None;
        self.kept_through = None;
        self.recovered_at = None;
        Ok(())
    }

    /// Starts the shard's next epoch with `on` as the only copy. Every in-sync process must be proven gone.
    fn begin_after_loss(
        &mut self,
        members: &BTreeMap<MemberId, Member>,
        id: ShardId,
        on: Holder,
    ) -> Result<(), Rejection> {
        check_announced(members, on, id)?;
        self.check_all_gone(members, id)?;
        self.in_sync = BTreeMap::from([(on.member, on.boot)]);
        // Only shards with slots count losses. Below the feature level of slot migration, every shard has slots.
        if !self.slots.is_empty() {
            self.losses = self.losses.saturating_add(1);
        }
        self.begin_epoch(on)
    }

    /// Starts the shard's next epoch with the data of one disk. A disk that has every acknowledged write is as good as
    /// a replica in a failover. For any other disk, every in-sync process must be proven gone (rule D4).
    fn begin_from_disk(
        &mut self,
        members: &BTreeMap<MemberId, Member>,
        id: ShardId,
        disk: EligibleDisk,
    ) -> Result<(), Rejection> {
        if !disk.is_complete && Rule::RecoveryWaitsForAll.holds() {
            self.check_all_gone(members, id)?;
        }
        self.in_sync = BTreeMap::from([(disk.holder.member, disk.holder.boot)]);
        self.begin_epoch(disk.holder)?;
        // A shard without slots has nothing to lose.
        self.disks.record_recovery(
            self.epoch,
            EligibleDisk { is_complete: disk.is_complete || self.slots.is_empty(), ..disk },
        );
        Ok(())
    }

    fn check_all_gone(&self, members: &BTreeMap<MemberId, Member>, id: ShardId) -> Result<(), Rejection> {
        // A member that was deleted from the ring had been retired, so it is in no in-sync set.
        live_members(members, self).next().map_or(Ok(()), |member| Err(Rejection::CopyMayExist { shard: id, member }))
    }
}

/// The process to add to the in-sync set: `copy`, or the member's newest process if a test disabled that rule.
fn holder_to_add(members: &BTreeMap<MemberId, Member>, copy: Holder) -> Holder {
    if Rule::AdditionNamesBoot.holds() {
        return copy;
    }
    let present = members.get(&copy.member).and_then(Member::boot);
    Holder { boot: present.unwrap_or(copy.boot), ..copy }
}

/// Checks that `holder` is the newest process of an active member of `shard`.
pub(crate) fn check_announced(
    members: &BTreeMap<MemberId, Member>,
    holder: Holder,
    shard: ShardId,
) -> Result<(), Rejection> {
    let Holder { member: id, boot } = holder;
    let member = members.get(&id).ok_or(Rejection::UnknownMember { member: id })?;
    if !member.is_active() {
        return Err(Rejection::Retired { member: id });
    }
    if member.shard != Some(shard) {
        return Err(Rejection::NotOfShard { member: id, shard });
    }
    if member.boot() != Some(boot) {
        return Err(Rejection::StaleBoot { member: id, boot });
    }
    Ok(())
}

fn check_version(named: Version, now: Version) -> Result<(), Rejection> {
    if named == now { Ok(()) } else { Err(Rejection::StaleVersion { named, now }) }
}

fn check_settings(settings: &Settings) -> Result<(), Rejection> {
    let bad = |why: &str| Err(Rejection::BadSettings { why: why.to_owned() });
    if settings.copies == 0 {
        return bad("copies must be at least 1");
    }
    if settings.min_in_sync == 0 || settings.min_in_sync > settings.copies {
        return bad("minInSync must lie between 1 and copies");
    }
    if settings.lease_ms == 0 || settings.failover_after_ms == 0 {
        return bad("leaseMs and failoverAfterMs must be positive");
    }
    Ok(())
}
