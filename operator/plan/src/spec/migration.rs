//! Checks `follow`, `sentinel` and `restoreFrom`. No message repeats a server's URL, which may contain a password.

use ringmaster_ring::{SourceKind, SourceUrl};

use crate::backups::{BadOrigin, RestoreOrigin};
use crate::crd::CacheClusterSpec;

pub(super) fn check(spec: &CacheClusterSpec, reject: &mut impl FnMut(&'static str, &str)) {
    if let Some(follow) = &spec.follow {
        match follow.url.parse::<SourceUrl>().map(|url| url.kind) {
            Ok(SourceKind::Redis | SourceKind::Sentinel(_)) => {}
            Ok(SourceKind::Memcached) => reject("spec.follow.url", "memcached cannot be followed: use restoreFrom.url"),
            Err(error) => reject("spec.follow.url", &error.to_string()),
        }
        if follow.hold_seconds.is_some_and(|seconds| !(1..=30).contains(&seconds)) {
            reject("spec.follow.holdSeconds", "must be between 1 and 30");
        }
        if spec.restore_from.is_some() {
            reject("spec.follow", "cannot be combined with restoreFrom: following copies all data by itself");
        }
    }
    if let Some(from) = &spec.restore_from {
        // A wrong S3 URL stops only the restore, because a cluster that was restored long ago may have one.
        if let Err(error @ (BadOrigin::Server(_) | BadOrigin::Scheme)) = from.url.parse::<RestoreOrigin>() {
            reject("spec.restoreFrom.url", &error.to_string());
        }
        if from.max_ttl_seconds.is_some_and(|seconds| seconds < 1) {
            reject("spec.restoreFrom.maxTtlSeconds", "must be at least 1");
        }
    }
    let is_word = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
    if spec.sentinel.as_ref().is_some_and(|sentinel| !is_word(&sentinel.name)) {
        reject("spec.sentinel.name", "must be printable ASCII without spaces, for example mymaster");
    }
}
