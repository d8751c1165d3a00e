//! LCS: the longest common subsequence of two strings.

use super::options::{int, is};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{Entry, Kind};
use crate::resp::ReplyBuf;

#[derive(Debug, Default)]
struct LcsOptions {
    length: bool,
    ranges: bool,
    with_lengths: bool,
    min_match_len: i64,
}

pub(crate) fn lcs(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, first, second, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let a = &text_of_key(txn, first)?;
    let b = &text_of_key(txn, second)?;
    let options = parse(rest)?;
    let table = LcsTable::new(a, b, txn.string_bytes_max())?;
    if options.length {
        reply.count(table.common_len(a.len(), b.len()));
        return Ok(());
    }
    if !options.ranges {
        reply.bulk(&table.text(a, b));
        return Ok(());
    }
    let ranges = table.ranges(a, b);
    let is_long_enough = |range: &&CommonRun| i64::try_from(range.len).unwrap_or(i64::MAX) >= options.min_match_len;
    reply.map(2);
    reply.bulk(b"matches");
    reply.array(ranges.iter().filter(is_long_enough).count());
    for CommonRun { a, b, len } in ranges.iter().filter(is_long_enough) {
        reply.array(if options.with_lengths { 3 } else { 2 });
        for start in [a, b] {
            reply.array(2);
            reply.count(*start);
            reply.count(start + len - 1);
        }
        if options.with_lengths {
            reply.count(*len);
        }
    }
    reply.bulk(b"len");
    reply.count(table.common_len(a.len(), b.len()));
    Ok(())
}

fn text_of_key(txn: &mut Txn<'_>, name: &[u8]) -> Result<Vec<u8>, CommandError> {
    let key = txn.key(name);
    txn.count_next_lookup();
    match txn.entry(&key).map(Entry::value) {
        None => Ok(Vec::new()),
        Some(value) if value.kind() == Kind::String => Ok(value.string()?.into_owned()),
        Some(_) => Err(CommandError::Other("ERR The specified keys must contain string values")),
    }
}

fn parse(mut rest: &[&[u8]]) -> Result<LcsOptions, CommandError> {
    let mut options = LcsOptions::default();
    while let [word, tail @ ..] = rest {
        rest = tail;
        match (word, tail) {
            _ if is(word, "IDX") => options.ranges = true,
            _ if is(word, "LEN") => options.length = true,
            _ if is(word, "WITHMATCHLEN") => options.with_lengths = true,
            (_, [min_len, tail @ ..]) if is(word, "MINMATCHLEN") => {
                options.min_match_len = int(min_len)?;
                rest = tail;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    if options.ranges && options.length {
        return Err(CommandError::Other("ERR If you want both the length and indexes, please just use IDX."));
    }
    Ok(options)
}

/// The dynamic programming table: the LCS length for every pair of prefixes of the two strings.
struct LcsTable {
    columns: usize,
    lengths: Vec<u32>,
}

/// A run of bytes that both strings contain: its start in each string, and its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CommonRun {
    a: usize,
    b: usize,
    len: usize,
}

impl LcsTable {
    /// Fails if the table would take more than `bytes_max`.
    fn new(a: &[u8], b: &[u8], bytes_max: usize) -> Result<Self, CommandError> {
        let columns = b.len() + 1;
        let cells = columns.checked_mul(a.len() + 1).filter(|cells| *cells <= bytes_max / size_of::<u32>());
        let too_long =
            CommandError::Other("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len");
        let mut lengths = vec![0; cells.ok_or(too_long)?];
        let mut rows = lengths.chunks_exact_mut(columns);
        let mut above: &[u32] = rows.next().unwrap_or_default();
        for (byte, row) in a.iter().zip(rows) {
            let mut left = 0;
            for ((cell, [diagonal, up]), other) in row.iter_mut().skip(1).zip(above.array_windows()).zip(b) {
                // Without a branch, which would often be mispredicted. A match never gives less than a neighbour.
                left = (diagonal + u32::from(byte == other)).max(*up).max(left);
                *cell = left;
            }
            above = row;
        }
        Ok(Self { columns, lengths })
    }

    /// The LCS length of the first `a` bytes of one string and the first `b` bytes of the other.
    fn common_len(&self, a: usize, b: usize) -> usize {
        self.lengths.get(a * self.columns + b).map_or(0, |len| *len as usize)
    }

    /// Backtracks from the ends of both strings, and calls `visit` with the two indexes of each common byte, last byte
    /// first.
    fn backtrack(&self, a: &[u8], b: &[u8], mut visit: impl FnMut(usize, usize)) {
        let mut i = a.len();
        let mut j = b.len();
        while i > 0 && j > 0 {
            if a.get(i - 1) == b.get(j - 1) {
                (i, j) = (i - 1, j - 1);
                visit(i, j);
            } else if self.common_len(i - 1, j) > self.common_len(i, j - 1) {
                i -= 1;
            } else {
                j -= 1;
            }
        }
    }

    fn text(&self, a: &[u8], b: &[u8]) -> Vec<u8> {
        let mut text = Vec::with_capacity(self.common_len(a.len(), b.len()));
        self.backtrack(a, b, |i, _| text.extend(a.get(i)));
        text.reverse();
        text
    }

    /// The common runs, last run first.
    fn ranges(&self, a: &[u8], b: &[u8]) -> Vec<CommonRun> {
        let mut ranges: Vec<CommonRun> = Vec::new();
        self.backtrack(a, b, |i, j| match ranges.last_mut() {
            Some(last) if (last.a, last.b) == (i + 1, j + 1) => *last = CommonRun { a: i, b: j, len: last.len + 1 },
            _ => ranges.push(CommonRun { a: i, b: j, len: 1 }),
        });
        ranges
    }
}
