//! The commands that set, merge and delete values of any type.

use std::collections::BTreeMap;

use ringmaster_json::{Edits, Kind, Node, Normalized, Splice, normalize, quoted};

use super::{NO_KEY, Target, apply, document, edit_bytes_max, no_path, reserve, store};
use crate::commands::options::is;
use crate::commands::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::JsonRef;
use crate::resp::ReplyBuf;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Set,
    IfAbsent,
    IfPresent,
    Merge,
}

/// `key path value [NX | XX] [FPHA type]`.
pub(crate) fn json_set(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, path, value, options @ ..] = args else { return Err(CommandError::Syntax) };
    let mut mode = Mode::Set;
    let mut words = options.iter();
    while let Some(word) = words.next() {
        let is_precision = |word: &&[u8]| ["BF16", "FP16", "FP32", "FP64"].iter().any(|known| is(word, known));
        match mode {
            Mode::Set if is(word, "NX") => mode = Mode::IfAbsent,
            Mode::Set if is(word, "XX") => mode = Mode::IfPresent,
            // It allows Redis to round numbers. They stay as they were written.
            _ if is(word, "FPHA") && words.next().is_some_and(is_precision) => {}
            _ => return Err(CommandError::Syntax),
        }
    }
    put(txn, &Target::new(txn, key, path)?, value, mode, reply)
}

pub(crate) fn json_merge(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, path, value] = args else { return Err(CommandError::Syntax) };
    put(txn, &Target::new(txn, key, path)?, value, Mode::Merge, reply)
}

/// `(key path value)…`. If one of them fails, nothing is changed.
pub(crate) fn json_mset(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let (triples, []) = args.get(1..).unwrap_or_default().as_chunks::<3>() else {
        return Err(CommandError::Arity("json.mset"));
    };
    let bytes_max = edit_bytes_max(txn);
    // The documents that a later triple builds on.
    let mut edited: BTreeMap<&[u8], Vec<u8>> = BTreeMap::new();
    let last_use: BTreeMap<&[u8], usize> = triples.iter().enumerate().map(|(at, [key, ..])| (*key, at)).collect();
    let mut splices = Vec::new();
    let mut bytes = 0;
    for (at, [key, path, value]) in triples.iter().enumerate() {
        let target = Target::new(txn, key, path)?;
        let earlier = edited.remove(key);
        let old = earlier.as_deref().or(document(txn, &target.key)?.map(JsonRef::text));
        let splice = splice_for(&target, old, normalize(value)?, Mode::Set, bytes_max)?;
        let splice = splice.ok_or_else(|| no_path(path))?;
        let len = old.map_or(0, <[u8]>::len);
        if last_use.get(key) != Some(&at) {
            let mut new = old.unwrap_or_default().to_vec();
            new.splice(splice.range.clone(), splice.text.iter().copied());
            edited.insert(key, new);
        }
        reserve(txn, len, &splice)?;
        bytes += splice.text.len();
        txn.reserve_record(bytes)?;
        splices.push((target.key, splice));
    }
    splices.iter().for_each(|(key, splice)| apply(txn, key, splice));
    reply.ok();
    Ok(())
}

/// `JSON.DEL` and `JSON.FORGET`.
pub(crate) fn json_del(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let target = Target::of(txn, args)?;
    txn.set_command_name("json.del");
    let count = match document(txn, &target.key)?.map(JsonRef::text) {
        None => 0,
        Some(_) if target.path.is_root() => usize::from(txn.delete(&target.key)),
        Some(document) => {
            let len = document.len();
            let mut edits = Edits::new(document, 0);
            let count = edits.remove(target.select(document)?);
            edits.into_splice().map_or(Ok(()), |splice| store(txn, &target.key, len, &splice))?;
            count
        }
    };
    reply.count(count);
    Ok(())
}

/// Empties arrays and objects, and sets numbers to 0.
pub(crate) fn json_clear(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let target = Target::of(txn, args)?;
    let document = document(txn, &target.key)?.ok_or(NO_KEY)?.text();
    let len = document.len();
    let mut nodes = target.select(document)?;
    nodes.sort_unstable_by_key(|node| node.start);
    let mut edits = Edits::new(document, len);
    let mut count = 0;
    let mut cleared_end = 0;
    for node in nodes {
        let cleared: &[u8] = match node.kind() {
            _ if node.start < cleared_end => continue,
            Kind::Array => b"[]",
            Kind::Object => b"{}",
            Kind::Integer | Kind::Number => b"0",
            Kind::Null | Kind::Boolean | Kind::String => continue,
        };
        if node.text != cleared {
            edits.replace(node.range(), &[cleared])?;
            count += 1;
            cleared_end = node.range().end;
        }
    }
    edits.into_splice().map_or(Ok(()), |splice| store(txn, &target.key, len, &splice))?;
    reply.count(count);
    Ok(())
}

fn put(txn: &mut Txn<'_>, target: &Target<'_>, value: &[u8], mode: Mode, reply: &mut ReplyBuf) -> CommandResult {
    let value = normalize(value)?;
    let bytes_max = edit_bytes_max(txn);
    let old = document(txn, &target.key)?.map(JsonRef::text);
    let len = old.map_or(0, <[u8]>::len);
    match splice_for(target, old, value, mode, bytes_max)? {
        Some(splice) => store(txn, &target.key, len, &splice).map(|()| reply.ok())?,
        None => reply.null(),
    }
    Ok(())
}

/// The change that puts a value at the target. `None` if the mode forbids it, or if the value would have no parent.
fn splice_for(
    target: &Target<'_>,
    document: Option<&[u8]>,
    value: Normalized,
    mode: Mode,
    bytes_max: usize,
) -> Result<Option<Splice>, CommandError> {
    let is_root = target.path.is_root();
    let document = match (document, mode) {
        (None, Mode::IfPresent) => return Ok(None),
        (None, _) | (Some(_), Mode::Set | Mode::IfPresent) if is_root => {
            return Ok(Some(Splice { range: 0..document.map_or(0, <[u8]>::len), text: value.text }));
        }
        (None, _) => return Err(CommandError::Other("ERR new objects must be created at the root")),
        (Some(document), _) => document,
    };
    let mut edits = Edits::new(document, bytes_max);
    let nodes = target.select(document)?;
    match (&nodes[..], mode) {
        ([], Mode::IfPresent) | ([_, ..], Mode::IfAbsent) => {}
        ([], _) if !target.path.is_singular() => return Err(CommandError::Other("ERR wrong static path")),
        ([], _) => {
            let (path, name) = target.path.split_name().ok_or(CommandError::Other("ERR array index out of range"))?;
            let parents = Target { path, ..*target }.select(document)?;
            if let Some(parent) = parents.first().filter(|parent| parent.kind() == Kind::Object) {
                value.check_depth(parent.depth + 1)?;
                edits.append(*parent, &[&quoted(name), b":", &value.text])?;
            }
        }
        _ => {
            for node in nodes {
                value.check_depth(node.depth)?;
                match mode {
                    Mode::Merge => edits.merge(node, Node::root(&value.text))?,
                    _ => edits.replace(node.range(), &[&value.text])?,
                }
            }
        }
    }
    Ok(edits.into_splice())
}
