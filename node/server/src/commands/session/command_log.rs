//! SLOWLOG and COMMANDLOG: the commands that took longest, and those with the longest requests and replies.

use ringmaster_engine::ReplyBuf;

use super::{Call, parse};
use crate::state::command_log::{CommandLog, Measure};

/// How many entries SLOWLOG GET returns by default.
const COUNT_DEFAULT: usize = 10;

pub(super) fn slowlog(call: &Call<'_>, reply: &mut ReplyBuf) {
    let log = call.shared().command_logs.of(Measure::Time);
    match call.subcommand().as_str() {
        "GET" if call.args.len() <= 3 => write_entries(log, call.args.get(2).copied(), reply),
        "LEN" => reply.count(log.len()),
        "RESET" => reset(log, reply),
        "HELP" => super::client::write_help("SLOWLOG", &["GET [<count>]", "LEN", "RESET"], reply),
        _ => call.wrong_arguments(reply),
    }
}

/// `COMMANDLOG GET count type`, `LEN type`, `RESET type`.
pub(super) fn commandlog(call: &Call<'_>, reply: &mut ReplyBuf) {
    let subcommand = call.subcommand();
    if subcommand == "HELP" {
        return super::client::write_help("COMMANDLOG", &["GET <count> <type>", "LEN <type>", "RESET <type>"], reply);
    }
    if subcommand == "GET"
        && let Err(error) = parse_count(Some(call.arg(2)))
    {
        return reply.error(error);
    }
    let measure = match call.args.last().map(|word| word.to_ascii_lowercase()).as_deref() {
        Some(b"slow") => Measure::Time,
        Some(b"large-request") => Measure::Request,
        Some(b"large-reply") => Measure::Reply,
        _ => return reply.error("ERR type should be one of the following: slow, large-request, large-reply"),
    };
    let log = call.shared().command_logs.of(measure);
    match subcommand.as_str() {
        "GET" => write_entries(log, Some(call.arg(2)), reply),
        "LEN" => reply.count(log.len()),
        "RESET" => reset(log, reply),
        _ => call.wrong_arguments(reply),
    }
}

fn reset(log: &CommandLog, reply: &mut ReplyBuf) {
    log.reset();
    reply.ok();
}

/// Parses the `count` argument, where -1 means all entries.
fn parse_count(arg: Option<&[u8]>) -> Result<usize, &'static str> {
    match arg.map(parse::<i64>) {
        None => Ok(COUNT_DEFAULT),
        Some(Some(-1)) => Ok(usize::MAX),
        Some(Some(count)) if count >= 0 => Ok(usize::try_from(count).unwrap_or(usize::MAX)),
        Some(_) => Err("ERR count should be greater than or equal to -1"),
    }
}

fn write_entries(log: &CommandLog, count: Option<&[u8]>, reply: &mut ReplyBuf) {
    let entries = match parse_count(count) {
        Ok(count) => log.newest(count),
        Err(error) => return reply.error(error),
    };
    reply.array(entries.len());
    for entry in entries {
        reply.array(6);
        [entry.id, entry.unix_s, entry.measured].iter().for_each(|number| {
            reply.integer(i64::try_from(*number).unwrap_or(i64::MAX));
        });
        reply.array(entry.args.len());
        entry.args.iter().for_each(|arg| reply.bulk(arg));
        reply.bulk(entry.addr.as_bytes());
        reply.bulk(entry.name.as_bytes());
    }
}
