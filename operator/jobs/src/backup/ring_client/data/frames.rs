//! Decodes a snapshot that carries its outcome in the body. Proxies may split that body anywhere.

use bytes::{Buf, Bytes};

/// An outcome is one sentence. The rest of a longer one is dropped.
const OUTCOME_BYTES_MAX: usize = 4 << 10;

#[derive(Default)]
pub(super) struct Frames {
    unread: Bytes,
    /// The bytes of the next frame's length that have arrived so far.
    length: Vec<u8>,
    /// How many bytes of the current frame are still to come.
    remaining: usize,
    outcome: Option<Vec<u8>>,
}

impl Frames {
    /// Supplies more bytes. Call this only after [`Self::data`] has returned `None`.
    pub(super) fn feed(&mut self, bytes: Bytes) {
        self.unread = bytes;
    }

    pub(super) fn data(&mut self) -> Option<Bytes> {
        while !self.unread.is_empty() {
            if let Some(outcome) = &mut self.outcome {
                outcome.extend_from_slice(&std::mem::take(&mut self.unread));
                outcome.truncate(OUTCOME_BYTES_MAX);
            } else if self.remaining > 0 {
                let data = self.unread.split_to(self.remaining.min(self.unread.len()));
                self.remaining -= data.len();
                return Some(data);
            } else {
                self.length.push(self.unread.get_u8());
                if let Ok(length) = self.length.as_slice().try_into() {
                    self.remaining = u32::from_be_bytes(length) as usize;
                    self.length.clear();
                    self.outcome = (self.remaining == 0).then(Vec::new);
                }
            }
        }
        None
    }

    /// The snapshot's outcome. It is complete only at the end of the body.
    pub(super) fn outcome(&self) -> Option<&[u8]> {
        self.outcome.as_deref().filter(|outcome| !outcome.is_empty())
    }
}
