//! Parses the requests that list keys: `stats cachedump`, `lru_crawler metadump` and `lru_crawler mgdump`.
//!
//! They select items by slab class. There are no slab classes here, so every item is in class 1.

use super::{BAD_FORMAT, UNKNOWN, Words, number};

/// The line with which `MC.GET` describes an item for a listing. No client's line contains a line feed. Members that do
/// not know this line execute it as `me`.
pub const LISTING_LINE: &[u8] = b"me - \n";

/// memcached's highest slab class.
const CLASS_MAX: u32 = 63;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listing {
    pub format: ListingFormat,
    /// 0 if the request selects only empty classes.
    pub items_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListingFormat {
    Cachedump,
    Metadump,
    Mgdump,
}

/// Parses the words after `stats cachedump`: a class, and a limit or 0.
pub(super) fn cachedump(mut words: Words<'_>) -> Result<Listing, &'static str> {
    let (class, limit) = words.next().zip(words.next()).ok_or("CLIENT_ERROR bad command line")?;
    let items_max = match number::<u32>(class).zip(number::<usize>(limit)).ok_or(BAD_FORMAT)? {
        (1, 0) => usize::MAX,
        (1, limit) => limit,
        (..=CLASS_MAX, _) => 0,
        _ => return Err("CLIENT_ERROR Illegal slab id"),
    };
    Ok(Listing { format: ListingFormat::Cachedump, items_max })
}

/// Parses the words after `lru_crawler`: the subcommand, and `all`, `hash` or classes with commas between them.
pub(super) fn crawl(mut words: Words<'_>) -> Result<Listing, &'static str> {
    let (format, classes) = match [words.next(), words.next(), words.next()] {
        [Some(b"metadump"), Some(classes), None] => (ListingFormat::Metadump, classes),
        [Some(b"mgdump"), Some(classes), None] => (ListingFormat::Mgdump, classes),
        _ => return Err(UNKNOWN),
    };
    if matches!(classes, b"all" | b"hash") {
        return Ok(Listing { format, items_max: usize::MAX });
    }
    let class = |word| number::<u32>(word).filter(|class| (1..=CLASS_MAX).contains(class));
    let classes = classes.split(|byte| *byte == b',').filter(|word| !word.is_empty()).map(class);
    match classes.collect::<Option<Vec<_>>>().ok_or("BADCLASS invalid class id")?.iter().min() {
        None => Err("NOTSTARTED no items to crawl"),
        Some(lowest) => Ok(Listing { format, items_max: if *lowest == 1 { usize::MAX } else { 0 } }),
    }
}
