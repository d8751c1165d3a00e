//! Set commands, including unions, intersections and differences.

use std::collections::BTreeMap;

use super::options::{is, non_negative, signed_count};
use super::{CommandError, CommandResult};
use crate::engine::{CopyBudget, Txn};
use crate::keyspace::{Entry, Item, Key, Rng, Seed, SetRef, ValueRef};
use crate::record::{Change, take_bytes, write_bytes};
use crate::resp::{ReplyBuf, parse_int};

/// If the sets of a union have at most this many members in all, its integers are in ascending order, as in Valkey.
const SORTED_UNION_LEN_MAX: usize = 512;

pub(crate) fn sadd(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let mut added = 0;
    for member in members {
        if txn.set(&key)?.is_none_or(|set| !set.contains(seed, member)) {
            txn.apply(&key, &Change::SetAdd { member });
            added += 1;
        }
    }
    reply.integer(added);
    Ok(())
}

pub(crate) fn srem(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let mut removed = 0;
    for member in members {
        if txn.set(&key)?.is_some_and(|set| set.contains(seed, member)) {
            txn.apply(&key, &Change::SetDel { member });
            removed += 1;
        }
    }
    reply.integer(removed);
    Ok(())
}

pub(crate) fn smove(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, from, to, member] = args else { return Err(CommandError::Syntax) };
    let from = txn.key(from);
    let to = txn.key(to);
    let seed = txn.engine.seed;
    let Some(source) = txn.set(&from)? else {
        reply.integer(0);
        return Ok(());
    };
    let is_member = source.contains(seed, member);
    let in_destination = txn.set(&to)?.is_some_and(|set| set.contains(seed, member));
    if is_member && from != to {
        txn.apply(&from, &Change::SetDel { member });
        if !in_destination {
            txn.apply(&to, &Change::SetAdd { member });
        }
    }
    reply.integer(i64::from(is_member));
    Ok(())
}

pub(crate) fn scard(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply.count(txn.set(&key)?.map_or(0, |set| set.len()));
    Ok(())
}

pub(crate) fn sismember(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, member] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    reply.integer(i64::from(txn.set(&key)?.is_some_and(|set| set.contains(seed, member))));
    Ok(())
}

pub(crate) fn smismember(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let set = txn.set(&key)?;
    reply.array(members.len());
    members.iter().for_each(|member| reply.integer(i64::from(set.is_some_and(|set| set.contains(seed, member)))));
    Ok(())
}

pub(crate) fn smembers(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let set = txn.set(&key)?;
    reply.set(set.map_or(0, |set| set.len()));
    set.into_iter().flat_map(|set| set.iter()).for_each(|member| reply.bulk(&member.text()));
    Ok(())
}

pub(crate) fn spop(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let count = match options {
        [] => None,
        [count] => Some(non_negative(count)?),
        _ => return Err(CommandError::Syntax),
    };
    let key = txn.key(key);
    let mut rng = txn.rng();
    let mut copies = CopyBudget::new(txn, reply);
    let chosen = match (txn.set(&key)?, count) {
        (None, _) => Vec::new(),
        (Some(set), None) => set.sample(&mut rng).into_iter().collect(),
        (Some(set), Some(count)) => choose_members(set, count, &mut rng),
    };
    let popped = chosen.into_iter().map(|member| copies.copy(&member.text())).collect::<Result<Vec<_>, _>>()?;
    txn.reserve_removal(popped.len(), popped.iter().map(Vec::len).sum())?;
    for member in &popped {
        txn.apply(&key, &Change::SetDel { member });
    }
    match (count, popped.first()) {
        (None, None) => reply.null(),
        (None, Some(member)) => reply.bulk(member),
        (Some(_), _) => {
            reply.set(popped.len());
            popped.iter().for_each(|member| reply.bulk(member));
        }
    }
    Ok(())
}

pub(crate) fn srandmember(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let count = match options {
        [] => None,
        [count] => Some(signed_count(count)?),
        _ => return Err(CommandError::Syntax),
    };
    let key = txn.key(key);
    let mut rng = txn.rng();
    let set = txn.set(&key)?;
    let Some(count) = count else {
        match set.and_then(|set| set.sample(&mut rng)) {
            Some(member) => reply.bulk(&member.text()),
            None => reply.null(),
        }
        return Ok(());
    };
    let requested = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let chosen: Vec<_> = match set {
        None => Vec::new(),
        Some(set) if count < 0 => draw(requested, || set.sample(&mut rng))?,
        Some(set) => choose_members(set, requested, &mut rng),
    };
    reply.array(chosen.len());
    chosen.iter().for_each(|member| reply.bulk(&member.text()));
    Ok(())
}

pub(super) const DRAWS_MAX: usize = 1 << 20;

/// Draws `requested` elements, which may repeat. The data does not limit that count, so this function does.
pub(super) fn draw<T>(requested: usize, sample: impl FnMut() -> Option<T>) -> Result<Vec<T>, CommandError> {
    if requested > DRAWS_MAX {
        return Err(CommandError::TooManyDraws);
    }
    Ok(std::iter::from_fn(sample).take(requested).collect())
}

/// Chooses `requested` of `len` elements at random, so that every subset is equally likely. `all` yields every element
/// with its name, and `sample` returns a random one.
pub(super) fn choose<'a, T>(
    all: impl Iterator<Item = (Item<'a>, T)>,
    sample: impl Fn(&mut Rng) -> Option<(Item<'a>, T)>,
    (len, requested): (usize, usize),
    rng: &mut Rng,
) -> Vec<(Item<'a>, T)> {
    let mut missing = requested.min(len);
    if missing < len / 4 {
        // For a small subset, most samples are distinct, so sampling is faster than iterating over all elements.
        let mut drawn = BTreeMap::new();
        while drawn.len() < missing
            && let Some((name, element)) = sample(rng)
        {
            drawn.insert(name, element);
        }
        return drawn.into_iter().collect();
    }
    // Selection sampling: choose each element with probability `missing / left`.
    let mut chosen = Vec::with_capacity(missing);
    for (element, left) in all.zip((1..=len).rev()) {
        if rng.below(left) < missing {
            chosen.push(element);
            missing -= 1;
        }
    }
    chosen
}

/// [`choose`] for the members of a set.
fn choose_members<'a>(set: SetRef<'a>, requested: usize, rng: &mut Rng) -> Vec<Item<'a>> {
    let named = |member: Item<'a>| (member, ());
    let chosen = choose(set.iter().map(named), |rng| set.sample(rng).map(named), (set.len(), requested), rng);
    chosen.into_iter().map(|(member, ())| member).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

pub(crate) fn sunion(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_combined(txn, args, Operation::Union, reply)
}

pub(crate) fn sinter(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_combined(txn, args, Operation::Intersection, reply)
}

pub(crate) fn sdiff(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_combined(txn, args, Operation::Difference, reply)
}

fn reply_combined(txn: &mut Txn<'_>, args: &[&[u8]], operation: Operation, reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let members = combine(txn, keys, operation, reply)?;
    reply.set(members.len());
    members.iter().for_each(|member| reply.bulk(&member.text()));
    Ok(())
}

pub(crate) fn sunionstore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    store_combined(txn, args, Operation::Union, reply)
}

pub(crate) fn sinterstore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    store_combined(txn, args, Operation::Intersection, reply)
}

pub(crate) fn sdiffstore(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    store_combined(txn, args, Operation::Difference, reply)
}

fn store_combined(txn: &mut Txn<'_>, args: &[&[u8]], operation: Operation, reply: &mut ReplyBuf) -> CommandResult {
    let [_, to, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let members = combine(txn, keys, operation, reply)?;
    // The members are copied, because the destination may be one of the sources. In the replication record, each also
    // needs an operation code and a length.
    let count = members.len();
    let bytes = members.iter().map(|member| member.text_len() + 4).sum();
    let mut copies = Vec::with_capacity(bytes);
    members.into_iter().for_each(|member| write_bytes(&member.text(), &mut copies));
    txn.reserve_result(count, bytes)?;
    let to = txn.key(to);
    let mut rest = copies.as_slice();
    txn.clear_destination(&to, count > 0);
    reply.count(count);
    txn.add_elements(&to, std::iter::from_fn(|| take_bytes(&mut rest)), |member| Change::SetAdd { member });
    Ok(())
}

pub(crate) fn sintercard(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, count, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let count = parse_int(count).and_then(|count| usize::try_from(count).ok()).filter(|&count| count > 0);
    let count = count.ok_or(CommandError::Other("ERR numkeys should be greater than 0"))?;
    let too_many = CommandError::Other("ERR Number of keys can't be greater than number of args");
    let (keys, options) = rest.split_at_checked(count).ok_or(too_many)?;
    let limit = match options {
        [] => 0,
        [word, limit] if is(word, "LIMIT") => {
            let negative = |_| CommandError::Other("ERR LIMIT can't be negative");
            non_negative(limit).map_err(negative)?
        }
        _ => return Err(CommandError::Syntax),
    };
    let seed = txn.engine.seed;
    let sets = sets_of(txn, keys, Operation::Intersection)?;
    reply.count(filter_first(seed, &sets, true).take(if limit == 0 { usize::MAX } else { limit }).count());
    Ok(())
}

/// The members of an operation's result. Fails if there is no memory for the caller to copy them.
fn combine<'t>(
    txn: &'t mut Txn<'_>,
    keys: &[&[u8]],
    operation: Operation,
    reply: &ReplyBuf,
) -> Result<Vec<Item<'t>>, CommandError> {
    let seed = txn.engine.seed;
    let mut budget = CopyBudget::new(txn, reply);
    let sets = sets_of(txn, keys, operation)?;
    let members = match operation {
        Operation::Union => union(seed, &sets, &mut budget)?,
        _ => filter_first(seed, &sets, operation == Operation::Intersection)
            .map(|member| budget.reserve(size_of::<Item<'_>>()).map(|()| member))
            .collect::<Result<_, _>>()?,
    };
    budget.reserve(members.iter().map(|member| member.text_len()).sum())?;
    Ok(members)
}

/// The distinct members of all sets.
fn union<'a>(
    seed: Seed,
    sets: &[Option<SetRef<'a>>],
    budget: &mut CopyBudget<'_>,
) -> Result<Vec<Item<'a>>, CommandError> {
    let count: usize = sets.iter().flatten().map(|set| set.len()).sum();
    // Sorting needs as much memory again.
    budget.reserve(count.saturating_mul(2 * size_of::<(u64, Item<'_>)>()))?;
    let mut members = Vec::with_capacity(count);
    for member in sets.iter().flatten().flat_map(|set| set.iter()) {
        // Comparing hashes is cheaper than comparing members, which lie scattered in memory.
        let hash = if count > SORTED_UNION_LEN_MAX { seed.hash(&member.text()) } else { 0 };
        members.push((hash, member.to_int().map_or(member, Item::Int)));
    }
    // Each large set is in hash order already, and a stable sort only merges such runs.
    members.sort();
    members.dedup();
    Ok(members.into_iter().map(|(_, member)| member).collect())
}

/// The sets that an operation reads, in the order in which it reads them. An absent key has none.
fn sets_of<'t>(
    txn: &'t mut Txn<'_>,
    names: &[&[u8]],
    operation: Operation,
) -> Result<Vec<Option<SetRef<'t>>>, CommandError> {
    let mut keys: Vec<Key<'_>> = names.iter().map(|name| txn.key(name)).collect();
    // A key of another type is an error, even if it could not affect the result.
    for key in &keys {
        txn.count_next_lookup();
        txn.set(key)?;
    }
    if operation == Operation::Union {
        keys.sort_unstable_by_key(|key| key.bytes);
        keys.dedup();
    }
    let txn = &*txn;
    let set_of = |key| if let ValueRef::Set(set) = txn.peek(key)?.value() { Some(set) } else { None };
    let mut sets: Vec<_> = keys.iter().map(set_of).collect();
    if operation == Operation::Intersection {
        // Start with the smallest set, since the intersection is a subset of it.
        sets.sort_by_key(|set| set.map_or(0, SetRef::len));
    }
    Ok(sets)
}

/// The members of the first set that are in all other sets, or with `in_others` false, in none of them.
fn filter_first<'a>(seed: Seed, sets: &[Option<SetRef<'a>>], in_others: bool) -> impl Iterator<Item = Item<'a>> {
    let (first, others) = sets.split_first().unwrap_or((&None, &[]));
    first.iter().flat_map(|set| set.iter()).filter(move |member| {
        others.iter().all(|set| set.is_some_and(|set| set.contains_item(seed, *member)) == in_others)
    })
}

impl Txn<'_> {
    pub(crate) fn set(&mut self, key: &Key<'_>) -> Result<Option<SetRef<'_>>, CommandError> {
        match self.entry(key).map(Entry::value) {
            None => Ok(None),
            Some(ValueRef::Set(set)) => Ok(Some(set)),
            Some(_) => Err(CommandError::WrongType),
        }
    }
}
