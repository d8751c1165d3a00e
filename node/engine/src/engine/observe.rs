//! Notifies observers of key changes, for client tracking and keyspace notifications.
//!
//! An execution collects its changes, and reports them once its record is in the log. Usually there is no observer, and
//! a change costs only one check of a flag.

use std::cell::{OnceCell, RefCell};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use ringmaster_ring::{Database, Seq};

use super::Engine;
use crate::keyspace::{Key, KeyEvent};
use crate::listeners::Listeners;

/// A script's or transaction's misses are dropped once its changes take this many bytes: no other limit bounds a script
/// that only reads.
const MISS_BYTES_MAX: usize = 4 << 20;

/// A change of a key.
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
    /// Keyspace notifications were turned on later in the same transaction.
    pub is_muted: bool,
}

impl<'a> KeyChange<'a> {
    pub(crate) fn new(key: &Key<'a>, cause: Cause, event: KeyEvent, is_deleted: bool) -> Self {
        Self { db: key.db, key: Some(key.bytes), cause, event, is_deleted, is_muted: false }
    }

    /// The removal of a key.
    pub(crate) fn removal(key: &Key<'a>, cause: Cause) -> Self {
        Self::new(key, cause, KeyEvent::Del, true)
    }

    /// The removal of all keys of one database, or of all databases.
    pub(crate) fn all_keys(db: Option<Database>, cause: Cause) -> Self {
        Self {
            db: db.unwrap_or(Database::ALL),
            key: None,
            cause,
            event: KeyEvent::Other,
            is_deleted: true,
            is_muted: false,
        }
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

/// A list of changes that owns their keys.
#[derive(Debug, Default)]
pub struct KeyChanges {
    /// Each change without its key, and where its key ends in `keys`. A change of all keys has an empty key here.
    changes: Vec<(KeyChange<'static>, usize)>,
    keys: Vec<u8>,
}

impl KeyChanges {
    pub fn push(&mut self, change: &KeyChange<'_>) {
        self.keys.extend_from_slice(change.key.unwrap_or_default());
        self.changes.push((KeyChange { key: change.key.map(|_| &[][..]), ..*change }, self.keys.len()));
    }

    pub fn iter(&self) -> impl Iterator<Item = KeyChange<'_>> + Clone {
        self.changes.iter().scan(0, |start, (change, end)| {
            let range = std::mem::replace(start, *end)..*end;
            Some(KeyChange { key: change.key.and_then(|_| self.keys.get(range)), ..*change })
        })
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of_val(self.changes.as_slice()) + self.keys.len()
    }
}

/// The changes that an execution has not reported yet. Takes one word while there are none.
#[derive(Debug, Default)]
pub(super) struct Unreported(OnceCell<Box<RefCell<KeyChanges>>>);

impl Unreported {
    #[cold]
    pub(super) fn push(&self, change: &KeyChange<'_>) {
        self.0.get_or_init(Box::default).borrow_mut().push(change);
    }

    #[cold]
    pub(super) fn push_miss(&self, key: &Key<'_>, command: &'static str, is_standalone: bool) {
        if is_standalone || self.bytes() < MISS_BYTES_MAX {
            let cause = Cause::Command(command);
            let event = KeyEvent::Miss;
            self.push(&KeyChange::new(key, cause, event, true));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0.get().map_or(0, |list| list.borrow().changes.len())
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.get().map_or(0, |list| list.borrow().bytes())
    }

    pub(super) fn mute(&mut self) {
        let changes = self.0.get_mut().into_iter().flat_map(|list| &mut list.get_mut().changes);
        changes.for_each(|(change, _)| change.is_muted = true);
    }

    pub(super) fn truncate(&mut self, len: usize) {
        if let Some(KeyChanges { changes, keys }) = self.0.get_mut().map(|list| list.get_mut()) {
            changes.truncate(len);
            keys.truncate(changes.last().map_or(0, |(_, end)| *end));
        }
    }

    /// Passes the changes to the observers. `after` is the last record that the execution wrote or saw.
    #[inline]
    pub(super) fn report(&mut self, notifier: &ChangeNotifier, after: Seq) {
        if self.0.get().is_some() {
            self.report_some(notifier, after);
        }
    }

    #[cold]
    fn report_some(&mut self, notifier: &ChangeNotifier, after: Seq) {
        if let Some(list) = self.0.take().map(|list| list.into_inner()).filter(|list| !list.is_empty()) {
            notifier.notify(&list.iter(), after);
        }
    }
}

type Observer = dyn Fn(&mut dyn Iterator<Item = KeyChange<'_>>, Seq) + Send + Sync;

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
    /// Adds an observer, in addition to any earlier ones. While [`set_observing`](Engine::set_observing) has enabled
    /// notifications, it gets the changes of each execution, and the record that must be committed before a client may
    /// hear of them. A replica's changes come one by one.
    ///
    /// It runs on the writing thread while the keys' lanes are held, so it must neither block nor call the engine.
    pub fn on_changes(&self, observer: impl Fn(&mut dyn Iterator<Item = KeyChange<'_>>, Seq) + Send + Sync + 'static) {
        self.observers.add(Box::new(observer));
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    #[cold]
    fn notify<'a>(&self, changes: &(impl Iterator<Item = KeyChange<'a>> + Clone), after: Seq) {
        self.observers.iter().for_each(|observer| observer(&mut changes.clone(), after));
    }

    pub(super) fn notify_one(&self, change: KeyChange<'_>, after: Seq) {
        self.notify(&std::iter::once(change), after);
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
