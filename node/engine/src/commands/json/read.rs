//! The commands that read values of any type, and those for objects.

use ringmaster_json::{Budget, Kind, Layout, Node, Path, quoted};

use super::{ROOT, Target, document, no_path};
use crate::commands::options::{is, reply_help};
use crate::commands::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::resp::{Protocol, ReplyBuf};

/// `key [INDENT text] [NEWLINE text] [SPACE text] [path…]`.
pub(crate) fn json_get(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let engine = txn.engine;
    let (layout, paths) = match options {
        [] | [b"." | b"$"] => Default::default(),
        _ => parse_get(options)?,
    };
    let Some(document) = document(txn, &txn.key(key))? else {
        reply.null();
        return Ok(());
    };
    match options {
        [] | [b"."] => reply.bulk_shared(document.0),
        [b"$"] => reply.bulk_of([b"[", document.text(), b"]"]),
        _ => {
            let bytes_max = engine.buffer_bytes_max().max(2 * document.text().len());
            let mut text = text_of_paths(document.text(), &paths, bytes_max)?;
            if layout != Layout::default() {
                let compact = std::mem::take(&mut text);
                layout.write(Node::root(&compact), &mut text, bytes_max)?;
            }
            reply.bulk(&text);
        }
    }
    Ok(())
}

/// Paths, each with the text that it was parsed from.
type Paths<'a> = Vec<(&'a [u8], Path)>;

fn parse_get<'a>(options: &[&'a [u8]]) -> Result<(Layout<'a>, Paths<'a>), CommandError> {
    let mut layout = Layout::default();
    let mut texts = Vec::new();
    let mut words = options.iter().copied();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::Syntax);
        match () {
            () if is(word, "INDENT") => layout.indent = value()?,
            () if is(word, "NEWLINE") => layout.newline = value()?,
            () if is(word, "SPACE") => layout.space = value()?,
            () if is(word, "NOESCAPE") => {}
            () => texts.push(word),
        }
    }
    texts.extend(texts.is_empty().then_some(ROOT));
    Ok((layout, texts.into_iter().map(|text| Ok((text, Path::parse(text)?))).collect::<Result<_, CommandError>>()?))
}

/// What one path selects, or for several an object with a member for each.
fn text_of_paths(document: &[u8], paths: &Paths<'_>, bytes_max: usize) -> Result<Vec<u8>, CommandError> {
    let is_legacy = paths.iter().all(|(_, path)| path.is_legacy);
    let is_object = paths.len() > 1;
    let mut budget = Budget::for_document(document);
    let mut out = Vec::new();
    for (text, path) in paths {
        if is_object {
            out.push(if out.is_empty() { b'{' } else { b',' });
            out.extend(quoted(&String::from_utf8_lossy(text)).iter().chain(b":"));
        }
        let nodes = path.select(document, &mut budget)?;
        push_values(&nodes, is_legacy, &mut out, bytes_max)?.ok_or_else(|| no_path(text))?;
    }
    out.extend(is_object.then_some(b'}'));
    Ok(out)
}

/// Appends an array of the values, or for a legacy path the first. `None` if that path has selected nothing.
fn push_values(
    nodes: &[Node<'_>],
    is_legacy: bool,
    out: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<Option<()>, CommandError> {
    let texts: Vec<&[u8]> = nodes.iter().map(|node| node.text).take(if is_legacy { 1 } else { nodes.len() }).collect();
    if texts.iter().fold(out.len(), |sum, text| sum + text.len()) > bytes_max {
        return Err(ringmaster_json::Error::TooLarge.into());
    }
    if is_legacy {
        return Ok(texts.first().map(|text| out.extend_from_slice(text)));
    }
    out.push(b'[');
    out.append(&mut texts.join(&b','));
    out.push(b']');
    Ok(Some(()))
}

/// `key… path`.
pub(crate) fn json_mget(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ .., path] = args else { return Err(CommandError::Syntax) };
    let path = Path::parse(path)?;
    let bytes_max = txn.engine.buffer_bytes_max();
    reply.array(keys.len());
    for key in keys {
        let mut text = Vec::new();
        if let Ok(Some(document)) = document(txn, &txn.key(key)) {
            let document = document.text();
            let nodes = path.select(document, &mut Budget::for_document(document))?;
            push_values(&nodes, path.is_legacy, &mut text, bytes_max.max(2 * document.len()))?;
        }
        if text.is_empty() { reply.null() } else { reply.bulk(&text) }
    }
    Ok(())
}

pub(crate) fn json_type(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    if reply.protocol() == Protocol::Resp3 {
        reply.array(1);
    }
    read_any(txn, args, reply, |node, reply| reply.bulk(node.kind().name().as_bytes()))
}

pub(crate) fn json_resp(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    read_any(txn, args, reply, write_resp)
}

/// `MEMORY key [path]`, or `HELP`.
pub(crate) fn json_debug(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    match args {
        [_, word, rest @ ..] if is(word, "MEMORY") => {
            read_any(txn, &[&[*word], rest].concat(), reply, |node, reply| reply.count(node.text.len()))
        }
        [_, word] if is(word, "HELP") => {
            reply_help("JSON.DEBUG", &["MEMORY <key> [<path>]", "    Return the size of values in bytes."], reply);
            Ok(())
        }
        _ => Err(CommandError::Other("ERR unknown subcommand - try `JSON.DEBUG HELP`")),
    }
}

pub(crate) fn json_objlen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    read_objects(txn, args, reply, |object, reply| reply.count(object.children().count()))
}

pub(crate) fn json_objkeys(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    read_objects(txn, args, reply, |object, reply| {
        reply.array(object.children().count());
        object.children().for_each(|member| reply.bulk(&member.name().unwrap_or_default()));
    })
}

/// Replies for values of any type. An absent key gets null, and so does a legacy path that selects nothing.
fn read_any(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    reply: &mut ReplyBuf,
    write: impl Fn(Node<'_>, &mut ReplyBuf),
) -> CommandResult {
    let target = Target::of(txn, args)?;
    match document(txn, &target.key)?.map(|document| target.select(document.text())).transpose()?.as_deref() {
        Some(nodes) if !target.path.is_legacy => {
            reply.array(nodes.len());
            nodes.iter().for_each(|node| write(*node, reply));
        }
        Some([first, ..]) => write(*first, reply),
        _ => reply.null(),
    }
    Ok(())
}

fn read_objects(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    reply: &mut ReplyBuf,
    write: impl FnMut(Node<'_>, &mut ReplyBuf),
) -> CommandResult {
    let target = Target::of(txn, args)?;
    match document(txn, &target.key)?.map(|document| target.select(document.text())).transpose()? {
        Some(nodes) if !(target.path.is_legacy && nodes.is_empty()) => target.read(nodes, Kind::Object, reply, write),
        _ => target.reply_absent(reply),
    }
}

fn write_resp(node: Node<'_>, reply: &mut ReplyBuf) {
    match node.kind() {
        Kind::Null => reply.null(),
        Kind::Boolean => reply.simple(if node.text == b"true" { "true" } else { "false" }),
        Kind::Integer => reply.integer(node.as_i64().unwrap_or_default()),
        Kind::Number => reply.double(node.as_f64().unwrap_or_default()),
        Kind::String => reply.bulk(&node.as_string().unwrap_or_default()),
        kind @ (Kind::Array | Kind::Object) => {
            let is_object = kind == Kind::Object;
            reply.array(1 + node.children().count() * if is_object { 2 } else { 1 });
            reply.simple(if is_object { "{" } else { "[" });
            for child in node.children() {
                if is_object {
                    reply.bulk(&child.name().unwrap_or_default());
                }
                write_resp(child, reply);
            }
        }
    }
}
