//! The playground's restore Job: a child process that restores, imports or follows, and is restarted when it dies.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use ringmaster_plan::backups::{JobReport, RestoreOrigin, RestoreTask, needs_restore_job};
use ringmaster_plan::crd::Stage;
use ringmaster_plan::{Blocker, Observed, counted, progress};
use ringmaster_ring::{BridgePhase, BridgeReport};
use tokio::process::Child;

use super::kubelet::own_program;
use super::table::Display;
use super::world::{SOURCE_SECRET, World};
use crate::manifest::Documents;

const FAILURE_RESTART_DELAY: Duration = Duration::from_secs(3);
const CRASH_RESTART_DELAY: Duration = Duration::from_millis(500);
/// How long to wait for the process to exit once its work is done.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// An import is abandoned after this many crashes.
const CRASHES_MAX: u32 = 5;

type SecretData = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
pub(super) struct RestoreJob {
    /// If `None`, S3 credentials come from the environment.
    secret: Option<SecretData>,
    /// Whether this is an `--import`, whose failure makes the playground exit.
    is_import: bool,
    process: Option<Child>,
    restart_at: Option<Instant>,
    crashes: u32,
    problem: Option<Blocker>,
    stage: Option<Stage>,
    report: Option<BridgeReport>,
    /// The lines printed for the last report, so that they are not repeated.
    shown: BTreeSet<String>,
}

impl RestoreJob {
    pub(super) fn of(manifest: &Documents, is_import: bool) -> anyhow::Result<Self> {
        let spec = &manifest.cluster.spec;
        let from = spec.restore_from.as_ref();
        let origin = from.map(|from| from.url.parse::<RestoreOrigin>()).transpose().context("spec.restoreFrom.url")?;
        let name = spec.follow.as_ref().map(|follow| &follow.secret_name).or(from.map(|from| &from.secret_name));
        let name = name.map_or("", String::as_str);
        let mut secret = manifest.secret_data(name);
        match origin {
            Some(RestoreOrigin::Bucket(_)) => {
                secret = secret.or_else(|| manifest.secret_data(&spec.backup.as_ref()?.secret_name));
            }
            _ => ensure!(name.is_empty() || secret.is_some(), "the Secret {name} is not in the file: add it"),
        }
        Ok(Self { secret, is_import, ..Self::default() })
    }

    /// Writes the Secret's files, as a kubelet would.
    pub(super) fn mount_secret(&self, world: &World) -> anyhow::Result<()> {
        let folder = world.folder().join(SOURCE_SECRET);
        for (key, value) in self.secret.iter().flatten() {
            ensure!(!key.contains('/'), "{key} is not a valid key of a Secret");
            std::fs::create_dir_all(&folder)?;
            std::fs::write(folder.join(key), value).with_context(|| format!("cannot write the Secret's key {key}"))?;
        }
        Ok(())
    }

    /// Keeps the process running while the ring needs it, and reports its state to the planner and the user.
    pub(super) async fn reconcile(
        &mut self,
        observed: &mut Observed,
        world: &World,
        display: &mut Display,
    ) -> anyhow::Result<()> {
        self.stage = observed.ring.as_ref().and_then(|ring| ring.settings.stage()).map(Stage::from);
        self.report = world.bridge_report(observed).await;
        let Ok(Some(task)) = RestoreTask::of(observed) else { return Ok(()) };
        self.show(&task.url, display);
        let is_needed = needs_restore_job(observed);
        let wait = if is_needed || observed.ring.is_none() { Duration::ZERO } else { EXIT_TIMEOUT };
        if let Some(process) = &mut self.process
            && let Ok(exit) = tokio::time::timeout(wait, process.wait()).await
        {
            self.process = None;
            display.log(&self.handle_exit(exit?, &task.url, &folder(world))?);
        }
        if is_needed && self.process.is_none() && self.restart_at.is_none_or(|at| at <= Instant::now()) {
            self.process = Some(self.spawn(&task, world).context("cannot start the restore")?);
            if self.restart_at.is_none() && self.stage.is_none() {
                display.log(&format!("Restoring {}: clients get LOADING until it finishes.", task.url));
            }
        }
        if self.stage.is_some() && self.report.is_some() {
            self.problem = None;
        }
        observed.environment.restore_problem.clone_from(&self.problem);
        observed.environment.bridge.clone_from(&self.report);
        Ok(())
    }

    /// For `ringmaster playground bridge`.
    pub(super) fn state(&self) -> String {
        let pid = self.process.as_ref().and_then(Child::id);
        format!("{}\n", serde_json::json!({"pid": pid, "stage": self.stage, "report": self.report}))
    }

    pub(super) async fn shut_down(self) {
        if let Some(mut process) = self.process {
            // This fails only if the process has already exited.
            drop(process.kill().await);
        }
    }

    fn show(&mut self, url: &str, display: &mut Display) {
        let Some(report) = &self.report else { return };
        let state = match (&report.problem, self.stage, report.phase) {
            (Some(problem), ..) => Some(format!("{}: {}", problem.reason, problem.message)),
            (_, Some(Stage::Serving), _) => Some(format!("Cut over from {url}.")),
            (_, _, BridgePhase::Copying) => Some(format!("Copying {url}: {}", progress(report))),
            (_, Some(_), BridgePhase::Following) => Some(format!("Following {url}.")),
            _ => None,
        };
        let lines = report.warnings.iter().map(|warning| format!("Warning: {warning}")).chain(state).collect();
        let before = std::mem::replace(&mut self.shown, lines);
        self.shown.difference(&before).for_each(|line| display.log(line));
    }

    /// Handles the exit of the process, and returns a message for the user.
    fn handle_exit(&mut self, exit: ExitStatus, url: &str, folder: &Path) -> anyhow::Result<String> {
        let result = std::fs::read(folder.join("result")).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        self.restart_at =
            Some(Instant::now() + if result.is_some() { FAILURE_RESTART_DELAY } else { CRASH_RESTART_DELAY });
        match result {
            Some(JobReport::Done(figures)) => {
                let restored = format!("Restored about {} from {url}.", counted(figures.keys, "key"));
                // A quick import can end before a report with its warnings was shown.
                let shown = self.shown.iter().filter_map(|line| line.strip_prefix("Warning: "));
                Ok(match shown.fold(figures.warning, |rest, warning| rest.replace(warning, "")).trim() {
                    "" => restored,
                    missed => format!("{restored} Warning: {missed}"),
                })
            }
            Some(JobReport::Failed { reason, message }) if self.is_import => bail!("{reason}: {message}"),
            Some(JobReport::Failed { reason, message }) => {
                let line = format!("Restore failed: {reason}: {message}");
                self.problem = Some(Blocker { reason, message });
                Ok(line)
            }
            None => {
                self.crashes += 1;
                ensure!(!self.is_import || self.crashes < CRASHES_MAX, "the import keeps ending with {exit}");
                Ok(format!("Restarting the bridge, which ended with {exit}. See {}.", folder.join("log").display()))
            }
        }
    }

    fn spawn(&self, task: &RestoreTask, world: &World) -> anyhow::Result<Child> {
        let access = world.member_access().context("there is no ring")?;
        let folder = folder(world);
        std::fs::create_dir_all(&folder)?;
        std::fs::write(folder.join("result"), "")?;
        let path = |option: &str, path: &Path| format!("--{option}={}", path.display());
        let mut command = own_program(&folder.join("log"))?;
        command
            .args(["job", "--ends-with-parent", "--cluster", &access.cluster.to_string()])
            .args(["--members", &access.members.join(",")])
            .args([path("token-file", &world.folder().join("token")), path("report-file", &folder.join("result"))])
            .args(access.has_tls.then_some("--tls"))
            .arg("restore")
            .args(&task.arguments)
            .args([path("spool-dir", &folder), path("secret-dir", &world.folder().join(SOURCE_SECRET))]);
        if let (RestoreOrigin::Bucket(_), Some(secret)) = (&task.origin, &self.secret) {
            let is_credential = |name: &str| name.starts_with("AWS_") || name.starts_with("RINGMASTER_S3_");
            command.env_clear().envs(std::env::vars_os().filter(|(name, _)| !is_credential(&name.to_string_lossy())));
            let credentials = secret.iter().filter(|(name, _)| is_credential(name));
            command.envs(credentials.map(|(name, value)| (name, String::from_utf8_lossy(value).into_owned())));
        }
        Ok(command.spawn()?)
    }
}

fn folder(world: &World) -> PathBuf {
    world.folder().join("bridge")
}
