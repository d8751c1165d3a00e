//! The simulated log records, and the data that results from applying them.
//!
//! The slots are divided into four regions. Shard 0 starts with the first three, and shard 1, if it exists, with the
//! last. The two middle regions migrate. Each write adds its number to its region's value, deletes the previous write's
//! key, and sets a key of its own. So if a region has two keys, a deleted key has reappeared.

use ringmaster_replica::SlotShares;
use ringmaster_ring::*;

use crate::protocol::ledger::Writes;

/// The index of a range of slots.
pub type Region = usize;

pub const REGIONS: usize = 4;
const ENDS: [(u16, u16); REGIONS] = [(0, 4_095), (4_096, 6_143), (6_144, 8_191), (8_192, 16_383)];

pub fn slots_of(region: Region) -> SlotRange {
    let (first, last) = ENDS[region];
    SlotRange::new(first, last).unwrap()
}

/// The regions that lie within these slots.
pub fn regions_in(slots: &[SlotRange]) -> Vec<Region> {
    (0..REGIONS).filter(|region| SlotRange::difference(&[slots_of(*region)], slots).is_empty()).collect()
}

/// The slot ownership that a member's core published, by region.
#[derive(Clone, Copy, Debug)]
pub struct Shares {
    pub ring: RingEpoch,
    pub served: [bool; REGIONS],
    pub parked: [bool; REGIONS],
}

impl Shares {
    pub fn of(shares: &SlotShares) -> Self {
        let has = |slots: &[SlotRange]| {
            let regions = regions_in(slots);
            std::array::from_fn(|region| regions.contains(&region))
        };
        Self { ring: shares.ring, served: has(&shares.served), parked: has(&shares.parked) }
    }
}

/// One record of the abstract log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub epoch: ShardEpoch,
    pub op: Op,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Write { id: u16, deletes: Option<u16> },
    Import { note: ImportState, payload: Payload },
    Empty { regions: Vec<Region>, ring: RingEpoch },
}

/// The progress of an import, as stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportState {
    pub region: Region,
    pub begun: RingEpoch,
    /// The position in the source shard's log. `None` before the scan.
    pub position: Option<Position>,
    /// The epoch of the ring that the primary had when it wrote this record.
    pub ring: RingEpoch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The first record of an import: it empties the region.
    Nothing,
    Scan(Box<ScanData>),
    Log(Vec<Op>),
}

/// The data that a scan found in a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanData {
    pub set: Writes,
    pub keys: Writes,
}

/// A member's data.
#[derive(Clone)]
pub struct Data {
    /// Every write that has been added to its region's value.
    pub set: Writes,
    /// The keys that exist.
    pub keys: Writes,
    pub imports: [Option<ImportState>; REGIONS],
    /// Whether a region's data is neither emptied nor half imported.
    pub is_whole: [bool; REGIONS],
    /// The newest ring epoch that any applied record carried.
    pub ring: RingEpoch,
}

impl Data {
    pub const EMPTY: Self = Self {
        set: Writes::NONE,
        keys: Writes::NONE,
        imports: [None; REGIONS],
        is_whole: [true; REGIONS],
        ring: RingEpoch(0),
    };

    pub fn of(log: &[Entry]) -> Self {
        log.iter().fold(Self::EMPTY, |mut data, entry| {
            data.apply(&entry.op);
            data
        })
    }

    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Write { id, deletes } => {
                if let Some(deleted) = deletes {
                    self.keys.remove(*deleted);
                }
                self.set.insert(*id);
                self.keys.insert(*id);
            }
            Op::Import { note, payload } => {
                match payload {
                    Payload::Nothing if Rule::ImportEmptiesFirst.holds() => self.clear(note.region),
                    Payload::Nothing => {}
                    Payload::Scan(scanned) => {
                        self.set.add(&scanned.set);
                        self.keys.add(&scanned.keys);
                    }
                    Payload::Log(ops) => ops.iter().for_each(|op| self.apply(op)),
                }
                self.imports[note.region] = Some(*note);
                self.is_whole[note.region] = note.position.is_some();
                self.ring = self.ring.max(note.ring);
            }
            Op::Empty { regions, ring } => {
                for region in regions {
                    self.clear(*region);
                    self.is_whole[*region] = false;
                }
                self.ring = self.ring.max(*ring);
            }
        }
    }

    pub fn clear(&mut self, region: Region) {
        self.set.remove_all(&Writes::of(region));
        self.keys.remove_all(&Writes::of(region));
        self.imports[region] = None;
    }

    pub fn has(&self, region: Region) -> bool {
        self.imports[region].is_some() || self.set.intersection(&Writes::of(region)) != Writes::NONE
    }
}
