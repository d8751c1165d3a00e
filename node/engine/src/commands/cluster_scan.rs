//! CLUSTERSCAN: iterates over the keys of a whole cluster, slot by slot.
//!
//! ```text
//! cursor = fingerprint-{tag}-offset
//! ```
//! The tag is a hash tag of the slot in which the scan continues, so clients route a cursor as they route a key. The
//! offset is a position in hash order, and the fingerprint identifies that order. A member with a different fingerprint
//! cannot use the offset, and restarts the slot.

use std::sync::LazyLock;

use ringmaster_ring::{SLOT_COUNT, Slot};

use super::CommandError;
use super::options::{int, is, unsigned};
use super::scan::{ScanOptions, ScanTarget, find_keys};
use crate::engine::{Ctx, Engine, ExecOutcome, Txn};
use crate::keyspace::SCAN_SHIFT;
use crate::resp::ReplyBuf;

/// For each slot, a hash tag that maps to it.
static TAGS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut tags = vec![String::new(); usize::from(SLOT_COUNT)];
    let letters = || (b'0'..=b'9').chain(b'A'..=b'Z').chain(b'a'..=b'z').map(char::from);
    let texts = letters().flat_map(|a| letters().flat_map(move |b| letters().map(move |c| [a, b, c])));
    for text in texts {
        let text: String = text.into_iter().collect();
        if let Some(tag) = tags.get_mut(usize::from(Slot::of_key(text.as_bytes()).number()))
            && tag.is_empty()
        {
            *tag = text;
        }
    }
    tags
});

/// A cursor of CLUSTERSCAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterCursor {
    pub slot: Slot,
    fingerprint: Vec<u8>,
    offset: u64,
}

impl ClusterCursor {
    /// Parses a cursor. Returns `None` for `0`, which starts a scan.
    ///
    /// # Errors
    /// The text is not a valid cursor.
    pub fn parse(text: &[u8]) -> Result<Option<Self>, &'static str> {
        const INVALID: &str = "ERR Invalid cursor";
        if text == b"0" {
            return Ok(None);
        }
        let first = text.iter().position(|byte| *byte == b'-').ok_or(INVALID)?;
        let last = text.iter().rposition(|byte| *byte == b'-').filter(|last| *last > first).ok_or(INVALID)?;
        let offset = text.get(last + 1..).and_then(unsigned).ok_or(INVALID)?;
        let fingerprint = text.get(..first).unwrap_or_default().to_vec();
        Ok(Some(Self { slot: Slot::of_key(text), fingerprint, offset }))
    }

    /// The cursor for the start of `slot`, or `0` if `slot` is past the last slot.
    fn start_of(slot: u16) -> String {
        TAGS.get(usize::from(slot)).map_or_else(|| "0".to_owned(), |tag| format!("0-{{{tag}}}-0"))
    }
}

impl Engine {
    /// Executes `CLUSTERSCAN cursor [MATCH …] [COUNT …] [TYPE …] [SLOT …]`. This member holds the slots from the
    /// cursor's slot up to `last`.
    pub fn cluster_scan(&self, args: &[&[u8]], last: Slot, ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        self.read_lanes(ctx, reply, |txn, reply| scan(txn, args, last, reply))
    }
}

fn scan(txn: &mut Txn<'_>, args: &[&[u8]], last: Slot, reply: &mut ReplyBuf) -> Result<(), CommandError> {
    let [_, cursor, options @ ..] = args else { return Err(CommandError::Syntax) };
    let cursor = ClusterCursor::parse(cursor).map_err(CommandError::Other)?;
    let (options, only_slot) = split_slot(options)?;
    let options = ScanOptions::parse(&options, ScanTarget::Keys)?;
    let Some(ClusterCursor { slot, fingerprint, offset }) = cursor else {
        reply.array(2);
        reply.bulk(ClusterCursor::start_of(only_slot.map_or(0, Slot::number)).as_bytes());
        reply.array(0);
        return Ok(());
    };
    if only_slot.is_some_and(|only_slot| only_slot != slot) {
        return Err(CommandError::Other("ERR Cursor slot mismatch with SLOT argument"));
    }
    let order = format!("{:08x}", txn.engine.seed.hash(b"order") as u32);
    let from = if fingerprint == order.as_bytes() { offset << SCAN_SHIFT } else { 0 };
    let end = only_slot.unwrap_or(last).number() + 1;
    let (found, next) = find_keys(txn, (slot, from), end, &options)?;
    let next = match next {
        Some((slot, 0)) => ClusterCursor::start_of(slot),
        Some((slot, hash)) => {
            let tag = TAGS.get(usize::from(slot)).map_or("", String::as_str);
            format!("{order}-{{{tag}}}-{}", hash >> SCAN_SHIFT)
        }
        None if only_slot.is_some() => "0".to_owned(),
        None => ClusterCursor::start_of(end),
    };
    reply.array(2);
    reply.bulk(next.as_bytes());
    reply.array(found.len());
    found.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

/// Splits the options into those that SCAN also has and the value of SLOT, which limits the scan to one slot.
fn split_slot<'a>(options: &[&'a [u8]]) -> Result<(Vec<&'a [u8]>, Option<Slot>), CommandError> {
    let mut others = Vec::new();
    let mut only_slot = None;
    let (pairs, rest) = options.as_chunks::<2>();
    for [word, value] in pairs {
        if is(word, "SLOT") {
            let slot = int(value).ok().and_then(|slot| u16::try_from(slot).ok()).and_then(Slot::new);
            only_slot = Some(slot.ok_or(CommandError::Other("ERR Invalid or out of range slot"))?);
        } else {
            others.extend([*word, *value]);
        }
    }
    others.extend(rest);
    Ok((others, only_slot))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_tag_that_maps_to_it() {
        for slot in Slot::all() {
            let cursor = ClusterCursor::parse(ClusterCursor::start_of(slot.number()).as_bytes()).unwrap().unwrap();
            assert_eq!((cursor.slot, cursor.offset), (slot, 0));
        }
        assert_eq!(ClusterCursor::start_of(SLOT_COUNT), "0");
        assert_eq!(ClusterCursor::parse(b"0"), Ok(None));
        for text in ["x", "-1", "0-{x}", "0-{x}-x"] {
            assert!(ClusterCursor::parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
