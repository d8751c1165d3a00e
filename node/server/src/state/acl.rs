//! Users, and what each may do: access control lists with the rules of Valkey 9.1.
//!
//! Owns all users of this member and the log of what was refused. In: rules, from ACL SETUSER or a file. Out: for a name and a password the
//! user, and for a user and a request whether it is permitted. Users are values: whoever holds one learns by [`Acl::version`] that it may be
//! another by now.
//!
//! All members of a ring have the same users, which the ring keeps. [`Sources`] says what else there is, and what comes first.

mod buckets;
mod catalog;
mod file;
mod log;
mod selector;
mod sources;
mod user;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

pub(crate) use buckets::OwnBucket;
pub(crate) use catalog::CommandId;
pub(crate) use file::{AclFileAction, AclFileRequest};
pub use file::{UserFileError, UserFiles};
use log::Log;
pub(crate) use log::{Context, Entry as LogEntry};
use parking_lot::{Mutex, RwLock};
use ringmaster_ring::UserRules;
pub use selector::RuleError;
pub(crate) use selector::{Asked, Denied};
pub use sources::user_problem;
use sources::{Sources, UsersByName};
pub(crate) use user::User;

/// The user of connections that have not said who they are.
pub(crate) const DEFAULT: &[u8] = b"default";

#[derive(Debug)]
pub struct Acl {
    /// Locked before `users`.
    sources: Mutex<Sources>,
    /// Those in force.
    users: RwLock<UsersByName>,
    /// The users of buckets. They come before all others, and nothing lists, saves or changes them.
    of_buckets: RwLock<UsersByName>,
    /// Raised after each change. Never 0.
    version: AtomicU64,
    log: Mutex<Log>,
    errands: OnceLock<Sender<Arc<AclFileRequest>>>,
}

impl Default for Acl {
    fn default() -> Self {
        let sources = Sources::default();
        Self {
            users: RwLock::new(sources.in_force()),
            of_buckets: RwLock::default(),
            sources: Mutex::new(sources),
            version: AtomicU64::new(1),
            log: Mutex::default(),
            errands: OnceLock::new(),
        }
    }
}

impl Acl {
    /// From now on these are the passwords of the default user; without any it needs none. Connections that have authenticated stay so.
    pub fn set_passwords<'a>(&self, passwords: impl IntoIterator<Item = &'a str>) {
        let digests = passwords.into_iter().map(|password| user::digest(password.as_bytes())).collect();
        self.change(|sources| sources.set_passwords(digests));
    }

    /// Whether clients must authenticate before they may do anything.
    #[must_use]
    pub fn is_authentication_required(&self) -> bool {
        !self.default_user().is_some_and(|user| user.on && user.no_password)
    }

    /// Whether some of the data may be closed to clients without a password.
    pub(crate) fn has_passwords(&self) -> bool {
        self.is_authentication_required()
            || !self.of_buckets.read().is_empty()
            || self.users.read().values().any(|user| !user.no_password)
    }

    /// Whether the default user has a password, whatever else.
    pub(crate) fn default_has_password(&self) -> bool {
        !self.default_user().is_some_and(|user| user.no_password)
    }

    /// Costs a load.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn user(&self, name: &[u8]) -> Option<Arc<User>> {
        let of_bucket = self.of_buckets.read().get(name).cloned();
        of_bucket.or_else(|| self.users.read().get(name).cloned())
    }

    /// The user with this [`User::full_name`].
    pub(crate) fn user_by_full_name(&self, full_name: &[u8]) -> Option<Arc<User>> {
        let user = self.user(full_name).or_else(|| self.user(full_name.split(|byte| *byte == 0).next()?));
        user.filter(|user| user.full_name() == full_name)
    }

    pub(crate) fn default_user(&self) -> Option<Arc<User>> {
        self.user(DEFAULT)
    }

    pub(crate) fn enabled_user(&self, name: &[u8]) -> Option<Arc<User>> {
        self.user(name).filter(|user| user.on)
    }

    /// The user whom a password opens.
    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        self.user(name).filter(|user| user.admits(password))
    }

    /// All users by name.
    pub(crate) fn all(&self) -> Vec<Arc<User>> {
        self.users.read().values().cloned().collect()
    }

    /// The lines of ACL LIST.
    pub(crate) fn describe(&self) -> Vec<Vec<u8>> {
        self.all().iter().map(|user| user.describe()).collect()
    }

    /// A user as a change would make it; one that does not exist begins as a new one.
    pub(crate) fn user_after<E>(
        &self,
        name: &[u8],
        change: impl FnOnce(&mut User) -> Result<(), E>,
    ) -> Result<User, E> {
        let known = self.users.read().get(name).cloned();
        let mut user = known.map_or_else(|| User::new(name), |user| User::clone(&user));
        change(&mut user)?;
        Ok(user)
    }

    /// Changes a user at this member alone. On an error nothing has changed.
    pub(crate) fn change_user<E>(&self, name: &[u8], change: impl FnOnce(&mut User) -> Result<(), E>) -> Result<(), E> {
        self.change(|sources| {
            sources.put_own(self.user_after(name, change)?);
            Ok(())
        })
    }

    /// Whether this member alone had such a user.
    pub(crate) fn remove_user(&self, name: &[u8]) -> bool {
        self.change(|sources| sources.remove_own(name))
    }

    /// Takes the users that all members have.
    pub(crate) fn take_shared(&self, users: &ringmaster_ring::Users) {
        self.change(|sources| sources.take_shared(users));
    }

    /// Takes the buckets of the ring.
    pub(crate) fn take_buckets(&self, ring: &ringmaster_ring::Ring) {
        *self.of_buckets.write() = buckets::users_of(&ring.buckets, ring.feature_level);
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// What has the ring give all members a user like this one. None if the ring cannot keep it: names and rules have to be UTF-8 there.
    pub(crate) fn as_shared(&self, user: &User) -> Option<(String, UserRules)> {
        let mut user = user.clone();
        if user.name() == DEFAULT && self.has_password_file() {
            // Each member adds those of the file.
            user.set_passwords(Vec::new());
        }
        sources::as_shared(&user)
    }

    /// Whom clients made or changed here while the ring had no place for users, as far as it can have them.
    pub(crate) fn left_behind(&self) -> BTreeMap<String, UserRules> {
        let left = self.sources.lock().left_behind();
        left.iter().filter_map(|user| self.as_shared(user)).collect()
    }

    /// Whether all members have this user as this one does.
    pub(crate) fn is_everywhere(&self, name: &[u8]) -> bool {
        self.sources.lock().is_everywhere(name)
    }

    /// Whether the users are those of a file, which the ring does not change.
    pub(crate) fn has_file(&self) -> bool {
        self.sources.lock().has_acl_file()
    }

    /// Whether the passwords of the default user are those of a file.
    pub(crate) fn has_password_file(&self) -> bool {
        self.sources.lock().has_password_file()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Sources) -> T) -> T {
        let mut sources = self.sources.lock();
        let changed = change(&mut sources);
        *self.users.write() = sources.in_force();
        self.version.fetch_add(1, Ordering::AcqRel);
        changed
    }

    /// Adds what was refused to the log. `entry` has neither count nor id yet.
    pub(crate) fn note_refusal(&self, entry: LogEntry) {
        self.log.lock().add(entry);
    }

    /// The newest first.
    pub(crate) fn newest_refusals(&self, count: usize) -> Vec<LogEntry> {
        self.log.lock().newest(count)
    }

    pub(crate) fn log_len_max(&self) -> usize {
        self.log.lock().len_max()
    }

    pub(crate) fn set_log_len_max(&self, len_max: usize) {
        self.log.lock().set_len_max(len_max);
    }

    pub(crate) fn reset_log(&self) {
        self.log.lock().reset();
    }

    fn take_errands_by(&self, orders: Sender<Arc<AclFileRequest>>) {
        let _first_wins = self.errands.set(orders);
    }

    /// Has the ACL file read or written. None if there is no such file.
    pub(crate) fn run_errand(&self, kind: AclFileAction) -> Option<Arc<AclFileRequest>> {
        let errand = Arc::new(AclFileRequest::new(kind));
        self.errands.get()?.send(Arc::clone(&errand)).ok()?;
        Some(errand)
    }
}

/// Rules, with what is between parentheses as one; otherwise the rule that opens one and is not closed.
pub(crate) fn merge_parentheses(rules: &[&[u8]]) -> Result<Vec<Vec<u8>>, Vec<u8>> {
    let mut merged: Vec<Vec<u8>> = Vec::new();
    let mut open: Option<Vec<u8>> = None;
    for rule in rules {
        let rule = match open.take() {
            Some(begun) => [begun.as_slice(), rule].join(&b' '),
            None => rule.to_vec(),
        };
        if rule.starts_with(b"(") && !rule.ends_with(b")") {
            open = Some(rule);
        } else {
            merged.push(rule);
        }
    }
    match open {
        Some(rule) => Err(rule),
        None => Ok(merged),
    }
}

#[cfg(test)]
mod tests;
