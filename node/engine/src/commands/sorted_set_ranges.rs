//! Sorted set ranges by rank, by score and by member (lexicographical). Each range is first converted to a range of
//! ranks.

use std::ops::Range;

use super::options::{int, is, rank_range};
use super::sorted_sets::reply_scored;
use super::{CommandError, CommandResult};
use crate::engine::{CopyBudget, Txn};
use crate::keyspace::{Key, SortedSetRef};
use crate::record::Change;
use crate::resp::{ReplyBuf, parse_double};

/// A range of a sorted set, as given in a command.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RangeSpec<'a> {
    Ranks(i64, i64),
    Scores(ScoreBound, ScoreBound),
    Members(MemberBound<'a>, MemberBound<'a>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct ScoreBound {
    score: f64,
    exclusive: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum MemberBound<'a> {
    BeforeAll,
    Including(&'a [u8]),
    Excluding(&'a [u8]),
    AfterAll,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeBy {
    Rank,
    Score,
    Member,
}

impl<'a> RangeSpec<'a> {
    fn parse(by: RangeBy, low: &'a [u8], high: &'a [u8]) -> Result<Self, CommandError> {
        Ok(match by {
            RangeBy::Rank => Self::Ranks(int(low)?, int(high)?),
            RangeBy::Score => Self::Scores(ScoreBound::parse(low)?, ScoreBound::parse(high)?),
            RangeBy::Member => Self::Members(MemberBound::parse(low)?, MemberBound::parse(high)?),
        })
    }

    /// The ranks of the members in the range. With `reverse`, ranks given by the client count from the end.
    fn ranks(&self, set: SortedSetRef<'_>, reverse: bool) -> Range<usize> {
        let (start, end) = match *self {
            Self::Ranks(start, end) => {
                let range = rank_range(start, end, set.len());
                return if reverse { set.len() - range.end..set.len() - range.start } else { range };
            }
            Self::Scores(low, high) => (
                set.partition_point(|score, _| if low.exclusive { score <= low.score } else { score < low.score }),
                set.partition_point(|score, _| if high.exclusive { score < high.score } else { score <= high.score }),
            ),
            Self::Members(low, high) => (
                set.partition_point(|_, member| match low {
                    MemberBound::BeforeAll => false,
                    MemberBound::Including(bound) => *member.text() < *bound,
                    MemberBound::Excluding(bound) => *member.text() <= *bound,
                    MemberBound::AfterAll => true,
                }),
                set.partition_point(|_, member| match high {
                    MemberBound::BeforeAll => false,
                    MemberBound::Including(bound) => *member.text() <= *bound,
                    MemberBound::Excluding(bound) => *member.text() < *bound,
                    MemberBound::AfterAll => true,
                }),
            ),
        };
        start..end.max(start)
    }
}

impl ScoreBound {
    fn parse(text: &[u8]) -> Result<Self, CommandError> {
        let (exclusive, number) = match text {
            [b'(', number @ ..] => (true, number),
            _ => (false, text),
        };
        // An empty string parses as 0, as with `strtod`.
        let score = if number.is_empty() { Some(0.0) } else { parse_double(number) };
        let score = score.ok_or(CommandError::NotFloatRange)?;
        Ok(Self { score, exclusive })
    }
}

impl<'a> MemberBound<'a> {
    fn parse(text: &'a [u8]) -> Result<Self, CommandError> {
        match text {
            b"-" => Ok(Self::BeforeAll),
            b"+" => Ok(Self::AfterAll),
            [b'[', member @ ..] => Ok(Self::Including(member)),
            [b'(', member @ ..] => Ok(Self::Excluding(member)),
            _ => Err(CommandError::NotLexRange),
        }
    }
}

pub(crate) fn zrange(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, low, high, options @ ..] = args else { return Err(CommandError::Syntax) };
    let options = RangeOptions::parse(options, RangeCommand::Zrange)?;
    reply_range(txn, key, (low, high), &options, reply)
}

pub(crate) fn zrangestore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, to, from, first, last, options @ ..] = args else { return Err(CommandError::Syntax) };
    let options = RangeOptions::parse(options, RangeCommand::Zrangestore)?;
    let spec = options.spec(first, last)?;
    let from = txn.key(from);
    let to = txn.key(to);
    let mut budget = CopyBudget::new(txn, reply);
    txn.count_next_lookup();
    let members: Vec<(Vec<u8>, f64)> = match txn.sorted_set(&from)? {
        None => Vec::new(),
        Some(set) => {
            let ranks = options.apply_limit(spec.ranks(set, options.reverse));
            let members = set.range(ranks.start, ranks.end, false);
            members
                .map(|(member, score)| Ok((budget.copy(&member.text())?, score)))
                .collect::<Result<_, CommandError>>()?
        }
    };
    store(txn, &to, members, reply)
}

/// Replaces the key's value with these members, and replies with their count.
pub(super) fn store(
    txn: &mut Txn<'_>,
    to: &Key<'_>,
    members: Vec<(Vec<u8>, f64)>,
    reply: &mut ReplyBuf,
) -> CommandResult {
    // In the replication record, each member also needs an operation code, a score and a length.
    txn.reserve_result(members.len(), members.iter().map(|(member, _)| member.len() + 12).sum())?;
    reply.count(members.len());
    txn.clear_destination(to, !members.is_empty());
    txn.add_elements(to, members, |(member, score)| Change::ZSet { member, score: *score });
    Ok(())
}

pub(crate) fn zrevrange(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    legacy_range(txn, args, RangeBy::Rank, true, reply)
}

pub(crate) fn zrangebyscore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    legacy_range(txn, args, RangeBy::Score, false, reply)
}

pub(crate) fn zrevrangebyscore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    legacy_range(txn, args, RangeBy::Score, true, reply)
}

pub(crate) fn zrangebylex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    legacy_range(txn, args, RangeBy::Member, false, reply)
}

pub(crate) fn zrevrangebylex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    legacy_range(txn, args, RangeBy::Member, true, reply)
}

/// Executes a legacy range command, whose name implies the options that ZRANGE takes explicitly.
fn legacy_range(txn: &mut Txn<'_>, args: &[&[u8]], by: RangeBy, reverse: bool, reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, low, high, options @ ..] = args else { return Err(CommandError::Syntax) };
    let options = RangeOptions { reverse, ..RangeOptions::parse(options, RangeCommand::Legacy(by))? };
    reply_range(txn, key, (low, high), &options, reply)
}

#[derive(Debug)]
struct RangeOptions {
    by: RangeBy,
    reverse: bool,
    /// Offset and count; a negative count means all.
    limit: Option<(i64, i64)>,
    with_scores: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum RangeCommand {
    Zrange,
    Zrangestore,
    Legacy(RangeBy),
}

impl RangeOptions {
    fn parse(mut rest: &[&[u8]], command: RangeCommand) -> Result<Self, CommandError> {
        let (by, is_legacy) = if let RangeCommand::Legacy(by) = command { (by, true) } else { (RangeBy::Rank, false) };
        let mut options = Self { by, reverse: false, limit: None, with_scores: false };
        loop {
            rest = match rest {
                [] => break,
                [word, tail @ ..] if command != RangeCommand::Zrangestore && is(word, "WITHSCORES") => {
                    options.with_scores = true;
                    tail
                }
                [word, offset, count, tail @ ..] if is(word, "LIMIT") => {
                    options.limit = Some((int(offset)?, int(count)?));
                    tail
                }
                [word, tail @ ..] if !is_legacy && is(word, "REV") => {
                    options.reverse = true;
                    tail
                }
                [word, tail @ ..] if !is_legacy && is(word, "BYSCORE") => {
                    options.by = RangeBy::Score;
                    tail
                }
                [word, tail @ ..] if !is_legacy && is(word, "BYLEX") => {
                    options.by = RangeBy::Member;
                    tail
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        // As in Valkey, a LIMIT with a count of -1 is ignored for a range of ranks, whatever its offset.
        if options.by == RangeBy::Rank && options.limit.take().is_some_and(|(_, count)| count != -1) {
            return Err(CommandError::Other(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if options.with_scores && options.by == RangeBy::Member {
            return Err(if is_legacy {
                CommandError::Syntax
            } else {
                CommandError::Other("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
            });
        }
        Ok(options)
    }

    /// Parses the bounds. In reverse order, score and member bounds are given highest first, but ranks are not.
    fn spec<'a>(&self, first: &'a [u8], last: &'a [u8]) -> Result<RangeSpec<'a>, CommandError> {
        let swapped = self.reverse && self.by != RangeBy::Rank;
        let (low, high) = if swapped { (last, first) } else { (first, last) };
        RangeSpec::parse(self.by, low, high)
    }

    /// Applies LIMIT to a range of ranks. In reverse order, the offset counts from the end.
    fn apply_limit(&self, ranks: Range<usize>) -> Range<usize> {
        let Some((offset, count)) = self.limit else { return ranks };
        let Ok(offset) = usize::try_from(offset) else { return 0..0 };
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let Range { start, end } = ranks;
        let skipped = offset.min(end - start);
        let taken = count.min(end - start - skipped);
        if self.reverse { end - skipped - taken..end - skipped } else { start + skipped..start + skipped + taken }
    }
}

fn reply_range(
    txn: &mut Txn<'_>,
    key: &[u8],
    (first, last): (&[u8], &[u8]),
    options: &RangeOptions,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let spec = options.spec(first, last)?;
    let key = txn.key(key);
    let Some(set) = txn.sorted_set(&key)? else {
        reply.array(0);
        return Ok(());
    };
    let ranks = options.apply_limit(spec.ranks(set, options.reverse));
    let members = set.range(ranks.start, ranks.end, options.reverse);
    if options.with_scores {
        reply_scored(members, ranks.len(), true, reply);
    } else {
        reply.array(ranks.len());
        members.for_each(|(member, _)| reply.bulk(&member.text()));
    }
    Ok(())
}

pub(crate) fn zcount(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    count(txn, args, RangeBy::Score, reply)
}

pub(crate) fn zlexcount(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    count(txn, args, RangeBy::Member, reply)
}

/// What `ZCOUNT` or `ZLEXCOUNT` would reply. `None` if a bound is invalid.
pub(crate) fn count_between(set: SortedSetRef<'_>, [low, high]: [&[u8]; 2], is_by_name: bool) -> Option<usize> {
    let by = if is_by_name { RangeBy::Member } else { RangeBy::Score };
    Some(RangeSpec::parse(by, low, high).ok()?.ranks(set, false).len())
}

fn count(txn: &mut Txn<'_>, args: &[&[u8]], by: RangeBy, reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, low, high] = args else { return Err(CommandError::Syntax) };
    let spec = RangeSpec::parse(by, low, high)?;
    let key = txn.key(key);
    reply.count(txn.sorted_set(&key)?.map_or(0, |set| spec.ranks(set, false).len()));
    Ok(())
}

pub(crate) fn zremrangebyrank(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    remove(txn, args, RangeBy::Rank, reply)
}

pub(crate) fn zremrangebyscore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    remove(txn, args, RangeBy::Score, reply)
}

pub(crate) fn zremrangebylex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    remove(txn, args, RangeBy::Member, reply)
}

fn remove(txn: &mut Txn<'_>, args: &[&[u8]], by: RangeBy, reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, low, high] = args else { return Err(CommandError::Syntax) };
    let spec = RangeSpec::parse(by, low, high)?;
    let key = txn.key(key);
    let (ranks, len) = txn.sorted_set(&key)?.map_or((0..0, 0), |set| (spec.ranks(set, false), set.len()));
    if ranks.len() == len && len > 1 {
        // Delete the whole key, which frees it in the background. Remove one member first, so that subscribers also
        // receive the removal event.
        remove_ranks(txn, &key, 0..1)?;
        txn.apply(&key, &Change::Del);
    } else {
        remove_ranks(txn, &key, ranks.clone())?;
    }
    reply.count(ranks.len());
    Ok(())
}

/// How many members are copied and removed per batch.
const REMOVAL_BATCH: usize = 64;

fn remove_ranks(txn: &mut Txn<'_>, key: &Key<'_>, ranks: Range<usize>) -> CommandResult {
    let Some(set) = txn.sorted_set(key)?.filter(|_| !ranks.is_empty()) else { return Ok(()) };
    let bound = |rank| set.get(rank).map(|(member, score)| (score, member.text().to_vec()));
    if ranks.len() > 2
        && let Some((first, last)) = bound(ranks.start).zip(bound(ranks.end - 1))
    {
        txn.apply(key, &Change::ZDelRange { first: (first.0, &first.1), last: (last.0, &last.1) });
        return Ok(());
    }
    let bytes = set.range(ranks.start, ranks.end, false).map(|(member, _)| member.text_len()).sum();
    txn.reserve_removal(ranks.len(), bytes)?;
    for removed in (0..ranks.len()).step_by(REMOVAL_BATCH) {
        let Some(set) = txn.sorted_set(key)? else { break };
        let end = ranks.start + REMOVAL_BATCH.min(ranks.len() - removed);
        let batch: Vec<Vec<u8>> =
            set.range(ranks.start, end, false).map(|(member, _)| member.text().to_vec()).collect();
        for member in &batch {
            txn.apply(key, &Change::ZDel { member });
        }
    }
    Ok(())
}
