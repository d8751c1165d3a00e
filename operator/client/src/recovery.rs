//! `ringmaster recover`: executes the steps that bring back a cluster that has permanently lost its quorum.
//!
//! In: a [`Site`] (where the cluster runs) and the user's choices. Out: the predicted outcome or, with `--yes`, the
//! actual one. `ringmaster_plan::recover` decides the steps, and the cluster is observed again before each of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::ValueEnum;
use ringmaster_plan::observed::{BootstrapRecord, Identity};
use ringmaster_plan::{Observed, Recovery, RecoveryStep, StaleCopies, Timestamp, recover};
use ringmaster_ring::{Generation, Member, MemberId};

use crate::members::{Endpoint, MemberError, Members};

/// How long members may take to restart in the new generation.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The user's choices for a recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Consent {
    /// Perform the recovery. Without this flag, the command only shows what it would do.
    #[arg(long)]
    pub yes: bool,
    /// What to do with a shard whose only surviving copies are out of sync.
    #[arg(long, value_enum)]
    pub stale_copies: Option<StaleChoice>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StaleChoice {
    /// Continue from the stale copy, although acknowledged writes may be missing.
    Keep,
    /// Discard the shard's data.
    Drop,
}

impl From<StaleChoice> for StaleCopies {
    fn from(stale: StaleChoice) -> Self {
        match stale {
            StaleChoice::Keep => Self::Keep,
            StaleChoice::Drop => Self::Drop,
        }
    }
}

/// One observation of the cluster that is being recovered.
pub struct Survey {
    pub observed: Observed,
    pub endpoints: BTreeMap<MemberId, Endpoint>,
    /// The token of the ring's generation.
    pub token: String,
    /// For each generation (re-creation) of the ring that is newer than the one in the ring's Secret, the record of
    /// which member may form it. In generation order.
    pub bootstraps: Vec<BootstrapRecord>,
}

/// The environment in which a cluster runs. Each record is written only once: a second attempt changes nothing.
#[expect(async_fn_in_trait, reason = "no caller needs a `Send` bound")]
pub trait Site {
    async fn survey(&mut self) -> anyhow::Result<Survey>;
    async fn record_bootstrap(&mut self, bootstrap: BootstrapRecord) -> anyhow::Result<()>;
    async fn write_identity(&mut self, identity: Identity, token: &str) -> anyhow::Result<()>;
}

/// Recovers a cluster or, without consent, predicts the outcome. `report` receives messages for the user as they arise.
pub async fn run(
    site: &mut impl Site,
    members: &Members,
    consent: Consent,
    mut report: impl FnMut(&str),
) -> anyhow::Result<()> {
    let mut begun: Option<Instant> = None;
    // The time since which no survivor has been in the former ring.
    let mut all_restarted: Option<Instant> = None;
    loop {
        let mut survey = site.survey().await?;
        read_logs(&mut survey, members).await?;
        let stale = consent.stale_copies.map(StaleCopies::from);
        let Recovery { next, outcome } = match recover(&survey.observed, &survey.bootstraps, stale, Timestamp::now()) {
            Ok(recovery) => recovery,
            // A pod that was recreated in the meantime needs a moment to respond.
            Err(_) if begun.is_some_and(|begun| begun.elapsed() < RESTART_TIMEOUT) => {
                tokio::time::sleep(POLL_INTERVAL * 5).await;
                continue;
            }
            Err(why) if begun.is_some() => anyhow::bail!("interrupted: repeat the command. {why}"),
            Err(why) => anyhow::bail!("nothing was changed: {why}"),
        };
        if begun.is_none() || matches!(next, RecoveryStep::CreateIdentity(_)) {
            report(&outcome);
        }
        if !consent.yes {
            report("Nothing was changed. Repeat the command with --yes to apply this.\n");
            return Ok(());
        }
        begun.get_or_insert_with(Instant::now);
        let Survey { observed: _, endpoints, token, bootstraps: _ } = survey;
        let endpoint = |member: &MemberId| {
            endpoints
                .get(member)
                .with_context(|| format!("member {member} no longer has an address: repeat the command"))
        };
        match next {
            RecoveryStep::Restart { generation, members: survivors } => {
                all_restarted = None;
                for member in &survivors {
                    match members.restart_in_generation(endpoint(member)?, &token, generation).await {
                        // The wait below shows whether the member got the request: it may have closed its connections
                        // before responding.
                        Ok(())
                        | Err(
                            MemberError::Timeout(_)
                            | MemberError::Unreachable { .. }
                            | MemberError::SnapshotInterrupted { .. },
                        ) => {}
                        Err(refused) => {
                            return Err(refused)
                                .with_context(|| format!("member {member} did not restart in the new generation"));
                        }
                    }
                }
                for member in &survivors {
                    wait_for_restart(members, *member, endpoint(member)?, generation).await?;
                }
            }
            RecoveryStep::RecordBootstrap(bootstrap) => site.record_bootstrap(bootstrap).await?,
            RecoveryStep::Succeed { founder, succession } => {
                let left =
                    succession.lease_wait().saturating_sub(all_restarted.get_or_insert_with(Instant::now).elapsed());
                if !left.is_zero() {
                    tokio::time::sleep(left).await;
                    begun = Some(Instant::now());
                    continue;
                }
                members.succeed(endpoint(&founder)?, &token, &succession).await?;
            }
            RecoveryStep::CreateIdentity(identity) => {
                // Confirm that a member accepts this token before writing it to the Secret.
                let member_id = identity.recovered.iter().find(|member| endpoints.contains_key(member));
                let member_id = member_id.context("no member of the new generation responds: repeat the command")?;
                members.restart_in_generation(endpoint(member_id)?, &token, identity.generation).await?;
                site.write_identity(identity, &token).await?;
                report(
                    "Every shard with a remaining copy is available again. The operator creates the missing members.\n",
                );
                return Ok(());
            }
        }
    }
}

/// After a power cut, no member learns the ring unless there is a quorum. If members have disks, the ring is read from
/// the voters' Raft logs instead.
async fn read_logs(survey: &mut Survey, members: &Members) -> anyhow::Result<()> {
    let Observed { statuses, ring: newest, .. } = &mut survey.observed;
    if statuses.values().all(|status| status.storage.is_none()) {
        return Ok(());
    }
    for (id, endpoint) in survey.endpoints.iter().filter(|(id, _)| statuses.contains_key(id)) {
        let logged = match members.logged_ring(endpoint, &survey.token).await {
            Ok(logged) => logged,
            // The member belongs to another generation.
            Err(MemberError::OtherToken(_)) => None,
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read the log of member {id}: repeat the command"));
            }
        };
        *newest = newest.take().into_iter().chain(logged).max_by_key(|ring| (ring.generation, ring.epoch));
    }
    if let Some(ring) = newest.as_ref().filter(|ring| ring.members.values().any(Member::has_disk)) {
        for status in statuses.values_mut() {
            status.ring_epoch.get_or_insert(ring.epoch);
        }
    }
    Ok(())
}

async fn wait_for_restart(
    members: &Members,
    member: MemberId,
    endpoint: &Endpoint,
    generation: Generation,
) -> anyhow::Result<()> {
    let until = Instant::now() + RESTART_TIMEOUT;
    let endpoints = BTreeMap::from([(member, endpoint.clone())]);
    while members.statuses(&endpoints).await.get(&member).is_none_or(|status| status.generation < generation) {
        anyhow::ensure!(Instant::now() < until, "member {member} did not restart in time: repeat the command");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
