//! Extends a random scenario with volumes, power cuts and disk failures.

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::{Acks, SyncMode};

use super::{DiskLoss, Fault, FaultProfile, Milestone, Scenario, random_range, random_target};

/// A fault-free period at the start, long enough that `everySecond` must keep some of its writes.
const WARM_UP_MS: u64 = 2_500;

impl Scenario {
    /// Gives every member a volume.
    pub(crate) fn add_storage(&mut self, sync: SyncMode, random: &mut StdRng) {
        (self.sync, self.starts_old) = (Some(sync), false);
        self.faults.retain(|(_, fault)| !matches!(fault, Fault::SetImage { image: 0 }));
        self.acks = Acks::InSync;
        // With a smaller backlog, the disk would constantly fall behind the log.
        self.log_bytes_max = self.log_bytes_max.max(32 << 10);
        if self.profile == FaultProfile::Planned {
            return;
        }
        for (at_ms, fault) in &mut self.faults {
            *at_ms += WARM_UP_MS;
            // A ring whose voters have lost their disks needs manual recovery.
            if let Fault::PowerCut { disks, .. } = fault {
                *disks = DiskLoss::NoneLost;
            }
        }
        self.duration_ms += WARM_UP_MS;
        for _ in 0..random.gen_range(0..3) {
            let target = random_target(random, self.shards);
            let at_ms = random.gen_range(WARM_UP_MS..self.duration_ms);
            let after_calls = random.gen_range(0..30);
            let calls = random.gen_range(0..20);
            self.faults.push((at_ms, Fault::DiskFails { target, after_calls, calls, is_full: random.gen_bool(0.5) }));
        }
        let mut at_ms = random.gen_range(WARM_UP_MS..self.duration_ms);
        if self.moves_slots && random.gen_bool(0.7) {
            let range = random_range(random);
            self.faults.push((at_ms, Fault::MoveSlots { range }));
            self.faults.push((at_ms, Fault::Await { milestone: Milestone::OwnerChanged { range }, for_ms: 500 }));
        }
        for _ in 0..random.gen_range(1..=3) {
            if random.gen_bool(0.5) {
                self.faults.push((at_ms, Fault::DisksLosePower { within_calls: random.gen_range(1..12) }));
                at_ms += random.gen_range(0..20);
            }
            let back_after_ms = random.gen_range(1..300);
            self.faults.push((at_ms, Fault::PowerCut { back_after_ms, disks: DiskLoss::NoneLost }));
            // The next power cut hits while disks are loading, or while the ring or a shard is recovering.
            at_ms += back_after_ms
                + if random.gen_bool(0.2) { random.gen_range(1..50) } else { random.gen_range(300..2_500) };
        }
        self.faults.sort_by_key(|(at_ms, _)| *at_ms);
    }
}
