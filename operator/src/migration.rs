//! `verify` and `cut-over`, on Kubernetes and in the playground. They only edit the resource and watch its status.

#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use ringmaster_plan::crd::{CacheCluster, Follow, FollowProblem, FollowStatus, Serve, Stage};
use ringmaster_plan::{CAUGHT_UP, Timestamp, names};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

const POLL: Duration = Duration::from_millis(200);
/// The bridge tries again by itself after any other problem with a cut-over.
const NEED_THE_USER: [&str; 3] = ["ClientsAtSource", "VerifyFailed", "CannotFence"];
/// For this long, the status may still show why an earlier cut-over failed.
const STALE_FOR: Duration = Duration::from_secs(10);
/// How long to wait for a problem to pass, for a withdrawal, and for the fence.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct WaitOptions {
    /// How long to wait for the result, in seconds.
    #[arg(long, default_value_t = 1_800, value_parser = clap::value_parser!(u32).range(1..))]
    timeout_seconds: u32,
}

#[derive(Debug, Args)]
pub(crate) struct CutOverOptions {
    /// Cut over even if the source cannot be paused or made to reject writes. Writes that bypass the cluster may be
    /// lost.
    #[arg(long)]
    unfenced: bool,
    /// Cut over even if applications are still connected to the source.
    #[arg(long)]
    ignore_clients: bool,
    #[command(flatten)]
    wait: WaitOptions,
}

/// A change of a `CacheCluster` that follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Edit {
    /// Without a value, the annotation is removed.
    Annotate {
        key: String,
        value: Option<String>,
    },
    Serve {
        serve: Serve,
        unfenced: bool,
        ignore_clients: bool,
    },
}

impl Edit {
    /// Does what the API server would do.
    pub(crate) fn apply(self, cluster: &mut CacheCluster) {
        match (self, &mut cluster.spec.follow) {
            (Self::Annotate { key, value }, _) => {
                let annotations = cluster.metadata.annotations.get_or_insert_default();
                annotations.remove(&key);
                annotations.extend(value.map(|value| (key, value)));
            }
            (Self::Serve { serve, unfenced, ignore_clients }, Some(follow)) => {
                (follow.serve, follow.unfenced, follow.ignore_clients) = (serve, unfenced, ignore_clients);
                *cluster.metadata.generation.get_or_insert_default() += 1;
            }
            (Self::Serve { .. }, None) => {}
        }
    }
}

/// Where the `CacheCluster` is stored.
pub(crate) trait ClusterStore {
    async fn read(&self) -> anyhow::Result<CacheCluster>;
    async fn edit(&self, edit: Edit) -> anyhow::Result<()>;
}

pub(crate) async fn verify(store: &impl ClusterStore, wait: &WaitOptions) -> anyhow::Result<()> {
    const TOO_LATE: &str = "the cluster has cut over, so its data is no longer a copy of the source";
    ensure!(Migration::read(store).await?.status.stage != Stage::Serving, TOO_LATE);
    let request = Timestamp::now().to_string();
    let annotate = |value| store.edit(Edit::Annotate { key: names::ANNOTATION_VERIFY.to_owned(), value });
    let interrupted = crate::signals::interruption()?;
    annotate(Some(request.clone())).await?;
    let result = watch(store, wait, |now| {
        ensure!(now.status.stage != Stage::Serving, TOO_LATE);
        ensure!(now.verify_request == request, "another verification was requested meanwhile");
        Ok(now.status.verification.clone().filter(|it| it.finished && it.request == request))
    });
    let result = tokio::select! {
        result = result => result,
        () = interrupted => Err(anyhow!("interrupted")),
    };
    // Otherwise each new bridge would read the whole source again.
    if Migration::read(store).await.is_ok_and(|now| now.verify_request == request) {
        drop(annotate(None).await);
    }
    let result = result?;
    ensure!(result.passed, "{result}");
    println!("{result}");
    Ok(())
}

/// If this fails, the request is withdrawn, or the error says that it could not be.
pub(crate) async fn cut_over(store: &impl ClusterStore, options: &CutOverOptions) -> anyhow::Result<()> {
    let before = Migration::read(store).await?;
    let unfenced = options.unfenced || before.follow.unfenced;
    let ignore_clients = options.ignore_clients || before.follow.ignore_clients;
    let request = Edit::Serve { serve: Serve::Here, unfenced, ignore_clients };
    let interrupted = crate::signals::interruption()?;
    // Not interrupted, or the request could overtake its withdrawal.
    let outcome = match store.edit(request.clone()).await {
        Err(error) => Err(error),
        Ok(()) => tokio::select! {
            outcome = wait_until_serving(store, &options.wait, before.status.cut_over_problem) => outcome,
            () = interrupted => Err(anyhow!("interrupted")),
        },
    };
    if let Err(error) = outcome {
        note("withdrawing the cut-over");
        match timeout(PATIENCE, withdraw(store, &before.follow)).await {
            // The status says what to do if this edit fails.
            Ok(Stage::Serving) => drop(store.edit(request).await),
            Ok(_) => bail!("{error:#}\nThe cut-over was withdrawn. Requests still go to the source."),
            Err(_) => bail!(
                "{error:#}\nThe cut-over could not be withdrawn and MAY STILL HAPPEN: set spec.follow.serve to Source, and wait until status.follow.cutOverPending is false."
            ),
        }
    }
    println!("{}", summary(&wait_for_fence(store, unfenced).await));
    Ok(())
}

async fn wait_until_serving(
    store: &impl ClusterStore,
    wait: &WaitOptions,
    mut stale: Option<FollowProblem>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let outcome = |Migration { follow, status, .. }: &Migration| {
        stale.take_if(|stale| status.cut_over_problem.as_ref() != Some(stale) || began.elapsed() > STALE_FOR);
        let problem = status.cut_over_problem.as_ref().filter(|_| stale.is_none());
        match problem.filter(|problem| NEED_THE_USER.contains(&problem.reason.as_str())) {
            _ if status.stage == Stage::Serving => Ok(Some(())),
            _ if follow.serve == Serve::Source => {
                bail!("spec.follow.serve was set back to Source: if a GitOps tool manages it, change it there")
            }
            Some(problem) => bail!("{problem}"),
            None => Ok(None),
        }
    };
    watch(store, wait, outcome).await
}

/// Returns the stage once it can no longer change: the cut-over may have been faster.
async fn withdraw(store: &impl ClusterStore, before: &Follow) -> Stage {
    let edit = Edit::Serve { serve: Serve::Source, unfenced: before.unfenced, ignore_clients: before.ignore_clients };
    loop {
        match Migration::read(store).await {
            Ok(now) if now.status.stage == Stage::Serving => return Stage::Serving,
            Ok(now) if now.follow.serve == Serve::Source => {
                if now.is_status_current && !now.status.cut_over_pending {
                    return now.status.stage;
                }
            }
            _ => drop(store.edit(edit.clone()).await),
        }
        sleep(POLL).await;
    }
}

/// Returns the last status that it could read.
async fn wait_for_fence(store: &impl ClusterStore, unfenced: bool) -> FollowStatus {
    let (began, mut status) = (Instant::now(), FollowStatus::default());
    loop {
        status = Migration::read(store).await.map_or(status, |now| now.status);
        let is_final = status.fenced || status.problem.is_some() || unfenced && status.held_ms.is_some();
        if is_final || began.elapsed() > PATIENCE {
            return status;
        }
        sleep(POLL).await;
    }
}

fn summary(status: &FollowStatus) -> String {
    let held = status.held_ms.map(|ms| format!(" Requests were held for {ms} ms.")).unwrap_or_default();
    let fence = match status.fenced {
        true => {
            "The source rejects writes. To use it again, remove follow, and set its min-replicas-to-write back (default: 0)."
        }
        false => "The source is not known to reject writes: make sure that no application uses it.",
    };
    let problem = status.problem.as_ref().map(|problem| format!("\n{problem}")).unwrap_or_default();
    format!("The cluster has cut over, and serves its own data.{held}\n{fence}{problem}")
}

/// Shows the progress until there is an outcome, the time is up, or a problem has lasted too long.
async fn watch<T>(
    store: &impl ClusterStore,
    &WaitOptions { timeout_seconds }: &WaitOptions,
    mut outcome: impl FnMut(&Migration) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let (began, mut healthy_at, mut shown) = (Instant::now(), Instant::now(), String::new());
    loop {
        let (is_healthy, activity) = match Migration::read(store).await {
            Ok(now) if let Some(done) = outcome(&now)? => return Ok(done),
            Ok(now) => (now.status.problem.is_none(), now.activity()),
            Err(error) => (false, format!("{error:#}")),
        };
        if is_healthy {
            healthy_at = Instant::now();
        }
        ensure!(healthy_at.elapsed() < PATIENCE, "{activity}");
        ensure!(
            began.elapsed().as_secs() < u64::from(timeout_seconds),
            "timed out after {timeout_seconds} s: {activity}"
        );
        if activity != shown {
            note(&activity);
            shown = activity;
        }
        sleep(POLL).await;
    }
}

/// What the resource says of its migration.
struct Migration {
    follow: Follow,
    status: FollowStatus,
    /// Whether the operator has seen the present spec.
    is_status_current: bool,
    verify_request: String,
    /// Why the copy has not caught up.
    behind: Option<String>,
}

impl Migration {
    async fn read(store: &impl ClusterStore) -> anyhow::Result<Self> {
        let CacheCluster { metadata, spec, status } = store.read().await?;
        let follow = spec.follow.context("the cluster has no spec.follow, so it has no source")?;
        ensure!(!spec.maintenance.paused, "the operator passes on no request while maintenance.paused is set");
        let status = status.unwrap_or_default();
        let behind = status.conditions.iter().find(|it| it.type_ == CAUGHT_UP && it.status != "True");
        Ok(Self {
            follow,
            is_status_current: Some(status.observed_generation) >= metadata.generation,
            verify_request: metadata
                .annotations
                .unwrap_or_default()
                .remove(names::ANNOTATION_VERIFY)
                .unwrap_or_default(),
            behind: behind.map(|it| format!("{}: {}", it.reason, it.message)),
            status: status.follow.unwrap_or_default(),
        })
    }

    fn activity(self) -> String {
        let FollowStatus { verification, cut_over_problem, .. } = self.status;
        let verifying = verification.filter(|it| !it.finished).map(|it| it.to_string());
        let waiting = if self.is_status_current { "waiting for the bridge" } else { "waiting for the operator" };
        self.behind.or(verifying).or(cut_over_problem.map(|it| it.to_string())).unwrap_or_else(|| waiting.to_owned())
    }
}

/// The lines that the `status` commands show of a migration or an import.
pub(crate) fn describe(cluster: &CacheCluster) -> String {
    let Some(status) = &cluster.status else { return String::new() };
    let (mut lines, mut warnings) = (Vec::new(), &status.import_warnings);
    if let Some(follow) = &status.follow {
        let url = cluster.spec.follow.as_ref().map_or("the source", |follow| &follow.url);
        let state = match (follow.stage, follow.lag_ms) {
            (Stage::Serving, _) => format!("the source is {}fenced", if follow.fenced { "" } else { "not " }),
            (_, Some(lag_ms)) => format!("at most {lag_ms} ms behind"),
            _ if follow.progress.is_empty() => "not caught up".to_owned(),
            _ => format!("copied {}", follow.progress),
        };
        lines.push(format!("following {url}: {:?}, {state}", follow.stage));
        lines.extend(follow.problem.iter().map(ToString::to_string));
        lines.extend(follow.clients_at_source.iter().map(|client| format!("still at the source: {client}")));
        lines.extend(follow.verification.iter().map(ToString::to_string));
        let why = follow.cut_over_problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
        lines.extend(follow.cut_over_pending.then(|| format!("a cut-over is pending{why}")));
        lines.extend(follow.held_ms.map(|ms| format!("the cut-over held requests for {ms} ms")));
        warnings = &follow.warnings;
    }
    lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Unlike `eprintln!`, this does not panic on a closed terminal, which would skip the withdrawal.
fn note(text: &str) {
    drop(writeln!(std::io::stderr(), "{text}"));
}
