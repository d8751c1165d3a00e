//! Encodes requests in RESP, and counts the replies to expect. Also splits encoded requests again.

use ringmaster_engine::{ParseLimits, ParseStatus, RequestParser};
use serde::{Deserialize, Serialize};

/// Enough for the header and the line ends of an argument.
const FRAME_BYTES: usize = 16;

pub(crate) fn write_request(args: &[&[u8]], wire: &mut Vec<u8>) {
    wire.reserve(args.iter().map(|arg| arg.len() + FRAME_BYTES).sum::<usize>() + FRAME_BYTES);
    write_header(b'*', args.len(), wire);
    for arg in args {
        write_header(b'$', arg.len(), wire);
        wire.extend_from_slice(arg);
        wire.extend_from_slice(b"\r\n");
    }
}

fn write_header(kind: u8, count: usize, wire: &mut Vec<u8>) {
    wire.push(kind);
    wire.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
    wire.extend_from_slice(b"\r\n");
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Requests {
    wire: Vec<u8>,
    replies: usize,
}

impl Requests {
    pub(crate) fn add(&mut self, args: &[&[u8]]) {
        self.add_unanswered(args);
        self.replies = self.replies.saturating_add(1);
    }

    /// Adds a request that gets no reply.
    pub(crate) fn add_unanswered(&mut self, args: &[&[u8]]) {
        write_request(args, &mut self.wire);
    }

    /// Appends `others`, unless these requests already end with the same bytes: some clients authenticate over and
    /// over.
    pub(crate) fn append(&mut self, others: Self) {
        if self.wire.ends_with(&others.wire) {
            return;
        }
        self.wire.extend_from_slice(&others.wire);
        self.replies = self.replies.saturating_add(others.replies);
    }

    pub(crate) fn wire(&self) -> &[u8] {
        &self.wire
    }

    pub(crate) fn replies(&self) -> usize {
        self.replies
    }
}

/// The offset and the arguments of each complete request at the start of `bytes`.
pub(crate) fn split_requests(bytes: &[u8]) -> impl Iterator<Item = (u64, Vec<Vec<u8>>)> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let rest = bytes.get(offset..)?;
        let mut parser = RequestParser::new();
        let Ok(ParseStatus::Complete { consumed }) = parser.advance(rest, &ParseLimits::AUTHENTICATED) else {
            return None;
        };
        offset += consumed;
        Some(((offset - consumed) as u64, parser.args(rest).map(<[u8]>::to_vec).collect()))
    })
}
