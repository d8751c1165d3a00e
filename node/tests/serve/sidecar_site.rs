//! A cluster, and a sidecar whose Service leads to one member at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use ringmaster_ring::{Command, Holder, MemberId, Ring, ShardId};
use ringmaster_testkit::sidecar::Sidecar;

use super::harness::{Client, until};
use crate::support::cluster::{InProcessCluster, Member, SHAPE, Shape};

pub const TWO_SHARDS: Shape = Shape { long_timeouts: true, ..SHAPE };
/// Member 1 is the primary.
pub const ONE_SERVER: Shape = Shape { shards: 1, members: 4, cluster_mode: false, ..TWO_SHARDS };

pub struct Site {
    pub sidecar: Sidecar,
    pub cluster: InProcessCluster,
    /// The port to which the Service leads.
    service: Arc<AtomicU16>,
    port_of: fn(&Member) -> u16,
}

impl Site {
    /// The Service leads to member 2.
    pub fn new(shape: Shape, port_of: fn(&Member) -> u16) -> Self {
        Self::with_relay(shape, port_of, |service| service)
    }

    /// Like [`Self::new`], with a sidecar that shows cluster clients several nodes.
    pub fn with_nodes(shape: Shape) -> Self {
        let mut site = Self::new(shape, Member::port);
        site.restart_with_nodes();
        site
    }

    pub fn restart_with_nodes(&mut self) {
        let service = Arc::clone(&self.service);
        self.sidecar = Sidecar::new(move || Some(service.load(Ordering::SeqCst)), None, true);
    }

    /// `relay` gets the Service's port, and returns the one that the sidecar dials.
    pub fn with_relay(
        shape: Shape,
        port_of: fn(&Member) -> u16,
        relay: impl FnOnce(Arc<AtomicU16>) -> Arc<AtomicU16>,
    ) -> Self {
        let cluster = InProcessCluster::new("sidecar", shape);
        let service = Arc::<AtomicU16>::default();
        let dialed = relay(Arc::clone(&service));
        let sidecar = Sidecar::start(move || Some(dialed.load(Ordering::SeqCst)), None);
        let site = Self { sidecar, cluster, service, port_of };
        site.route_to(2);
        assert_eq!(site.direct().ask("DEL a b"), "0");
        site
    }

    pub fn member(&self, id: u32) -> &Member {
        &self.cluster.members[id as usize - 1]
    }

    /// Leads new links to this member.
    pub fn route_to(&self, member: u32) {
        self.service.store((self.port_of)(self.member(member)), Ordering::SeqCst);
    }

    pub fn connect(&self) -> Client {
        Client::connect(self.sidecar.port)
    }

    /// A connection without the sidecar.
    pub fn direct(&self) -> Client {
        Client::connect(self.cluster.primary_of(ShardId(0)).proxy_port())
    }

    /// Lets the current member leave, and waits until all connections have moved to `next`.
    pub fn move_to(&self, next: u32) {
        let counters = &self.sidecar.counters;
        let moved = counters.moved.load(Ordering::SeqCst) + counters.open.load(Ordering::SeqCst);
        self.leave_for(next);
        until("all connections have moved", || counters.moved.load(Ordering::SeqCst) == moved);
    }

    pub fn leave_for(&self, next: u32) {
        let is_current = |id: &u32| (self.port_of)(self.member(*id)) == self.service.load(Ordering::SeqCst);
        let member = MemberId((1..).find(is_current).unwrap());
        self.route_to(next);
        let leave = |ring: &Ring| Command::Leave(Holder { member, boot: ring.members[&member].boot().unwrap() });
        self.cluster.propose_until("a member leaves", |ring| ring.members[&member].leaving, leave);
    }
}

pub fn ask_all(client: &mut Client, requests: &str) -> String {
    requests.split('|').map(|request| client.ask(request)).collect::<Vec<_>>().join("|")
}
