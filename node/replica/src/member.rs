//! One data member of one shard: it follows, serves, freezes and hands over.
//!
//! [`MemberCore::handle`] takes in what happened, then [`MemberCore::advance`] does everything that the facts now allow, in
//! one order. No step waits inside: what was missed is seen again from the facts at the next input.
//!
//! | file | concept |
//! |---|---|
//! | `io` | inputs and outputs |
//! | `books` | as primary: acknowledgements, the mark, additions and removals |
//! | `serve` | as primary: streams to replicas, the release |
//! | `replica`, `follow` | as replica: whom to follow, what may be taken |
//! | `moves`, `import` | as primary: slots on their way to another shard, and to this one |
//! | `slots` | which slots are served, and which are emptied |
//! | `lease`, `grants` | leases from the ring's leader, and from replicas |
//! | `log` | what is held |
//! | `disk` | what its disk holds, and what may therefore be acknowledged |
//! | `leave` | a process that was asked to end |
//! | `status` | what tools and people see |

mod books;
mod disk;
mod follow;
mod grants;
mod import;
mod io;
mod lease;
mod leave;
mod log;
mod moves;
mod replica;
mod serve;
mod slots;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{
    Acks, BootId, Command, Holder, LONG_LEASE, MemberId, Position, Ring, Rule, Seq, Shard, ShardChange, ShardEpoch,
    ShardId,
};

use self::books::Books;
use self::disk::OwnDisk;
use self::follow::Follow;
use self::grants::Grants;
use self::import::{Imported, Released, Target};
use self::lease::Lease;
use self::leave::End;
use self::log::{Data, Log};
use self::moves::{Asked, Source};
use self::serve::Subscription;
use self::slots::{Departed, Leftovers, SharesOf};
use crate::time::millis;
use crate::wanted::Proposals;
use crate::{GateState, History, Mono, Phase};

pub use disk::{DiskAck, DiskDuty};
pub use io::*;

/// How long a successor waits for the release while the former primary still answers, although its lease is over. It is likely to release by
/// then, and no request of its clients has to fail: a script that has written may end until then.
const RELEASE_PATIENCE: Duration = Duration::from_secs(6);

/// What a [`MemberCore`] is told at its start.
#[derive(Clone, Debug)]
pub struct MemberCoreConfig {
    pub me: MemberId,
    /// New at each start of a process.
    pub boot: BootId,
    pub shard: ShardId,
    /// By how much two clocks may drift apart, in parts per million.
    pub drift_ppm: u32,
    /// What the data holds at the start, read from a disk; [`Held::default`] for nothing.
    pub held: Held,
}

/// A log: where its epochs began, and where it ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    pub history: History,
    pub end: Seq,
}

/// How a member stands to the data of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// Follows nobody: it serves, is retired, or has nobody to follow yet.
    None,
    /// Asked the primary for a stream.
    Asked,
    /// Receives a walk over all data.
    Walking,
    /// Receives the log.
    Following,
}

/// One data member's part in the protocol.
#[derive(Debug)]
pub struct MemberCore {
    me: Holder,
    shard_id: ShardId,
    drift_ppm: u32,
    view: Option<Arc<Ring>>,
    /// When the present epoch of the shard was first seen.
    epoch_seen_at: Mono,
    /// When each member of the shard was first seen in the in-sync set. `None` if it was there when this process first saw the shard.
    joined_at: BTreeMap<MemberId, Option<Mono>>,
    log: Log,
    /// None if the data is in memory alone.
    disk: Option<OwnDisk>,
    /// The highest epoch in which this member served or accepted a stream.
    accepted: ShardEpoch,
    /// Raised whenever data is discarded.
    lineage: u64,
    lease: Lease,
    long_lease: Duration,
    grants: Grants,
    /// From the start of an epoch that this member serves until it follows another primary.
    books: Option<Books>,
    /// Commands may run under the gate.
    executing: bool,
    /// [`Output::Barrier`] was asked for: commands may still run, although the gate says no more that they may.
    draining: bool,
    /// On which stream the release was sent.
    released_on: Option<StreamId>,
    /// Who released, for which epoch, and the last record of it.
    release: Option<(Holder, ShardEpoch, Position)>,
    follow: Follow,
    /// What the primary of the accepted epoch counts as committed.
    primary_mark: Seq,
    /// The highest sequence that this member executed as primary and that is known to be kept although it serves no more: its successor's mark has
    /// passed it, or the ring says that the handover is done.
    kept: Seq,
    subscriptions: BTreeMap<MemberId, Subscription>,
    source: Source,
    target: Target,
    leftovers: Leftovers,
    departed: Departed,
    /// What the last [`Output::Slots`] said.
    shares_of: Option<SharesOf>,
    /// None until somebody asked the process to end.
    end: Option<End>,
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
    /// What the streams of slot moves are to do.
    moves: Vec<Output>,
    /// An addition can shorten the lease (rule L2).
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
            books: None,
            executing: false,
            draining: false,
            released_on: None,
            release: None,
            follow: Follow::default(),
            primary_mark: Seq(0),
            kept: Seq(0),
            subscriptions: BTreeMap::new(),
            source: Source::default(),
            target: Target::default(),
            leftovers: Leftovers::default(),
            departed: Departed::default(),
            shares_of: None,
            end: None,
            is_retired: false,
            proposals: Proposals::default(),
            published: GateState::default(),
            seen_at: Mono::ZERO,
        }
    }

    /// Ends this part, and says what is held. In: where the log ends, now that nobody executes or applies anything any more. None where the data is
    /// that of no log: a part of a walk, or what was to be dropped.
    #[must_use]
    pub fn into_held(mut self, end: Seq) -> Option<Held> {
        // Not everything that was applied or executed was told.
        self.log.applied(end);
        if self.books.is_some() || self.draining {
            self.log.end = self.log.end.max(end);
        }
        let is_whole = self.log.data == Data::Whole && self.log.end == end;
        is_whole.then_some(Held { history: self.log.history, end })
    }

    /// Takes in what happened at `now`, and appends to `out` what is to be done.
    pub fn handle(&mut self, input: Input, now: Mono, out: &mut Vec<Output>) {
        self.forgive_a_pause(now);
        let mut after = AfterPublish::default();
        match input {
            Input::Ring(ring) => self.learn(ring, now),
            Input::Tick => {}
            Input::LogEnd(end) => {
                if self.executing || self.draining {
                    self.log.end = self.log.end.max(end);
                }
            }
            Input::LeaseGranted { ask, prev_over, is_long } => {
                if let Some(terms) = self.lease_terms() {
                    self.lease.granted(ask, prev_over, is_long, now, terms);
                }
            }
            Input::GrantAsked { stream, request } => self.on_grant_asked(stream, request, now, out),
            Input::Granted { from, epoch, asked_at } => self.on_granted(from, epoch, asked_at, now),
            Input::Leave => self.end = Some(End::Asked(now)),
            Input::Stay => self.end = Some(End::Withdrawn),
            Input::Loaded { held, boots, written_ms } => self.on_loaded(held, boots, written_ms),
            Input::Synced { lineage, seq } => self.on_synced(lineage, seq, out),
            Input::DiskStopped => self.on_disk_stopped(out),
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
            Input::Busy { stream, from } => {
                if let Some(books) = &mut self.books {
                    books.busy(from, stream, now);
                }
            }
            Input::Accepted { stream, epoch, start } => self.on_accepted(stream, epoch, start, now, &mut after, out),
            Input::Refused { stream, reason } => self.on_refused(stream, reason, now),
            Input::StreamLost { stream } => {
                if self.follow.heard(stream, now).is_some() {
                    self.follow.over(now);
                }
            }
            Input::Records { stream, epoch, entry_epoch, first, last, committed } => {
                self.on_records(stream, epoch, entry_epoch, (first, last), committed, now, out);
            }
            Input::Heartbeat { stream, epoch, end, committed } => {
                self.on_heartbeat(stream, epoch, end, committed, now, out);
            }
            Input::Applied { last } => self.on_applied(last, out),
            Input::WalkDone { stream, epoch, end, history } => self.on_walk_done(stream, epoch, end, history, now, out),
            Input::Discarded => self.on_discarded(out),
            Input::Release { stream, epoch, last } => self.on_release(stream, epoch, last, now),
            Input::MoveAsked { stream, from, to, slots, begun, epoch, at, kept_after, log_end } => {
                if self.executing {
                    self.log.end = self.log.end.max(log_end);
                }
                self.on_move_asked(slots, Asked { stream, from, to, begun, epoch, at, kept_after }, &mut after);
            }
            Input::MoveReached { stream, from, is_close } => self.on_move_reached(stream, from, is_close),
            Input::MoveLost { stream, from } => self.on_move_lost(stream, from),
            Input::Frozen { end } => self.on_frozen(end),
            Input::ImportAccepted { stream, start } => self.on_import_accepted(stream, start),
            Input::Imported { stream, position, is_whole, own } => {
                self.on_imported(stream, Imported { position, is_whole, own });
            }
            Input::MoveReleased { stream, epoch, version, last } => {
                self.on_move_released(stream, Released { epoch, version, last });
            }
            Input::ImportLost { stream } => self.on_import_lost(stream, now),
            Input::Emptied { is_done } => self.on_emptied(is_done, now),
        }
        self.advance(now, after, out);
    }

    /// Does everything that the facts allow.
    fn advance(&mut self, now: Mono, mut after: AfterPublish, out: &mut Vec<Output>) {
        if let Some(ring) = self.view.clone().filter(|_| !self.is_loading()) {
            self.mind_disk(&ring, now);
            let shard = ring.shards.get(&self.shard_id);
            match shard {
                _ if self.is_retired => self.retire(&mut after, out),
                Some(shard) => self.take_part(&ring, shard, now, &mut after, out),
                None => {}
            }
            // Slots are parked before the ring is asked for them: nothing is written there once that may pass (rule M6).
            self.share_slots(&ring, now, out);
            match shard {
                _ if self.is_retired => {}
                Some(shard) => self.propose(&ring, shard, now, &mut after.proposals),
                // The shard has yet to begin. Nobody has anything to do, but a process that is asked to end.
                None => self.want(self.tell_end(&ring).into_iter().collect(), now, &mut after.proposals),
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

    /// Does a member's part in a shard that is there.
    fn take_part(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish, out: &mut Vec<Output>) {
        self.pretend_to_have_served(shard, now);
        self.stop_if_deposed(shard, after);
        if !self.draining && self.log.data != Data::Discarding {
            self.serve_if_allowed(ring, shard, now, after, out);
            self.tend_streams(ring, shard, now, out);
            self.follow_primary(ring, shard, now, after, out);
        }
        self.count(shard, now);
        self.give_slots(ring, shard, now, after);
        self.take_slots(ring, shard, now, after);
        self.empty_leftovers(ring, shard, now, after);
        self.ask_for_lease(ring, shard, now, out);
        self.watch_primary(ring, shard, now, out);
    }

    fn learn(&mut self, ring: Arc<Ring>, now: Mono) {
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
                self.departed.note(&before.slots, &shard.slots, now);
            }
            if before.is_none_or(|before| shard.epoch != before.epoch) {
                self.epoch_seen_at = now;
                self.grants.healthy_at = now;
                self.lease.ask_at_once();
            }
            if let Some(books) = &mut self.books {
                books.see(&ring, shard, now);
            }
            self.grants.is_self_sufficient = ring.is_self_sufficient(shard);
            self.note_what_was_kept(shard);
        }
        // A serial that is below the next and not in the ring was given out and deleted again.
        let me = ring.members.get(&self.me.member);
        self.is_retired |= me.map_or(self.me.member < ring.next_serial, |member| !member.is_active());
        self.follow.hurry();
        self.view = Some(ring);
    }

    /// Notes how far a finished handover kept what this member executed. The successor began with a log that is a beginning of the one here, and the
    /// whole in-sync set holds that (rule 8). The successor's stream says the same, but perhaps only after this member is retired.
    fn note_what_was_kept(&mut self, shard: &Shard) {
        if let Some(start) = shard.kept_through
            && self.log.data == Data::Whole
            && self.log.history.is_prefix(start, self.log.end)
        {
            self.kept = self.kept.max(start.seq);
        }
    }

    /// Whether the shard's primary is this process.
    fn is_mine(&self, shard: &Shard) -> bool {
        shard.primary == self.me || (shard.primary.member == self.me.member && !Rule::RolesNameBoot.holds())
    }

    /// Whether this process serves the shard, by the newest ring that it knows.
    fn is_primary(&self, shard: &Shard) -> bool {
        self.is_mine(shard)
            && self.accepted == shard.epoch
            && self.books.as_ref().is_some_and(|books| books.epoch == shard.epoch)
    }

    /// Whether this process hands the shard over: it served in the epoch before, and the ring names it as the former primary.
    fn is_frozen(&self, shard: &Shard) -> bool {
        shard.pending_from == Some(self.me)
            && self
                .books
                .as_ref()
                .is_some_and(|books| books.epoch.next() == shard.epoch && self.accepted == books.epoch)
    }

    /// Only where a test dropped the rule: a member hands over what was never handed to it.
    fn pretend_to_have_served(&mut self, shard: &Shard, now: Mono) {
        let before = ShardEpoch(shard.epoch.0.saturating_sub(1));
        let named = shard.pending_from == Some(self.me) && self.books.is_none() && self.accepted < before;
        if named && !Rule::OneHandoverAtATime.holds() {
            self.accepted = before;
            self.books = Some(Books::open(before, self.log.end, shard, now));
        }
    }

    /// Stops executing once this process is not the primary any more. Only a later epoch that names it lets it execute again (`freeze` in the
    /// protocol).
    fn stop_if_deposed(&mut self, shard: &Shard, after: &mut AfterPublish) {
        if self.executing && !self.is_primary(shard) {
            self.executing = false;
            self.draining = true;
            after.barrier = true;
        }
    }

    /// Activation (`activate` in the protocol).
    fn serve_if_allowed(
        &mut self,
        ring: &Ring,
        shard: &Shard,
        now: Mono,
        after: &mut AfterPublish,
        out: &mut Vec<Output>,
    ) {
        let already = self.books.as_ref().is_some_and(|books| books.epoch == shard.epoch);
        if !self.is_mine(shard) || already || self.accepted > shard.epoch || !self.log.is_quiet() {
            return;
        }
        match shard.recovered_at {
            Some(start) if start.seq == Seq(0) && !self.log.is_empty() => return self.discard(after, out),
            Some(start) if start != self.log.position() => return,
            _ if self.log.data != Data::Whole => return,
            _ => {}
        }
        if !self.may_succeed(ring, shard, now) {
            return;
        }
        self.unfollow(out);
        self.close_books(out);
        let start = self.log.position();
        self.log.history.begin(shard.epoch, start.seq.next());
        self.accepted = shard.epoch;
        self.books = Some(Books::open(shard.epoch, start.seq, shard, now));
        self.executing = true;
        self.release = None;
        self.released_on = None;
        self.lease.ask_at_once();
        out.push(Output::Serve { epoch: shard.epoch, start });
    }

    /// Whether the former primary is out of the way (rules 7, 10 and L5).
    fn may_succeed(&self, ring: &Ring, shard: &Shard, now: Mono) -> bool {
        let grant_is_over = now >= self.grants.given_until || !Rule::PromotedOutwaitsGrant.holds();
        let Some(former) = shard.pending_from else { return grant_is_over };
        if !Rule::SuccessorWaits.holds() {
            return true;
        }
        if let Some((from, epoch, last)) = self.release {
            let has_tail = self.log.position() == last || !Rule::ReleaseNeedsTail.holds();
            // Only a member that served in the epoch before releases: the one that the handover names (rule 9).
            if epoch == shard.epoch && from == former && has_tail {
                return true;
            }
        }
        let former_answers = self.follow.hears(former, now, millis(ring.settings.failover_after_ms));
        let waited = now.since(self.epoch_seen_at) > RELEASE_PATIENCE;
        grant_is_over && self.lease.previous_is_over(shard.epoch) && (waited || !former_answers)
    }

    /// Counts acknowledgements, while the lease says that nobody else does.
    fn count(&mut self, shard: &Shard, now: Mono) {
        let vouched = self.vouched(Rule::CommitFollowsSync);
        let is_leased = now < self.lease_until(shard);
        if let Some(books) = &mut self.books {
            books.watch(self.log.end, now);
            if is_leased {
                books.count(self.me, shard, self.log.end, vouched);
            }
        }
    }

    /// Asks the ring for what this member wants of it.
    fn propose(&mut self, ring: &Ring, shard: &Shard, now: Mono, out: &mut Vec<Output>) {
        let mut changes = Vec::new();
        // After a newer process of this member was announced, the replicas may follow that one: their silence here says nothing about them.
        if self.is_primary(shard)
            && !ring.is_superseded(self.me)
            && let Some(books) = &mut self.books
        {
            let lag_max = millis(ring.settings.copy_lag_ms_max);
            let remove = books.to_remove(self.me, ring, shard, now, lag_max);
            if !Rule::RemovalSeenCommitted.holds() {
                books.count_as_removed(&remove);
            }
            let may_begin = books.review_addition(ring, now, lag_max, millis(ring.settings.lease_ms) / 4);
            if may_begin && remove.is_empty() {
                books.begin_addition(self.shard_id, ring, shard, now, lag_max);
            }
            changes.extend(remove.into_iter().map(ShardChange::Remove));
            changes.extend(books.addition());
            // The former primary cannot be retired before the handover is done: it first hears that its writes were kept.
            if shard.pending_from.is_some() && books.start_is_committed() {
                let epoch = self.log.history.epoch_at(books.start()).unwrap_or_default();
                changes.push(ShardChange::HandoverDone { start: Position { epoch, seq: books.start() } });
            }
        }
        changes.extend(self.end_of_freeze(ring, now));
        changes.extend(self.hand_over(ring, shard, now).or_else(|| self.hand_over_for_disk(ring, shard, now)));
        let of_shard = changes.into_iter().filter_map(|change| Command::on_shard(ring, self.shard_id, change));
        let others = [self.open_take(), self.tell_end(ring), self.tell_withdrawal(ring, shard)];
        self.want(of_shard.chain(others.into_iter().flatten()).collect(), now, out);
    }

    /// Asks the ring for all of this, and for nothing else any more.
    fn want(&mut self, commands: Vec<Command>, now: Mono, out: &mut Vec<Output>) {
        self.proposals.want(commands, now, |command| out.push(Output::Propose(command)));
    }

    /// Gives up every role for good, and then the data.
    fn retire(&mut self, after: &mut AfterPublish, out: &mut Vec<Output>) {
        if self.executing {
            self.executing = false;
            self.draining = true;
            after.barrier = true;
        }
        self.kept = self.kept.max(self.replica_mark());
        if let Some(books) = &self.books {
            // The primary of a shard that is no more hears from no successor.
            self.kept = self.kept.max(books.committed);
        }
        self.unfollow(out);
        self.close_books(out);
        self.refuse_all(out);
        self.give_no_more(after);
        self.import_no_more(after);
        if self.draining || self.log.data == Data::Discarding || !self.log.is_quiet() || self.log.is_empty() {
            return;
        }
        // The lineage stays: nothing is executed here any more, and what was and is kept may still be answered.
        self.log.data = Data::Discarding;
        self.begin_lineage();
        after.discard = true;
    }

    /// Begins to drop all data. The caller has checked that this process is outside the in-sync set, or alone in an epoch that starts empty.
    fn discard(&mut self, after: &mut AfterPublish, out: &mut Vec<Output>) {
        self.log.data = Data::Discarding;
        self.lineage = self.lineage.saturating_add(1);
        self.begin_lineage();
        self.primary_mark = Seq(0);
        self.kept = Seq(0);
        self.close_books(out);
        after.discard = true;
    }

    fn gate_state_at(&self, now: Mono) -> GateState {
        let lineage = self.lineage;
        let idle =
            GateState { lineage, replica_mark: self.kept, disk_is_stopped: self.disk_hangs(), ..GateState::default() };
        if self.is_retired {
            return GateState { phase: Phase::Retired, ..idle };
        }
        let Some(ring) = &self.view else { return idle };
        let Some(shard) = ring.shards.get(&self.shard_id) else { return idle };
        let idle = GateState { acks: if self.syncs_first() { Acks::InSync } else { ring.settings.acks }, ..idle };
        if let Some(books) = &self.books {
            let unfrozen = self.is_frozen(shard) && self.unfreezes_by_timer(ring, now);
            let phase = match () {
                () if (self.is_primary(shard) && self.executing) || unfrozen => Some(Phase::Primary),
                () if self.is_frozen(shard) => Some(Phase::Frozen),
                () => None,
            };
            if let Some(phase) = phase {
                let disk_is_stopped = self.disk_refuses_writes();
                return GateState {
                    phase,
                    disk_is_stopped,
                    reads_wait_for_nobody: disk_is_stopped && books.needed(self.me, shard).next().is_none(),
                    epoch: books.epoch,
                    lease_until: self.lease_until(shard),
                    committed: books.committed,
                    writes_refused: disk_is_stopped || shard.in_sync.len() < usize::from(ring.settings.min_in_sync),
                    ..idle
                };
            }
        }
        if shard.primary.member == self.me.member {
            return GateState { phase: Phase::Pending, epoch: shard.epoch, ..idle };
        }
        // A replica stays one while it looks for its stream again: what its mark has passed stays so.
        if self.accepted == shard.epoch && self.log.data == Data::Whole && self.books.is_none() {
            return GateState {
                phase: Phase::Replica,
                epoch: self.accepted,
                replica_mark: self.replica_mark().max(self.kept),
                fresh_until: self.fresh_until(ring, shard),
                ..idle
            };
        }
        idle
    }

    /// Only where a test dropped the rule that a commit alone ends a freeze.
    fn unfreezes_by_timer(&self, ring: &Ring, now: Mono) -> bool {
        !Rule::UnfreezeByCommit.holds() && now.since(self.epoch_seen_at) > millis(ring.settings.lease_ms) / 4
    }

    /// Extends the deadlines of others by the time for which this process did not run.
    fn forgive_a_pause(&mut self, now: Mono) {
        let gap = now.since(self.seen_at);
        self.seen_at = self.seen_at.max(now);
        if self.view.as_ref().is_some_and(|view| gap > millis(view.settings.lease_ms) / 2) {
            self.follow.forgive(gap);
            self.grants.healthy_at = self.grants.healthy_at.plus(gap);
            if let Some(disk) = &mut self.disk {
                disk.forgive(gap);
            }
            if let Some(books) = &mut self.books {
                books.forgive(gap);
            }
        }
    }
}
