//! The owner of the cluster: reads its status now and then, and does what it says where the decision is theirs.
//!
//! In: the conditions that the operator wrote. Out: changes of the specification, and deleted pods. A status that asks for nothing where
//! a decision is needed leaves the cluster as it is, and the run fails.

use ringmaster_plan::crd;
use ringmaster_ring::{FeatureLevel, MemberId, OnDataLoss};

use crate::world::World;

/// How often the owner looks, in ms.
const LOOKS_EVERY_MS: u64 = 250;
/// How long the owner waits for the effect of a deletion, in ms.
const WAITS_MS: u64 = 3_000;

impl World {
    pub(crate) fn heed_status(&mut self) {
        if !self.now_ms.is_multiple_of(LOOKS_EVERY_MS) {
            return;
        }
        let Some(status) = &self.kubernetes.cluster.status else { return };
        let says = |advice| status.conditions.iter().any(|condition| condition.message.contains(advice));
        let is_ready =
            status.conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True");
        let gives_up_data = says("set it to StartEmpty");
        let gives_up_ring =
            says("--force") || self.recovery_refusal.iter().any(|why| why.contains("discards all data"));
        let waits = self.kubernetes.cluster.spec.consistency.on_data_loss == Some(crd::OnDataLoss::Wait);
        if gives_up_data && waits {
            self.trace.line(format_args!("the owner gives up the lost data"));
            self.kubernetes.change_spec(|spec| spec.consistency.on_data_loss = Some(crd::OnDataLoss::StartEmpty));
        } else if is_ready && !waits && self.scenario.on_data_loss == OnDataLoss::Wait {
            self.trace.line(format_args!("the owner wants to be asked again"));
            self.kubernetes.change_spec(|spec| spec.consistency.on_data_loss = Some(crd::OnDataLoss::Wait));
        }
        // Whoever goes back to a version that the ring has left behind sees its members fail, and comes forward again.
        let has_risen = self.checks.newest().is_some_and(|ring| ring.feature_level > FeatureLevel::FIRST);
        if has_risen && self.kubernetes.is_old() {
            self.trace.line(format_args!("the owner takes the later version again"));
            self.kubernetes.roll(1);
        }
        // Who knows that a machine comes back waits for it.
        if gives_up_ring && self.is_ring_lost() && self.now_ms >= self.owner_waits_until_ms {
            self.owner_waits_until_ms = self.now_ms + WAITS_MS;
            self.delete_all_pods();
        }
    }

    /// `kubectl delete pods --force`, of all members.
    fn delete_all_pods(&mut self) {
        self.trace.line(format_args!("the owner deletes every pod by force"));
        for member in self.kubernetes.workloads.keys().copied().collect::<Vec<MemberId>>() {
            self.remove_machine(member);
            self.kubernetes.lose_pod(member);
        }
    }
}
