//! Translates the commands that a Redis or Valkey replicates, or writes to its append-only file, for our shards. The
//! bridge and the standalone server both use it.
//!
//! In: the bytes of commands. Out: each shard's [`FollowSteps`](ringmaster_engine::FollowSteps). It does no I/O.

mod manifest;
mod rewrite;
mod router;
mod scores;

pub use manifest::{part_names, split_words};
pub use rewrite::Rewriter;
use ringmaster_engine::Library;
pub use router::Router;

/// The reason for a replicated command that cannot be executed here.
pub const COMMAND_FAILED: &str = "CommandFailed";
/// The reason for one that can be executed only with cluster mode off.
pub const NEEDS_ONE_SERVER: &str = "NeedsOneServer";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ReplayError {
    /// One CamelCase word, for a cluster's status.
    pub reason: &'static str,
    pub message: String,
}

impl ReplayError {
    fn new(reason: &'static str, message: String) -> Self {
        Self { reason, message }
    }
}

/// Runs a function library's code to find its functions. Blocks for at most half a second.
pub fn compile(code: &[u8]) -> Result<Library, ReplayError> {
    ringmaster_script::compile_library(code).map_err(|why| {
        let first_line: Vec<u8> = code.iter().copied().take(100).take_while(|byte| *byte != b'\n').collect();
        let library = first_line.escape_ascii();
        let why = why.escape_debug();
        let message =
            format!("the function library \"{library}\" cannot be loaded ({why}): change or delete it at the source");
        ReplayError::new("UnsupportedLibrary", message)
    })
}

/// Generates truncated copies of `valid` in which some bytes are replaced at random.
#[cfg(test)]
fn garbled(valid: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    use rand::prelude::*;
    let mut random = StdRng::seed_from_u64(1);
    (0..2_000).map(move |_| {
        let start = valid[..random.gen_range(0..=valid.len())].iter();
        start.map(|byte| if random.gen_ratio(1, 20) { random.r#gen() } else { *byte }).collect()
    })
}
