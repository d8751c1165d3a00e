//! Reads a value element by element, and translates each type and encoding into the changes that recreate it.

pub(super) mod foreign;
mod stream;

use super::compact::{Form, Item, Items};
use super::input::Input;
use super::{NO_EXPIRY, kind};
use crate::record::Change;
use crate::resp::parse_double;
use crate::time::UnixMs;

/// Buffers for the strings of one element, reused for all values of a file.
pub(super) type Buffers = [Vec<u8>; 2];
type Visit<'a> = &'a mut dyn FnMut(Change<'_>);

/// Whether [`value`] reads this type.
pub(super) fn is_supported(kind: u8, input: &Input<'_>) -> bool {
    let last = if input.is_redis_dialect() { kind::STREAM_LISTPACKS_5 } else { kind::HASH_2 };
    kind <= kind::ZSET_2 || (kind::HASH_ZIPMAP..=last).contains(&kind)
}

/// An empty collection, which some old servers wrote, gives no change.
pub(super) fn value(kind: u8, input: &mut Input<'_>, buffers: &mut Buffers, visit: Visit<'_>) -> Option<()> {
    let [buffer, _] = buffers;
    match kind {
        _ if !is_supported(kind, input) => None,
        kind::STRING => input.string(buffer).map(|value| visit(Change::Put { value, expires_at: None })),
        kind::LIST | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => list(kind, input, buffer, visit),
        kind::LIST_ZIPLIST => list_items(Form::Ziplist.open(input.string(buffer)?)?, &mut 0, visit),
        kind::SET => {
            (0..input.length()?).try_for_each(|_| input.string(buffer).map(|member| visit(Change::SetAdd { member })))
        }
        kind::SET_INTSET => set_items(Form::Intset.open(input.string(buffer)?)?, visit),
        kind::SET_LISTPACK => set_items(Form::Listpack.open(input.string(buffer)?)?, visit),
        kind::HASH => hash(FieldExpiry::None, input, buffers, visit),
        kind::HASH_METADATA_PRE_GA if input.is_redis_dialect() => hash(FieldExpiry::Before(1), input, buffers, visit),
        kind::HASH_2 => hash(FieldExpiry::After, input, buffers, visit),
        kind::HASH_METADATA => hash(FieldExpiry::Before(u64::from_le_bytes(input.array()?)), input, buffers, visit),
        kind::HASH_ZIPMAP => hash_items(Form::Zipmap.open(input.string(buffer)?)?, false, visit),
        kind::HASH_ZIPLIST => hash_items(Form::Ziplist.open(input.string(buffer)?)?, false, visit),
        kind::HASH_LISTPACK => hash_items(Form::Listpack.open(input.string(buffer)?)?, false, visit),
        kind::HASH_LISTPACK_EX_PRE_GA => hash_items(Form::Listpack.open(input.string(buffer)?)?, true, visit),
        kind::HASH_LISTPACK_EX => {
            let _earliest_expiry: [u8; 8] = input.array()?;
            hash_items(Form::Listpack.open(input.string(buffer)?)?, true, visit)
        }
        kind::ZSET | kind::ZSET_2 => sorted_set(kind, input, buffers, visit),
        kind::ZSET_ZIPLIST => sorted_set_items(Form::Ziplist.open(input.string(buffer)?)?, visit),
        kind::ZSET_LISTPACK => sorted_set_items(Form::Listpack.open(input.string(buffer)?)?, visit),
        kind::STREAM_LISTPACKS
        | kind::STREAM_LISTPACKS_2
        | kind::STREAM_LISTPACKS_3
        | kind::STREAM_LISTPACKS_4
        | kind::STREAM_LISTPACKS_5 => stream::read(kind, input, buffers, &mut |change| visit(Change::Stream(change))),
        _ => None,
    }
}

fn list(kind: u8, input: &mut Input<'_>, buffer: &mut Vec<u8>, visit: Visit<'_>) -> Option<()> {
    /// A node of a quicklist that is one large element.
    const PLAIN: u64 = 1;
    let mut index = 0;
    for _ in 0..input.length()? {
        let form = match kind {
            kind::LIST => None,
            kind::LIST_QUICKLIST => Some(Form::Ziplist),
            _ => (input.length()? != PLAIN).then_some(Form::Listpack),
        };
        let node = input.string(buffer)?;
        if let Some(form) = form {
            list_items(form.open(node)?, &mut index, visit)?;
        } else {
            visit(Change::ListInsert { index, value: node });
            index += 1;
        }
    }
    Some(())
}

fn list_items(mut items: Items<'_>, index: &mut u64, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        items.take()?.with_text(|value| visit(Change::ListInsert { index: *index, value }));
        *index += 1;
    }
    Some(())
}

fn set_items(mut items: Items<'_>, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        items.take()?.with_text(|member| visit(Change::SetAdd { member }));
    }
    Some(())
}

/// Where a hash stores the expiry of each field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldExpiry {
    None,
    /// Redis writes a length before the field. 0 means no expiry, and `n` means this base time plus `n - 1`.
    Before(u64),
    /// Valkey writes eight bytes after the value.
    After,
}

fn hash(expiry: FieldExpiry, input: &mut Input<'_>, [field, value]: &mut Buffers, visit: Visit<'_>) -> Option<()> {
    for _ in 0..input.length()? {
        let mut at = None;
        if let FieldExpiry::Before(base) = expiry
            && let Some(distance) = input.length()?.checked_sub(1)
        {
            at = Some(i64::try_from(base.checked_add(distance)?).ok()?);
        }
        let (field, value) = (input.string(field)?, input.string(value)?);
        if expiry == FieldExpiry::After {
            at = Some(i64::from_le_bytes(input.array()?)).filter(|at| *at != NO_EXPIRY);
        }
        set_field(field, value, at, visit)?;
    }
    Some(())
}

fn hash_items(mut items: Items<'_>, has_expiries: bool, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        let (field, value) = (items.take()?, items.take()?);
        let at = if has_expiries { Some(items.take_int()?).filter(|at| *at != 0) } else { None };
        field.with_text(|field| value.with_text(|value| set_field(field, value, at, visit)))?;
    }
    Some(())
}

fn set_field(field: &[u8], value: &[u8], expires_at_ms: Option<i64>, visit: Visit<'_>) -> Option<()> {
    visit(Change::HashSet { field, value });
    if let Some(at) = expires_at_ms {
        visit(Change::HashExpire { field, at: Some(UnixMs(u64::try_from(at).ok()?)) });
    }
    Some(())
}

fn sorted_set(kind: u8, input: &mut Input<'_>, [member, text]: &mut Buffers, visit: Visit<'_>) -> Option<()> {
    for _ in 0..input.length()? {
        let member = input.string(member)?;
        let score = if kind == kind::ZSET { text_score(input, text)? } else { f64::from_le_bytes(input.array()?) };
        set_score(member, score, visit)?;
    }
    Some(())
}

fn sorted_set_items(mut items: Items<'_>, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        let member = items.take()?;
        let score = match items.take()? {
            Item::Int(int) => int as f64,
            Item::Bytes(text) => parse_double(text)?,
        };
        member.with_text(|member| set_score(member, score, visit))?;
    }
    Some(())
}

fn set_score(member: &[u8], score: f64, visit: Visit<'_>) -> Option<()> {
    (!score.is_nan()).then(|| visit(Change::ZSet { member, score }))
}

/// A score as text after its length. Three lengths stand for NaN and the infinities.
fn text_score(input: &mut Input<'_>, text: &mut Vec<u8>) -> Option<f64> {
    match input.byte()? {
        253 => None,
        254 => Some(f64::INFINITY),
        255 => Some(f64::NEG_INFINITY),
        len => input.bytes(len.into(), text).and_then(|()| parse_double(text)),
    }
}
