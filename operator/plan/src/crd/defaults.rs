//! The defaults that depend on other fields of the spec. The API server cannot fill these in, so this file is their only
//! definition.
//!
//! A cluster that may evict any key is a cache. Any other is a *store*: its policy says that the data matters, and so
//! it gets the defaults that keep the data.

use std::fmt;

use serde::Serialize;

use super::{CacheClusterSpec, EvictionPolicy, OnDataLoss, Storage, StorageType, WhenFull};

impl CacheClusterSpec {
    /// Whether the eviction policy keeps some or all keys.
    #[must_use]
    pub fn is_store(&self) -> bool {
        use EvictionPolicy::*;
        match self.memory.policy {
            Noeviction | VolatileLru | VolatileLfu | VolatileRandom | VolatileTtl => true,
            AllkeysLru | AllkeysLfu | AllkeysS3Fifo | AllkeysDensity | AllkeysRandom => false,
        }
    }

    /// The effective `auth.generatePassword`.
    #[must_use]
    pub fn generates_password(&self) -> bool {
        let defines_default_user = self.auth.password_secret.is_some() || self.auth.listed_default().is_some();
        self.auth.generate_password.unwrap_or(!defines_default_user)
    }

    /// The effective `storage.type`.
    #[must_use]
    pub fn storage_type(&self) -> StorageType {
        let mentions_volumes = self.storage != Storage::default() || !self.adopt_volumes_of.is_empty();
        let default = if self.is_store() || mentions_volumes { StorageType::Volume } else { StorageType::Memory };
        self.storage.r#type.unwrap_or(default)
    }

    /// The effective `consistency.onDataLoss`.
    #[must_use]
    pub fn on_data_loss(&self) -> OnDataLoss {
        self.consistency.on_data_loss.unwrap_or(match self.storage_type() {
            StorageType::Volume => OnDataLoss::Wait,
            StorageType::Memory | StorageType::Ephemeral if self.is_store() => OnDataLoss::ResumeStale,
            StorageType::Memory | StorageType::Ephemeral => OnDataLoss::StartEmpty,
        })
    }

    /// The `whenFull` of a bucket that sets none.
    #[must_use]
    pub fn default_when_full(&self) -> WhenFull {
        if self.is_store() { WhenFull::Reject } else { WhenFull::Evict }
    }

    /// The effective values, to show to a user.
    #[must_use]
    pub fn effective(&self) -> Effective {
        Effective {
            requires_password: !self.admits_anyone(),
            storage_type: self.storage_type(),
            on_data_loss: self.on_data_loss(),
            when_full: self.default_when_full(),
        }
    }

    /// This spec with `auth.generatePassword` and `storage.type` spelled out, as the status records it.
    #[must_use]
    pub(crate) fn spelled_out(&self) -> Self {
        let mut spec = self.clone();
        spec.auth.generate_password = Some(self.generates_password());
        spec.storage.r#type = Some(self.storage_type());
        spec
    }

    /// Parses a spec from the status or from a member's recipe. Such a record says what the members have, so no default
    /// applies: they have a generated password or a disk only if it says so.
    pub(crate) fn from_record(json: &str) -> Option<Self> {
        let mut spec: Self = serde_json::from_str(json).ok()?;
        spec.auth.generate_password.get_or_insert(false);
        spec.storage.r#type.get_or_insert(StorageType::Memory);
        Some(spec)
    }
}

/// What a spec means for the settings whose defaults depend on other fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Effective {
    requires_password: bool,
    storage_type: StorageType,
    on_data_loss: OnDataLoss,
    when_full: WhenFull,
}

impl fmt::Display for Effective {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requires_password, storage_type, on_data_loss, when_full } = self;
        let password = if *requires_password { "a password" } else { "no password" };
        write!(
            f,
            "In effect: {password}, storage.type {storage_type:?}, onDataLoss {on_data_loss:?}, and whenFull {when_full:?} for buckets that set none."
        )
    }
}
