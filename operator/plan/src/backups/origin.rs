//! Parses `restoreFrom.url`, the origin of a new cluster's data.

use std::path::PathBuf;
use std::str::FromStr;

use ringmaster_ring::{BadSourceUrl, SourceUrl};

use super::{BadLocation, Location};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreOrigin {
    /// A backup, an RDB file or a folder of RDB files. Only the Job can tell which.
    Bucket(String),
    Server(SourceUrl),
    /// An RDB file or a folder of them. Only the playground can read it.
    Local(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadOrigin {
    #[error(transparent)]
    Bucket(#[from] BadLocation),
    #[error(transparent)]
    Server(BadSourceUrl),
    #[error(
        "the URL must begin with s3://, redis://, rediss://, redis+sentinel://, rediss+sentinel:// or memcached://"
    )]
    Scheme,
}

impl FromStr for RestoreOrigin {
    type Err = BadOrigin;

    fn from_str(url: &str) -> Result<Self, BadOrigin> {
        match url.split_once("://") {
            None => Ok(Self::Local(url.into())),
            Some(("file", path)) => Ok(Self::Local(path.into())),
            Some(("s3", path)) => {
                // Only the bucket is checked, because an RDB file may have any name.
                format!("s3://{}", path.split('/').next().unwrap_or_default()).parse::<Location>()?;
                Ok(Self::Bucket(url.to_owned()))
            }
            Some(_) => url.parse().map(Self::Server).map_err(|error| match error {
                BadSourceUrl::Scheme => BadOrigin::Scheme,
                other => BadOrigin::Server(other),
            }),
        }
    }
}
