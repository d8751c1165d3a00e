//! Merges the sources of users: the ring (shared by all members), this member's files, and clients' local changes.
//!
//! The result is this member's effective users. The ring's users take precedence over local ones. A member with an ACL
//! file has only that file's users.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::EitherOrBoth::{Both, Left, Right};
use itertools::Itertools;
use ringmaster_ring::{UserRules, Users};

use super::catalog::CommandId;
use super::denied::DeniedCommands;
use super::selector::Selector;
use super::user::{PasswordDigest, User};
use super::{DEFAULT, RuleError, merge_parentheses};

pub(super) type UsersByName = BTreeMap<Vec<u8>, Arc<User>>;

#[derive(Debug)]
pub(super) struct Sources {
    own: UsersByName,
    /// The users that were parsed from `ring`.
    shared: UsersByName,
    ring: Users,
    has_acl_file: bool,
    /// The passwords of `default`, if they come from a file.
    passwords: Option<Vec<PasswordDigest>>,
    pub(super) denied: DeniedCommands,
}

impl Default for Sources {
    fn default() -> Self {
        let default = (DEFAULT.to_vec(), Arc::new(User::default_user()));
        Self {
            own: BTreeMap::from([default]),
            shared: BTreeMap::new(),
            ring: Users::default(),
            has_acl_file: false,
            passwords: None,
            denied: DeniedCommands::default(),
        }
    }
}

impl Sources {
    pub(super) fn effective_users(&self) -> UsersByName {
        let names = self.own.keys().chain(self.shared.keys());
        names.filter_map(|name| Some((name.clone(), self.effective_user(name)?))).collect()
    }

    pub(super) fn effective_user(&self, name: &[u8]) -> Option<Arc<User>> {
        let shared = self.shared.get(name).filter(|_| !self.has_acl_file);
        let mut user = Arc::clone(shared.or_else(|| self.own.get(name))?);
        // The password file applies unless the `CacheCluster` defines `default` itself. The `CacheCluster` also
        // configures that file, so its own definition takes precedence.
        if let (DEFAULT, Some(_), Some(passwords)) = (name, shared, &self.passwords)
            && !self.ring.is_of_resource("default")
        {
            Arc::make_mut(&mut user).set_passwords(passwords.clone());
        }
        self.denied.apply_to(&mut user);
        Some(user)
    }

    pub(super) fn has_acl_file(&self) -> bool {
        self.has_acl_file
    }

    pub(super) fn has_password_file(&self) -> bool {
        self.passwords.is_some()
    }

    /// Whether a user is the same on all members: it is in the ring, or it is the unchanged `default`.
    pub(super) fn is_on_all_members(&self, name: &[u8]) -> bool {
        let mut initial = User::default_user();
        if let Some(passwords) = &self.passwords {
            initial.set_passwords(passwords.clone());
        }
        let is_initial = || name == DEFAULT && self.own.get(name).is_some_and(|user| **user == initial);
        self.shared.contains_key(name) || is_initial()
    }

    /// Stores a user on this member only.
    pub(super) fn put_own(&mut self, user: User) {
        self.own.insert(user.name.clone(), Arc::new(User { denied: DeniedCommands::default(), ..user }));
    }

    /// Removes a local user. Returns whether it existed.
    pub(super) fn remove_own(&mut self, name: &[u8]) -> bool {
        self.own.remove(name).is_some()
    }

    /// Sets the passwords of `default`. With none, it needs no password.
    pub(super) fn set_passwords(&mut self, passwords: Vec<PasswordDigest>) {
        let default = self.own.entry(DEFAULT.to_vec()).or_insert_with(|| Arc::new(User::default_user()));
        Arc::make_mut(default).set_passwords(passwords.clone());
        self.passwords = Some(passwords).filter(|passwords| !passwords.is_empty());
    }

    /// Replaces the local users with those from the ACL file.
    pub(super) fn set_file_users(&mut self, users: UsersByName) {
        self.own = users;
        self.has_acl_file = true;
    }

    /// Applies the users from the ring, and returns the names of those that have changed.
    pub(super) fn set_ring_users(&mut self, users: &Users) -> Vec<Vec<u8>> {
        let former = std::mem::replace(&mut self.ring, users.clone());
        // There may be thousands of users. Those that both versions share are recognized by their addresses.
        let order = |(old, _): &(&String, _), (new, _): &(&String, _)| match std::ptr::eq(*old, *new) {
            true => Ordering::Equal,
            false => old.cmp(new),
        };
        let mut names = Vec::new();
        for pair in former.users.iter().merge_join_by(&users.users, order) {
            match pair {
                Both((_, old), (_, new)) if std::ptr::eq(old, new) || old == new => {}
                Both(_, (name, new)) | Right((name, new)) => {
                    if !self.has_acl_file && name.as_bytes() != DEFAULT {
                        // Drop the local copy, so that deleting the user from the ring deletes it here.
                        self.own.remove(name.as_bytes());
                    }
                    self.shared.insert(name.clone().into_bytes(), Arc::new(read(name, &new.rules)));
                    names.push(name.clone().into_bytes());
                }
                Left((name, _)) => {
                    self.shared.remove(name.as_bytes());
                    names.push(name.clone().into_bytes());
                }
            }
        }
        names
    }
}

/// Parses a user from the ring. The member that stored it checked the rules, but may run a later version. Unknown
/// commands are not granted, and a user with any other unknown rule gets no permissions.
fn read(name: &str, rules: &UserRules) -> User {
    let nobody = User::new(name.as_bytes());
    let Ok(rules) = split(&rules.0) else { return nobody };
    let mut user = nobody.clone();
    for rule in rules {
        if let [b'(', rules @ .., b')'] = rule.as_slice() {
            match read_selector(rules) {
                Ok(selector) => user.selectors.push(selector),
                // Selectors only add permissions, so skipping one is safe.
                Err(error) => {
                    tracing::warn!(user = name, %error, "some rights of a user of the ring do not hold here: they are those of a later version");
                }
            }
            continue;
        }
        match user.apply(&rule) {
            Ok(()) => {}
            Err(error) if can_ignore(&rule, error) => {}
            Err(error) => {
                tracing::warn!(user = name, %error, "a user of the ring may do nothing here: its rules are those of a later version");
                return nobody;
            }
        }
    }
    user
}

fn read_selector(rules: &[u8]) -> Result<Selector, RuleError> {
    let mut selector = Selector::nothing();
    for rule in rules.split(u8::is_ascii_whitespace).filter(|rule| !rule.is_empty()) {
        selector.apply(rule).or_else(|error| if can_ignore(rule, error) { Ok(()) } else { Err(error) })?;
    }
    Ok(selector)
}

/// Whether an unknown rule can be ignored: it allows something unknown, or denies a command that cannot be run anyway.
fn can_ignore(rule: &[u8], error: RuleError) -> bool {
    let cannot_be_run = |denied: &[u8]| {
        let command = std::str::from_utf8(denied).unwrap_or_default().split('|').next().unwrap_or_default();
        // A rule that denies a first argument looks like one for a subcommand, but the command can be run with that
        // argument.
        !denied.starts_with(b"@") && CommandId::find(command).is_none_or(CommandId::has_subcommands)
    };
    error == RuleError::UnknownCommand && (rule.starts_with(b"+") || rule.strip_prefix(b"-").is_some_and(cannot_be_run))
}

/// Validates a user of a `CacheCluster`, and returns the problem if there is one.
#[must_use]
pub fn user_problem(name: &str, rules: &str) -> Option<String> {
    let rules = match split(rules) {
        Ok(rules) => rules,
        Err(from) => return Some(format!("a parenthesis is not closed: {}", String::from_utf8_lossy(&from))),
    };
    let mut user = User::new(name.as_bytes());
    rules.iter().find_map(|rule| {
        if matches!(rule.first(), Some(b'>' | b'<' | b'#' | b'!')) {
            return Some("put passwords into a Secret".to_owned());
        }
        let error = user.apply(rule).err()?;
        Some(format!("{}: {error}", String::from_utf8_lossy(rule)))
    })
}

fn split(rules: &str) -> Result<Vec<Vec<u8>>, Vec<u8>> {
    let words: Vec<&[u8]> = rules.split_ascii_whitespace().map(str::as_bytes).collect();
    merge_parentheses(&words)
}

/// A user's name and rules as the ring stores them. `None` if they would not parse back to the same user.
pub(super) fn to_ring_user(user: &User) -> Option<(String, UserRules)> {
    let name = String::from_utf8(user.name.clone()).ok()?;
    let rules = UserRules(String::from_utf8(user.rules()).ok()?);
    (read(&name, &rules).rules() == user.rules()).then_some((name, rules))
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{Author, RingUser};

    use super::*;
    use crate::state::acl::user::digest;

    fn shared(users: &[(&str, &str, Author)]) -> Users {
        let mut all = Users::default();
        for &(name, rules, author) in users {
            all.users.insert_mut(name.to_owned(), RingUser { rules: UserRules(rules.to_owned()), author });
        }
        all
    }

    fn admits(sources: &Sources, name: &str, password: &str) -> bool {
        sources.effective_users().get(name.as_bytes()).is_some_and(|user| user.admits(password.as_bytes()))
    }

    #[test]
    fn ring_users_take_precedence_over_local_ones() {
        let mut sources = Sources::default();
        sources.put_own(User::new(b"ann"));
        sources.put_own(User::new(b"bob"));
        sources.set_ring_users(&shared(&[("ann", "on nopass", Author::Client)]));
        assert!(admits(&sources, "ann", "") && !admits(&sources, "bob", ""));
        sources.set_ring_users(&Users::default());
        let left = sources.effective_users();
        assert_eq!(left.keys().collect::<Vec<_>>(), [b"bob".as_slice(), DEFAULT], "ann was deleted through the ring");
    }

    #[test]
    fn the_passwords_of_default_are_those_of_their_file_unless_the_resource_names_it() {
        let mut sources = Sources::default();
        sources.set_passwords(vec![digest(b"file")]);
        sources.set_ring_users(&shared(&[("default", "on nopass ~* &* +@all -flushall", Author::Client)]));
        assert!(admits(&sources, "default", "file") && !admits(&sources, "default", "other"));
        let rules = format!("on #{} ~* &* +@all", hex::encode(digest(b"resource")));
        sources.set_ring_users(&shared(&[("default", &rules, Author::Resource)]));
        assert!(admits(&sources, "default", "resource") && !admits(&sources, "default", "file"));
        sources.set_ring_users(&Users::default());
        assert!(admits(&sources, "default", "file"));
    }

    #[test]
    fn a_member_with_an_acl_file_has_only_that_files_users() {
        let mut sources = Sources::default();
        sources.set_file_users(BTreeMap::from([(b"ann".to_vec(), Arc::new(User::new(b"ann")))]));
        sources
            .set_ring_users(&shared(&[("ann", "on nopass", Author::Resource), ("bob", "on nopass", Author::Resource)]));
        assert!(!admits(&sources, "ann", "") && sources.effective_users().len() == 1);
    }

    #[test]
    fn rules_of_a_later_version_give_no_right() {
        let user = |rules: &str| read("ann", &UserRules(rules.to_owned()));
        for (rules, understood) in [
            ("on nopass ~* +get +later", "on nopass ~* +get"),
            ("on nopass ~* +@all -later -config|later", "on nopass ~* +@all"),
            ("on nopass +get (~a +@all -@later) (~b +get -later)", "on nopass +get (~b +get)"),
        ] {
            assert_eq!(user(rules), user(understood), "{rules}");
            assert_ne!(user(rules), User::new(b"ann"), "{rules}");
        }
        for rules in
            ["on nopass +@all -@later", "on nopass +@all later=1", "on nopass +@all (+get", "on nopass +@all -select|1"]
        {
            assert_eq!(user(rules), User::new(b"ann"), "{rules}");
        }
    }

    #[test]
    fn invalid_users_in_a_resource_are_explained() {
        assert_eq!(user_problem("ann", "~shop:* +@read (~other:* +get)"), None);
        assert_eq!(user_problem("ann", "+gte").as_deref(), Some("+gte: Unknown command or category name in ACL"));
        assert_eq!(user_problem("ann", "shop:*").as_deref(), Some("shop:*: Syntax error"));
        assert!(user_problem("ann", "on (+get").is_some());
        assert_eq!(user_problem("ann", "on\t#secret").as_deref(), Some("put passwords into a Secret"));
    }

    #[test]
    fn only_users_that_round_trip_are_stored_in_the_ring() {
        let mut user = User::new(b"ann");
        for rule in [&b">pw"[..], b"on", b"%R~a*", b"&c", b"+@all", b"-config|set", b"(~b +get)", b"db=1"] {
            user.apply(rule).unwrap();
        }
        let (name, rules) = to_ring_user(&user).unwrap();
        assert_eq!((&*name, read(&name, &rules)), ("ann", user.clone()));
        user.apply(b"~\xff").unwrap();
        assert_eq!(to_ring_user(&user), None);
    }
}
