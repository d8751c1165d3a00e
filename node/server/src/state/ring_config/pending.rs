//! Settings changed inside a transaction. EXEC cannot wait for the ring, so they apply on this member immediately, and
//! stay pending until the ring stores them.
//!
//! One task keeps proposing all pending settings until a ring has them. Those that the ring rejects permanently are
//! rolled back here. Either way, all members end up with the same values.

use std::collections::BTreeMap;
use std::rc::Rc;

use ringmaster_ring::{Author, Command, ConfigChange, Rejection, Ring};
use ringmaster_runtime::control_plane::ProposalOutcome;
use tokio::sync::oneshot;

use super::{AppliedState, ChangeStatus, RETRY_INTERVAL, RingConfig};
use crate::state::Shared;
use crate::state::config::Change;
use crate::state::options::ServeConfig;
use crate::state::thread::Thread;

impl RingConfig {
    pub(crate) fn is_any_pending(&self, changes: &[Change]) -> bool {
        let applied = self.applied.lock();
        changes.iter().any(|change| applied.pending.contains_key(change.name))
    }

    /// Applies changes here, and proposes them to the ring afterwards. Never returns `InProgress`.
    pub(crate) fn change_now(
        &self,
        shared: &Shared,
        config: &ServeConfig,
        ring: &Ring,
        changes: &[Change],
    ) -> ChangeStatus {
        let mut applied = self.applied.lock();
        let settings = match applied.diff(shared, config, changes) {
            Ok(settings) if settings.is_empty() => return ChangeStatus::Applied,
            Ok(settings) => settings,
            Err(rejection) => return ChangeStatus::Refused(rejection.to_string()),
        };
        // Validate now, because a later rejection could not be reported to the client.
        let trial =
            ConfigChange { if_version: ring.config.version, author: Author::Client, settings: settings.clone() };
        if let Err(rejection) = ring.apply(&Command::Config(trial)) {
            return ChangeStatus::Refused(rejection.to_string());
        }
        for change in changes.iter().filter(|change| settings.contains_key(change.name)) {
            applied.apply(shared, config, change);
        }
        applied.pending.extend(settings);
        self.has_pending.notify_one();
        ChangeStatus::Applied
    }

    fn pending_change(&self) -> Option<ConfigChange> {
        let applied = self.applied.lock();
        let if_version = applied.config.version;
        let settings = applied.pending.clone();
        (!settings.is_empty()).then_some(ConfigChange { if_version, author: Author::Client, settings })
    }

    /// Gives settings the ring's values again after the ring has accepted or rejected their proposal, unless another
    /// value is pending by now.
    fn release(&self, thread: &Thread, proposed: &BTreeMap<String, String>) {
        let mut applied = self.applied.lock();
        for (name, value) in proposed {
            if applied.pending.get(name) == Some(value) {
                applied.pending.remove(name);
                applied.follow_ring(&thread.shared, &thread.config, name);
            }
        }
    }
}

impl AppliedState {
    /// Removes the pending settings that the ring now has or that the `CacheCluster` has set, and returns their names.
    /// Call this only after the ring's settings have changed: until then an earlier proposal of another value may still
    /// be committed.
    pub(super) fn settle(&mut self) -> Vec<String> {
        let is_settled = |(name, value): &(&String, &String)| {
            self.config.settings.get(*name).is_some_and(|set| set.author == Author::Resource || set.value == **value)
        };
        let settled: Vec<String> = self.pending.iter().filter(is_settled).map(|(name, _)| name.clone()).collect();
        self.pending.retain(|name, _| !settled.contains(name));
        settled
    }
}

/// Proposes this member's pending settings to the ring, for as long as the thread lives.
pub(crate) async fn propose_pending_settings(thread: Rc<Thread>) {
    let Some(mut rings) = thread.shared.rings.get().cloned() else { return };
    let ring_config = &thread.shared.ring_config;
    loop {
        rings.mark_unchanged();
        super::apply_newest(&thread);
        let Some(change) = ring_config.pending_change().filter(|_| thread.shared.control().accepts_proposals()) else {
            ring_config.has_pending.notified().await;
            continue;
        };
        let (answered, answer) = oneshot::channel();
        thread
            .shared
            .control()
            .propose(Command::Config(change.clone()), Box::new(move |proposed| drop(answered.send(proposed))));
        match answer.await {
            // The next ring to arrive may already have a later client's value, which must not be undone.
            Ok(ProposalOutcome::Applied(epoch)) => {
                while thread.rings.newest().is_none_or(|topology| topology.ring.epoch < epoch) {
                    if rings.changed().await.is_err() {
                        return;
                    }
                }
                super::apply_newest(&thread);
                ring_config.release(&thread, &change.settings);
            }
            Ok(ProposalOutcome::Rejected(Rejection::StaleVersion { .. })) => {
                if rings.changed().await.is_err() {
                    return;
                }
            }
            Ok(ProposalOutcome::Rejected(rejection)) => {
                tracing::warn!(%rejection, "what a transaction has set with CONFIG SET is taken back");
                ring_config.release(&thread, &change.settings);
            }
            Ok(ProposalOutcome::Unknown) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}
