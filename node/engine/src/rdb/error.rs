//! User-facing errors for data from another server that cannot be loaded.

use std::io;

use super::input::{Fault, Input};
use super::{VERSION_OF_REDIS_8_10, VERSION_OF_VALKEY_9_2};

const KEY_BYTES_SHOWN: usize = 100;

/// The reason why RDB data cannot be loaded. Keys in the messages are quoted, escaped and shortened.
#[derive(Debug, thiserror::Error)]
pub enum BadRdb {
    #[error("the RDB data cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("this is not an RDB file: it begins with {0} instead of REDIS or VALKEY")]
    NotRdb(String),
    #[error(
        "RDB version {0} is newer than those of Redis 8.10 ({VERSION_OF_REDIS_8_10}) and Valkey 9.2 ({VERSION_OF_VALKEY_9_2}): \
         use a newer version of Ringmaster"
    )]
    TooNew(u16),
    #[error("the RDB data is cut off after {0} bytes: copy it again")]
    Cut(u64),
    #[error("the RDB data is damaged at or before byte {offset} ({what}): save or copy it again")]
    Damaged { offset: u64, what: String },
    #[error(
        "the key {key} holds {what}, which Ringmaster cannot load: delete the key at the source, or list it in a cluster's skipKeys"
    )]
    Unsupported { key: String, what: String },
    #[error(
        "the key {key} is in database {db}, and Ringmaster has 0 to 15: move the key at the source, or list it in a cluster's skipKeys"
    )]
    Database { key: String, db: u64 },
}

impl BadRdb {
    /// The error as one CamelCase word, for the `reason` field of a status.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Io(_) => "RdbUnreadable",
            Self::NotRdb(_) => "NotRdb",
            Self::TooNew(_) => "RdbTooNew",
            Self::Cut(_) => "RdbCut",
            Self::Damaged { .. } => "RdbDamaged",
            Self::Unsupported { .. } => "UnsupportedValue",
            Self::Database { .. } => "UnsupportedDatabase",
        }
    }

    /// Converts the fault of `input` into an error. `key` is the key whose value was being read, if any.
    pub(super) fn of_input(input: &mut Input<'_>, key: Option<&[u8]>) -> Self {
        let offset = input.offset();
        match (std::mem::take(&mut input.fault), key.map(quoted)) {
            (Fault::Io(error), _) => Self::Io(error),
            (Fault::Truncated, _) => Self::Cut(offset),
            (Fault::Foreign(what), Some(key)) => Self::Unsupported { key, what },
            (Fault::TooLong, Some(key)) => {
                Self::Unsupported { key, what: "damaged data or a string above 512 MiB".into() }
            }
            (_, Some(key)) => Self::Damaged { offset, what: format!("invalid value of the key {key}") },
            (_, None) => Self::Damaged { offset, what: "invalid key or metadata".into() },
        }
    }
}

pub(super) fn quoted(key: &[u8]) -> String {
    let more = if key.len() > KEY_BYTES_SHOWN { "..." } else { "" };
    format!("\"{}{more}\"", key.get(..KEY_BYTES_SHOWN).unwrap_or(key).escape_ascii())
}
