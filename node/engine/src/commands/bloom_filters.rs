//! Bloom filter commands (`BF.*`). All other commands see a filter as a string. The replication records contain only
//! the bytes that change.
//!
//! Where RedisBloom and valkey-bloom reply differently, these commands follow RedisBloom, because client libraries are
//! written for it.

use super::options::is;
use super::{CommandError, CommandResult};
use crate::bloom::{Filter, GrowthLimit, Settings, is_ratio};
use crate::engine::Txn;
use crate::keyspace::{Entry, Key, ValueRef};
use crate::record::Change;
use crate::resp::{Protocol, ReplyBuf, parse_double, parse_int};

const NOT_FOUND: CommandError = CommandError::Other("ERR not found");
const DEFAULT_CAPACITY: u64 = 100;
const SEED_BYTES: usize = 32;
/// The maximum number of bytes that setting one bit adds to a replication record. Updating the item count takes twice
/// as much.
const RECORDED_BIT_BYTES: usize = 8;

impl From<GrowthLimit> for CommandError {
    fn from(limit: GrowthLimit) -> Self {
        Self::Other(match limit {
            GrowthLimit::NonScaling => "ERR non scaling filter is full",
            GrowthLimit::Bytes => "ERR operation exceeds bloom object memory limit",
            GrowthLimit::Work => "ERR the filter would need too many layers or hashes for its error rate",
        })
    }
}

/// `key error capacity [EXPANSION expansion] [NONSCALING]`.
pub(crate) fn bf_reserve(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, error, capacity, words @ ..] = args else { return Err(CommandError::Syntax) };
    let mut options = Options { capacity: parse_capacity(capacity)?, ..Options::DEFAULT };
    options.settings.error = parse_error(error)?;
    options.parse(words, false)?;
    let key = txn.key(key);
    if read(txn, &key)?.is_some() {
        return Err(CommandError::Other("ERR item exists"));
    }
    add_all(txn, &key, &options, &[])?;
    reply.ok();
    Ok(())
}

pub(crate) fn bf_add(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, item] = args else { return Err(CommandError::Syntax) };
    for is_new in add_all(txn, &txn.key(key), &Options::DEFAULT, &[item])? {
        reply.boolean(is_new?);
    }
    Ok(())
}

pub(crate) fn bf_madd(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, items @ ..] = args else { return Err(CommandError::Syntax) };
    reply_added(&add_all(txn, &txn.key(key), &Options::DEFAULT, items)?, reply);
    Ok(())
}

pub(crate) fn bf_insert(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, words @ ..] = args else { return Err(CommandError::Syntax) };
    let mut options = Options::DEFAULT;
    let items = options.parse(words, true)?;
    reply_added(&add_all(txn, &txn.key(key), &options, items)?, reply);
    Ok(())
}

pub(crate) fn bf_exists(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, items @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let filter = read(txn, &key)?;
    let string = string_of(txn, &key);
    for item in items {
        reply.boolean(filter.as_ref().is_some_and(|filter| filter.contains(string, filter.hash(item))));
    }
    Ok(())
}

pub(crate) fn bf_mexists(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply.array(args.len().saturating_sub(2));
    bf_exists(txn, args, reply)
}

pub(crate) fn bf_card(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    reply_number(Some(read(txn, &txn.key(key))?.map_or(0, |filter| filter.items())), reply);
    Ok(())
}

pub(crate) fn bf_info(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, selector @ ..] = args else { return Err(CommandError::Syntax) };
    let filter = read(txn, &txn.key(key))?.ok_or(NOT_FOUND)?;
    let Settings { error, tightening, expansion, seed: _ } = filter.settings;
    let scales = expansion > 0;
    let fields = [
        ("CAPACITY", "Capacity", Some(filter.capacity())),
        ("SIZE", "Size", Some(filter.bytes() as u64)),
        ("FILTERS", "Number of filters", Some(filter.layer_count() as u64)),
        ("ITEMS", "Number of items inserted", Some(filter.items())),
        ("EXPANSION", "Expansion rate", scales.then_some(expansion)),
    ];
    match selector {
        [] => {
            reply.map(fields.len());
            for (_, name, number) in fields {
                reply.simple(name);
                reply_number(number, reply);
            }
        }
        // The next three options exist only in valkey-bloom, which replies with the bare value.
        [word] if is(word, "ERROR") => reply.double(error),
        [word] if is(word, "TIGHTENING") && scales => reply.double(tightening),
        [word] if is(word, "MAXSCALEDCAPACITY") && scales => {
            let (largest, _) = filter.grown_to(u64::MAX, txn.string_bytes_max());
            reply_number(Some(largest.capacity()), reply);
        }
        [word] => {
            let field = fields.into_iter().find(|(option, ..)| is(word, option));
            let (_, name, number) = field.ok_or(CommandError::Other("ERR invalid information value"))?;
            if reply.protocol() == Protocol::Resp3 {
                reply.map(1);
                reply.simple(name);
            } else {
                reply.array(1);
            }
            reply_number(number, reply);
        }
        _ => return Err(CommandError::Arity("bf.info")),
    }
    Ok(())
}

/// Adds items to a filter, and returns for each item whether it was new. The list ends at the first item that the
/// filter has no room for.
fn add_all(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    options: &Options,
    items: &[&[u8]],
) -> Result<Vec<Result<bool, GrowthLimit>>, CommandError> {
    let found = read(txn, key)?;
    let bytes_max = txn.string_bytes_max();
    let is_absent = found.is_none();
    let mut filter = found.map_or_else(|| options.new_filter(bytes_max), Ok)?;
    // With short items, the replication record is many times longer than the request, so reserve its space first.
    let (grown, _) = filter.grown_to(filter.capacity() + items.len() as u64, bytes_max);
    txn.reserve_record(items.len().saturating_mul((grown.hashes_max() + 2) * RECORDED_BIT_BYTES))?;
    let (largest, _) = filter.grown_to(filter.items() + items.len() as u64, bytes_max);
    txn.reserve_gap(largest.bytes() - if is_absent { 0 } else { filter.bytes() })?;
    if is_absent {
        filter.write_new(&mut |at, bytes| splice(txn, key, at, bytes));
    }
    let mut added = Vec::with_capacity(items.len());
    for item in items {
        let is_new = add(txn, key, &mut filter, item);
        added.push(is_new);
        if is_new.is_err() {
            break;
        }
    }
    Ok(added)
}

fn add(txn: &mut Txn<'_>, key: &Key<'_>, filter: &mut Filter, item: &[u8]) -> Result<bool, GrowthLimit> {
    let hash = filter.hash(item);
    if filter.contains(string_of(txn, key), hash) {
        return Ok(false);
    }
    if filter.is_full() {
        filter.grow(txn.string_bytes_max())?;
        filter.write_last_layer(&mut |at, bytes| splice(txn, key, at, bytes));
    }
    for (at, mask) in filter.bits_of(hash) {
        if let Some(byte) = string_of(txn, key).get(at).copied().filter(|byte| byte & mask == 0) {
            splice(txn, key, at, &[byte | mask]);
        }
    }
    filter.count_item(&mut |at, bytes| splice(txn, key, at, bytes));
    Ok(true)
}

fn read(txn: &mut Txn<'_>, key: &Key<'_>) -> Result<Option<Filter>, CommandError> {
    let filter = |entry: &Entry| entry.value().with_string(Filter::read)?.ok_or(CommandError::WrongType);
    txn.entry(key).map(filter).transpose()
}

fn string_of<'t>(txn: &'t Txn<'_>, key: &Key<'_>) -> &'t [u8] {
    match txn.peek(key).map(Entry::value) {
        Some(ValueRef::String(string)) => string,
        _ => &[],
    }
}

fn splice(txn: &mut Txn<'_>, key: &Key<'_>, at: usize, bytes: &[u8]) {
    txn.apply(key, &Change::Splice { offset: at as u64, bytes });
}

fn reply_added(added: &[Result<bool, GrowthLimit>], reply: &mut ReplyBuf) {
    reply.array(added.len());
    for is_new in added {
        match *is_new {
            Ok(is_new) => reply.boolean(is_new),
            Err(limit) => reply.error(&CommandError::from(limit).to_string()),
        }
    }
}

fn reply_number(number: Option<u64>, reply: &mut ReplyBuf) {
    match number {
        Some(number) => reply.integer(i64::try_from(number).unwrap_or(i64::MAX)),
        None => reply.null(),
    }
}

/// Whether and how a filter is created if its key is absent.
struct Options {
    creates: bool,
    settings: Settings,
    capacity: u64,
    /// The capacity that the filter must be able to reach.
    scales_to: Option<u64>,
}

impl Options {
    const DEFAULT: Self =
        Self { creates: true, settings: Settings::DEFAULT, capacity: DEFAULT_CAPACITY, scales_to: None };

    /// Parses the options of BF.INSERT, or the two options of BF.RESERVE. Returns the items that follow the options.
    fn parse<'w>(&mut self, words: &'w [&'w [u8]], is_insert: bool) -> Result<&'w [&'w [u8]], CommandError> {
        let mut words = words.iter();
        let mut expansion = None;
        let mut scales = true;
        while let Some(word) = words.next() {
            let mut value = || words.next().copied().ok_or(CommandError::Syntax);
            match () {
                () if is(word, "EXPANSION") => expansion = Some(parse_expansion(value()?)?),
                () if is(word, "NONSCALING") => scales = false,
                () if !is_insert => return Err(CommandError::Syntax),
                () if is(word, "CAPACITY") => self.capacity = parse_capacity(value()?)?,
                () if is(word, "ERROR") => self.settings.error = parse_error(value()?)?,
                () if is(word, "TIGHTENING") => self.settings.tightening = parse_tightening(value()?)?,
                () if is(word, "SEED") => self.settings.seed = parse_seed(value()?)?,
                () if is(word, "VALIDATESCALETO") => self.scales_to = Some(parse_capacity(value()?)?),
                () if is(word, "NOCREATE") => self.creates = false,
                () if is(word, "ITEMS") && words.len() == 0 => return Err(CommandError::Arity("bf.insert")),
                () if is(word, "ITEMS") => break,
                () => return Err(CommandError::Syntax),
            }
        }
        self.settings.expansion = match expansion {
            Some(1..) if !scales => return Err(CommandError::Other("ERR nonscaling filters cannot expand")),
            _ if !scales => 0,
            given => given.unwrap_or(self.settings.expansion),
        };
        if self.settings.expansion == 0 && self.scales_to.is_some() {
            return Err(CommandError::Other("ERR cannot use NONSCALING and VALIDATESCALETO options together"));
        }
        Ok(words.as_slice())
    }

    fn new_filter(&self, bytes_max: usize) -> Result<Filter, CommandError> {
        if !self.creates {
            return Err(NOT_FOUND);
        }
        let filter = Filter::new(self.settings, self.capacity, bytes_max)?;
        let refusal = match filter.grown_to(self.scales_to.unwrap_or(0), bytes_max) {
            (_, None) => return Ok(filter),
            (_, Some(GrowthLimit::Bytes)) => "ERR provided VALIDATESCALETO causes bloom object to exceed memory limit",
            (_, Some(_)) => "ERR provided VALIDATESCALETO causes false positive to degrade to 0",
        };
        Err(CommandError::Other(refusal))
    }
}

fn parse_capacity(arg: &[u8]) -> Result<u64, CommandError> {
    match parse_int(arg).ok_or(CommandError::Other("ERR bad capacity"))? {
        capacity @ 1.. => Ok(capacity.unsigned_abs()),
        _ => Err(CommandError::Other("ERR (capacity should be larger than 0)")),
    }
}

fn parse_error(arg: &[u8]) -> Result<f64, CommandError> {
    let error = parse_double(arg).ok_or(CommandError::Other("ERR bad error rate"))?;
    is_ratio(error).then_some(error).ok_or(CommandError::Other("ERR (0 < error rate range < 1)"))
}

fn parse_tightening(arg: &[u8]) -> Result<f64, CommandError> {
    let ratio = parse_double(arg).filter(|ratio| is_ratio(*ratio));
    ratio.ok_or(CommandError::Other("ERR (0 < tightening ratio range < 1)"))
}

fn parse_expansion(arg: &[u8]) -> Result<u64, CommandError> {
    parse_int(arg).and_then(|number| u64::try_from(number).ok()).ok_or(CommandError::Other("ERR bad expansion"))
}

fn parse_seed(arg: &[u8]) -> Result<[u64; 2], CommandError> {
    (arg.len() == SEED_BYTES).then(|| Settings::seed_of(arg)).ok_or(CommandError::Other("ERR invalid seed"))
}
