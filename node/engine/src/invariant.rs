//! Makes broken invariants loud in builds with debug assertions. Other builds pay nothing for it.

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "out of range"]
    fn an_offset_that_is_out_of_range_panics() {
        b"abc".get(4..).or_bug();
    }
}
