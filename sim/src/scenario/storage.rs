//! Extends a random scenario with volumes, power cuts and disk failures.

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_ring::{Acks, SyncMode};

use super::{Disks, Fault, Moment, Scenario, Weather, draw_part, draw_target};

/// A fault-free period at the start, long enough that `everySecond` must keep some of its writes.
const CALM_MS: u64 = 2_500;

impl Scenario {
    /// Gives every member a volume.
    pub(crate) fn add_storage(&mut self, sync: SyncMode, random: &mut StdRng) {
        (self.sync, self.starts_old) = (Some(sync), false);
        self.faults.retain(|(_, fault)| !matches!(fault, Fault::Roll { image: 0 }));
        self.acks = Acks::InSync;
        // With a smaller backlog, the disk would constantly fall behind the log.
        self.log_bytes_max = self.log_bytes_max.max(32 << 10);
        if self.weather == Weather::Planned {
            return;
        }
        for (at_ms, fault) in &mut self.faults {
            *at_ms += CALM_MS;
            // A ring whose voters have lost their disks needs manual recovery.
            if let Fault::PowerCut { disks, .. } = fault {
                *disks = Disks::Kept;
            }
        }
        self.lasts_ms += CALM_MS;
        for _ in 0..random.gen_range(0..3) {
            let (target, at_ms) = (draw_target(random, self.shards), random.gen_range(CALM_MS..self.lasts_ms));
            let (after_calls, calls) = (random.gen_range(0..30), random.gen_range(0..20));
            self.faults.push((at_ms, Fault::DiskFails { target, after_calls, calls, is_full: random.gen_bool(0.5) }));
        }
        let mut at_ms = random.gen_range(CALM_MS..self.lasts_ms);
        if self.moves_slots && random.gen_bool(0.7) {
            let part = draw_part(random);
            self.faults.push((at_ms, Fault::MoveSlots { part }));
            self.faults.push((at_ms, Fault::Await { moment: Moment::Taken { part }, for_ms: 500 }));
        }
        for _ in 0..random.gen_range(1..=3) {
            if random.gen_bool(0.5) {
                self.faults.push((at_ms, Fault::DisksEnd { within_calls: random.gen_range(1..12) }));
                at_ms += random.gen_range(0..20);
            }
            let back_after_ms = random.gen_range(1..300);
            self.faults.push((at_ms, Fault::PowerCut { back_after_ms, disks: Disks::Kept }));
            // The next power cut hits while disks are loading, or while the ring or a shard is recovering.
            at_ms += back_after_ms
                + if random.gen_bool(0.2) { random.gen_range(1..50) } else { random.gen_range(300..2_500) };
        }
        self.faults.sort_by_key(|(at_ms, _)| *at_ms);
    }
}
