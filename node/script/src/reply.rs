//! Converts between RESP replies and Lua values, as Redis does.

use mlua::{Error, Lua, Result, Table, Value};
use ringmaster_engine::{Protocol, ReplyBuf, text_of};

use crate::work::WorkMeter;

/// How deep replies may nest.
const DEPTH_MAX: usize = 200;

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
/// # Errors
/// As [`WorkMeter::begin_value`].
pub(crate) fn write(value: &Value, protocol: Protocol, work: WorkMeter<'_>, reply: &mut ReplyBuf) -> Result<()> {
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
    fn write(&mut self, value: &Value, depth: usize) -> Result<()> {
        if self.reply.is_too_long() {
            // The client will be disconnected anyway.
            return Ok(());
        }
        self.work.begin_value(self.reply.len().saturating_sub(self.start))?;
        if depth > DEPTH_MAX {
            self.reply.error("ERR reached lua stack limit");
            return Ok(());
        }
        match value {
            Value::String(text) => self.reply.bulk(&text.as_bytes()),
            Value::Integer(number) => self.reply.integer(*number),
            Value::Number(number) => self.reply.integer(truncated(*number)),
            Value::Boolean(boolean) if self.protocol == Protocol::Resp3 => self.reply.boolean(*boolean),
            Value::Boolean(true) => self.reply.integer(1),
            Value::Table(table) => return self.write_table(table, depth),
            _ => self.reply.null(),
        }
        Ok(())
    }

    fn write_table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let text = |name: &str| {
            Ok::<_, Error>(match table.raw_get::<Value>(name)? {
                Value::String(text) => Some(text.as_bytes().to_vec()),
                _ => None,
            })
        };
        if let Some(error) = text("err")? {
            self.reply.error(&text_of(&error));
            return Ok(());
        }
        if let Some(status) = text("ok")? {
            self.reply.status(&text_of(&status));
            return Ok(());
        }
        match table.raw_get::<Value>("double")? {
            Value::Number(number) => {
                self.reply.double(number);
                return Ok(());
            }
            Value::Integer(number) => {
                self.reply.double(number as f64);
                return Ok(());
            }
            _ => {}
        }
        if let Value::Table(map) = table.raw_get::<Value>("map")? {
            self.reply.map(pairs(&map).count());
            for pair in pairs(&map) {
                let (key, value) = pair?;
                self.write(&key, depth + 1)?;
                self.write(&value, depth + 1)?;
            }
            return Ok(());
        }
        if let Value::Table(set) = table.raw_get::<Value>("set")? {
            self.reply.set(pairs(&set).count());
            for pair in pairs(&set) {
                self.write(&pair?.0, depth + 1)?;
            }
            return Ok(());
        }
        if let Some(digits) = text("big_number")? {
            let one_line = |byte: &u8| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte };
            let digits: Vec<u8> = up_to_zero(&digits).iter().map(one_line).collect();
            self.reply.big_number(&digits);
            return Ok(());
        }
        if let Value::Table(parts) = table.raw_get::<Value>("verbatim_string")?
            && let (Value::String(format), Value::String(string)) = (parts.raw_get("format")?, parts.raw_get("string")?)
        {
            self.reply.verbatim(up_to_zero(&format.as_bytes()), &string.as_bytes());
            return Ok(());
        }
        // The array ends at the first nil. The elements are read twice instead of collected, because `mlua` can hold
        // only a few thousand Lua values at once.
        let mut len = 0;
        while !matches!(table.raw_get::<Value>(len + 1)?, Value::Nil) {
            len += 1;
        }
        self.reply.array(len);
        (1..=len).try_for_each(|at| self.write(&table.raw_get(at)?, depth + 1))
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

fn pairs(table: &Table) -> impl Iterator<Item = Result<(Value, Value)>> {
    table.pairs::<Value, Value>()
}
