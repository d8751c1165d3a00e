//! Names the requests of a sidecar's session, so that each write runs once however often it is offered (ADR 0053).
//!
//! The member that has the link names a request. If another member executes it, the name goes ahead of it as a marker.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ringmaster_engine::{Flags, RequestName, UnixMs, lookup};
use ringmaster_replica::Mono;
use ringmaster_ring::{Acks, Feature, Ring};
use ringmaster_sidecar::frames::{DOUBTFUL_BYTES_MAX, Identity};

use crate::net::input::Input;
use crate::net::link::Link;
use crate::state::following::follows;

/// Begins a marker, which names the following request or transaction on a forwarded connection, and gets no reply. The
/// name is part of the same word, since a second word would be hashed like a key.
pub(crate) const NEXT_NAME: &[u8] = b"NEXTNAME";
const MARKER_HEAD: &[u8] = b"*1\r\n$57\r\nNEXTNAME";
/// By how much the wall clocks of two members may differ.
const CLOCK_MARGIN_MS: u64 = 1_000;

/// Offsets count the link's input, as the sidecar has sent it.
pub(crate) struct Naming {
    link: Rc<Link>,
    identity: Identity,
    /// When the first request in doubt may have begun to wait.
    pub(crate) waits_since: Mono,
    in_doubt_since: UnixMs,
    /// The requests that begin before this offset are in doubt.
    doubt_end: Cell<u64>,
    /// The last of those requests has blocked, so no earlier attempt has executed it.
    has_waited: Cell<bool>,
}

/// Whether the writes that a session begins now leave receipts that survive a crash.
pub(crate) fn keeps_receipts(ring: &Ring) -> bool {
    ring.has(Feature::Receipts) && ring.settings.acks == Acks::InSync && !follows(ring)
}

/// Whether the input's current request may write.
pub(crate) fn may_write(input: &Input) -> bool {
    let spec = input.args().next().and_then(lookup);
    spec.is_some_and(|spec| spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::SCRIPT) || spec.name == "exec")
}

impl Naming {
    /// `None` if the sidecar does not name its requests. The sidecar has measured its ages after `welcomed`, when this
    /// member sent `Welcome`. The present time would be wrong if this member was paused since.
    pub(crate) fn new(link: &Rc<Link>, welcomed: (Mono, UnixMs)) -> Option<Self> {
        let identity = link.identity()?;
        let (now, UnixMs(wall_ms)) = welcomed;
        Some(Self {
            link: Rc::clone(link),
            identity,
            waits_since: now.minus(Duration::from_millis(identity.wait_ms)),
            in_doubt_since: UnixMs(wall_ms.saturating_sub(identity.age_ms).saturating_sub(CLOCK_MARGIN_MS)),
            doubt_end: Cell::default(),
            has_waited: Cell::default(),
        })
    }

    /// Whether each write in doubt has left a receipt, if it was executed, and this member can look for it.
    pub(crate) fn has_receipts(&self) -> bool {
        self.identity.has_receipts && self.link.receipts_from() == Some(0)
    }

    /// Puts the request at `offset` in doubt, and all before it.
    pub(crate) fn doubt_through(&self, offset: u64) {
        self.doubt_end.set(offset + 1);
    }

    /// The name of the request at `offset`, if it needs one. `is_followed` says whether more input has arrived.
    pub(crate) fn name(&self, offset: u64, may_write: bool, is_followed: bool) -> Option<RequestName> {
        let is_in_doubt = offset < self.doubt_end.get();
        if !(may_write || is_in_doubt) || offset < self.link.receipts_from()? {
            return None;
        }
        let unanswered_bytes = offset.saturating_sub(self.link.answered()).min(DOUBTFUL_BYTES_MAX as u64);
        Some(RequestName {
            session: self.identity.session,
            attempt: self.identity.attempt,
            offset: self.identity.offset.wrapping_add(offset),
            unanswered_bytes,
            in_doubt_since: is_in_doubt.then_some(self.in_doubt_since),
            is_pipelined: is_followed || unanswered_bytes > 0,
            ..RequestName::default()
        })
    }

    /// Records that the request at `offset` has blocked at its primary.
    pub(crate) fn record_wait(&self, offset: u64) {
        self.has_waited.update(|has_waited| has_waited || offset + 1 == self.doubt_end.get());
    }

    /// Whether the input from `offset` on may go to another member as new input.
    pub(super) fn is_certain_from(&self, offset: u64) -> bool {
        offset + u64::from(self.has_waited.get()) >= self.doubt_end.get()
    }
}

pub(crate) fn write_marker(name: &RequestName, out: &mut Vec<u8>) {
    let RequestName { session, attempt, offset, part, unanswered_bytes, in_doubt_since, is_pipelined, has_lost_watch } =
        *name;
    out.extend_from_slice(MARKER_HEAD);
    out.extend_from_slice(&session);
    [attempt, part].iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    let since = in_doubt_since.unwrap_or_default().0;
    [offset, unanswered_bytes, since].iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    let flags = u8::from(in_doubt_since.is_some()) | u8::from(is_pipelined) << 1 | u8::from(has_lost_watch) << 2;
    out.extend_from_slice(&[flags, b'\r', b'\n']);
}

/// Reads the word of a marker.
pub(crate) fn read_name(word: &[u8]) -> Option<RequestName> {
    let (&session, rest) = word.strip_prefix(NEXT_NAME)?.split_first_chunk()?;
    let (short, rest) = rest.split_at_checked(8)?;
    let ((&[attempt, part], _), (&[offset, unanswered_bytes, since], &[flags])) = (short.as_chunks(), rest.as_chunks())
    else {
        return None;
    };
    Some(RequestName {
        session,
        attempt: u32::from_le_bytes(attempt),
        offset: u64::from_le_bytes(offset),
        part: u32::from_le_bytes(part),
        unanswered_bytes: u64::from_le_bytes(unanswered_bytes),
        in_doubt_since: (flags & 1 != 0).then_some(UnixMs(u64::from_le_bytes(since))),
        is_pipelined: flags & 2 != 0,
        has_lost_watch: flags & 4 != 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::requests::Requests;

    #[test]
    fn a_marker_is_a_request_that_holds_its_name() {
        let plain = RequestName {
            session: [1; 16],
            attempt: 2,
            offset: 3,
            part: 4,
            unanswered_bytes: 5,
            ..RequestName::default()
        };
        for name in [
            RequestName { in_doubt_since: Some(UnixMs(6)), ..plain },
            RequestName { is_pipelined: true, ..plain },
            RequestName { has_lost_watch: true, ..plain },
        ] {
            let mut marker = Vec::new();
            write_marker(&name, &mut marker);
            let word = &marker[MARKER_HEAD.len() - NEXT_NAME.len()..marker.len() - 2];
            let mut request = Requests::default();
            request.add(&[word]);
            assert_eq!((request.wire(), read_name(word)), (&marker[..], Some(name)));
            assert!((0..word.len()).all(|len| read_name(&word[..len]).is_none()));
        }
    }
}
