//! Strings. A short string is stored inline in its `Entry`. The expiry and the extension (memcached metadata and tags)
//! that are sent with a string also belong to the entry.

use std::sync::Arc;

use super::digest::digest_of;
use super::parts::{RANGE_BYTES, ranges};
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
use crate::dictionary::Dictionary;
use crate::keyspace::Seed;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::rdb::input::Input;
use crate::rdb::read::{Buffers, Visit};
use crate::rdb::write::{Offset, Piece};
use crate::rdb::{RdbType, RdbVersion, kind};
use crate::record::Change;
use crate::resp::parse_int;

/// OBJECT ENCODING reports strings up to this size as `embstr`.
const EMBEDDED_BYTES_MAX: usize = 44;
/// The size of an `Arc`'s reference counts.
const COUNTS_BYTES: usize = 2 * size_of::<usize>();

impl Stored for Arc<Vec<u8>> {
    fn heap_bytes(&self) -> usize {
        COUNTS_BYTES + self.capacity()
    }

    fn defragment(&mut self, _from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        relocator.vec(Arc::get_mut(self)?);
        None
    }
}

impl Stored for Arc<Dictionary> {
    fn heap_bytes(&self) -> usize {
        0
    }

    fn defragment(&mut self, _from: DefragCursor, _relocator: &mut Relocator) -> Option<DefragCursor> {
        None
    }
}

impl<'a> DataType<'a> for &'a [u8] {
    const KIND: Kind = Kind::String;
    const NAME: &'static str = "string";
    const VALKEY_NUMBER: u32 = 0;
    const HAS_TIER_FORMAT: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        match self.len() {
            _ if is_int(self) => "int",
            0..=EMBEDDED_BYTES_MAX => "embstr",
            _ => "raw",
        }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        visit(Change::Put { value: self, expires_at: None });
    }

    fn invert(self, _: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let Change::Splice { offset, bytes } = change else { return None };
        let tail = self.get(offset as usize..).unwrap_or_default();
        emit(Change::Splice { offset, bytes: tail.get(..bytes.len()).unwrap_or(tail) });
        Some(())
    }

    fn scan_value(self, _: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let entry = scan.entry;
        scan.push(Change::put(self, entry.expires_at(), entry.extension()));
        None
    }

    fn digest(self) -> u64 {
        digest_of(1, &[self])
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        sum.mix(self);
    }

    fn parts(self, _: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        ranges(from, self.len(), |_| RANGE_BYTES)
    }

    fn digest_part(self, _: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Range { start, end } = part else { return None };
        Some(PartDigest::default().with(self.get(start..end)?))
    }

    fn tier_payload(self) -> Option<Vec<u8>> {
        Some(self.to_vec())
    }
}

impl RdbType for &[u8] {
    const RDB_KINDS: &'static [u8] = &[kind::STRING];

    fn read_rdb(_: u8, input: &mut Input<'_>, [buffer, _]: &mut Buffers, visit: Visit<'_>) -> Option<()> {
        input.string(buffer).map(|value| value.describe(visit))
    }

    fn rdb_kind(self, _: RdbVersion) -> u8 {
        kind::STRING
    }

    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset> {
        piece.count(self.len(), out);
        let start = piece.from as usize;
        let end = start.saturating_add(piece.full_at.saturating_sub(out.len()).max(1)).min(self.len());
        out.extend_from_slice(self.get(start..end)?);
        (end < self.len()).then_some(end as Offset)
    }
}

/// Whether a string is an integer in canonical form, which is at most 20 bytes long.
fn is_int(bytes: &[u8]) -> bool {
    bytes.len() <= 20 && parse_int(bytes).is_some()
}
