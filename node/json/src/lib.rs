//! JSON documents, kept as text (docs/internals/adr/0056).
//!
//! In: a client's text, which [`normalize`] turns into a *document*, and a [`Path`]. Out: the [`Node`]s that the path
//! selects, and a [`Splice`] that changes them. No function builds a tree, so reading a whole document costs nothing.
//!
//! Functions that take a document expect normalized text. Other bytes give meaningless results, but never a panic.

mod edit;
mod format;
mod node;
mod normalize;
mod path;
#[cfg(test)]
mod tests;

pub use edit::{Edits, Splice};
pub use format::Layout;
pub use node::{Kind, Node};
pub use normalize::{Normalized, normalize, number_text, quoted};
pub use path::{Budget, Path};

/// How deeply arrays and objects may be nested, as in Redis.
pub const DEPTH_MAX: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("invalid JSON: {0}")]
    Json(String),
    #[error("recursion limit exceeded: a document may be nested {DEPTH_MAX} levels deep")]
    TooDeep,
    #[error("invalid JSON path: {0}")]
    Path(String),
    #[error("the JSON path visits the document too many times")]
    TooCostly,
    #[error("the result is too large")]
    TooLarge,
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::Json(error.to_string())
    }
}
