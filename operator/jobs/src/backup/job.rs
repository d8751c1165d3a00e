//! Entry points of the backup and restore Job, and of the command that verifies a backup. Both read the credentials for
//! object storage from the environment.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use ringmaster_client::signals::bind_to_parent;
use ringmaster_plan::Timestamp;
use ringmaster_plan::backups::{EXIT_FAILED, JobReport, JobStats, Location, RestoreOrigin, size};
use ringmaster_ring::ClusterUuid;
use ringmaster_runtime::log::LogFormat;

use super::{BackupTrigger, Credentials, Failure, RingClient, restore, take};
use crate::bridge;

/// Kubernetes keeps 4,096 bytes of a termination message.
const MESSAGE_LENGTH_MAX: usize = 600;

#[derive(Debug, Args)]
pub struct JobOptions {
    #[arg(long)]
    cluster: ClusterUuid,
    /// The HTTP addresses of the members, as `host:port`.
    #[arg(long, required = true, value_delimiter = ',')]
    members: Vec<String>,
    #[arg(long)]
    token_file: PathBuf,
    /// Connect to the members with TLS.
    #[arg(long)]
    tls: bool,
    /// The file to which the result is written for the operator.
    #[arg(long)]
    report_file: PathBuf,
    #[arg(long, env = "RINGMASTER_LOG_FORMAT", value_enum, default_value_t)]
    log_format: LogFormat,
    /// Exit when the playground that started this process does.
    #[arg(long)]
    ends_with_parent: bool,
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    Backup {
        #[arg(long)]
        url: Location,
        #[arg(long)]
        deadline_seconds: u64,
        /// For an on-demand backup, the ID that distinguishes it from other runs.
        #[arg(long, required_unless_present = "keep", conflicts_with = "keep")]
        run: Option<String>,
        /// For a scheduled backup, the number of backups to retain.
        #[arg(long)]
        keep: Option<usize>,
    },
    Restore(RestoreOptions),
}

#[derive(Debug, Args)]
struct RestoreOptions {
    #[arg(long)]
    url: RestoreOrigin,
    /// Restore a bucket under another name, as `OLD=NEW`.
    #[arg(long)]
    bucket: Vec<String>,
    #[arg(long)]
    skip_keys: Vec<String>,
    #[arg(long, default_value_t = 300)]
    max_ttl_seconds: u32,
    /// The folder with the files of a server's Secret.
    #[arg(long)]
    secret_dir: Option<PathBuf>,
    /// A folder for temporary files.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    spool_dir: PathBuf,
}

pub fn run_job(options: JobOptions) -> anyhow::Result<ExitCode> {
    let JobOptions { cluster, members, token_file, tls, report_file, log_format, ends_with_parent, task } = options;
    anyhow::ensure!(!ends_with_parent || bind_to_parent(), "the playground has exited");
    ringmaster_runtime::heap::begin_with_small_pages();
    log_format.install(
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::new("info"))
            .with_target(false)
            .with_ansi(false),
    );
    let token = std::fs::read_to_string(&token_file).with_context(|| token_file.display().to_string())?;
    let outcome = block_on(async {
        let client = RingClient::new(cluster, &token, members, tls);
        let credentials = Credentials::from_env();
        match task {
            Task::Backup { url, deadline_seconds, run, keep } => {
                let trigger =
                    run.map_or(BackupTrigger::Schedule { keep: keep.unwrap_or(usize::MAX) }, BackupTrigger::Manual);
                take(&client, &credentials, &url, &trigger, Duration::from_secs(deadline_seconds)).await
            }
            Task::Restore(options) => restore_or_import(client, credentials, options).await,
        }
    })?;
    let truncate = |text: &str| text.chars().take(MESSAGE_LENGTH_MAX).collect();
    let (report, code) = match outcome {
        Ok(mut stats) => {
            tracing::info!(bytes = stats.bytes, keys = stats.keys, "done {}", stats.warning);
            stats.warning = truncate(&stats.warning);
            (JobReport::Done(stats), ExitCode::SUCCESS)
        }
        Err(Failure { reason, message }) => {
            tracing::error!(reason, "{message}");
            (JobReport::Failed { reason: reason.to_owned(), message: truncate(&message) }, ExitCode::from(EXIT_FAILED))
        }
    };
    std::fs::write(&report_file, serde_json::to_vec(&report)?).with_context(|| report_file.display().to_string())?;
    Ok(code)
}

/// Restores a backup, or runs the bridge if the URL names files or a server.
async fn restore_or_import(
    client: RingClient,
    credentials: Credentials,
    options: RestoreOptions,
) -> Result<JobStats, Failure> {
    let RestoreOptions { url, bucket, skip_keys, max_ttl_seconds: max_ttl_s, secret_dir, spool_dir: spool } = options;
    let origin = match url {
        RestoreOrigin::Local(path) => bridge::Origin::Local(path),
        RestoreOrigin::Server(url) => bridge::Origin::Server(url, secret_dir),
        RestoreOrigin::Bucket(at) if super::is_rdb_url(&at, &credentials).await? => {
            bridge::Origin::Bucket(at, credentials)
        }
        RestoreOrigin::Bucket(at) if !skip_keys.is_empty() => {
            let message = format!("no RDB file was found at {at}, and skipKeys cannot be used with a backup");
            return Err(Failure::new("InvalidSpec", message));
        }
        RestoreOrigin::Bucket(at) => {
            let missing = |_| Failure::new("BackupMissing", format!("there is no backup and no RDB file at {at}"));
            let at = at.parse::<Location>().map_err(missing)?;
            let renamed = bucket.iter().filter_map(|pair| pair.split_once('='));
            let renamed = renamed.map(|(old, new)| (old.to_owned(), new.to_owned())).collect();
            return restore(&Arc::new(client), &credentials, &at, &renamed).await;
        }
    };
    if !bucket.is_empty() {
        return Err(Failure::new("InvalidSpec", "restoreFrom.buckets can be used only with a backup: remove it"));
    }
    bridge::run(Arc::new(client), bridge::Task { origin, skip_keys, max_ttl_s, spool_dir: spool }).await
}

#[derive(Debug, Args)]
pub struct VerifyOptions {
    /// The backup, as s3://bucket/path/CLUSTER/NAME. Credentials are read from AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
    url: Location,
}

pub fn verify(VerifyOptions { url }: &VerifyOptions) -> anyhow::Result<()> {
    let index = block_on(async { take::verify(&Credentials::from_env(), url).await })??;
    let completed_at =
        Timestamp::from_millisecond(i64::try_from(index.verified_ms)?)?.strftime("%Y-%m-%d %H:%M:%S UTC");
    println!(
        "{url} is complete and verified: {}, about {} keys, completed {completed_at}.",
        size(index.bytes()),
        index.keys()
    );
    for shard in &index.shards {
        println!("shard {} as of {}: about {} keys", shard.shard, shard.position, shard.keys);
    }
    index.buckets.keys().for_each(|name| println!("bucket {name}"));
    Ok(())
}

fn block_on<T>(work: impl Future<Output = T>) -> std::io::Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let outcome = runtime.block_on(work);
    // A reader thread that is still blocked must not delay the report.
    runtime.shutdown_background();
    Ok(outcome)
}
