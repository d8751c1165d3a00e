//! A command or transaction for one server of the source, and how its reply is adapted for the client.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmaster_engine::{Protocol, ReplyBuf};
use ringmaster_ring::Slot;

use super::cursor::{Cursor, page};
use crate::net::requests::Requests;
use crate::proxy::merge::{array, elements, number};

pub(crate) const NEEDS_ONE_SHARD: &str = "ERR with several shards here or at the source, SWAPDB and transactions with \
    commands on all keys or on functions are not available until the cut-over";

#[derive(Debug, Default)]
pub(crate) struct Request {
    /// The commands to send. Only the last one's reply goes to the client.
    pub(crate) commands: Requests,
    /// The slot that selects the server. `None` stands for the first slot.
    pub(crate) slot: Option<Slot>,
    pub(crate) keys: BTreeSet<Box<[u8]>>,
    /// The request may write, so it must not be executed twice.
    pub(crate) writes: bool,
    /// A script can reply with any error, including one that looks like a redirection.
    pub(crate) is_script: bool,
    /// The user as whom the source must execute the request, if not the Secret's.
    pub(crate) user: Option<Box<[u8]>>,
    pub(crate) needs_one_shard: bool,
    /// The request may change the connection's database.
    pub(crate) selects: bool,
    pub(crate) blocks_for: Option<Duration>,
    pub(crate) watch: Watch,
    pub(crate) edit: Edit,
}

/// A request's role in a WATCH transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Watch {
    #[default]
    Unrelated,
    First,
    Further,
    WatchedExec,
    UnwatchedExec,
}

#[derive(Debug, Default)]
pub(crate) enum Edit {
    #[default]
    Keep,
    MarkCursor,
    Add(usize),
    /// One edit for each element of the client's array.
    Elements(Vec<Edit>),
    /// An element that this member has computed itself.
    Insert(Vec<u8>),
}

impl Request {
    pub(super) fn read(slot: Slot, args: &[&[u8]]) -> Self {
        let mut request = Self { slot: Some(slot), ..Self::default() };
        request.commands.add(args);
        request
    }

    pub(super) fn write(slot: Slot, args: &[&[u8]]) -> Self {
        Self { writes: true, ..Self::read(slot, args) }
    }

    /// Whether the request neither changes nor depends on the state of its connection.
    pub(super) fn may_be_pipelined(&self) -> bool {
        !self.selects && self.blocks_for.is_none() && matches!(self.watch, Watch::Unrelated | Watch::UnwatchedExec)
    }
}

impl Edit {
    pub(super) fn apply(&self, reply: Vec<u8>) -> Vec<u8> {
        match self {
            Self::MarkCursor => {
                page(&reply).map(|(position, found)| Cursor { shard: 0, position }.reply(found)).unwrap_or(reply)
            }
            Self::Add(more) if reply.starts_with(b":") => integer(number(&reply).saturating_add_unsigned(*more as u64)),
            Self::Elements(edits) if reply.starts_with(b"*") && !is_null(&reply) => {
                let mut given = elements(&reply).into_iter();
                let edited = edits.iter().filter_map(|edit| match edit {
                    Self::Insert(own) => Some(own.clone()),
                    edit => Some(edit.apply(given.next()?.to_vec())),
                });
                array(&edited.collect::<Vec<_>>())
            }
            _ => reply,
        }
    }
}

pub(crate) fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

pub(super) fn encode(protocol: Protocol, write: impl FnOnce(&mut ReplyBuf)) -> Vec<u8> {
    let mut reply = ReplyBuf::new(protocol);
    write(&mut reply);
    reply.take()
}

pub(crate) fn error(text: &str) -> Vec<u8> {
    encode(Protocol::Resp2, |reply| reply.error(text))
}

pub(super) fn bulk(bytes: &[u8]) -> Vec<u8> {
    encode(Protocol::Resp2, |reply| reply.bulk(bytes))
}

pub(super) fn integer(value: i64) -> Vec<u8> {
    encode(Protocol::Resp2, |reply| reply.integer(value))
}
