//! The cluster's ACL users, as `ACL LIST` shows them. They are stored in the ring, so that every member gets them,
//! including new members.
//!
//! They are separate from [`Settings`](crate::Settings), which the operator replaces as a whole. The ring treats rules
//! as opaque text, and members validate them before they propose a change. Passwords are stored as digests, which the
//! `Debug` output of [`UserRules`] hides.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};

use crate::{Author, Rejection, Ring, Version};

/// Limits on the number of users, and on the JSON size of a name, of one user's rules and of all users. They apply
/// separately to the `CacheCluster`'s users and to users that clients create. Every member stores the ring, and
/// receives all of it after each change. A user with a password and a few rules takes about 150 bytes, so 3,000 users
/// take half a megabyte.
const USERS_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 1 << 10;
const RULES_BYTES_MAX: usize = 64 << 10;
const BYTES_MAX: usize = 2 << 20;

/// Versions of the map share what has not changed, so that a change of one user does not copy thousands.
type UsersByName = RedBlackTreeMapSync<String, RingUser>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredUsers")]
pub struct Users {
    /// Raised by every change.
    pub version: Version,
    /// If `default` is absent, each member uses its own default user.
    pub users: UsersByName,
    /// The size of the users that clients have created.
    #[serde(skip)]
    of_clients: Size,
}

#[derive(Deserialize)]
struct StoredUsers {
    version: Version,
    users: UsersByName,
}

impl From<StoredUsers> for Users {
    fn from(StoredUsers { version, users }: StoredUsers) -> Self {
        let mut of_clients = Size::default();
        for (name, user) in users.iter().filter(|(_, user)| user.author == Author::Client) {
            of_clients.add(name, &user.rules);
        }
        Self { version, users, of_clients }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RingUser {
    pub rules: UserRules,
    pub author: Author,
}

/// What follows the name in a line of `ACL LIST`: `on #DIGEST ~shop:* +@read`. The digests of passwords are SHA-256, in
/// hexadecimal digits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UserRules(pub String);

/// Hides digests, because a weak password can be recovered from its digest.
impl fmt::Debug for UserRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.0.split_ascii_whitespace();
        let shown = shown.map(|rule| if rule.starts_with(['#', '!', '>', '<']) { "#…" } else { rule });
        f.write_str(&shown.collect::<Vec<_>>().join(" "))
    }
}

/// A change of [`Users`], conditional on their version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsersChange {
    pub if_version: Version,
    pub author: Author,
    /// A client's users are added, or replace users of the same name. The `CacheCluster`'s users replace all that it
    /// defined before.
    pub users: BTreeMap<String, UserRules>,
    /// The users that a client deletes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub deleted: BTreeSet<String>,
}

impl Users {
    /// The initial users of a ring, from those that the `CacheCluster` defines.
    pub(crate) fn initial(users: &BTreeMap<String, UserRules>) -> Result<Self, Rejection> {
        let none = Self::default();
        if users.is_empty() {
            return Ok(none);
        }
        let if_version = none.version;
        let author = Author::Resource;
        none.with_change(UsersChange { if_version, author, users: users.clone(), deleted: BTreeSet::new() })
    }

    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the `CacheCluster` defines this user. If so, clients cannot change it.
    #[must_use]
    pub fn is_of_resource(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.author == Author::Resource)
    }

    /// Whether `change` would have no effect. Applications often set the same users at every start.
    #[must_use]
    pub fn is_unchanged_by(&self, change: &UsersChange) -> bool {
        let UsersChange { if_version: _, author, users, deleted } = change;
        let has = |(name, rules): (&String, &UserRules)| {
            let user = self.users.get(name);
            user.is_some_and(|user| user.rules == *rules && (user.author == *author || *author == Author::Client))
        };
        users.iter().all(has)
            && match author {
                Author::Client => deleted.iter().all(|name| !self.users.contains_key(name)),
                Author::Resource => self.users.size().saturating_sub(self.of_clients.count) == users.len(),
            }
    }

    /// Validates `change`, and returns the resulting users.
    pub(crate) fn with_change(&self, change: UsersChange) -> Result<Self, Rejection> {
        let UsersChange { if_version, author, users: requested, deleted } = change;
        if if_version != self.version {
            return Err(Rejection::StaleVersion { named: if_version, now: self.version });
        }
        let mut next = Self { version: self.version.next(), ..self.clone() };
        let mut of_resource = Size::default();
        match author {
            Author::Resource => {
                self.users.keys().filter(|name| self.is_of_resource(name)).for_each(|name| next.remove(name));
            }
            Author::Client => {
                if let Some(name) = requested.keys().chain(&deleted).find(|name| self.is_of_resource(name)) {
                    return Err(Rejection::SetByResource { name: format!("the user {name}") });
                }
                deleted.iter().for_each(|name| next.remove(name));
            }
        }
        requested.keys().for_each(|name| next.remove(name));
        // Each author has limits of its own, so that users created by clients cannot crowd out the `CacheCluster`'s.
        let size = if author == Author::Client { &mut next.of_clients } else { &mut of_resource };
        for (name, rules) in requested {
            check_user_size(&name, &rules)?;
            size.add(&name, &rules);
            next.users.insert_mut(name, RingUser { rules, author });
        }
        if size.count > USERS_MAX || size.bytes > BYTES_MAX {
            let why = format!("there may be {USERS_MAX} users, with {} MiB of names and rules", BYTES_MAX >> 20);
            return Err(Rejection::BadSettings { why });
        }
        Ok(next)
    }

    fn remove(&mut self, name: &str) {
        if let Some(user) = self.users.get(name).filter(|user| user.author == Author::Client) {
            self.of_clients.subtract(name, &user.rules);
        }
        self.users.remove_mut(name);
    }
}

/// How many users there are, and the JSON size of their names and rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Size {
    count: usize,
    bytes: usize,
}

impl Size {
    fn add(&mut self, name: &str, rules: &UserRules) {
        self.count = self.count.saturating_add(1);
        self.bytes = self.bytes.saturating_add(json_bytes(name)).saturating_add(json_bytes(&rules.0));
    }

    fn subtract(&mut self, name: &str, rules: &UserRules) {
        self.count = self.count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(json_bytes(name)).saturating_sub(json_bytes(&rules.0));
    }
}

fn check_user_size(name: &str, rules: &UserRules) -> Result<(), Rejection> {
    if json_bytes(name) <= NAME_BYTES_MAX && json_bytes(&rules.0) <= RULES_BYTES_MAX {
        return Ok(());
    }
    let start: String = name.chars().take(64).collect();
    let of_rules_max = RULES_BYTES_MAX >> 10;
    let why = format!(
        "the name of a user may have {NAME_BYTES_MAX} bytes, and its rules {of_rules_max} KiB: {start} has more"
    );
    Err(Rejection::BadSettings { why })
}

/// The length of `text` in JSON, which is how the operator reads the ring. A control character takes six bytes there.
fn json_bytes(text: &str) -> usize {
    let escaped = text.bytes().filter(|byte| byte.is_ascii_control() || matches!(byte, b'"' | b'\\')).count();
    text.len().saturating_add(escaped.saturating_mul(5))
}

impl Ring {
    /// The ring without users and buckets, which is safe to show to unauthenticated callers.
    #[must_use]
    pub fn without_users(&self) -> Self {
        Self { users: Arc::default(), buckets: Arc::default(), ..self.clone() }
    }
}
