//! The cursors of SCAN, HSCAN, SSCAN and ZSCAN that clients get while the source serves their requests.
//!
//! Bit 53 marks them, so that the engine restarts such a scan after the cut-over. They are even and below 2^54, so a
//! JavaScript number holds them exactly.

use ringmaster_engine::parse_int;

use super::request::{bulk, error};
use crate::proxy::merge::{array, elements, text};

const MARK: u64 = 1 << 53;
const POSITION_BITS: u32 = 42;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The index of a shard of the source.
    pub(super) shard: usize,
    /// That shard's own cursor.
    pub(crate) position: u64,
}

impl Cursor {
    /// A number without the mark starts a scan.
    pub(crate) fn parse(arg: &[u8]) -> Result<Self, &'static str> {
        let number: u64 = std::str::from_utf8(arg).ok().and_then(|arg| arg.parse().ok()).ok_or("ERR invalid cursor")?;
        let bits = if number / MARK == 1 { (number - MARK) >> 1 } else { 0 };
        Ok(Self { shard: (bits >> POSITION_BITS) as usize, position: bits % (1 << POSITION_BITS) })
    }

    fn encode(self) -> Option<u64> {
        let bits = ((self.shard as u64) << POSITION_BITS | self.position) << 1;
        (self.position >> POSITION_BITS == 0 && bits < MARK).then_some(if bits == 0 { 0 } else { MARK | bits })
    }

    /// Builds a scan reply from this cursor and the encoded array `found`.
    pub(super) fn reply(self, found: &[u8]) -> Vec<u8> {
        match self.encode() {
            Some(cursor) => array(&[&bulk(cursor.to_string().as_bytes()), found]),
            None => error("ERR the source's cursors are too large to forward: scan at the source until the cut-over"),
        }
    }
}

/// Splits a scan reply of the source into its cursor and its encoded array. Returns `None` for an error.
pub(super) fn page(reply: &[u8]) -> Option<(u64, &[u8])> {
    let [cursor, found] = elements(reply)[..] else { return None };
    Some((parse_int(text(cursor)).map_or(u64::MAX, i64::cast_unsigned), found))
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::slot_of_scan;
    use ringmaster_ring::Slot;

    use super::*;

    #[test]
    fn a_cursor_survives_a_double_and_restarts_in_the_engine() {
        for (shard, position) in [(0, 0), (0, 1), (1, 0), (1_023, (1 << POSITION_BITS) - 1)] {
            let cursor = Cursor { shard, position };
            let printed = (cursor.encode().unwrap() as f64).to_string();
            assert_eq!(Cursor::parse(printed.as_bytes()), Ok(cursor));
            assert_eq!(slot_of_scan(printed.as_bytes()), Some(Slot::FIRST));
        }
        assert_eq!(Cursor { shard: 0, position: 1 << POSITION_BITS }.encode(), None);
        assert_eq!(Cursor { shard: 1_024, position: 0 }.encode(), None);
    }
}
