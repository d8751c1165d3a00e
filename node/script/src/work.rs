//! Applies a script's time and memory limits to the encoding and decoding that Rust does for it. Lua's hook counts
//! only Lua instructions, so this code polls the host itself.
//!
//! A small table that contains the same table twice at every level expands to exponentially many values.

use std::ops::{Deref, DerefMut};

use mlua::{Error, Result};

use crate::interpreter::State;

/// How many values are written between two polls.
const VALUES_PER_POLL: u32 = 1_000;

/// Counts the values that are written for a script, and polls the host periodically.
pub(crate) struct WorkMeter<'a> {
    state: &'a State,
    values: u32,
}

impl<'a> WorkMeter<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self { state, values: 0 }
    }

    /// Call this before each value, with the number of bytes written so far.
    ///
    /// # Errors
    /// The script must abort, or its output exceeds its memory limit.
    #[inline]
    pub(crate) fn begin_value(&mut self, written_bytes: usize) -> Result<()> {
        if written_bytes > self.state.memory_bytes_max {
            return Err(Error::MemoryError("not enough memory".into()));
        }
        self.values = self.values.wrapping_add(1);
        if self.values.is_multiple_of(VALUES_PER_POLL) { self.state.check_abort(written_bytes) } else { Ok(()) }
    }
}

/// An output buffer that enforces the script's limits.
pub(crate) struct Output<'a> {
    bytes: &'a mut Vec<u8>,
    work: WorkMeter<'a>,
}

impl<'a> Output<'a> {
    /// Empties `bytes`, and writes to it.
    pub(crate) fn new(bytes: &'a mut Vec<u8>, state: &'a State) -> Self {
        bytes.clear();
        Self { bytes, work: WorkMeter::new(state) }
    }

    /// As [`WorkMeter::begin_value`].
    #[inline]
    pub(crate) fn begin_value(&mut self) -> Result<()> {
        self.work.begin_value(self.bytes.len())
    }
}

impl Deref for Output<'_> {
    type Target = Vec<u8>;
    fn deref(&self) -> &Vec<u8> {
        self.bytes
    }
}

impl DerefMut for Output<'_> {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        self.bytes
    }
}
