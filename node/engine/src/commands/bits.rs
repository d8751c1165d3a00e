//! Bitmap commands, which treat a string as an array of bits. Bit 0 is the most significant bit of the first byte.

use std::borrow::Cow;

use super::options::{byte_range, clamped_byte_range, int, is};
use super::{CommandError, CommandResult};
use crate::dictionary::Compressed;
use crate::engine::Txn;
use crate::invariant::OrBug;
use crate::keyspace::{Key, STRING_BYTES_MAX};
use crate::log::LONG_RECORD_BYTES;
use crate::record::Change;
use crate::resp::{ReplyBuf, parse_int};
use crate::simd::vectorized;

/// Passes a string's bytes to `read`. An absent key counts as an empty string.
fn with_string<R>(txn: &mut Txn<'_>, key: &Key<'_>, read: impl FnOnce(&[u8]) -> R) -> Result<R, CommandError> {
    match txn.entry(key) {
        None => Ok(read(&[])),
        Some(entry) => Ok(entry.value().with_string(read)?),
    }
}

/// Parses a bit offset, which must lie within the maximum string length.
fn bit_offset(arg: &[u8]) -> Result<usize, CommandError> {
    let invalid = CommandError::Other("ERR bit offset is not an integer or out of range");
    let offset = parse_int(arg).and_then(|offset| usize::try_from(offset).ok());
    offset.filter(|offset| offset / 8 < STRING_BYTES_MAX).ok_or(invalid)
}

fn bit_at(bytes: &[u8], offset: usize) -> u8 {
    bytes.get(offset / 8).map_or(0, |byte| byte >> (7 - offset % 8) & 1)
}

pub(crate) fn getbit(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, offset] = args else { return Err(CommandError::Syntax) };
    let offset = bit_offset(offset)?;
    let key = txn.key(key);
    reply.integer(i64::from(with_string(txn, &key, |bytes| bit_at(bytes, offset))?));
    Ok(())
}

pub(crate) fn setbit(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, offset, bit] = args else { return Err(CommandError::Syntax) };
    let offset = bit_offset(offset)?;
    let invalid = CommandError::Other("ERR bit is not an integer or out of range");
    let bit = parse_int(bit).and_then(|bit| u8::try_from(bit).ok()).filter(|bit| *bit <= 1).ok_or(invalid)?;
    let key = txn.key(key);
    let (old, byte, len) = with_string(txn, &key, |bytes| {
        (bit_at(bytes, offset), bytes.get(offset / 8).copied().unwrap_or(0), bytes.len())
    })?;
    if old != bit || offset / 8 >= len {
        txn.check_length(Some(offset / 8 + 1))?;
        txn.reserve_gap((offset / 8).saturating_sub(len))?;
        let mask = 0x80 >> (offset % 8);
        let byte = if bit == 1 { byte | mask } else { byte & !mask };
        txn.apply(&key, &Change::Splice { offset: (offset / 8) as u64, bytes: &[byte] });
    }
    reply.integer(i64::from(old));
    Ok(())
}

/// Converts `start` and `end` to a half-open range of bit offsets. `to_range` resolves negative and out-of-range
/// indexes.
fn bit_range(
    to_range: fn(i64, i64, usize) -> std::ops::Range<usize>,
    bytes: &[u8],
    (start, end): (i64, i64),
    in_bits: bool,
) -> std::ops::Range<usize> {
    if in_bits {
        to_range(start, end, bytes.len() * 8)
    } else {
        let range = to_range(start, end, bytes.len());
        range.start * 8..range.end * 8
    }
}

/// Parses `[start [end [BIT|BYTE]]]`. Returns the start, the end if given, and whether both are counted in bits.
fn parse_range(options: &[&[u8]]) -> Result<(i64, Option<i64>, bool), CommandError> {
    match options {
        [] => Ok((0, None, false)),
        [start] => Ok((int(start)?, None, false)),
        [start, end] => Ok((int(start)?, Some(int(end)?), false)),
        [start, end, unit] => {
            let start = int(start)?;
            // An invalid unit is reported before an invalid end.
            let in_bits = is(unit, "BIT");
            if !in_bits && !is(unit, "BYTE") {
                return Err(CommandError::Syntax);
            }
            Ok((start, Some(int(end)?), in_bits))
        }
        _ => Err(CommandError::Syntax),
    }
}

fn count_ones(bytes: &[u8], range: std::ops::Range<usize>) -> usize {
    let first = range.start.div_ceil(8);
    let last = range.end / 8;
    if first >= last {
        return range.filter(|bit| bit_at(bytes, *bit) == 1).count();
    }
    let whole = vectorized(
        #[inline(always)]
        || count_ones_in_bytes(bytes.get(first..last).or_bug()),
    );
    let edges = (range.start..first * 8).chain(last * 8..range.end);
    whole + edges.filter(|bit| bit_at(bytes, *bit) == 1).count()
}

#[inline(always)]
fn count_ones_in_bytes(bytes: &[u8]) -> usize {
    let (words, rest) = bytes.as_chunks();
    let mut ones = 0;
    for word in words {
        ones += u64::from_ne_bytes(*word).count_ones() as usize;
    }
    ones + rest.iter().map(|byte| byte.count_ones() as usize).sum::<usize>()
}

/// Returns the offset of the first bit in `range` that equals `bit`.
fn find_bit(bytes: &[u8], range: std::ops::Range<usize>, bit: u8) -> Option<usize> {
    let first = range.start.div_ceil(8);
    let whole = bytes.get(first..range.end / 8).unwrap_or_default();
    let skipped = vectorized(
        #[inline(always)]
        || count_leading(whole, if bit == 0 { 0xff } else { 0 }),
    );
    let head = range.start..range.end.min(first * 8);
    let tail = (first + skipped) * 8..range.end;
    head.chain(tail).find(|at| bit_at(bytes, *at) == bit)
}

/// Counts the bytes at the start that equal `filler`.
#[inline(always)]
fn count_leading(bytes: &[u8], filler: u8) -> usize {
    const BLOCK_BYTES: usize = 128;
    let mut count = 0;
    for block in bytes.as_chunks::<BLOCK_BYTES>().0 {
        // The inner loop vectorizes because it has no early exit.
        let mut difference = 0;
        for byte in block {
            difference |= byte ^ filler;
        }
        if difference != 0 {
            break;
        }
        count += BLOCK_BYTES;
    }
    count + bytes.iter().skip(count).take_while(|byte| **byte == filler).count()
}

pub(crate) fn bitcount(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let (start, end, in_bits) = parse_range(options)?;
    let range = (start, end.unwrap_or(-1));
    let key = txn.key(key);
    reply.count(with_string(txn, &key, |bytes| count_ones(bytes, bit_range(byte_range, bytes, range, in_bits)))?);
    Ok(())
}

pub(crate) fn bitpos(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, bit, options @ ..] = args else { return Err(CommandError::Syntax) };
    let bit = int(bit)?;
    let bit = u8::try_from(bit).ok().filter(|bit| *bit <= 1);
    let bit = bit.ok_or(CommandError::Other("ERR The bit argument must be 1 or 0."))?;
    let (start, end, in_bits) = parse_range(options)?;
    let key = txn.key(key);
    let is_absent = txn.entry(&key).is_none();
    let found = with_string(txn, &key, |bytes| {
        let range = bit_range(clamped_byte_range, bytes, (start, end.unwrap_or(-1)), in_bits);
        // If no end was given, the string counts as padded with zeros on the right.
        let padding = (bit == 0 && end.is_none() && !range.is_empty()).then_some(range.end);
        find_bit(bytes, range, bit).or(padding)
    })?;
    reply.integer(match found {
        _ if is_absent => -i64::from(bit),
        Some(at) => i64::try_from(at).unwrap_or(i64::MAX),
        None => -1,
    });
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BitOperation {
    And,
    Or,
    Xor,
    Not,
    /// The bits that are set in the first source and in no other.
    Diff,
    /// The bits that are set in some other source but not in the first.
    Diff1,
    /// The bits that are set in the first source and in at least one other.
    AndOr,
    /// The bits that are set in exactly one source.
    One,
}

impl BitOperation {
    /// Combines the sources into `len` bytes. Shorter sources are padded with zeros.
    #[inline(always)]
    fn apply(self, first: &[u8], others: &[&[u8]], len: usize) -> Vec<u8> {
        let (start, others) = match others {
            [second, rest @ ..] if self.compares_first() => (*second, rest),
            _ => (first, others),
        };
        let mut result = Vec::with_capacity(len);
        result.extend_from_slice(start);
        result.resize(len, 0);
        match self {
            Self::And => merge(&mut result, others, |a, b| a & b),
            Self::Or | Self::Diff | Self::Diff1 | Self::AndOr => merge(&mut result, others, |a, b| a | b),
            Self::Xor => merge(&mut result, others, |a, b| a ^ b),
            Self::Not => result.iter_mut().for_each(|byte| *byte = !*byte),
            Self::One => {
                let mut seen = result.clone();
                for other in others {
                    for ((once, seen), byte) in result.iter_mut().zip(&mut seen).zip(*other) {
                        (*once, *seen) = ((*once & !byte) | (byte & !*seen), *seen | byte);
                    }
                }
            }
        }
        match self {
            Self::Diff => merge(&mut result, &[first], |others, first| first & !others),
            Self::Diff1 => merge(&mut result, &[first], |others, first| others & !first),
            Self::AndOr => merge(&mut result, &[first], |others, first| first & others),
            Self::And | Self::Or | Self::Xor | Self::Not | Self::One => {}
        }
        result
    }

    /// Whether the operation compares the first source with the union of the others.
    fn compares_first(self) -> bool {
        matches!(self, Self::Diff | Self::Diff1 | Self::AndOr)
    }
}

#[inline(always)]
fn merge(result: &mut [u8], sources: &[&[u8]], combine: impl Fn(u8, u8) -> u8) {
    for source in sources {
        for (byte, other) in result.iter_mut().zip(*source) {
            *byte = combine(*byte, *other);
        }
        // Past the end of `source`, the operand is zero padding, so each operation either keeps or clears those bytes.
        if combine(u8::MAX, 0) == 0 {
            result.get_mut(source.len()..).or_bug().fill(0);
        }
    }
}

pub(crate) fn bitop(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, name, to, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let operation = match () {
        () if is(name, "AND") => BitOperation::And,
        () if is(name, "OR") => BitOperation::Or,
        () if is(name, "XOR") => BitOperation::Xor,
        () if is(name, "NOT") => BitOperation::Not,
        () if is(name, "DIFF") => BitOperation::Diff,
        () if is(name, "DIFF1") => BitOperation::Diff1,
        () if is(name, "ANDOR") => BitOperation::AndOr,
        () if is(name, "ONE") => BitOperation::One,
        () => return Err(CommandError::Syntax),
    };
    if operation == BitOperation::Not && keys.len() != 1 {
        return Err(CommandError::Other("ERR BITOP NOT must be called with a single source key."));
    }
    if operation.compares_first() && keys.len() < 2 {
        let name = String::from_utf8_lossy(name).to_ascii_uppercase();
        return Err(CommandError::Formatted(format!("ERR BITOP {name} must be called with at least two source keys.")));
    }
    let mut len = 0;
    let mut decompressed_bytes = 0;
    for key in keys {
        let key = txn.key(key);
        txn.count_next_lookup();
        if let Some(entry) = txn.entry(&key) {
            len = len.max(entry.value().string_len().ok_or(CommandError::WrongType)?);
            decompressed_bytes += entry.compressed().map_or(0, Compressed::len);
        }
    }
    txn.check_copies(decompressed_bytes)?;
    if decompressed_bytes > LONG_RECORD_BYTES && txn.engine.lacks_memory_for_copies(decompressed_bytes) {
        return Err(CommandError::OutOfMemory);
    }
    txn.reserve_record(len)?;
    let source = |key: &&[u8]| txn.peek(&txn.key(key)).map_or(Ok(Cow::default()), |entry| entry.value().string());
    let sources: Vec<Cow<'_, [u8]>> = keys.iter().map(source).collect::<Result<_, _>>()?;
    let sources: Vec<&[u8]> = sources.iter().map(AsRef::as_ref).collect();
    let (first, others) = sources.split_first().ok_or(CommandError::Syntax)?;
    let result = vectorized(
        #[inline(always)]
        || operation.apply(first, others, len),
    );
    let to = txn.key(to);
    if len > 0 {
        txn.apply(&to, &Change::Put { value: &result, expires_at: None });
    } else {
        txn.delete(&to);
    }
    reply.count(len);
    Ok(())
}

/// A BITFIELD integer type, such as `i16` or `u5`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Field {
    signed: bool,
    bits: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Increment(i64),
}

#[derive(Clone, Copy, Debug)]
struct FieldStep {
    field: Field,
    offset: usize,
    action: Action,
    overflow: Overflow,
}

impl Field {
    fn parse(text: &[u8]) -> Result<Self, CommandError> {
        let invalid = CommandError::Other(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
        );
        let (signed, bits) = match text {
            [b'i', bits @ ..] => (true, bits),
            [b'u', bits @ ..] => (false, bits),
            _ => return Err(invalid),
        };
        let bits = parse_int(bits).and_then(|bits| usize::try_from(bits).ok());
        let bits = bits.filter(|bits| (1..=if signed { 64 } else { 63 }).contains(bits)).ok_or(invalid)?;
        Ok(Self { signed, bits })
    }

    /// Parses a bit offset. `#n` means `n` times the field's width.
    fn offset(self, text: &[u8]) -> Result<usize, CommandError> {
        let invalid = || CommandError::Other("ERR bit offset is not an integer or out of range");
        let (text, factor) = match text {
            [b'#', number @ ..] => (number, self.bits),
            _ => (text, 1),
        };
        let offset = parse_int(text).and_then(|offset| usize::try_from(offset).ok()).ok_or_else(invalid)?;
        let offset = offset.checked_mul(factor).filter(|offset| offset / 8 < STRING_BYTES_MAX);
        offset.ok_or_else(invalid)
    }

    fn range(self) -> (i128, i128) {
        let half = 1i128 << (self.bits - 1);
        if self.signed { (-half, half - 1) } else { (0, 2 * half - 1) }
    }

    fn read(self, bytes: &[u8], offset: usize) -> i64 {
        let raw = (offset..offset + self.bits).fold(0u64, |value, bit| value << 1 | u64::from(bit_at(bytes, bit)));
        self.wrap(i128::from(raw))
    }

    /// Truncates `value` to the field's width, and sign-extends it if the field is signed.
    fn wrap(self, value: i128) -> i64 {
        let shift = 64 - self.bits;
        #[allow(clippy::cast_possible_truncation, reason = "the low bits are what is asked for")]
        let low = (value as u64) << shift;
        if self.signed { low.cast_signed() >> shift } else { (low >> shift).cast_signed() }
    }

    /// Applies the overflow policy to a value that is about to be stored. Returns `None` if the value does not fit and
    /// the policy is FAIL.
    fn fit(self, value: i128, overflow: Overflow) -> Option<i64> {
        let (min, max) = self.range();
        if (min..=max).contains(&value) {
            return i64::try_from(value).ok();
        }
        match overflow {
            Overflow::Wrap => Some(self.wrap(value)),
            Overflow::Saturate => i64::try_from(value.clamp(min, max)).ok(),
            Overflow::Fail => None,
        }
    }

    /// Returns the offset of the first byte that the field overlaps, and a copy of the overlapped bytes with `value`
    /// written into the field.
    fn write(self, bytes: &[u8], offset: usize, value: i64) -> (usize, Vec<u8>) {
        let first = offset / 8;
        let end = (offset + self.bits).div_ceil(8);
        let mut part: Vec<u8> = (first..end).map(|at| bytes.get(at).copied().unwrap_or(0)).collect();
        for bit in 0..self.bits {
            let at = offset + bit - first * 8;
            let mask = 0x80 >> (at % 8);
            if let Some(byte) = part.get_mut(at / 8) {
                let one = value >> (self.bits - 1 - bit) & 1 == 1;
                *byte = if one { *byte | mask } else { *byte & !mask };
            }
        }
        (first, part)
    }
}

pub(crate) fn bitfield(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let steps = parse_steps(rest)?;
    run_fields(txn, key, &steps, reply)
}

pub(crate) fn bitfield_ro(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let steps = parse_steps(rest)?;
    if steps.iter().any(|step| step.action != Action::Get) {
        return Err(CommandError::Other("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    run_fields(txn, key, &steps, reply)
}

fn parse_steps(mut rest: &[&[u8]]) -> Result<Vec<FieldStep>, CommandError> {
    let mut steps = Vec::new();
    let mut overflow = Overflow::Wrap;
    loop {
        let (action, tail) = match rest {
            [] => return Ok(steps),
            [word, kind, tail @ ..] if is(word, "OVERFLOW") => {
                overflow = match () {
                    () if is(kind, "WRAP") => Overflow::Wrap,
                    () if is(kind, "SAT") => Overflow::Saturate,
                    () if is(kind, "FAIL") => Overflow::Fail,
                    () => return Err(CommandError::Other("ERR Invalid OVERFLOW type specified")),
                };
                rest = tail;
                continue;
            }
            [word, _, _, tail @ ..] if is(word, "GET") => (None, tail),
            [word, _, _, value, tail @ ..] if is(word, "SET") => (Some((false, value)), tail),
            [word, _, _, value, tail @ ..] if is(word, "INCRBY") => (Some((true, value)), tail),
            _ => return Err(CommandError::Syntax),
        };
        let [_, field, offset, ..] = rest else { return Err(CommandError::Syntax) };
        let field = Field::parse(field)?;
        let offset = field.offset(offset)?;
        let action = match action {
            None => Action::Get,
            Some((true, value)) => Action::Increment(int(value)?),
            Some((false, value)) => Action::Set(int(value)?),
        };
        steps.push(FieldStep { field, offset, action, overflow });
        rest = tail;
    }
}

fn run_fields(txn: &mut Txn<'_>, key: &[u8], steps: &[FieldStep], reply: &mut ReplyBuf) -> CommandResult {
    let key = txn.key(key);
    if steps.iter().all(|step| step.action == Action::Get) {
        txn.count_next_lookup();
    }
    with_string(txn, &key, |_| ())?;
    txn.set_command_name("setbit");
    // Grow the string to fit all writes first, including any write that will overflow and fail.
    let writes = steps.iter().filter(|step| step.action != Action::Get);
    let len = writes.map(|step| (step.offset + step.field.bits).div_ceil(8)).max().unwrap_or(0);
    if len > STRING_BYTES_MAX {
        return Err(CommandError::Other("ERR bit offset is not an integer or out of range"));
    }
    let gap = if len > 0 { len.saturating_sub(with_string(txn, &key, <[u8]>::len)?) } else { 0 };
    if gap > 0 {
        txn.check_length(Some(len))?;
        txn.reserve_gap(gap)?;
        txn.apply(&key, &Change::Splice { offset: len as u64 - 1, bytes: &[0] });
    }
    reply.array(steps.len());
    for FieldStep { field, offset, action, overflow } in steps.iter().copied() {
        let old = with_string(txn, &key, |bytes| field.read(bytes, offset))?;
        let (new, output) = match action {
            Action::Get => (None, Some(old)),
            Action::Set(value) => {
                // For an unsigned field, a negative number is reinterpreted as the `u64` with the same bits.
                let wide = if field.signed { i128::from(value) } else { i128::from(value.cast_unsigned()) };
                let (_, max) = field.range();
                // Valkey computes `max - value` in 64 bits, which wraps around for a very negative value. Such a value
                // therefore saturates to the maximum.
                let wraps = overflow == Overflow::Saturate && wide < 0 && max - wide > i128::from(i64::MAX);
                let new = field.fit(if wraps && field.bits < 64 { max } else { wide }, overflow);
                (new, new.map(|_| old))
            }
            Action::Increment(by) => {
                let new = field.fit(i128::from(old) + i128::from(by), overflow);
                (new, new)
            }
        };
        if let Some(new) = new {
            let (first, part) = with_string(txn, &key, |bytes| field.write(bytes, offset, new))?;
            txn.apply(&key, &Change::Splice { offset: first as u64, bytes: &part });
        }
        match output {
            Some(value) => reply.integer(value),
            None => reply.null(),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn both_paths_count_long_strings(bytes in prop::collection::vec(any::<u8>(), 0..1000)) {
            let expected = (0..bytes.len() * 8).filter(|bit| bit_at(&bytes, *bit) == 1).count();
            prop_assert_eq!(count_ones(&bytes, 0..bytes.len() * 8), expected);
            prop_assert_eq!(count_ones_in_bytes(&bytes), expected);
        }

        #[test]
        fn both_paths_find_the_first_bit(
            flipped in prop::collection::vec(0usize..4800, 0..4),
            start in 0usize..4800,
            len in prop_oneof![0usize..20, 0usize..4800],
            bit in 0u8..2,
        ) {
            let filler = if bit == 0 { 0xff } else { 0 };
            let mut bytes = [filler; 600];
            flipped.iter().for_each(|at| bytes[at / 8] ^= 0x80 >> (at % 8));
            for start in flipped.iter().map(|at| at.saturating_sub(start % 12)).chain([start]) {
                let range = start..(start + len).min(4800);
                let expected = range.clone().find(|at| bit_at(&bytes, *at) == bit);
                prop_assert_eq!(find_bit(&bytes, range, bit), expected);
            }
            prop_assert_eq!(count_leading(&bytes, filler), bytes.iter().take_while(|byte| **byte == filler).count());
        }

        #[test]
        fn both_paths_combine_bit_by_bit(
            sources in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 2..5),
        ) {
            use BitOperation::{And, AndOr, Diff, Diff1, Not, One, Or, Xor};
            let sources: Vec<&[u8]> = sources.iter().map(Vec::as_slice).collect();
            let first = sources[0];
            let len = sources.iter().map(|source| source.len()).max().unwrap();
            for operation in [And, Or, Xor, Not, Diff, Diff1, AndOr, One] {
                let others = if operation == Not { &[] } else { &sources[1..] };
                let result = operation.apply(first, others, len);
                prop_assert_eq!(result.len(), len);
                prop_assert_eq!(&result, &vectorized(#[inline(always)] || operation.apply(first, others, len)));
                for at in 0..len * 8 {
                    let first = bit_at(first, at);
                    let ones = others.iter().map(|other| bit_at(other, at)).sum::<u8>();
                    let expected = match operation {
                        And => usize::from(first + ones) == sources.len(),
                        Or => first + ones > 0,
                        Xor => (first + ones) % 2 == 1,
                        Not => first == 0,
                        Diff => first == 1 && ones == 0,
                        Diff1 => first == 0 && ones > 0,
                        AndOr => first == 1 && ones > 0,
                        One => first + ones == 1,
                    };
                    prop_assert_eq!(bit_at(&result, at) == 1, expected, "bit {} of {:?}", at, operation);
                }
            }
        }

        #[test]
        fn ones_are_counted_as_if_one_by_one(bytes: Vec<u8>, start in -90i64..90, end in -90i64..90, in_bits: bool) {
            let range = bit_range(byte_range, &bytes, (start, end), in_bits);
            let expected = range.clone().filter(|bit| bit_at(&bytes, *bit) == 1).count();
            prop_assert_eq!(count_ones(&bytes, range), expected);
        }

        #[test]
        fn a_field_reads_back_what_was_written(bytes: Vec<u8>, offset in 0usize..200, bits in 1usize..=64, value: i64) {
            for signed in [false, true] {
                let field = Field { signed, bits: if signed { bits } else { bits.min(63) } };
                let value = field.wrap(i128::from(value));
                let (first, part) = field.write(&bytes, offset, value);
                let mut whole = bytes.clone();
                whole.resize(whole.len().max(first + part.len()), 0);
                let before = whole.clone();
                whole[first..first + part.len()].copy_from_slice(&part);
                prop_assert_eq!(field.read(&whole, offset), value);
                for bit in (0..whole.len() * 8).filter(|bit| !(offset..offset + field.bits).contains(bit)) {
                    prop_assert_eq!(bit_at(&whole, bit), bit_at(&before, bit), "bit {} is another's", bit);
                }
            }
        }
    }
}
