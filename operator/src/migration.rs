//! The commands `verify`, `copy-again` and `cut-over`, for both Kubernetes and the playground. They only edit the
//! resource and poll its status.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use ringmaster_plan::crd::{
    CANNOT_FENCE, CLIENTS_AT_SOURCE, CacheCluster, Follow, FollowProblem, FollowStatus, Loss, Serve, Stage,
    VerificationStatus,
};
use ringmaster_plan::{CAUGHT_UP, Timestamp, counted, names};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Cut-over problems that need the user, as does any [`Loss`]. After other problems the bridge retries by itself.
const NEED_USER_ACTION: [&str; 4] = [CLIENTS_AT_SOURCE, "VerifyFailed", CANNOT_FENCE, "CopyIncomplete"];
const TOO_LATE: &str = "the cluster has cut over, so its data is no longer a copy of the source";
/// For this long, the status may still show why an earlier cut-over failed.
const STALE_STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a problem to clear, for a cut-over to be withdrawn, and for the source to be fenced.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
struct WaitOptions {
    /// How long to wait for the result, in seconds.
    #[arg(long, default_value_t = 1_800, value_parser = clap::value_parser!(u32).range(1..))]
    timeout_seconds: u32,
}

#[derive(Debug, Args)]
pub(crate) struct VerifyOptions {
    /// Copy the keys that differ from the source again.
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    wait: WaitOptions,
}

#[derive(Debug, Args)]
pub(crate) struct CutOverOptions {
    /// Verify, and list what would change for the applications and what refuses the cut-over. Exits with 1 if anything
    /// does.
    #[arg(long, conflicts_with = "source_lost")]
    dry_run: bool,
    /// Cut over despite this loss, which a warning has named. Can be repeated.
    #[arg(long, value_name = "LOSS", value_parser = loss_parser())]
    accept: Vec<Loss>,
    /// Serve the copy as it is if the source is down or has lost its data. Writes that were not copied yet are lost.
    #[arg(long)]
    source_lost: bool,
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

fn loss_parser() -> impl TypedValueParser<Value = Loss> {
    PossibleValuesParser::new(Loss::ALL.map(Loss::name)).try_map(|name| loss_named(&name).ok_or("no such loss"))
}

fn loss_named(name: &str) -> Option<Loss> {
    Loss::ALL.into_iter().find(|loss| loss.name() == name)
}

impl CutOverOptions {
    /// Returns the spec's `follow` with these flags added.
    fn added_to(&self, follow: &Follow) -> Follow {
        let source_lost = self.source_lost.then_some(&Loss::SourceLost);
        let accept: BTreeSet<&Loss> = follow.accept.iter().chain(&self.accept).chain(source_lost).collect();
        Follow {
            unfenced: self.unfenced || follow.unfenced,
            ignore_clients: self.ignore_clients || follow.ignore_clients,
            accept: accept.into_iter().copied().collect(),
            ..follow.clone()
        }
    }
}

/// A change to a `CacheCluster` that follows a source.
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
        accept: Vec<Loss>,
    },
}

impl Edit {
    fn serve(serve: Serve, Follow { unfenced, ignore_clients, accept, .. }: Follow) -> Self {
        Self::Serve { serve, unfenced, ignore_clients, accept }
    }

    /// Applies the edit locally, as the API server would.
    #[cfg(any(test, feature = "node"))]
    pub(crate) fn apply(self, cluster: &mut CacheCluster) {
        match (self, &mut cluster.spec.follow) {
            (Self::Annotate { key, value }, _) => {
                let annotations = cluster.metadata.annotations.get_or_insert_default();
                annotations.remove(&key);
                annotations.extend(value.map(|value| (key, value)));
            }
            (Self::Serve { serve, unfenced, ignore_clients, accept }, Some(follow)) => {
                follow.accept = accept;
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

pub(crate) async fn verify(store: &impl ClusterStore, options: &VerifyOptions) -> anyhow::Result<()> {
    let result = compare(store, &options.wait, if options.repair { names::VERIFY_REPAIR } else { "" }).await?;
    let hint = if result.different > 0 && !options.repair { "\nTo copy these keys again, add --repair." } else { "" };
    ensure!(result.passed, "{result}{hint}");
    println!("{result}");
    Ok(())
}

pub(crate) async fn copy_again(store: &impl ClusterStore) -> anyhow::Result<()> {
    ensure!(Migration::read(store).await?.status.stage != Stage::Serving, TOO_LATE);
    let key = names::ANNOTATION_COPY_AGAIN.to_owned();
    let value = Some(Timestamp::now().to_string());
    store.edit(Edit::Annotate { key, value }).await?;
    println!("The bridge will replace the copy with a new one. Requests go to the source meanwhile.");
    Ok(())
}

async fn dry_run(store: &impl ClusterStore, follow: &Follow, wait: &WaitOptions) -> anyhow::Result<()> {
    let result = compare(store, wait, names::VERIFY_DRY_RUN).await?;
    print!("{}", describe(&store.read().await?));
    let is_allowed = |reason: &str| match reason {
        CANNOT_FENCE => follow.unfenced,
        CLIENTS_AT_SOURCE => follow.ignore_clients,
        _ => follow.accept.iter().any(|loss| loss.name() == reason),
    };
    let mut refusals: Vec<String> =
        result.obstacles.iter().filter(|it| !is_allowed(&it.reason)).map(ToString::to_string).collect();
    refusals.extend((!result.passed).then(|| "the verification has failed".to_owned()));
    ensure!(refusals.is_empty(), "the cut-over would be refused:\n  {}", refusals.join("\n  "));
    println!("Nothing refuses the cut-over.");
    Ok(())
}

/// Requests a verification, with a request ID that begins with `kind`, and waits for its result.
async fn compare(store: &impl ClusterStore, wait: &WaitOptions, kind: &str) -> anyhow::Result<VerificationStatus> {
    ensure!(Migration::read(store).await?.status.stage != Stage::Serving, TOO_LATE);
    let request = format!("{kind} {}", Timestamp::now()).trim().to_owned();
    let annotate = |value| store.edit(Edit::Annotate { key: names::ANNOTATION_VERIFY.to_owned(), value });
    let interrupted = ringmaster_client::signals::interruption()?;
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
    // Remove the request, or every new bridge would read the whole source again.
    if Migration::read(store).await.is_ok_and(|now| now.verify_request == request) {
        drop(annotate(None).await);
    }
    result
}

/// Requests the cut-over and waits for it. On failure the request is withdrawn, or the error says that it could not be.
pub(crate) async fn cut_over(store: &impl ClusterStore, options: &CutOverOptions) -> anyhow::Result<()> {
    let before = Migration::read(store).await?;
    let follow = options.added_to(&before.follow);
    if options.dry_run {
        return dry_run(store, &follow, &options.wait).await;
    }
    let unfenced = follow.unfenced || follow.accept.contains(&Loss::SourceLost);
    before.status.warnings.iter().for_each(|warning| print_note(&format!("warning: {warning}")));
    if options.source_lost {
        print_note("warning: If the source is lost, so are the writes that had not been copied yet.");
        print_note(
            "warning: If only one of its shards is lost, the others may not have been copied since, and are not fenced.",
        );
    }
    let request = Edit::serve(Serve::Here, follow);
    let interrupted = ringmaster_client::signals::interruption()?;
    // This edit is not interruptible, or it could arrive after its own withdrawal.
    let outcome = match store.edit(request.clone()).await {
        Err(error) => Err(error),
        Ok(()) => tokio::select! {
            outcome = wait_until_serving(store, &options.wait, before.status.cut_over_problem) => outcome,
            () = interrupted => Err(anyhow!("interrupted")),
        },
    };
    if let Err(error) = outcome {
        print_note("withdrawing the cut-over");
        match timeout(WAIT_TIMEOUT, withdraw(store, &before.follow)).await {
            // The cut-over won the race, so restore the request. If this edit fails, the status tells the user what to
            // do.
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
        stale
            .take_if(|stale| status.cut_over_problem.as_ref() != Some(stale) || began.elapsed() > STALE_STATUS_TIMEOUT);
        let problem = status.cut_over_problem.as_ref().filter(|_| stale.is_none());
        match problem
            .filter(|problem| NEED_USER_ACTION.contains(&&*problem.reason) || loss_named(&problem.reason).is_some())
        {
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

/// Withdraws the request, and returns the stage once it is final: the cut-over may have completed first.
async fn withdraw(store: &impl ClusterStore, before: &Follow) -> Stage {
    let edit = Edit::serve(Serve::Source, before.clone());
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
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the source to be fenced. Returns the last status that could be read.
async fn wait_for_fence(store: &impl ClusterStore, unfenced: bool) -> FollowStatus {
    let began = Instant::now();
    let mut status = FollowStatus::default();
    loop {
        status = Migration::read(store).await.map_or(status, |now| now.status);
        let is_final = status.fenced || status.problem.is_some() || unfenced && status.held_ms.is_some();
        if is_final || began.elapsed() > WAIT_TIMEOUT {
            return status;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn summary(status: &FollowStatus) -> String {
    let held = status.held_ms.map(|ms| format!(" Requests were held for {ms} ms.")).unwrap_or_default();
    let fence = match status.fenced {
        true => {
            "The source rejects writes. To use it again, remove follow, and set its min-replicas-to-write back: to 0, unless the status names another value."
        }
        false => "The source is not known to reject writes: make sure that no application uses it.",
    };
    let problem = status.problem.as_ref().map(|problem| format!("\n{problem}")).unwrap_or_default();
    let busy = status.verification.as_ref().map(|it| it.busy).filter(|busy| *busy > 0);
    let busy = busy
        .map(|busy| format!(" The verification left out {}.", counted(busy, "busy or large key")))
        .unwrap_or_default();
    format!("The cluster has cut over, and serves its own data.{held}{busy}\n{fence}{problem}")
}

/// Shows progress until there is an outcome, the timeout expires, or a problem has lasted too long.
async fn watch<T>(
    store: &impl ClusterStore,
    &WaitOptions { timeout_seconds }: &WaitOptions,
    mut outcome: impl FnMut(&Migration) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let began = Instant::now();
    let mut healthy_at = Instant::now();
    let mut shown = String::new();
    loop {
        let (is_healthy, activity) = match Migration::read(store).await {
            Ok(now) if let Some(done) = outcome(&now)? => return Ok(done),
            Ok(now) => (now.status.problem.is_none(), now.activity()),
            Err(error) => (false, format!("{error:#}")),
        };
        if is_healthy {
            healthy_at = Instant::now();
        }
        ensure!(healthy_at.elapsed() < WAIT_TIMEOUT, "{activity}");
        ensure!(
            began.elapsed().as_secs() < u64::from(timeout_seconds),
            "timed out after {timeout_seconds} s: {activity}"
        );
        if activity != shown {
            print_note(&activity);
            shown = activity;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The state of a migration, as read from the resource.
struct Migration {
    follow: Follow,
    status: FollowStatus,
    /// Whether the operator has seen the current spec.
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

/// The lines about a migration or an import in the output of the `status` commands.
pub(crate) fn describe(cluster: &CacheCluster) -> String {
    let Some(status) = &cluster.status else { return String::new() };
    let mut lines = Vec::new();
    let mut warnings = &status.import_warnings;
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

/// Prints to standard error. Unlike `eprintln!`, this does not panic on a closed terminal, which would skip the
/// withdrawal.
fn print_note(text: &str) {
    drop(writeln!(std::io::stderr(), "{text}"));
}
