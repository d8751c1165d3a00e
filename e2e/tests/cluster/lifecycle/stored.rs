//! Checks that this version can read what the release stored: a bucket with its Secret, the files on volumes, and a
//! backup.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::bed::{Bed, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, until};
use serde_json::{Value, json};

use super::{SETTLES, storage};
use crate::buckets::{self, Credential};
use crate::resources::Resources;
use crate::volumes::claims_of;
use crate::{backups, s3};

const CLUSTER: &str = "customers";
const BUCKET: &str = "shop";
const BACKUP: &str = "of-the-release";
const BUCKETS: Resources = Resources { kind: "CacheBucket", cluster: CLUSTER };
const BACKUPS: Resources = Resources { kind: "CacheBackup", cluster: CLUSTER };

/// A cluster of the release with one bucket, whose keys are on its volumes and in a backup.
pub(super) struct StoredData {
    cache: Cache,
    credential: Credential,
    backup_url: Value,
}

impl StoredData {
    pub(super) async fn write(bed: &Bed) -> Result<Self> {
        let more = json!({
            "shards": 1, "storage": storage("always"), "backup": { "to": "s3://backups/e2e", "secretName": "s3" },
        });
        let ((cache, credential), ()) = tokio::try_join!(create(bed, more), s3::start(bed))?;
        client(bed, "store", &credential).await?;
        BACKUPS.apply(BACKUP, json!({})).await?;
        let backup_url = backups::ended(BACKUP, "Completed").await?["url"].take();
        Ok(Self { cache, credential, backup_url })
    }

    /// Requires this version's operator. Deletes everything that it has checked.
    pub(super) async fn check(self, bed: &Bed) -> Result<()> {
        eprintln!("    lifecycle: the release's bucket");
        ensure!(buckets::credential(BUCKET).await? == self.credential, "the upgrade changed the bucket's Secret");
        client(bed, "stored", &self.credential).await?;

        eprintln!("    lifecycle: the release's volumes");
        self.restart_with_this_version(bed).await?;
        client(bed, "stored", &self.credential).await?;
        buckets::delete(BUCKET).await?;
        self.cache.delete().await?;

        eprintln!("    lifecycle: the release's backup");
        let more = json!({ "shards": 2, "restoreFrom": { "url": self.backup_url, "secretName": "s3" } });
        let (_, credential) = create(bed, more).await?;
        client(bed, "stored", &credential).await?;
        clear(bed).await
    }

    /// Makes this version read the old volumes. A rolling update would give each spare a new volume, so this changes
    /// the image of the running pods instead, and kills all their processes so that no copy survives in memory.
    async fn restart_with_this_version(&self, bed: &Bed) -> Result<()> {
        let cache = &self.cache;
        cache.settled(SETTLES).await?;
        let (pods, claims) = (cache.pods().await?, claims_of(cache).await?);
        for pod in pods.values() {
            bed.kubernetes.signal(&bed.settings, pod, "STOP").await?;
        }
        for (name, pod) in &pods {
            kubectl(&["-n", NAMESPACE, "set", "image", "pod", name, &format!("*={}", bed.settings.node_image)]).await?;
            bed.kubernetes.signal(&bed.settings, pod, "KILL").await?;
        }
        let version = format!("version=\"{}\"", env!("CARGO_PKG_VERSION"));
        for name in pods.keys() {
            until(&format!("{name} to run this version"), SETTLES, || async {
                Ok(if cache.ask(name, "metrics").await?.contains(&version) {
                    Ok(())
                } else {
                    Err("it does not".to_owned())
                })
            })
            .await?;
        }
        cache.settled(SETTLES).await?;
        cache.condition("DataLost", "False", Duration::ZERO).await?;
        let after = claims_of(cache).await?;
        ensure!(claims.keys().all(|claim| after.contains_key(claim)), "volumes have gone: {claims:?} -> {after:?}");
        Ok(())
    }
}

/// Creates the cluster with these spec fields, and its bucket.
async fn create(bed: &Bed, mut spec: Value) -> Result<(Cache, Credential)> {
    (spec["copies"], spec["memory"]) = (json!(2), json!({ "max": "64Mi" }));
    (spec["auth"], spec["maintenance"]) = (buckets::admin_password().await?, json!({ "lingerSeconds": LINGER_S }));
    let cache = Cache::new(&bed.kubernetes, CLUSTER);
    cache.apply(&spec).await?;
    BUCKETS.apply(BUCKET, json!({ "memory": "32Mi" })).await?;
    cache.settled(SETTLES).await?;
    buckets::state(BUCKET, "Served").await?;
    Ok((cache, buckets::credential(BUCKET).await?))
}

async fn client(bed: &Bed, step: &str, credential: &Credential) -> Result<()> {
    buckets::client(&bed.ledger_pod(&[]).await?, step, &[credential]).await.map(drop)
}

pub(super) async fn clear(bed: &Bed) -> Result<()> {
    buckets::delete(BUCKET).await?;
    kubectl(&["-n", NAMESPACE, "delete", "cachebackup", BACKUP, "--ignore-not-found"]).await?;
    Cache::new(&bed.kubernetes, CLUSTER).delete().await?;
    s3::delete().await
}
