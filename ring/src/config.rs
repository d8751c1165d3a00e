//! What clients may set for the whole cluster, as `CONFIG SET` names it: the part of the ring from which every member takes it, new members too.
//!
//! It stands beside [`Settings`](crate::Settings), which the operator replaces as a whole. Members know what the names mean, and check the values
//! before they propose them; to the ring both are text.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Rejection, Version};

/// How many settings there may be, and how long a name and a value: every member holds the ring, and is sent it after each change.
const SETTINGS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 1 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    /// Raised by every change.
    pub version: Version,
    /// By name, in lower case. What nobody has set is missing here, and has each member's own default.
    pub settings: BTreeMap<String, ConfigSetting>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConfigSetting {
    pub value: String,
    pub author: Author,
}

/// Who sets something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The `CacheCluster`. Clients cannot change what it names.
    Resource,
    /// A client, at any member.
    Client,
}

/// A change of [`Config`], conditional on its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConfigChange {
    pub if_version: Version,
    pub author: Author,
    /// A client's are added to what is set. The resource's are all that it names: others that it has set before are unset.
    pub settings: BTreeMap<String, String>,
}

impl Config {
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the resource names this setting: then clients cannot change it.
    #[must_use]
    pub fn is_of_resource(&self, name: &str) -> bool {
        self.settings.get(name).is_some_and(|set| set.author == Author::Resource)
    }

    /// Whether `author` has nothing to change: applications set the same at each start.
    #[must_use]
    pub fn holds(&self, author: Author, settings: &BTreeMap<String, String>) -> bool {
        let has = |(name, value): (&String, &String)| {
            self.settings
                .get(name)
                .is_some_and(|set| set.value == *value && (set.author == author || author == Author::Client))
        };
        let by_resource = self.settings.values().filter(|set| set.author == Author::Resource).count();
        settings.iter().all(has) && (author == Author::Client || by_resource == settings.len())
    }

    /// The same after a change.
    pub(crate) fn after(&self, change: ConfigChange) -> Result<Self, Rejection> {
        let ConfigChange { if_version, author, settings: wanted } = change;
        if if_version != self.version {
            return Err(Rejection::StaleVersion { named: if_version, now: self.version });
        }
        let mut settings = self.settings.clone();
        match author {
            Author::Resource => settings.retain(|_, set| set.author == Author::Client),
            Author::Client => {
                if let Some(name) = wanted.keys().find(|name| self.is_of_resource(name)) {
                    return Err(Rejection::SetByResource { name: name.clone() });
                }
            }
        }
        settings.extend(wanted.into_iter().map(|(name, value)| (name, ConfigSetting { value, author })));
        let is_too_long =
            |(name, set): (&String, &ConfigSetting)| name.len() > NAME_BYTES_MAX || set.value.len() > VALUE_BYTES_MAX;
        if settings.len() > SETTINGS_MAX || settings.iter().any(is_too_long) {
            return Err(Rejection::BadSettings { why: "too many, or too long".to_owned() });
        }
        Ok(Self { version: self.version.next(), settings })
    }
}
