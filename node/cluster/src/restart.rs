//! The state that a member keeps when it restarts within its process to join a newly formed ring, so that its data
//! outlives the old ring.
//!
//! A ring that has permanently lost its quorum cannot change, and so stops serving. Its survivors form a new ring, with
//! the next *generation* number. Each restarts within its process, with a new boot ID, a new voter ID and new
//! connections, and has no role until the new ring assigns one. Only the engine and the log history of its data are
//! kept.
//!
//! A member's initial generation is a command-line option. After such a restart, a file in the data directory overrides
//! that option for every later process.

use std::io;
use std::sync::Arc;

use ringmaster_engine::Engine;
use ringmaster_replica::HeldLog;
use ringmaster_ring::{BootId, Generation, Ring};
use ringmaster_runtime::env::Disk;

/// The file's name in the data directory.
const FILE: &str = "generation";

/// The state that survives an in-process restart.
#[derive(Clone, Debug)]
pub struct Carryover {
    pub engine: Arc<Engine>,
    pub held: HeldLog,
    pub former: Option<FormerRing>,
    /// The process was asked to shut down, and is waiting to be replaced.
    pub is_leaving: bool,
}

/// The newest ring that this process knew before it restarted. The process reports this ring until it knows the newly
/// formed one. Recovery needs the old ring, which also keeps the operator from mistaking a survivor for a process that
/// never had a ring.
#[derive(Clone, Debug)]
pub struct FormerRing {
    pub ring: Arc<Ring>,
    /// This process's boot ID in that ring.
    pub boot: BootId,
}

/// Returns the generation number of the member's ring: the later of `initial` and the one stored on the disk.
///
/// # Errors
/// The disk cannot be read, or the file does not contain a generation.
pub async fn generation_of(disk: &dyn Disk, initial: Generation) -> io::Result<Generation> {
    let Some(bytes) = disk.read(FILE).await? else { return Ok(initial) };
    let text = String::from_utf8_lossy(&bytes);
    let later: Generation =
        text.trim().parse().map_err(|_| io::Error::other(format!("{FILE}: {text:?} is no generation")))?;
    Ok(initial.max(later))
}

/// Whether this disk stores a generation number, which means that its member has restarted to join a newly formed ring.
pub async fn has_stored_generation(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.read(FILE).await?.is_some())
}

/// Stores `generation` as the member's generation.
///
/// # Errors
/// The write failed, and the disk is unchanged.
pub async fn store_generation(disk: &dyn Disk, generation: Generation) -> io::Result<()> {
    disk.replace(FILE, generation.to_string().into_bytes()).await
}

#[cfg(test)]
mod tests {
    use ringmaster_runtime::env::RealDisk;

    use super::*;

    #[tokio::test]
    async fn the_later_of_the_stored_and_the_configured_generation_wins() {
        let directory = std::env::temp_dir().join(format!("ringmaster-generation-{}", std::process::id()));
        let disk = RealDisk::open(&directory).unwrap();
        assert_eq!(generation_of(&disk, Generation(2)).await.unwrap(), Generation(2));
        store_generation(&disk, Generation(3)).await.unwrap();
        assert_eq!(generation_of(&disk, Generation(2)).await.unwrap(), Generation(3));
        assert_eq!(generation_of(&disk, Generation(4)).await.unwrap(), Generation(4));
        std::fs::write(directory.join(FILE), "many").unwrap();
        assert!(generation_of(&disk, Generation(2)).await.unwrap_err().to_string().contains("many"));
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
