//! Checks that this version can read what the release stored: a bucket with its Secret, the files on volumes, and a
//! backup.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::fixture::{Fixture, LINGER_S};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, wait_for};
use serde_json::{Value, json};

use super::{SETTLE_TIMEOUT, storage};
use crate::buckets::{self, Credential};
use crate::resources::Resources;
use crate::volumes::pvcs_of;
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
    pub(super) async fn write(fixture: &Fixture) -> Result<Self> {
        let fields = json!({
            "shards": 1, "storage": storage("always"), "backup": { "to": "s3://backups/e2e", "secretName": "s3" },
        });
        let ((cache, credential), ()) = tokio::try_join!(create(fixture, fields), s3::start(fixture))?;
        client(fixture, "store", &credential).await?;
        BACKUPS.apply(BACKUP, json!({})).await?;
        let backup_url = backups::wait_for_backup(BACKUP, "Completed").await?["url"].take();
        Ok(Self { cache, credential, backup_url })
    }

    /// Requires this version's operator. Deletes everything that it has checked.
    pub(super) async fn check(self, fixture: &Fixture) -> Result<()> {
        eprintln!("    lifecycle: the release's bucket");
        ensure!(buckets::credential(BUCKET).await? == self.credential, "the upgrade changed the bucket's Secret");
        client(fixture, "stored", &self.credential).await?;

        eprintln!("    lifecycle: the release's volumes");
        self.restart_with_this_version(fixture).await?;
        client(fixture, "stored", &self.credential).await?;
        buckets::delete(BUCKET).await?;
        self.cache.delete().await?;

        eprintln!("    lifecycle: the release's backup");
        let fields = json!({ "shards": 2, "restoreFrom": { "url": self.backup_url, "secretName": "s3" } });
        let (_, credential) = create(fixture, fields).await?;
        client(fixture, "stored", &credential).await?;
        clear(fixture).await
    }

    /// Makes this version read the old volumes. A rolling update would give each spare a new volume, so this changes
    /// the image of the running pods instead, and kills all their processes so that no copy survives in memory.
    async fn restart_with_this_version(&self, fixture: &Fixture) -> Result<()> {
        let cache = &self.cache;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        let pods = cache.pods().await?;
        let pvcs = pvcs_of(cache).await?;
        for pod in pods.values() {
            fixture.kubernetes.signal(&fixture.settings, pod, "STOP").await?;
        }
        for (name, pod) in &pods {
            kubectl(&["-n", NAMESPACE, "set", "image", "pod", name, &format!("*={}", fixture.settings.node_image)])
                .await?;
            fixture.kubernetes.signal(&fixture.settings, pod, "KILL").await?;
        }
        let version = format!("version=\"{}\"", env!("CARGO_PKG_VERSION"));
        for name in pods.keys() {
            wait_for(&format!("{name} to run this version"), SETTLE_TIMEOUT, || async {
                Ok(if cache.http_get(name, "metrics").await?.contains(&version) {
                    Ok(())
                } else {
                    Err("it does not".to_owned())
                })
            })
            .await?;
        }
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        cache.wait_for_condition("DataLost", "False", Duration::ZERO).await?;
        let after = pvcs_of(cache).await?;
        ensure!(pvcs.keys().all(|pvc| after.contains_key(pvc)), "volumes have gone: {pvcs:?} -> {after:?}");
        Ok(())
    }
}

/// Creates the cluster with these spec fields, and its bucket.
async fn create(fixture: &Fixture, mut spec: Value) -> Result<(Cache, Credential)> {
    (spec["copies"], spec["memory"]) = (json!(2), json!({ "max": "64Mi" }));
    (spec["auth"], spec["maintenance"]) = (buckets::admin_password().await?, json!({ "lingerSeconds": LINGER_S }));
    let cache = Cache::new(&fixture.kubernetes, CLUSTER);
    cache.apply(&spec).await?;
    BUCKETS.apply(BUCKET, json!({ "memory": "32Mi" })).await?;
    cache.wait_settled(SETTLE_TIMEOUT).await?;
    buckets::wait_for_state(BUCKET, "Served").await?;
    Ok((cache, buckets::credential(BUCKET).await?))
}

async fn client(fixture: &Fixture, step: &str, credential: &Credential) -> Result<()> {
    buckets::client(&fixture.ledger_pod(&[]).await?, step, &[credential]).await.map(drop)
}

pub(super) async fn clear(fixture: &Fixture) -> Result<()> {
    buckets::delete(BUCKET).await?;
    kubectl(&["-n", NAMESPACE, "delete", "cachebackup", BACKUP, "--ignore-not-found"]).await?;
    Cache::new(&fixture.kubernetes, CLUSTER).delete().await?;
    s3::delete().await
}
