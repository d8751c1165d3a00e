//! The CONFIG command, which reads and changes settings.

use ringmaster_engine::{ReplyBuf, matches_glob_any_case, text_of};

use super::{Call, RequestOutcome, Session};
use crate::state::Shared;
use crate::state::config::{self, Change, Refusal};
use crate::state::notifications::SETTING as EVENTS;
use crate::state::ring_config::ChangeStatus;

pub(super) fn config(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    match call.subcommand().as_str() {
        "GET" => get(call, reply),
        "SET" => return set(call, reply),
        "RESETSTAT" => {
            call.shared().stats.reset();
            call.shared().traffic.reset();
            call.shared().engine.removals.reset();
            reply.ok();
        }
        "REWRITE" => reply.error("ERR The server is running without a config file"),
        "HELP" => super::client::write_help(
            "CONFIG",
            &["GET <pattern>", "SET <directive> <value>", "RESETSTAT", "REWRITE"],
            reply,
        ),
        _ => call.wrong_arguments(reply),
    }
    RequestOutcome::Replied
}

/// `CONFIG GET`: lists each setting whose name matches any of the patterns, once.
fn get(call: &Call<'_>, reply: &mut ReplyBuf) {
    let patterns = call.args_from(2);
    let is_match = |name: &str| patterns.iter().any(|pattern| matches_glob_any_case(pattern, name.as_bytes()));
    let mut settings = match call.session.db.bucket() {
        None => config::all(call.shared(), &call.thread.config),
        bucket => [(EVENTS, call.shared().notifications.classes(bucket).to_string())].into(),
    };
    settings.retain(|name, _| is_match(name));
    reply.map(settings.len());
    for (name, value) in settings {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
}

/// `CONFIG SET`: changes all of the named settings or none. The change applies to all members if the ring stores
/// settings.
fn set(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let changes = match parse_changes(call) {
        Ok(changes) => changes,
        Err(error) => {
            reply.error(&error);
            return RequestOutcome::Replied;
        }
    };
    let shared = &call.thread.shared;
    let session = &mut *call.session;
    let ring_config = &shared.ring_config;
    let config = &call.thread.config;
    let status = match call.thread.rings.newest().filter(|_| shared.control().accepts_proposals()) {
        _ if session.db.bucket().is_some() => set_in_bucket(shared, session, &changes),
        None => {
            changes.iter().for_each(|change| change.apply(shared));
            ChangeStatus::Applied
        }
        // EXEC cannot wait for the ring to commit a change. A later change must not overtake one that a transaction has
        // left pending.
        Some(topology)
            if session.request.in_transaction
                || session.pending.proposal.is_none() && ring_config.is_any_pending(&changes) =>
        {
            ring_config.change_now(shared, config, &topology.ring, &changes)
        }
        Some(_) => ring_config.change(shared, config, &changes, &session.client, &mut session.pending.proposal),
    };
    match status {
        ChangeStatus::Applied => {
            if config.is_standalone {
                changes.iter().for_each(|change| config::standalone::apply(shared, change));
                // Otherwise the housekeeper does this.
                if !session.request.holds_lanes {
                    shared.engine.apply_eviction();
                }
            }
            reply.ok();
        }
        ChangeStatus::InProgress => return RequestOutcome::Parked,
        ChangeStatus::Refused(why) => reply.error(&format!("ERR CONFIG SET failed - {why}")),
    }
    RequestOutcome::Replied
}

fn set_in_bucket(shared: &Shared, session: &mut Session, changes: &[Change]) -> ChangeStatus {
    match (session.db.bucket(), changes) {
        (Some(bucket), [Change { value, .. }]) if !session.request.in_transaction => shared
            .ring_config
            .change_bucket_events(shared.control(), (bucket, value), &session.client, &mut session.pending.proposal),
        _ => ChangeStatus::Refused("a bucket cannot change settings inside a transaction".to_owned()),
    }
}

/// Parses and validates the arguments of CONFIG SET.
fn parse_changes(call: &Call<'_>) -> Result<Vec<Change>, String> {
    let (pairs, []) = call.args_from(2).as_chunks::<2>() else {
        return Err("ERR wrong number of arguments for 'config|set' command".to_owned());
    };
    let mut changes: Vec<Change> = Vec::with_capacity(pairs.len());
    for [name, value] in pairs {
        let given = text_of(name);
        if call.session.db.bucket().is_some() && !given.eq_ignore_ascii_case(EVENTS) {
            return Err(format!("NOPERM a bucket can only set {EVENTS}"));
        }
        let refused = |why: &str| format!("ERR CONFIG SET failed (possibly related to argument '{given}') - {why}");
        match Change::of_client(call.shared(), &call.thread.config, &given, &text_of(value)) {
            Ok(change) if changes.iter().any(|other| other.name == change.name) => {
                return Err(refused("duplicate parameter"));
            }
            Ok(change) => changes.push(change),
            Err(Refusal::Because(why)) => return Err(refused(&why)),
            Err(Refusal::Unknown) => {
                return Err(format!("ERR Unknown option or number of arguments for CONFIG SET - '{given}'"));
            }
        }
    }
    Ok(changes)
}
