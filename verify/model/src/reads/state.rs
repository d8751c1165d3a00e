//! The state of the model `reads`. Each timer is the number of ticks until it expires.

use crate::collections::{Set, Table};

pub(crate) type Id = u8;

const MEMBERS: usize = 3;
pub(super) const COMMITS_MAX: u8 = 5;
/// With two ticks, one lease can outlast another.
pub(super) const LEASE_TICKS: u8 = 2;

pub(super) fn ids() -> impl Iterator<Item = Id> {
    0..MEMBERS as Id
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Limits {
    pub commits: u8,
    pub writes: u8,
    pub moves: u8,
    pub acks_changes: u8,
}

/// One version of the shard.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Ring {
    pub epoch: u8,
    pub primary: Id,
    pub in_sync: Set,
    pub handover_from: Option<Id>,
    pub slots_have_moved: bool,
}

impl Ring {
    /// The in-sync members besides the primary.
    pub fn replicas(self) -> impl Iterator<Item = Id> {
        ids().filter(move |id| self.in_sync.contains(*id) && *id != self.primary)
    }
}

/// A primary's state within one epoch.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Role {
    pub is_active: bool,
    /// Its lease from the leader, and its grant from each replica.
    pub lease_ticks: u8,
    pub grant_ticks: Table<u8, MEMBERS>,
    pub has_frozen_slots: bool,
    /// It acts on `acks: primary`.
    pub acks_alone: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Member {
    /// The newest shard version that this member has seen.
    pub version: u8,
    pub role: Role,
    /// It has stopped for a handover, but has not told its successor yet.
    pub owes_release: bool,
    /// The last grant that it gave as a replica.
    pub granted_ticks: u8,
    /// The last read lease that it issued as a primary.
    pub issued_ticks: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct ReadLease {
    pub ticks: u8,
    pub issuer: Id,
    /// The shard version that its issuer had seen, if slots may move.
    pub version: u8,
    /// Its issuer's log had the write.
    pub needs_write: bool,
}

/// The only write of a run.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Write {
    pub holders: Set,
    /// A client was acknowledged it, or has read it.
    pub is_visible: bool,
    /// It was acknowledged under `acks: primary`, so a promotion may lose it.
    pub may_be_lost: bool,
}

impl Write {
    pub fn is_held_by(self, id: Id) -> bool {
        self.holders.contains(id)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// Indexed by version.
    rings: Table<Ring, { COMMITS_MAX as usize + 1 }>,
    pub(super) version: u8,
    members: Table<Member, MEMBERS>,
    /// The leader's last lease for any member.
    pub(super) leader_ticks: u8,
    /// The newest epoch whose primary was told by its predecessor that the predecessor has stopped.
    pub(super) released: u8,
    pub(super) read_lease: ReadLease,
    pub(super) read_lease_in_flight: ReadLease,
    /// The member to which the reader has sent that it gives its lease back.
    pub(super) give_back_in_flight: Option<Id>,
    pub(super) write: Write,
    /// Only a mutation sets this: the reader holds a reply that misses a visible write.
    pub(super) has_stale_reply: bool,
    pub(super) remaining: Limits,
}

impl State {
    pub(super) fn new(in_sync: u8, remaining: Limits) -> Self {
        let mut state = Self { remaining, ..Self::default() };
        state.rings[0] = Ring { epoch: 1, in_sync: (0..in_sync).collect(), ..Ring::default() };
        state.member_mut(0).role.is_active = true;
        state
    }

    pub(super) fn ring_at(&self, version: u8) -> Ring {
        self.rings[version]
    }

    pub(super) fn ring(&self) -> Ring {
        self.ring_at(self.version)
    }

    pub(super) fn view(&self, id: Id) -> Ring {
        self.ring_at(self.member(id).version)
    }

    pub(super) fn commit(&mut self, ring: Ring) {
        self.remaining.commits -= 1;
        self.version += 1;
        self.rings[self.version] = ring;
    }

    pub(super) fn member(&self, id: Id) -> Member {
        self.members[id]
    }

    pub(super) fn member_mut(&mut self, id: Id) -> &mut Member {
        &mut self.members[id]
    }

    pub(super) fn grant(&mut self, from: Id, to: Id) {
        self.member_mut(from).granted_ticks = LEASE_TICKS;
        self.member_mut(to).role.grant_ticks[from] = LEASE_TICKS;
    }

    /// The rest of a primary's own lease: from the leader, or from all of its in-sync replicas.
    pub(super) fn lease_ticks(&self, id: Id) -> u8 {
        let role = self.member(id).role;
        let grants = self.view(id).replicas().map(|from| role.grant_ticks[from]);
        role.lease_ticks.max(grants.min().unwrap_or(0))
    }

    /// The primaries that may acknowledge a write now.
    pub(super) fn serving(&self) -> impl Iterator<Item = Id> {
        ids().filter(|id| self.member(*id).role.is_active && self.lease_ticks(*id) > 0)
    }

    /// Whether a member may replicate from a primary, which it does in no older epoch than it knows.
    pub(super) fn follows(&self, replica: Id, primary: Id) -> bool {
        let view = self.view(replica);
        view.primary != replica && view.epoch <= self.view(primary).epoch
    }

    pub(super) fn tick(&mut self, spares_lease_in_flight: bool) {
        let of_members = self.members.0.iter_mut().flat_map(|Member { role, granted_ticks, issued_ticks, .. }| {
            [&mut role.lease_ticks, granted_ticks, issued_ticks].into_iter().chain(&mut role.grant_ticks.0)
        });
        let in_flight = (!spares_lease_in_flight).then_some(&mut self.read_lease_in_flight.ticks);
        for ticks in of_members.chain([&mut self.leader_ticks, &mut self.read_lease.ticks]).chain(in_flight) {
            *ticks = ticks.saturating_sub(1);
        }
    }

    pub(super) fn forget_expired_leases(&mut self) {
        for lease in [&mut self.read_lease, &mut self.read_lease_in_flight].into_iter().filter(|it| it.ticks == 0) {
            *lease = ReadLease::default();
        }
    }
}
