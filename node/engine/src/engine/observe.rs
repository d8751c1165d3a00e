//! Telling somebody which keys change, as they change: for client tracking and keyspace notifications.
//!
//! Nobody observes, nearly always: then a change pays one look at that for it.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use ringmaster_ring::Database;

use super::Engine;
use super::savepoint::Savepoint;
use crate::keyspace::{Key, LANE_COUNT};
use crate::listeners::Listeners;
use crate::record::Change;
use crate::stream_change::StreamChange;

/// A change of a key that has just been made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changed<'a> {
    /// [`Database::ALL`] if all databases were flushed.
    pub db: Database,
    /// None: every key of the database went away.
    pub key: Option<&'a [u8]>,
    pub cause: Cause,
    pub what: What,
    /// The key is not there any more.
    pub is_gone: bool,
}

impl Changed<'_> {
    /// Every key of a database went away, or every key of all.
    pub(crate) fn all_of(db: Option<Database>, cause: Cause) -> Self {
        Self { db: db.unwrap_or(Database::ALL), key: None, cause, what: What::Other, is_gone: true }
    }
}

/// Why a key changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A command of this name; for XGROUP with that of its subcommand: `xgroup-create`.
    Command(&'static str),
    Expired,
    Evicted,
    /// This is a replica, and its primary said so.
    Primary,
}

/// What was done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    /// It is about to be created. The change that creates it follows.
    New,
    /// A read did not find it. Nothing has changed.
    Miss,
    /// It became a string; with an expiry or without.
    Put {
        expires: bool,
    },
    /// A part of a string was written.
    Splice,
    Del,
    Expire,
    Persist,
    /// Fields of a hash got an expiry, or lost theirs.
    ExpireFields,
    PersistFields,
    /// An element of a collection was set, added, or inserted at its start or elsewhere.
    Add {
        at_start: bool,
    },
    Remove {
        at_start: bool,
    },
    Replace,
    /// The oldest entries of a stream went away.
    Trim,
    /// A stream's ids, groups or consumers were changed.
    Arrange,
    /// Something that has no events.
    Other,
}

type Observer = dyn Fn(&Changed<'_>) + Send + Sync;

/// Who is told.
#[derive(Default)]
pub(crate) struct ChangeObserver {
    is_on: AtomicBool,
    observers: Listeners<Observer>,
}

impl fmt::Debug for ChangeObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeObserver").field("is_on", &self.is_on).finish_non_exhaustive()
    }
}

impl ChangeObserver {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn tell_miss(&self, key: &Key<'_>, command: &'static str, savepoint: Option<&Savepoint>) {
        if self.is_on() {
            let cause = Cause::Command(command);
            let miss = Changed { db: key.db, key: Some(key.bytes), cause, what: What::Miss, is_gone: true };
            match savepoint {
                Some(savepoint) => savepoint.hold(&miss),
                None => self.tell(&miss),
            }
        }
    }

    #[cold]
    pub(crate) fn tell(&self, changed: &Changed<'_>) {
        self.observers.iter().for_each(|observer| observer(changed));
    }
}

impl Engine {
    /// Names who is told of changes, once [`observe`](Self::observe) said so: on the thread that makes them, while the key's lane is held, so
    /// it must neither block nor call the engine. Who was named before is told, too.
    pub fn on_change(&self, observer: impl Fn(&Changed<'_>) + Send + Sync + 'static) {
        self.observed.observers.add(Box::new(observer));
    }

    /// Begins or ends telling of changes. A change that is made after this returns is told.
    pub fn observe(&self, on: bool) {
        if self.observed.is_on.swap(on, Ordering::SeqCst) != on {
            // Whoever was in a lane has left it afterwards; but for scripts that take long, whose keys nobody reads before they end.
            for number in 0..LANE_COUNT {
                drop(self.hold_unless_busy(number));
            }
        }
    }
}

impl What {
    pub(crate) fn of(change: &Change<'_>) -> Self {
        #[allow(unreachable_patterns, reason = "kinds of changes are added by themselves")]
        match change {
            Change::Put { expires_at, .. } | Change::PutExtended { expires_at, .. } => {
                Self::Put { expires: expires_at.is_some() }
            }
            Change::Splice { .. } => Self::Splice,
            Change::Del => Self::Del,
            Change::Expire { at: Some(_) } => Self::Expire,
            Change::Expire { at: None } => Self::Persist,
            Change::HashExpire { at: Some(_), .. } => Self::ExpireFields,
            Change::HashExpire { at: None, .. } => Self::PersistFields,
            Change::HashSet { .. } | Change::ZSet { .. } | Change::SetAdd { .. } => Self::Add { at_start: false },
            Change::HashDel { .. } | Change::ZDel { .. } | Change::SetDel { .. } => Self::Remove { at_start: false },
            Change::ListInsert { index, .. } => Self::Add { at_start: *index == 0 },
            Change::ListRemove { index, .. } => Self::Remove { at_start: *index == 0 },
            Change::ListReplace { .. } => Self::Replace,
            Change::Stream(change) => match change {
                StreamChange::Add { .. } => Self::Add { at_start: false },
                StreamChange::Delete { .. } => Self::Remove { at_start: false },
                StreamChange::Trim { .. } => Self::Trim,
                StreamChange::Pending { .. } | StreamChange::PendingDelete { .. } => Self::Other,
                _ => Self::Arrange,
            },
            _ => Self::Other,
        }
    }
}
