//! Derives the [`GateState`] that the serving threads act on from the member's role, log and leases.

use ringmaster_ring::{Acks, Ring, Rule};

use super::MemberCore;
use super::log::Data;
use crate::time::millis;
use crate::{GateState, Mono, Phase};

impl MemberCore {
    pub(super) fn gate_state_at(&self, now: Mono) -> GateState {
        let lineage = self.lineage;
        let idle = GateState {
            lineage,
            replica_mark: self.survived,
            disk_is_stopped: self.is_disk_hung(),
            ..GateState::default()
        };
        if self.is_retired {
            return GateState { phase: Phase::Retired, ..idle };
        }
        let Some(ring) = &self.view else { return idle };
        let Some(shard) = ring.shards.get(&self.shard_id) else { return idle };
        // Writes wait for the holders of read leases, whatever the settings say (rule R9).
        let has_readers = self.reads.are_issued();
        let acks = if self.syncs_first() || has_readers { Acks::InSync } else { ring.settings.acks };
        let idle = GateState { acks, ..idle };
        if let Some(progress) = &self.progress {
            let unfrozen = self.is_frozen(shard) && self.unfreezes_by_timer(ring, now);
            let phase = match () {
                () if (self.is_primary(shard) && self.executing) || unfrozen => Some(Phase::Primary),
                () if self.is_frozen(shard) => Some(Phase::Frozen),
                () => None,
            };
            if let Some(phase) = phase {
                let disk_blocks_writes = self.disk_refuses_writes();
                return GateState {
                    phase,
                    disk_is_stopped: disk_blocks_writes || self.have_all_disks_failed(shard),
                    reads_uncommitted: disk_blocks_writes
                        && !has_readers
                        && progress.needed(self.me, shard).next().is_none(),
                    epoch: progress.epoch,
                    lease_until: self.lease_until(shard),
                    committed: progress.committed,
                    writes_refused: disk_blocks_writes || shard.in_sync.len() < usize::from(ring.settings.min_in_sync),
                    ..idle
                };
            }
        }
        if shard.primary.member == self.me.member {
            return GateState { phase: Phase::Pending, epoch: shard.epoch, ..idle };
        }
        // A replica keeps its phase while it reconnects, because the records up to its `replica_mark` stay committed.
        if self.accepted == shard.epoch && self.log.data == Data::Whole && self.progress.is_none() {
            return GateState {
                phase: Phase::Replica,
                epoch: self.accepted,
                replica_mark: self.replica_mark().max(self.survived),
                fresh_until: self.fresh_until(ring, shard),
                read_until: self.read_until(shard),
                ..idle
            };
        }
        idle
    }

    /// True only when a test disables the rule that a primary which has stopped for a handover resumes only after a
    /// ring commit.
    fn unfreezes_by_timer(&self, ring: &Ring, now: Mono) -> bool {
        !Rule::UnfreezeByCommit.holds() && now.since(self.epoch_seen_at) > millis(ring.settings.lease_ms) / 4
    }
}
