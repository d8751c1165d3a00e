//! Plans the buckets of one cluster: which of them the ring should list, and what their statuses report.
//!
//! In: the observed cluster, all of its `CacheBucket`s with their passwords, their Services, and the time. Out: at most
//! one ring change, and a verdict for each bucket. A bucket stays in the ring as long as its resource exists, even if
//! the resource is invalid, because removing it would delete its keys.

mod capacity;
mod objects;
mod status;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt;
use ringmaster_ring::{
    Author, BUCKET_DATABASES, Bucket, BucketPassword, BucketsChange, Command, Database, FormerPassword, OnDataLoss,
    Ring,
};

use crate::crd::{CacheBucket, CacheBucketSpec, CacheCluster, CacheClusterSpec, MemcachedAccess, WhenFull};
use crate::observed::PasswordDigests;
use crate::{Blocker, Bytes, Observed, Timestamp};

pub(crate) use capacity::{quota_capacity, reserved_bytes};
pub use objects::{KEY_OF_PASSWORD, LABEL_SELECTOR, secret, service};
pub use status::{BucketVerdict, status, usage};

/// How long the old password stays valid after the Secret has changed.
const FORMER_PASSWORD_S: i64 = 10 * 60;
const MEMORY_MIN: Bytes = Bytes(1 << 20);

/// A `CacheBucket`, with the password from its Secret or the reason why that is unavailable.
#[derive(Clone, Debug)]
pub struct DesiredBucket {
    pub resource: CacheBucket,
    pub password: Result<BucketPassword, Blocker>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct BucketsPlan {
    pub change: Option<Command>,
    /// One verdict for each input bucket, in the same order.
    pub verdicts: Vec<BucketVerdict>,
}

/// The digest of the first password in a Secret's value. `None` if the value is empty.
#[must_use]
pub fn password_of(text: &[u8]) -> Option<BucketPassword> {
    PasswordDigests::of(text)?.iter().next().map(|digest| BucketPassword(digest.to_owned()))
}

/// `wanted` must contain every bucket that names the cluster and is not being deleted: any other bucket is removed from
/// the ring. `services` are the bucket Services in the namespace. They are needed only if a bucket is missing from the
/// ring.
#[must_use]
pub fn plan_buckets(
    observed: &Observed,
    wanted: &[DesiredBucket],
    services: &[Service],
    now: Timestamp,
) -> BucketsPlan {
    let Some(ring) = &observed.ring else {
        let why =
            blocker("ClusterNotReady", format!("the CacheCluster {} is not ready yet", observed.cluster.name_any()));
        return BucketsPlan { change: None, verdicts: vec![BucketVerdict::refused(why); wanted.len()] };
    };
    let in_ring = |bucket: &DesiredBucket| {
        ring.buckets
            .buckets
            .get(&bucket.resource.name_any())
            .filter(|known| known.uid == uid_in_ring(&observed.cluster, &bucket.resource))
    };
    let mut buckets: BTreeMap<String, Bucket> =
        wanted.iter().filter_map(|bucket| Some((bucket.resource.name_any(), in_ring(bucket)?.clone()))).collect();
    buckets.extend(adopted_buckets(&observed.cluster, ring).map(|(name, bucket)| (name.clone(), bucket.clone())));
    for bucket in wanted {
        if let Some(known) = buckets.get_mut(&bucket.resource.name_any()) {
            rotate_password(known, bucket.password.as_ref().ok(), now);
        }
    }
    // The buckets that the ring gets instead of the wanted ones, and why.
    let held = if ring.feature_level.is_too_old() {
        // Such a ring would drop fields, among them the placement, which cannot be changed later.
        let why = "the ring is still at the level of a release before 0.4.0: see the CacheCluster's status";
        Some((ring.buckets.buckets.clone(), blocker("ClusterNotReady", why.to_owned())))
    } else if observed.cluster.spec.maintenance.paused {
        let with_new_passwords = ring.buckets.buckets.clone().into_iter().chain(buckets.clone()).collect();
        Some((with_new_passwords, blocker("Paused", "the cluster's maintenance.paused is set".to_owned())))
    } else {
        None
    };
    let mut oldest_first: Vec<&DesiredBucket> = wanted.iter().collect();
    oldest_first
        .sort_by_key(|bucket| (bucket.resource.creation_timestamp().map(|time| time.0), bucket.resource.name_any()));
    let mut refusals = BTreeMap::new();
    for bucket in oldest_first {
        let name = bucket.resource.name_any();
        match admit(observed, ring, &buckets, bucket, services) {
            Ok(admitted) => drop(buckets.insert(name, admitted)),
            Err(why) => drop(refusals.insert(name, why)),
        }
    }
    let verdicts = wanted.iter().map(|bucket| {
        let name = bucket.resource.name_any();
        let applied = in_ring(bucket);
        let pending = (applied != buckets.get(&name)).then(|| match &held {
            Some((next, why)) if next.get(&name) != buckets.get(&name) => why.clone(),
            _ => blocker("Pending", "waiting for the ring to accept the bucket".to_owned()),
        });
        BucketVerdict {
            applied: applied.cloned(),
            refusal: refusals.remove(&name).or(pending),
            outage: outage(observed, ring),
        }
    });
    let verdicts = verdicts.collect();
    let buckets = held.map_or(buckets, |(next, _)| next);
    let is_due = buckets != ring.buckets.buckets;
    let change = is_due.then_some(Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets }));
    BucketsPlan { change, verdicts }
}

/// What identifies a CacheBucket in the ring. A cluster with adopted volumes adds a prefix, which tells its own buckets
/// from those of the deleted cluster.
#[must_use]
pub fn uid_in_ring(cluster: &CacheCluster, bucket: &CacheBucket) -> String {
    uid_prefix(cluster) + bucket.metadata.uid.as_deref().unwrap_or_default()
}

fn uid_prefix(cluster: &CacheCluster) -> String {
    match cluster.spec.adopt_volumes_of.is_empty() {
        true => String::new(),
        false => format!("{}/", crate::names::short_uid(cluster.metadata.uid.as_deref().unwrap_or_default())),
    }
}

/// The buckets of the deleted cluster. Each keeps its data until a CacheBucket with its name takes it over.
pub(crate) fn adopted_buckets<'r>(
    cluster: &CacheCluster,
    ring: &'r Ring,
) -> impl Iterator<Item = (&'r String, &'r Bucket)> + use<'r> {
    let prefix = uid_prefix(cluster);
    ring.buckets.buckets.iter().filter(move |(_, bucket)| !bucket.uid.starts_with(&prefix))
}

/// Applies a new password immediately, and keeps the old one valid for a while. This happens even if the rest of the
/// spec is rejected.
fn rotate_password(bucket: &mut Bucket, in_secret: Option<&BucketPassword>, now: Timestamp) {
    bucket.former.take_if(|former| former.until_s <= now.as_second());
    if let Some(new) = in_secret.filter(|new| **new != bucket.password) {
        let password = std::mem::replace(&mut bucket.password, new.clone());
        bucket.former = Some(FormerPassword { password, until_s: now.as_second().saturating_add(FORMER_PASSWORD_S) });
    }
}

/// Validates a bucket and returns its ring entry. `others` are the buckets admitted so far, and may include this one.
fn admit(
    observed: &Observed,
    ring: &Ring,
    others: &BTreeMap<String, Bucket>,
    wanted: &DesiredBucket,
    services: &[Service],
) -> Result<Bucket, Blocker> {
    let name = wanted.resource.name_any();
    let cluster = &observed.cluster.spec;
    let known = others.get(&name);
    let CacheBucketSpec {
        cluster: _,
        placement,
        when_full,
        memory,
        compression,
        requests_per_second,
        ttl,
        memcached,
        deletion_protection: _,
    } = &wanted.resource.spec;
    let memory = Bytes::parse(memory).ok().filter(|memory| *memory >= MEMORY_MIN);
    let memory = memory.ok_or_else(|| invalid("memory must be a quantity of at least 1Mi, for example 256Mi"))?;
    let requests =
        u32::try_from(*requests_per_second).map_err(|_| invalid("requestsPerSecond must not be negative"))?;
    let ttl_default_ms = duration_ms(&ttl.default, "ttl.default")?;
    let ttl_max_ms = duration_ms(&ttl.max, "ttl.max")?;
    if ttl_default_ms.zip(ttl_max_ms).is_some_and(|(default, max)| default > max) {
        return Err(invalid("ttl.default must not be above ttl.max"));
    }
    let is_label = name.len() <= 63 && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    if name.is_empty() || !is_label {
        return Err(invalid("metadata.name must be at most 63 lower-case letters, digits and '-'"));
    }
    let is_user = name == "default"
        || ring.users.users.contains_key(&name)
        || cluster.auth.users.iter().any(|user| user.name == name);
    if is_user && known.is_none() {
        return Err(blocker("NameTaken", format!("the cluster already has a user {name}: rename the bucket")));
    }
    if is_open_to_all(observed, ring) {
        let why = "the cluster accepts clients without a password, and they could monitor and flush all buckets: set auth.generatePassword: true or auth.passwordSecret in the CacheCluster";
        return Err(blocker("ClusterHasNoPassword", why.to_owned()));
    }
    if known.is_some_and(|known| known.placement != (*placement).into()) {
        return Err(invalid("placement cannot be changed: create a new CacheBucket"));
    }
    let uid = uid_in_ring(&observed.cluster, &wanted.resource);
    if let Some(adopted) = known.filter(|known| known.uid != uid && known.memory_bytes > memory.0) {
        let quota = Bytes(adopted.memory_bytes);
        return Err(invalid(&format!(
            "memory must be at least {quota}, as in the adopted bucket: lower it afterwards"
        )));
    }
    let grows = known.is_none_or(|known| known.memory_bytes < memory.0);
    if grows {
        check_capacity(cluster, others, &name, memory)?;
    }
    let password = wanted.password.clone()?;
    let bucket = Bucket {
        uid,
        db: known
            .map_or_else(|| free_database(observed, ring, others, &wanted.resource, services), |known| Ok(known.db))?,
        password,
        former: known.and_then(|known| known.former.clone()),
        memory_bytes: memory.0,
        requests_per_s: Some(requests).filter(|requests| *requests > 0),
        ttl_default_ms,
        ttl_max_ms,
        is_open: *memcached == MemcachedAccess::Open,
        placement: (*placement).into(),
        rejects_when_full: when_full.unwrap_or(cluster.default_when_full()) == WhenFull::Reject,
        compresses: !compression.unwrap_or(cluster.memory.compression).is_none(),
    };
    if grows {
        let others: Vec<&Bucket> = others.values().filter(|other| other.db != bucket.db).collect();
        capacity::check_shards(ring, Bytes::parse(&cluster.memory.max).unwrap_or_default(), &others, &bucket)?;
    }
    Ok(bucket)
}

/// Whether any member accepts clients that do not authenticate.
fn is_open_to_all(observed: &Observed, ring: &Ring) -> bool {
    let lacks_file = |recipe: &String| {
        serde_json::from_str::<CacheClusterSpec>(recipe).is_ok_and(|spec| spec.auth.password_secret.is_none())
    };
    let mut recipes = observed.workloads.values().filter_map(|workload| workload.set.as_ref()?.recipe.as_ref());
    let spec = &observed.cluster.spec;
    let all_have_file = (spec.generates_password() || spec.auth.password_secret.is_some()) && !recipes.any(lacks_file);
    // A member's password file overrides changes that clients have made to the `default` user.
    let Some(user) = ring.users.users.get("default").filter(|user| user.author == Author::Resource || !all_have_file)
    else {
        return !all_have_file;
    };
    needs_no_password(&user.rules.0)
}

/// Whether a user with these ACL rules can log in without a password.
pub(crate) fn needs_no_password(rules: &str) -> bool {
    let rules = || rules.split_ascii_whitespace();
    let is_on = rules().rfind(|rule| ["on", "off", "reset"].contains(rule)) == Some("on");
    is_on && rules().rfind(|rule| ["nopass", "resetpass"].contains(rule) || rule.starts_with('#')) == Some("nopass")
}

/// Checks that all bucket quotas together fit into the cluster. They must, because a bucket's keys are evicted only to
/// enforce its own quota.
fn check_capacity(
    cluster: &CacheClusterSpec,
    others: &BTreeMap<String, Bucket>,
    name: &str,
    memory: Bytes,
) -> Result<(), Blocker> {
    let whole =
        Bytes::parse(&cluster.memory.max).unwrap_or_default().0.saturating_mul(cluster.shards.unsigned_abs().into());
    let others = others.iter().filter(|(other, _)| *other != name);
    let left = Bytes(others.fold(whole, |left, (_, bucket)| left.saturating_sub(bucket.memory_bytes)));
    if memory <= left {
        return Ok(());
    }
    let why = format!(
        "only {left} of the cluster's {} is not allocated to other buckets: request less memory, or raise the cluster's shards or memory.max",
        Bytes(whole)
    );
    Err(blocker("NoRoom", why))
}

/// Picks a database number in which no member has keys: preferably one that was never used, otherwise the one released
/// longest ago.
///
/// Services outlive a ring. A bucket therefore prefers the database that its own Service still points to, and never
/// takes one that another bucket's Service points to.
fn free_database(
    observed: &Observed,
    ring: &Ring,
    others: &BTreeMap<String, Bucket>,
    resource: &CacheBucket,
    services: &[Service],
) -> Result<u8, Blocker> {
    if others.len() >= BUCKET_DATABASES.len() {
        return Err(blocker(
            "TooManyBuckets",
            format!("a cluster can have at most {} buckets", BUCKET_DATABASES.len()),
        ));
    }
    // A member that has not seen a deletion yet may still accept keys of the deleted bucket, and a slot migration may
    // still deliver some.
    let is_current = |member| observed.statuses.get(member).is_some_and(|status| status.ring_epoch >= Some(ring.epoch));
    // An out-of-sync member may also hold such keys, and its shard may later resume from that member or its disk.
    let is_in_sync = |member| observed.statuses.get(member).is_some_and(|status| status.in_sync);
    let may_resume = |id| observed.volumes.contains_key(id) || ring.settings.on_data_loss != OnDataLoss::StartEmpty;
    let copies = ring.members.iter().filter(|(id, it)| it.is_active() && it.shard.is_some() && may_resume(*id));
    let are_all_current = ring.moves.is_empty()
        && ring.shards.values().flat_map(|shard| shard.in_sync.keys()).all(is_current)
        && copies.map(|(id, _)| id).all(|member| is_current(member) && is_in_sync(member));
    let mut own = None;
    let mut of_others = Vec::new();
    for service in services {
        let Some(db) = objects::open_database(service, &observed.cluster) else { continue };
        match service.owner_references().iter().any(|owner| Some(&owner.uid) == resource.metadata.uid.as_ref()) {
            true => own = Some(db),
            false => of_others.push(db),
        }
    }
    let released = &ring.buckets.released;
    let unused = own.into_iter().chain(BUCKET_DATABASES).filter(|db| !released.contains(db));
    let candidates = unused.chain(released.iter().copied().filter(|_| are_all_current));
    let is_free = |db: &u8| {
        !ring.buckets.has_database(*db)
            && !of_others.contains(db)
            && others.values().all(|other| other.db != *db)
            && observed.statuses.values().all(|status| !status.buckets.contains_key(db))
    };
    // For a `OneShard` bucket the database number determines the shard, so prefer the shard with the least reserved
    // memory.
    let reserved = |db: &u8| {
        let slot = Database::of_bucket(*db, resource.spec.placement.into()).slot().filter(|_| own != Some(*db))?;
        Some(reserved_bytes(ring, ring.shard_of_slot(slot)?.0, others.values()))
    };
    candidates.filter(is_free).min_by_key(reserved).ok_or_else(|| {
        blocker("Pending", "waiting for the keys and the Service of a deleted bucket to be removed".to_owned())
    })
}

/// The reason why the ring's buckets are unavailable to clients, if any.
fn outage(observed: &Observed, ring: &Ring) -> Option<Blocker> {
    if crate::plan::is_forwarding(ring) {
        return Some(blocker("ClusterNotReady", "buckets are served once the cluster has cut over".to_owned()));
    }
    if ring.settings.restoring.is_some() {
        return Some(blocker("ClusterNotReady", "the cluster is being restored".to_owned()));
    }
    let serves = |member| observed.statuses.get(&member).is_some_and(|status| status.serves);
    // A shard in a handover is not an outage: its requests only wait briefly.
    let mut shards = ring.shards.iter().filter(|(_, shard)| !shard.slots.is_empty() && shard.pending_from.is_none());
    let (shard, _) = shards.find(|(_, shard)| !serves(shard.primary.member))?;
    Some(blocker("ClusterNotReady", format!("shard {shard} of the cluster is unavailable")))
}

fn duration_ms(text: &str, field: &str) -> Result<Option<u64>, Blocker> {
    if text.is_empty() {
        return Ok(None);
    }
    let ms = text.parse::<SignedDuration>().ok().and_then(|span| u64::try_from(span.as_millis()).ok());
    let ms = ms.filter(|ms| *ms >= 1_000);
    ms.map(Some)
        .ok_or_else(|| invalid(&format!("{field} must be a duration of at least 1s, for example 90s, 30m or 24h")))
}

fn invalid(why: &str) -> Blocker {
    blocker("InvalidSpec", why.to_owned())
}

fn blocker(reason: &str, message: String) -> Blocker {
    Blocker { reason: reason.to_owned(), message }
}
