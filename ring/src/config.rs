//! The cluster-wide `CONFIG SET` parameters. They are stored in the ring, so that every member gets them, including new
//! members.
//!
//! They are separate from [`Settings`](crate::Settings), which the operator replaces as a whole. The ring treats names
//! and values as opaque text. Members validate them before they propose a change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Rejection, Version};

/// The setting that lists the commands which no user may run. Members below [`Feature::DeniedCommands`](crate::Feature)
/// ignore it.
pub const DENIED_COMMANDS: &str = "denied-commands";

/// Limits on the number and size of settings, because every member stores the ring and receives it after each change.
const SETTINGS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 1 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    /// Raised by every change.
    pub version: Version,
    /// By lowercase name. A setting that was never set is absent, and each member uses its own default.
    pub settings: BTreeMap<String, ConfigSetting>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConfigSetting {
    pub value: String,
    pub author: Author,
}

/// The origin of a setting or an ACL user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The `CacheCluster`. Clients cannot change entries that it defines.
    Resource,
    /// A client connected to any member.
    Client,
}

/// A change of [`Config`], conditional on its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConfigChange {
    pub if_version: Version,
    pub author: Author,
    /// A client's settings are merged into the existing ones. The `CacheCluster`'s settings replace all that it set
    /// before.
    pub settings: BTreeMap<String, String>,
}

impl Config {
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the `CacheCluster` defines this setting. If so, clients cannot change it.
    #[must_use]
    pub fn is_of_resource(&self, name: &str) -> bool {
        self.settings.get(name).is_some_and(|set| set.author == Author::Resource)
    }

    /// Whether these settings are already in effect for `author`. Applications often set the same values at every
    /// start.
    #[must_use]
    pub fn is_unchanged_by(&self, author: Author, settings: &BTreeMap<String, String>) -> bool {
        let has = |(name, value): (&String, &String)| {
            self.settings
                .get(name)
                .is_some_and(|set| set.value == *value && (set.author == author || author == Author::Client))
        };
        let by_resource = self.settings.values().filter(|set| set.author == Author::Resource).count();
        settings.iter().all(has) && (author == Author::Client || by_resource == settings.len())
    }

    /// Validates `change`, and returns the resulting config.
    pub(crate) fn with_change(&self, change: ConfigChange) -> Result<Self, Rejection> {
        let ConfigChange { if_version, author, settings: requested } = change;
        if if_version != self.version {
            return Err(Rejection::StaleVersion { named: if_version, now: self.version });
        }
        let mut settings = self.settings.clone();
        match author {
            Author::Resource => settings.retain(|_, set| set.author == Author::Client),
            Author::Client => {
                if let Some(name) = requested.keys().find(|name| self.is_of_resource(name)) {
                    return Err(Rejection::SetByResource { name: name.clone() });
                }
            }
        }
        settings.extend(requested.into_iter().map(|(name, value)| (name, ConfigSetting { value, author })));
        let is_too_long =
            |(name, set): (&String, &ConfigSetting)| name.len() > NAME_BYTES_MAX || set.value.len() > VALUE_BYTES_MAX;
        if settings.len() > SETTINGS_MAX || settings.iter().any(is_too_long) {
            return Err(Rejection::BadSettings { why: "too many, or too long".to_owned() });
        }
        Ok(Self { version: self.version.next(), settings })
    }
}
