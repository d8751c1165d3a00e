//! The ACL command, which manages users and their permissions. [`crate::state::acl`] implements the rules.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_engine::{ACL_CATEGORIES, ReplyBuf, SubcommandError, commands_of_category, lookup};
use ringmaster_ring::{Author, Rejection, UserRules, Users, UsersChange};
use ringmaster_runtime::env::wall_now_ms;

use super::permission::detailed_error;
use super::{Call, RequestOutcome, parse};
use crate::state::acl::{AccessRequest, AclFileAction, DEFAULT, User, merge_parentheses, with_all_channels};
use crate::state::ring_config::ChangeStatus;

const NO_FILE: &str = "ERR This instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER command \
                       and then issue a CONFIG REWRITE (assuming you have a configuration file set) in order to store users in the \
                       configuration.";
const PASSWORD_FROM_FILE: &str = "the passwords of 'default' stand in a file that each member reads, which is the Secret of \
                               auth.passwordSecret in Kubernetes: change them there";
const USERS_NOT_LOADED: &str = "ERR this member does not know yet who the users of its cluster are: try again";
const LOG_COUNT_DEFAULT: usize = 10;

pub(super) fn acl(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    match call.subcommand().as_str() {
        "CAT" => cat(call, reply),
        "DELUSER" => return delete_users(call, reply),
        "DRYRUN" => dry_run(call, reply),
        "GENPASS" => generate_password(call, reply),
        "GETUSER" => match call.shared().acl.user(call.arg(2)) {
            Some(user) => write_user(&user, reply),
            None => reply.null(),
        },
        "LIST" => write_all(&call.shared().acl.describe(), reply),
        "USERS" => {
            let names: Vec<_> = call.shared().acl.all().iter().map(|user| user.name().to_vec()).collect();
            write_all(&names, reply);
        }
        "LOAD" => return load_or_save(call, AclFileAction::Load, reply),
        "SAVE" => return load_or_save(call, AclFileAction::Save, reply),
        "LOG" => log(call, reply),
        "SETUSER" => return set_user(call, reply),
        "WHOAMI" => reply.bulk(call.session.identity.user().name()),
        _ => super::client::write_help("ACL", HELP, reply),
    }
    RequestOutcome::Replied
}

const HELP: &[&str] = &[
    "CAT [<category>]",
    "DELUSER <username> [<username> ...]",
    "DRYRUN <username> <command> [<arg> ...]",
    "GENPASS [<bits>]",
    "GETUSER <username>",
    "LIST",
    "LOAD",
    "LOG [<count>|RESET]",
    "SAVE",
    "SETUSER <username> <rule> [<rule> ...]",
    "USERS",
    "WHOAMI",
];

fn write_all(lines: &[Vec<u8>], reply: &mut ReplyBuf) {
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.bulk(line));
}

/// `ACL CAT [category]`.
fn cat(call: &Call<'_>, reply: &mut ReplyBuf) {
    match call.args_from(2) {
        [] => {
            reply.array(ACL_CATEGORIES.len());
            ACL_CATEGORIES.iter().for_each(|category| reply.bulk(category.as_bytes()));
        }
        [category] => {
            let given = String::from_utf8_lossy(category);
            match commands_of_category(&given.to_ascii_lowercase()) {
                None => reply.error(&format!("ERR Unknown category '{given}'")),
                Some(names) => {
                    reply.array(names.len());
                    names.iter().for_each(|name| reply.bulk(name.as_bytes()));
                }
            }
        }
        _ => call.wrong_arguments(reply),
    }
}

/// `ACL SETUSER name rule…`: applies all rules or none. The change applies to all members if the ring stores users.
fn set_user(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let name = call.arg(2);
    let shared = call.shared();
    if call.thread.rings.newest().is_none() && shared.control().accepts_proposals() && !shared.acl.has_file() {
        // A client that connects this early has not had to authenticate, and must not create a user that persists.
        reply.error(USERS_NOT_LOADED);
        return RequestOutcome::Replied;
    }
    let rules = match parse_rules(call) {
        Ok(rules) if shared.acl.grants_all_channels() => with_all_channels(rules, shared.acl.user(name).is_none()),
        Ok(rules) => rules,
        Err(error) => {
            reply.error(&error);
            return RequestOutcome::Replied;
        }
    };
    let apply = |user: &mut User| {
        rules.iter().try_for_each(|rule| {
            let refused = |error| format!("Error in ACL SETUSER modifier '{}': {error}", String::from_utf8_lossy(rule));
            user.apply(rule).map_err(refused)
        })
    };
    let acl = &call.thread.shared.acl;
    if !are_users_in_ring(call) {
        match acl.change_user(name, apply) {
            Ok(()) => {
                call.shared().users_changed(&[]);
                reply.ok();
            }
            Err(error) => reply.error(&format!("ERR {error}")),
        }
        return RequestOutcome::Replied;
    }
    propose_change(call, reply, |users| {
        let current = acl.user(name);
        let updated = acl.preview_change(name, apply)?;
        // Applications often repeat the same SETUSER at every start, which needs no proposal.
        if current.as_deref() == Some(&updated) && acl.is_on_all_members(name) {
            return Ok(None);
        }
        refuse_if_managed(users, name)?;
        if name == DEFAULT
            && acl.has_password_file()
            && !current.is_some_and(|current| current.has_passwords_of(&updated))
        {
            return Err(PASSWORD_FROM_FILE.to_owned());
        }
        let (name, rules) = acl.to_ring_user(&updated).ok_or("names and rules have to be UTF-8")?;
        Ok(Some(client_change(users, BTreeMap::from([(name, rules)]), BTreeSet::new())))
    })
    .unwrap_or_else(|| {
        reply.ok();
        RequestOutcome::Replied
    })
}

/// Parses the rules of ACL SETUSER.
fn parse_rules(call: &Call<'_>) -> Result<Vec<Vec<u8>>, String> {
    if call.arg(2).iter().any(|byte| byte.is_ascii_whitespace() || *byte == 0) {
        return Err("ERR Usernames can't contain spaces or null characters".to_owned());
    }
    merge_parentheses(call.args_from(3)).map_err(|from| {
        let from = String::from_utf8_lossy(&from);
        format!("ERR Unmatched parenthesis in acl selector starting at '{from}'.")
    })
}

/// `ACL DELUSER name…`: deletes users and closes their connections, on all members if the ring stores users.
fn delete_users(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let names = call.args_from(2);
    if names.contains(&DEFAULT) {
        reply.error("ERR The 'default' user cannot be removed");
        return RequestOutcome::Replied;
    }
    let shared = &call.thread.shared;
    let mut removed = call.session.pending.proposal.as_ref().map_or(0, |proposal| proposal.deletes());
    if are_users_in_ring(call) {
        let outcome = propose_change(call, reply, |users| {
            names.iter().try_for_each(|name| refuse_if_managed(users, name))?;
            let known = names.iter().filter(|name| shared.acl.user(name).is_some());
            let known: BTreeSet<String> = known.map(|name| String::from_utf8_lossy(name).into_owned()).collect();
            // On a retry, the users that the first attempt removed locally are no longer found.
            removed = removed.max(known.len());
            // Some users may have been created locally before the ring stored users.
            for name in names {
                shared.acl.remove_user(name);
            }
            Ok((!known.is_empty()).then(|| client_change(users, BTreeMap::new(), known)))
        });
        if let Some(outcome) = outcome {
            return outcome;
        }
    } else {
        removed = names.iter().filter(|name| shared.acl.remove_user(name)).count();
    }
    reply.count(removed);
    let is_gone = shared.acl.user(call.session.identity.user().name()).is_none();
    shared.users_changed(&[call.session.client.id]);
    if is_gone { RequestOutcome::Close } else { RequestOutcome::Replied }
}

/// Whether the ring stores the users for all members.
fn are_users_in_ring(call: &Call<'_>) -> bool {
    call.thread.rings.newest().is_some() && call.shared().shares_users()
}

/// Proposes a change of users to the ring. Returns `None` once the change has been applied for all members.
fn propose_change(
    call: &mut Call<'_>,
    reply: &mut ReplyBuf,
    decide: impl FnOnce(&Users) -> Result<Option<UsersChange>, String>,
) -> Option<RequestOutcome> {
    let subcommand = call.subcommand().to_ascii_lowercase();
    let shared = &call.thread.shared;
    let session = &mut *call.session;
    let why = if session.request.in_transaction {
        // EXEC cannot wait for the ring to commit a change.
        format!("Command 'acl|{subcommand}' not allowed inside a transaction")
    } else {
        match shared.ring_config.change_users(shared.control(), &session.client, &mut session.pending.proposal, decide)
        {
            ChangeStatus::Applied => return None,
            ChangeStatus::InProgress => return Some(RequestOutcome::Parked),
            ChangeStatus::Refused(why) => why,
        }
    };
    reply.error(&format!("ERR {why}"));
    Some(RequestOutcome::Replied)
}

fn refuse_if_managed(users: &Users, name: &[u8]) -> Result<(), String> {
    let name = String::from_utf8_lossy(name);
    match users.is_of_resource(&name) {
        true => Err(Rejection::SetByResource { name: format!("the user {name}") }.to_string()),
        false => Ok(()),
    }
}

fn client_change(users: &Users, changed: BTreeMap<String, UserRules>, deleted: BTreeSet<String>) -> UsersChange {
    UsersChange { if_version: users.version, author: Author::Client, users: changed, deleted }
}

/// `ACL GETUSER name`.
fn write_user(user: &User, reply: &mut ReplyBuf) {
    let info = user.info();
    reply.map(7);
    reply.bulk(b"flags");
    reply.set(info.flags.len());
    info.flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    reply.array(info.passwords.len());
    info.passwords.iter().for_each(|password| reply.bulk(password.as_bytes()));
    let mut selectors = info.selectors.iter();
    if let Some(root) = selectors.next() {
        root.iter().for_each(|(field, value)| {
            reply.bulk(field.as_bytes());
            reply.bulk(value);
        });
    }
    reply.bulk(b"selectors");
    reply.array(selectors.len());
    for selector in selectors {
        reply.map(selector.len());
        for (field, value) in selector {
            reply.bulk(field.as_bytes());
            reply.bulk(value);
        }
    }
}

/// `ACL DRYRUN name command arg…`.
fn dry_run(call: &Call<'_>, reply: &mut ReplyBuf) {
    let Some(user) = call.shared().acl.user(call.arg(2)) else {
        return reply.error(&format!("ERR User '{}' not found", String::from_utf8_lossy(call.arg(2))));
    };
    let args = call.args_from(3);
    let not_found = || format!("ERR Command '{}' not found", String::from_utf8_lossy(call.arg(3)));
    let Some(spec) = args.first().and_then(|name| lookup(name)) else { return reply.error(&not_found()) };
    if !spec.accepts(args.len()) {
        return reply.error(&spec.wrong_arity());
    }
    match spec.check_subcommand(args) {
        Ok(()) => {}
        Err(SubcommandError::Unknown { .. }) => return reply.error(&not_found()),
        Err(error) => return reply.error(&error.to_string()),
    }
    match user.check(&AccessRequest { spec, args, db: call.session.db }) {
        Ok(()) => reply.ok(),
        Err(denied) => reply.bulk(detailed_error(&denied, &user).as_bytes()),
    }
}

/// `ACL GENPASS [bits]`: a random password in hexadecimal, four bits per digit.
fn generate_password(call: &Call<'_>, reply: &mut ReplyBuf) {
    let bits = match call.args_from(2) {
        [] => 256,
        [bits] => match parse::<i64>(bits) {
            None => return reply.error("ERR value is not an integer or out of range"),
            Some(bits) => match usize::try_from(bits).ok().filter(|bits| (1..=4_096).contains(bits)) {
                Some(bits) => bits,
                None => {
                    return reply.error(
                        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
                    );
                }
            },
        },
        _ => return call.wrong_arguments(reply),
    };
    let mut random = vec![0; bits.div_ceil(8)];
    rand::RngCore::fill_bytes(&mut rand::thread_rng(), &mut random);
    let mut digits = hex::encode(random);
    digits.truncate(bits.div_ceil(4));
    reply.bulk(digits.as_bytes());
}

/// `ACL LOG [count|RESET]`.
fn log(call: &Call<'_>, reply: &mut ReplyBuf) {
    let count = match call.args_from(2) {
        [] => LOG_COUNT_DEFAULT,
        [reset] if reset.eq_ignore_ascii_case(b"reset") => {
            call.shared().acl.reset_log();
            return reply.ok();
        }
        [count] => match parse::<i64>(count) {
            Some(count) => usize::try_from(count).unwrap_or(0),
            None => return reply.error("ERR value is not an integer or out of range"),
        },
        _ => return call.wrong_arguments(reply),
    };
    let entries = call.shared().acl.newest_refusals(count);
    let now_ms = wall_now_ms();
    reply.array(entries.len());
    for entry in entries {
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let text = |reply: &mut ReplyBuf, field: &str, value: &[u8]| {
            reply.bulk(field.as_bytes());
            reply.bulk(value);
        };
        reply.map(10);
        reply.bulk(b"count");
        reply.integer(number(entry.count));
        text(reply, "reason", entry.reason.as_bytes());
        text(reply, "context", entry.context.name().as_bytes());
        text(reply, "object", &entry.object);
        text(reply, "username", &entry.user);
        reply.bulk(b"age-seconds");
        reply.double(now_ms.saturating_sub(entry.updated_ms) as f64 / 1_000.0);
        text(reply, "client-info", entry.client.as_bytes());
        reply.bulk(b"entry-id");
        reply.integer(number(entry.id));
        reply.bulk(b"timestamp-created");
        reply.integer(number(entry.created_ms));
        reply.bulk(b"timestamp-last-updated");
        reply.integer(number(entry.updated_ms));
    }
}

/// `ACL LOAD`, `ACL SAVE`: the request waits while a background thread reads or writes the file.
fn load_or_save(call: &mut Call<'_>, kind: AclFileAction, reply: &mut ReplyBuf) -> RequestOutcome {
    if call.session.request.in_transaction {
        reply.error(&format!(
            "ERR Command 'acl|{}' not allowed inside a transaction",
            call.subcommand().to_ascii_lowercase()
        ));
        return RequestOutcome::Replied;
    }
    let request = match call.session.pending.acl_file_request.take() {
        Some(request) => request,
        None => match call.shared().acl.request_file_action(kind) {
            Some(request) => request,
            None => {
                reply.error(NO_FILE);
                return RequestOutcome::Replied;
            }
        },
    };
    match request.take_outcome() {
        None => {
            call.session.pending.acl_file_request = Some(request);
            return RequestOutcome::Parked;
        }
        Some(Ok(())) => reply.ok(),
        Some(Err(error)) => reply.error(&format!("ERR {error}")),
    }
    RequestOutcome::Replied
}
