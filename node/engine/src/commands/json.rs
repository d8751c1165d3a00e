//! The commands for JSON documents (`JSON.*`), and what they share.
//!
//! With a JSONPath, a command replies with an array that has an item for each selected value, and null for a value of
//! the wrong type. With a legacy path, a read replies for the first value, and a write for the last that it changed.

mod arrays;
mod read;
mod scalars;
mod write;

use ringmaster_json::{Budget, Edits, Kind, Node, Path, Splice};
use ringmaster_ring::Feature;

pub(crate) use self::arrays::*;
pub(crate) use self::read::*;
pub(crate) use self::scalars::*;
pub(crate) use self::write::*;
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{Entry, JsonRef, Key, ValueRef};
use crate::record::Change;
use crate::resp::{ReplyBuf, text_of};

const NO_KEY: CommandError = CommandError::Other("ERR could not perform this operation on a key that doesn't exist");
/// The path of a command that is given none.
const ROOT: &[u8] = b".";

impl From<ringmaster_json::Error> for CommandError {
    fn from(error: ringmaster_json::Error) -> Self {
        Self::Formatted(format!("ERR {error}"))
    }
}

/// A key, and a path in its document.
struct Target<'a> {
    key: Key<'a>,
    path: Path,
    path_text: &'a [u8],
}

impl<'a> Target<'a> {
    fn new(txn: &Txn<'_>, key: &'a [u8], path_text: &'a [u8]) -> Result<Self, CommandError> {
        Ok(Self { key: txn.key(key), path: Path::parse(path_text)?, path_text })
    }

    /// For the arguments `key [path]`.
    fn of(txn: &Txn<'_>, args: &[&'a [u8]]) -> Result<Self, CommandError> {
        match args {
            [_, key] => Self::new(txn, key, ROOT),
            [_, key, path] => Self::new(txn, key, path),
            _ => Err(CommandError::Syntax),
        }
    }

    fn select<'d>(&self, document: &'d [u8]) -> Result<Vec<Node<'d>>, CommandError> {
        Ok(self.path.select(document, &mut Budget::for_document(document))?)
    }

    /// Writes a reply for the selected values of one type.
    fn read(
        &self,
        nodes: Vec<Node<'_>>,
        kind: Kind,
        reply: &mut ReplyBuf,
        mut write: impl FnMut(Node<'_>, &mut ReplyBuf),
    ) -> CommandResult {
        if self.path.is_legacy {
            let first = *nodes.first().ok_or_else(|| no_path(self.path_text))?;
            write(Some(first).filter(|first| first.kind() == kind).ok_or_else(|| wrong_kind(kind, first))?, reply);
            return Ok(());
        }
        reply.array(nodes.len());
        nodes.into_iter().for_each(|node| if node.kind() == kind { write(node, reply) } else { reply.null() });
        Ok(())
    }

    /// Calls `edit` for each selected value that has one of `kinds`, and then changes the document. Returns a result for
    /// each selected value, or with a legacy path only for the last that was edited.
    fn edit<T>(
        &self,
        txn: &mut Txn<'_>,
        kinds: &[Kind],
        mut edit: impl FnMut(Node<'_>, &mut Edits<'_>) -> Result<T, CommandError>,
    ) -> Result<Vec<Option<T>>, CommandError> {
        let bytes_max = edit_bytes_max(txn);
        let document = document(txn, &self.key)?.ok_or(NO_KEY)?.text();
        let nodes = self.select(document)?;
        let mut edits = Edits::new(document, bytes_max);
        let results =
            nodes.iter().map(|node| kinds.contains(&node.kind()).then(|| edit(*node, &mut edits)).transpose());
        let mut results = results.collect::<Result<Vec<_>, _>>()?;
        if self.path.is_legacy {
            let refusal = || nodes.last().zip(kinds.last()).map(|(last, kind)| wrong_kind(*kind, *last));
            let last = results.into_iter().rfind(Option::is_some);
            results = vec![last.ok_or_else(|| refusal().unwrap_or_else(|| no_path(self.path_text)))?];
        }
        let len = document.len();
        edits.into_splice().map_or(Ok(()), |splice| store(txn, &self.key, len, &splice))?;
        Ok(results)
    }

    /// Replies with the results of [`edit`](Self::edit).
    fn reply<T>(&self, results: Vec<Option<T>>, reply: &mut ReplyBuf, write: impl Fn(&mut ReplyBuf, T)) {
        if !self.path.is_legacy {
            reply.array(results.len());
        }
        for result in results {
            match result {
                Some(result) => write(reply, result),
                None => reply.null(),
            }
        }
    }

    /// The reply of a read if the key is absent.
    fn reply_absent(&self, reply: &mut ReplyBuf) -> CommandResult {
        self.path.is_legacy.then(|| reply.null()).ok_or(NO_KEY)
    }
}

fn document<'t>(txn: &'t mut Txn<'_>, key: &Key<'_>) -> Result<Option<JsonRef<'t>>, CommandError> {
    match txn.entry(key).map(Entry::value) {
        Some(ValueRef::Json(document)) => Ok(Some(document)),
        Some(_) => Err(CommandError::WrongType),
        None => Ok(None),
    }
}

/// How much new text the edits of one command may have.
fn edit_bytes_max(txn: &Txn<'_>) -> usize {
    txn.string_bytes_max().min(txn.result_bytes_max().0)
}

/// Changes a document of `len` bytes, or creates one.
fn store(txn: &mut Txn<'_>, key: &Key<'_>, len: usize, splice: &Splice) -> CommandResult {
    reserve(txn, len, splice)?;
    apply(txn, key, splice);
    Ok(())
}

fn reserve(txn: &mut Txn<'_>, len: usize, Splice { range, text }: &Splice) -> CommandResult {
    txn.check_feature(Feature::Documents)?;
    if text.len() > range.len() {
        txn.check_length(Some(len - range.len() + text.len()))?;
        txn.check_result(0, text.len() - range.len())?;
    }
    txn.reserve_record(text.len())
}

fn apply(txn: &mut Txn<'_>, key: &Key<'_>, Splice { range, text }: &Splice) {
    txn.apply(key, &Change::Json { offset: range.start as u64, removed: range.len() as u64, text });
}

fn no_path(path: &[u8]) -> CommandError {
    CommandError::Formatted(format!("ERR Path '{}' does not exist", text_of(path)))
}

fn wrong_kind(expected: Kind, found: Node<'_>) -> CommandError {
    let [expected, found] = [expected, found.kind()].map(Kind::name);
    CommandError::Formatted(format!("WRONGTYPE wrong type of path value - expected {expected} but found {found}"))
}
