//! Limits how long a cut-over may pause client requests, so that clients do not wait for a bridge that has died.

use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{Command, FollowStage, Ring};
use ringmaster_runtime::env::Env;

use super::{Control, TICK};

impl<E: Env> Control<E> {
    /// Called for each new ring. Every member runs the timer, because any of them may be the leader when it expires.
    pub(super) fn limit_hold(self: &Arc<Self>, ring: &Ring) {
        let Some(following) =
            ring.settings.following.as_ref().filter(|following| following.stage == FollowStage::Holding)
        else {
            return;
        };
        let control = Arc::clone(self);
        let if_version = ring.settings_version;
        let timeout = Duration::from_millis(following.wanted.hold_ms.into());
        let resume = Command::Configure { if_version, settings: ring.settings.with_stage(FollowStage::Forwarding) };
        self.env.spawn(async move {
            control.env.sleep(timeout).await;
            while control.view.ring().is_some_and(|ring| ring.settings_version == if_version) {
                if control.is_leader() {
                    let proposed = control.propose_once(resume.clone()).await;
                    tracing::warn!(?proposed, "the cut-over took too long: forwarding to the source again");
                }
                control.env.sleep(TICK).await;
            }
        });
    }
}
