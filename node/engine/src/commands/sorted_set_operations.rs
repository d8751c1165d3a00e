//! Unions, intersections and differences of sorted sets. Plain sets are accepted as inputs, with a score of 1 for each
//! member.

mod union;

use std::cmp::Ordering;

use self::union::Union;
use super::options::{Words, int, is};
use super::sorted_set_ranges::store;
use super::sorted_sets::reply_scored;
use super::{CommandError, CommandResult};
use crate::engine::{CopyBudget, Txn};
use crate::keyspace::{Entry, Item, Seed, ValueRef};
use crate::resp::{ReplyBuf, parse_double};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// How the scores that a member has in several input sets are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the input sets that contain the member.
    Count,
}

impl Aggregate {
    /// Combines two scores. The sum of opposite infinities is 0.
    fn apply(self, a: f64, b: f64) -> f64 {
        match self {
            Self::Sum | Self::Count => zero_if_nan(a + b),
            Self::Min => {
                if b < a {
                    b
                } else {
                    a
                }
            }
            Self::Max => {
                if b > a {
                    b
                } else {
                    a
                }
            }
        }
    }
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

pub(crate) fn zunion(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_combined(txn, args, Operation::Union, "zunion", reply)
}

pub(crate) fn zinter(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_combined(txn, args, Operation::Intersection, "zinter", reply)
}

pub(crate) fn zdiff(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_combined(txn, args, Operation::Difference, "zdiff", reply)
}

pub(crate) fn zunionstore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    store_combined(txn, args, Operation::Union, "zunionstore", reply)
}

pub(crate) fn zinterstore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    store_combined(txn, args, Operation::Intersection, "zinterstore", reply)
}

pub(crate) fn zdiffstore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    store_combined(txn, args, Operation::Difference, "zdiffstore", reply)
}

fn reply_combined(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    operation: Operation,
    command: &'static str,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let [_, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let request = Request::parse(txn, rest, operation, command, true)?;
    let members = combine(txn, &request, reply)?;
    if request.with_scores {
        reply_scored(members.iter().map(|(member, score)| (Item::Bytes(member), *score)), members.len(), true, reply);
    } else {
        reply.array(members.len());
        members.iter().for_each(|(member, _)| reply.bulk(member));
    }
    Ok(())
}

fn store_combined(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    operation: Operation,
    command: &'static str,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let [_, to, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let request = Request::parse(txn, rest, operation, command, false)?;
    let members = combine(txn, &request, reply)?;
    let to = txn.key(to);
    store(txn, &to, members, reply)
}

pub(crate) fn zintercard(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let (keys, options) = counted_keys(rest, "zintercard")?;
    check_types(txn, keys)?;
    let mut limit = usize::MAX;
    let mut rest = options;
    loop {
        rest = match rest {
            [] => break,
            [word, number, tail @ ..] if is(word, "LIMIT") => {
                let invalid = || CommandError::Other("ERR LIMIT can't be negative");
                let number = int(number).ok().and_then(|n| usize::try_from(n).ok()).ok_or_else(invalid)?;
                limit = if number == 0 { usize::MAX } else { number };
                tail
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let sources = keys.iter().map(|key| txn.peek(&txn.key(key)).map(Entry::value));
    let mut sources: Vec<_> = sources.map(|value| Source { value, weight: 1.0, ignores_scores: true }).collect();
    sources.sort_by_key(Source::len);
    let seed = txn.engine.seed;
    let (first, others) = sources.split_first().ok_or(CommandError::Syntax)?;
    let common = first.iter().filter(|(member, _)| others.iter().all(|other| other.score(seed, *member).is_some()));
    reply.count(common.take(limit).count());
    Ok(())
}

struct Request<'a, 'b> {
    keys: &'b [&'a [u8]],
    /// One weight per key.
    weights: Vec<f64>,
    operation: Operation,
    aggregate: Aggregate,
    with_scores: bool,
}

impl<'a, 'b> Request<'a, 'b> {
    /// Parses the arguments after the command name, or after the destination key.
    fn parse(
        txn: &mut Txn<'_>,
        rest: &'b [&'a [u8]],
        operation: Operation,
        command: &'static str,
        allows_scores: bool,
    ) -> Result<Self, CommandError> {
        let (keys, mut rest) = counted_keys(rest, command)?;
        check_types(txn, keys)?;
        let mut weights = vec![1.0; keys.len()];
        let mut aggregate = Aggregate::Sum;
        let mut with_scores = false;
        let aggregates = operation != Operation::Difference;
        loop {
            rest = match rest {
                [] => return Ok(Self { keys, weights, operation, aggregate, with_scores }),
                [word, tail @ ..] if aggregates && is(word, "WEIGHTS") && tail.len() >= keys.len() => {
                    let (given, tail) = tail.split_at_checked(keys.len()).ok_or(CommandError::Syntax)?;
                    let invalid = CommandError::Other("ERR weight value is not a float");
                    let given: Option<Vec<f64>> = given.iter().map(|text| parse_double(text)).collect();
                    weights = given.ok_or(invalid)?;
                    tail
                }
                [word, kind, tail @ ..] if aggregates && is(word, "AGGREGATE") => {
                    aggregate = match () {
                        () if is(kind, "SUM") => Aggregate::Sum,
                        () if is(kind, "MIN") => Aggregate::Min,
                        () if is(kind, "MAX") => Aggregate::Max,
                        () if is(kind, "COUNT") => Aggregate::Count,
                        () => return Err(CommandError::Syntax),
                    };
                    tail
                }
                [word, tail @ ..] if allows_scores && is(word, "WITHSCORES") => {
                    with_scores = true;
                    tail
                }
                _ => return Err(CommandError::Syntax),
            }
        }
    }
}

/// Splits `numkeys key…` into the keys and the remaining arguments.
fn counted_keys<'a, 'b>(
    rest: &'b [&'a [u8]],
    command: &'static str,
) -> Result<(Words<'a, 'b>, Words<'a, 'b>), CommandError> {
    let (count, rest) = rest.split_first().ok_or(CommandError::Syntax)?;
    let count = usize::try_from(int(count)?).ok().filter(|count| *count > 0);
    let no_keys = || CommandError::Formatted(format!("ERR at least 1 input key is needed for '{command}' command"));
    rest.split_at_checked(count.ok_or_else(no_keys)?).ok_or(CommandError::Syntax)
}

/// Checks that every existing key holds a sorted set or a set. This check comes before the options are parsed.
fn check_types(txn: &mut Txn<'_>, keys: &[&[u8]]) -> Result<(), CommandError> {
    for key in keys {
        let key = txn.key(key);
        txn.count_next_lookup();
        match txn.entry(&key).map(Entry::value) {
            None | Some(ValueRef::Set(_) | ValueRef::SortedSet(_)) => {}
            Some(_) => return Err(CommandError::WrongType),
        }
    }
    Ok(())
}

/// The members of one key with their scores.
struct Source<'a> {
    value: Option<ValueRef<'a>>,
    weight: f64,
    ignores_scores: bool,
}

impl<'a> Source<'a> {
    fn len(&self) -> usize {
        match self.value {
            Some(ValueRef::Set(set)) => set.len(),
            Some(ValueRef::SortedSet(set)) => set.len(),
            _ => 0,
        }
    }

    fn weighted(&self, score: f64) -> f64 {
        zero_if_nan(self.product(score))
    }

    fn product(&self, score: f64) -> f64 {
        if self.ignores_scores { self.weight } else { self.weight * score }
    }

    /// A member's score times the weight. The result may be NaN.
    fn score(&self, seed: Seed, member: Item<'_>) -> Option<f64> {
        let score = match self.value? {
            ValueRef::Set(set) => set.contains_item(seed, member).then_some(1.0),
            ValueRef::SortedSet(set) => set.score(seed, &member.text()),
            _ => None,
        };
        score.map(|score| self.product(score))
    }

    fn iter(&self) -> Box<dyn Iterator<Item = (Item<'a>, f64)> + '_> {
        match self.value {
            Some(ValueRef::Set(set)) => Box::new(set.iter().map(|member| (member, self.weighted(1.0)))),
            Some(ValueRef::SortedSet(set)) => {
                Box::new(set.iter().map(|(member, score)| (member, self.weighted(score))))
            }
            _ => Box::new(std::iter::empty()),
        }
    }
}

/// The resulting members in the order of (score, member).
fn combine(txn: &Txn<'_>, request: &Request<'_, '_>, reply: &ReplyBuf) -> Result<Vec<(Vec<u8>, f64)>, CommandError> {
    let seed = txn.engine.seed;
    let mut budget = CopyBudget::new(txn, reply);
    let sources = request.keys.iter().zip(&request.weights);
    let mut sources: Vec<Source<'_>> = sources
        .map(|(key, weight)| Source {
            value: txn.peek(&txn.key(key)).map(Entry::value),
            weight: *weight,
            ignores_scores: request.aggregate == Aggregate::Count,
        })
        .collect();
    if request.operation != Operation::Difference {
        // Smallest first, as in Valkey, because a floating-point sum depends on the order of its terms.
        sources.sort_by_key(Source::len);
    }
    let Some((first, others)) = sources.split_first() else { return Ok(Vec::new()) };
    let aggregate = request.aggregate;
    let copied = |(member, score): (Item<'_>, f64)| Ok::<_, CommandError>((budget.copy(&member.text())?, score));
    let mut members: Vec<(Vec<u8>, f64)> = match request.operation {
        Operation::Union => {
            let merge = |sum, score| aggregate.apply(sum, score);
            Union::of(seed, sources.iter().map(Source::iter), merge)
                .into_iter()
                .map(copied)
                .collect::<Result<_, _>>()?
        }
        Operation::Intersection => first
            .iter()
            .filter_map(|(member, score)| {
                let all = others.iter().try_fold(score, |sum, other| {
                    // `other` may be the same key as `first`, since a request may name a key twice.
                    Some(aggregate.apply(sum, other.score(seed, member)?))
                })?;
                Some((member, all))
            })
            .map(copied)
            .collect::<Result<_, _>>()?,
        Operation::Difference => first
            .iter()
            .filter(|(member, _)| others.iter().all(|other| other.score(seed, *member).is_none()))
            .map(copied)
            .collect::<Result<_, _>>()?,
    };
    // The members mostly form a few ascending runs, which this sort merges.
    members.sort_by(|a, b| a.1.partial_cmp(&b.1).unwrap_or(Ordering::Equal).then_with(|| a.0.cmp(&b.0)));
    Ok(members)
}
