//! A string's optional extra data (its extension): memcached metadata (`Marks`), and tags for invalidating groups of
//! keys. Most strings have neither and pay nothing for them.
//!
//! ```text
//! extension = present:u8 [flags:u32] [bits:u8] [cas:u64] tag:u64*
//! ```
//! `present` has one bit for each of the three optional fields, starting at the lowest bit.
//!
//! Log records contain exactly these bytes. After them, an entry with tags also stores the tag flush counter at the
//! time of its write (its stamp, see `tags`), which log records omit.

use super::value::digest_of;
use crate::invariant::OrBug;

const FLAGS: u8 = 1;
const BITS: u8 = 2;
const CAS: u8 = 4;
const HEAD_BYTES_MAX: usize = 1 + 4 + 1 + 8;

/// The metadata that memcached clients store with a value. A field that is 0 takes no space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    pub(crate) flags: u32,
    pub(crate) bits: u8,
    pub(crate) cas: u64,
}

/// A tag, identified by the hash of its name. The hash is the same on all members and versions. Tags whose hashes
/// collide are flushed together.
pub type Tag = [u8; 8];

#[must_use]
pub fn tag_of(name: &[u8]) -> Tag {
    digest_of(7, &[name]).to_le_bytes()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extension<'a> {
    pub(crate) marks: Marks,
    pub(crate) tags: &'a [Tag],
}

/// The bytes of an extension before its tags.
pub(crate) struct ExtensionHead {
    bytes: [u8; HEAD_BYTES_MAX],
    len: usize,
}

impl<'a> Extension<'a> {
    /// Parses an extension. `None` if the bytes are not valid in this version.
    pub(crate) fn read(bytes: &'a [u8]) -> Option<Self> {
        let Some((&present, mut rest)) = bytes.split_first() else { return Some(Self::default()) };
        let flags = u32::from_le_bytes(take(present & FLAGS, &mut rest)?);
        let [bits] = take(present & BITS, &mut rest)?;
        let cas = u64::from_le_bytes(take(present & CAS, &mut rest)?);
        let (tags, []) = rest.as_chunks() else { return None };
        (present & !(FLAGS | BITS | CAS) == 0).then_some(Self { marks: Marks { flags, bits, cas }, tags })
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Encodes the part before the tags. An empty extension has no bytes.
    pub(crate) fn head(&self) -> ExtensionHead {
        let Marks { flags, bits, cas } = self.marks;
        let mut head = ExtensionHead { bytes: [0; HEAD_BYTES_MAX], len: usize::from(!self.is_empty()) };
        head.add(FLAGS, flags.to_le_bytes());
        head.add(BITS, [bits]);
        head.add(CAS, cas.to_le_bytes());
        head
    }
}

impl ExtensionHead {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.bytes.get(..self.len).or_bug()
    }

    fn add<const N: usize>(&mut self, bit: u8, mark: [u8; N]) {
        if mark != [0; N]
            && let Some(target) = self.bytes.get_mut(self.len..self.len + N)
        {
            target.copy_from_slice(&mark);
            self.len += N;
            let [present, ..] = &mut self.bytes;
            *present |= bit;
        }
    }
}

/// Reads the next metadata field if its presence bit is set. Otherwise returns zeros.
fn take<const N: usize>(bit: u8, rest: &mut &[u8]) -> Option<[u8; N]> {
    if bit == 0 {
        return Some([0; N]);
    }
    let (mark, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(*mark)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_an_extension_is_stable() {
        let tags = [tag_of(b"row:7")];
        let extension = Extension { marks: Marks { flags: 0x0102, bits: 0, cas: 3 }, tags: &tags };
        let bytes = [extension.head().bytes(), tags.as_flattened()].concat();
        assert_eq!(bytes[..13], [5, 2, 1, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Extension::read(&bytes), Some(extension));
        assert_eq!(Extension::default().head().bytes(), [0; 0]);
    }

    #[test]
    fn unknown_marks_and_half_a_tag_are_refused() {
        for bytes in [&[8][..], &[1, 0, 0], &[0, 1, 2, 3]] {
            assert_eq!(Extension::read(bytes), None);
        }
    }
}
