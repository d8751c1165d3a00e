//! The ways in which a protocol can fail.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    TwoPrimaries,
    FormerPrimaryServes,
    LostWrite,
    StaleRead,
    NoProgress,
    InSyncCopyLacksWrite,
    TooFewCopies,
    InSyncCopyDiverged,
    RetiredDuringHandover,
    DeletedKeyReturned,
    ReplicaShowsPartialImport,
    ReplicaShowsEmptiedSlot,
    StaleCopyBeatsNewer,
    IncompleteCopyServes,
    WriteRanTwice,
    WrongReply,
    WrongSessionState,
    WrongMessage,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TwoPrimaries => "two members can acknowledge writes for the same slot",
            Self::FormerPrimaryServes => "a former primary can reply after its successor could",
            Self::LostWrite => "the primary lacks a write that a client was acknowledged or has read",
            Self::StaleRead => "a read missed a write that was acknowledged before it started",
            Self::NoProgress => "a fair schedule without further faults does not reach a healthy state",
            Self::InSyncCopyLacksWrite => "an in-sync copy lacks a write that a client was acknowledged or has read",
            Self::TooFewCopies => "planned work left the shard with too few copies",
            Self::InSyncCopyDiverged => "planned work left an in-sync copy with writes that the primary lacks",
            Self::RetiredDuringHandover => "the old primary dropped its data before its successor served",
            Self::DeletedKeyReturned => "a deleted key came back",
            Self::ReplicaShowsPartialImport => "a replica serves reads from an incomplete import",
            Self::ReplicaShowsEmptiedSlot => "a replica serves reads from a slot that it has emptied",
            Self::StaleCopyBeatsNewer => "a shard resumed without an acknowledged write that a running copy has",
            Self::IncompleteCopyServes => "a shard resumed from a part of a full sync",
            Self::WriteRanTwice => "a write was executed twice",
            Self::WrongReply => "the application got a reply twice, out of order, or one that is not true",
            Self::WrongSessionState => "a request ran with other settings than the requests before it had made",
            Self::WrongMessage => "a subscriber got a message twice, or before an earlier one",
        })
    }
}
