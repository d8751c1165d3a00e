//! Does for a standalone server what the operator does for a cluster: forms the ring, and decides after a loss.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use ringmaster_cluster::control::Control;
use ringmaster_cluster::peer::ProposalOutcome;
use ringmaster_ring::{
    Command, DiskClaim, Formation, FoundingMember, Generation, Holder, MemberId, Placement, Position, Presence,
    RecoveryOutlook, Rejection, Settings, ShardChange, SlotRange,
};
use ringmaster_runtime::env::RealEnv;

use super::{CLUSTER, MEMBER, SHARD};
use crate::status::Reporter;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ADVICE: &str = "Restore the folder `standalone` of --dir, or delete it to start empty";

/// Returns once the server is ready, and its ring has these settings. Fails rather than discard stored data.
pub(crate) async fn start(
    control: Arc<Control<RealEnv>>,
    reporter: Arc<Reporter>,
    settings: Settings,
) -> anyhow::Result<()> {
    // No other member will take over, so the process may exit as soon as it is asked to.
    control.disband().await;
    let holder = Holder { member: MEMBER, boot: control.identity().boot };
    loop {
        let presence = control.presence();
        let is_loading = presence.disk.as_ref().is_some_and(|disk| disk.is_loading);
        match control.view().ring() {
            _ if is_loading => {}
            None => {
                // This changes nothing if the data folder has a ring that is not known yet.
                let outcome = control.form(formation(control.identity().generation, presence, &settings)).await?;
                let has_data = matches!(outcome, ProposalOutcome::Rejected(Rejection::BadFormation { .. }));
                ensure!(!has_data, "standalone/ring is missing. {ADVICE}");
            }
            Some(ring) if ring.settings != settings => {
                let (if_version, settings) = (ring.settings_version, settings.clone());
                control.propose(Command::Configure { if_version, settings }).await;
            }
            Some(ring) if ring.is_ready(holder) => return Ok(()),
            Some(ring) => {
                let is_announced = ring.members.get(&MEMBER).is_some_and(|it| it.boot() == Some(holder.boot));
                if is_announced && ring.recovery_outlook(SHARD) == Some(RecoveryOutlook::Lost) {
                    check_empty(&reporter, presence.disk.as_ref())?;
                    if let Some(command) = Command::on_shard(&ring, SHARD, ShardChange::StartEmpty { on: holder }) {
                        control.propose(command).await;
                    }
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails if the disk cannot be read, or has data.
fn check_empty(reporter: &Reporter, disk: Option<&DiskClaim>) -> anyhow::Result<()> {
    if let Some(problem) = reporter.status().storage.and_then(|storage| storage.problem) {
        bail!("{}. {ADVICE}", problem.message);
    }
    ensure!(
        disk.is_none_or(|disk| disk.position == Position::default()),
        "standalone/shard is from another run. {ADVICE}"
    );
    Ok(())
}

fn formation(generation: Generation, presence: Presence, settings: &Settings) -> Formation {
    let founder =
        FoundingMember { shard: Some(SHARD), template: String::new(), placement: Placement::default(), presence };
    Formation {
        cluster: CLUSTER,
        generation,
        settings: settings.clone(),
        members: [(MEMBER, founder)].into(),
        shards: [(SHARD, SlotRange::split(1))].into(),
        next_serial: MemberId(MEMBER.0 + 1),
        users: Default::default(),
    }
}
