//! What a process takes along when it begins anew: its data outlive its ring.
//!
//! A ring that has lost the majority of its voters for good can change nothing, and so serves nobody. Its survivors form the next generation. For
//! that, each begins anew within its process, as if it had just been started: with another boot, another vote and new connections, and without a role
//! until the new ring gives it one. The engine alone stays, and what is known of how far its data go.
//!
//! A member is made for one generation, and told so by an option. From then on its data directory says otherwise, and whatever is started on that
//! follows.

use std::io;
use std::sync::Arc;

use ringmaster_engine::Engine;
use ringmaster_replica::Held;
use ringmaster_ring::{BootId, Generation, Ring};
use ringmaster_runtime::env::Disk;

/// The file's name in the data directory.
const FILE: &str = "generation";

/// What stays.
#[derive(Clone, Debug)]
pub struct Legacy {
    pub engine: Arc<Engine>,
    pub held: Held,
    pub former: Option<FormerRing>,
    /// The process was asked to end, and waits to be replaced.
    pub is_leaving: bool,
}

/// The newest ring that this process knew before it began anew. It tells it until it knows one of its generation: whoever recovers the cluster needs
/// it, and whoever looks after it takes no survivor for a process that never had a ring.
#[derive(Clone, Debug)]
pub struct FormerRing {
    pub ring: Arc<Ring>,
    /// The boot under which that ring knew this process.
    pub boot: BootId,
}

/// The generation that a member on this disk takes part in.
///
/// # Errors
/// The disk cannot be read, or the file says something else.
pub async fn generation_of(disk: &dyn Disk, made_for: Generation) -> io::Result<Generation> {
    let Some(bytes) = disk.read(FILE).await? else { return Ok(made_for) };
    let text = String::from_utf8_lossy(&bytes);
    let later: Generation =
        text.trim().parse().map_err(|_| io::Error::other(format!("{FILE}: {text:?} is no generation")))?;
    Ok(made_for.max(later))
}

/// Whether a member on this disk ever began anew.
pub async fn is_noted(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.read(FILE).await?.is_some())
}

/// From now on a member on this disk takes part in `generation`.
///
/// # Errors
/// The disk is as it was.
pub async fn note_generation(disk: &dyn Disk, generation: Generation) -> io::Result<()> {
    disk.replace(FILE, generation.to_string().into_bytes()).await
}

#[cfg(test)]
mod tests {
    use ringmaster_runtime::env::RealDisk;

    use super::*;

    #[tokio::test]
    async fn a_member_takes_part_in_the_latest_generation_that_its_disk_or_its_option_says() {
        let directory = std::env::temp_dir().join(format!("ringmaster-generation-{}", std::process::id()));
        let disk = RealDisk::open(&directory).unwrap();
        assert_eq!(generation_of(&disk, Generation(2)).await.unwrap(), Generation(2));
        note_generation(&disk, Generation(3)).await.unwrap();
        assert_eq!(generation_of(&disk, Generation(2)).await.unwrap(), Generation(3));
        assert_eq!(generation_of(&disk, Generation(4)).await.unwrap(), Generation(4));
        std::fs::write(directory.join(FILE), "many").unwrap();
        assert!(generation_of(&disk, Generation(2)).await.unwrap_err().to_string().contains("many"));
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
