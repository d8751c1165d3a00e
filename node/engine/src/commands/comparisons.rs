//! Comparing a string with a value or a digest: DIGEST, DELEX, and the conditions that SET shares with DELEX.

use xxhash_rust::xxh3::xxh3_64;

use super::options::is;
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::resp::ReplyBuf;

const DIGEST_DIGITS: usize = 16;

/// IFEQ, IFNE, IFDEQ or IFDNE, with its argument.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison<'a> {
    operand: &'a [u8],
    by_digest: bool,
    wants_equal: bool,
}

impl<'a> Comparison<'a> {
    pub(super) fn parse(word: &[u8], operand: &'a [u8]) -> Option<Self> {
        let (by_digest, wants_equal) = match () {
            () if is(word, "IFEQ") => (false, true),
            () if is(word, "IFNE") => (false, false),
            () if is(word, "IFDEQ") => (true, true),
            () if is(word, "IFDNE") => (true, false),
            () => return None,
        };
        Some(Self { operand, by_digest, wants_equal })
    }

    /// Whether the condition holds for `value`. A missing value is unequal to every operand.
    pub(super) fn holds_for(self, value: Option<&[u8]>) -> Result<bool, CommandError> {
        let is_equal = match value {
            None => false,
            Some(value) if !self.by_digest => value == self.operand,
            Some(value) if self.operand.len() == DIGEST_DIGITS => is(self.operand, &digest_of(value)),
            Some(_) => return Err(CommandError::Other("ERR must be exactly 16 hexadecimal characters")),
        };
        Ok(is_equal == self.wants_equal)
    }
}

pub(crate) fn digest(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    match txn.entry(&key) {
        None => reply.null(),
        Some(entry) => reply.bulk(entry.value().with_string(digest_of)?.as_bytes()),
    }
    Ok(())
}

pub(crate) fn delex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    const NOT_STRING: CommandError =
        CommandError::Other("ERR Key should be of string type if conditions are specified");
    const BAD_CONDITION: CommandError = CommandError::Other("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    let [_, key, condition @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let holds = match (condition, txn.peek(&key)) {
        ([], _) | ([_, _], None) => true,
        ([word, operand], Some(entry)) => {
            entry.value().string_len().ok_or(NOT_STRING)?;
            let value = entry.value().string()?;
            Comparison::parse(word, operand).ok_or(BAD_CONDITION)?.holds_for(Some(&value))?
        }
        _ => return Err(CommandError::Arity("delex")),
    };
    txn.void_tokens(&key);
    reply.integer(i64::from(holds && txn.delete(&key)));
    Ok(())
}

/// Clients compute the same digest themselves, so the algorithm is part of the protocol.
fn digest_of(value: &[u8]) -> String {
    format!("{:0DIGEST_DIGITS$x}", xxh3_64(value))
}
