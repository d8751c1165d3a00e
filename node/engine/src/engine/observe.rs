//! Notifies observers of key changes as they happen, for client tracking and keyspace notifications.
//!
//! Usually there is no observer, and a change costs only one check of a flag.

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
pub struct KeyChange<'a> {
    /// [`Database::ALL`] if all databases were flushed.
    pub db: Database,
    /// `None` if all keys of the database were removed.
    pub key: Option<&'a [u8]>,
    pub cause: Cause,
    pub event: KeyEvent,
    /// The key no longer exists.
    pub is_deleted: bool,
}

impl KeyChange<'_> {
    /// The removal of all keys of one database, or of all databases.
    pub(crate) fn all_keys(db: Option<Database>, cause: Cause) -> Self {
        Self { db: db.unwrap_or(Database::ALL), key: None, cause, event: KeyEvent::Other, is_deleted: true }
    }
}

/// Why a key changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The name of the command. For XGROUP it includes the subcommand: `xgroup-create`.
    Command(&'static str),
    Expired,
    Evicted,
    /// This member is a replica, and applied a record from its primary.
    Primary,
}

/// The kind of change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyEvent {
    /// The key is about to be created. The change that creates it follows.
    New,
    /// A read did not find the key. Nothing has changed.
    Miss,
    /// The key was set to a string, with or without an expiry.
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
    /// An element of a collection was set, added or inserted. `at_start` means the head of a list.
    Add {
        at_start: bool,
    },
    Remove {
        at_start: bool,
    },
    Replace,
    /// The oldest entries of a stream were removed.
    Trim,
    /// A stream's ids, groups or consumers were changed.
    StreamMetadata,
    /// A change that has no keyspace notification.
    Other,
}

type Observer = dyn Fn(&KeyChange<'_>) + Send + Sync;

/// The registered observers, and whether notifications are enabled.
#[derive(Default)]
pub(crate) struct ChangeNotifier {
    is_on: AtomicBool,
    observers: Listeners<Observer>,
}

impl fmt::Debug for ChangeNotifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeObserver").field("is_on", &self.is_on).finish_non_exhaustive()
    }
}

impl ChangeNotifier {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn notify_miss(&self, key: &Key<'_>, command: &'static str, savepoint: Option<&Savepoint>) {
        if self.is_on() {
            let cause = Cause::Command(command);
            let miss = KeyChange { db: key.db, key: Some(key.bytes), cause, event: KeyEvent::Miss, is_deleted: true };
            match savepoint {
                Some(savepoint) => savepoint.buffer_event(&miss),
                None => self.notify(&miss),
            }
        }
    }

    #[cold]
    pub(crate) fn notify(&self, change: &KeyChange<'_>) {
        self.observers.iter().for_each(|observer| observer(change));
    }
}

impl Engine {
    /// Adds an observer, in addition to any earlier ones. It is called for every change while
    /// [`set_observing`](Self::set_observing) has enabled notifications. It runs on the writing thread while the key's
    /// lane is held, so it must neither block nor call the engine.
    pub fn on_change(&self, observer: impl Fn(&KeyChange<'_>) + Send + Sync + 'static) {
        self.notifier.observers.add(Box::new(observer));
    }

    /// Enables or disables notifications. After enabling, every change made after this call returns is reported.
    pub fn set_observing(&self, on: bool) {
        if self.notifier.is_on.swap(on, Ordering::SeqCst) != on {
            // Wait for running executions to leave their lanes. Suspended scripts are skipped: no client can read their
            // keys before they end.
            for number in 0..LANE_COUNT {
                drop(self.lock_unless_busy(number));
            }
        }
    }
}

impl KeyEvent {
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
                _ => Self::StreamMetadata,
            },
            _ => Self::Other,
        }
    }
}
