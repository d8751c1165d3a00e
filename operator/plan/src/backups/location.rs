//! A folder in object storage.

use std::fmt;
use std::str::FromStr;

/// An `s3://bucket/path` URL, restricted to characters that need no escaping in a URL or an object key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub bucket: String,
    /// The path, without leading or trailing slash. It may be empty.
    pub path: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} must have the form s3://bucket/path, with only letters, digits and - . _ = between the slashes")]
pub struct BadLocation(String);

impl Location {
    /// The location of the entry `name` in this folder.
    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        let path = if self.path.is_empty() { name.to_owned() } else { format!("{}/{name}", self.path) };
        Self { bucket: self.bucket.clone(), path }
    }

    /// Splits the location into its parent folder and its own name.
    #[must_use]
    pub fn split(&self) -> (Self, &str) {
        let (path, name) = self.path.rsplit_once('/').unwrap_or(("", &self.path));
        (Self { bucket: self.bucket.clone(), path: path.to_owned() }, name)
    }
}

impl FromStr for Location {
    type Err = BadLocation;

    fn from_str(url: &str) -> Result<Self, BadLocation> {
        let is_name = |name: &str| {
            !["", ".", ".."].contains(&name) && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._=".contains(c))
        };
        let rest = url.strip_prefix("s3://").map(|rest| rest.strip_suffix('/').unwrap_or(rest));
        let rest = rest.filter(|rest| rest.split('/').all(is_name)).ok_or_else(|| BadLocation(url.to_owned()))?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        Ok(Self { bucket: bucket.to_owned(), path: path.to_owned() })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.path.is_empty() { "" } else { "/" };
        write!(f, "s3://{}{slash}{}", self.bucket, self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_bucket_and_a_folder_that_it_cannot_leave() {
        let read = |url: &str| url.parse::<Location>().map(|at| at.child("x").to_string()).ok();
        assert_eq!(read("s3://b").as_deref(), Some("s3://b/x"));
        assert_eq!(read("s3://b/p/q=1/").as_deref(), Some("s3://b/p/q=1/x"));
        for wrong in
            ["", "s3://", "s3:///p", "gs://b", "s3://b//p", "s3://b/../p", "s3://b/a b", "s3://k:s@b", "s3://b/ü"]
        {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
