//! Estimates how long a read holds its lanes. A replica applies no record to them meanwhile, so it leaves slow reads to
//! its primary.

use std::sync::atomic::Ordering;

use ringmaster_ring::Database;

use super::{Ctx, Engine, Txn, TxnCommand};
use crate::commands::count_between;
use crate::keyspace::{Entry, Kind, ValueRef};
use crate::resp::parse_int;
use crate::table::{CommandSpec, Flags, Keys};
use crate::time::UnixMs;

/// A cost is the bytes of collections that a read visits. Visiting this many takes a few milliseconds.
const COST_MAX: usize = 1 << 20;
/// A read of this cost is not worth a closer look, and is allowed even while a record waits.
const SMALL_COST: usize = COST_MAX / 64;
/// The cost of each element in a range or sample.
const ELEMENT_COST: usize = 64;
/// A string is read this many times faster than a collection of its size.
const STRING_DIVISOR: usize = 32;

impl Engine {
    /// Whether these reads together could hold up replication.
    pub fn are_slow_reads(&self, db: Database, reads: &[TxnCommand<'_>], now: UnixMs) -> bool {
        let ctx = Ctx { touches: false, ..Ctx::new(now, db, &|_| true) };
        let cost = |&TxnCommand { spec, args }: &TxnCommand<'_>| {
            let lanes = self.lanes_of(db, spec, args).ok().filter(|_| has_cost(spec))?;
            Some(self.begin_unless_busy(lanes, &ctx).ok()?.read_cost(spec, args))
        };
        reads.iter().filter_map(cost).fold(0, usize::saturating_add) > COST_MAX
    }
}

#[inline]
fn has_cost(spec: &CommandSpec) -> bool {
    !spec.flags.has(Flags::FAST) && spec.keys != Keys::None
}

impl Txn<'_> {
    /// Like [`Engine::are_slow_reads`], in the read's own execution. While a record waits for a lane, shorter reads
    /// count too, because a stream of them could keep it waiting.
    #[inline]
    pub(super) fn is_slow_read(&self, spec: &CommandSpec, args: &[&[u8]]) -> bool {
        has_cost(spec) && {
            let is_awaited = self.engine.lanes.waiting_threads.load(Ordering::Relaxed) > 0;
            self.read_cost(spec, args) > if is_awaited { SMALL_COST } else { COST_MAX }
        }
    }

    fn read_cost(&self, spec: &CommandSpec, args: &[&[u8]]) -> usize {
        let entries = spec.keys_of(args).into_iter().flatten().filter_map(|name| {
            let key = self.key(name);
            self.lane(&key).entry(&key)
        });
        let number = |index: usize| args.get(index).and_then(|arg| parse_int(arg));
        let of_elements = |count: u64| usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(ELEMENT_COST);
        match spec.name {
            "lcs" => entries.map(Entry::bytes).fold(1, usize::saturating_mul),
            // A negative count may exceed the number of elements.
            "hrandfield" | "srandmember" | "zrandmember" => of_elements(number(2).map_or(1, i64::unsigned_abs)),
            "geodist" | "geohash" | "geopos" | "lindex" | "memory" | "object" => 0,
            _ => match entries.map(cost_of).fold(0, usize::saturating_add) {
                whole @ ..=SMALL_COST => whole,
                whole => {
                    let counts = elements_max(spec, args).into_iter().chain(self.members_in_range(spec, args));
                    counts.map(of_elements).fold(whole, usize::min)
                }
            },
        }
    }

    /// How many members of a sorted set are between the scores or names of a read.
    fn members_in_range(&self, spec: &CommandSpec, args: &[&[u8]]) -> Option<u64> {
        let [_, name, first, second, options @ ..] = args else { return None };
        let has = |option: &[u8]| spec.name == "zrange" && options.iter().any(|word| word.eq_ignore_ascii_case(option));
        let is_by_name = spec.name.ends_with("bylex") || has(b"bylex");
        if !(is_by_name || spec.name.ends_with("byscore") || has(b"byscore")) {
            return None;
        }
        let bounds = if spec.name.starts_with("zrev") || has(b"rev") { [*second, first] } else { [*first, second] };
        let key = self.key(name);
        let ValueRef::SortedSet(set) = self.lane(&key).entry(&key)?.value() else { return None };
        count_between(set, bounds, is_by_name).map(|count| count as u64)
    }
}

fn cost_of(entry: &Entry) -> usize {
    let bytes = entry.bytes() + entry.cold().map_or(0, |cold| cold.saved_bytes());
    if entry.value().kind() == Kind::String { bytes / STRING_DIVISOR } else { bytes }
}

/// How many elements a read visits at most, if its arguments say so.
fn elements_max(spec: &CommandSpec, args: &[&[u8]]) -> Option<u64> {
    let number = |index: usize| args.get(index).and_then(|arg| parse_int(arg));
    // The options follow the key, and at least one other argument.
    let option =
        |name: &[u8]| (3..args.len()).rfind(|at| args.get(*at).is_some_and(|arg| arg.eq_ignore_ascii_case(name)));
    let count_after = |at: usize| u64::try_from(number(at + 1)?).ok();
    let is_by_index = || option(b"byscore").or(option(b"bylex")).is_none();
    match spec.name {
        "getrange" | "lrange" | "substr" | "zrange" | "zrevrange" if is_by_index() => {
            let start = number(2)?;
            let stop = number(3)?;
            ((start < 0) == (stop < 0)).then(|| stop.abs_diff(start).saturating_add(1))
        }
        "zrange" | "zrangebylex" | "zrangebyscore" | "zrevrangebylex" | "zrevrangebyscore" => {
            let at = option(b"limit")?;
            Some(count_after(at)?.saturating_add(count_after(at + 1)?))
        }
        "xrange" | "xrevrange" => count_after(option(b"count")?),
        "xread" if args.get(1)?.eq_ignore_ascii_case(b"count") => {
            // The count applies to each stream, and 0 means no limit.
            count_after(1).filter(|count| *count > 0).map(|count| count.saturating_mul(args.len() as u64 / 2))
        }
        "hscan" | "sscan" | "zscan" => option(b"count").map_or(Some(10), count_after),
        _ => None,
    }
}
