//! Does for a standalone server what the operator does for a cluster: forms the ring, and decides after a loss.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ringmaster_cluster::control::Control;
use ringmaster_cluster::peer::ProposalOutcome;
use ringmaster_ring::{
    Command, DATABASES, Database, DiskClaim, Formation, FoundingMember, Generation, Holder, MemberId, Placement,
    Position, Presence, RecoveryOutlook, Rejection, Ring, Settings, ShardChange, SlotRange, StorageCause,
};
use ringmaster_runtime::env::RealEnv;
use ringmaster_runtime::jobs::backup::PieceId;

use super::{CLUSTER, MEMBER, SHARD, Setup};
use crate::status::Reporter;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a start may take before the server looks whether its disk is full.
const FULL_DISK_PATIENCE: Duration = Duration::from_secs(3);
/// The number of the only restore that a standalone server runs.
const IMPORT: u32 = 1;
const ADVICE: &str = "Restore the folder `standalone` of --dir, or delete it to start empty";

/// Returns once the server is ready. Fails rather than discard stored data.
pub(crate) async fn start(
    control: Arc<Control<RealEnv>>,
    reporter: Arc<Reporter>,
    setup: Setup,
    ring_dir: PathBuf,
) -> anyhow::Result<()> {
    // No other member will take over, so the process may exit as soon as it is asked to.
    control.disband().await;
    tokio::select! {
        ready = become_ready(&control, &reporter, &setup) => ready?,
        () = until_full(&control, &ring_dir) => bail!("the disk of {} is full, and a start needs a little space", ring_dir.display()),
    }
    if setup.redis_files.exist() && control.driver().engine().lanes.key_count() == 0 {
        tracing::warn!(
            "the server is empty, but its folder has files of Redis. To load them, delete the folder `standalone`, and check `appendonly`"
        );
    }
    let engine = control.driver().engine();
    for number in engine.database_count.load(Relaxed)..DATABASES {
        if engine.dbsize(Database::from_byte(number)) > 0 {
            bail!("database {number} has keys, which no client could select: raise `databases`, or empty it first");
        }
    }
    if !reporter.requires_authentication() {
        tracing::warn!("there is no password: anyone who reaches the port can read and change all data");
    }
    // Testcontainers waits for this text, with its asterisk.
    tracing::info!("* Ready to accept connections");
    Ok(())
}

/// A new process has to write to the ring's log, and would wait for space without a limit.
async fn until_full(control: &Control<RealEnv>, ring_dir: &Path) {
    let is_stuck = || {
        let is_full = rustix::fs::statvfs(ring_dir).is_ok_and(|volume| volume.f_blocks > 0 && volume.f_bavail == 0);
        is_full && !control.presence().disk.is_some_and(|disk| disk.is_loading)
    };
    loop {
        let was_stuck = is_stuck();
        tokio::time::sleep(FULL_DISK_PATIENCE).await;
        if was_stuck && is_stuck() {
            return;
        }
    }
}

async fn become_ready(control: &Arc<Control<RealEnv>>, reporter: &Reporter, setup: &Setup) -> anyhow::Result<()> {
    let mut has_imported = false;
    let holder = Holder { member: MEMBER, boot: control.identity().boot };
    loop {
        let presence = control.presence();
        let is_loading = presence.disk.as_ref().is_some_and(|disk| disk.is_loading);
        let ring = control.view().ring();
        // The ring remembers an import that has not finished, so that the next start repeats it.
        let restoring = ring.as_ref().and_then(|ring| ring.settings.restoring).filter(|_| !has_imported);
        let settings = Settings { restoring, ..setup.settings.clone() };
        match ring {
            _ if is_loading => {}
            None => {
                // Files that cannot be read are reported by the import, which a ring that exists does not start.
                let has_files = !setup.redis_files.find().is_ok_and(|import| import.paths.is_empty());
                let settings = Settings { restoring: has_files.then_some(IMPORT), ..settings };
                // This changes nothing if the data folder has a ring that is not known yet.
                let outcome = control.form(formation(control.identity().generation, presence, settings)).await?;
                let has_data = matches!(outcome, ProposalOutcome::Rejected(Rejection::BadFormation { .. }));
                ensure!(!has_data, "standalone/ring is missing. {ADVICE}");
            }
            Some(ring) if ring.settings != settings => {
                control.propose(Command::Configure { if_version: ring.settings_version, settings }).await;
            }
            Some(ring) if ring.is_ready(holder) && restoring.is_some() => {
                let imported = import(control, reporter, setup, &ring).await;
                imported.context("the data of Redis is not loaded. To start empty, move its files away")?;
                has_imported = true;
            }
            Some(ring) if ring.is_ready(holder) => return Ok(()),
            Some(ring) => {
                let is_announced = ring.members.get(&MEMBER).is_some_and(|it| it.boot() == Some(holder.boot));
                if is_announced && ring.recovery_outlook(SHARD) == Some(RecoveryOutlook::Lost) {
                    check_empty(reporter, presence.disk.as_ref())?;
                    if let Some(command) = Command::on_shard(&ring, SHARD, ShardChange::StartEmpty { on: holder }) {
                        control.propose(command).await;
                    }
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns once the data is on disk, since a crash must not leave a part of it to be served.
async fn import(
    control: &Arc<Control<RealEnv>>,
    reporter: &Reporter,
    setup: &Setup,
    ring: &Ring,
) -> anyhow::Result<()> {
    let import = setup.redis_files.find()?;
    let driver = Arc::clone(control.driver());
    let epoch = ring.shards.get(&SHARD).context("the ring has no shard")?.epoch;
    let first = PieceId { run: IMPORT, attempt: 0, epoch, piece: 0 };
    tokio::task::spawn_blocking(move || import.run(&driver, first)).await??;
    let end = control.driver().engine().log().end().seq;
    while let Some(storage) = reporter.status().storage.filter(|storage| storage.synced.seq < end) {
        if let Some(problem) = storage.problem.filter(|problem| problem.cause != StorageCause::Slow) {
            bail!(problem.message);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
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

fn formation(generation: Generation, presence: Presence, settings: Settings) -> Formation {
    let founder =
        FoundingMember { shard: Some(SHARD), template: String::new(), placement: Placement::default(), presence };
    Formation {
        cluster: CLUSTER,
        generation,
        settings,
        members: [(MEMBER, founder)].into(),
        shards: [(SHARD, SlotRange::split(1))].into(),
        next_serial: MemberId(MEMBER.0 + 1),
        users: Default::default(),
    }
}
