//! The greeting and the frames of a *link*, the connection between a sidecar and a member (ADR 0050).
//!
//! A frame is one byte for its kind, the payload's length in three bytes, and the payload. All numbers are big-endian.
//! Sidecars are not upgraded with the cluster, so nothing here may change. Both ends skip frames of unknown kinds.

use std::fmt;
use std::net::SocketAddr;

/// The first word of the greeting. To a member without support it is an unknown command, in every protocol.
pub const GREETING: &str = "RINGMASTER-SIDECAR";
/// The longest ticket that a member issues.
pub const TICKET_BYTES_MAX: usize = 4 << 20;
/// How much unanswered input a sidecar keeps, and so the most that [`Begin`] can declare as in doubt.
pub const DOUBTFUL_BYTES_MAX: usize = 256 << 10;
/// The most bytes that either end puts into one frame of a [stream](Kind::is_stream).
pub const CHUNK_BYTES_MAX: usize = 64 << 10;
const HEADER_BYTES: usize = 4;
const VERSION: &str = "1";

/// The line with which a sidecar opens a link. A member that accepts it answers [`Kind::Welcome`]. One that cannot
/// accept it now closes the connection. Any other answer means that the member does not support frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Greeting {
    pub purpose: Purpose,
    /// The address at which the application reaches the sidecar.
    pub address: SocketAddr,
    /// How many [nodes](crate::nodes) a cluster client is shown, or 0 if the member is to choose. `None` if the sidecar
    /// does not listen at their addresses.
    pub nodes: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A new connection, or one whose member was lost.
    Serve,
    /// A connection whose member has sent [`Kind::Move`] or [`Kind::Suggest`].
    Move,
    /// The link carries only [`Kind::Members`].
    Watch,
}

impl Purpose {
    fn word(self) -> &'static str {
        match self {
            Self::Serve => "serve",
            Self::Move => "move",
            Self::Watch => "watch",
        }
    }
}

impl Greeting {
    #[must_use]
    pub fn new(purpose: Purpose, address: SocketAddr) -> Self {
        Self { purpose, address, nodes: None }
    }

    /// Parses the words of a line. `None` if it is not a greeting of this version.
    #[must_use]
    pub fn parse(words: &[&[u8]]) -> Option<Self> {
        let [first, version, purpose, address, rest @ ..] = words else { return None };
        let mut purposes = [Purpose::Serve, Purpose::Move, Purpose::Watch].into_iter();
        (*first == GREETING.as_bytes() && *version == VERSION.as_bytes()).then_some(())?;
        let purpose = purposes.find(|known| known.word().as_bytes() == *purpose)?;
        let nodes = rest.first().and_then(|nodes| std::str::from_utf8(nodes).ok()?.parse().ok());
        Some(Self { purpose, address: std::str::from_utf8(address).ok()?.parse().ok()?, nodes })
    }
}

impl fmt::Display for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes.map(|nodes| format!(" {nodes}")).unwrap_or_default();
        write!(f, "{GREETING} {VERSION} {} {}{nodes}\r\n", self.purpose.word(), self.address)
    }
}

/// The kinds of frame. A frame has no payload unless one is named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// From the member, first: eight bytes that identify its process. If it was to choose the number of nodes, one
    /// more byte has that number.
    Welcome = 1,
    /// From the sidecar, before any frame but `Identity`: a [`Begin`].
    Begin = 2,
    /// Bytes from or for the application.
    Data = 3,
    /// From the member: in eight bytes, how much of the link's input is answered by the `Data` so far. After
    /// `Receipts`, the sidecar repeats the last one ahead of further input.
    Ack = 4,
    /// From the member: the ticket that belongs to the next `Ack`, and to later ones.
    Ticket = 5,
    /// From the member: close the application's connection.
    End = 6,
    Ping = 7,
    Pong = 8,
    /// From the member: open a link to another member.
    Move = 9,
    /// From the sidecar: that link is open.
    Ready = 10,
    /// From the member: the ticket with which to continue on that link. No `Data` follows.
    Handover = 11,
    /// From the sidecar, after `Handover`: no `Data` follows.
    Stop = 12,
    /// From the member, after `Handover`: input that it has not executed. An empty frame is the last.
    Return = 13,
    /// Bytes from the former member, which the sidecar passes to the next one. An empty frame is the last.
    Carry = 14,
    /// From the next member: the sidecar shuts down its sending side of the former link.
    Release = 15,
    /// From the member, twice a second: the processes that serve clients, eight bytes each. Empty if unchanged.
    Members = 16,
    /// From the member, with each `Ticket`: one byte, 1 if the application expects messages or invalidations.
    Listens = 17,
    /// From the member, with each `Members` that is not empty: those of its processes that are retired, and send a
    /// frame on every link at least twice a second.
    Retired = 18,
    /// From the sidecar, first: an [`Identity`].
    Identity = 19,
    /// From the member: in eight bytes, the offset in the link's input from which on writes leave receipts.
    Receipts = 20,
    /// From the member: a [`Suggestion`]. The sidecar may open a link to that member, and answer `Ready`. An empty frame
    /// after `Ready` means that the session stays, and that link is not needed.
    Suggest = 21,
}

impl Kind {
    /// Sorted by number.
    const ALL: [Self; 21] = [
        Self::Welcome,
        Self::Begin,
        Self::Data,
        Self::Ack,
        Self::Ticket,
        Self::End,
        Self::Ping,
        Self::Pong,
        Self::Move,
        Self::Ready,
        Self::Handover,
        Self::Stop,
        Self::Return,
        Self::Carry,
        Self::Release,
        Self::Members,
        Self::Listens,
        Self::Retired,
        Self::Identity,
        Self::Receipts,
        Self::Suggest,
    ];

    /// Whether only the bytes matter, and not how they are split into frames.
    fn is_stream(self) -> bool {
        matches!(self, Self::Data | Self::Return | Self::Carry)
    }

    /// Appends one frame, or as many as a stream's bytes need.
    pub fn encode(self, payload: &[u8], output: &mut Vec<u8>) {
        if self.is_stream() && payload.len() > CHUNK_BYTES_MAX {
            return payload.chunks(CHUNK_BYTES_MAX).for_each(|chunk| self.encode(chunk, output));
        }
        output.reserve(HEADER_BYTES + payload.len());
        output.extend_from_slice(&self.header(payload));
        output.extend_from_slice(payload);
    }

    /// The bytes that precede `payload` in one frame.
    #[must_use]
    pub fn header(self, payload: &[u8]) -> [u8; HEADER_BYTES] {
        let [.., high, middle, low] = payload.len().to_be_bytes();
        [self as u8, high, middle, low]
    }
}

/// The payload of [`Kind::Begin`]: `doubtful_bytes` in four bytes, `has_former` in one, and the ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Begin<'a> {
    /// How much of the first input a lost member may have executed.
    pub doubtful_bytes: usize,
    /// The link to a former member is open, so [`Kind::Carry`] frames follow.
    pub has_former: bool,
    /// Empty for a session without state.
    pub ticket: &'a [u8],
}

impl<'a> Begin<'a> {
    const BYTES_MAX: usize = 5 + TICKET_BYTES_MAX;

    #[must_use]
    pub fn parse(payload: &'a [u8]) -> Option<Self> {
        let (doubtful_bytes, [has_former, ticket @ ..]) = payload.split_first_chunk()? else { return None };
        let doubtful_bytes = usize::try_from(u32::from_be_bytes(*doubtful_bytes)).ok()?;
        (doubtful_bytes <= DOUBTFUL_BYTES_MAX).then_some(Self { doubtful_bytes, has_former: *has_former != 0, ticket })
    }

    #[must_use]
    pub fn payload(self) -> Vec<u8> {
        let doubtful_bytes = u32::try_from(self.doubtful_bytes).unwrap_or(u32::MAX);
        [&doubtful_bytes.to_be_bytes()[..], &[self.has_former.into()], self.ticket].concat()
    }
}

/// The payload of [`Kind::Identity`], which names the requests of a link (ADR 0053): the fields in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub session: [u8; 16],
    /// How many links have been lost with unanswered input of this session.
    pub attempt: u32,
    /// Where in the session's input that of this link begins.
    pub offset: u64,
    /// The input in doubt was first sent at most this long ago.
    pub age_ms: u64,
    /// Its first request has waited for at most this long, since the replies before it.
    pub wait_ms: u64,
    /// Each member that got the input in doubt had sent [`Kind::Receipts`] for it.
    pub has_receipts: bool,
}

impl Identity {
    #[must_use]
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (&session, rest) = payload.split_first_chunk()?;
        let (&attempt, rest) = rest.split_first_chunk()?;
        let (&offset, rest) = rest.split_first_chunk()?;
        let (&age_ms, rest) = rest.split_first_chunk()?;
        let (&wait_ms, [has_receipts, ..]) = rest.split_first_chunk()? else { return None };
        let [offset, age_ms, wait_ms] = [offset, age_ms, wait_ms].map(u64::from_be_bytes);
        let attempt = u32::from_be_bytes(attempt);
        Some(Self { session, attempt, offset, age_ms, wait_ms, has_receipts: *has_receipts != 0 })
    }

    #[must_use]
    pub fn payload(self) -> Vec<u8> {
        let Self { session, attempt, offset, age_ms, wait_ms, has_receipts } = self;
        let numbers = [offset, age_ms, wait_ms].map(u64::to_be_bytes);
        [&session[..], &attempt.to_be_bytes(), numbers.as_flattened(), &[has_receipts.into()]].concat()
    }
}

/// The payload of [`Kind::Suggest`]: the member that executes the session's requests. The fields are in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suggestion {
    /// As in that member's [`Kind::Welcome`].
    pub process: u64,
    pub port: u16,
    pub host: String,
}

impl Suggestion {
    #[must_use]
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (&process, rest) = payload.split_first_chunk()?;
        let (&port, host) = rest.split_first_chunk()?;
        let host = std::str::from_utf8(host).ok()?.to_owned();
        Some(Self { process: u64::from_be_bytes(process), port: u16::from_be_bytes(port), host })
    }

    #[must_use]
    pub fn payload(&self) -> Vec<u8> {
        [&self.process.to_be_bytes()[..], &self.port.to_be_bytes(), self.host.as_bytes()].concat()
    }
}

/// Reads the payload of [`Kind::Welcome`], [`Kind::Ack`] or [`Kind::Receipts`].
///
/// # Errors
/// The payload is too short.
pub fn number(payload: &[u8]) -> Result<u64, InvalidFrame> {
    payload.first_chunk().copied().map(u64::from_be_bytes).ok_or(InvalidFrame)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a frame is too long, too short or out of place")]
pub struct InvalidFrame;

impl From<InvalidFrame> for std::io::Error {
    fn from(error: InvalidFrame) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Splits the bytes of one direction into frames. It holds only what has arrived of a frame that is not a stream's.
#[derive(Debug)]
pub struct Decoder {
    /// The longest payload of such a frame.
    pub bytes_max: usize,
    /// A longer [`Kind::Ticket`] is skipped, and passed on without its payload.
    pub ticket_bytes_max: usize,
    /// The current frame's kind, and how many of its bytes are still to come. `None` while `partial` is a header.
    current: Option<(Option<Kind>, usize)>,
    partial: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { bytes_max: Begin::BYTES_MAX, ticket_bytes_max: TICKET_BYTES_MAX, current: None, partial: Vec::new() }
    }
}

impl Decoder {
    /// Consumes `bytes`, and passes each complete frame to `handle`. A stream's bytes are passed as they arrive.
    ///
    /// # Errors
    /// A frame is too long, or `handle` has refused it. The link cannot be used any more.
    pub fn feed(
        &mut self,
        mut bytes: &[u8],
        mut handle: impl FnMut(Kind, &[u8]) -> Result<(), InvalidFrame>,
    ) -> Result<(), InvalidFrame> {
        while !bytes.is_empty() {
            let (kind, missing) = match self.current.take() {
                Some(current) => current,
                None => match self.take_header(&mut bytes) {
                    None => break,
                    Some((Some(kind), len)) if !kind.is_stream() && len > self.bytes_max => return Err(InvalidFrame),
                    Some((Some(Kind::Ticket), len)) if len > self.ticket_bytes_max => {
                        handle(Kind::Ticket, &[])?;
                        (None, len)
                    }
                    Some(header) => header,
                },
            };
            let (piece, rest) = bytes.split_at(missing.min(bytes.len()));
            bytes = rest;
            let is_last = piece.len() == missing;
            self.current = (!is_last).then_some((kind, missing - piece.len()));
            match kind {
                None => {}
                Some(_) if !is_last && piece.is_empty() => {}
                Some(kind) if kind.is_stream() || is_last && self.partial.is_empty() => handle(kind, piece)?,
                Some(kind) => {
                    self.partial.extend_from_slice(piece);
                    if is_last {
                        handle(kind, &std::mem::take(&mut self.partial))?;
                    }
                }
            }
        }
        Ok(())
    }

    #[must_use]
    pub fn is_between_frames(&self) -> bool {
        self.current.is_none() && self.partial.is_empty()
    }

    /// A ticket counts in full from its header on.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        let announced = if let Some((Some(Kind::Ticket), missing)) = self.current { missing } else { 0 };
        self.partial.capacity().max(self.partial.len() + announced)
    }

    fn take_header(&mut self, bytes: &mut &[u8]) -> Option<(Option<Kind>, usize)> {
        let (start, rest) = bytes.split_at((HEADER_BYTES - self.partial.len()).min(bytes.len()));
        *bytes = rest;
        let [kind, high, middle, low] = <[u8; HEADER_BYTES]>::try_from(start).ok().or_else(|| {
            self.partial.extend_from_slice(start);
            self.partial.first_chunk().copied().inspect(|_| self.partial.clear())
        })?;
        let kind = usize::from(kind).checked_sub(1).and_then(|index| Kind::ALL.get(index)).copied();
        Some((kind, usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Adjacent pieces of one stream are joined, since their boundaries mean nothing.
    fn record(frames: &mut Vec<(Kind, Vec<u8>)>, kind: Kind, payload: &[u8]) {
        match frames.last_mut() {
            Some((last, bytes)) if *last == kind && kind.is_stream() && !bytes.is_empty() && !payload.is_empty() => {
                bytes.extend_from_slice(payload);
            }
            _ => frames.push((kind, payload.to_vec())),
        }
    }

    proptest! {
        #[test]
        fn frames_arrive_whole_however_the_bytes_are_split(
            sent in prop::collection::vec((0..22_u8, prop::collection::vec(any::<u8>(), 0..12)), 0..12),
            step in 1..20_usize,
        ) {
            let mut wire = Vec::new();
            let mut expected = Vec::new();
            let mut received = Vec::new();
            for (number, payload) in &sent {
                wire.extend([*number, 0, 0, payload.len() as u8].iter().chain(payload));
                if let Some(kind) = Kind::ALL.into_iter().find(|kind| *kind as u8 == *number) {
                    record(&mut expected, kind, payload);
                }
            }
            let mut decoder = Decoder::default();
            for bytes in wire.chunks(step) {
                let fed = decoder.feed(bytes, |kind, payload| {
                    record(&mut received, kind, payload);
                    Ok(())
                });
                prop_assert_eq!(fed, Ok(()));
            }
            prop_assert!(decoder.is_between_frames());
            prop_assert_eq!(received, expected);
        }
    }

    #[test]
    fn the_bytes_of_version_1_stay_the_same() {
        let greeting = Greeting::new(Purpose::Move, "[::1]:6379".parse().unwrap());
        assert_eq!(greeting.to_string(), "RINGMASTER-SIDECAR 1 move [::1]:6379\r\n");
        assert_eq!(Greeting::parse(&[b"RINGMASTER-SIDECAR", b"1", b"move", b"[::1]:6379"]), Some(greeting));
        let greeting = Greeting { nodes: Some(12), ..greeting };
        assert_eq!(greeting.to_string(), "RINGMASTER-SIDECAR 1 move [::1]:6379 12\r\n");
        assert_eq!(Greeting::parse(&[b"RINGMASTER-SIDECAR", b"1", b"move", b"[::1]:6379", b"12"]), Some(greeting));
        let begin = Begin { doubtful_bytes: 258, has_former: true, ticket: b"t" };
        let mut wire = Vec::new();
        Kind::Begin.encode(&begin.payload(), &mut wire);
        assert_eq!(wire, b"\x02\x00\x00\x06\x00\x00\x01\x02\x01t");
        assert_eq!(Begin::parse(&wire[HEADER_BYTES..]), Some(begin));
        let identity = Identity {
            session: *b"0123456789abcdef",
            attempt: 1,
            offset: 2,
            age_ms: 3,
            wait_ms: 4,
            has_receipts: true,
        };
        assert_eq!(
            identity.payload(),
            b"0123456789abcdef\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\x01"
        );
        assert_eq!(Identity::parse(&identity.payload()), Some(identity));
        let suggestion = Suggestion { process: 1, port: 258, host: "host".to_owned() };
        assert_eq!(suggestion.payload(), b"\0\0\0\0\0\0\0\x01\x01\x02host");
        let names: Vec<String> = Kind::ALL.iter().map(|kind| format!("{}{kind:?}", *kind as u8)).collect();
        assert_eq!(
            names.join(" "),
            "1Welcome 2Begin 3Data 4Ack 5Ticket 6End 7Ping 8Pong 9Move 10Ready 11Handover 12Stop 13Return 14Carry \
             15Release 16Members 17Listens 18Retired 19Identity 20Receipts 21Suggest"
        );
    }

    #[test]
    fn a_frame_that_is_too_long_is_refused_at_its_header() {
        assert_eq!(Decoder::default().feed(b"\x02\x50\x00\x00", |_, _| Ok(())), Err(InvalidFrame));
        assert_eq!(Begin::parse(b"\x00\x04\x00\x01\x00"), None);
    }
}
