//! An explicit-state model checker for the protocols in `docs/internals/protocol.md`. See `verify/model/README.md`.

pub mod carry;
mod collections;
pub mod cut_over;
pub mod grants;
pub mod moves;
mod mutation;
mod options;
pub mod reads;
pub mod receipts;
pub mod resume;
mod search;
pub mod shard;
pub mod sidecar;
mod violation;

pub use mutation::MutationInfo;
use options::Options;
pub use search::Outcome;
pub use violation::Violation;

/// The names of the models.
pub const MODELS: &str = "shard, grants, reads, moves, resume, cut-over, sidecar, receipts or carry";

/// Searches all states of one of the [`MODELS`]. `options` are `key=value` pairs, separated by spaces.
///
/// # Errors
/// A message for the user if the model or an option is invalid.
pub fn check(model: &str, options: &str) -> Result<Outcome, String> {
    let mut options = Options::parse(options)?;
    let progress_interval = options.number("progress-every", 97, 1..=usize::MAX)?;
    match model {
        "shard" => Ok(search::search(&shard::ShardModel::new(options)?, progress_interval)),
        "grants" => Ok(search::search(&grants::GrantsModel::new(options)?, progress_interval)),
        "reads" => Ok(search::search(&reads::ReadsModel::new(options)?, progress_interval)),
        "moves" => Ok(search::search(&moves::MovesModel::new(options)?, progress_interval)),
        "resume" => Ok(search::search(&resume::ResumeModel::new(options)?, progress_interval)),
        "cut-over" => Ok(search::search(&cut_over::CutOverModel::new(options)?, progress_interval)),
        "sidecar" => Ok(search::search(&sidecar::SidecarModel::new(options)?, progress_interval)),
        "receipts" => Ok(search::search(&receipts::ReceiptsModel::new(options)?, progress_interval)),
        "carry" => Ok(search::search(&carry::CarryModel::new(options)?, progress_interval)),
        _ => Err(format!("unknown model {model}: use {MODELS}")),
    }
}
