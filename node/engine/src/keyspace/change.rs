//! What each kind of [`Change`] means: how a lane applies it, whether it can unblock a client, whether a keyspace scan
//! has passed it, and which event it causes.

use std::sync::Arc;

use super::value::json;
use super::{
    Entry, Key, Kind, Lane, STRING_BYTES_MAX, ScanPosition, Seed, StreamChange, StreamPosition, Value, ValueRef,
};
use crate::dictionary::{Compressed, Dictionary, DictionaryId, Owner};
use crate::record::{BadRecord, Change};
use crate::time::UnixMs;

impl Lane {
    /// Applies a change to a key, from a command or from a log record. An error means that a record does not match the
    /// data. The key may then be partly changed.
    pub(crate) fn apply(&mut self, key: &Key<'_>, change: &Change<'_>, now: UnixMs) -> Result<(), BadRecord> {
        if change.is_observable() {
            self.notify_change(key, change, now);
        }
        let seed = self.seed;
        match *change {
            Change::Put { value, expires_at } => {
                let create = || Entry::string(key.db, key.bytes, value, expires_at);
                self.set_string(key, now, create, |entry| entry.put_string(value, expires_at))
            }
            Change::PutExtended { value, expires_at, extension } => {
                let stamp = self.stamp(key, &extension);
                let create = || Entry::extended((key.db, key.bytes), value, expires_at, &extension, stamp);
                self.set_string(key, now, create, |entry| entry.put_extended(value, expires_at, &extension, stamp))
            }
            Change::PutCompressed { frame, expires_at, extension } => {
                let dictionary = self.dictionary(key, frame.dictionary)?;
                let compressed = Compressed::new(&dictionary, frame.bytes).map_err(|_| BadRecord::Compressed)?;
                let stamp = self.stamp(key, &extension);
                let create =
                    || Entry::extended_compressed((key.db, key.bytes), compressed, expires_at, &extension, stamp);
                self.set_string(key, now, create, |entry| entry.replace(create()).take_slow_value())
            }
            Change::Recompress { dictionary, bytes } => {
                let dictionary = dictionary.map(|id| self.dictionary(key, id)).transpose()?;
                let compressed = dictionary.as_ref().map(|dictionary| Compressed::new(dictionary, bytes));
                let compressed = compressed.transpose().map_err(|_| BadRecord::Compressed)?;
                self.change_present(key, now, |entry| {
                    (entry.value().kind() == Kind::String).then_some(()).ok_or(BadRecord::Diverged)?;
                    let other = compressed.map_or_else(|| entry.with_string(bytes), |it| entry.with_compressed(it));
                    drop(entry.replace(other));
                    Ok(())
                })
            }
            Change::Mark { marks } => self.change_present(key, now, |entry| {
                (entry.value().kind() == Kind::String).then_some(()).ok_or(BadRecord::Diverged)?;
                entry.set_marks(marks, entry.stamped_extension().1);
                Ok(())
            }),
            Change::Splice { offset, bytes } => {
                // No command writes at a larger offset, and filling a larger gap would abort the process for lack of
                // memory.
                let offset = usize::try_from(offset).ok().filter(|offset| *offset <= STRING_BYTES_MAX);
                let offset = offset.ok_or(BadRecord::Diverged)?;
                if self.entry(key).is_none() {
                    self.apply(key, &Change::Put { value: b"", expires_at: None }, now)?;
                }
                self.change_present(key, now, |entry| entry.splice(offset, bytes))
            }
            Change::Del => {
                self.remove(key);
                Ok(())
            }
            Change::Expire { at } => self.change_present(key, now, |entry| {
                entry.set_expires_at(at);
                Ok(())
            }),
            Change::HashSet { .. } => self.grow(key, now, Kind::Hash, change),
            Change::SetAdd { .. } => self.grow(key, now, Kind::Set, change),
            Change::ZSet { .. } => self.grow(key, now, Kind::SortedSet, change),
            Change::ListInsert { .. } => self.grow(key, now, Kind::List, change),
            Change::HashExpire { at, .. } => {
                self.shrink(key, now, |entry| entry.change_collection(seed, change))?;
                if let Some(at) = at {
                    self.schedule_expiry(key, at);
                }
                Ok(())
            }
            Change::HashDel { .. }
            | Change::SetDel { .. }
            | Change::ZDel { .. }
            | Change::ListReplace { .. }
            | Change::ListRemove { .. } => self.shrink(key, now, |entry| entry.change_collection(seed, change)),
            Change::ZDelRange { .. } if self.entry(key).is_none() => Ok(()),
            Change::ZDelRange { first, last } => self.shrink(key, now, |entry| {
                let ValueRef::SortedSet(set) = entry.value() else { return false };
                let ranks = set.ranks_within(first..=last);
                entry.remove_ranks(seed, ranks)
            }),
            Change::Stream(change) => self.update(
                key,
                now,
                || Value::Stream(Box::default()),
                |stored| match stored {
                    Value::Stream(stream) => stream.apply(&change).ok_or(BadRecord::Diverged),
                    _ => Err(BadRecord::Diverged),
                },
            ),
            Change::Json { offset, removed, text } => self.update(
                key,
                now,
                || Value::Json(Arc::default()),
                |stored| match stored {
                    Value::Json(document) => json::splice(document, offset, removed, text).ok_or(BadRecord::Diverged),
                    _ => Err(BadRecord::Diverged),
                },
            ),
        }
    }

    /// Sets a key to a string. `overwrite` returns the old value if that must be freed lazily.
    #[inline]
    fn set_string(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        create: impl FnOnce() -> Entry,
        overwrite: impl FnOnce(&mut Entry) -> Option<Value>,
    ) -> Result<(), BadRecord> {
        let mut replaced = None;
        self.change(key, now, create, |entry| {
            replaced = overwrite(entry);
            Ok(())
        })?;
        self.garbage.extend(replaced);
        Ok(())
    }

    fn dictionary(&self, key: &Key<'_>, id: DictionaryId) -> Result<Arc<Dictionary>, BadRecord> {
        self.dictionaries.get(Owner::of(key.db), id).cloned().ok_or(BadRecord::Dictionary)
    }

    /// Applies changes that [add elements](Change::adds_element), directly after [`apply`](Self::apply) has applied one
    /// to the same key. The entry is found and measured only once.
    pub(crate) fn add_elements<T>(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        mut elements: impl Iterator<Item = T>,
        change_of: impl Fn(&T) -> Change<'_>,
    ) -> Result<(), BadRecord> {
        let seed = self.seed;
        let mut fits = false;
        self.change_present(key, now, |entry| {
            fits = elements.all(|element| entry.change_collection(seed, &change_of(&element)));
            // The elements before one that does not fit must be counted.
            Ok(())
        })?;
        fits.then_some(()).ok_or(BadRecord::Diverged)
    }

    /// Applies a change that adds an element to a collection. If the key is absent, starts from an empty one of `kind`.
    fn grow(&mut self, key: &Key<'_>, now: UnixMs, kind: Kind, change: &Change<'_>) -> Result<(), BadRecord> {
        let seed = self.seed;
        let add = |entry: &mut Entry| entry.change_collection(seed, change).then_some(()).ok_or(BadRecord::Diverged);
        let mut created = Ok(());
        let create = || {
            let mut entry = Entry::empty(key.db, key.bytes, kind);
            created = add(&mut entry);
            entry
        };
        self.change(key, now, create, add)?;
        created
    }

    /// Modifies a value that is never inline. If the key is absent, starts from `empty()`.
    fn update(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        empty: impl FnOnce() -> Value,
        change: impl Fn(&mut Value) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        let change_entry = |entry: &mut Entry| match entry.value_mut() {
            Some(value) => change(value),
            None => Err(BadRecord::Diverged),
        };
        let mut created = Ok(());
        let create = || {
            let mut entry = Entry::new(key.db, key.bytes, empty());
            created = change_entry(&mut entry);
            entry
        };
        self.change(key, now, create, change_entry)?;
        created
    }

    /// Modifies an entry, which must exist, and removes it if that leaves an empty collection. `change` returns whether
    /// it fits the value.
    fn shrink(&mut self, key: &Key<'_>, now: UnixMs, change: impl FnOnce(&mut Entry) -> bool) -> Result<(), BadRecord> {
        let mut is_empty = false;
        self.change_present(key, now, |entry| {
            let fits = change(entry);
            is_empty = entry.is_empty_collection();
            fits.then_some(()).ok_or(BadRecord::Diverged)
        })?;
        if is_empty {
            self.remove(key);
        }
        Ok(())
    }
}

/// Whether a change may unblock a client that is blocked on the key. Consumers' bookkeeping on existing stream entries
/// cannot.
pub(super) fn may_unblock(change: &Change<'_>) -> bool {
    use StreamChange::{Consumer, ConsumerDelete, Delete, Pending, PendingDelete, Trim};
    let is_bookkeeping = |change: &StreamChange<'_>| {
        matches!(
            change,
            Consumer { .. }
                | ConsumerDelete { .. }
                // XNACK makes an entry claimable by giving it the time 0.
                | Pending { delivered_ms: 1.., .. }
                | PendingDelete { .. }
                | Delete { .. }
                | Trim { .. }
        )
    };
    !matches!(change, Change::Stream(change) if is_bookkeeping(change))
}

impl ScanPosition {
    /// Whether the receiver may have a part of the value.
    pub(crate) fn has_begun(&self) -> bool {
        self.element > 0 || self.index > 0 || self.stream.is_some()
    }

    /// Filters a change to the collection that a keyspace scan has partly sent: returns the part of the change that
    /// affects elements already sent. Inserting or removing list elements also adjusts this position.
    ///
    /// If the key exists, the receiver has only the data before this position, and no expiry: elements whose hash is
    /// below `self.element`, stream data before `self.stream`, or the first `self.index` list items. If the key is
    /// absent, the receiver has nothing. That holds however the key changes. The scan resumes on the current value. If
    /// none of that value lies before this position, the scan resends it whole, which replaces the receiver's data.
    pub(crate) fn filter_change<'a>(&mut self, seed: Seed, change: Change<'a>) -> Option<Change<'a>> {
        let has_begun = self.has_begun();
        let Self { element, ref mut index, ref stream } = *self;
        let is_behind = match change {
            Change::HashSet { field: bytes, .. }
            | Change::HashExpire { field: bytes, .. }
            | Change::HashDel { field: bytes }
            | Change::ZSet { member: bytes, .. }
            | Change::ZDel { member: bytes }
            | Change::SetAdd { member: bytes }
            | Change::SetDel { member: bytes } => seed.hash(bytes) < element,
            Change::ZDelRange { .. } => element > 0,
            Change::Stream(change) => stream.as_ref().is_some_and(|next| StreamPosition::of(&change) < *next),
            Change::ListInsert { index: at, .. } => {
                let is_behind = at < *index;
                *index = index.saturating_add(is_behind.into());
                is_behind
            }
            Change::ListReplace { index: at, .. } => at < *index,
            Change::ListRemove { index: at, count } => {
                let removed = index.saturating_sub(at).min(count);
                *index -= removed;
                return (removed > 0).then_some(Change::ListRemove { index: at, count: removed });
            }
            Change::Del => has_begun,
            // The new string may be invalidated by a tag flush before the scan reaches it. Then nothing would replace
            // the elements that the receiver already has, so delete them now.
            Change::PutExtended { .. } | Change::PutCompressed { .. } => return has_begun.then_some(Change::Del),
            Change::Recompress { .. } | Change::Json { .. } => false,
            Change::Put { .. } | Change::Mark { .. } | Change::Splice { .. } | Change::Expire { .. } => false,
        };
        is_behind.then_some(change)
    }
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
    /// A part of a string was written, or a JSON document.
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

impl KeyEvent {
    pub(crate) fn of(change: &Change<'_>) -> Self {
        match change {
            Change::Put { expires_at, .. }
            | Change::PutExtended { expires_at, .. }
            | Change::PutCompressed { expires_at, .. } => Self::Put { expires: expires_at.is_some() },
            Change::Splice { .. } | Change::Json { .. } => Self::Splice,
            Change::Del => Self::Del,
            Change::Expire { at: Some(_) } => Self::Expire,
            Change::Expire { at: None } => Self::Persist,
            Change::HashExpire { at: Some(_), .. } => Self::ExpireFields,
            Change::HashExpire { at: None, .. } => Self::PersistFields,
            Change::HashSet { .. } | Change::ZSet { .. } | Change::SetAdd { .. } => Self::Add { at_start: false },
            Change::HashDel { .. } | Change::ZDel { .. } | Change::ZDelRange { .. } | Change::SetDel { .. } => {
                Self::Remove { at_start: false }
            }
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
            // A memcached item has become stale, or is being recomputed. A cluster that follows this one must hear of that.
            Change::Mark { marks } if marks.bits != 0 => Self::Expire,
            Change::Mark { .. } | Change::Recompress { .. } => Self::Other,
        }
    }
}
