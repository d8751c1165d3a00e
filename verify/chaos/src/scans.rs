//! Tracks which keyspace scans are running, and counts the acknowledged commands on the slots that they cover.
//!
//! The scans are sampled, so a short one may be missed or appear longer, and the counts are estimates.

use std::fmt;

use parking_lot::Mutex;
use ringmaster_ring::{Slot, SlotRange};

#[derive(Clone, Copy)]
pub enum Scan {
    FullSync,
    SlotMigration,
    Snapshot,
}

/// Indexed by [`Scan`].
#[derive(Default)]
pub struct Scans(Mutex<[Coverage; 3]>);

#[derive(Default)]
struct Coverage {
    slots: Vec<SlotRange>,
    commands: usize,
}

impl Scans {
    /// Records which slots the running scans of this kind cover.
    pub fn set_slots(&self, scan: Scan, slots: Vec<SlotRange>) {
        self.0.lock()[scan as usize].slots = slots;
    }

    pub fn count_commands(&self, slot: Slot, commands: usize) {
        for scan in self.0.lock().iter_mut().filter(|scan| scan.slots.iter().any(|range| range.contains(slot))) {
            scan.commands += commands;
        }
    }
}

impl fmt::Display for Scans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [syncs, migrations, snapshots] = self.0.lock().each_ref().map(|scan| scan.commands);
        write!(f, "{syncs} in full syncs, {migrations} in slot migrations, {snapshots} in snapshots")
    }
}
