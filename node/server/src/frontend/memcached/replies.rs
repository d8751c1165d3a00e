//! Writes the replies to a batch in memcached's format, in the order of the requests.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use ringmaster_engine::memcached::binary::{Header, Response};
use ringmaster_engine::memcached::{Line, Operation, Request, Verb};

use super::{Connection, VERSION, binary, key_of, remove};
use crate::frontend::adapter::{Disconnect, Refusal};

/// How many refill tokens one connection remembers.
const REFILLS_MAX: usize = 256;
/// The approximate memory use of one remembered token.
const REFILL_BYTES: usize = 384;

/// The pending reply to one request of the batch. `step` is the request's number in the adapter.
pub(super) enum PendingReply {
    Nothing,
    Line(&'static str),
    Version,
    /// One key of a multi-key request. `End` ends that request.
    Value {
        step: usize,
    },
    End,
    /// `line` is the request's position in the input. `token` is the refill token, if the request stores a refill.
    Keyed {
        step: usize,
        line: Range<usize>,
        noreply: bool,
        token: Option<Vec<u8>>,
    },
    /// A binary request about a key, which begins at `start` in the input.
    Packet {
        step: usize,
        start: usize,
        header: Header,
    },
    /// A finished binary response.
    Bytes(Vec<u8>),
}

/// The reply format for a request that exists in all of memcached's protocols.
#[derive(Clone, Copy)]
pub(super) enum ReplyFormat {
    Text,
    NoReply,
    Binary(Header),
}

impl ReplyFormat {
    pub(super) fn write(self, line: &[u8], response: Response<'_>, output: &mut Vec<u8>) {
        match self {
            Self::Text => write_line(line, output),
            Self::NoReply => {}
            Self::Binary(header) => header.respond(response, output),
        }
    }

    pub(super) fn refuse(self, refusal: Refusal<'_>, output: &mut Vec<u8>) {
        match self {
            Self::Text => write_refusal(refusal, output),
            Self::NoReply => {}
            Self::Binary(header) => binary::write_refusal(&header, refusal, output),
        }
    }
}

/// The refill tokens that this connection has won (flag `W`) and not used yet, by key. They are remembered because some
/// clients store the refill without a CAS value.
#[derive(Default)]
pub(super) struct RefillTokens {
    /// Each token with a serial number, by which the oldest is evicted.
    tokens: BTreeMap<Vec<u8>, (u64, Vec<u8>)>,
    count: u64,
}

impl RefillTokens {
    pub(super) fn insert(&mut self, key: Vec<u8>, token: &[u8]) {
        self.count += 1;
        self.tokens.insert(key, (self.count, token.to_vec()));
        if self.tokens.len() > REFILLS_MAX {
            let oldest = self.tokens.values().map(|(count, _)| *count).min();
            self.tokens.retain(|_, (count, _)| Some(*count) != oldest);
        }
    }

    pub(super) fn take(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        self.tokens.remove(key).map(|(_, token)| token)
    }

    /// Each key with its token.
    pub(super) fn all(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.tokens.iter().map(|(key, (_, token))| (key.clone(), token.clone())).collect()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.tokens.len() * REFILL_BYTES
    }
}

impl Connection {
    /// Writes the pending replies of a completed batch to the output.
    pub(super) async fn write_replies(&mut self) -> Result<(), Disconnect> {
        let Self { adapter, input, pending, failure, refills, output, .. } = self;
        let operation_at = |line: Range<usize>| match Line::parse(input.get(line)?).request {
            Ok(Request::Keyed(operation)) => Some(operation),
            _ => None,
        };
        let key_at = |start: usize, header: &Header| input.get(start..)?.get(header.key_range());
        let key_of_set = |entry: &PendingReply| match entry {
            PendingReply::Keyed { line, .. } => {
                operation_at(line.clone()).filter(Operation::is_plain_set).as_ref().and_then(key_of)
            }
            PendingReply::Packet { start, header, .. } if header.is_plain_set() => {
                key_at(*start, header).map(Cow::Borrowed)
            }
            _ => None,
        };
        let mut unstored: Vec<Cow<'_, [u8]>> = Vec::new();
        for entry in pending.drain(..) {
            let reply = match entry {
                PendingReply::Value { step } | PendingReply::Keyed { step, .. } | PendingReply::Packet { step, .. } => {
                    adapter.reply(step)
                }
                _ => Ok([None; 3]),
            };
            if reply.is_err_and(|refusal| refusal.code() == b"OOM") {
                unstored.extend(key_of_set(&entry));
            } else if !unstored.is_empty()
                && reply.is_ok()
                && let Some(key) = key_of_set(&entry)
            {
                // This later `set` has replaced the old value, so the key must not be deleted.
                unstored.retain(|other| *other != key);
            }
            match entry {
                PendingReply::Nothing => {}
                PendingReply::Bytes(bytes) => output.extend_from_slice(&bytes),
                PendingReply::Packet { start, header, .. } => match reply {
                    Ok([line, data, _]) => {
                        header.respond_to_keyed(key_at(start, &header).unwrap_or_default(), line, data, output)
                    }
                    Err(refusal) => binary::write_refusal(&header, refusal, output),
                },
                PendingReply::Line(line) => write_line(line.as_bytes(), output),
                PendingReply::Version => write_line(format!("VERSION {VERSION}").as_bytes(), output),
                PendingReply::Value { .. } => match reply {
                    Ok([line, data, _]) => line.into_iter().chain(data).for_each(|line| write_line(line, output)),
                    Err(refusal) if failure.is_none() => write_refusal(refusal, failure.insert(Vec::new())),
                    Err(_) => {}
                },
                PendingReply::End => output.extend_from_slice(failure.take().as_deref().unwrap_or(b"END\r\n")),
                PendingReply::Keyed { line, noreply, token, .. } => match reply {
                    Ok(_) if noreply => {}
                    Ok([None, ..]) => {
                        let read = operation_at(line).filter(|read| matches!(read.verb, Verb::Get | Verb::Debug));
                        read.and_then(|read| read.miss()).into_iter().for_each(|miss| write_line(&miss, output));
                    }
                    Ok([reply, data, token]) => {
                        reply.into_iter().chain(data).for_each(|line| write_line(line, output));
                        if let Some(token) = token
                            && let Some(key) = operation_at(line).as_ref().and_then(key_of)
                        {
                            refills.insert(key.into_owned(), token);
                        }
                    }
                    Err(refusal) => {
                        if !noreply {
                            write_refusal(refusal, output);
                        }
                        // Keep the token, because the client may retry its refill.
                        if let Some(token) = token
                            && let Some(key) = operation_at(line.clone()).as_ref().and_then(key_of)
                        {
                            refills.insert(key.into_owned(), &token);
                        }
                    }
                },
            }
        }
        if unstored.is_empty() {
            return Ok(());
        }
        adapter.clear();
        unstored.iter().for_each(|key| remove(adapter, key));
        adapter.complete().await
    }
}

fn write_line(line: &[u8], output: &mut Vec<u8>) {
    output.reserve(line.len() + 2);
    output.extend_from_slice(line);
    output.extend_from_slice(b"\r\n");
}

pub(super) fn write_refusal(refusal: Refusal<'_>, output: &mut Vec<u8>) {
    let line = match refusal.code() {
        b"NOAUTH" => "CLIENT_ERROR unauthenticated".to_owned(),
        b"WRONGPASS" => "CLIENT_ERROR authentication failure".to_owned(),
        b"WRONGTYPE" => "CLIENT_ERROR the key holds a Redis type other than a string".to_owned(),
        b"OOM" => "SERVER_ERROR out of memory storing object".to_owned(),
        b"CLIENT_ERROR" | b"NOPERM" => format!("CLIENT_ERROR {}", refusal.text()),
        _ => format!("SERVER_ERROR {}", refusal.text()),
    };
    write_line(line.as_bytes(), output);
}
