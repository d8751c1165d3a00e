//! The state of the model `grants`.

#![allow(clippy::indexing_slicing, reason = "the options bound process numbers and versions")]

/// A process ID. IDs 0 to 2 are the first processes of the three members.
pub(crate) type Id = u8;
/// Processes, one bit each.
pub(crate) type Set = u8;

/// The second process of whichever member restarts.
pub(super) const RESTARTED: Id = 3;
const FOUNDERS: Set = 0b111;
pub(super) const COMMITS_MAX: u8 = 5;
/// A placeholder epoch, which means that another shard or a newly formed ring serves the slots.
pub(super) const ELSEWHERE: u8 = u8::MAX;

pub(super) fn bit(id: Id) -> Set {
    1 << id
}

pub(super) fn ids(set: Set) -> impl Iterator<Item = Id> {
    (0..=RESTARTED).filter(move |id| set & bit(*id) != 0)
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Limits {
    pub commits: u8,
    pub false_deaths: u8,
    pub withdrawals: u8,
    pub restarts: u8,
    pub moves: u8,
    pub reductions: u8,
    pub lost_rings: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Leases {
    BelowLevel,
    #[default]
    FromReplicas,
    ReducedToOneCopy,
}

/// One version of the shard. The last three fields change without a new version.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Ring {
    pub epoch: u8,
    pub primary: Id,
    pub in_sync: Set,
    pub handover_from: Set,
    pub slots_have_moved: bool,
    /// The newest process of each member.
    pub announced: Set,
    pub gone: Set,
    pub withdrawn: Set,
}

impl Ring {
    pub fn living(self) -> Set {
        self.announced & !self.gone
    }
}

/// A primary's state within one epoch.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Role {
    pub is_active: bool,
    pub has_short_lease: bool,
    pub has_long_lease: bool,
    pub grants: Set,
    /// The replicas whose lease renewals date from before the current wait for one lease period. That wait lasts until
    /// those renewals have expired.
    pub older_grants: Set,
    pub adding: Set,
    pub has_frozen_slots: bool,
    /// Only mutations set the remaining fields.
    pub given_up: Set,
    pub has_checked: bool,
    pub withholds_replies: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Process {
    /// The newest shard version that this process has seen.
    pub version: u8,
    pub role: Role,
}

/// How long a ring that is formed after quorum loss waits before it serves.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Wait {
    OneLease,
    LongLease,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// Indexed by version. The progress check may need one extra commit.
    rings: [Ring; COMMITS_MAX as usize + 2],
    pub(super) version: u8,
    pub(super) leases: Leases,
    processes: [Process; RESTARTED as usize + 1],
    pub(super) alive: Set,
    pub(super) terminating: Set,
    /// The processes whose last renewal of a primary's lease has not expired yet, by their own clocks.
    pub(super) granting: Set,
    /// The in-sync process that has stopped renewing leases. The leader is waiting for that process's last renewal to
    /// expire.
    pub(super) watched: Set,
    /// The replica whose addition to the in-sync set was proposed on the shard's newest version.
    pub(super) proposed: Set,
    /// The newest epoch whose primary was told by its predecessor, in a handover, that the predecessor has stopped
    /// serving.
    pub(super) released: u8,
    /// The newest epoch in which any primary was able to reply.
    pub(super) served: u8,
    /// The wait before a newly formed ring may serve. `None` until the old ring has lost its quorum.
    pub(super) succession: Option<Wait>,
    pub(super) remaining: Limits,
}

impl State {
    pub(super) fn new(in_sync: u8, leases: Leases, remaining: Limits) -> Self {
        let mut state = Self { leases, remaining, alive: FOUNDERS, served: 1, ..Self::default() };
        *state.ring_mut() = Ring { epoch: 1, in_sync: bit(in_sync) - 1, announced: FOUNDERS, ..Ring::default() };
        state.role_mut(0).is_active = true;
        state
    }

    pub(super) fn ring_at(&self, version: u8) -> Ring {
        self.rings[usize::from(version)]
    }

    pub(super) fn ring(&self) -> Ring {
        self.ring_at(self.version)
    }

    pub(super) fn ring_mut(&mut self) -> &mut Ring {
        &mut self.rings[usize::from(self.version)]
    }

    pub(super) fn view(&self, id: Id) -> Ring {
        self.ring_at(self.process(id).version)
    }

    pub(super) fn process(&self, id: Id) -> &Process {
        &self.processes[usize::from(id)]
    }

    pub(super) fn process_mut(&mut self, id: Id) -> &mut Process {
        &mut self.processes[usize::from(id)]
    }

    pub(super) fn role_mut(&mut self, id: Id) -> &mut Role {
        &mut self.process_mut(id).role
    }

    pub(super) fn running(&self) -> impl Iterator<Item = Id> + use<> {
        ids(self.alive)
    }

    /// The running processes whose role satisfies `predicate`.
    pub(super) fn processes_where(&self, predicate: impl Fn(Role) -> bool) -> Set {
        self.running().filter(|id| predicate(self.process(*id).role)).map(bit).sum()
    }

    /// The predecessor of [`RESTARTED`], if a member has restarted.
    pub(super) fn replaced(&self) -> Set {
        FOUNDERS & !self.ring().announced
    }

    pub(super) fn is_healthy(&self) -> bool {
        let ring = self.ring();
        ring.in_sync.count_ones() > 1
            && ring.handover_from == 0
            && ring.in_sync & (ring.withdrawn | !ring.living()) == 0
    }

    pub(super) fn is_self_sufficient(&self) -> bool {
        self.leases == Leases::FromReplicas && self.is_healthy()
    }

    pub(super) fn end_process(&mut self, id: Id) {
        self.alive &= !bit(id);
        *self.process_mut(id) = Process::default();
    }

    pub(super) fn begin_wait_of_one_lease(&mut self) {
        self.processes.iter_mut().for_each(|process| process.role.older_grants = process.role.grants);
    }

    pub(super) fn has_waited_one_lease(&self) -> bool {
        self.processes_where(|role| role.older_grants != 0) == 0
    }

    /// The leader waits one lease period after an in-sync process has stopped renewing leases. It restarts that wait if
    /// the process leaves the in-sync set (rule L7).
    pub(super) fn watch_withdrawals(&mut self) {
        let ring = self.ring();
        if self.watched & ring.in_sync == 0 && self.succession.is_none() {
            self.watched = ids(ring.withdrawn & ring.in_sync).next().map_or(0, bit);
            self.begin_wait_of_one_lease();
        }
    }

    /// Clears `announced`, `gone` and `withdrawn` in older ring versions. Only the recovery from quorum loss reads
    /// them.
    pub(super) fn clear_old_versions(&mut self) {
        let versions =
            if self.remaining.lost_rings == 0 { self.version + u8::from(self.succession.is_some()) } else { 0 };
        for ring in self.rings.iter_mut().take(versions.into()) {
            (ring.announced, ring.gone, ring.withdrawn) = (0, 0, 0);
        }
    }
}
