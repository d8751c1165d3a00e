//! Backups of the playground. `ringmaster playground backup` does in its own process what a Job does, and the playground itself restores.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use ringmaster_plan::backups::{Location, size};
use ringmaster_plan::{Blocker, Observed, Timestamp};
use ringmaster_ring::ClusterUuid;
use rustix::process::{Pid, getpid, test_kill_process};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use super::control::{self, Order};
use super::world::World;
use crate::backup::{self, Credentials, Failure, Occasion, Reach};
use crate::manifest::Documents;

/// How long a restore that has failed waits before it is tried again.
const TRY_AGAIN: Duration = Duration::from_secs(3);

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

#[derive(Serialize, Deserialize)]
pub(super) struct WayToMembers {
    pub(super) name: String,
    pub(super) cluster: ClusterUuid,
    pub(super) token: String,
    pub(super) members: Vec<String>,
    pub(super) has_tls: bool,
}

impl WayToMembers {
    fn reach(self) -> Reach {
        Reach::new(self.cluster, &self.token, self.members, self.has_tls)
    }
}

/// Takes a backup of the playground that runs.
pub(super) async fn take(options: BackupOptions) -> anyhow::Result<()> {
    let BackupOptions { to, name, keep, deadline_seconds } = options;
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .with_env_filter("ringmaster=info,object_store=info")
        .init();
    let way = control::ask(&Order::Backup { process: getpid().as_raw_nonzero().get() }).await?;
    let way: WayToMembers = serde_json::from_str(&way).context("the running playground has a different version")?;
    let name = name.unwrap_or_else(|| Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string());
    let at: Location = to.child(&way.name).child(&name).to_string().parse()?;
    let once = || Occasion::Once(format!("{:032x}", rand::random::<u128>()));
    let occasion = keep.map_or_else(once, |keep| Occasion::Schedule { keep: keep.into() });
    let limit = Duration::from_secs(deadline_seconds.into());
    let figures = backup::take(&way.reach(), &Credentials::of_environment(), &at, &occasion, limit).await?;
    println!(
        "{at} is complete and verified: {}, about {} keys. {}",
        size(figures.bytes),
        figures.keys,
        figures.warning
    );
    Ok(())
}

pub(super) struct PlayedBackups {
    /// The processes that take one. No slots move while any of them lives.
    takers: Vec<Pid>,
    source: Option<Source>,
    restoring: Option<JoinHandle<Result<u64, Failure>>>,
    problem: Option<Blocker>,
}

/// What `spec.restoreFrom` says.
#[derive(Clone)]
struct Source {
    at: Location,
    credentials: Credentials,
    renamed: BTreeMap<String, String>,
}

impl PlayedBackups {
    /// A restore has the credentials of its Secret if that stands in the file, and else those of the environment.
    pub(super) fn of(manifest: &Documents) -> anyhow::Result<Self> {
        let spec = &manifest.cluster.spec;
        if spec.backup.as_ref().is_some_and(|backup| !backup.schedule.is_empty()) {
            eprintln!("The playground ignores backup.schedule: take a backup with `ringmaster playground backup`.");
        }
        let source =
            spec.restore_from.as_ref().map(|from| {
                let names = [Some(&from.secret_name), spec.backup.as_ref().map(|backup| &backup.secret_name)];
                let credentials =
                    match names.into_iter().flatten().find_map(|name| Some((name, manifest.secrets.get(name)?))) {
                        Some((name, secret)) => {
                            let keys = secret
                                .string_data
                                .iter()
                                .flat_map(BTreeMap::keys)
                                .chain(secret.data.iter().flat_map(BTreeMap::keys));
                            Credentials::of(keys.filter_map(|key| {
                                Some((key.clone(), String::from_utf8(manifest.held(name, key)?).ok()?))
                            }))
                        }
                        None => Credentials::of_environment(),
                    };
                anyhow::Ok(Source {
                    at: from.url.parse().context("spec.restoreFrom.url")?,
                    credentials,
                    renamed: from.buckets.clone(),
                })
            });
        Ok(Self { takers: Vec::new(), source: source.transpose()?, restoring: None, problem: None })
    }

    /// Tells a process of the same user how to reach the members.
    pub(super) fn admit(&mut self, process: i32, world: &World) -> Result<String, String> {
        let way = world.way_to_members().ok_or("the playground has no ring yet")?;
        self.takers.extend(Pid::from_raw(process.max(0)));
        serde_json::to_string(&way).map_err(|error| error.to_string())
    }

    /// Keeps a restore going for as long as the ring waits for one, and tells the plan how things stand. Returns what is new to tell.
    pub(super) async fn follow(&mut self, observed: &mut Observed, world: &World) -> Option<String> {
        self.takers.retain(|process| test_kill_process(*process).is_ok());
        observed.surroundings.running_backup = self.takers.first().map(|process| format!("of process {process}"));
        observed.surroundings.restore_problem.clone_from(&self.problem);
        let source = self.source.as_ref()?;
        if let Some(ended) = self.restoring.take_if(|restoring| restoring.is_finished()) {
            return match ended.await.ok()? {
                Ok(keys) => Some(format!("Restored about {keys} keys from {}.", self.source.take()?.at)),
                Err(failure) => {
                    self.problem =
                        Some(Blocker { reason: failure.reason.to_owned(), message: failure.message.clone() });
                    Some(format!("Restore failed: {failure}"))
                }
            };
        }
        observed.ring.as_ref()?.settings.restoring.filter(|_| self.restoring.is_none())?;
        let (reach, Source { at, credentials, renamed }) = (world.way_to_members()?.reach(), source.clone());
        let pause = if self.problem.is_some() { TRY_AGAIN } else { Duration::ZERO };
        self.restoring = Some(tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            backup::restore(&reach, &credentials, &at, &renamed).await.map(|figures| figures.keys)
        }));
        self.problem.is_none().then(|| format!("Restoring {}: clients get LOADING until it finishes.", source.at))
    }
}
