//! Playground backups. `ringmaster playground backup` does the work of a backup Job in its own process.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use ringmaster_client::top::{Measurement, TopOptions};
use ringmaster_jobs::backup::{self, BackupTrigger, Credentials, RingClient};
use ringmaster_plan::backups::{Location, size};
use ringmaster_plan::{Observed, Timestamp};
use ringmaster_ring::ClusterUuid;
use rustix::process::{Pid, getpid, test_kill_process};
use serde::{Deserialize, Serialize};

use super::control::{self, Request};
use super::world::World;
use crate::export::ExportOptions;
use crate::manifest::Documents;

#[derive(Debug, Args)]
pub(super) struct BackupOptions {
    /// The S3 location, as s3://bucket/path. The backup is stored in the folder CLUSTER/NAME under it. Credentials are
    /// read from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
    #[arg(long)]
    to: Location,
    /// The name of the backup. Default: the current time.
    #[arg(long)]
    name: Option<String>,
    /// Treat this as a scheduled backup, and retain only this many of the playground's scheduled backups: those whose
    /// names sort last.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// The timeout of the backup, in seconds.
    #[arg(long, default_value_t = 3_600)]
    deadline_seconds: u32,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MemberAccess {
    pub(super) name: String,
    pub(super) cluster: ClusterUuid,
    pub(super) token: String,
    pub(super) members: Vec<String>,
    pub(super) has_tls: bool,
}

impl MemberAccess {
    /// Asks the running playground how to reach its members. Slot migrations are held while `process` lives, unless it
    /// is 0.
    async fn fetch(process: i32) -> anyhow::Result<Self> {
        let access = control::send(&Request::Backup { process }).await?;
        serde_json::from_str(&access).context("the running playground has a different version")
    }

    fn into_client(self) -> RingClient {
        RingClient::new(self.cluster, &self.token, self.members, self.has_tls)
    }
}

/// Takes a backup of the running playground.
pub(super) async fn take(options: BackupOptions) -> anyhow::Result<()> {
    let BackupOptions { to, name, keep, deadline_seconds } = options;
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .with_env_filter("ringmaster=info,object_store=info")
        .init();
    let access = MemberAccess::fetch(getpid().as_raw_nonzero().get()).await?;
    let name = name.unwrap_or_else(|| Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string());
    let at: Location = to.child(&access.name).child(&name).to_string().parse()?;
    let once = || BackupTrigger::Manual(format!("{:032x}", rand::random::<u128>()));
    let trigger = keep.map_or_else(once, |keep| BackupTrigger::Schedule { keep: keep.into() });
    let limit = Duration::from_secs(deadline_seconds.into());
    let figures = backup::take(&access.into_client(), &Credentials::from_env(), &at, &trigger, limit).await?;
    println!(
        "{at} is complete and verified: {}, about {} keys. {}",
        size(figures.bytes),
        figures.keys,
        figures.warning
    );
    Ok(())
}

pub(super) async fn export(options: &ExportOptions) -> anyhow::Result<()> {
    crate::export::run(MemberAccess::fetch(0).await?.into_client(), options).await
}

pub(super) struct PlaygroundBackups {
    /// The processes that are taking a backup. Slot migrations are held while any of them lives.
    processes: Vec<Pid>,
}

impl PlaygroundBackups {
    pub(super) fn of(manifest: &Documents) -> Self {
        let spec = &manifest.cluster.spec;
        if spec.backup.as_ref().is_some_and(|backup| !backup.schedule.is_empty()) {
            eprintln!("The playground ignores backup.schedule: take a backup with `ringmaster playground backup`.");
        }
        Self { processes: Vec::new() }
    }

    /// Registers a backup process of the same user, and returns how to reach the members, as JSON.
    pub(super) fn admit(&mut self, process: i32, world: &World) -> Result<String, String> {
        let access = world.member_access().ok_or("the playground has no ring yet")?;
        self.processes.extend(Pid::from_raw(process.max(0)));
        serde_json::to_string(&access).map_err(|error| error.to_string())
    }

    /// Records in `observed` whether a backup is running.
    pub(super) fn observe(&mut self, observed: &mut Observed) {
        self.processes.retain(|process| test_kill_process(*process).is_ok());
        observed.environment.running_backup = self.processes.first().map(|process| format!("of process {process}"));
    }
}

pub(super) async fn top(options: TopOptions) -> anyhow::Result<Measurement> {
    let access = MemberAccess::fetch(0).await?;
    ringmaster_client::top::measure(move || access.clone().into_client(), options).await
}

pub(super) async fn check(options: crate::check::CheckOptions) -> anyhow::Result<()> {
    let access = MemberAccess::fetch(0).await?;
    crate::check::run(|| access.clone().into_client(), options).await
}
