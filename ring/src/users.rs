//! The cluster's ACL users, as `ACL LIST` shows them. They are stored in the ring, so that every member gets them,
//! including new members.
//!
//! They are separate from [`Settings`](crate::Settings), which the operator replaces as a whole. The ring treats rules
//! as opaque text, and members validate them before they propose a change. Passwords are stored as digests, which the
//! `Debug` output of [`UserRules`] hides.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Users {
    /// Raised by every change.
    pub version: Version,
    /// By name. If `default` is absent, each member uses its own default user. Versions share their unchanged users.
    pub users: BTreeMap<String, Arc<RingUser>>,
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
        let by_resource = self.users.values().filter(|user| user.author == Author::Resource).count();
        users.iter().all(has)
            && match author {
                Author::Client => deleted.iter().all(|name| !self.users.contains_key(name)),
                Author::Resource => by_resource == users.len(),
            }
    }

    /// Validates `change`, and returns the resulting users.
    pub(crate) fn with_change(&self, change: UsersChange) -> Result<Self, Rejection> {
        let UsersChange { if_version, author, users: requested, deleted } = change;
        if if_version != self.version {
            return Err(Rejection::StaleVersion { named: if_version, now: self.version });
        }
        let mut users = self.users.clone();
        match author {
            Author::Resource => users.retain(|_, user| user.author == Author::Client),
            Author::Client => {
                if let Some(name) = requested.keys().chain(&deleted).find(|name| self.is_of_resource(name)) {
                    return Err(Rejection::SetByResource { name: format!("the user {name}") });
                }
                deleted.iter().for_each(|name| drop(users.remove(name)));
            }
        }
        users.extend(requested.into_iter().map(|(name, rules)| (name, Arc::new(RingUser { rules, author }))));
        check_size(&users, author)?;
        Ok(Self { version: self.version.next(), users })
    }
}

/// Checks the limits for one author's users only, so that users created by clients cannot crowd out the
/// `CacheCluster`'s.
fn check_size(users: &BTreeMap<String, Arc<RingUser>>, author: Author) -> Result<(), Rejection> {
    let mut count = 0_usize;
    let mut bytes = 0_usize;
    for (name, user) in users.iter().filter(|(_, user)| user.author == author) {
        let of_name = json_bytes(name);
        let of_rules = json_bytes(&user.rules.0);
        if of_name > NAME_BYTES_MAX || of_rules > RULES_BYTES_MAX {
            let start: String = name.chars().take(64).collect();
            let of_rules_max = RULES_BYTES_MAX >> 10;
            let why = format!(
                "the name of a user may have {NAME_BYTES_MAX} bytes, and its rules {of_rules_max} KiB: {start} has more"
            );
            return Err(Rejection::BadSettings { why });
        }
        (count, bytes) = (count.saturating_add(1), bytes.saturating_add(of_name).saturating_add(of_rules));
    }
    if count > USERS_MAX || bytes > BYTES_MAX {
        let why = format!("there may be {USERS_MAX} users, with {} MiB of names and rules", BYTES_MAX >> 20);
        return Err(Rejection::BadSettings { why });
    }
    Ok(())
}

/// The length of `text` in JSON, which is how the operator reads the ring. A control character takes six bytes there.
fn json_bytes(text: &str) -> usize {
    let is_escaped = |byte: u8| byte.is_ascii_control() | (byte == b'"') | (byte == b'\\');
    // Few texts have such a byte, and this check takes many bytes at a time.
    let has_any = text.bytes().fold(false, |has_any, byte| has_any | is_escaped(byte));
    let escaped = if has_any { text.bytes().filter(|byte| is_escaped(*byte)).count() } else { 0 };
    text.len().saturating_add(escaped.saturating_mul(5))
}

impl Ring {
    /// The ring without users and buckets, which is safe to show to unauthenticated callers.
    #[must_use]
    pub fn without_users(&self) -> Self {
        Self { users: Arc::default(), buckets: Arc::default(), ..self.clone() }
    }
}
