//! AUTH and HELLO: authentication and protocol negotiation.

use ringmaster_engine::{Protocol, ReplyBuf, text_of};
use ringmaster_replica::Access;

use super::client::id_of;
use super::permission::log_refusal;
use super::{Call, INVALID_NAME, RequestOutcome, is_valid_name, parse, set_name};
use crate::commands::diversion::Diversion;
use crate::commands::proxying::must_pin;
use crate::state::REDIS_VERSION;
use crate::state::acl::{Context, DEFAULT};
use crate::state::config::availability_zone;
use crate::state::registry::Names;

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
                           Are you sure your configuration is correct?";
const HELLO_NEEDS_AUTH: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                                HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
                                select the RESP protocol version at the same time";

/// `AUTH [user] password`.
pub(super) fn auth(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    let error = match *call.args {
        [_, _] if !call.shared().acl.default_has_password() => Some(NO_PASSWORD),
        [_, password] => authenticate(call, DEFAULT, password),
        [_, user, password] => authenticate(call, user, password),
        _ => Some("ERR syntax error"),
    };
    match error {
        Some(error) => reply.error(error),
        None => reply.ok(),
    }
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`. On an error nothing has changed.
pub(super) fn hello(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    match negotiate(call, reply) {
        // The primary writes the reply, because it answers this client's requests from now on. It receives the
        // connection state negotiated here.
        Some(_) if must_pin(call.thread, call.session.peer) => {
            return Diversion::elsewhere(call.thread, call.session, None, Access::Write).apply(call.thread, reply);
        }
        Some(protocol) => write_server_info(call, protocol, reply),
        None => {}
    }
    RequestOutcome::Replied
}

/// Applies the arguments of HELLO. Returns `None` after writing an error reply.
fn negotiate(call: &mut Call<'_>, reply: &mut ReplyBuf) -> Option<Protocol> {
    let protocol = match call.args.get(1) {
        None => reply.protocol(),
        Some(version) => match parse::<i64>(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return refuse("NOPROTO unsupported protocol version", reply),
            None => return refuse("ERR Protocol version is not an integer or out of range", reply),
        },
    };
    let mut credentials = None;
    let mut name = None;
    let mut options = call.args_from(2);
    while let Some(option) = options.first() {
        options = match options {
            [_, user, password, rest @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                credentials = Some((*user, *password));
                rest
            }
            [_, given, rest @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                name = Some(*given);
                rest
            }
            _ => {
                let option = text_of(option);
                return refuse(&format!("ERR Syntax error in HELLO option '{option}'"), reply);
            }
        };
    }
    // A HELLO that fails must not log in.
    if name.is_some_and(|name| !is_valid_name(name)) {
        return refuse(INVALID_NAME, reply);
    }
    if let Some((user, password)) = credentials
        && let Some(error) = authenticate(call, user, password)
    {
        return refuse(error, reply);
    }
    if !call.session.identity.is_authenticated(&call.shared().acl) {
        return refuse(HELLO_NEEDS_AUTH, reply);
    }
    if let Some(name) = name {
        set_name(&call.session.client, name, reply);
    }
    call.session.set_protocol(protocol, reply);
    Some(protocol)
}

fn refuse(error: &str, reply: &mut ReplyBuf) -> Option<Protocol> {
    reply.error(error);
    None
}

/// Writes the reply to HELLO, which describes the server.
fn write_server_info(call: &Call<'_>, protocol: Protocol, reply: &mut ReplyBuf) {
    let text = |reply: &mut ReplyBuf, name: &str, value: &str| {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    };
    let zone = availability_zone(call.shared());
    reply.map(7 + usize::from(!zone.is_empty()));
    text(reply, "server", "redis");
    text(reply, "version", REDIS_VERSION);
    reply.bulk(b"proto");
    reply.integer(if protocol == Protocol::Resp3 { 3 } else { 2 });
    reply.bulk(b"id");
    reply.integer(id_of(&call.session.client));
    text(reply, "mode", if call.sees_cluster() { "cluster" } else { "standalone" });
    text(reply, "role", if call.is_master() || call.session.peer.needs_proxy() { "master" } else { "replica" });
    reply.bulk(b"modules");
    reply.array(0);
    if !zone.is_empty() {
        text(reply, "availability_zone", &zone);
    }
}

/// Authenticates the client, or returns the error. As in Valkey, a `nopass` user accepts any password.
fn authenticate(call: &mut Call<'_>, user: &[u8], password: &[u8]) -> Option<&'static str> {
    let acl = &call.shared().acl;
    // Read the version first, so that a concurrent change of users causes another lookup.
    let version = acl.version();
    if let Some(found) = acl.authenticate(user, password) {
        // Keep the credentials even if this member needs none: while a password is being rolled out, the member that
        // requests are forwarded to may already require it.
        let keeps_credentials = !call.thread.config.cluster_mode || call.session.client.has_sidecar();
        call.session.log_in((found, version), keeps_credentials.then(|| (user.to_vec(), password.to_vec())));
        return None;
    }
    let context = if call.session.request.in_transaction { Context::Multi } else { Context::TopLevel };
    let object = call.spec.name.as_bytes().to_vec();
    call.session.client.set_last_command(call.spec);
    log_refusal(call.shared(), &call.session.client, user, ("auth", object), context);
    call.thread.counters.auth_failures().add(1);
    let Names { name, .. } = &*call.session.client.names.lock();
    tracing::debug!(client = %call.session.client.addr, %name, "a client gave a wrong password");
    Some(WRONG_PASSWORD)
}
