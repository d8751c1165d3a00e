//! Adds outages to a random scenario, and chooses how long a primary may serve without contacting the leader (its *long
//! lease*).

use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;

use super::{DiskLoss, Fault, FaultProfile, RECOVERY_MS, Scenario};

/// A little less than the time that the operator waits for `LONG_LEASE` to expire, given that the operator's clock runs
/// faster.
const SHORTENED_LEASE_MS: u64 = 4_000;

impl Scenario {
    /// Sometimes adds a fault that hits many members at once.
    pub(crate) fn add_outage(&mut self, random: &mut StdRng) {
        let at_ms = random.gen_range(0..self.duration_ms);
        let is_storm = self.profile == FaultProfile::Storm;
        match random.gen_range(0..20) {
            0..3 if self.profile != FaultProfile::Planned => {
                let for_ms = random.gen_range(300..2_000);
                let at_ms = if is_storm { at_ms } else { self.make_gap(at_ms, for_ms) };
                self.faults.push((at_ms, Fault::StopVoters { for_ms }));
            }
            3..8 if is_storm && self.shards > 1 => {
                let for_ms = random.gen_range(500..SHORTENED_LEASE_MS + 1_500);
                self.faults.push((at_ms, Fault::OrphanShard { for_ms }));
                self.duration_ms = self.duration_ms.max(at_ms + for_ms);
            }
            8 if is_storm => {
                let cut = Fault::PowerCut { back_after_ms: random.gen_range(1..300), disks: DiskLoss::NoneLost };
                self.faults.extend([(at_ms, Fault::TerminateAll), (at_ms + random.gen_range(0..200), cut)]);
            }
            _ => {}
        }
        self.faults.sort_by_key(|(at_ms, _)| *at_ms);
    }

    /// Delays the later faults, so that a new one can last `for_ms` without overlapping another. Returns its start,
    /// which is `from_ms` or the end of the recovery that is under way then.
    fn make_gap(&mut self, from_ms: u64, for_ms: u64) -> u64 {
        let mut start_ms = from_ms;
        let gap_ms = for_ms + RECOVERY_MS;
        for (at_ms, fault) in &mut self.faults {
            if *at_ms < start_ms {
                start_ms = start_ms.max(*at_ms + fault.duration_ms() + RECOVERY_MS);
            } else {
                *at_ms += gap_ms;
            }
        }
        self.duration_ms = self.duration_ms.max(start_ms) + gap_ms;
        start_ms
    }

    /// Shortens `LONG_LEASE` if a shard may have to wait for it to expire, to keep the run cheap. In all other runs
    /// that lease exceeds the recovery timeout, so that a needless wait fails the run.
    pub(crate) fn fit_long_lease(&mut self) {
        let may_lack_copies = self.profile == FaultProfile::Storm || self.moves_slots || self.sync.is_some();
        let may_lose_shard = |(_, fault): &(u64, Fault)| match *fault {
            Fault::OrphanShard { .. } => true,
            Fault::PowerCut { disks, .. } => disks != DiskLoss::NoneLost || self.starts_old,
            Fault::Kill { loses_disk, .. } | Fault::PowerOff { loses_disk, .. } => {
                // At the old version's feature level, the ring does not record that a restart proved a process dead.
                may_lack_copies && (loses_disk || self.starts_old)
            }
            Fault::Orphan { .. } | Fault::DeletePod { .. } => may_lack_copies,
            _ => false,
        };
        if self.profile != FaultProfile::Planned && self.faults.iter().any(may_lose_shard) {
            self.long_lease = Duration::from_millis(SHORTENED_LEASE_MS);
        }
    }
}
