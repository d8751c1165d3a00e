//! The simulated administrator who owns the cluster. They read its status periodically, and follow its advice when it
//! asks for a decision.
//!
//! In: the conditions that the operator wrote. Out: spec changes and pod deletions. If a decision is needed and the
//! status does not ask for it, the cluster stays stuck and the run fails.

use ringmaster_plan::crd;
use ringmaster_ring::{FeatureLevel, MemberId, OnDataLoss};

use crate::world::World;

/// How often the administrator reads the status, in ms.
const POLL_INTERVAL_MS: u64 = 250;
/// How long the administrator waits after deleting the pods before doing so again, in ms.
const DELETE_COOLDOWN_MS: u64 = 3_000;

impl World {
    pub(crate) fn follow_status_advice(&mut self) {
        if !self.now_ms.is_multiple_of(POLL_INTERVAL_MS) {
            return;
        }
        let Some(status) = &self.kubernetes.cluster.status else { return };
        let advises = |advice| status.conditions.iter().any(|condition| condition.message.contains(advice));
        let is_ready =
            status.conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True");
        let advises_start_empty = advises("set it to StartEmpty");
        let advises_new_ring =
            advises("--force") || self.recovery_refusal.iter().any(|why| why.contains("discards all data"));
        let waits = self.kubernetes.cluster.spec.consistency.on_data_loss == Some(crd::OnDataLoss::Wait);
        if advises_start_empty && waits {
            let choice =
                if advises("or to ResumeStale") { crd::OnDataLoss::ResumeStale } else { crd::OnDataLoss::StartEmpty };
            self.trace.log(format_args!("the owner gives up the lost data, and chooses {choice:?}"));
            self.kubernetes.change_spec(|spec| spec.consistency.on_data_loss = Some(choice));
        } else if is_ready && !waits && self.scenario.on_data_loss == OnDataLoss::Wait {
            self.trace.log(format_args!("the owner wants to be asked again"));
            self.kubernetes.change_spec(|spec| spec.consistency.on_data_loss = Some(crd::OnDataLoss::Wait));
        }
        // After a downgrade to a version below the ring's feature level, the administrator sees the members fail, and
        // upgrades again.
        let is_level_raised =
            self.checks.newest().is_some_and(|ring| ring.feature_level > FeatureLevel::PREVIOUS_RELEASE);
        if is_level_raised && self.kubernetes.has_old_image() {
            self.trace.log(format_args!("the owner takes the later version again"));
            self.kubernetes.set_image(1);
        }
        // Delete the pods only if the ring is really lost. An administrator who knows that a machine will return waits
        // for it.
        if advises_new_ring && self.is_ring_lost() && self.now_ms >= self.admin_waits_until_ms {
            self.admin_waits_until_ms = self.now_ms + DELETE_COOLDOWN_MS;
            self.delete_all_pods();
        }
    }

    /// `kubectl delete pods --force`, of all members.
    fn delete_all_pods(&mut self) {
        self.trace.log(format_args!("the owner deletes every pod by force"));
        for member in self.kubernetes.workloads.keys().copied().collect::<Vec<MemberId>>() {
            self.remove_machine(member);
            self.kubernetes.lose_pod(member);
        }
    }
}
