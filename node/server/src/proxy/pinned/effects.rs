//! Tracks how a forwarded client's requests affect its later ones. The connection needs this to resend a request, or to
//! send the next one to another member.
//!
//! The replies show where transactions and watches begin and end. All other state is the primary's, which is asked for
//! it after each request that may have changed it.

use std::sync::atomic::Ordering;

use ringmaster_engine::{CommandSpec, Flags, Protocol, RequestName, lookup};
use ringmaster_replica::Mono;
use ringmaster_ring::Feature;
use ringmaster_runtime::env::boot_now;

use super::sidecar::WithSidecar;
use super::time_left::{end_of_wait, timeout_of};
use super::{PinnedConnection, SENT_MAX};
use crate::net::requests::Requests;
use crate::proxy::connection_state::{ConnectionState, ReplyMode};
use crate::proxy::naming::NEXT_NAME;
use crate::proxy::upstream::SESSION_STATE;
use crate::state::retirement::closes_at_ping;
use crate::state::retirement::moving::{Notifications, push_before};

/// A request in flight.
pub(super) struct Request {
    pub(super) offset: u64,
    pub(super) len: usize,
    pub(super) effect: Effect,
    /// `CLIENT REPLY` suppresses the reply to this request.
    pub(super) is_silent: bool,
    pub(super) name: Option<Box<RequestName>>,
    /// The primary is asked for the session's state after this request.
    pub(super) is_reported: bool,
}

/// A request's effect on later requests, once it is answered.
pub(super) enum Effect {
    Nothing,
    BeginsTransaction,
    EndsTransaction {
        is_exec: bool,
    },
    Watches,
    Unwatches,
    /// The request may change the connection's state.
    SetsState(Vec<Vec<u8>>),
    Resets,
    Quits,
    /// The request may block, until a deadline or for ever.
    Waits(Option<Mono>),
    /// CLIENT REPLY OFF or SKIP. It is not forwarded: this member drops the replies itself, so that it can still count
    /// them.
    Silences(ReplyMode),
}

impl PinnedConnection {
    /// Parses the available input, and appends its requests to `sent`.
    pub(super) fn take_requests(&mut self) {
        let now = std::cell::LazyCell::new(boot_now);
        while !self.ending && self.unanswered() < SENT_MAX {
            self.input.parse_ahead(&self.limits);
            match self.input.request() {
                Ok(None) => break,
                Ok(Some(_)) if self.waits_for_sidecar() || !self.continues_forwarding() => break,
                Ok(Some(len)) => {
                    match self.classify(*now) {
                        None => {}
                        Some(Effect::Silences(mode)) => {
                            self.mode = mode;
                            self.sidecar.iter_mut().for_each(WithSidecar::record_silence);
                        }
                        Some(effect) => {
                            self.is_queueing = match effect {
                                Effect::BeginsTransaction => true,
                                Effect::EndsTransaction { .. } | Effect::Resets => false,
                                _ => self.is_queueing,
                            };
                            let is_silent = self.mode != ReplyMode::On;
                            if self.mode != ReplyMode::Off || matches!(effect, Effect::Resets) {
                                self.mode = ReplyMode::On;
                            }
                            let name = self.name_request(len).map(Box::new);
                            let is_reported = self.needs_report(&effect);
                            let offset = self.input.offset();
                            self.sent.push_back(Request { offset, len, effect, is_silent, name, is_reported });
                        }
                    }
                    self.input.consume(len);
                }
                Err(_) if self.end_temporary() => break,
                Err(_) => {
                    // The bytes that follow cannot be split into requests. The requests before them are still answered.
                    self.thread.counters.protocol_errors().add(1);
                    self.ending = true;
                }
            }
        }
        self.input.forget(self.sent.front().map(|request| request.offset));
    }

    /// Determines the current request's effect. Returns `None` if the request gets no reply, as for an empty line.
    fn classify(&mut self, now: Mono) -> Option<Effect> {
        let name = self.input.args().next()?;
        if name.starts_with(NEXT_NAME) || name == SESSION_STATE {
            // The primary would take it for this member's own.
            self.ending = true;
            return None;
        }
        let spec = lookup(name);
        let shared = &self.thread.shared;
        shared.clock.record_use(now);
        if let Some(spec) = spec {
            self.client.record_command(spec, shared.clock.ms_of(now));
            self.announce_move(spec, now);
        }
        Some(match spec.map_or("", |spec| spec.name).as_bytes() {
            b"ping" if self.sent.is_empty() && self.closes_at_ping() => {
                self.ending = true;
                return None;
            }
            b"multi" => Effect::BeginsTransaction,
            name @ (b"exec" | b"discard") => Effect::EndsTransaction { is_exec: name == b"exec" },
            b"watch" => Effect::Watches,
            b"unwatch" => Effect::Unwatches,
            b"reset" => Effect::Resets,
            b"quit" => Effect::Quits,
            name if ConnectionState::is_affected_by(name) => {
                let args: Vec<Vec<u8>> = self.input.args().map(<[u8]>::to_vec).collect();
                match args.as_slice() {
                    [_, reply, mode] if reply.eq_ignore_ascii_case(b"reply") => self.reply_mode(mode),
                    _ => Effect::SetsState(args),
                }
            }
            _ if self.is_queueing && spec.is_some_and(ConnectionState::is_affected_when_queued) => {
                Effect::SetsState(Vec::new())
            }
            _ => {
                let can_block =
                    |spec: &&CommandSpec| spec.flags.has(Flags::BLOCKING) || spec.flags.has(Flags::WAIT_OPTION);
                let may_wait =
                    spec.filter(can_block).is_some() && timeout_of(&self.input.args().collect::<Vec<_>>()).is_some();
                if may_wait && !self.is_queueing { Effect::Waits(self.end_of_wait()) } else { Effect::Nothing }
            }
        })
    }

    /// Whether to ask the primary for the session's state after the current request.
    fn needs_report(&mut self, effect: &Effect) -> bool {
        self.may_have_changed |= match effect {
            // It holds for one request, and some clients send it before each read.
            Effect::SetsState(args) if args.get(1).is_some_and(|it| it.eq_ignore_ascii_case(b"caching")) => {
                self.is_queueing
            }
            _ => matches!(effect, Effect::SetsState(_) | Effect::Resets),
        };
        let is_supported = || self.thread.shared.engine.has_feature(Feature::SessionReports);
        !self.is_queueing && std::mem::take(&mut self.may_have_changed) && self.temporary.is_none() && is_supported()
    }

    /// Takes over the state that the primary has reported.
    pub(super) fn adopt(&mut self, reported: Option<Box<ConnectionState>>) {
        self.awaits_report = false;
        match reported {
            Some(reported) => self.state.adopt(*reported),
            None => self.state.bind(),
        }
        self.sidecar.iter().for_each(WithSidecar::record_change);
    }

    /// Writes the `MOVING` push ahead of the reply to the current request, if it is due.
    fn announce_move(&mut self, command: &CommandSpec, now: Mono) {
        if self.temporary.is_some() || self.thread.shared.retirement.elapsed(now).is_none() {
            return;
        }
        let has_state = self.watches || self.is_queueing || self.state.listens() || self.state.is_bound();
        let is_free = !has_state && self.sent.is_empty() && self.state.protocol() == Protocol::Resp3;
        if let Some(push) = push_before(&self.thread.shared, &self.client, command, is_free, now) {
            self.to_client.extend_from_slice(&push);
        }
    }

    /// Records a change of the connection's state that the primary has accepted. This member needs some of the state
    /// when it retires.
    fn record_state(&mut self, args: &[&[u8]]) {
        self.state.record_forwarded(args, &self.thread.shared.acl);
        let [name, subcommand, rest @ ..] = args else { return };
        let is = |word: &[u8]| name.eq_ignore_ascii_case(b"client") && subcommand.eq_ignore_ascii_case(word);
        if is(b"maint_notifications") {
            self.client.mail.moving.set(Notifications::parse(rest).unwrap_or_default());
        } else if is(b"setinfo") {
            self.client.names.lock().lib_name = String::from_utf8_lossy(self.state.library()).into_owned();
        }
    }

    /// Makes an open transaction visible to other threads, because a retired member lingers until it ends.
    pub(super) fn publish_transaction(&self) {
        if self.temporary.is_none() {
            self.client.info.multi.store(if self.in_transaction { 0 } else { -1 }, Ordering::Relaxed);
            self.client.info.watched.store(self.watches.into(), Ordering::Relaxed);
        }
    }

    /// The deadline until which the current request may block.
    fn end_of_wait(&self) -> Option<Mono> {
        match self.waits_until {
            Some((offset, until)) if offset == self.input.offset() => until,
            _ => end_of_wait(&self.input.args().collect::<Vec<_>>(), boot_now()),
        }
    }

    /// Handles `CLIENT REPLY`.
    fn reply_mode(&mut self, mode: &[u8]) -> Effect {
        match mode.to_ascii_lowercase().as_slice() {
            // The primary refuses `CLIENT REPLY` in a transaction.
            _ if self.is_queueing => Effect::Nothing,
            b"off" => Effect::Silences(ReplyMode::Off),
            b"skip" if self.mode == ReplyMode::Off => Effect::Silences(ReplyMode::Off),
            b"skip" => Effect::Silences(ReplyMode::Skip),
            b"on" => {
                self.mode = ReplyMode::On;
                Effect::Nothing
            }
            _ => Effect::Nothing,
        }
    }

    fn closes_at_ping(&self) -> bool {
        self.temporary.is_none() && closes_at_ping(&self.thread, &self.client)
    }

    /// Records a reply to the oldest unanswered request.
    pub(super) fn record_reply(&mut self, is_error: bool) {
        if let Some(temporary) = &mut self.temporary {
            (temporary.was_answered, temporary.was_refused) = (true, is_error);
        }
        let Some(request) = self.sent.get_mut(self.answered) else { return };
        let effect = std::mem::replace(&mut request.effect, Effect::Nothing);
        self.awaits_report = std::mem::take(&mut request.is_reported);
        let mut ends = false;
        let keeps_caching = matches!(effect, Effect::SetsState(_));
        if let Some(sidecar) = &mut self.sidecar {
            sidecar.record_reply(&effect, is_error && self.in_transaction);
        }
        match effect {
            Effect::BeginsTransaction if is_error => self.is_queueing &= self.in_transaction,
            // An EXEC or DISCARD without a transaction leaves the watches as they are.
            _ if is_error && !(self.in_transaction && matches!(effect, Effect::EndsTransaction { .. })) => {}
            Effect::BeginsTransaction => {
                // If the request is resent, it has the same effect.
                self.in_transaction = true;
            }
            Effect::EndsTransaction { is_exec } => {
                ends = true;
                self.watches = false;
                // Until the primary reports it, it is unknown which changes EXEC has applied.
                if self.has_queued_state && is_exec && !is_error {
                    self.state.bind();
                }
            }
            Effect::Watches => self.watches = true,
            Effect::Unwatches => self.watches &= self.in_transaction,
            Effect::SetsState(_) if self.in_transaction => self.has_queued_state = true,
            Effect::SetsState(args) => self.record_state(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            Effect::Resets => {
                ends = true;
                self.watches = false;
                self.state = ConnectionState::default();
                if self.sidecar.is_some() {
                    self.state.set_sidecar(false);
                }
                self.client.mail.carry.unsubscribe(None);
                self.client.mail.moving.set(Notifications::Off);
            }
            Effect::Quits => self.ending = true,
            Effect::Nothing | Effect::Waits(_) | Effect::Silences(_) => {}
        }
        if self.in_transaction && !ends {
            self.answered = self.answered.saturating_add(1);
            return;
        }
        self.state.caching.take_if(|_| !keeps_caching);
        self.sent.drain(..=self.answered);
        self.unsent = self.unsent.saturating_sub(self.answered.saturating_add(1));
        self.answered = 0;
        (self.in_transaction, self.has_queued_state) = (false, false);
        self.begun = Requests::default();
    }
}
