//! The changes that a record makes to a shard's table of receipts, and their bytes.

use ringmaster_ring::SlotRange;

use super::{op, take_bytes, take_range, take_varint, write_bytes, write_range, write_varint};
use crate::time::UnixMs;

/// Identifies the requests of one connection to a sidecar, which picks it at random.
pub type SessionId = [u8; 16];

/// The proof that a request was executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Receipt<'a> {
    pub(crate) session: SessionId,
    pub(crate) attempt: u32,
    pub(crate) offset: u64,
    pub(crate) part: u32,
    /// How many bytes of input before `offset` may still be offered again. Earlier requests need no receipts.
    pub(crate) unanswered_bytes: u64,
    /// Empty if the reply was too long.
    pub(crate) reply: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReceiptChange<'a> {
    /// Adds a receipt, and raises its session's fence to its attempt.
    Add(Receipt<'a>),
    /// Refuses the session's requests of earlier attempts from now on.
    Fence { session: SessionId, attempt: u32 },
    /// Receipts for these slots may be missing, if their requests ran until this time. A horizon for all slots replaces
    /// every earlier one.
    Horizon { slots: SlotRange, at: UnixMs },
}

impl<'a> ReceiptChange<'a> {
    /// The part that a slot takes along to another shard.
    pub(crate) fn fence(self) -> Option<Self> {
        match self {
            Self::Add(Receipt { session, attempt, .. }) | Self::Fence { session, attempt } => {
                (attempt > 0).then_some(Self::Fence { session, attempt })
            }
            Self::Horizon { .. } => None,
        }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let mut write_head = |op, session: &SessionId, attempt: u32| {
            out.push(op);
            out.extend_from_slice(session);
            write_varint(attempt.into(), out);
        };
        match *self {
            Self::Add(Receipt { session, attempt, offset, part, unanswered_bytes, reply }) => {
                write_head(op::RECEIPT, &session, attempt);
                [offset, part.into(), unanswered_bytes].into_iter().for_each(|number| write_varint(number, out));
                write_bytes(reply, out);
            }
            Self::Fence { session, attempt } => write_head(op::FENCE, &session, attempt),
            Self::Horizon { slots, at } => {
                out.push(op::HORIZON);
                write_range(&slots, out);
                write_varint(at.0, out);
            }
        }
    }

    /// `None` if the bytes end early, or a number is out of range.
    pub(super) fn read(op: u8, rest: &mut &'a [u8]) -> Option<Self> {
        if op == op::HORIZON {
            return Some(Self::Horizon { slots: take_range(rest)?, at: UnixMs(take_varint(rest)?) });
        }
        let session = rest.split_off(..size_of::<SessionId>())?.try_into().ok()?;
        let attempt = take_varint(rest)?.try_into().ok()?;
        if op == op::FENCE {
            return Some(Self::Fence { session, attempt });
        }
        Some(Self::Add(Receipt {
            session,
            attempt,
            offset: take_varint(rest)?,
            part: take_varint(rest)?.try_into().ok()?,
            unanswered_bytes: take_varint(rest)?,
            reply: take_bytes(rest)?,
        }))
    }
}
