//! Cluster-wide settings and users: proposes `CONFIG SET` and `ACL SETUSER` to the ring, and applies the ring's values
//! to this member.
//!
//! Tracks which of the ring's [`Config`] and [`Users`] are applied here, and each setting's value from before the ring
//! set it. A member does not apply a change when it proposes it, but when the change arrives in a ring, like every
//! other member. Changes in transactions are the exception ([`pending`]).

mod bucket_events;
mod pending;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
pub(crate) use pending::propose_pending_settings;
use ringmaster_ring::{Author, Command, Config, ConfigChange, Generation, Rejection, Ring, RingEpoch, Users, Version};
use ringmaster_runtime::control_plane::{ControlPlane, ProposalOutcome};
use tokio::sync::Notify;

use super::Shared;
use super::config::{self, Change};
use super::options::ServeConfig;
use super::registry::Client;
use super::thread::Thread;

/// The delay before retrying a proposal that found no leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct RingConfig {
    applied: Mutex<AppliedState>,
    has_pending: Notify,
}

#[derive(Default)]
struct AppliedState {
    /// The newest ring that was applied.
    ring: Option<(Generation, RingEpoch)>,
    config: Config,
    users: Arc<Users>,
    buckets: Arc<ringmaster_ring::Buckets>,
    /// The local values that settings had before the ring set them.
    defaults: BTreeMap<&'static str, String>,
    /// Settings that are applied here but not yet stored in the ring.
    pending: BTreeMap<String, String>,
    /// Clients whose changes are committed, but not yet in any ring that this member has received.
    waiting: Vec<Arc<Client>>,
    /// Clients that are deleting users. A client that deletes its own user gets the reply before it is disconnected.
    deleting: Vec<(u64, Weak<Proposal>)>,
}

/// A change that was proposed to the ring.
#[derive(Debug)]
pub(crate) struct Proposal {
    command: Command,
    outcome: Mutex<Option<ProposalOutcome>>,
}

/// The status of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChangeStatus {
    /// The change applies to all members.
    Applied,
    /// The client is woken when the status may have changed.
    InProgress,
    Refused(String),
}

impl AppliedState {
    /// The status of a request's proposal. `None` if the change must be evaluated, for the first time or again.
    fn status(&mut self, client: &Arc<Client>, in_flight: &mut Option<Arc<Proposal>>) -> Option<ChangeStatus> {
        let proposal = in_flight.take()?;
        let outcome = proposal.outcome.lock();
        let waits_for_ring = match &*outcome {
            None => false,
            Some(ProposalOutcome::Applied(epoch)) if self.ring.is_some_and(|(_, seen)| seen >= *epoch) => {
                return Some(ChangeStatus::Applied);
            }
            Some(ProposalOutcome::Applied(_)) => true,
            // A concurrent change won. Evaluate this one again once the ring with that change has arrived.
            Some(ProposalOutcome::Rejected(Rejection::StaleVersion { now, .. }))
                if self.version(&proposal.command) < *now =>
            {
                true
            }
            Some(ProposalOutcome::Rejected(Rejection::StaleVersion { .. })) => return None,
            Some(ProposalOutcome::Rejected(rejection)) => return Some(ChangeStatus::Refused(rejection.to_string())),
            Some(ProposalOutcome::Unknown) if self.holds(&proposal.command) => return Some(ChangeStatus::Applied),
            Some(ProposalOutcome::Unknown) => {
                return Some(ChangeStatus::Refused("the ring has no leader at present: try again".to_owned()));
            }
        };
        if waits_for_ring {
            self.waiting.push(Arc::clone(client));
        }
        drop(outcome);
        *in_flight = Some(proposal);
        Some(ChangeStatus::InProgress)
    }

    /// The current version of the state that a command changes.
    fn version(&self, command: &Command) -> Version {
        if matches!(command, Command::Users(_)) { self.users.version } else { self.config.version }
    }

    fn holds(&self, command: &Command) -> bool {
        match command {
            Command::Config(change) => self.config.is_unchanged_by(change.author, &change.settings),
            Command::Users(change) => self.users.is_unchanged_by(change),
            _ => false,
        }
    }

    /// The changes that the ring does not have yet, or why it would reject them.
    fn diff(
        &self,
        shared: &Shared,
        config: &ServeConfig,
        changes: &[Change],
    ) -> Result<BTreeMap<String, String>, Rejection> {
        // Applications set the same values at each start, and the `CacheCluster` may spell a value differently.
        let holds = |change: &Change| {
            let set = self.config.settings.get(change.name).filter(|_| !self.pending.contains_key(change.name));
            set.is_some_and(|set| Change::parse(shared, config, change.name, &set.value).as_ref() == Ok(change))
        };
        // A change without effect already matches on every member.
        let settings = changes.iter().filter(|change| change.has_effect(&shared.pause) && !holds(change));
        let settings: BTreeMap<String, String> =
            settings.map(|change| (change.name.to_owned(), change.value.clone())).collect();
        match settings.keys().find(|name| self.config.is_of_resource(name)) {
            Some(name) => Err(Rejection::SetByResource { name: name.clone() }),
            None => Ok(settings),
        }
    }

    /// Applies a change, and saves the setting's value from before its first change.
    fn apply(&mut self, shared: &Shared, config: &ServeConfig, change: &Change) {
        if !self.defaults.contains_key(change.name)
            && let Some(value) = config::all(shared, config).remove(change.name)
        {
            self.defaults.insert(change.name, value);
        }
        change.apply(shared);
    }

    /// Gives a setting the ring's value, or its default where the ring has none.
    fn follow_ring(&mut self, shared: &Shared, config: &ServeConfig, name: &str) {
        match self.config.settings.get(name).map(|set| Change::parse(shared, config, name, &set.value)) {
            Some(Ok(change)) => self.apply(shared, config, &change),
            // The setting or value comes from a newer version of Ringmaster.
            Some(Err(refusal)) => tracing::warn!(%name, ?refusal, "a setting of the ring does not hold here"),
            None => {
                if let Some((name, value)) = self.defaults.remove_entry(name) {
                    Change { name, value }.apply(shared);
                }
            }
        }
    }
}

impl RingConfig {
    /// Proposes a client's changes to the ring, and returns their status. Call it again with the same changes while
    /// they are in progress.
    pub(crate) fn change(
        &self,
        shared: &Shared,
        config: &ServeConfig,
        changes: &[Change],
        client: &Arc<Client>,
        in_flight: &mut Option<Arc<Proposal>>,
    ) -> ChangeStatus {
        let mut applied = self.applied.lock();
        if let Some(status) = applied.status(client, in_flight) {
            return status;
        }
        let settings = match applied.diff(shared, config, changes) {
            Ok(settings) if settings.is_empty() => return ChangeStatus::Applied,
            Ok(settings) => settings,
            Err(rejection) => return ChangeStatus::Refused(rejection.to_string()),
        };
        let change = ConfigChange { if_version: applied.config.version, author: Author::Client, settings };
        drop(applied);
        *in_flight = Some(Proposal::send(shared.control(), Command::Config(change), client));
        ChangeStatus::InProgress
    }

    /// Applies a ring, unless a newer one was already applied.
    pub(crate) fn apply_ring(&self, shared: &Shared, config: &ServeConfig, ring: &Ring) {
        let mut applied = self.applied.lock();
        let version = Some((ring.generation, ring.epoch));
        if applied.ring >= version {
            return;
        }
        let is_first = applied.ring.is_none();
        applied.ring = version;
        applied.waiting.drain(..).for_each(|client| client.poke());
        applied.apply_users(shared, &ring.users, is_first);
        let former_buckets = std::mem::replace(&mut applied.buckets, Arc::clone(&ring.buckets));
        super::buckets::apply_ring(shared, &former_buckets, ring);
        bucket_events::apply_ring(shared, ring);
        if applied.config == ring.config {
            return;
        }
        let former = std::mem::replace(&mut applied.config, ring.config.clone());
        let differs = |name: &&String| {
            let [before, now] = [&former, &ring.config].map(|it| it.settings.get(*name).map(|set| &set.value));
            before != now
        };
        let mut due: BTreeSet<String> =
            former.settings.keys().chain(ring.config.settings.keys()).filter(differs).cloned().collect();
        due.extend(applied.settle());
        due.retain(|name| !applied.pending.contains_key(name) && !name.starts_with(bucket_events::PREFIX));
        due.iter().for_each(|name| applied.follow_ring(shared, config, name));
    }
}

/// Applies each new ring, for as long as the thread lives.
pub(crate) async fn follow(thread: Rc<Thread>) {
    let Some(mut rings) = thread.shared.rings.get().cloned() else { return };
    loop {
        apply_newest(&thread);
        if rings.changed().await.is_err() {
            return;
        }
    }
}

/// Call this before executing requests. Their client may know of a change whose ring has only just arrived.
#[inline]
pub(crate) fn apply_if_new(thread: &Thread) {
    if thread.rings.take_change() {
        apply_newest(thread);
    }
}

/// Applies the newest ring. Called before the first client is served, and after each change.
pub(crate) fn apply_newest(thread: &Thread) {
    if let Some(topology) = thread.rings.newest() {
        thread.shared.ring_config.apply_ring(&thread.shared, &thread.config, &topology.ring);
    }
}

impl std::fmt::Debug for RingConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RingConfig").finish_non_exhaustive()
    }
}

impl Proposal {
    /// Proposes a command, and wakes the client when the outcome is known.
    fn send(control: &dyn ControlPlane, command: Command, client: &Arc<Client>) -> Arc<Self> {
        let proposal = Arc::new(Self { command: command.clone(), outcome: Mutex::default() });
        if control.accepts_proposals() {
            let proposal = Arc::clone(&proposal);
            let client = Arc::clone(client);
            let answer = move |proposed| {
                *proposal.outcome.lock() = Some(proposed);
                client.poke();
            };
            control.propose(command, Box::new(answer));
        }
        proposal
    }
}
