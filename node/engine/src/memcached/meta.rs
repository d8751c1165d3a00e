//! Parses the arguments of a meta command: the key, the data length for `ms`, and the flags.

use super::{BAD_FORMAT, KEY_BYTES_MAX, Operation, StoreMode, UNKNOWN, Verb, Words, data_length, number};

/// The maximum length of the `O` flag, including its letter.
const OPAQUE_BYTES_MAX: usize = 32;

const BAD_TOKEN: &str = "CLIENT_ERROR bad token in command line format";
const BAD_FLAG: &str = "CLIENT_ERROR invalid or duplicate flag";

pub(super) fn parse(verb: Verb, mut words: Words<'_>) -> Result<Operation<'_>, &'static str> {
    let key = words.next().ok_or(if verb == Verb::Debug { BAD_FORMAT } else { UNKNOWN })?;
    if key.len() > KEY_BYTES_MAX || verb == Verb::Store && words.next().and_then(data_length).is_none() {
        return Err(BAD_FORMAT);
    }
    let mut operation = Operation { meta: Some(words.0), ..Operation::new(verb, key) };
    if verb == Verb::Debug {
        operation.meta = Some(b"");
        if words.next() == Some(b"b") {
            operation.add(b'b');
        }
        return Ok(operation);
    }
    let mut mode = None;
    let mut opaque_bytes = 0;
    for (&letter, token) in words.filter_map(<[u8]>::split_first) {
        // For these two commands memcached does not say what is wrong with a flag.
        let reported = |error| if matches!(verb, Verb::Delete | Verb::Count) { BAD_FLAG } else { error };
        take_flag(&mut operation, letter, token).map_err(reported)?;
        match letter {
            b'M' => mode = token.first(),
            b'O' => opaque_bytes = 1 + token.len(),
            _ => {}
        }
    }
    operation.mode = match (verb, mode) {
        (Verb::Store, Some(b'E')) => StoreMode::Add,
        (Verb::Store, Some(b'A')) => StoreMode::Append,
        (Verb::Store, Some(b'P')) => StoreMode::Prepend,
        (Verb::Store, Some(b'R')) => StoreMode::Replace,
        (Verb::Store, Some(b'S')) => StoreMode::Set,
        (Verb::Store, Some(_)) => return Err("CLIENT_ERROR invalid mode for ms M token"),
        (Verb::Count, Some(b'I' | b'+')) => StoreMode::Increment,
        (Verb::Count, Some(b'D' | b'-')) => StoreMode::Decrement,
        (Verb::Count, Some(_)) => return Err("CLIENT_ERROR invalid mode for ma M token"),
        _ => operation.mode,
    };
    if opaque_bytes > OPAQUE_BYTES_MAX {
        return Err("CLIENT_ERROR opaque token too long");
    }
    Ok(operation)
}

/// Every command accepts every flag, and ignores those that do not apply to it.
fn take_flag(operation: &mut Operation<'_>, letter: u8, token: &[u8]) -> Result<(), &'static str> {
    if operation.has(letter) {
        return Err("CLIENT_ERROR duplicate flag");
    }
    match letter {
        b'T' => operation.exptime = Some(number(token).ok_or(BAD_TOKEN)?),
        b'N' => operation.vivify = Some(number(token).ok_or(BAD_TOKEN)?),
        b'R' => operation.recache = Some(number(token).ok_or(BAD_TOKEN)?),
        b'C' => operation.compare = Some(number(token).ok_or(BAD_TOKEN)?),
        b'E' => operation.new_cas = Some(number(token).ok_or(BAD_TOKEN)?),
        b'F' => operation.client_flags = number(token).ok_or(BAD_FORMAT)?,
        b'J' => operation.initial = number(token).ok_or("CLIENT_ERROR invalid numeric initial value")?,
        b'D' => operation.delta = number(token).ok_or("CLIENT_ERROR invalid numeric delta value")?,
        b'M' if token.len() != 1 => return Err("CLIENT_ERROR incorrect length for M token"),
        _ if b"bcfhklqstuvxILMOP".contains(&letter) => {}
        _ => return Err("CLIENT_ERROR invalid flag"),
    }
    operation.add(letter);
    Ok(())
}
