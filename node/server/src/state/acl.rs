//! Users and their permissions: access control lists with the rules of Valkey 9.1.
//!
//! Owns this member's users and the ACL log. Rules come from ACL SETUSER or a file. The module authenticates users and
//! authorizes their requests. Users are immutable values, so code that keeps one checks [`Acl::version`] to learn that
//! its copy may be stale.
//!
//! The ring stores the users that all members share. [`Sources`] describes the other sources and their precedence.

mod buckets;
mod catalog;
mod denied;
mod file;
mod log;
mod selector;
mod sources;
mod user;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

pub(crate) use buckets::OwnBucket;
pub(crate) use catalog::CommandId;
use denied::DeniedCommands;
pub(crate) use denied::denied_commands_problem;
pub(crate) use file::{AclFileAction, AclFileRequest};
pub use file::{UserFileError, UserFiles, user_line_problem};
use log::Log;
pub(crate) use log::{Context, Entry as LogEntry};
use parking_lot::{Mutex, RwLock};
use ringmaster_ring::UserRules;
pub use selector::RuleError;
pub(crate) use selector::{AccessRequest, Denial};
pub use sources::user_problem;
use sources::{Sources, UsersByName};
pub(crate) use user::User;

/// The user of connections that have not authenticated.
pub(crate) const DEFAULT: &[u8] = b"default";

#[derive(Debug)]
pub struct Acl {
    /// Locked before `users` and `bucket_users`.
    sources: Mutex<Sources>,
    /// The effective users.
    users: RwLock<UsersByName>,
    /// The users of buckets. They take precedence over all others, and ACL commands do not list, save or change them.
    bucket_users: RwLock<UsersByName>,
    /// Incremented after each change. Never 0.
    version: AtomicU64,
    /// `acl-pubsub-default allchannels`, which only a standalone server can have.
    pub grants_all_channels: AtomicBool,
    log: Mutex<Log>,
    file_requests: OnceLock<Sender<Arc<AclFileRequest>>>,
}

impl Default for Acl {
    fn default() -> Self {
        let sources = Sources::default();
        Self {
            users: RwLock::new(sources.effective_users()),
            bucket_users: RwLock::default(),
            sources: Mutex::new(sources),
            version: AtomicU64::new(1),
            grants_all_channels: AtomicBool::new(false),
            log: Mutex::default(),
            file_requests: OnceLock::new(),
        }
    }
}

impl Acl {
    /// Sets the default user's passwords. With none, it needs no password. Authenticated connections stay
    /// authenticated.
    pub fn set_passwords<'a>(&self, passwords: impl IntoIterator<Item = &'a str>) {
        let digests = passwords.into_iter().map(|password| user::digest(password.as_bytes())).collect();
        self.change(|sources| sources.set_passwords(digests));
    }

    /// Whether clients must authenticate before they may do anything.
    #[must_use]
    pub fn is_authentication_required(&self) -> bool {
        !self.default_user().is_some_and(|user| user.on && user.no_password)
    }

    /// Whether the default user may log in with the password that has this SHA-256, in hexadecimal digits.
    #[must_use]
    pub fn default_accepts_digest(&self, hash: &[u8]) -> bool {
        self.default_user().zip(user::parse_hash(hash)).is_some_and(|(user, digest)| user.admits_digest(&digest))
    }

    /// Whether any data may be inaccessible to clients without a password.
    pub(crate) fn has_passwords(&self) -> bool {
        self.is_authentication_required()
            || !self.bucket_users.read().is_empty()
            || self.users.read().values().any(|user| !user.no_password)
    }

    pub(crate) fn grants_all_channels(&self) -> bool {
        self.grants_all_channels.load(Ordering::Relaxed)
    }

    /// Whether the default user has a password, even if the user is disabled.
    pub(crate) fn default_has_password(&self) -> bool {
        !self.default_user().is_some_and(|user| user.no_password)
    }

    /// A counter that increases with each change of users. Reading it costs one atomic load.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn user(&self, name: &[u8]) -> Option<Arc<User>> {
        let of_bucket = self.bucket_users.read().get(name).cloned();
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

    /// Returns the user if it is enabled and accepts the password.
    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        self.user(name).filter(|user| user.admits(password))
    }

    /// All users, sorted by name.
    pub(crate) fn all(&self) -> Vec<Arc<User>> {
        self.users.read().values().cloned().collect()
    }

    /// The lines of ACL LIST.
    pub(crate) fn describe(&self) -> Vec<Vec<u8>> {
        self.all().iter().map(|user| user.describe()).collect()
    }

    /// Returns a copy of the user with `change` applied. A missing user starts out as a new one.
    pub(crate) fn preview_change<E>(
        &self,
        name: &[u8],
        change: impl FnOnce(&mut User) -> Result<(), E>,
    ) -> Result<User, E> {
        let known = self.users.read().get(name).cloned();
        let mut user = known.map_or_else(|| User::new(name), |user| User::clone(&user));
        change(&mut user)?;
        Ok(user)
    }

    /// Changes a user on this member only. On an error nothing is changed.
    pub(crate) fn change_user<E>(&self, name: &[u8], change: impl FnOnce(&mut User) -> Result<(), E>) -> Result<(), E> {
        let mut sources = self.sources.lock();
        sources.put_own(self.preview_change(name, change)?);
        self.refresh(&sources, [name.to_vec()]);
        Ok(())
    }

    /// Removes a local user. Returns whether it existed.
    pub(crate) fn remove_user(&self, name: &[u8]) -> bool {
        let mut sources = self.sources.lock();
        let has_existed = sources.remove_own(name);
        self.refresh(&sources, [name.to_vec()]);
        has_existed
    }

    /// Applies the users from the ring.
    pub(crate) fn set_ring_users(&self, users: &ringmaster_ring::Users) {
        let mut sources = self.sources.lock();
        let changed = sources.set_ring_users(users);
        self.refresh(&sources, changed);
    }

    /// Updates the effective users with these names.
    fn refresh(&self, sources: &Sources, names: impl IntoIterator<Item = Vec<u8>>) {
        let mut users = self.users.write();
        for name in names {
            match sources.effective_user(&name) {
                Some(user) => users.insert(name, user),
                None => users.remove(&name),
            };
        }
        drop(users);
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Applies the buckets from the ring.
    pub(crate) fn set_buckets(&self, ring: &ringmaster_ring::Ring) {
        let mut users = buckets::users_of(&ring.buckets);
        let sources = self.sources.lock();
        users.values_mut().for_each(|user| sources.denied.apply_to(user));
        *self.bucket_users.write() = users;
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Applies the setting `denied-commands` to all present and future users.
    pub(crate) fn set_denied_commands(&self, text: &str) {
        self.change(|sources| {
            sources.denied = DeniedCommands::parse(text);
            self.bucket_users.write().values_mut().for_each(|user| sources.denied.apply_to(user));
        });
    }

    /// Converts a user to the form in which the ring stores it. `None` if that is impossible: the ring needs UTF-8
    /// names and rules.
    pub(crate) fn to_ring_user(&self, user: &User) -> Option<(String, UserRules)> {
        let mut user = user.clone();
        if user.name() == DEFAULT && self.has_password_file() {
            // Each member adds the passwords from its file.
            user.set_passwords(Vec::new());
        }
        sources::to_ring_user(&user)
    }

    /// Whether this user is the same on all members.
    pub(crate) fn is_on_all_members(&self, name: &[u8]) -> bool {
        self.sources.lock().is_on_all_members(name)
    }

    /// Whether the users come from an ACL file, in which case the ring does not change them.
    pub(crate) fn has_file(&self) -> bool {
        self.sources.lock().has_acl_file()
    }

    /// Whether the default user's passwords come from a file.
    pub(crate) fn has_password_file(&self) -> bool {
        self.sources.lock().has_password_file()
    }

    /// Makes a change that may affect every user.
    fn change(&self, change: impl FnOnce(&mut Sources)) {
        let mut sources = self.sources.lock();
        change(&mut sources);
        *self.users.write() = sources.effective_users();
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Adds a refusal to the ACL log, which sets the entry's count and id.
    pub(crate) fn log_refusal(&self, entry: LogEntry) {
        self.log.lock().add(entry);
    }

    /// Newest first.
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

    fn set_file_requests(&self, sender: Sender<Arc<AclFileRequest>>) {
        let _first_wins = self.file_requests.set(sender);
    }

    /// Asks the file thread to load or save the ACL file. `None` if there is no ACL file.
    pub(crate) fn request_file_action(&self, kind: AclFileAction) -> Option<Arc<AclFileRequest>> {
        let request = Arc::new(AclFileRequest::new(kind));
        self.file_requests.get()?.send(Arc::clone(&request)).ok()?;
        Some(request)
    }
}

/// Adds `allchannels` wherever a user or a selector begins without any rights.
pub(crate) fn with_all_channels(rules: Vec<Vec<u8>>, is_new_user: bool) -> Vec<Vec<u8>> {
    let all = || b"allchannels".to_vec();
    let extend = |rule: Vec<u8>| match rule.strip_prefix(b"(") {
        Some(selector) => vec![[b"(allchannels ", selector].concat()],
        None if rule.eq_ignore_ascii_case(b"reset") => vec![rule, all()],
        None => vec![rule],
    };
    is_new_user.then(all).into_iter().chain(rules.into_iter().flat_map(extend)).collect()
}

/// Joins the rules between parentheses into one rule each. The error is the rule whose parenthesis is not closed.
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
