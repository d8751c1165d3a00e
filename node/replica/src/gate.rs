//! The gate, which serving threads consult to decide whether a command may run and whether its reply may be sent.
//!
//! One thread publishes the state of the [`crate::MemberCore`]. Any number of threads query it with a few atomic loads,
//! without blocking. The caller is responsible for suspending commands, withholding replies and waking both.
//!
//! A command takes a [`Ticket`], then calls [`Gate::may_execute`] while it holds its lane. Its reply is withheld until
//! [`Gate::answer`] returns `Send` for the last log record written in the lanes that it touched. Safety depends on
//! checking a primary's lease *when the reply is sent*, because a thread may pause between any two instructions. A
//! replica's read lease counts when the read is executed (rule R1).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ringmaster_ring::{Acks, Rule, Seq, ShardEpoch};

use crate::Mono;

/// What a member may do with its shard's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// Has no role, or does not follow a primary yet. Other members serve the shard.
    #[default]
    Idle,
    /// The ring names this member as primary, but it does not serve yet. Requests wait.
    Pending,
    /// Serves the shard while its lease is valid.
    Primary,
    /// Has stopped for a handover, and its successor does not serve yet: requests wait.
    Frozen,
    /// Replicates from the primary of the current epoch.
    Replica,
    /// Holds no data and never gets a role again.
    Retired,
}

/// The state that the serving threads act on. It is published atomically, so they never see a partial update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GateState {
    pub phase: Phase,
    /// The epoch (one primary's term of office) that this member serves or is about to serve. On a replica, the epoch
    /// of the replication stream that it accepted.
    pub epoch: ShardEpoch,
    /// The end of this epoch's lease: it is valid before, not at, this time.
    pub lease_until: Mono,
    /// The highest log sequence number that every in-sync replica is known to hold in this epoch. The primary sends it
    /// to its replicas.
    pub committed: Seq,
    /// On a replica, the last log record that it holds and that its primary has reported as committed. On a former
    /// primary, the last of its own writes that is known to have survived the change of primary.
    pub replica_mark: Seq,
    /// Incremented whenever the data is discarded, or the shard resumes from a stale copy. Sequence numbers from before
    /// and after that cannot be compared.
    pub lineage: u64,
    /// There are fewer in-sync copies than `minInSync`, or writes would wait for a disk that has stopped.
    pub writes_refused: bool,
    /// Writes would wait for a disk that has stopped, or no disk of the shard would store them. On a former primary: its
    /// last writes have waited too long for the disk.
    pub disk_is_stopped: bool,
    /// The disk has stopped and there is no other copy. Reads then return unsynced writes instead of waiting for the
    /// sync, and the clients that sent those writes are disconnected.
    pub reads_uncommitted: bool,
    /// Until when a replica may answer READONLY reads.
    pub fresh_until: Mono,
    /// The end of a replica's read lease.
    pub read_until: Mono,
    pub acks: Acks,
}

impl Default for GateState {
    fn default() -> Self {
        Self {
            phase: Phase::Idle,
            epoch: ShardEpoch(0),
            lease_until: Mono::ZERO,
            committed: Seq(0),
            replica_mark: Seq(0),
            lineage: 0,
            writes_refused: false,
            disk_is_stopped: false,
            reads_uncommitted: false,
            fresh_until: Mono::ZERO,
            read_until: Mono::ZERO,
            acks: Acks::InSync,
        }
    }
}

/// The kind of access that a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
    /// A read on a connection that asked for READONLY: a replica may answer it.
    ReplicaRead,
    /// A read that must not be stale. The primary may answer it, or a replica with a read lease. The time by which it
    /// is admitted must have been read after the request arrived.
    AnyCopyRead,
}

/// Whether a command may run now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Yes,
    /// The command was not executed. Retry after the next [`Gate::publish`].
    Park,
    /// Redirect: another member serves this shard.
    Elsewhere,
    /// Too few copies are in sync for a write, or [the disk has stopped](Gate::disk_is_stopped).
    Refused,
}

/// Records the member's role when a command was executed. The gate uses it to decide whether the reply may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    pub epoch: ShardEpoch,
    pub lineage: u64,
    pub kind: TicketKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TicketKind {
    Write,
    Read,
    /// A read after which the lease was still valid, so no other member was serving while it ran. Its reply stays
    /// correct if the data that it saw is committed. It waits for that commit like a write, and a role change does not
    /// force it to run again.
    LeasedRead,
    ReplicaRead,
}

impl Ticket {
    /// Downgrades a write ticket to a read if the command wrote nothing, so that it can be executed again.
    #[must_use]
    pub fn wrote(self, wrote: bool) -> Self {
        match (self.kind, wrote) {
            (TicketKind::Write, false) => Self { kind: TicketKind::Read, ..self },
            _ => self,
        }
    }
}

/// Whether the reply to an executed command may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Send,
    /// Withhold the reply, and check again after the next [`Gate::publish`].
    Wait,
    /// The reply can no longer be sent, and the command had no effect. Execute it again as a new request.
    Rerun,
    /// The command had an effect, and it is unknown whether that effect survived. Close the connection.
    Close,
}

/// A member's role and lease, shared with the serving threads. Only one thread publishes.
#[derive(Debug)]
pub struct Gate {
    /// The phase, the flags, the epoch and the low bits of `lineage`, in one word: see [`PackedRole`].
    role: AtomicU64,
    lease_until: AtomicU64,
    committed: AtomicU64,
    replica_mark: AtomicU64,
    lineage: AtomicU64,
    fresh_until: AtomicU64,
    read_until: AtomicU64,
    /// Set by the serving threads: see [`Gate::record_reader`].
    has_readers: AtomicBool,
}

impl Default for Gate {
    /// An idle gate, which admits no commands.
    fn default() -> Self {
        let state = GateState::default();
        Self {
            role: AtomicU64::new(PackedRole::of(&state).0),
            lease_until: AtomicU64::new(0),
            committed: AtomicU64::new(0),
            replica_mark: AtomicU64::new(0),
            lineage: AtomicU64::new(0),
            fresh_until: AtomicU64::new(0),
            read_until: AtomicU64::new(0),
            has_readers: AtomicBool::new(false),
        }
    }
}

impl Gate {
    /// Takes a ticket for a command that is about to run. If the role changes before the command runs, its reply is
    /// withheld or it runs again.
    #[inline]
    #[must_use]
    pub fn ticket(&self, access: Access) -> Ticket {
        let role = PackedRole(self.role.load(Ordering::Acquire));
        let lineage = self.lineage.load(Ordering::Acquire);
        let kind = match access {
            Access::Write => TicketKind::Write,
            Access::ReplicaRead | Access::AnyCopyRead if role.state() == State::Is(Phase::Replica) => {
                TicketKind::ReplicaRead
            }
            Access::Read | Access::ReplicaRead | Access::AnyCopyRead => TicketKind::Read,
        };
        Ticket { epoch: role.epoch(), lineage, kind }
    }

    /// Whether a command may run. Call this while holding the command's lanes: then, once the I/O driver has locked and
    /// released every lane, no command is still running under an earlier state.
    #[inline]
    #[must_use]
    pub fn may_execute(&self, access: Access, now: Mono) -> Admission {
        self.admit(access, now, PackedRole::WRITES_REFUSED)
    }

    /// Like [`may_execute`](Self::may_execute), for a client's request that must reach a disk. It also refuses a write
    /// that no disk would store (rule D10). Expiry, eviction and flushes continue then, because they make room.
    #[inline]
    #[must_use]
    pub fn may_store(&self, access: Access, now: Mono) -> Admission {
        self.admit(access, now, PackedRole::WRITES_REFUSED | PackedRole::DISK_IS_STOPPED)
    }

    /// Any of the flags in `refusing` refuses a write.
    #[inline]
    fn admit(&self, access: Access, now: Mono, refusing: u64) -> Admission {
        let role = PackedRole(self.role.load(Ordering::Acquire));
        match role.state() {
            State::Changing | State::Is(Phase::Pending | Phase::Frozen) => Admission::Park,
            State::Is(Phase::Primary) => {
                if access == Access::Write && role.0 & refusing != 0 {
                    Admission::Refused
                } else if now.0 < self.lease_until.load(Ordering::Acquire) {
                    Admission::Yes
                } else {
                    Admission::Park
                }
            }
            State::Is(Phase::Replica) => {
                let may_read = match access {
                    Access::Read | Access::Write => false,
                    Access::ReplicaRead => now.0 < self.fresh_until.load(Ordering::Acquire),
                    Access::AnyCopyRead => {
                        now.0 < self.read_until.load(Ordering::Acquire) || !Rule::ReadsNeedLease.holds()
                    }
                };
                if may_read { Admission::Yes } else { Admission::Elsewhere }
            }
            State::Is(Phase::Idle | Phase::Retired) => Admission::Elsewhere,
        }
    }

    /// Whether the reply to the command executed under `ticket` may be sent. `after` is the last log record written in
    /// the lanes that the command touched. `now` must be read after the execution.
    #[must_use]
    pub fn answer(&self, ticket: &Ticket, after: Seq, now: Mono) -> Answer {
        self.snapshot(now).answer(ticket, after)
    }

    /// Reads the state that [`answer`](Self::answer) needs, once for several replies that are sent together. `now` must
    /// be read after all their commands were executed.
    #[must_use]
    pub fn snapshot(&self, now: Mono) -> GateSnapshot {
        let role = PackedRole(self.role.load(Ordering::Acquire));
        let lineage = self.lineage.load(Ordering::Acquire);
        let leased = now.0 < self.lease_until.load(Ordering::Acquire) || !Rule::LeaseAtFlush.holds();
        let committed = self.committed.load(Ordering::Acquire);
        let replica_mark = self.replica_mark.load(Ordering::Acquire);
        let fresh = now.0 < self.fresh_until.load(Ordering::Acquire);
        // If the role has changed meanwhile, these values may mix two states. Replies then wait, and are woken after
        // `publish`.
        let role = if self.role.load(Ordering::Relaxed) == role.0 { role } else { role.changing() };
        GateSnapshot { role, lineage, leased, committed, replica_mark, fresh }
    }

    /// Whether this member replies to writes right after executing them, without waiting for replicas to acknowledge.
    #[must_use]
    pub fn acks_at_primary(&self) -> bool {
        PackedRole(self.role.load(Ordering::Acquire)).acks_at_primary()
    }

    /// Records a request for [`Access::AnyCopyRead`]. A replica asks for read leases only while it has such requests.
    #[inline]
    pub fn record_reader(&self) {
        // Load first, so that most reads do not write to a shared cache line.
        if !self.has_readers.load(Ordering::Relaxed) {
            self.has_readers.store(true, Ordering::Relaxed);
        }
    }

    /// Whether [`Self::record_reader`] was called since the last call.
    #[must_use]
    pub fn take_readers(&self) -> bool {
        self.has_readers.swap(false, Ordering::Relaxed)
    }

    /// See [`Phase::Primary`].
    #[inline]
    #[must_use]
    pub fn is_primary(&self) -> bool {
        matches!(PackedRole(self.role.load(Ordering::Acquire)).state(), State::Is(Phase::Primary))
    }

    /// See [`Phase::Retired`].
    #[must_use]
    pub fn is_retired(&self) -> bool {
        matches!(PackedRole(self.role.load(Ordering::Acquire)).state(), State::Is(Phase::Retired))
    }

    /// See [`GateState::disk_is_stopped`].
    #[must_use]
    pub fn disk_is_stopped(&self) -> bool {
        PackedRole(self.role.load(Ordering::Acquire)).disk_is_stopped()
    }

    /// An opaque number that changes with the phase or the epoch, and when the data is discarded. While a new role is
    /// being published, it differs from both the old and the new value.
    #[must_use]
    pub fn role(&self) -> u64 {
        self.role.load(Ordering::Acquire)
    }

    /// The last committed log record, which a primary reports to its replicas. See [`GateState::committed`].
    #[must_use]
    pub fn committed(&self) -> Seq {
        Seq(self.committed.load(Ordering::Acquire))
    }

    /// On a replica, the last local record that the primary has committed. See [`GateState::replica_mark`].
    #[must_use]
    pub fn replica_mark(&self) -> Seq {
        Seq(self.replica_mark.load(Ordering::Acquire))
    }

    /// Makes `state` visible to the serving threads. Call from one thread only. Returns whether waiting commands and
    /// withheld replies must be woken to check the gate again.
    #[must_use = "those who wait ask again only when woken"]
    pub fn publish(&self, state: &GateState) -> bool {
        let GateState {
            phase: _,
            epoch: _,
            lease_until,
            committed,
            replica_mark,
            lineage,
            writes_refused: _,
            disk_is_stopped: _,
            reads_uncommitted: _,
            fresh_until,
            read_until,
            acks: _,
        } = *state;
        let role = PackedRole::of(state);
        let before = PackedRole(self.role.load(Ordering::Relaxed));
        if role != before {
            // Readers compare the role before and after their loads, so they never combine a new value with the old
            // role.
            self.role.store(role.changing().0, Ordering::Release);
        }
        let mut changed = role != before;
        changed |= self.lease_until.swap(lease_until.0, Ordering::AcqRel) != lease_until.0;
        changed |= self.committed.swap(committed.0, Ordering::AcqRel) != committed.0;
        changed |= self.replica_mark.swap(replica_mark.0, Ordering::AcqRel) != replica_mark.0;
        self.lineage.store(lineage, Ordering::Release);
        // Extending `fresh_until` unblocks no waiting reply. Clearing it does, because waiting reads are then
        // redirected.
        let was_fresh = self.fresh_until.swap(fresh_until.0, Ordering::AcqRel) != 0;
        changed |= was_fresh && fresh_until.0 == 0;
        // Nothing waits for a read lease: without one, a read goes to the primary.
        self.read_until.store(read_until.0, Ordering::Release);
        self.role.store(role.0, Ordering::Release);
        changed
    }
}

/// The gate's state at one instant.
#[derive(Clone, Copy)]
pub struct GateSnapshot {
    role: PackedRole,
    lineage: u64,
    leased: bool,
    committed: u64,
    replica_mark: u64,
    fresh: bool,
}

impl GateSnapshot {
    /// Upgrades a read's ticket to [`TicketKind::LeasedRead`] if the lease of its epoch is valid. Call this for every
    /// withheld reply as soon as it is produced, because the lease may expire later.
    pub fn record_lease(&self, ticket: &mut Ticket) {
        let is_same_role = (self.role.epoch(), self.lineage) == (ticket.epoch, ticket.lineage);
        let served = matches!(self.role.state(), State::Is(Phase::Primary | Phase::Frozen));
        if ticket.kind == TicketKind::Read && self.leased && served && is_same_role {
            ticket.kind = TicketKind::LeasedRead;
        }
    }

    /// Like [`Gate::answer`], at the time of this snapshot.
    #[inline(always)]
    #[must_use]
    pub fn answer(&self, ticket: &Ticket, after: Seq) -> Answer {
        use TicketKind::{LeasedRead, Read, ReplicaRead, Write};
        let Self { role, lineage, leased, committed, replica_mark, fresh } = *self;
        let mut ticket = *ticket;
        self.record_lease(&mut ticket);
        let send_if = |condition| if condition { Answer::Send } else { Answer::Wait };
        let abandon = if ticket.kind == Write { Answer::Close } else { Answer::Rerun };
        match (ticket.kind, role.state()) {
            (_, State::Changing) => Answer::Wait,
            _ if lineage != ticket.lineage => abandon,
            // No other copy can take over, so the write would block its connection until the disk works again.
            (Write, State::Is(Phase::Primary)) if after.0 > committed && role.reads_uncommitted() => Answer::Close,
            (Write | LeasedRead, State::Is(Phase::Primary)) => {
                let is_gated = ticket.kind == Write || (Rule::ReadsAreGated.holds() && !role.reads_uncommitted());
                send_if(leased && (after.0 <= committed || role.acks_at_primary() || !is_gated))
            }
            // During a handover, this member's commands precede everything that the new primary executes.
            (Write | LeasedRead, State::Is(Phase::Frozen)) => send_if(leased && after.0 <= committed),
            // A former primary learns which of its writes survived from the new primary or from the ring (rule 8).
            (Write | LeasedRead, State::Is(Phase::Replica | Phase::Idle | Phase::Pending)) => {
                let has_survived = after.0 <= replica_mark;
                // The new primary's disk may have stopped too, and then `replica_mark` does not advance.
                if !has_survived && role.disk_is_stopped() { abandon } else { send_if(has_survived) }
            }
            // A retired member follows no primary, so its `replica_mark` no longer advances.
            (Write | LeasedRead, State::Is(Phase::Retired)) if after.0 <= replica_mark => Answer::Send,
            // The next lease in this epoch will prove that no other member has served meanwhile.
            (Read, State::Is(Phase::Primary)) if role.epoch() == ticket.epoch => Answer::Wait,
            (ReplicaRead, State::Is(Phase::Replica)) if role.epoch() == ticket.epoch && fresh => {
                send_if(after.0 <= replica_mark)
            }
            (Write | LeasedRead | Read | ReplicaRead, _) => abandon,
        }
    }
}

/// Bit layout: phase (3 bits), writes refused (1), acks at the primary (1), disk stopped (1), reads uncommitted (1),
/// low bits of [`GateState::lineage`] (9), epoch (48).
#[derive(Clone, Copy, PartialEq, Eq)]
struct PackedRole(u64);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Is(Phase),
    /// A new role is being published.
    Changing,
}

impl PackedRole {
    const PHASE: u64 = 0b111;
    const CHANGING: u64 = 7;
    const WRITES_REFUSED: u64 = 1 << 3;
    const ACKS_AT_PRIMARY: u64 = 1 << 4;
    const DISK_IS_STOPPED: u64 = 1 << 5;
    const READS_UNCOMMITTED: u64 = 1 << 6;
    const LINEAGE_SHIFT: u32 = 7;
    const LINEAGE_MASK: u64 = (1 << 9) - 1;
    const EPOCH_SHIFT: u32 = 16;
    const EPOCH_MASK: u64 = (1 << 48) - 1;

    fn of(state: &GateState) -> Self {
        let phase = match state.phase {
            Phase::Idle => 0,
            Phase::Pending => 1,
            Phase::Primary => 2,
            Phase::Frozen => 3,
            Phase::Replica => 4,
            Phase::Retired => 5,
        };
        let refused = if state.writes_refused { Self::WRITES_REFUSED } else { 0 };
        let acks = if state.acks == Acks::Primary { Self::ACKS_AT_PRIMARY } else { 0 };
        let lineage = (state.lineage & Self::LINEAGE_MASK) << Self::LINEAGE_SHIFT;
        let epoch = (state.epoch.0 & Self::EPOCH_MASK) << Self::EPOCH_SHIFT;
        let stopped = if state.disk_is_stopped { Self::DISK_IS_STOPPED } else { 0 };
        let reads = if state.reads_uncommitted { Self::READS_UNCOMMITTED } else { 0 };
        Self(phase | refused | acks | stopped | reads | lineage | epoch)
    }

    fn changing(self) -> Self {
        Self(self.0 | Self::CHANGING)
    }

    fn state(self) -> State {
        match self.0 & Self::PHASE {
            0 => State::Is(Phase::Idle),
            1 => State::Is(Phase::Pending),
            2 => State::Is(Phase::Primary),
            3 => State::Is(Phase::Frozen),
            4 => State::Is(Phase::Replica),
            5 => State::Is(Phase::Retired),
            _ => State::Changing,
        }
    }

    fn epoch(self) -> ShardEpoch {
        ShardEpoch(self.0 >> Self::EPOCH_SHIFT)
    }

    fn disk_is_stopped(self) -> bool {
        self.0 & Self::DISK_IS_STOPPED != 0
    }

    fn reads_uncommitted(self) -> bool {
        self.0 & Self::READS_UNCOMMITTED != 0
    }

    fn acks_at_primary(self) -> bool {
        self.0 & Self::ACKS_AT_PRIMARY != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASED: Mono = Mono(100);
    const NOW: Mono = Mono(50);

    fn primary() -> GateState {
        GateState {
            phase: Phase::Primary,
            epoch: ShardEpoch(3),
            lease_until: LEASED,
            committed: Seq(10),
            ..GateState::default()
        }
    }

    fn gate(state: GateState) -> Gate {
        let gate = Gate::default();
        assert!(gate.publish(&state));
        gate
    }

    #[test]
    fn a_reply_is_sent_under_a_lease_once_its_sequence_is_committed() {
        let gate = gate(primary());
        for access in [Access::Read, Access::Write] {
            let ticket = gate.ticket(access);
            assert_eq!(gate.may_execute(access, NOW), Admission::Yes);
            assert_eq!(gate.answer(&ticket, Seq(10), NOW), Answer::Send);
            assert_eq!(gate.answer(&ticket, Seq(11), NOW), Answer::Wait, "not committed");
            assert_eq!(gate.answer(&ticket, Seq(10), LEASED), Answer::Wait, "the lease has ended at this instant");
            assert_eq!(gate.may_execute(access, LEASED), Admission::Park);
        }
    }

    #[test]
    fn acks_at_the_primary_need_a_lease_and_nothing_else() {
        let gate = gate(GateState { acks: Acks::Primary, ..primary() });
        let ticket = gate.ticket(Access::Write);
        assert_eq!(gate.answer(&ticket, Seq(99), NOW), Answer::Send);
        assert_eq!(gate.answer(&ticket, Seq(99), LEASED), Answer::Wait);
    }

    #[test]
    fn a_frozen_primary_parks_commands_and_answers_what_is_committed() {
        let gate = gate(primary());
        let write = gate.ticket(Access::Write);
        let read = gate.ticket(Access::Read);
        assert!(gate.publish(&GateState { phase: Phase::Frozen, ..primary() }));
        assert_eq!(gate.may_execute(Access::Write, NOW), Admission::Park);
        for ticket in [write, read] {
            assert_eq!(gate.answer(&ticket, Seq(10), NOW), Answer::Send);
            assert_eq!(gate.answer(&ticket, Seq(11), NOW), Answer::Wait);
        }
        assert_eq!(gate.answer(&read, Seq(10), LEASED), Answer::Rerun, "another member may have served meanwhile");
    }

    #[test]
    fn a_former_primary_answers_writes_by_what_its_successor_committed() {
        let gate = gate(primary());
        let write = gate.ticket(Access::Write);
        let replica =
            GateState { phase: Phase::Replica, epoch: ShardEpoch(4), replica_mark: Seq(11), ..GateState::default() };
        assert!(gate.publish(&replica));
        assert_eq!(gate.answer(&write, Seq(12), NOW), Answer::Wait);
        assert_eq!(gate.answer(&write, Seq(11), NOW), Answer::Send);
        assert_eq!(gate.may_execute(Access::Write, NOW), Admission::Elsewhere);
    }

    #[test]
    fn a_leased_read_is_answered_like_a_write_and_an_unleased_read_runs_again() {
        let gate = gate(primary());
        let mut leased = gate.ticket(Access::Read);
        let mut late = gate.ticket(Access::Read);
        gate.snapshot(NOW).record_lease(&mut leased);
        gate.snapshot(LEASED).record_lease(&mut late);
        let replica =
            GateState { phase: Phase::Replica, epoch: ShardEpoch(4), replica_mark: Seq(11), ..GateState::default() };
        assert!(gate.publish(&replica));
        assert_eq!(gate.answer(&leased, Seq(11), NOW), Answer::Send);
        assert_eq!(gate.answer(&leased, Seq(12), NOW), Answer::Wait);
        assert_eq!(gate.answer(&late, Seq(11), NOW), Answer::Rerun);
        assert!(gate.publish(&GateState { lineage: 1, ..replica }));
        assert_eq!(gate.answer(&leased, Seq(11), NOW), Answer::Rerun, "what it saw is gone");
    }

    #[test]
    fn a_retired_member_answers_surviving_writes_and_closes_the_other_connections() {
        let gate = gate(primary());
        let write = gate.ticket(Access::Write);
        let read = gate.ticket(Access::Read);
        assert!(gate.publish(&GateState { phase: Phase::Retired, replica_mark: Seq(11), ..GateState::default() }));
        assert_eq!(gate.answer(&write, Seq(11), NOW), Answer::Send);
        assert_eq!(gate.answer(&write, Seq(12), NOW), Answer::Close);
        assert_eq!(gate.answer(&read, Seq(1), NOW), Answer::Rerun);
    }

    #[test]
    fn a_write_whose_data_was_discarded_closes_its_connection_and_a_read_runs_again() {
        let gate = gate(primary());
        let write = gate.ticket(Access::Write);
        let read = gate.ticket(Access::Read);
        // The role is unchanged, but the data was discarded, so new sequence numbers are unrelated to old ones.
        assert!(gate.publish(&GateState { lineage: 1, ..primary() }));
        assert_eq!(gate.answer(&write, Seq(1), NOW), Answer::Close);
        assert_eq!(gate.answer(&read, Seq(1), NOW), Answer::Rerun);
        assert_eq!(gate.answer(&write.wrote(false), Seq(1), NOW), Answer::Rerun, "it wrote nothing");
    }

    #[test]
    fn a_read_of_an_earlier_epoch_runs_again_even_if_this_member_serves_again() {
        let gate = gate(primary());
        let write = gate.ticket(Access::Write);
        let read = gate.ticket(Access::Read);
        assert!(gate.publish(&GateState { epoch: ShardEpoch(5), ..primary() }));
        assert_eq!(gate.answer(&read, Seq(1), NOW), Answer::Rerun);
        assert_eq!(gate.answer(&write, Seq(1), NOW), Answer::Send, "its effect is in the log that is served");
    }

    #[test]
    fn a_replica_answers_fresh_readonly_reads_of_what_is_committed() {
        let state = GateState {
            phase: Phase::Replica,
            epoch: ShardEpoch(3),
            replica_mark: Seq(5),
            fresh_until: Mono(60),
            ..GateState::default()
        };
        let gate = gate(state);
        let ticket = gate.ticket(Access::ReplicaRead);
        assert_eq!(gate.may_execute(Access::ReplicaRead, NOW), Admission::Yes);
        assert_eq!(gate.may_execute(Access::Read, NOW), Admission::Elsewhere);
        assert_eq!(gate.may_execute(Access::ReplicaRead, Mono(60)), Admission::Elsewhere, "not fresh");
        assert_eq!(gate.answer(&ticket, Seq(5), NOW), Answer::Send);
        assert_eq!(gate.answer(&ticket, Seq(6), NOW), Answer::Wait);
        assert_eq!(gate.answer(&ticket, Seq(5), Mono(60)), Answer::Rerun);
    }

    #[test]
    fn a_read_lease_counts_at_the_execution_and_the_reply_waits_for_the_commit() {
        let replica = GateState {
            phase: Phase::Replica,
            replica_mark: Seq(5),
            fresh_until: Mono(1_000),
            read_until: LEASED,
            ..GateState::default()
        };
        let gate = gate(replica);
        let ticket = gate.ticket(Access::AnyCopyRead);
        assert_eq!(gate.may_execute(Access::AnyCopyRead, NOW), Admission::Yes);
        assert_eq!(gate.may_execute(Access::AnyCopyRead, LEASED), Admission::Elsewhere);
        assert_eq!(gate.answer(&ticket, Seq(5), LEASED), Answer::Send);
        assert_eq!(gate.answer(&ticket, Seq(6), NOW), Answer::Wait);
        assert!(gate.publish(&GateState { fresh_until: Mono::ZERO, ..replica }));
        assert_eq!(gate.answer(&ticket, Seq(6), NOW), Answer::Rerun, "the stream has ended");
    }

    #[test]
    fn too_few_copies_refuse_writes_and_not_reads() {
        let gate = gate(GateState { writes_refused: true, ..primary() });
        assert_eq!(gate.may_execute(Access::Write, NOW), Admission::Refused);
        assert_eq!(gate.may_execute(Access::Read, NOW), Admission::Yes);
    }

    #[test]
    fn waiters_are_woken_by_commits_and_leases_but_not_by_freshness() {
        let gate = gate(primary());
        assert!(!gate.publish(&primary()));
        assert!(!gate.publish(&GateState { fresh_until: Mono(9), ..primary() }));
        assert!(gate.publish(&GateState { committed: Seq(11), ..primary() }));
        assert!(gate.publish(&GateState { committed: Seq(11), lease_until: Mono(200), ..primary() }));
    }

    #[test]
    fn no_thread_ever_sees_a_commit_of_one_epoch_under_the_role_of_another() {
        // Odd epochs have committed nothing; even ones have committed everything but hold no lease.
        let state = |epoch: u64| GateState {
            epoch: ShardEpoch(epoch),
            committed: Seq(if epoch.is_multiple_of(2) { 100 } else { 0 }),
            lease_until: Mono(if epoch.is_multiple_of(2) { 0 } else { 100 }),
            ..primary()
        };
        let gate = gate(state(1));
        let ticket = Ticket { epoch: ShardEpoch(1), lineage: 0, kind: TicketKind::Write };
        std::thread::scope(|scope| {
            let readers: Vec<_> = (0..2)
                .map(|_| {
                    scope.spawn(|| (0..200_000).filter(|_| gate.answer(&ticket, Seq(50), NOW) == Answer::Send).count())
                })
                .collect();
            for epoch in 2..100_000 {
                let _ = gate.publish(&state(epoch));
            }
            for reader in readers {
                assert_eq!(reader.join().unwrap(), 0);
            }
        });
    }
}
