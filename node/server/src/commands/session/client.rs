//! The CLIENT command: sets the options of a connection, and inspects or controls other connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_engine::{Protocol, ReplyBuf, text_of};

use super::{Call, NEEDS_AUTH, RequestOutcome, client_filter, is_valid_name, parse, set_name, tracking};
use crate::commands::diversion::Diversion;
use crate::proxy::connection_state::ReplyMode;
use crate::proxy::introduction::Introduction;
use crate::proxy::pool::Sharing;
use crate::routing::is_primary;
use crate::state::registry::Client;
use crate::state::retirement::moving::Notifications;
use crate::state::unblock::UnblockMode;

pub(super) fn client(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    match call.subcommand().as_str() {
        "ID" => reply.integer(id_of(&call.session.client)),
        "INFO" => {
            let line = call.session.client.describe(call.shared().clock.now_ms());
            reply.verbatim("txt", format!("{line}\n").as_bytes());
        }
        "LIST" => list(call, reply),
        "KILL" => return kill(call, reply),
        "SETNAME" => {
            if set_name(&call.session.client, call.arg(2), reply) {
                reply.ok();
            }
        }
        "GETNAME" => match call.session.client.names.lock().name.as_str() {
            "" => reply.null(),
            name => reply.bulk(name.as_bytes()),
        },
        "SETINFO" => set_info(call, reply),
        // The only capability is `redirect`, which has no effect because members forward instead. As in Valkey, unknown
        // words are accepted.
        "CAPA" => {
            let follows = call.args_from(2).iter().any(|word| word.eq_ignore_ascii_case(b"redirect"));
            call.session.client.info.follows_redirects.fetch_or(follows, Ordering::Relaxed);
            reply.ok();
        }
        "MAINT_NOTIFICATIONS" => maint_notifications(call, reply),
        "REPLY" => reply_mode(call, reply),
        "NO-EVICT" => match on_or_off(call.arg(2)) {
            Some(on) => {
                call.session.client.set_no_evict(on);
                reply.ok();
            }
            None => reply.error("ERR syntax error"),
        },
        "NO-TOUCH" => match on_or_off(call.arg(2)) {
            Some(on) => {
                call.session.set_touches(!on);
                reply.ok();
            }
            None => reply.error("ERR syntax error"),
        },
        "TRACKING" => match on_or_off(call.arg(2)) {
            Some(on) => return tracking::tracking(call, on, reply),
            None => reply.error("ERR syntax error"),
        },
        "TRACKINGINFO" => tracking::info(call, reply),
        "CACHING" => tracking::caching(call, reply),
        "GETREDIR" => reply.integer(tracking::redirect_id(call.session.tracked.as_deref())),
        "PAUSE" => pause(call, reply),
        "UNPAUSE" => {
            call.shared().pause.end();
            call.shared().hub.wake();
            reply.ok();
        }
        "UNBLOCK" => unblock(call, reply),
        // Internal, sent only by members: see `proxy`.
        "FORWARDED" => return forwarded(call, reply),
        "HELP" => write_help("CLIENT", HELP, reply),
        _ => call.wrong_arguments(reply),
    }
    RequestOutcome::Replied
}

const HELP: &[&str] = &[
    "CAPA <capability> [<capability> ...]",
    "GETNAME",
    "GETREDIR",
    "ID",
    "INFO",
    "KILL <option> <value> [<option> <value> ...]",
    "LIST [TYPE (NORMAL|MASTER|REPLICA|PUBSUB)] [ID <client-id> ...] [<option> <value> ...]",
    "MAINT_NOTIFICATIONS (ON|OFF) [moving-endpoint-type <type>]",
    "NO-EVICT (ON|OFF)",
    "NO-TOUCH (ON|OFF)",
    "REPLY (ON|OFF|SKIP)",
    "SETINFO <option> <value>",
    "SETNAME <name>",
    "PAUSE <timeout> [WRITE|ALL]",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
    "TRACKINGINFO",
    "CACHING (YES|NO)",
    "UNBLOCK <client-id> [TIMEOUT|ERROR]",
    "UNPAUSE",
];

/// `CLIENT FORWARDED [MARKED [user address proof]]`: sent by another member to say that the following requests come
/// from one of its clients. `proof` is a token that shows that the sender has authenticated that client. Other forms:
///
/// - `CLIENT FORWARDED IMPATIENT`: requests over their bucket's rate limit are refused instead of delayed.
/// - `CLIENT FORWARDED WRITER id`: the client's writes carry this ID, for NOLOOP.
/// - `CLIENT FORWARDED ID id`: the client is pinned, and has this id at the sender.
/// - `CLIENT FORWARDED PROXIED`: the client sees the cluster as one server.
/// - `CLIENT FORWARDED SHARED`, `PRIVATE` or `ADMIN`: the connection is pooled. See [`Sharing`].
/// - `CLIENT FORWARDED REPLAY user address proof`: the requests up to `CLIENT FORWARDED LIVE` repeat the client's
///   settings. They need no permission, since the client may have made them as another user.
/// - `CLIENT FORWARDED LOSTWATCH`: the client has watched keys at a former primary.
/// - `CLIENT FORWARDED SINCE epoch [count]`: the client has subscribed at a former primary, before this epoch of the
///   ring. Its next `count` subscriptions first get the keyspace notifications that they have missed.
/// - `CLIENT FORWARDED SIDECAR`: the client has a sidecar. Its messages are numbered, and its blocked requests can be
///   withdrawn.
/// - `CLIENT FORWARDED LEAVING`: that client has moved to another member, so its subscriptions do not count.
fn forwarded(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let shared = call.shared();
    // Read the version first, so that a concurrent change of users causes another lookup.
    let version = shared.acl.version();
    let secrets = shared.secrets.as_ref();
    let introduction = secrets.and_then(|secrets| Introduction::read(call.args_from(3), shared.holder, secrets));
    if call.arg(2).eq_ignore_ascii_case(b"live") {
        call.session.peer.is_replaying = false;
    }
    call.session.peer.is_replaying |= introduction.is_some() && call.arg(2).eq_ignore_ascii_case(b"replay");
    match introduction {
        Some(Introduction { user, addr }) => {
            if let Some(name) = user {
                let Some(user) = shared.acl.user_by_full_name(&name) else { return refuse_forwarded(call, reply) };
                call.session.log_in((user, version), None);
            }
            shared.registry.mark_forwarded(&call.session.client, addr, call.thread.limits().forwarded_max());
        }
        None if !call.session.identity.is_authenticated(&shared.acl) => return refuse_forwarded(call, reply),
        None => {}
    }
    call.session.peer.is_forwarded = true;
    if call.arg(2).eq_ignore_ascii_case(b"writer") {
        call.session.writer = parse(call.arg(3)).unwrap_or(0);
    }
    if call.arg(2).eq_ignore_ascii_case(b"since") {
        call.session.client.mail.since_epoch.store(parse(call.arg(3)).unwrap_or(0), Ordering::Relaxed);
        call.session.late_subscriptions = parse(call.arg(4)).filter(|_| call.session.peer.is_replaying).unwrap_or(0);
    }
    call.session.peer.is_proxied |= call.arg(2).eq_ignore_ascii_case(b"proxied");
    call.session.client.mail.is_proxied.store(call.session.peer.is_proxied, Ordering::Relaxed);
    call.session.peer.rejects_when_throttled |= call.arg(2).eq_ignore_ascii_case(b"impatient");
    // Only a proven member may claim an id, or a pooled connection, which is unlisted and may be exempt from pauses.
    // A pinned client's own requests arrive on a proven connection too, but after the replay.
    if call.session.client.addr.is_forwarded() && call.session.peer.is_replaying {
        if let Some(sharing) = Sharing::parse(call.arg(2)) {
            call.session.peer.pooled = Some(sharing);
            call.session.client.is_unlisted.store(true, Ordering::Relaxed);
            // Closing it would disconnect other clients than the one that has used the memory.
            call.session.client.set_no_evict(sharing == Sharing::Shared);
        } else if let Some(id) = parse(call.arg(3)).filter(|_| call.arg(2).eq_ignore_ascii_case(b"id")) {
            shared.registry.keep_id(&call.session.client, id);
        }
    }
    let is_leaving = call.arg(2).eq_ignore_ascii_case(b"leaving");
    if call.session.peer.is_replaying && (is_leaving || call.arg(2).eq_ignore_ascii_case(b"sidecar")) {
        call.session.client.has_sidecar.store(true, Ordering::Relaxed);
    }
    if is_leaving && call.session.client.has_sidecar() && call.session.peer.marks_replies {
        call.session.leave();
    }
    if call.arg(2).eq_ignore_ascii_case(b"lostwatch") {
        call.session.lose_watch();
    }
    if call.arg(2).eq_ignore_ascii_case(b"marked") {
        call.session.peer.marks_replies = true;
        reply.mark_pushes();
    }
    reply.ok();
    RequestOutcome::Replied
}

/// After a restart, the ring still names this member's former process for a while. Other members then create their
/// authentication proofs for that process, and this process may not have loaded the users yet. The client is not at
/// fault, so the reply asks the forwarding member to look up the primary again.
fn refuse_forwarded(call: &Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let has_proof = !call.args_from(3).is_empty();
    if has_proof && !call.topology().is_some_and(|topology| is_primary(call.thread, &topology)) {
        return Diversion::NotPrimary.apply(call.thread, reply);
    }
    reply.error(NEEDS_AUTH);
    RequestOutcome::Replied
}

/// Writes the reply to the HELP subcommand of a container command.
pub(super) fn write_help(container: &str, subcommands: &[&str], reply: &mut ReplyBuf) {
    reply.array(subcommands.len().saturating_add(2));
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    subcommands.iter().for_each(|subcommand| reply.simple(subcommand));
    reply.simple("HELP");
}

/// `CLIENT UNBLOCK id [TIMEOUT|ERROR]`.
fn unblock(call: &Call<'_>, reply: &mut ReplyBuf) {
    let mode = match call.arg(3).to_ascii_uppercase().as_slice() {
        b"" | b"TIMEOUT" => UnblockMode::Timeout,
        b"ERROR" => UnblockMode::Error,
        _ => return reply.error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
    };
    let Some(id) = parse::<u64>(call.arg(2)) else {
        return reply.error("ERR value is not an integer or out of range");
    };
    let unblocked = call.shared().registry.find(id).filter(|client| client.block.unblock(mode));
    if let Some(client) = &unblocked {
        client.poke();
    }
    reply.integer(i64::from(unblocked.is_some()));
}

pub(super) fn id_of(client: &Client) -> i64 {
    i64::try_from(client.public_id()).unwrap_or(i64::MAX)
}

fn on_or_off(arg: &[u8]) -> Option<bool> {
    match arg.to_ascii_uppercase().as_slice() {
        b"ON" => Some(true),
        b"OFF" => Some(false),
        _ => None,
    }
}

fn maint_notifications(call: &Call<'_>, reply: &mut ReplyBuf) {
    match Notifications::parse(call.args_from(2)) {
        Err(error) => reply.error(error),
        Ok(mode) if mode != Notifications::Off && reply.protocol() == Protocol::Resp2 => {
            reply.error("ERR maintenance notifications need RESP3: send HELLO 3 first");
        }
        Ok(mode) => {
            call.session.client.mail.moving.set(mode);
            reply.ok();
        }
    }
}

fn set_info(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    let attribute = call.arg(2);
    let value = call.arg(3);
    if !is_valid_name(value) {
        let attribute = text_of(attribute);
        return reply.error(&format!("ERR {attribute} cannot contain spaces, newlines or special characters."));
    }
    let text = String::from_utf8_lossy(value).into_owned();
    let names = &mut *call.session.client.names.lock();
    match attribute.to_ascii_lowercase().as_slice() {
        b"lib-name" => names.lib_name = text,
        b"lib-ver" => names.lib_ver = text,
        _ => return reply.error(&format!("ERR Unrecognized option '{}'", text_of(attribute))),
    }
    reply.ok();
}

/// `CLIENT REPLY`: only sets the mode. The connection drops the unwanted replies, including this command's own.
fn reply_mode(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    let mode = match call.arg(2).to_ascii_uppercase().as_slice() {
        b"ON" => ReplyMode::On,
        b"OFF" => ReplyMode::Off,
        b"SKIP" if call.session.reply_mode == ReplyMode::Off => ReplyMode::Off,
        b"SKIP" => ReplyMode::SkipNext,
        _ => return reply.error("ERR syntax error"),
    };
    call.session.reply_mode = mode;
    if mode == ReplyMode::On {
        reply.ok();
    }
}

/// `CLIENT LIST [TYPE type] [ID id…] [option value]…`: lists the clients that match all filters.
fn list(call: &Call<'_>, reply: &mut ReplyBuf) {
    let now_ms = call.shared().clock.now_ms();
    match client_filter::select(call, false) {
        Ok(clients) => {
            let text: String = clients.iter().map(|client| client.describe(now_ms) + "\n").collect();
            reply.verbatim("txt", text.as_bytes());
        }
        Err(error) => reply.error(&error),
    }
}

/// `CLIENT PAUSE timeout-ms [WRITE|ALL]`.
fn pause(call: &Call<'_>, reply: &mut ReplyBuf) {
    let writes_only = match call.arg(3).to_ascii_uppercase().as_slice() {
        b"" | b"ALL" => false,
        b"WRITE" => true,
        _ => return reply.error("ERR CLIENT PAUSE mode must be WRITE or ALL"),
    };
    let Some(timeout_ms) = parse::<i64>(call.arg(2)) else {
        return reply.error("ERR timeout is not an integer or out of range");
    };
    let Ok(timeout_ms) = u64::try_from(timeout_ms) else { return reply.error("ERR timeout is negative") };
    let now_ms = call.shared().clock.ms_of(call.now);
    call.shared().pause.request(now_ms.saturating_add(timeout_ms), writes_only, now_ms);
    reply.ok();
}

/// `CLIENT KILL addr:port`, or `CLIENT KILL` with filters that must all match.
fn kill(call: &Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let me = &call.session.client;
    if let [address] = call.args_from(2) {
        let all = super::client_filter::visible(call);
        let Some(found) = all.iter().find(|client| client.addr.to_string().as_bytes() == *address) else {
            reply.error("ERR No such client");
            return RequestOutcome::Replied;
        };
        reply.ok();
        return close(found, me);
    }
    let Ok(mut victims) = client_filter::select(call, true).map_err(|error| reply.error(&error)) else {
        return RequestOutcome::Replied;
    };
    // Do not count clients that are already being closed.
    victims.retain(|client| !client.should_close());
    reply.count(victims.len());
    victims.iter().fold(RequestOutcome::Replied, |outcome, client| match close(client, me) {
        RequestOutcome::Replied => outcome,
        last => last,
    })
}

/// Closes a client's connection. The caller's own connection is closed after its reply.
fn close(client: &Arc<Client>, me: &Arc<Client>) -> RequestOutcome {
    if client.id == me.id {
        return RequestOutcome::Close;
    }
    client.request_close();
    RequestOutcome::Replied
}
