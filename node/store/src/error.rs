//! Why bytes cannot be read, and why files cannot be used.

use std::io;

use crate::Origin;

/// Why a stream of bytes is no log, snapshot or manifest that this version can read.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("{why} at byte {at}")]
    Damaged { at: u64, why: &'static str },
    #[error("it has version {found} of the format, and this program reads version {}", crate::header::VERSION)]
    LaterVersion { found: u32 },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a store does not do what it was asked. No variant means that a file was removed for it.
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
    /// What the operating system said, if it caused the error.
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

    /// For a file that the manifest names, and that therefore has to be there.
    pub(crate) fn reading(file: &str) -> impl Fn(FormatError) -> Self {
        move |error| match error {
            FormatError::Damaged { .. } => Self::damaged(file, error),
            FormatError::LaterVersion { found } => Self::LaterVersion { file: file.to_owned(), found },
            FormatError::Io(error) if error.kind() == io::ErrorKind::NotFound => Self::damaged(file, "it is missing"),
            FormatError::Io(error) => Self::Io { file: file.to_owned(), error },
        }
    }
}
