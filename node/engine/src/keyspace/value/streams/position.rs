//! The order in which a keyspace scan sends the parts of a stream: its entries, its counters, and then each consumer
//! group.
//!
//! Each part depends only on earlier ones. The parts before any position therefore form a valid stream, to which a
//! change of one of those parts can be applied.

use std::borrow::Cow;

use super::{EntryId, StreamChange};

/// A part of a stream. The position stays valid when that part is deleted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamPosition<'a> {
    Entry(EntryId),
    Counters,
    Group(Cow<'a, [u8]>, GroupPosition<'a>),
}

/// A part of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GroupPosition<'a> {
    Header,
    Consumer(Cow<'a, [u8]>),
    Pending(EntryId),
}

impl<'a> StreamPosition<'a> {
    pub(crate) const START: Self = Self::Entry(EntryId::MIN);

    /// The first part that a change can affect.
    pub(crate) fn of(change: &StreamChange<'a>) -> Self {
        match *change {
            StreamChange::Trim { .. } => Self::START,
            StreamChange::Add { id, .. } | StreamChange::Delete { id } => Self::Entry(id),
            StreamChange::Meta { .. } => Self::Counters,
            StreamChange::Group { group, .. } | StreamChange::GroupDelete { group } => {
                Self::Group(group.into(), GroupPosition::Header)
            }
            StreamChange::Consumer { group, consumer, .. } | StreamChange::ConsumerDelete { group, consumer } => {
                Self::Group(group.into(), GroupPosition::Consumer(consumer.into()))
            }
            StreamChange::Pending { group, id, .. } | StreamChange::PendingDelete { group, id } => {
                Self::Group(group.into(), GroupPosition::Pending(id))
            }
        }
    }

    pub(crate) fn into_owned(self) -> StreamPosition<'static> {
        match self {
            Self::Entry(id) => StreamPosition::Entry(id),
            Self::Counters => StreamPosition::Counters,
            Self::Group(name, part) => StreamPosition::Group(name.into_owned().into(), part.into_owned()),
        }
    }
}

impl GroupPosition<'_> {
    fn into_owned(self) -> GroupPosition<'static> {
        match self {
            Self::Header => GroupPosition::Header,
            Self::Consumer(name) => GroupPosition::Consumer(name.into_owned().into()),
            Self::Pending(id) => GroupPosition::Pending(id),
        }
    }
}
