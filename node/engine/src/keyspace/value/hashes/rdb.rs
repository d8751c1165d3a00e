//! Reads and writes hashes in the RDB format.

use super::{HashRef, Pair};
use crate::rdb::compact::{Form, Items};
use crate::rdb::input::Input;
use crate::rdb::read::{Buffers, Visit};
use crate::rdb::write::{Offset, Piece, length, string};
use crate::rdb::{NO_EXPIRY, RdbType, RdbVersion, VERSION_OF_VALKEY_9, VERSION_WRITTEN};
use crate::record::Change;
use crate::time::UnixMs;

/// The latest field expiry that Redis accepts, in the year 4199.
const REDIS_FIELD_EXPIRY_MS_MAX: u64 = (1 << 46) - 1;

/// The type bytes.
mod kind {
    pub(super) const HASH: u8 = 4;
    pub(super) const HASH_ZIPMAP: u8 = 9;
    pub(super) const HASH_ZIPLIST: u8 = 13;
    pub(super) const HASH_LISTPACK: u8 = 16;
    /// The form of Valkey 9, in which each field may have an expiry.
    pub(super) const HASH_2: u8 = 22;
    /// The types from here on exist only in Redis. The first two were written by release candidates of 7.4.
    pub(super) const HASH_METADATA_PRE_GA: u8 = 22;
    pub(super) const HASH_LISTPACK_EX_PRE_GA: u8 = 23;
    pub(super) const HASH_METADATA: u8 = 24;
    pub(super) const HASH_LISTPACK_EX: u8 = 25;
    /// Hashes that share their field names, in a template. A dump includes the names, and a file refers to them by ID.
    pub(super) const TEMPLATE_LISTPACK: u8 = 29;
    pub(super) const TEMPLATE_LISTPACK_REF: u8 = 30;
    pub(super) const TEMPLATE_ARRAY: u8 = 31;
    pub(super) const TEMPLATE_ARRAY_REF: u8 = 32;
}

impl RdbType for HashRef<'_> {
    const RDB_KINDS: &'static [u8] = &[
        kind::HASH,
        kind::HASH_ZIPMAP,
        kind::HASH_ZIPLIST,
        kind::HASH_LISTPACK,
        // Also `HASH_METADATA_PRE_GA`: Valkey and Redis each gave this number to a format of their own.
        kind::HASH_2,
        kind::HASH_LISTPACK_EX_PRE_GA,
        kind::HASH_METADATA,
        kind::HASH_LISTPACK_EX,
        kind::TEMPLATE_LISTPACK,
        kind::TEMPLATE_LISTPACK_REF,
        kind::TEMPLATE_ARRAY,
        kind::TEMPLATE_ARRAY_REF,
    ];

    fn read_rdb(kind: u8, input: &mut Input<'_>, buffers: &mut Buffers, visit: Visit<'_>) -> Option<()> {
        let [buffer, _] = buffers;
        match kind {
            kind::HASH => hash(FieldExpiry::None, input, buffers, visit),
            kind::HASH_METADATA_PRE_GA if input.is_redis_dialect() => {
                hash(FieldExpiry::Before(1), input, buffers, visit)
            }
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
            _ => templated(kind, input, buffer, visit),
        }
    }

    fn rdb_kind(self, version: RdbVersion) -> u8 {
        match version {
            RdbVersion::Valkey80 if self.is_expiring() => kind::HASH_2,
            RdbVersion::Redis12 if self.is_expiring() => kind::HASH_METADATA,
            _ => kind::HASH,
        }
    }

    fn write_rdb(self, piece: Piece, out: &mut Vec<u8>) -> Option<Offset> {
        let kind = self.rdb_kind(piece.version);
        // Redis stores field expiries relative to the earliest one, plus 1, and 0 for none.
        let earliest = self.expiries().next().map_or(0, |(_, at)| at.0.min(REDIS_FIELD_EXPIRY_MS_MAX));
        if kind == kind::HASH_METADATA && piece.from == 0 {
            out.extend_from_slice(&earliest.to_le_bytes());
        }
        let write = |(field, value): Pair<'_>, out: &mut Vec<u8>| {
            let field = &field.text();
            if kind == kind::HASH_METADATA {
                length(self.expiry(field).map_or(0, |at| at.0.min(REDIS_FIELD_EXPIRY_MS_MAX) - earliest + 1), out);
            }
            string(field, out);
            string(&value.text(), out);
            if kind == kind::HASH_2 {
                let at = self.expiry(field).and_then(|at| i64::try_from(at.0).ok());
                out.extend_from_slice(&at.unwrap_or(NO_EXPIRY).to_le_bytes());
            }
        };
        match piece.seed {
            Some(seed) => piece.elements(self.len(), self.iter_from(seed, piece.from as u64), write, out),
            None => piece.elements(self.len(), (0..).zip(self.iter()), write, out),
        }
    }

    fn dump_version(self) -> u16 {
        if self.is_expiring() { VERSION_OF_VALKEY_9 } else { VERSION_WRITTEN }
    }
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
        let field = input.string(field)?;
        let value = input.string(value)?;
        if expiry == FieldExpiry::After {
            at = Some(i64::from_le_bytes(input.array()?)).filter(|at| *at != NO_EXPIRY);
        }
        set_field(field, value, at, visit)?;
    }
    Some(())
}

fn hash_items(mut items: Items<'_>, has_expiries: bool, visit: Visit<'_>) -> Option<()> {
    while !items.is_empty() {
        let field = items.take()?;
        let value = items.take()?;
        let at = if has_expiries { Some(items.take_int()?).filter(|at| *at != 0) } else { None };
        field.with_text(|field| value.with_text(|value| set_field(field, value, at, visit)))?;
    }
    Some(())
}

/// Reads the field names or their ID, and then one value for each name. A listpack of values begins with the ID.
fn templated(kind: u8, input: &mut Input<'_>, buffer: &mut Vec<u8>, visit: Visit<'_>) -> Option<()> {
    let included = match kind {
        kind::TEMPLATE_LISTPACK | kind::TEMPLATE_ARRAY => Some(template_fields(input, buffer)?.into()),
        _ => None,
    };
    if let kind::TEMPLATE_ARRAY | kind::TEMPLATE_ARRAY_REF = kind {
        let fields = included.or_else(|| input.length().and_then(|id| input.hash_templates.get(&id).cloned()))?;
        return fields.iter().try_for_each(|field| set_field(field, input.string(buffer)?, None, visit));
    }
    let mut values = Form::Listpack.open(input.string(buffer)?)?;
    let id = values.take_int()?;
    let fields = included.or_else(|| input.hash_templates.get(&id.cast_unsigned()).cloned())?;
    fields.iter().try_for_each(|field| values.take()?.with_text(|value| set_field(field, value, None, visit)))?;
    values.is_empty().then_some(())
}

/// The names are a listpack after 0, and separate strings after 1.
fn template_fields(input: &mut Input<'_>, buffer: &mut Vec<u8>) -> Option<Vec<Vec<u8>>> {
    match input.length()? {
        0 => {
            let mut names = Form::Listpack.open(input.string(buffer)?)?;
            std::iter::from_fn(|| (!names.is_empty()).then(|| Some(names.take()?.text().to_vec()))).collect()
        }
        1 => input.strings(),
        _ => None,
    }
}

fn set_field(field: &[u8], value: &[u8], expires_at_ms: Option<i64>, visit: Visit<'_>) -> Option<()> {
    visit(Change::HashSet { field, value });
    if let Some(at) = expires_at_ms {
        visit(Change::HashExpire { field, at: Some(UnixMs(u64::try_from(at).ok()?)) });
    }
    Some(())
}
