//! The callback through which the engine asks the gate for permission, and the proof of permission that every append to
//! the log requires.

/// The kind of access that an execution requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
    /// A write that only removes data. An execution asks for this after `Write` was refused, because a full disk must
    /// not refuse the commands that make room.
    Delete,
}

/// Asks the gate whether an execution may proceed. It is called while lanes are held, so it must neither block nor call
/// the engine.
pub type Permit<'a> = &'a dyn Fn(Access) -> bool;

/// Proof that the gate allowed a write. The log appends nothing without one, so a replica cannot add its own records.
///
/// It covers the lanes that were locked when it was requested, until they are unlocked:
/// [`Engine::barrier`](crate::Engine::barrier) relies on that.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WritePermit(());

impl WritePermit {
    #[inline]
    pub(crate) fn request(gate: Permit<'_>) -> Option<Self> {
        gate(Access::Write).then_some(Self(()))
    }

    pub(crate) fn request_deletion(gate: Permit<'_>) -> Option<Self> {
        gate(Access::Delete).then_some(Self(()))
    }
}
