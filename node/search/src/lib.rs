//! Search over hashes and JSON documents (docs/internals/adr/0056).
//!
//! In: the arguments of `FT.CREATE` ([`Schema`]) and of `FT.SEARCH` ([`Request`]), and the [`Content`] of each key that
//! has changed. Out: [`Results`]. An [`Index`] keeps no copy of a document, and reads it from a [`Source`] when needed.
//!
//! The crate is pure. It knows neither the keyspace nor a clock, and limits its work by a [`Budget`].

mod arguments;
mod content;
mod index;
mod query;
mod request;
mod schema;
#[cfg(test)]
mod tests;
mod vectors;
mod words;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use content::{Content, Loaded, Source};
pub use index::{Hit, Index, Results};
pub use request::Request;
pub use schema::{Field, FieldKind, Flag, Schema};
pub use vectors::VectorOptions;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text of an error reply, without its code.
    #[error("{0}")]
    Refused(String),
    #[error("Timeout limit was reached: the search needs too much work")]
    OverBudget,
    /// A key is locked, or the work was interrupted. The search may be repeated.
    #[error("the search was interrupted")]
    Busy,
}

impl Error {
    fn unsupported(what: impl std::fmt::Display) -> Self {
        Self::Refused(format!("{what} is not supported"))
    }
}

impl From<ringmaster_json::Error> for Error {
    fn from(error: ringmaster_json::Error) -> Self {
        Self::Refused(error.to_string())
    }
}

/// How much more work may be done. A unit takes about a nanosecond.
#[derive(Debug)]
pub struct Budget {
    pub left: usize,
    /// While this count is above 0, work stops with [`Error::Busy`].
    pub interruptions: Option<Arc<AtomicUsize>>,
}

impl Budget {
    #[must_use]
    pub fn new(left: usize) -> Self {
        Self { left, interruptions: None }
    }

    pub fn spend(&mut self, cost: usize) -> Result<(), Error> {
        self.left = self.left.checked_sub(cost).ok_or(Error::OverBudget)?;
        let is_interrupted = self.interruptions.as_ref().is_some_and(|count| count.load(Ordering::Relaxed) > 0);
        if is_interrupted { Err(Error::Busy) } else { Ok(()) }
    }
}

/// A document's number in one index. A removed document's number is used again.
type DocId = u32;

/// An integer that sorts as the number does.
fn ordered(number: f64) -> u64 {
    // Adding 0 turns -0 into 0.
    let bits = (number + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}
