//! Libraries of functions, for FUNCTION and FCALL: their code, and what each function says of itself.
//!
//! They are replicated as scripts are: a change is a part of a record, and a walk begins with all of them. Only the caller's interpreter can tell
//! which functions a code registers, so that comes in with the code.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use ringmaster_ring::Feature;

use super::{Ctx, Engine, Executed, QueuedScript, ScriptId, Txn, script_id};
use crate::commands::CommandError;
use crate::record::{BadRecord, Effect, take_bytes, take_u8, take_varint, write_bytes, write_varint};
use crate::resp::ReplyBuf;

/// A library as it was loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Library {
    pub name: String,
    pub code: Arc<[u8]>,
    pub functions: Vec<Function>,
}

/// What a function says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    pub name: String,
    pub description: Option<Vec<u8>>,
    /// As they are written: `no-writes`.
    pub flags: Vec<String>,
}

impl Library {
    /// The id of its code.
    #[must_use]
    pub fn id(&self) -> ScriptId {
        script_id(&self.code)
    }
}

/// A change of the libraries that are known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LibraryChange {
    /// Adds libraries, or none of them if that is refused. With `flush`, all others go; with `replace`, those of the same names do.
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
    /// The changes that a record holds for it.
    pub(crate) fn encode(&self) -> Vec<Vec<u8>> {
        match self {
            Self::Flush => vec![vec![op::FLUSH]],
            Self::Delete { name } => {
                let mut delete = vec![op::DELETE];
                write_bytes(name.as_bytes(), &mut delete);
                vec![delete]
            }
            Self::Put { libraries, flush, .. } => {
                flush.then(|| vec![op::FLUSH]).into_iter().chain(libraries.iter().map(put)).collect()
            }
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Libraries {
    by_name: RwLock<BTreeMap<String, Arc<Library>>>,
    bytes: AtomicU64,
}

/// What records say of libraries.
mod op {
    pub(super) const FLUSH: u8 = 0;
    pub(super) const DELETE: u8 = 1;
    pub(super) const PUT: u8 = 2;
}

impl Libraries {
    /// The change that removes all libraries, as a record holds it.
    pub(super) const FLUSH: &[u8] = &[op::FLUSH];

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn all(&self) -> Vec<Arc<Library>> {
        self.by_name.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Each library as a change that a record holds.
    pub(crate) fn describe(&self) -> impl Iterator<Item = Vec<u8>> {
        self.all().into_iter().map(|library| put(&library))
    }

    /// Whether a change that a record holds adds a library, or replaces it.
    pub(crate) fn adds(change: &[u8]) -> bool {
        change.first() == Some(&op::PUT)
    }

    pub(crate) fn clear(&self) {
        self.change(BTreeMap::clear);
    }

    /// Carries out what a record says.
    pub(crate) fn apply(&self, mut change: &[u8]) -> Result<(), BadRecord> {
        let rest = &mut change;
        match take_u8(rest).ok_or(BadRecord::Short)? {
            op::FLUSH => self.clear(),
            op::DELETE => {
                let name = take_text(rest).ok_or(BadRecord::Short)?;
                self.change(|libraries| drop(libraries.remove(&name)));
            }
            op::PUT => {
                let library = take_library(rest).ok_or(BadRecord::Short)?;
                self.change(|libraries| drop(libraries.insert(library.name.clone(), Arc::new(library))));
            }
            other => return Err(BadRecord::Operation(other)),
        }
        Ok(())
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Arc<Library>>)) {
        let mut libraries = self.by_name.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut libraries);
        let bytes = libraries.values().map(|library| library.code.len() as u64).sum();
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    /// By how many bytes a change that is not refused makes the code of all libraries longer.
    fn growth(&self, change: &LibraryChange) -> usize {
        let LibraryChange::Put { libraries, flush, .. } = change else { return 0 };
        let known = self.by_name.read().unwrap_or_else(PoisonError::into_inner);
        let replaced = known.values().filter(|old| *flush || libraries.iter().any(|new| new.name == old.name));
        let added: usize = libraries.iter().map(|new| new.code.len()).sum();
        added.saturating_sub(replaced.map(|old| old.code.len()).sum())
    }

    /// Why a change is refused. Nobody else changes the libraries meanwhile: that takes a lane.
    fn check(&self, change: &LibraryChange) -> Result<(), String> {
        let known = self.by_name.read().unwrap_or_else(PoisonError::into_inner);
        match change {
            LibraryChange::Flush => Ok(()),
            LibraryChange::Delete { name } if known.contains_key(name) => Ok(()),
            LibraryChange::Delete { .. } => Err("ERR Library not found".into()),
            LibraryChange::Put { libraries, flush, replace } => {
                let is_new = |name: &String| libraries.iter().any(|library| library.name == *name);
                let stay = || known.values().filter(|library| !(*flush || *replace && is_new(&library.name)));
                for (at, library) in libraries.iter().enumerate() {
                    let others = || stay().map(|known| &**known).chain(libraries.iter().take(at));
                    if others().any(|other| other.name == library.name) {
                        return Err(format!("ERR Library '{}' already exists", library.name));
                    }
                    let taken = |name: &str| {
                        others().flat_map(|other| &other.functions).any(|other| other.name.eq_ignore_ascii_case(name))
                    };
                    if let Some(function) = library.functions.iter().find(|function| taken(&function.name)) {
                        return Err(format!("ERR Function {} already exists", function.name));
                    }
                }
                Ok(())
            }
        }
    }
}

fn put(library: &Library) -> Vec<u8> {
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
    let (name, code) = (take_text(rest)?, take_bytes(rest)?.into());
    let mut functions = Vec::new();
    for _ in 0..take_varint(rest)? {
        let (name, has_description) = (take_text(rest)?, take_u8(rest)? != 0);
        let description = take_bytes(rest)?.to_vec();
        let flags = (0..take_varint(rest)?).map(|_| take_text(rest)).collect::<Option<_>>()?;
        functions.push(Function { name, description: has_description.then_some(description), flags });
    }
    Some(Library { name, code, functions })
}

fn take_text(rest: &mut &[u8]) -> Option<String> {
    String::from_utf8(take_bytes(rest)?.to_vec()).ok()
}

impl Engine {
    pub fn libraries(&self) -> Vec<Arc<Library>> {
        self.libraries.all()
    }

    /// The library that has a function, whatever the case of its letters.
    pub fn library_of(&self, function: &[u8]) -> Option<Arc<Library>> {
        let libraries = self.libraries.by_name.read().unwrap_or_else(PoisonError::into_inner);
        let has = |library: &&Arc<Library>| {
            library.functions.iter().any(|known| known.name.as_bytes().eq_ignore_ascii_case(function))
        };
        libraries.values().find(has).cloned()
    }

    /// Changes the libraries, here and, by a record, at every replica. Replies with an error if the change is refused.
    pub fn change_libraries(&self, change: &LibraryChange, ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> Executed {
        self.change_scripts(ctx, |txn| self.change_libraries_in(txn, change, reply))
    }

    fn change_libraries_in(&self, txn: &mut Txn<'_>, change: &LibraryChange, reply: &mut ReplyBuf) {
        let is_put = matches!(change, LibraryChange::Put { .. });
        if is_put && !self.has(Feature::Functions) {
            return reply.error(&CommandError::FunctionsTooNew.to_string());
        }
        if let Err(error) = self.libraries.check(change) {
            return reply.error(&error);
        }
        if let Err(error) = self.check_room_for_code(self.libraries.growth(change)) {
            return reply.error(error);
        }
        let mut changes = change.encode();
        if self.libraries.all().is_empty() {
            changes.retain(|change| change != Libraries::FLUSH);
        }
        for change in &changes {
            // Known before its record is written, so a walk finds it in one of the two.
            let applied = self.libraries.apply(change);
            debug_assert!(applied.is_ok(), "what was written is read");
            txn.note(&Effect::Libraries { change });
        }
    }
}

impl QueuedScript<'_, '_> {
    /// As [`Engine::change_libraries`].
    pub fn change_libraries(self, change: &LibraryChange, reply: &mut ReplyBuf) {
        self.engine.change_libraries_in(self.txn, change, reply);
    }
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
    fn libraries_travel_in_records() {
        let (one, other) = (Libraries::default(), Libraries::default());
        for library in [library("a", &["f", "long"]), library("b", &[])] {
            one.apply(&put(&library)).unwrap();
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
        known.apply(&put(&library("a", &["f"]))).unwrap();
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
