//! The state machine of one data member: it replicates, serves, hands over and migrates slots.
//!
//! [`MemberCore::handle`] records an input, then [`MemberCore::advance`] takes every step that the new state allows, in
//! a fixed order. No step blocks: a step that is not possible yet is checked again after the next input.
//!
//! | file | concept |
//! |---|---|
//! | `io` | inputs and outputs |
//! | `progress` | as primary: acknowledgements, commits, and changes to the in-sync set |
//! | `serve` | as primary: streams to replicas, and the last message of a handover |
//! | `replica`, `follow` | as replica: which primary to follow, and which records to accept |
//! | `moves`, `import` | as primary: outgoing and incoming slot migrations |
//! | `slots` | which slots are served, and which are emptied |
//! | `lease`, `grants` | leases from the ring's leader, and from replicas |
//! | `reads` | read leases, which a primary issues to its replicas |
//! | `log` | the extent of the local log |
//! | `disk` | how far the disk is synced, and so what may be acknowledged |
//! | `leave` | a terminating process |
//! | `status` | read-only status for tools and users |

mod disk;
mod follow;
mod gate_state;
mod grants;
mod import;
mod io;
mod lease;
mod leave;
mod log;
mod moves;
mod progress;
mod reads;
mod replica;
mod serve;
mod slots;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{
    BootId, Command, Holder, LONG_LEASE, MemberId, Position, Ring, Rule, Seq, Shard, ShardChange, ShardEpoch, ShardId,
    SlotRange,
};

use self::disk::{OwnDisk, Stop};
use self::follow::Follower;
use self::grants::Grants;
use self::import::{ImportProgress, SlotRelease, Target};
use self::lease::Lease;
use self::leave::Termination;
use self::log::{Data, Log};
use self::moves::{SlotRequest, Source};
use self::progress::ReplicaProgress;
use self::reads::ReadLeases;
use self::serve::Subscription;
use self::slots::{SharesKey, StaleSlots};
use crate::proposals::Proposals;
use crate::time::millis;
use crate::{GateState, History, Mono};

pub use disk::{DiskAck, DiskDuty, SyncedDisks};
pub use io::*;

/// How long a new primary waits for the old one to report that it has stopped executing, if the old one's lease has
/// expired but it still responds. The report is likely to arrive by then, so that no client request has to fail: a
/// script that has already written gets this long to finish.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(6);

/// The startup parameters of a [`MemberCore`].
#[derive(Clone, Debug)]
pub struct MemberCoreConfig {
    pub me: MemberId,
    /// The ID of this process, which changes at each restart.
    pub boot: BootId,
    pub shard: ShardId,
    /// By how much two clocks may drift apart, in parts per million.
    pub drift_ppm: u32,
    /// The log of the data that was loaded from disk at startup, or [`HeldLog::default`] if there is none.
    pub held: HeldLog,
}

/// Describes the log that a member holds: where its epochs began, and where it ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldLog {
    pub history: History,
    pub end: Seq,
}

/// A member's replication state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// Follows no primary: it serves, is retired, or has no primary to follow yet.
    None,
    /// Has requested a stream from the primary.
    Requested,
    /// Receives a full sync: a scan of all data.
    Scanning,
    /// Receives the log.
    Following,
}

/// The protocol state machine of one data member.
#[derive(Debug)]
pub struct MemberCore {
    me: Holder,
    shard_id: ShardId,
    drift_ppm: u32,
    view: Option<Arc<Ring>>,
    /// When this process first saw the shard's current epoch.
    epoch_seen_at: Mono,
    /// When each member of the shard was first seen in the in-sync set. `None` if it was there when this process first
    /// saw the shard.
    joined_at: BTreeMap<MemberId, Option<Mono>>,
    log: Log,
    /// `None` if the data is only in memory.
    disk: Option<OwnDisk>,
    /// The highest epoch in which this member served or accepted a stream.
    accepted: ShardEpoch,
    /// See [`GateState::lineage`].
    lineage: u64,
    lease: Lease,
    long_lease: Duration,
    grants: Grants,
    reads: ReadLeases,
    /// The progress of this primary's replicas. Present from when this member starts to serve an epoch until it follows
    /// another primary.
    progress: Option<ReplicaProgress>,
    /// The gate may admit commands.
    executing: bool,
    /// An [`Output::Barrier`] is pending: the gate admits no new commands, but earlier ones may still be running.
    draining: bool,
    /// The stream on which this member told the new primary of a handover that it has stopped executing.
    released_on: Option<StreamId>,
    /// The old primary's report, in a handover, that it has stopped executing: its sender, the new epoch, and the
    /// sender's last record.
    release: Option<(Holder, ShardEpoch, Position)>,
    follow: Follower,
    /// The last committed log record, as reported by the primary of epoch `accepted`.
    primary_mark: Seq,
    /// The last record that this member wrote as primary and that is known to have survived the change of primary.
    /// Either the new primary has committed that record, or the ring shows that the handover is done.
    survived: Seq,
    subscriptions: BTreeMap<MemberId, Subscription>,
    source: Source,
    target: Target,
    stale_slots: StaleSlots,
    /// The slots that this process has seen its shard own. Below the level of `Feature::FormerSlots`, the ring does not
    /// list those that have left.
    owned_earlier: Vec<SlotRange>,
    /// The state from which the last [`Output::Slots`] was computed.
    shares_key: Option<SharesKey>,
    /// `None` until the process is asked to terminate.
    termination: Option<Termination>,
    is_retired: bool,
    proposals: Proposals,
    published: GateState,
    seen_at: Mono,
}

/// Outputs that must follow the publication of the new state.
#[derive(Default)]
struct AfterPublish {
    barrier: bool,
    discard: bool,
    freeze: bool,
    /// Actions for the streams of slot migrations.
    moves: Vec<Output>,
    /// Proposing to add a replica can shorten the lease (rule L2), so the lease must be published first.
    proposals: Vec<Output>,
}

impl MemberCore {
    #[must_use]
    pub fn new(config: MemberCoreConfig) -> Self {
        let MemberCoreConfig { me, boot, shard, drift_ppm, held } = config;
        Self {
            me: Holder { member: me, boot },
            shard_id: shard,
            drift_ppm,
            view: None,
            epoch_seen_at: Mono::ZERO,
            joined_at: BTreeMap::new(),
            log: Log::new(held),
            disk: None,
            accepted: ShardEpoch(0),
            lineage: 0,
            lease: Lease::default(),
            long_lease: LONG_LEASE,
            grants: Grants::default(),
            reads: ReadLeases::default(),
            progress: None,
            executing: false,
            draining: false,
            released_on: None,
            release: None,
            follow: Follower::default(),
            primary_mark: Seq(0),
            survived: Seq(0),
            subscriptions: BTreeMap::new(),
            source: Source::default(),
            target: Target::default(),
            stale_slots: StaleSlots::default(),
            owned_earlier: Vec::new(),
            shares_key: None,
            termination: None,
            is_retired: false,
            proposals: Proposals::default(),
            published: GateState::default(),
            seen_at: Mono::ZERO,
        }
    }

    /// Consumes the state machine and returns its log. `end` is the log's last sequence, read after all execution and
    /// replication has stopped. Returns `None` if the data matches no log, because it is a partial full sync or was
    /// about to be discarded.
    #[must_use]
    pub fn into_held(mut self, end: Seq) -> Option<HeldLog> {
        // Some applied or executed records may not have been reported yet.
        self.log.mark_applied(end);
        if self.progress.is_some() || self.draining {
            self.log.end = self.log.end.max(end);
        }
        let is_whole = self.log.data == Data::Whole && self.log.end == end;
        is_whole.then_some(HeldLog { history: self.log.history, end })
    }

    /// Handles one input at time `now`, and appends the resulting actions to `out`.
    pub fn handle(&mut self, input: Input, now: Mono, out: &mut Vec<Output>) {
        self.discount_pause(now);
        self.expire_read_leases(now);
        // The two inputs of every write are followed by another one, which takes the steps that they allow.
        let mut after = AfterPublish::default();
        let mut is_followed = false;
        match input {
            Input::Ring(ring) => self.on_ring(ring, now),
            Input::Tick => {}
            Input::LogEnd(end) => {
                self.on_log_end(end);
                is_followed = self.needs_ack_to_commit();
                if let Some(progress) = self.progress.as_mut().filter(|_| is_followed) {
                    progress.start_ack_timers(self.log.end, now);
                }
            }
            Input::LeaseGranted { ask, prev_over, is_long } => {
                if let Some(terms) = self.lease_terms() {
                    self.lease.on_granted(ask, prev_over, is_long, now, terms);
                }
            }
            Input::GrantAsked { stream, request } => self.on_grant_asked(stream, request, now, out),
            Input::Granted { from, epoch, asked_at } => self.on_granted(from, epoch, asked_at, now),
            Input::HasReaders => self.reads.record_readers(now),
            Input::ReadLeaseAsked { stream, from, asked_at, log_end } => {
                self.on_log_end(log_end);
                self.on_read_lease_asked(stream, from, asked_at, now, out);
            }
            Input::ReadLease { stream, lease } => self.on_read_lease(stream, lease, now),
            Input::ReadLeaseReturned { stream, from } => self.on_read_lease_returned(stream, from),
            Input::Leave => self.termination = Some(Termination::Requested(now)),
            Input::Stay => self.termination = Some(Termination::Withdrawn),
            Input::Loaded { held, boots, written_ms } => self.on_loaded(held, boots, written_ms),
            Input::Synced { lineage, seq } => self.on_synced(lineage, seq, out),
            Input::DiskStopped => self.on_disk_stopped(Stop::Failed, out),
            Input::DiskFellBehind => self.on_disk_stopped(Stop::FellBehind, out),
            Input::SyncAwaited(seq) => self.on_sync_awaited(seq, out),
            Input::Barrier { end } => {
                if self.draining {
                    self.draining = false;
                    self.log.end = self.log.end.max(end);
                }
            }
            Input::Subscribe { stream, from, epoch, last, may_discard, kept_after, log_end } => {
                if self.executing {
                    self.log.end = self.log.end.max(log_end);
                }
                self.subscribe(Subscription { stream, from, epoch, last, may_discard, kept_after }, out);
            }
            Input::ReplicaLost { stream, from } => self.replica_lost(stream, from, now),
            Input::Ack { stream, from, epoch, seq } => self.on_ack(stream, from, epoch, (seq, None), now, out),
            Input::AckWithDisk { stream, from, epoch, seq, disk } => {
                self.on_ack(stream, from, epoch, (seq, Some(disk)), now, out);
            }
            Input::Applying { stream } => drop(self.follow.on_message(stream, now)),
            Input::Busy { stream, from } => {
                if let Some(progress) = &mut self.progress {
                    progress.on_busy(from, stream, now);
                }
            }
            Input::Accepted { stream, epoch, start } => self.on_accepted(stream, epoch, start, now, &mut after, out),
            Input::Refused { stream, reason } => self.on_refused(stream, reason, now),
            Input::StreamLost { stream } => {
                if self.follow.on_message(stream, now).is_some() {
                    self.follow.back_off(now);
                }
            }
            Input::Records { stream, epoch, entry_epoch, first, last, committed } => {
                is_followed = self.on_records(stream, epoch, entry_epoch, (first, last), committed, now, out);
            }
            Input::Heartbeat { stream, epoch, end, committed } => {
                self.on_heartbeat(stream, epoch, end, committed, now, out);
            }
            Input::Applied { last } => self.on_applied(last, out),
            Input::ScanDone { stream, epoch, end, history } => self.on_scan_done(stream, epoch, end, history, now, out),
            Input::Discarded => self.on_discarded(out),
            Input::Release { stream, epoch, last } => self.on_release(stream, epoch, last, now),
            Input::MoveAsked { stream, from, to, slots, begun, epoch, at, kept_after, log_end } => {
                if self.executing {
                    self.log.end = self.log.end.max(log_end);
                }
                self.on_move_asked(slots, SlotRequest { stream, from, to, begun, epoch, at, kept_after }, &mut after);
            }
            Input::MoveReached { stream, from, is_close } => self.on_move_reached(stream, from, is_close),
            Input::MoveLost { stream, from } => self.on_move_lost(stream, from),
            Input::Frozen { end } => self.on_frozen(end),
            Input::ImportAccepted { stream, start } => self.on_import_accepted(stream, start),
            Input::Imported { stream, position, is_whole, own } => {
                self.on_imported(stream, ImportProgress { position, is_whole, own });
            }
            Input::MoveReleased { stream, epoch, version, last } => {
                self.on_move_released(stream, SlotRelease { epoch, version, last });
            }
            Input::ImportLost { stream } => self.on_import_lost(stream, now),
            Input::Emptied { is_done } => self.on_emptied(is_done, now),
        }
        if !is_followed {
            self.advance(now, after, out);
        }
        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
    }

    /// Runs after every input in builds with debug assertions, and so in the simulation and the chaos test.
    fn assert_invariants(&self) {
        self.log.assert_invariants();
        assert!(self.published.lineage <= self.lineage, "the gate is ahead of the data");
        if self.executing {
            assert!(self.log.data == Data::Whole && self.log.is_applied(), "commands run on {:?}", self.log);
            assert!(self.progress.is_some() && !self.is_retired, "commands run without the role of a primary");
        }
    }

    fn on_log_end(&mut self, end: Seq) {
        if self.executing || self.draining {
            self.log.end = self.log.end.max(end);
        }
    }

    /// Whether this primary can commit no further record before a replica acknowledges it.
    fn needs_ack_to_commit(&self) -> bool {
        let (Some((_, shard)), Some(progress)) = (self.own_shard(), &self.progress) else { return false };
        let holds_back = |replica| progress.acked(replica).unwrap_or_default() <= progress.committed;
        self.executing && progress.needed(self.me, shard).any(holds_back)
    }

    /// Takes every step that the current state allows, and publishes the new gate state.
    fn advance(&mut self, now: Mono, mut after: AfterPublish, out: &mut Vec<Output>) {
        if let Some(ring) = self.view.clone().filter(|_| !self.is_loading()) {
            self.update_disk(&ring, now);
            let shard = ring.shards.get(&self.shard_id);
            match shard {
                _ if self.is_retired => self.retire(&mut after, out),
                Some(shard) => self.run_duties(&ring, shard, now, &mut after, out),
                None => {}
            }
            // Pause incoming slots before proposing `TakeSlots`: no writes to them while it may commit (rule M6).
            self.share_slots(&ring, now, out);
            match shard {
                _ if self.is_retired => {}
                Some(shard) => self.propose(&ring, shard, now, &mut after.proposals),
                // The shard does not exist yet. The only possible action is to report that this process is terminating.
                None => {
                    self.set_proposals(self.termination_command(&ring).into_iter().collect(), now, &mut after.proposals)
                }
            }
        }
        let state = self.gate_state_at(now);
        if state != self.published {
            self.published = state;
            out.push(Output::Publish(state));
        }
        out.append(&mut after.proposals);
        if after.barrier {
            out.push(Output::Barrier);
        }
        if after.discard {
            out.push(Output::Discard);
        }
        if after.freeze {
            out.push(Output::Freeze);
        }
        out.append(&mut after.moves);
    }

    /// Runs this member's duties in an existing shard.
    fn run_duties(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish, out: &mut Vec<Output>) {
        self.pretend_to_have_served(shard, now);
        self.stop_if_deposed(shard, after);
        if !self.draining && self.log.data != Data::Discarding {
            self.serve_if_allowed(ring, shard, now, after, out);
            self.advance_streams(ring, shard, now, out);
            self.follow_primary(ring, shard, now, after, out);
        }
        self.extend_read_lease(ring);
        self.update_committed(shard, now);
        self.advance_exports(ring, shard, now, after);
        self.advance_imports(ring, shard, now, after);
        self.empty_stale_slots(ring, shard, now, after);
        self.request_lease(ring, shard, now, out);
        self.watch_primary(ring, shard, now, out);
    }

    fn on_ring(&mut self, ring: Arc<Ring>, now: Mono) {
        if self.view.as_ref().is_some_and(|view| ring.epoch <= view.epoch) {
            return;
        }
        let before = self.view.as_ref().and_then(|view| view.shards.get(&self.shard_id));
        if let Some(shard) = ring.shards.get(&self.shard_id) {
            let seen_at = before.map(|_| now);
            self.joined_at.retain(|member, _| ring.members.contains_key(member));
            for member in shard.in_sync.keys() {
                self.joined_at.entry(*member).or_insert(seen_at);
            }
            if let Some(before) = before {
                self.owned_earlier = SlotRange::union(&self.owned_earlier, &before.slots);
                // A stale copy may hold this member's unanswered writes, but their slots may have migrated (rule S5).
                if before.stale.resumes != shard.stale.resumes {
                    self.lineage = self.lineage.saturating_add(1);
                }
            }
            if before.is_none_or(|before| shard.epoch != before.epoch) {
                self.epoch_seen_at = now;
                self.grants.healthy_at = now;
                self.lease.request_now();
            }
            if let Some(progress) = &mut self.progress {
                progress.on_ring(&ring, shard, now);
            }
            self.grants.is_self_sufficient = ring.is_self_sufficient(shard);
            self.record_survived_writes(shard);
        }
        // A member that is missing from the ring, although its number was already assigned, has been deleted.
        let me = ring.members.get(&self.me.member);
        self.is_retired |= me.map_or(self.me.member < ring.next_serial, |member| !member.is_active());
        self.follow.retry_now();
        self.view = Some(ring);
        self.forget_retired_replicas();
    }

    /// Records which of this member's writes survived a finished handover. The new primary started from a prefix of the
    /// local log, and the whole in-sync set holds that prefix (rule 8). The new primary's replication stream reports
    /// the same, but perhaps only after this member is retired.
    fn record_survived_writes(&mut self, shard: &Shard) {
        if let Some(start) = shard.kept_through
            && self.log.data == Data::Whole
            && self.log.history.is_prefix(start, self.log.end)
        {
            self.survived = self.survived.max(start.seq);
        }
    }

    /// Whether the shard's primary is this process.
    fn is_mine(&self, shard: &Shard) -> bool {
        shard.primary == self.me || (shard.primary.member == self.me.member && !Rule::RolesNameBoot.holds())
    }

    /// Whether this process serves the shard, according to the newest ring that it knows.
    fn is_primary(&self, shard: &Shard) -> bool {
        self.is_mine(shard)
            && self.accepted == shard.epoch
            && self.progress.as_ref().is_some_and(|progress| progress.epoch == shard.epoch)
    }

    /// Whether this process is handing the shard over: it served in the previous epoch, and the ring names it as the
    /// former primary.
    fn is_frozen(&self, shard: &Shard) -> bool {
        shard.pending_from == Some(self.me)
            && self
                .progress
                .as_ref()
                .is_some_and(|progress| progress.epoch.next() == shard.epoch && self.accepted == progress.epoch)
    }

    /// Runs only when a test disables `Rule::OneHandoverAtATime`: lets a member hand over an epoch that it never
    /// served.
    fn pretend_to_have_served(&mut self, shard: &Shard, now: Mono) {
        let before = ShardEpoch(shard.epoch.0.saturating_sub(1));
        let named = shard.pending_from == Some(self.me) && self.progress.is_none() && self.accepted < before;
        if named && !Rule::OneHandoverAtATime.holds() {
            self.accepted = before;
            self.progress = Some(ReplicaProgress::open(before, self.log.end, shard, now));
        }
    }

    /// Stops executing commands once this process is no longer the primary. It resumes only in a later epoch that names
    /// it as primary (the step `freeze` in the protocol).
    fn stop_if_deposed(&mut self, shard: &Shard, after: &mut AfterPublish) {
        if self.executing && !self.is_primary(shard) {
            self.executing = false;
            self.draining = true;
            after.barrier = true;
        }
    }

    /// Starts serving if the ring names this process as primary and it is safe (the step `activate` in the protocol).
    fn serve_if_allowed(
        &mut self,
        ring: &Ring,
        shard: &Shard,
        now: Mono,
        after: &mut AfterPublish,
        out: &mut Vec<Output>,
    ) {
        let already = self.progress.as_ref().is_some_and(|progress| progress.epoch == shard.epoch);
        if !self.is_mine(shard) || already || self.accepted > shard.epoch || !self.log.is_applied() {
            return;
        }
        match shard.recovered_at {
            Some(start) if start.seq == Seq(0) && !self.log.is_empty() => return self.discard(after, out),
            Some(start) if start != self.log.position() => return,
            _ if self.log.data != Data::Whole => return,
            _ => {}
        }
        if !self.can_succeed(ring, shard, now) {
            return;
        }
        self.unfollow(out);
        self.close_progress(out);
        let start = self.log.position();
        self.log.history.begin(shard.epoch, start.seq.next());
        self.accepted = shard.epoch;
        self.progress = Some(ReplicaProgress::open(shard.epoch, start.seq, shard, now));
        self.executing = true;
        self.release = None;
        self.released_on = None;
        self.lease.request_now();
        out.push(Output::Serve { epoch: shard.epoch, start });
    }

    /// Whether the former primary can no longer serve (rules 7, 10 and L5).
    fn can_succeed(&self, ring: &Ring, shard: &Shard, now: Mono) -> bool {
        let grant_is_over = now >= self.grants.given_until || !Rule::PromotedOutwaitsGrant.holds();
        let Some(former) = shard.pending_from else { return grant_is_over };
        if !Rule::SuccessorWaits.holds() {
            return true;
        }
        if let Some((from, epoch, last)) = self.release {
            let has_tail = self.log.position() == last || !Rule::ReleaseNeedsTail.holds();
            // Only the previous epoch's primary, which the handover names, may report that it has stopped (rule 9).
            if epoch == shard.epoch && from == former && has_tail {
                return true;
            }
        }
        let former_responds = self.follow.has_recent_message(former, now, millis(ring.settings.failover_after_ms));
        let waited = now.since(self.epoch_seen_at) > RELEASE_TIMEOUT;
        grant_is_over && self.lease.previous_is_over(shard.epoch) && (waited || !former_responds)
    }

    /// Commits the records that the replicas have acknowledged, but only while the lease proves that no other primary
    /// is committing.
    fn update_committed(&mut self, shard: &Shard, now: Mono) {
        let ackable = self.ackable(Rule::CommitFollowsSync);
        let is_leased = now < self.lease_until(shard);
        let end = self.log.end.min(self.held_by_readers());
        if let Some(progress) = &mut self.progress {
            progress.start_ack_timers(self.log.end, now);
            if is_leased {
                progress.update_committed(self.me, shard, end, ackable);
            }
        }
    }

    /// Proposes the ring changes that this member currently needs.
    fn propose(&mut self, ring: &Ring, shard: &Shard, now: Mono, out: &mut Vec<Output>) {
        let mut changes = Vec::new();
        // Once a newer process of this member is announced, the replicas may follow it instead, so their silence is no
        // reason to remove them.
        if self.is_primary(shard)
            && !ring.is_superseded(self.me)
            && let Some(progress) = &mut self.progress
        {
            let lag_max = millis(ring.settings.copy_lag_ms_max);
            let remove = progress.to_remove(self.me, ring, shard, now, lag_max);
            if !Rule::RemovalSeenCommitted.holds() {
                progress.count_as_removed(&remove);
            }
            let may_begin = progress.review_addition(ring, now, lag_max, millis(ring.settings.lease_ms) / 4);
            if may_begin && remove.is_empty() {
                progress.begin_addition(self.shard_id, ring, shard, now, lag_max);
            }
            changes.extend(remove.into_iter().map(ShardChange::Remove));
            changes.extend(progress.addition());
            // The former primary cannot be retired before the handover is done, so that it first learns that its writes
            // survived.
            if shard.pending_from.is_some() && progress.start_is_committed() {
                let epoch = self.log.history.epoch_at(progress.start()).unwrap_or_default();
                changes.push(ShardChange::HandoverDone { start: Position { epoch, seq: progress.start() } });
            }
        }
        // A joining replica may have shortened this primary's lease, which has to cover all read leases (rule R4).
        changes.retain(|change| {
            !matches!(change, ShardChange::Add(_)) || self.read_leases_end() <= self.lease_until(shard)
        });
        changes.extend(self.end_of_freeze(ring, now));
        changes.extend(self.hand_over(ring, shard, now).or_else(|| self.hand_over_for_disk(ring, shard, now)));
        let of_shard = changes.into_iter().filter_map(|change| Command::on_shard(ring, self.shard_id, change));
        let others = [self.pending_take(), self.termination_command(ring), self.withdrawal_command(ring, shard)];
        self.set_proposals(of_shard.chain(others.into_iter().flatten()).collect(), now, out);
    }

    /// Replaces the set of pending proposals with `commands`, and emits those that are due.
    fn set_proposals(&mut self, commands: Vec<Command>, now: Mono, out: &mut Vec<Output>) {
        self.proposals.update(commands, now, |command| out.push(Output::Propose(command)));
    }

    /// Gives up every role permanently, then discards the data.
    fn retire(&mut self, after: &mut AfterPublish, out: &mut Vec<Output>) {
        if self.executing {
            self.executing = false;
            self.draining = true;
            after.barrier = true;
        }
        self.survived = self.survived.max(self.replica_mark());
        if let Some(progress) = &self.progress {
            // A dissolved shard has no successor that could confirm the primary's writes.
            self.survived = self.survived.max(progress.committed);
        }
        self.unfollow(out);
        self.close_progress(out);
        self.refuse_all(out);
        self.stop_exports(after);
        self.stop_imports(after);
        if self.draining || self.log.data == Data::Discarding || !self.log.is_applied() || self.log.is_empty() {
            return;
        }
        // `self.lineage` stays unchanged: no more commands run here, and replies to surviving writes may still be sent.
        self.log.data = Data::Discarding;
        self.begin_lineage();
        after.discard = true;
    }

    /// Starts discarding all data. The caller has checked that this process is outside the in-sync set, or alone in an
    /// epoch that starts empty.
    fn discard(&mut self, after: &mut AfterPublish, out: &mut Vec<Output>) {
        self.log.data = Data::Discarding;
        self.lineage = self.lineage.saturating_add(1);
        self.begin_lineage();
        self.primary_mark = Seq(0);
        self.survived = Seq(0);
        self.close_progress(out);
        after.discard = true;
    }

    /// Extends the deadlines of other members by the time for which this process was paused.
    fn discount_pause(&mut self, now: Mono) {
        let gap = now.since(self.seen_at);
        self.seen_at = self.seen_at.max(now);
        if self.view.as_ref().is_some_and(|view| gap > millis(view.settings.lease_ms) / 2) {
            self.follow.extend_deadlines(gap);
            self.grants.healthy_at = self.grants.healthy_at.plus(gap);
            if let Some(disk) = &mut self.disk {
                disk.extend_deadlines(gap);
            }
            if let Some(progress) = &mut self.progress {
                progress.extend_deadlines(gap);
            }
        }
    }
}
