//! `CLIENT MAINT_NOTIFICATIONS`, and the `MOVING` push by which a retired member asks a client to reconnect.
//!
//! The push names no endpoint, so the client dials the address that it was configured with. The push is sent only just
//! before a reply: on an idle connection, unread bytes would keep a connection pool from noticing a later close. ADR
//! 0032 says what each library does.

use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{CommandSpec, Flags, Handler};
use ringmaster_replica::Mono;

use crate::state::Shared;
use crate::state::client_quirks::Quirk;
use crate::state::mail::{Message, encode};
use crate::state::registry::Client;

/// How long after the retirement the push is due. By then Services no longer route to the member. The connection must
/// also be this old, so that a client which does reach this member again does not reconnect in a loop.
const DUE_AFTER: Duration = Duration::from_secs(4);

const NAMED_ENDPOINTS: [&[u8]; 4] = [b"internal-ip", b"internal-fqdn", b"external-ip", b"external-fqdn"];
const USAGE: &str = "ERR syntax error, expected OFF or ON [moving-endpoint-type \
    internal-ip|internal-fqdn|external-ip|external-fqdn|none]";

/// The maintenance notifications that a client has requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Notifications {
    #[default]
    Off,
    /// The client expects the push to name an endpoint, as libraries do by default.
    WithEndpoint,
    WithoutEndpoint,
}

impl Notifications {
    /// Parses the arguments after `CLIENT MAINT_NOTIFICATIONS`.
    pub(crate) fn parse(args: &[&[u8]]) -> Result<Self, &'static str> {
        let is = <[u8]>::eq_ignore_ascii_case;
        match args {
            [off] if is(off, b"off") => Ok(Self::Off),
            [on] if is(on, b"on") => Ok(Self::WithoutEndpoint),
            [on, option, kind] if is(on, b"on") && is(option, b"moving-endpoint-type") => match is(kind, b"none") {
                true => Ok(Self::WithoutEndpoint),
                false => NAMED_ENDPOINTS.iter().any(|named| is(kind, named)).then_some(Self::WithEndpoint).ok_or(USAGE),
            },
            _ => Err(USAGE),
        }
    }

    fn are_safe_for(self, client: &Client) -> bool {
        match self {
            Self::Off => false,
            Self::WithEndpoint => client.has_quirk(Quirk::MovesWithoutEndpoint),
            Self::WithoutEndpoint => !client.has_quirk(Quirk::BreaksAtMoving),
        }
    }
}

/// Whether a connection should still get the push.
#[derive(Debug, Default)]
pub(crate) struct MovingState(Mutex<Notifications>);

impl MovingState {
    pub(crate) fn set(&self, notifications: Notifications) {
        *self.0.lock() = notifications;
    }
}

/// The push to send before the reply to `command`, at most once per connection. `is_free` means that the connection
/// speaks RESP3, has no other pending reply, and has no transaction or subscription.
pub(crate) fn push_before(
    shared: &Shared,
    client: &Client,
    command: &CommandSpec,
    is_free: bool,
    now: Mono,
) -> Option<Message> {
    let retired = shared.retirement.elapsed(now)?;
    let mut notifications = client.mail.moving.0.lock();
    // Lettuce would lose a WATCH that races with its reconnect, and redis-py would shorten the timeout of a blocking
    // read.
    if command.name == "watch" || command.flags.has(Flags::BLOCKING) || command.flags.has(Flags::WAIT_OPTION) {
        *notifications = Notifications::Off;
    }
    let sets_no_state = !matches!(command.handler, Handler::Session(_)) || command.flags.has(Flags::SCRIPT);
    let is_due = retired.min(Duration::from_millis(client.age_ms(shared.clock.ms_of(now)))) >= DUE_AFTER;
    if !(is_free && sets_no_state && is_due && !client.can_move() && notifications.are_safe_for(client)) {
        return None;
    }
    *notifications = Notifications::Off;
    Some(encode(|push| {
        push.push(4);
        push.bulk(b"MOVING");
        // The event's number, and the seconds remaining. Clients wait half of that time.
        push.integer(shared.holder.member.0.into());
        push.integer(0);
        push.null();
    }))
}
