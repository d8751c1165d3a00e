//! A discrete-event simulation around the protocol: members with their own clocks, a simplified consensus, and a
//! network that can delay, drop and hold packets. One queue of events, ordered by real time, drives everything.

mod clients;
mod consensus;
mod data;
mod disks;
mod member;
mod moves;
mod network;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use ringmaster_replica::*;
use ringmaster_ring::*;

use self::data::{Data, Entry, Shares};
use self::disks::{DiskStep, Volume};
use self::moves::{ExportStream, ImportStream};
use crate::protocol::ledger::{Ledger, Writes};
use crate::protocol::rng::Rng;

pub use self::data::{REGIONS, Region, slots_of};
pub use self::moves::MoveFrame;

pub const MS: u64 = 1_000_000;
const SHARD: ShardId = ShardId(0);
const TICK: u64 = 50 * MS;

/// A message between members, or an event inside one member.
#[derive(Clone, Debug)]
pub enum Packet {
    // Inside one member.
    Tick,
    LogEnd,
    Barrier,
    Applied {
        last: Position,
    },
    Discarded,
    Frozen,
    Empty {
        regions: Vec<Region>,
        ring: RingEpoch,
        epoch: ShardEpoch,
    },
    Pump,
    Flush,
    RoundChecked {
        round: RoundId,
        leadership: u64,
    },
    RoundResult {
        round: RoundId,
        confirmed: bool,
    },
    LeadRing {
        index: usize,
    },
    Leading {
        leadership: u64,
    },
    NotLeading,
    Restart,
    Loaded,
    Stored(DiskStep),
    Synced {
        lineage: u64,
        seq: Seq,
    },
    // Between members.
    Learn {
        index: usize,
    },
    LeaseAsk {
        ask: AskId,
        shard: ShardId,
        epoch: ShardEpoch,
        holder: Holder,
    },
    LeaseAnswer {
        ask: AskId,
        granted: bool,
        prev_over: bool,
        is_long: bool,
    },
    Suspect(Suspicion),
    /// A proposal to the ring. If `leadership` is set, the proposal is refused in any other leader's term.
    Propose {
        command: Command,
        leadership: Option<u64>,
    },
    Probe,
    Probed {
        member: MemberId,
        result: Probe,
    },
    // On a replication stream. `boot` is the replica's boot ID.
    Subscribe {
        stream: StreamId,
        boot: BootId,
        epoch: ShardEpoch,
        last: Position,
        may_discard: bool,
    },
    Ack {
        stream: StreamId,
        boot: BootId,
        epoch: ShardEpoch,
        seq: Seq,
        disk: Option<DiskAck>,
    },
    Grant {
        boot: BootId,
        epoch: ShardEpoch,
        asked_at: Mono,
    },
    ReplicaLost {
        stream: StreamId,
        boot: BootId,
    },
    Stream {
        stream: StreamId,
        what: Frame,
    },
    StreamLost {
        stream: StreamId,
    },
    // On a slot migration stream. `boot` is the boot ID of the target shard's primary.
    MoveAsk {
        stream: StreamId,
        boot: BootId,
        to: ShardId,
        slots: SlotRange,
        begun: RingEpoch,
        epoch: ShardEpoch,
        at: Option<Position>,
    },
    MoveAck {
        stream: StreamId,
        boot: BootId,
        seq: Seq,
    },
    MoveStream {
        stream: StreamId,
        what: MoveFrame,
    },
}

/// A message from a primary on a replication stream.
#[derive(Clone, Debug)]
pub enum Frame {
    Accepted { epoch: ShardEpoch, start: StreamStart },
    Refused { reason: RefuseReason },
    Scan { epoch: ShardEpoch, entries: Vec<Entry>, end: Position, history: History },
    Records { epoch: ShardEpoch, first: Seq, entries: Vec<Entry>, committed: Seq },
    Heartbeat { epoch: ShardEpoch, end: Seq, committed: Seq },
    AskGrant(GrantRequest),
    AskSync(Seq),
    Release { epoch: ShardEpoch, last: Position },
}

#[derive(Clone, Debug)]
pub struct Envelope {
    pub from: usize,
    pub to: usize,
    to_boot: Option<BootId>,
    pub packet: Packet,
}

struct Queued {
    at: u64,
    order: u64,
    envelope: Envelope,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}
impl Eq for Queued {}
impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// The primary's end of a replication stream.
#[derive(Clone, Debug)]
struct OutStream {
    stream: StreamId,
    to: Holder,
    epoch: ShardEpoch,
    /// A full sync still has to be sent.
    needs_scan: bool,
    next: u64,
    release: Option<(ShardEpoch, Position)>,
}

/// A reply that is withheld.
#[derive(Clone)]
struct Pending {
    ticket: Ticket,
    after: Seq,
    /// The write, or none for a read.
    wrote: Option<u16>,
    /// The writes that a read returned.
    seen: Writes,
    /// The writes that clients had observed when the read arrived.
    before: Writes,
}

pub struct Node {
    pub alive: bool,
    pub boot: BootId,
    /// `None` for a witness.
    pub shard: Option<ShardId>,
    clock_rate_ppm: i64,
    clock_offset: u64,
    pub replica: MemberCore,
    pub gate: Gate,
    pub lead: LeaderCore,
    log: Vec<Entry>,
    data: Data,
    /// `None` if the data is only in memory.
    volume: Option<Volume>,
    /// Slot ownership. `None` if slots cannot migrate, in which case the shard owns all of them.
    shares: Option<Shares>,
    exports: Vec<ExportStream>,
    imports: Vec<ImportStream>,
    kept_after: u64,
    log_epoch: ShardEpoch,
    out: BTreeMap<MemberId, OutStream>,
    /// The stream whose full sync may be applied, and a full sync that arrived before it was allowed.
    scan_allowed: Option<StreamId>,
    scan_waiting: Option<(StreamId, Frame)>,
    records: Vec<(Seq, Entry)>,
    pending: Vec<Pending>,
    announced_at: u64,
    paused_until: u64,
    /// The leader's term that this node's `LeaderCore` believes to be current.
    leads_in: u64,
    /// The index of the newest ring that this node's Raft state knows.
    known: usize,
}

/// How the network behaves.
#[derive(Clone, Debug)]
pub struct Network {
    /// Usual delay, in µs.
    pub delay_us: (u64, u64),
    /// How many packets per thousand are slow, and the range of their delay in ms.
    pub slow_per_mille: u64,
    pub slow_ms: (u64, u64),
    pub lost_per_mille: u64,
}

impl Network {
    /// A network with a constant delay and no packet loss.
    pub fn calm() -> Self {
        Self { delay_us: (500, 500), slow_per_mille: 0, slow_ms: (0, 0), lost_per_mille: 0 }
    }
}

type Predicate = Box<dyn Fn(&Envelope) -> bool>;

/// What a filter does with the packets that it matches.
pub enum FilterAction {
    Hold,
    Lose,
}

pub struct World {
    pub now: u64,
    pub rng: Rng,
    order: u64,
    queue: BinaryHeap<Reverse<Queued>>,
    pub nodes: Vec<Node>,
    pub rings: Vec<Arc<Ring>>,
    pub leader: Option<usize>,
    leadership: u64,
    /// The leader according to each member.
    pub believed_leader: Vec<Option<usize>>,
    /// Whether a deposed leader is notified.
    pub notifies_deposed: bool,
    /// An extra delay before a new leader learns that it was elected.
    pub leading_delay: u64,
    drift_ppm: u32,
    pub network: Network,
    /// Pairs `(from, to)` between which all packets are dropped.
    pub cut: BTreeSet<(usize, usize)>,
    connections: BTreeMap<(usize, BootId, StreamId), Connection>,
    filters: Vec<(FilterAction, Predicate)>,
    held: Vec<Envelope>,
    pub ledger: Ledger,
    owners: [ShardId; REGIONS],
    /// The number of writes executed in each region.
    writes: [u16; REGIONS],
    /// The feature level of every member.
    pub level: FeatureLevel,
    /// Import positions kept outside the log. Used only when a test disables `Rule::ImportInLog`.
    unlogged_imports: BTreeMap<(Region, RingEpoch), Position>,
    /// Only planned operations happen, so the number of copies must never fall below the configured number.
    pub planned: bool,
    /// Processes that were declared gone but are still running.
    forgotten: BTreeSet<Holder>,
    pub violation: Option<String>,
    pub steps: u64,
    pub trace: Option<Vec<String>>,
    pub hash: u64,
    pub losses: usize,
    pub recoveries: usize,
    /// The sync modes of the members' disks, assigned round-robin.
    modes: Vec<SyncMode>,
    /// How long a sync takes at most.
    pub sync_ms_max: u64,
    /// When a client first observed each write. Recorded only if members have disks.
    observed_at: BTreeMap<u16, u64>,
    /// Writes from before their shard started empty.
    voided: Writes,
}

#[derive(Clone, Copy)]
struct Connection {
    alive: bool,
    /// When the last packet of each direction arrives: streams keep their order.
    last_at: [u64; 2],
}

pub struct Setup {
    /// One or two, each with `data` members. Slots can migrate if there are two.
    pub shards: u16,
    pub data: usize,
    pub copies: u16,
    pub witnesses: usize,
    pub drift_ppm: u32,
    pub failover_after_ms: u32,
    pub seed: u64,
}

fn presence(index: usize, boot: BootId, feature_level: FeatureLevel) -> Presence {
    let address = Address { host: format!("m{index}"), client_port: 1, peer_port: 2, http_port: 3 };
    Presence { boot, voter: VoterId(index as u64), address, feature_level, pod: None, disk: None }
}

impl World {
    pub fn new(setup: &Setup) -> Self {
        Self::with_disks(setup, &[])
    }

    pub fn with_disks(setup: &Setup, modes: &[SyncMode]) -> Self {
        Self::at_level(setup, modes, FeatureLevel::SUPPORTED)
    }

    /// Every fourth seed runs on a ring like the oldest one that volumes can hold, in which replicas renew no leases.
    pub fn of_seed(setup: &Setup, modes: &[SyncMode]) -> Self {
        match setup.seed % 4 {
            0 => Self::at_level(setup, modes, Feature::Backups.level()),
            _ => Self::with_disks(setup, modes),
        }
    }

    fn at_level(setup: &Setup, modes: &[SyncMode], level: FeatureLevel) -> Self {
        let holders = setup.data * usize::from(setup.shards);
        let count = holders + setup.witnesses;
        let shard_of = |index: usize| (index < holders).then(|| ShardId((index / setup.data) as u16));
        let mut founders = BTreeMap::new();
        for index in 0..count {
            let has_disk = !modes.is_empty() && index < holders;
            let disk = has_disk.then(|| DiskClaim { lasts: true, ..DiskClaim::default() });
            let founder = FoundingMember {
                shard: shard_of(index),
                template: String::new(),
                placement: Placement::default(),
                presence: Presence { disk, ..presence(index, BootId(index as u64 * 1_000 + 1), level) },
            };
            founders.insert(MemberId(index as u32), founder);
        }
        let failover_after_ms = setup.failover_after_ms;
        let settings = Settings { copies: setup.copies, failover_after_ms, lease_ms: 400, ..Settings::default() };
        let ranges = SlotRange::split(setup.shards).into_iter();
        let ring = Ring::form(&Formation {
            cluster: ClusterUuid(1),
            generation: Generation(1),
            settings,
            members: founders,
            shards: ranges.enumerate().map(|(id, range)| (ShardId(id as u16), vec![range])).collect(),
            next_serial: MemberId(count as u32),
            users: BTreeMap::new(),
        })
        .unwrap();
        let mut world = Self {
            now: 1_000 * MS,
            rng: Rng::new(setup.seed),
            order: 0,
            queue: BinaryHeap::new(),
            nodes: Vec::new(),
            rings: vec![Arc::new(ring)],
            leader: None,
            leadership: 0,
            believed_leader: Vec::new(),
            notifies_deposed: true,
            leading_delay: 0,
            drift_ppm: setup.drift_ppm,
            network: Network::calm(),
            cut: BTreeSet::new(),
            connections: BTreeMap::new(),
            filters: Vec::new(),
            held: Vec::new(),
            ledger: Ledger::new(),
            owners: [SHARD; REGIONS],
            writes: [0; REGIONS],
            level,
            unlogged_imports: BTreeMap::new(),
            planned: false,
            forgotten: BTreeSet::new(),
            violation: None,
            steps: 0,
            trace: std::env::var_os("TRACE").map(|_| Vec::new()),
            hash: 0,
            losses: 0,
            recoveries: 0,
            modes: modes.to_vec(),
            sync_ms_max: 3,
            observed_at: BTreeMap::new(),
            voided: Writes::NONE,
        };
        world.update_owners();
        for index in 0..count {
            world.add_node(shard_of(index));
        }
        world.set_leader(count - 1);
        world
    }

    fn add_node(&mut self, shard: Option<ShardId>) {
        let index = self.nodes.len();
        let boot = BootId(index as u64 * 1_000 + 1);
        let clock_offset = self.rng.below(1_000_000) * MS;
        let node = Node {
            alive: true,
            boot,
            shard,
            clock_rate_ppm: 0,
            clock_offset,
            replica: self.replica(index, shard, boot, HeldLog::default()),
            gate: Gate::default(),
            lead: LeaderCore::default(),
            log: Vec::new(),
            data: Data::EMPTY,
            volume: self.modes.iter().cycle().nth(index).filter(|_| shard.is_some()).map(|sync| Volume::new(*sync)),
            shares: None,
            exports: Vec::new(),
            imports: Vec::new(),
            kept_after: 0,
            log_epoch: ShardEpoch(0),
            out: BTreeMap::new(),
            scan_allowed: None,
            scan_waiting: None,
            records: Vec::new(),
            pending: Vec::new(),
            announced_at: 0,
            paused_until: 0,
            leads_in: 0,
            known: 0,
        };
        self.nodes.push(node);
        self.begin_to_load(index);
        self.believed_leader.push(self.leader);
        let newest = self.rings.len() - 1;
        self.local(index, 0, Packet::Learn { index: newest });
        self.local(index, self.now % 7 * MS, Packet::Tick);
    }

    /// Creates a member's core. A witness gets one too, but passes it no inputs.
    fn replica(&self, index: usize, shard: Option<ShardId>, boot: BootId, held: HeldLog) -> MemberCore {
        let me = MemberId(index as u32);
        MemberCore::new(MemberCoreConfig { me, boot, shard: shard.unwrap_or(SHARD), drift_ppm: self.drift_ppm, held })
    }

    pub fn set_clock_rate_ppm(&mut self, index: usize, rate: i64) {
        // Adjust the offset so that the clock continues from its current value.
        let before = self.clock(index);
        self.nodes[index].clock_rate_ppm = rate;
        let after = self.clock(index);
        self.nodes[index].clock_offset += before.0.saturating_sub(after.0);
    }

    /// The time on a member's own clock.
    pub fn clock(&self, index: usize) -> Mono {
        let node = &self.nodes[index];
        let gone = i128::from(self.now) * i128::from(1_000_000 + node.clock_rate_ppm) / 1_000_000;
        Mono(node.clock_offset + gone as u64)
    }

    pub fn ring(&self) -> &Arc<Ring> {
        self.rings.last().unwrap()
    }

    /// The first shard.
    pub fn shard(&self) -> &Shard {
        &self.ring().shards[&SHARD]
    }

    /// The shard that owns a region.
    pub fn owner(&self, region: Region) -> ShardId {
        self.owners[region]
    }

    fn update_owners(&mut self) {
        let ring = self.ring().clone();
        self.owners = std::array::from_fn(|region| ring.shard_of_slot(slots_of(region).first).unwrap().0);
    }

    fn log_trace(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let line = format!("{:>9.3} {}", self.now as f64 / MS as f64 - 1_000.0, text());
            trace.push(line);
        }
    }

    pub fn fail(&mut self, what: String) {
        if self.violation.is_none() {
            self.log_trace(|| format!("VIOLATION {what}"));
            self.violation = Some(what);
        }
    }

    pub fn run_ms(&mut self, ms: u64) {
        self.run_until(self.now + ms * MS);
    }

    pub fn run_until(&mut self, until: u64) {
        while self.violation.is_none() {
            match self.queue.peek() {
                Some(Reverse(next)) if next.at <= until => {}
                _ => break,
            }
            let Some(Reverse(Queued { at, envelope, .. })) = self.queue.pop() else { break };
            self.now = self.now.max(at);
            self.step(envelope);
        }
        self.now = self.now.max(until);
        self.check();
    }

    fn step(&mut self, envelope: Envelope) {
        let to = envelope.to;
        let restarting = matches!(envelope.packet, Packet::Restart);
        let Some(node) = self.nodes.get(to) else { return };
        let meant = envelope.to_boot.is_none_or(|boot| boot == node.boot);
        if !restarting && (!node.alive || !meant) {
            return self.refuse(envelope);
        }
        if node.paused_until > self.now {
            let at = node.paused_until;
            return self.enqueue(at, envelope);
        }
        self.steps += 1;
        let mark = self.now ^ (to as u64) << 48 ^ (self.rings.len() as u64) << 32 ^ self.order;
        self.hash = (self.hash.rotate_left(5) ^ mark).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        if self.trace.is_some()
            && !matches!(envelope.packet, Packet::Tick | Packet::Pump | Packet::Flush | Packet::LogEnd)
        {
            self.log_trace(|| format!("{} -> {}: {:?}", envelope.from, to, envelope.packet));
        }
        self.deliver(envelope);
        self.check();
    }
}
