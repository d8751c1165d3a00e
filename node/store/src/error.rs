//! The errors of decoding and of using a store's files.

use std::io;

use crate::Origin;

/// Why a stream of bytes is not a log, snapshot or manifest that this version can read.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("{why} at byte {at}")]
    Damaged { at: u64, why: &'static str },
    #[error("it has version {found} of the format, and this program reads version {}", crate::header::VERSION)]
    LaterVersion { found: u32 },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a store operation failed. A store never removes a file because of an error.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{file} is damaged: {why}")]
    Damaged { file: String, why: String },
    #[error("{file} has version {found} of the format, and this program reads version {}", crate::header::VERSION)]
    LaterVersion { file: String, found: u32 },
    #[error("{file} belongs to {found}")]
    Foreign { file: String, found: Origin },
    #[error("{file}: {error}")]
    Io { file: String, error: io::Error },
    /// The kernel may have dropped the pages that it could not write, so the store never uses this file's tail.
    #[error("{file}: fsync: {error}")]
    Sync { file: String, error: io::Error },
    #[error("{0}")]
    OutOfOrder(&'static str),
}

impl StoreError {
    /// The kind of the operating system's error, if that was the cause.
    #[must_use]
    pub fn io_kind(&self) -> Option<io::ErrorKind> {
        match self {
            Self::Io { error, .. } | Self::Sync { error, .. } => Some(error.kind()),
            Self::Damaged { .. } | Self::LaterVersion { .. } | Self::Foreign { .. } | Self::OutOfOrder(_) => None,
        }
    }

    pub(crate) fn damaged(file: &str, why: impl ToString) -> Self {
        Self::Damaged { file: file.to_owned(), why: why.to_string() }
    }

    pub(crate) fn io(file: &str) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { file: file.to_owned(), error }
    }

    pub(crate) fn sync(file: &str) -> impl Fn(io::Error) -> Self {
        move |error| Self::Sync { file: file.to_owned(), error }
    }

    /// Converts an error from reading a file that the manifest lists. A missing file therefore counts as damage.
    pub(crate) fn reading(file: &str) -> impl Fn(FormatError) -> Self {
        move |error| match error {
            FormatError::Damaged { .. } => Self::damaged(file, error),
            FormatError::LaterVersion { found } => Self::LaterVersion { file: file.to_owned(), found },
            FormatError::Io(error) if error.kind() == io::ErrorKind::NotFound => Self::damaged(file, "it is missing"),
            FormatError::Io(error) => Self::Io { file: file.to_owned(), error },
        }
    }
}
