//! JSON documents. A document is its normalized text, which `ringmaster_json` reads and edits.

use std::ops::Range;
use std::sync::Arc;

use ringmaster_json::normalize;

use super::digest::digest_of;
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, ValueScan};
use crate::keyspace::Seed;
use crate::keyspace::size_class::heap_allocated;
use crate::rdb::input::Input;
use crate::rdb::read::{Buffers, Visit, foreign};
use crate::rdb::write::{self, Offset, Piece};
use crate::rdb::{RdbType, RdbVersion, kind};
use crate::record::Change;

/// The ID of the module type `ReJSON-RL`, without its version. Redis and Valkey both use it.
const MODULE_TYPE: u64 = 0x45e2_5238_df91_2c00;
/// Both versions begin with the text. The older one has more items, which belong to an index.
const MODULE_VERSIONS: [u64; 2] = [2, 3];
const MODULE_VERSION_WRITTEN: u64 = 3;

/// A document. Unsent replies, searches and copies of the key may share its text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JsonRef<'a>(pub(crate) &'a Arc<Vec<u8>>);

impl<'a> Change<'a> {
    /// Creates a document under an absent key.
    pub(crate) fn new_json(text: &'a [u8]) -> Self {
        Self::Json { offset: 0, removed: 0, text }
    }
}

/// Applies [`Change::Json`]. `None`, and nothing is changed, if the document has no such range.
pub(in crate::keyspace) fn splice(document: &mut Arc<Vec<u8>>, offset: u64, removed: u64, text: &[u8]) -> Option<()> {
    let range = range_of(offset, removed).filter(|range| range.end <= document.len())?;
    let len = document.len() - range.len() + text.len();
    match Arc::get_mut(document).filter(|own| len <= own.capacity() && own.capacity() <= heap_allocated(len)) {
        Some(own) => drop(own.splice(range, text.iter().copied())),
        None => {
            // A document that is edited has room to grow within the allocator's size class.
            let mut new = Vec::with_capacity(if len == text.len() { len } else { heap_allocated(len) });
            [document.get(..range.start)?, text, document.get(range.end..)?].iter().for_each(|it| new.extend(*it));
            *document = Arc::new(new);
        }
    }
    Some(())
}

fn range_of(offset: u64, removed: u64) -> Option<Range<usize>> {
    Some(offset.try_into().ok()?..offset.checked_add(removed)?.try_into().ok()?)
}

impl<'a> JsonRef<'a> {
    pub(crate) fn text(self) -> &'a [u8] {
        self.0
    }
}

impl<'a> DataType<'a> for JsonRef<'a> {
    const KIND: Kind = Kind::Json;
    const NAME: &'static str = "ReJSON-RL";
    const VALKEY_NUMBER: u32 = 5;
    const HAS_TIER_FORMAT: bool = true;

    fn length(self) -> usize {
        self.text().len()
    }

    fn encoding(self) -> &'static str {
        "raw"
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        visit(Change::new_json(self.text()));
    }

    fn invert(self, _: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let Change::Json { offset, removed, text } = change else { return None };
        emit(Change::Json { offset, removed: text.len() as u64, text: self.text().get(range_of(offset, removed)?)? });
        Some(())
    }

    fn scan_value(self, _: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        scan.begin_piece(true);
        self.describe(|change| scan.push(change));
        scan.end_value();
        None
    }

    fn digest(self) -> u64 {
        digest_of(9, &[self.text()])
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        sum.mix(self.text());
    }

    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        self.text().parts(seed, from)
    }

    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        self.text().digest_part(seed, part)
    }

    fn tier_payload(self) -> Option<Vec<u8>> {
        Some(self.text().to_vec())
    }

    fn describe_tier_payload(payload: &[u8], mut visit: impl FnMut(Change<'_>)) -> Option<()> {
        visit(Change::new_json(payload));
        Some(())
    }
}

impl RdbType for JsonRef<'_> {
    const RDB_KINDS: &'static [u8] = &[kind::MODULE_2];

    fn read_rdb(_: u8, input: &mut Input<'_>, [buffer, _]: &mut Buffers, visit: Visit<'_>) -> Option<()> {
        let id = input.length()?;
        if !MODULE_VERSIONS.contains(&(id ^ MODULE_TYPE)) {
            return foreign::refuse_module_value(id, input);
        }
        (input.length()? == foreign::MODULE_STRING).then_some(())?;
        let document = normalize(input.string(buffer)?).ok()?;
        foreign::skip_module_data(input)?;
        visit(Change::new_json(&document.text));
        Some(())
    }

    fn rdb_kind(self, _: RdbVersion) -> u8 {
        kind::MODULE_2
    }

    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset> {
        if piece.from == 0 {
            write::length(MODULE_TYPE | MODULE_VERSION_WRITTEN, out);
            write::length(foreign::MODULE_STRING, out);
        }
        let next = self.text().write_rdb(piece, out);
        if next.is_none() {
            write::length(foreign::MODULE_END, out);
        }
        next
    }
}
