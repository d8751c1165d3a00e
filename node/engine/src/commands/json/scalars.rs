//! The commands for numbers, strings and booleans.

use ringmaster_json::{Kind, Node, normalize, number_text};

use super::{ROOT, Target, document, wrong_kind};
use crate::commands::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::resp::{Protocol, ReplyBuf};

pub(crate) fn json_numincrby(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    calculate(txn, args, reply, i64::checked_add, |a, b| a + b)
}

pub(crate) fn json_nummultby(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    calculate(txn, args, reply, i64::checked_mul, |a, b| a * b)
}

pub(crate) fn json_numpowby(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    calculate(txn, args, reply, |a, b| a.checked_pow(b.try_into().ok()?), f64::powf)
}

/// `key path number`. The result is an integer if both numbers are, and if it fits into 64 bits.
fn calculate(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    reply: &mut ReplyBuf,
    of_integers: fn(i64, i64) -> Option<i64>,
    of_doubles: fn(f64, f64) -> f64,
) -> CommandResult {
    let [_, key, path, operand] = args else { return Err(CommandError::Syntax) };
    let target = Target::new(txn, key, path)?;
    let operand = normalize(operand)?.text;
    let integer = Node::root(&operand).as_i64();
    let double = Node::root(&operand).as_f64().ok_or(CommandError::Other("ERR bad input number"))?;
    let results = target.edit(txn, &[Kind::Integer, Kind::Number], |node, edits| {
        let exact = node.as_i64().zip(integer).and_then(|(a, b)| of_integers(a, b)).map(|result| result.to_string());
        let result = exact.or_else(|| number_text(of_doubles(node.as_f64()?, double)));
        let result = result.ok_or(CommandError::Other("ERR result is not a number"))?;
        edits.replace(node.range(), &[result.as_bytes()])?;
        Ok(result)
    })?;
    if reply.protocol() == Protocol::Resp2 {
        let texts = results.iter().map(|result| result.as_deref().unwrap_or("null")).collect::<Vec<_>>().join(",");
        reply.bulk(if target.path.is_legacy { texts } else { format!("[{texts}]") }.as_bytes());
        return Ok(());
    }
    if target.path.is_legacy {
        reply.array(1);
    }
    target.reply(results, reply, |reply, result| match result.parse() {
        Ok(integer) => reply.integer(integer),
        Err(_) => reply.decimal(&result),
    });
    Ok(())
}

pub(crate) fn json_strlen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let target = Target::of(txn, args)?;
    let Some(document) = document(txn, &target.key)? else { return target.reply_absent(reply) };
    target.read(target.select(document.text())?, Kind::String, reply, |string, reply| reply.count(string_len(string)))
}

/// `key [path] string`.
pub(crate) fn json_strappend(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let (key, path, value) = match *args {
        [_, key, value] => (key, ROOT, value),
        [_, key, path, value] => (key, path, value),
        _ => return Err(CommandError::Syntax),
    };
    let target = Target::new(txn, key, path)?;
    let value = normalize(value)?.text;
    let value = Node::root(&value);
    let added = value.as_string().ok_or_else(|| wrong_kind(Kind::String, value))?.len();
    let lengths = target.edit(txn, &[Kind::String], |string, edits| {
        edits.replace(string.last_offset()..string.last_offset(), &[value.inner()])?;
        Ok(string_len(string) + added)
    })?;
    target.reply(lengths, reply, ReplyBuf::count);
    Ok(())
}

pub(crate) fn json_toggle(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let target = Target::of(txn, args)?;
    let values = target.edit(txn, &[Kind::Boolean], |boolean, edits| {
        let value = boolean.text != b"true";
        edits.replace(boolean.range(), &[value.to_string().as_bytes()])?;
        Ok(value)
    })?;
    target.reply(values, reply, |reply, value| match target.path.is_legacy {
        true => reply.bulk(value.to_string().as_bytes()),
        false => reply.integer(value.into()),
    });
    Ok(())
}

/// In bytes of UTF-8, as in Redis.
fn string_len(string: Node<'_>) -> usize {
    string.as_string().map_or(0, |bytes| bytes.len())
}
