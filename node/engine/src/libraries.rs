//! Stores the function libraries of FUNCTION and FCALL: their code, and each function's metadata.
//!
//! Libraries are replicated like scripts: each change is a part of a record, and a keyspace scan starts with all of
//! them. Only the caller's Lua interpreter can determine which functions the code registers, so the caller passes that
//! list with the code.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use crate::record::{BadRecord, ScriptId, script_id, take_bytes, take_u8, take_varint, write_bytes, write_varint};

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
    /// The flags as the library spells them, such as `no-writes`.
    pub flags: Vec<String>,
}

impl Library {
    /// The SHA-1 of the library's code.
    #[must_use]
    pub fn id(&self) -> ScriptId {
        script_id(&self.code)
    }
}

/// A loaded library and its ID, which every call of a function needs.
#[derive(Clone, Debug)]
pub struct LoadedLibrary {
    library: Arc<Library>,
    id: ScriptId,
}

impl LoadedLibrary {
    fn new(library: Library) -> Self {
        Self { id: library.id(), library: Arc::new(library) }
    }

    /// Like [`Library::id`], without computing it.
    #[must_use]
    pub fn id(&self) -> ScriptId {
        self.id
    }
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
    by_name: RwLock<BTreeMap<String, LoadedLibrary>>,
    bytes: AtomicU64,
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
        self.by_name
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .values()
            .map(|loaded| Arc::clone(&loaded.library))
            .collect()
    }

    /// The library that defines a function. The name is case-insensitive.
    pub fn defining(&self, function: &[u8]) -> Option<LoadedLibrary> {
        let libraries = self.by_name.read().unwrap_or_else(PoisonError::into_inner);
        let has = |library: &&LoadedLibrary| {
            library.functions.iter().any(|known| known.name.as_bytes().eq_ignore_ascii_case(function))
        };
        libraries.values().find(has).cloned()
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
        self.modify(BTreeMap::clear);
    }

    /// Applies an encoded change from a record.
    pub(crate) fn apply(&self, mut change: &[u8]) -> Result<(), BadRecord> {
        let rest = &mut change;
        match take_u8(rest).ok_or(BadRecord::Short)? {
            op::FLUSH => self.clear(),
            op::DELETE => {
                let name = take_text(rest).ok_or(BadRecord::Short)?;
                self.modify(|libraries| drop(libraries.remove(&name)));
            }
            op::PUT => {
                let library = LoadedLibrary::new(take_library(rest).ok_or(BadRecord::Short)?);
                self.modify(|libraries| drop(libraries.insert(library.name.clone(), library)));
            }
            other => return Err(BadRecord::Operation(other)),
        }
        Ok(())
    }

    fn modify(&self, modify: impl FnOnce(&mut BTreeMap<String, LoadedLibrary>)) {
        let mut libraries = self.by_name.write().unwrap_or_else(PoisonError::into_inner);
        modify(&mut libraries);
        let bytes = libraries.values().map(|library| library.code.len() as u64).sum();
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    /// How many bytes of code an accepted change adds.
    pub(crate) fn growth(&self, change: &LibraryChange) -> usize {
        let LibraryChange::Put { libraries, flush, .. } = change else { return 0 };
        let known = self.by_name.read().unwrap_or_else(PoisonError::into_inner);
        let replaced = known.values().filter(|old| *flush || libraries.iter().any(|new| new.name == old.name));
        let added: usize = libraries.iter().map(|new| new.code.len()).sum();
        added.saturating_sub(replaced.map(|old| old.code.len()).sum())
    }

    /// Returns the error reply if a change must be refused. The libraries cannot change meanwhile, because every change
    /// needs the lane that the caller holds.
    pub(crate) fn check(&self, change: &LibraryChange) -> Result<(), String> {
        let known = self.by_name.read().unwrap_or_else(PoisonError::into_inner);
        match change {
            LibraryChange::Flush => Ok(()),
            LibraryChange::Delete { name } if known.contains_key(name) => Ok(()),
            LibraryChange::Delete { .. } => Err("ERR Library not found".into()),
            LibraryChange::Put { libraries, flush, replace } => {
                let is_new = |name: &String| libraries.iter().any(|library| library.name == *name);
                let retained = || known.values().filter(|library| !(*flush || *replace && is_new(&library.name)));
                for (at, library) in libraries.iter().enumerate() {
                    let others = || retained().map(|known| &**known).chain(libraries.iter().take(at));
                    if others().any(|other| other.name == library.name) {
                        return Err(format!("ERR Library '{}' already exists", library.name));
                    }
                    let is_taken = |name: &str| {
                        others().flat_map(|other| &other.functions).any(|other| other.name.eq_ignore_ascii_case(name))
                    };
                    if let Some(function) = library.functions.iter().find(|function| is_taken(&function.name)) {
                        return Err(format!("ERR Function {} already exists", function.name));
                    }
                }
                Ok(())
            }
        }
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
