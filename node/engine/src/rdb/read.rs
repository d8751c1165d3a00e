//! Reads an RDB value. The type byte selects the data type, whose reader translates the value into the changes that
//! recreate it.

pub(crate) mod foreign;

use super::input::Input;
use super::{RdbType, kind};
use crate::keyspace::{Kind, with_kind};
use crate::record::Change;

/// Buffers for the strings of one element, reused for all values of a file.
pub(crate) type Buffers = [Vec<u8>; 2];
pub(crate) type Visit<'a> = &'a mut dyn FnMut(Change<'_>);

/// Whether [`value`] reads this type.
pub(super) fn is_supported(kind: u8, input: &Input<'_>) -> bool {
    data_type_of(kind, input).is_some()
}

/// Reads a value as the changes that recreate it. An empty collection, which some old servers wrote, yields no changes.
pub(super) fn value(kind: u8, input: &mut Input<'_>, buffers: &mut Buffers, visit: Visit<'_>) -> Option<()> {
    with_kind!(data_type_of(kind, input)?, Type => Type::read_rdb(kind, input, buffers, visit))
}

fn data_type_of(kind: u8, input: &Input<'_>) -> Option<Kind> {
    let owner = Kind::ALL.into_iter().find(|owner| with_kind!(owner, Type => Type::RDB_KINDS.contains(&kind)));
    owner.filter(|_| kind <= kind::LAST_OF_VALKEY || input.is_redis_dialect())
}
