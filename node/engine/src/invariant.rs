//! Makes broken invariants loud in builds with debug assertions. Other builds pay nothing for it.
//!
//! An offset is checked where it is used ([`OrBug`]). Each structure also has a method `check`, which walks all of it
//! and runs only when `Engine::check_invariants` or a test calls it.

/// For an `Option` that is `None` only if an invariant of this crate is broken, such as a slice at a stored offset.
/// Offsets that come from a request, a record or a file need proper handling instead.
pub(crate) trait OrBug<T> {
    /// Panics on `None` if debug assertions are on. Otherwise the process continues with the default.
    fn or_bug(self) -> T;
}

impl<T: Default> OrBug<T> for Option<T> {
    #[inline(always)]
    #[cfg_attr(debug_assertions, track_caller)]
    fn or_bug(self) -> T {
        debug_assert!(self.is_some(), "an internal offset is out of range");
        self.unwrap_or_default()
    }
}

/// An invariant that does not hold, and where.
#[cfg(debug_assertions)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BrokenInvariant(String);

#[cfg(debug_assertions)]
pub(crate) type Checked = Result<(), BrokenInvariant>;

#[cfg(debug_assertions)]
impl BrokenInvariant {
    pub(crate) fn within(self, place: impl std::fmt::Display) -> Self {
        Self(format!("{place}: {}", self.0))
    }
}

#[cfg(debug_assertions)]
pub(crate) fn require(holds: bool, claim: &str) -> Checked {
    if holds { Ok(()) } else { Err(BrokenInvariant(format!("it is not true that {claim}"))) }
}

/// Compares a running count with the result of counting again.
#[cfg(debug_assertions)]
pub(crate) fn recount<T: PartialEq + std::fmt::Debug>(what: &str, counted: T, actual: T) -> Checked {
    if counted == actual {
        Ok(())
    } else {
        Err(BrokenInvariant(format!("{what}: counted {counted:?}, found {actual:?}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "out of range"]
    fn an_offset_that_is_out_of_range_panics() {
        b"abc".get(4..).or_bug();
    }
}
