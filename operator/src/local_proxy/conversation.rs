//! Tracks the RESP traffic between a client and a member, to decide whether the connection can move to another member.
//!
//! The traffic is only observed. Anything that is not understood, such as TLS or inline commands, pins the client to
//! its member.

use std::collections::VecDeque;

use ringmaster_ring::frames::ReplyFramer;

/// How much of the start of each message is stored. Setup requests are shorter than this.
const HEAD_BYTES_MAX: usize = 4 << 10;
/// The most setup requests (such as `AUTH` or `SELECT`) that are stored.
const SETUP_REQUESTS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Conversation {
    requests: Messages,
    replies: Messages,
    /// The requests that await a reply. Only setup requests have their bytes stored.
    pending: VecDeque<Option<Vec<u8>>>,
    /// The successful requests that set up the connection.
    setup_requests: Vec<Vec<u8>>,
    in_transaction: bool,
    watches_keys: bool,
    /// The member holds state for this client that cannot be recreated elsewhere.
    is_pinned: bool,
}

impl Conversation {
    pub(super) fn record_requests(&mut self, bytes: &[u8]) {
        if self.is_pinned {
            return;
        }
        match self.requests.feed(bytes) {
            Some(heads) => heads.into_iter().for_each(|head| self.record_request(head)),
            None => self.is_pinned = true,
        }
    }

    pub(super) fn record_replies(&mut self, bytes: &[u8]) {
        if self.is_pinned {
            return;
        }
        let Some(heads) = self.replies.feed(bytes) else { return self.is_pinned = true };
        for head in heads {
            match self.pending.pop_front() {
                Some(request) => self.setup_requests.extend(request.filter(|_| !is_error(&head))),
                None => self.is_pinned = true,
            }
        }
        self.is_pinned |= self.setup_requests.len() > SETUP_REQUESTS_MAX;
    }

    /// The requests to replay on another member to move the connection there. `None` while it cannot be moved.
    pub(super) fn setup_requests(&self) -> Option<&[Vec<u8>]> {
        let is_busy = !self.pending.is_empty() || self.requests.is_mid_message() || self.replies.is_mid_message();
        (!(is_busy || self.in_transaction || self.watches_keys || self.is_pinned)).then_some(&self.setup_requests)
    }

    fn record_request(&mut self, head: Vec<u8>) {
        // In RESP, each argument follows a line with its length.
        let mut words = head.split(|byte| *byte == b'\n').skip(2).step_by(2);
        let [name, sub] = [(); 2].map(|()| words.next().unwrap_or_default().trim_ascii().to_ascii_lowercase());
        let mut is_setup = false;
        match (name.as_slice(), sub.as_slice()) {
            (b"auth" | b"hello" | b"select" | b"readonly" | b"readwrite", _)
            | (b"client", b"setname" | b"setinfo" | b"no-evict" | b"no-touch") => is_setup = true,
            (b"multi", _) => self.in_transaction = true,
            (b"exec" | b"discard", _) if self.in_transaction => {
                (self.in_transaction, self.watches_keys) = (false, false)
            }
            (b"watch", _) => self.watches_keys = true,
            (b"unwatch", _) if !self.in_transaction => self.watches_keys = false,
            (b"monitor" | b"reset", _) | (b"client", b"reply" | b"tracking") => self.is_pinned = true,
            _ => self.is_pinned |= name.ends_with(b"subscribe"),
        }
        self.is_pinned |= is_setup && (self.in_transaction || head.len() >= HEAD_BYTES_MAX);
        self.pending.push_back(is_setup.then_some(head));
    }
}

pub(super) fn is_error(reply: &[u8]) -> bool {
    matches!(reply.first(), Some(b'-' | b'!'))
}

/// Splits the bytes of one direction into messages.
#[derive(Debug, Default)]
pub(super) struct Messages {
    frames: ReplyFramer,
    /// An incomplete line.
    rest: Vec<u8>,
    /// The start of the current message.
    head: Vec<u8>,
}

impl Messages {
    /// Consumes `bytes`, and returns the start of each message that they complete. `None` if they are not RESP.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
        self.rest.extend_from_slice(bytes);
        let (mut heads, mut rest) = (Vec::new(), self.rest.as_slice());
        while let Some(piece) = self.frames.next(rest).ok()? {
            let (own, behind) = rest.split_at_checked(piece.len)?;
            self.head.extend(own.iter().take(HEAD_BYTES_MAX.saturating_sub(self.head.len())));
            if piece.ends {
                heads.push(std::mem::take(&mut self.head));
            }
            rest = behind;
        }
        self.rest = rest.to_vec();
        (self.rest.len() <= HEAD_BYTES_MAX).then_some(heads)
    }

    fn is_mid_message(&self) -> bool {
        !self.rest.is_empty() || !self.head.is_empty()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::local_proxy) fn request(line: &str) -> Vec<u8> {
        redis::cmd(line.split(' ').next().unwrap())
            .arg(line.split(' ').skip(1).collect::<Vec<_>>())
            .get_packed_command()
    }

    /// Feeds the bytes one at a time, and checks that the connection cannot move before the last one.
    fn after(exchanges: &[(&str, &str)]) -> Option<Vec<Vec<u8>>> {
        let mut conversation = Conversation::default();
        for (line, reply) in exchanges {
            for byte in request(line) {
                conversation.record_requests(&[byte]);
                assert_eq!(conversation.setup_requests(), None);
            }
            for byte in reply.bytes() {
                assert_eq!(conversation.setup_requests(), None);
                conversation.record_replies(&[byte]);
            }
        }
        conversation.setup_requests().map(<[_]>::to_vec)
    }

    const OK: &str = "+OK\r\n";

    #[test]
    fn only_successful_setup_requests_are_replayed() {
        let exchanges = [
            ("AUTH wrong", "-WRONGPASS\r\n"),
            ("HELLO 3 AUTH shop right", "%1\r\n+proto\r\n:3\r\n"),
            ("SET auth hello", OK),
            ("client SetName shop", OK),
            ("WATCH a", OK),
            ("MULTI", OK),
            ("EXEC", "*0\r\n"),
        ];
        assert_eq!(after(&exchanges), Some(vec![request(exchanges[1].0), request(exchanges[3].0)]));
    }

    #[test]
    fn state_on_the_member_pins_the_client() {
        for lines in
            [&["MULTI"][..], &["WATCH a", "EXEC"], &["PSUBSCRIBE *"], &["MONITOR"], &["MULTI", "SELECT 0", "EXEC"]]
        {
            assert_eq!(after(&lines.iter().map(|line| (*line, OK)).collect::<Vec<_>>()), None, "{lines:?}");
        }
        for unknown in [&b"PING\r\n"[..], b"\x16\x03\x01\n"] {
            let mut conversation = Conversation::default();
            conversation.record_requests(unknown);
            conversation.record_replies(OK.as_bytes());
            assert_eq!(conversation.setup_requests(), None);
        }
    }
}
