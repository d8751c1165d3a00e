//! The users of the whole cluster, as `ACL LIST` names them: the part of the ring from which every member takes them, new members too.
//!
//! They stand beside [`Settings`](crate::Settings), which the operator replaces as a whole. Members know what the rules mean, and check them
//! before they propose them; to the ring they are text. Passwords are digests there, and [`UserRules`] shows none of them where it is printed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Author, Rejection, Ring, Version};

/// How many users the resource may make, and clients as many again, and how long a name, the rules of one and all of them together may be, as JSON
/// writes them. Every member holds the ring, and is sent all of it after each change. A user with a password and a few rules has some 150 bytes: 3,000
/// of them are half a megabyte.
const USERS_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 1 << 10;
const RULES_BYTES_MAX: usize = 64 << 10;
const BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Users {
    /// Raised by every change.
    pub version: Version,
    /// By name. Where `default` is missing, each member has its own.
    pub users: BTreeMap<String, RingUser>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RingUser {
    pub rules: UserRules,
    pub author: Author,
}

/// What follows the name in a line of `ACL LIST`: `on #DIGEST ~shop:* +@read`. The digests of passwords are SHA-256, in hexadecimal digits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UserRules(pub String);

/// Digests are left out: a password that people can remember can be found by its digest.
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
    /// A client's are added, or take the place of those of the same names. The resource's are all that it names: others that it has set before
    /// are deleted.
    pub users: BTreeMap<String, UserRules>,
    /// Whom a client deletes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub deleted: BTreeSet<String>,
}

impl Users {
    /// The users of a ring that is formed with these of the resource.
    pub(crate) fn first(users: &BTreeMap<String, UserRules>) -> Result<Self, Rejection> {
        let none = Self::default();
        if users.is_empty() {
            return Ok(none);
        }
        let (if_version, author) = (none.version, Author::Resource);
        none.after(UsersChange { if_version, author, users: users.clone(), deleted: BTreeSet::new() })
    }

    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the resource names this user: then clients cannot change it.
    #[must_use]
    pub fn is_of_resource(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.author == Author::Resource)
    }

    /// Whether a change would change nothing: applications set the same at each start.
    #[must_use]
    pub fn holds(&self, change: &UsersChange) -> bool {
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

    /// The same after a change.
    pub(crate) fn after(&self, change: UsersChange) -> Result<Self, Rejection> {
        let UsersChange { if_version, author, users: wanted, deleted } = change;
        if if_version != self.version {
            return Err(Rejection::StaleVersion { named: if_version, now: self.version });
        }
        let mut users = self.users.clone();
        match author {
            Author::Resource => users.retain(|_, user| user.author == Author::Client),
            Author::Client => {
                if let Some(name) = wanted.keys().chain(&deleted).find(|name| self.is_of_resource(name)) {
                    return Err(Rejection::SetByResource { name: format!("the user {name}") });
                }
                users.retain(|name, _| !deleted.contains(name));
            }
        }
        users.extend(wanted.into_iter().map(|(name, rules)| (name, RingUser { rules, author })));
        check_size(&users, author)?;
        Ok(Self { version: self.version.next(), users })
    }
}

/// Looks at the users of one author: whatever clients have made, there is room for those of the resource.
fn check_size(users: &BTreeMap<String, RingUser>, author: Author) -> Result<(), Rejection> {
    let (mut count, mut bytes) = (0_usize, 0_usize);
    for (name, RingUser { rules, .. }) in users.iter().filter(|(_, user)| user.author == author) {
        let (of_name, of_rules) = (written_bytes(name), written_bytes(&rules.0));
        if of_name > NAME_BYTES_MAX || of_rules > RULES_BYTES_MAX {
            let (start, of_rules_max): (String, _) = (name.chars().take(64).collect(), RULES_BYTES_MAX >> 10);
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

/// How long a text is in JSON, which the operator reads: a control character takes six bytes there.
fn written_bytes(text: &str) -> usize {
    let escaped = text.bytes().filter(|byte| byte.is_ascii_control() || matches!(byte, b'"' | b'\\')).count();
    text.len().saturating_add(escaped.saturating_mul(5))
}

impl Ring {
    /// The ring as everybody may see it.
    #[must_use]
    pub fn without_users(&self) -> Self {
        Self { users: Arc::default(), buckets: Arc::default(), ..self.clone() }
    }
}
