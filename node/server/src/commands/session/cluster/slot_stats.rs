//! `CLUSTER SLOT-STATS`: key counts for this shard's slots and, with `cluster-slot-stats-enabled`, their traffic on
//! this member.

use ringmaster_engine::{LaneBusy, ReplyBuf, SubcommandError, parse_int};
use ringmaster_ring::{SLOT_COUNT, Slot, SlotRange};

use crate::commands::session::Call;
use crate::state::scripts::BUSY;
use crate::state::traffic::SlotTraffic;

const METRICS: [&str; 4] = ["key-count", "cpu-usec", "network-bytes-in", "network-bytes-out"];

/// A slot, with its values in the order of [`METRICS`].
type Row = (Slot, [u64; METRICS.len()]);

pub(super) fn slot_stats(call: &Call<'_>, reply: &mut ReplyBuf) {
    let metrics = if call.shared().traffic.has_slot_stats() { &METRICS[..] } else { &METRICS[..1] };
    let rows = match select(call, metrics) {
        Ok(rows) => rows,
        Err(error) => return reply.error(&error),
    };
    reply.array(rows.len());
    for (slot, values) in rows {
        reply.array(2);
        reply.integer(slot.number().into());
        reply.map(metrics.len());
        for (name, value) in metrics.iter().zip(values) {
            reply.bulk(name.as_bytes());
            reply.integer(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }
}

fn select(call: &Call<'_>, metrics: &[&str]) -> Result<Vec<Row>, String> {
    match call.args_from(2) {
        [word, first, last] if is_word(word, "slotsrange") => {
            let slot = |arg| number(arg).and_then(Slot::new).ok_or("ERR Invalid or out of range slot");
            let first = slot(first)?;
            let last = slot(last)?;
            if first > last {
                return Err(format!("ERR Start slot number {first} is greater than end slot number {last}"));
            }
            read(call, SlotRange { first, last })
        }
        [word, metric, options @ ..] if is_word(word, "orderby") => {
            let metric = metrics.iter().position(|name| is_word(metric, name));
            let metric = metric.ok_or("ERR Unrecognized sort metric for ORDERBY.")?;
            let (limit, is_ascending) = limit_and_direction(options)?;
            let mut rows = read(call, SlotRange::ALL)?;
            rows.sort_by_key(|(_, values)| values.get(metric).map(|value| if is_ascending { *value } else { !value }));
            rows.truncate(limit.into());
            Ok(rows)
        }
        _ => Err(SubcommandError::arguments(call.args).to_string()),
    }
}

fn limit_and_direction(options: &[&[u8]]) -> Result<(u16, bool), &'static str> {
    const SYNTAX: &str = "ERR syntax error";
    const BAD_LIMIT: &str = "ERR Limit has to lie in between 1 and 16384 (maximum number of slots).";
    let mut limit = None;
    let mut is_ascending = None;
    let mut words = options.iter();
    while let Some(word) = words.next() {
        let is_repeated = if is_word(word, "limit") {
            let given = number(words.next().ok_or(SYNTAX)?).filter(|given| (1..=SLOT_COUNT).contains(given));
            limit.replace(given.ok_or(BAD_LIMIT)?).is_some()
        } else if is_word(word, "asc") || is_word(word, "desc") {
            is_ascending.replace(is_word(word, "asc")).is_some()
        } else {
            return Err(SYNTAX);
        };
        if is_repeated {
            return Err("ERR Multiple filters of the same type are disallowed.");
        }
    }
    Ok((limit.unwrap_or(SLOT_COUNT), is_ascending.unwrap_or(false)))
}

fn read(call: &Call<'_>, range: SlotRange) -> Result<Vec<Row>, String> {
    let shared = call.shared();
    let mut rows = Vec::new();
    for slot in Slot::all().filter(|slot| range.contains(*slot) && call.thread.rings.is_mine(*slot)) {
        let size = shared.engine.slot_size(slot).map_err(|LaneBusy| BUSY)?;
        let SlotTraffic { cpu_us, bytes_in, bytes_out } = shared.traffic.of_slot(slot);
        rows.push((slot, [size.map_or(0, |size| size.keys), cpu_us, bytes_in, bytes_out]));
    }
    Ok(rows)
}

fn is_word(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

fn number(arg: &[u8]) -> Option<u16> {
    u16::try_from(parse_int(arg)?).ok()
}
