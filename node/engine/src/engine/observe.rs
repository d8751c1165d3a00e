//! Notifies observers of key changes as they happen, for client tracking and keyspace notifications.
//!
//! Usually there is no observer, and a change costs only one check of a flag.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use ringmaster_ring::Database;

use super::Engine;
use super::savepoint::Savepoint;
use crate::keyspace::{Key, KeyEvent};
use crate::listeners::Listeners;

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

type Observer = dyn Fn(&KeyChange<'_>) + Send + Sync;

/// The registered observers, and whether notifications are enabled.
#[derive(Default)]
pub struct ChangeNotifier {
    is_on: AtomicBool,
    observers: Listeners<Observer>,
}

impl fmt::Debug for ChangeNotifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeNotifier").field("is_on", &self.is_on).finish_non_exhaustive()
    }
}

impl ChangeNotifier {
    /// Adds an observer, in addition to any earlier ones. It is called for every change while
    /// [`set_observing`](Engine::set_observing) has enabled notifications. It runs on the writing thread while the
    /// key's lane is held, so it must neither block nor call the engine.
    pub fn on_change(&self, observer: impl Fn(&KeyChange<'_>) + Send + Sync + 'static) {
        self.observers.add(Box::new(observer));
    }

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
    /// Enables or disables notifications. After enabling, every change made after this call returns is reported.
    pub fn set_observing(&self, on: bool) {
        if self.notifier.is_on.swap(on, Ordering::SeqCst) != on {
            // Wait for running executions to leave their lanes. Suspended scripts are skipped: no client can read their
            // keys before they end.
            self.lanes.each_unless_busy().for_each(drop);
        }
    }
}
