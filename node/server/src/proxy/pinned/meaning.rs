//! Tracks how a forwarded client's requests affect its later ones. The connection needs this to resend a request, or to
//! send the next one to another member.
//!
//! The requests and their replies update the list of requests in flight, and the client's connection state.

use std::sync::atomic::Ordering;

use ringmaster_engine::{CommandSpec, Flags, Handler, Protocol, lookup};
use ringmaster_replica::Mono;
use ringmaster_runtime::env::boot_now;

use super::time_left::end_of_wait;
use super::{Forward, SENT_MAX};
use crate::net::requests::Requests;
use crate::proxy::agreed::{Agreed, ReplyMode};
use crate::routing::scope::is_confirmed_by_messages;
use crate::state::retirement::ends_at_ping;
use crate::state::retirement::moving::{Notifications, push_before};

/// A request in flight.
pub(super) struct Request {
    pub(super) offset: u64,
    pub(super) len: usize,
    pub(super) meaning: Meaning,
    /// `CLIENT REPLY` suppresses the reply to this request.
    pub(super) is_silent: bool,
}

/// A request's effect on later requests, once it is answered.
pub(super) enum Meaning {
    Nothing,
    Begins,
    Ends,
    Watches,
    Unwatches,
    /// The request may change the connection's state.
    Agrees(Vec<Vec<u8>>),
    Resets,
    Quits,
    /// The request may block until this deadline.
    Waits(Mono),
    /// CLIENT REPLY OFF or SKIP. It is not forwarded: this member drops the replies itself, so that it can still count
    /// them.
    Silences(ReplyMode),
}

impl Forward {
    /// Parses the available input, and appends its requests to `sent`. `marks` is true if the primary marks replies.
    pub(super) fn take_requests(&mut self, marks: bool) {
        let now = std::cell::LazyCell::new(boot_now);
        while !self.ending && self.owed() < SENT_MAX {
            self.input.look_ahead(&self.limits);
            match self.input.request() {
                Ok(None) => break,
                Ok(Some(_)) if !self.goes_along() => break,
                Ok(Some(len)) => {
                    match self.meaning(marks, *now) {
                        None => {}
                        Some(Meaning::Silences(mode)) => self.mode = mode,
                        Some(meaning) => {
                            self.is_queueing = match meaning {
                                Meaning::Begins => true,
                                Meaning::Ends | Meaning::Resets => false,
                                _ => self.is_queueing,
                            };
                            let is_silent = self.mode != ReplyMode::On;
                            if self.mode != ReplyMode::Off || matches!(meaning, Meaning::Resets) {
                                self.mode = ReplyMode::On;
                            }
                            self.sent.push_back(Request { offset: self.input.offset(), len, meaning, is_silent });
                        }
                    }
                    self.input.consume(len);
                }
                Err(_) if self.end_detour() => break,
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
    fn meaning(&mut self, marks: bool, now: Mono) -> Option<Meaning> {
        let (spec, shared) = (lookup(self.input.args().next()?), &self.thread.shared);
        shared.note_use(now);
        if let Some(spec) = spec {
            self.client.note_command(spec, shared.ms_of(now));
            self.announce_move(spec, now);
        }
        Some(match spec.map_or("", |spec| spec.name).as_bytes() {
            b"ping" if self.sent.is_empty() && self.ends_at_ping() => {
                self.ending = true;
                return None;
            }
            b"multi" => Meaning::Begins,
            b"exec" | b"discard" => Meaning::Ends,
            b"watch" => Meaning::Watches,
            b"unwatch" => Meaning::Unwatches,
            b"reset" => Meaning::Resets,
            b"quit" => Meaning::Quits,
            b"monitor" => {
                // MONITOR shows the commands of this particular primary.
                self.agreed.bind();
                Meaning::Nothing
            }
            name if Agreed::concerns(name) => {
                let args: Vec<Vec<u8>> = self.input.args().map(<[u8]>::to_vec).collect();
                match args.as_slice() {
                    [_, reply, mode] if reply.eq_ignore_ascii_case(b"reply") => self.reply_mode(mode),
                    _ => Meaning::Agrees(args),
                }
            }
            _ => {
                self.opaque |= !marks && spec.is_some_and(has_no_reply);
                let may_wait =
                    spec.is_some_and(|spec| spec.flags.has(Flags::BLOCKING) || spec.flags.has(Flags::WAIT_OPTION));
                may_wait.then(|| self.end_of_wait()).flatten().map_or(Meaning::Nothing, Meaning::Waits)
            }
        })
    }

    /// Writes the `MOVING` push ahead of the reply to the current request, if it is due.
    fn announce_move(&mut self, command: &CommandSpec, now: Mono) {
        if self.detour.is_some() || self.thread.shared.retirement.elapsed(now).is_none() {
            return;
        }
        let has_state =
            self.watches || self.is_queueing || self.opaque || self.agreed.listens() || self.agreed.is_bound();
        let is_free = !has_state && self.sent.is_empty() && self.agreed.protocol() == Protocol::Resp3;
        if let Some(push) = push_before(&self.thread.shared, &self.client, command, is_free, now) {
            self.to_client.extend_from_slice(&push);
        }
    }

    /// Records a change of the connection's state that the primary has accepted. This member needs some of the state
    /// when it retires.
    fn note_agreement(&mut self, args: &[&[u8]]) {
        self.agreed.note_forwarded(args, &self.thread.shared.acl);
        let [name, subcommand, rest @ ..] = args else { return };
        let is = |word: &[u8]| name.eq_ignore_ascii_case(b"client") && subcommand.eq_ignore_ascii_case(word);
        if is(b"maint_notifications") {
            self.client.mail.moving.set(Notifications::parse(rest).unwrap_or_default());
        } else if is(b"setinfo") {
            self.client.names.lock().lib_name = String::from_utf8_lossy(self.agreed.library()).into_owned();
        }
    }

    /// Makes an open transaction visible to other threads, because a retired member lingers until it ends.
    pub(super) fn show_transaction(&self) {
        if self.detour.is_none() {
            self.client.shown.multi.store(if self.in_transaction { 0 } else { -1 }, Ordering::Relaxed);
            self.client.shown.watched.store(self.watches.into(), Ordering::Relaxed);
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
    fn reply_mode(&mut self, mode: &[u8]) -> Meaning {
        match mode.to_ascii_lowercase().as_slice() {
            // The primary refuses `CLIENT REPLY` in a transaction.
            _ if self.is_queueing => Meaning::Nothing,
            b"off" => Meaning::Silences(ReplyMode::Off),
            b"skip" if self.mode == ReplyMode::Off => Meaning::Silences(ReplyMode::Off),
            b"skip" => Meaning::Silences(ReplyMode::Skip),
            b"on" => {
                self.mode = ReplyMode::On;
                Meaning::Nothing
            }
            _ => Meaning::Nothing,
        }
    }

    fn ends_at_ping(&self) -> bool {
        self.detour.is_none()
            && self.thread.rings.newest().is_some_and(|topology| ends_at_ping(&topology, self.agreed.library()))
    }

    /// Records a reply to the oldest unanswered request.
    pub(super) fn note_reply(&mut self, is_error: bool) {
        if let Some(detour) = &mut self.detour {
            (detour.was_answered, detour.was_refused) = (true, is_error);
        }
        let Some(request) = self.sent.get_mut(self.answered) else { return };
        let meaning = std::mem::replace(&mut request.meaning, Meaning::Nothing);
        let mut ends = false;
        match meaning {
            Meaning::Begins if is_error => self.is_queueing &= self.in_transaction,
            _ if is_error && !matches!(meaning, Meaning::Ends) => {}
            Meaning::Begins => {
                // If the request is resent, it has the same effect.
                self.in_transaction = true;
            }
            Meaning::Ends => {
                ends = true;
                self.watches = false;
            }
            Meaning::Watches => self.watches = true,
            Meaning::Unwatches => self.watches &= self.in_transaction,
            // Whether EXEC will apply the change is unknown, so the state can no longer be replayed.
            Meaning::Agrees(_) if self.in_transaction => self.agreed.bind(),
            Meaning::Agrees(args) => self.note_agreement(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            Meaning::Resets => {
                ends = true;
                self.watches = false;
                self.agreed = Agreed::default();
                self.client.mail.moving.set(Notifications::Off);
            }
            Meaning::Quits => self.ending = true,
            Meaning::Nothing | Meaning::Waits(_) | Meaning::Silences(_) => {}
        }
        if self.in_transaction && !ends {
            self.answered = self.answered.saturating_add(1);
            return;
        }
        self.sent.drain(..=self.answered);
        self.unsent = self.unsent.saturating_sub(self.answered.saturating_add(1));
        self.answered = 0;
        self.in_transaction = false;
        self.begun = Requests::default();
    }
}

/// Whether a command is confirmed only by pushes, as SUBSCRIBE is, and has no reply of its own.
fn has_no_reply(spec: &'static CommandSpec) -> bool {
    matches!(spec.handler, Handler::Session(command) if is_confirmed_by_messages(command))
}
