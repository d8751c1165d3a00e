//! Stores the function libraries of FUNCTION and FCALL: their code, and each function's metadata.
//!
//! Libraries are replicated like scripts: each change is a part of a record, and a keyspace scan starts with all of
//! them. Only the caller's Lua interpreter can determine which functions the code registers, so the caller passes that
//! list with the code.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::record::{BadRecord, take_bytes, take_u8, take_varint, write_bytes, write_varint};

/// A library as it was loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Library {
    pub name: String,
    pub code: Arc<[u8]>,
    pub functions: Vec<Function>,
}

/// The metadata that a function was registered with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    pub name: String,
    pub description: Option<Vec<u8>>,
    /// The flags, such as `no-writes`.
    pub flags: Vec<String>,
}

/// Tells the loads of libraries apart in this process. Each load has variables of its own, even if its code is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LoadId(u64);

impl LoadId {
    #[must_use]
    pub fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// One load of a library.
#[derive(Clone, Debug)]
pub struct LoadedLibrary {
    library: Arc<Library>,
    pub load: LoadId,
}

impl Deref for LoadedLibrary {
    type Target = Library;
    fn deref(&self) -> &Library {
        &self.library
    }
}

/// A change to the set of loaded libraries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LibraryChange {
    /// Adds all of the libraries, or none if the change is refused. `flush` first removes all existing libraries, and
    /// `replace` those with the same names.
    Put {
        libraries: Vec<Library>,
        flush: bool,
        replace: bool,
    },
    Delete {
        name: String,
    },
    Flush,
}

impl LibraryChange {
    /// Encodes the change as the operations that a record stores.
    pub(crate) fn encode(&self) -> Vec<Vec<u8>> {
        match self {
            Self::Flush => vec![vec![op::FLUSH]],
            Self::Delete { name } => {
                let mut delete = vec![op::DELETE];
                write_bytes(name.as_bytes(), &mut delete);
                vec![delete]
            }
            Self::Put { libraries, flush, .. } => {
                flush.then(|| vec![op::FLUSH]).into_iter().chain(libraries.iter().map(encode_put)).collect()
            }
        }
    }
}

/// The loaded libraries.
#[derive(Debug, Default)]
pub struct Libraries {
    loaded: RwLock<Loaded>,
    bytes: AtomicU64,
    removals: AtomicU64,
    flushes: AtomicU64,
}

#[derive(Debug, Default)]
struct Loaded {
    by_name: BTreeMap<String, LoadedLibrary>,
    /// By the names of their functions, in lower case.
    by_function: BTreeMap<String, LoadedLibrary>,
}

/// The opcodes of library changes in records.
mod op {
    pub(super) const FLUSH: u8 = 0;
    pub(super) const DELETE: u8 = 1;
    pub(super) const PUT: u8 = 2;
}

impl Libraries {
    /// The encoded change that removes all libraries.
    pub(crate) const FLUSH: &[u8] = &[op::FLUSH];

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn all(&self) -> Vec<Arc<Library>> {
        self.read().by_name.values().map(|loaded| Arc::clone(&loaded.library)).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.read().by_name.is_empty()
    }

    pub fn loads(&self) -> BTreeSet<LoadId> {
        self.read().by_name.values().map(|loaded| loaded.load).collect()
    }

    /// How often a single library was replaced or deleted.
    pub fn removals(&self) -> u64 {
        self.removals.load(Ordering::Acquire)
    }

    pub fn flushes(&self) -> u64 {
        self.flushes.load(Ordering::Acquire)
    }

    /// The library that defines a function. The name is case-insensitive.
    pub fn defining(&self, function: &str) -> Option<LoadedLibrary> {
        self.read().by_function.get(&function.to_ascii_lowercase()).cloned()
    }

    /// Encodes each library as a change that adds it.
    pub(crate) fn describe(&self) -> impl Iterator<Item = Vec<u8>> {
        self.all().into_iter().map(|library| encode_put(&library))
    }

    /// Whether an encoded change adds or replaces a library.
    pub(crate) fn is_put(change: &[u8]) -> bool {
        change.first() == Some(&op::PUT)
    }

    pub(crate) fn clear(&self) {
        let mut loaded = self.write();
        *loaded = Loaded::default();
        self.bytes.store(0, Ordering::Relaxed);
        self.flushes.fetch_add(1, Ordering::AcqRel);
    }

    /// Applies an encoded change from a record.
    pub(crate) fn apply(&self, mut change: &[u8]) -> Result<(), BadRecord> {
        let rest = &mut change;
        match take_u8(rest).ok_or(BadRecord::Short)? {
            op::FLUSH => self.clear(),
            op::DELETE => self.remove(&mut self.write(), &take_text(rest).ok_or(BadRecord::Short)?),
            op::PUT => self.put(take_library(rest).ok_or(BadRecord::Short)?),
            other => return Err(BadRecord::Operation(other)),
        }
        Ok(())
    }

    fn put(&self, library: Library) {
        let mut loaded = self.write();
        self.remove(&mut loaded, &library.name);
        self.bytes.fetch_add(library.code.len() as u64, Ordering::Relaxed);
        let new = LoadedLibrary { library: Arc::new(library), load: LoadId::next() };
        loaded.by_function.extend(new.function_keys().map(|key| (key, new.clone())));
        loaded.by_name.insert(new.name.clone(), new);
    }

    fn remove(&self, loaded: &mut Loaded, name: &str) {
        let Some(old) = loaded.by_name.remove(name) else { return };
        for key in old.function_keys() {
            // One change may move a function to another library, which is put first.
            if let Entry::Occupied(entry) = loaded.by_function.entry(key)
                && entry.get().load == old.load
            {
                entry.remove();
            }
        }
        self.bytes.fetch_sub(old.code.len() as u64, Ordering::Relaxed);
        self.removals.fetch_add(1, Ordering::AcqRel);
    }

    fn read(&self) -> RwLockReadGuard<'_, Loaded> {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Loaded> {
        self.loaded.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many bytes of code an accepted change adds.
    pub(crate) fn growth(&self, change: &LibraryChange) -> usize {
        let LibraryChange::Put { libraries, flush, .. } = change else { return 0 };
        let known = self.read();
        let replaced = libraries.iter().filter_map(|new| known.by_name.get(&new.name)).map(|old| old.code.len());
        let added: usize = libraries.iter().map(|new| new.code.len()).sum();
        added.saturating_sub(if *flush { self.bytes() as usize } else { replaced.sum() })
    }

    /// Returns the error reply if a change must be refused. The libraries cannot change meanwhile, because every change
    /// needs the lane that the caller holds.
    pub(crate) fn check(&self, change: &LibraryChange) -> Result<(), String> {
        let known = self.read();
        match change {
            LibraryChange::Flush => Ok(()),
            LibraryChange::Delete { name } if known.by_name.contains_key(name) => Ok(()),
            LibraryChange::Delete { .. } => Err("ERR Library not found".into()),
            LibraryChange::Put { libraries, flush, replace } => {
                let new_names: BTreeSet<_> = libraries.iter().map(|library| &library.name).collect();
                let stays = |old: &LoadedLibrary| !(*flush || *replace && new_names.contains(&old.name));
                let mut earlier_names = BTreeSet::new();
                let mut earlier_functions = BTreeSet::new();
                for library in libraries {
                    if known.by_name.get(&library.name).is_some_and(stays) || !earlier_names.insert(&library.name) {
                        return Err(format!("ERR Library '{}' already exists", library.name));
                    }
                    for (function, key) in library.functions.iter().zip(library.function_keys()) {
                        if known.by_function.get(&key).is_some_and(stays) || earlier_functions.contains(&key) {
                            return Err(format!("ERR Function {} already exists", function.name));
                        }
                    }
                    earlier_functions.extend(library.function_keys());
                }
                Ok(())
            }
        }
    }
}

impl Library {
    fn function_keys(&self) -> impl Iterator<Item = String> {
        self.functions.iter().map(|function| function.name.to_ascii_lowercase())
    }
}

fn encode_put(library: &Library) -> Vec<u8> {
    let Library { name, code, functions } = library;
    let mut out = vec![op::PUT];
    write_bytes(name.as_bytes(), &mut out);
    write_bytes(code, &mut out);
    write_varint(functions.len() as u64, &mut out);
    for Function { name, description, flags } in functions {
        write_bytes(name.as_bytes(), &mut out);
        out.push(description.is_some().into());
        write_bytes(description.as_deref().unwrap_or_default(), &mut out);
        write_varint(flags.len() as u64, &mut out);
        flags.iter().for_each(|flag| write_bytes(flag.as_bytes(), &mut out));
    }
    out
}

fn take_library(rest: &mut &[u8]) -> Option<Library> {
    let name = take_text(rest)?;
    let code = take_bytes(rest)?.into();
    let mut functions = Vec::new();
    for _ in 0..take_varint(rest)? {
        let name = take_text(rest)?;
        let has_description = take_u8(rest)? != 0;
        let description = take_bytes(rest)?.to_vec();
        let flags = (0..take_varint(rest)?).map(|_| take_text(rest)).collect::<Option<_>>()?;
        functions.push(Function { name, description: has_description.then_some(description), flags });
    }
    Some(Library { name, code, functions })
}

fn take_text(rest: &mut &[u8]) -> Option<String> {
    String::from_utf8(take_bytes(rest)?.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn library(name: &str, functions: &[&str]) -> Library {
        let function = |name: &&str| Function {
            name: (*name).to_owned(),
            description: (name.len() > 1).then(|| b"long".to_vec()),
            flags: vec!["no-writes".to_owned()],
        };
        Library {
            name: name.to_owned(),
            code: name.as_bytes().into(),
            functions: functions.iter().map(function).collect(),
        }
    }

    #[test]
    fn libraries_round_trip_through_records() {
        let one = Libraries::default();
        let other = Libraries::default();
        for library in [library("a", &["f", "long"]), library("b", &[])] {
            one.apply(&encode_put(&library)).unwrap();
        }
        one.describe().for_each(|change| other.apply(&change).unwrap());
        assert_eq!((one.all(), one.bytes()), (other.all(), 2));
        other.apply(&[op::DELETE, 1, b'a']).unwrap();
        assert_eq!(other.all().len(), 1);
        other.apply(&[op::FLUSH]).unwrap();
        assert!(other.all().is_empty() && other.apply(&[9]).is_err() && other.apply(&[]).is_err());
    }

    #[test]
    fn no_two_libraries_have_a_function_of_the_same_name() {
        let known = Libraries::default();
        known.apply(&encode_put(&library("a", &["f"]))).unwrap();
        let check = |libraries: &[Library], flush, replace| {
            let error = known.check(&LibraryChange::Put { libraries: libraries.to_vec(), flush, replace }).err();
            error.unwrap_or_default()
        };
        assert_eq!(check(&[library("b", &["f"])], false, true), "ERR Function f already exists");
        assert_eq!(check(&[library("b", &["F"])], false, true), "ERR Function F already exists");
        assert_eq!(check(&[library("a", &["f"])], false, false), "ERR Library 'a' already exists");
        assert_eq!(check(&[library("a", &["f"])], false, true), "");
        assert_eq!(check(&[library("b", &["f"])], true, false), "");
        assert_eq!(check(&[library("b", &["g"]), library("c", &["g"])], true, false), "ERR Function g already exists");
    }
}
