//! Skips the data that Ringmaster does not support: module data, and the arrays of Redis 8.8.

use crate::rdb::input::{Fault, Input};
use crate::rdb::kind;

/// The tags that end a module's data, and that come before a string in it.
pub(crate) const MODULE_END: u64 = 0;
pub(crate) const MODULE_STRING: u64 = 5;

pub(in crate::rdb) fn is_foreign(kind: u8, input: &Input<'_>) -> bool {
    kind == kind::MODULE_2 || kind == kind::ARRAY && input.is_redis_dialect()
}

pub(in crate::rdb) fn skip_value(kind: u8, input: &mut Input<'_>) -> Option<()> {
    if kind == kind::ARRAY { skip_array(input) } else { input.length().and_then(|_id| skip_module_data(input)) }
}

/// Skips the rest of a module's value, and fails with the name of its type.
pub(crate) fn refuse_module_value(id: u64, input: &mut Input<'_>) -> Option<()> {
    skip_module_data(input)?;
    input.fail(Fault::Foreign(format!("a value of the module type {}", type_name(id))))
}

/// Skips the metadata that modules have attached to a key.
pub(in crate::rdb) fn skip_key_metadata(input: &mut Input<'_>) -> Option<()> {
    for _ in 0..input.length()? {
        let _class: [u8; 4] = input.array()?;
        skip_module_data(input)?;
    }
    Some(())
}

/// Each item that a module writes has a tag: signed, unsigned, float, double or string.
pub(crate) fn skip_module_data(input: &mut Input<'_>) -> Option<()> {
    loop {
        match input.length()? {
            MODULE_END => return Some(()),
            1 | 2 => input.skip_lengths(1)?,
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            MODULE_STRING => input.skip_string()?,
            _ => return None,
        }
    }
}

/// The ID of a module's type holds nine characters of six bits, then ten bits of version.
fn type_name(id: u64) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).filter_map(|at| ALPHABET.get((id >> (58 - 6 * at)) as usize & 63)).map(|byte| char::from(*byte)).collect()
}

/// Each element has an index and a tag: string, integer, float or short string.
fn skip_array(input: &mut Input<'_>) -> Option<()> {
    let count = input.length()?;
    let has_cursor = input.length()? != 0;
    input.skip_lengths(has_cursor.into())?;
    (0..count).try_for_each(|_| match (input.length()?, input.length()?) {
        (_, 0 | 3) => input.skip_string(),
        (_, 1 | 2) => input.skip(8),
        _ => None,
    })
}
