//! `ringmaster backup`: creates a `CacheBackup`, and reports its progress.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use kube::ResourceExt;
use kube::api::{Api, PostParams};
use ringmaster_controller::reconcile::with_timeout;
use ringmaster_plan::Timestamp;
use ringmaster_plan::backups::Location;
use ringmaster_plan::crd::{BackupPhase, CacheBackup, CacheBackupSpec};

use super::{Target, blocking, client, read};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Backup {
    #[command(flatten)]
    target: Target,
    /// Where to store the backup, as s3://bucket/path. Default: the cluster's `backup.to`.
    #[arg(long)]
    to: Option<Location>,
    /// The Secret with the S3 credentials. Default: the cluster's `backup.secretName`.
    #[arg(long)]
    secret: Option<String>,
}

pub(crate) fn backup(Backup { target, to, secret }: Backup) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let cluster = read(&client, &target).await?;
        if to.is_none() && cluster.spec.backup.is_none() {
            bail!("{} has no spec.backup: give the destination with --to and --secret", target.name);
        }
        let spec = CacheBackupSpec {
            cluster: cluster.name_any(),
            to: to.map(|to| to.to_string()).unwrap_or_default(),
            secret_name: secret.unwrap_or_default(),
            deadline_seconds: None,
        };
        let name = format!("{}-{}", spec.cluster, Timestamp::now().strftime("%Y%m%d-%H%M%S"));
        let api: Api<CacheBackup> = Api::namespaced(client, &cluster.namespace().unwrap_or_default());
        with_timeout("create cachebackup", api.create(&PostParams::default(), &CacheBackup::new(&name, spec))).await?;
        println!("Created the CacheBackup {name}. It continues if you interrupt this command.");
        let mut last_message = String::new();
        loop {
            let backup = with_timeout("get cachebackup", api.get_opt(&name)).await?;
            let status = backup.with_context(|| format!("{name} was deleted"))?.status.unwrap_or_default();
            match status.phase {
                BackupPhase::Completed => {
                    println!("{} is complete and verified. {}", status.url, status.size);
                    return Ok(());
                }
                BackupPhase::Failed => bail!("{}: {}", status.reason, status.message),
                phase if status.message != last_message => println!("{phase:?}: {}", status.message),
                _ => {}
            }
            last_message = status.message;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
}
