//! Converts between RESP replies and Lua values, as Redis does.

use mlua::{Error, Lua, Result, Value};
use ringmaster_engine::{Protocol, ReplyBuf, text_of};

use crate::values::{Item, Table, ValueResult};
use crate::work::WorkMeter;

/// How deep replies may nest.
const DEPTH_MAX: usize = 200;
/// The fields that make a table stand for a reply other than an array, in the order of their precedence.
const TAGS: [&str; 7] = ["err", "ok", "double", "map", "set", "big_number", "verbatim_string"];

/// Converts one encoded reply to a Lua value.
pub(crate) fn read(lua: &Lua, bytes: &[u8]) -> Result<Value> {
    let mut rest = bytes;
    read_one(lua, &mut rest, 0)
}

fn read_one(lua: &Lua, rest: &mut &[u8], depth: usize) -> Result<Value> {
    let too_short = || Error::runtime("a reply ends early");
    if depth > DEPTH_MAX {
        return Err(Error::runtime("reply is nested too deeply"));
    }
    let (&kind, body) = rest.split_first().ok_or_else(too_short)?;
    let end = body.windows(2).position(|pair| pair == b"\r\n").ok_or_else(too_short)?;
    let (line, tail) = body.split_at_checked(end).ok_or_else(too_short)?;
    *rest = tail.get(2..).unwrap_or_default();
    let number = || std::str::from_utf8(line).ok().and_then(|text| text.parse::<i64>().ok()).ok_or_else(too_short);
    let tagged_table = |name: &str, value: Value| {
        let table = lua.create_table_with_capacity(0, 1)?;
        table.raw_set(name, value)?;
        Ok(Value::Table(table))
    };
    let text = |bytes: &[u8]| Ok::<Value, Error>(Value::String(lua.create_string(bytes)?));
    match kind {
        b'+' => tagged_table("ok", text(line)?),
        b'-' => tagged_table("err", text(line)?),
        b':' => Ok(Value::Number(number()? as f64)),
        b'_' => Ok(Value::Nil),
        b'#' => Ok(Value::Boolean(line == b"t")),
        b',' => {
            let number = match line {
                b"inf" => f64::INFINITY,
                b"-inf" => f64::NEG_INFINITY,
                _ => std::str::from_utf8(line).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN),
            };
            tagged_table("double", Value::Number(number))
        }
        b'(' => tagged_table("big_number", text(line)?),
        b'$' | b'=' | b'*' if line == b"-1" => Ok(Value::Boolean(false)),
        b'$' | b'=' => {
            let len = usize::try_from(number()?).map_err(|_| too_short())?;
            let (bulk, tail) = rest.split_at_checked(len).ok_or_else(too_short)?;
            *rest = tail.get(2..).unwrap_or_default();
            if kind == b'$' {
                return text(bulk);
            }
            let (format, string) = bulk.split_at_checked(4).ok_or_else(too_short)?;
            let parts = lua.create_table_with_capacity(0, 2)?;
            parts.raw_set("format", text(format.get(..3).unwrap_or_default())?)?;
            parts.raw_set("string", text(string)?)?;
            tagged_table("verbatim_string", Value::Table(parts))
        }
        b'*' | b'>' => {
            let len = usize::try_from(number()?).map_err(|_| too_short())?;
            let list = lua.create_table_with_capacity(len.min(1 << 16), 0)?;
            for at in 1..=len {
                // Sets by index instead of appending, so that a null leaves a hole.
                list.raw_set(at, read_one(lua, rest, depth + 1)?)?;
            }
            Ok(Value::Table(list))
        }
        b'%' | b'~' => {
            let len = usize::try_from(number()?).map_err(|_| too_short())?;
            let table = lua.create_table()?;
            for _ in 0..len {
                let key = read_one(lua, rest, depth + 1)?;
                let value = if kind == b'%' { read_one(lua, rest, depth + 1)? } else { Value::Boolean(true) };
                if !key.is_nil() {
                    table.raw_set(key, value)?;
                }
            }
            tagged_table(if kind == b'%' { "map" } else { "set" }, Value::Table(table))
        }
        other => Err(Error::runtime(format!("{:?} begins no reply", char::from(other)))),
    }
}

/// Writes a Lua value as a reply. `protocol` is the RESP version that the script selected.
///
/// It runs inside a protected call, so it holds no value that needs dropping while it reads a table: see `values`.
///
/// # Errors
/// As [`WorkMeter::begin_value`].
pub(crate) fn write(value: Item<'_>, protocol: Protocol, work: WorkMeter<'_>, reply: &mut ReplyBuf) -> ValueResult<()> {
    let start = reply.len();
    Writer { protocol, work, start, reply }.write(value, 0)
}

struct Writer<'a> {
    protocol: Protocol,
    work: WorkMeter<'a>,
    /// The offset in `reply` at which this reply starts.
    start: usize,
    reply: &'a mut ReplyBuf,
}

impl Writer<'_> {
    fn write(&mut self, value: Item<'_>, depth: usize) -> ValueResult<()> {
        if self.reply.is_too_long() {
            // The client will be disconnected anyway.
            return Ok(());
        }
        self.work.begin_value(self.reply.len().saturating_sub(self.start))?;
        match value {
            _ if depth > DEPTH_MAX => self.reply.error("ERR reached lua stack limit"),
            Item::Text(text) => self.reply.bulk(text),
            Item::Number(number) => self.reply.integer(truncated(number)),
            Item::Boolean(boolean) if self.protocol == Protocol::Resp3 => self.reply.boolean(boolean),
            Item::Boolean(true) => self.reply.integer(1),
            Item::Table(table) => return self.write_table(table, depth + 1),
            _ => self.reply.null(),
        }
        Ok(())
    }

    /// `depth` is that of the table's contents.
    fn write_table(&mut self, table: Table<'_>, depth: usize) -> ValueResult<()> {
        for tag in TAGS {
            if table.with_field(tag, |value| self.write_tagged(tag, value, depth))? {
                return Ok(());
            }
        }
        let len = table.sequence_len()?;
        self.reply.array(len as usize);
        table.for_each_element(len, |value| self.write(value, depth))
    }

    /// Writes the reply that a table with this field stands for. Returns false if the value has the wrong type.
    fn write_tagged(&mut self, tag: &str, value: Item<'_>, depth: usize) -> ValueResult<bool> {
        match (value, tag) {
            (Item::Text(error), "err") => self.reply.error(&text_of(error)),
            (Item::Text(status), "ok") => self.reply.status(&text_of(status)),
            (Item::Number(number), "double") => self.reply.double(number),
            (Item::Table(map), "map") => {
                let len = count_pairs(map)?;
                self.reply.map(len);
                self.write_pairs(map, len, |writer, key, value| {
                    writer.write(key, depth)?;
                    writer.write(value, depth)
                })?;
            }
            (Item::Table(set), "set") => {
                let len = count_pairs(set)?;
                self.reply.set(len);
                self.write_pairs(set, len, |writer, member, _| writer.write(member, depth))?;
            }
            (Item::Text(digits), "big_number") => {
                let one_line = |byte: &u8| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte };
                self.reply.big_number(&up_to_zero(digits).iter().map(one_line).collect::<Vec<u8>>());
            }
            (Item::Table(parts), "verbatim_string") => {
                return parts.with_field("format", |format| {
                    parts.with_field("string", |string| {
                        let (Item::Text(format), Item::Text(string)) = (format, string) else { return Ok(false) };
                        self.reply.verbatim(up_to_zero(format), string);
                        Ok(true)
                    })
                });
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Calls `write` for the `len` pairs that a table had when they were counted. The garbage collector may remove
    /// pairs of a weak table meanwhile. Nils replace those, so that the reply is as long as its header says.
    fn write_pairs(
        &mut self,
        table: Table<'_>,
        len: usize,
        write: impl Fn(&mut Self, Item<'_>, Item<'_>) -> ValueResult<()>,
    ) -> ValueResult<()> {
        let mut written = 0;
        table.for_each_pair(|key, value| {
            written += 1;
            write(self, key, value)
        })?;
        (written..len).try_for_each(|_| write(self, Item::Nil, Item::Nil))
    }
}

/// Truncates a number to an integer. Out-of-range values become `i64::MIN`, as on x86-64.
pub(crate) fn truncated(number: f64) -> i64 {
    const TWO_POW_63: f64 = 9_223_372_036_854_775_808.0;
    if (-TWO_POW_63..TWO_POW_63).contains(&number) { number as i64 } else { i64::MIN }
}

/// Cuts `text` at its first zero byte, like a C string.
fn up_to_zero(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn count_pairs(table: Table<'_>) -> ValueResult<usize> {
    let mut count = 0;
    table.all_keys(|_| {
        count += 1;
        true
    })?;
    Ok(count)
}
