//! The permissions of bucket users. Everything not listed here is denied, including commands added in later versions.

use std::sync::{Arc, LazyLock};

use ringmaster_engine::BucketId;
use ringmaster_ring::{Bucket, Buckets, Database};

use super::selector::Selector;
use super::sources::UsersByName;
use super::user::User;

/// Each of these commands affects only the bucket's databases or the connection itself, or reports the slot map.
const COMMANDS: &str = "@string @hash @list @set @sortedset @stream @geo @hyperloglog @bitmap @bloom @json @search \
    clusterscan copy dbsize del dump exists expire expireat expiretime flushall flushdb flushtag keys memory|usage move object persist pexpire pexpireat \
    pexpiretime pttl randomkey rename renamenx restore restore-asking scan touch ttl type unlink \
    eval eval_ro evalsha evalsha_ro script|exists script|flush script|help script|load script|show \
    discard exec multi unwatch wait waitaof watch \
    psubscribe publish pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe unsubscribe \
    asking command config|get config|set echo info module|list ping readonly readwrite select time \
    client|caching client|capa client|getname client|getredir client|id client|info client|list client|maint_notifications \
    client|no-touch client|reply client|setinfo client|setname client|tracking client|trackinginfo \
    cluster|info cluster|keyslot cluster|myid cluster|myshardid cluster|nodes cluster|replicas cluster|shards cluster|slaves cluster|slots";

static PERMITTED: LazyLock<Selector> = LazyLock::new(|| {
    let mut selector = Selector::nothing();
    for rule in COMMANDS
        .split_ascii_whitespace()
        .map(|name| format!("+{name}"))
        .chain(["allkeys", "allchannels"].map(str::to_owned))
    {
        let applied = selector.apply(rule.as_bytes());
        debug_assert!(applied.is_ok(), "{rule} is no rule");
    }
    selector
});

/// The bucket of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnBucket {
    pub(crate) db: Database,
    /// The bucket's name, a zero byte and its UID.
    pub(super) full_name: Vec<u8>,
    pub(crate) id: BucketId,
}

impl OwnBucket {
    pub(crate) fn new(name: &str, bucket: &Bucket) -> Self {
        let full_name = format!("{name}\0{}", bucket.uid).into_bytes();
        Self { db: bucket.database(), id: BucketId::of(&full_name), full_name }
    }
}

pub(super) fn users_of(buckets: &Buckets) -> UsersByName {
    buckets.buckets.iter().map(|(name, bucket)| (name.clone().into_bytes(), Arc::new(user_of(name, bucket)))).collect()
}

fn user_of(name: &str, bucket: &Bucket) -> User {
    let own = OwnBucket::new(name, bucket);
    let mut user = User { on: true, root: PERMITTED.clone(), bucket: Some(own), ..User::new(name.as_bytes()) };
    for rule in bucket.passwords().map(|password| format!("#{}", password.0)) {
        if let Err(error) = user.apply(rule.as_bytes()) {
            tracing::warn!(bucket = name, %error, "a password of a bucket does not hold");
        }
    }
    user
}
