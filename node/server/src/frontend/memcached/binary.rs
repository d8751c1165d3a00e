//! Handles the requests of memcached's binary protocol. Their syntax is in `ringmaster_engine::memcached::binary`.

use ringmaster_engine::memcached::binary::{Header, Packet, Request, Status};

use super::ahead::KeysAhead;
use super::replies::{PendingReply, ReplyFormat};
use super::{AfterBatch, Connection, Refusal, VERSION, remove};

impl Connection {
    /// Adds the packet that begins at `start` in the input. If the packet ends the batch, returns what to do next.
    pub(super) fn take_packet(
        &mut self,
        (start, packet): (usize, Packet<'_>),
        is_authenticated: bool,
        ahead: &mut KeysAhead<'_>,
    ) -> Option<AfterBatch> {
        let Packet { header, key, .. } = packet;
        let format = ReplyFormat::Binary(header);
        let mut next = None;
        let mut bytes = Vec::new();
        let response = match packet.request() {
            _ if !is_authenticated && header.needs_authentication() => Status::AuthFailure.into(),
            Request::Keyed { command, line, data } => {
                let located = ahead.locate(key);
                self.name_request(command, start);
                let command = command.as_bytes();
                let line = line.as_bytes();
                let step = match data {
                    Some(data) => self.adapter.add_for_key(located, &[command, key, line, data]),
                    None => self.adapter.add_for_key(located, &[command, key, line]),
                };
                self.pending.push(PendingReply::Packet { step, start, header });
                return None;
            }
            Request::LogIn { user, password } => {
                return Some(AfterBatch::LogIn(format, user.to_vec(), password.to_vec()));
            }
            Request::FlushAll => return Some(AfterBatch::FlushAll(format)),
            Request::Stats => return Some(AfterBatch::Stats(format, key.to_vec())),
            Request::Answered(response) => response,
            Request::Version => Status::Success.with_value(VERSION.as_bytes()),
            Request::TooLarge => {
                if header.is_plain_set() {
                    remove(&mut self.adapter, key);
                }
                Status::TooLarge.into()
            }
            Request::Quit => {
                next = Some(AfterBatch::Quit);
                Status::Success.into()
            }
        };
        header.respond(response, &mut bytes);
        self.pending.push(PendingReply::Bytes(bytes));
        next
    }
}

pub(super) fn write_refusal(header: &Header, refusal: Refusal<'_>, output: &mut Vec<u8>) {
    let text = refusal.text();
    let response = match refusal.code() {
        b"NOAUTH" | b"WRONGPASS" => Status::AuthFailure.into(),
        b"NOPERM" => Status::AuthFailure.with_value(text.as_bytes()),
        b"OOM" => Status::OutOfMemory.into(),
        b"CLIENT_ERROR" => Status::NotNumeric.into(),
        b"WRONGTYPE" => Status::InvalidArguments.with_value(text.as_bytes()),
        b"TRYAGAIN" => Status::TemporaryFailure.with_value(text.as_bytes()),
        _ => Status::InternalError.with_value(text.as_bytes()),
    };
    header.respond(response, output);
}

/// The final response to a client that sent an invalid header.
pub(super) fn malformed(header: &Header) -> Vec<u8> {
    let mut bytes = Vec::new();
    header.respond(Status::InvalidArguments.into(), &mut bytes);
    bytes
}
