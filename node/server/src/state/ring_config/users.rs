//! Cluster-wide users: `ACL SETUSER` and `ACL DELUSER` go through the ring, like settings.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_ring::{Author, Command, Feature, Rejection, Ring, Users, UsersChange};
use ringmaster_runtime::control_plane::{ControlPlane, ProposalOutcome};
use tokio::sync::oneshot;

use super::{AppliedState, ChangeStatus, Proposal, RETRY_INTERVAL, RingConfig};
use crate::state::Shared;
use crate::state::acl::DEFAULT;
use crate::state::registry::Client;
use crate::state::thread::Thread;

impl Shared {
    /// Whether user changes go through the ring. An older ring cannot store users, and a member with an ACL file has
    /// its own.
    pub(crate) fn shares_users(&self, ring: &Ring) -> bool {
        self.control().accepts_proposals() && ring.has(Feature::SharedUsers) && !self.acl.has_file()
    }
}

impl RingConfig {
    /// Proposes the change that `decide` derives from the current users, and returns its status. Call it again while
    /// the change is in progress: `decide` then runs only if the users were changed concurrently. `decide` may return
    /// no change, or an error.
    pub(crate) fn change_users(
        &self,
        control: &dyn ControlPlane,
        client: &Arc<Client>,
        in_flight: &mut Option<Arc<Proposal>>,
        decide: impl FnOnce(&Users) -> Result<Option<UsersChange>, String>,
    ) -> ChangeStatus {
        let mut applied = self.applied.lock();
        if let Some(status) = applied.status(client, in_flight) {
            return status;
        }
        let change = match decide(&applied.users) {
            // Propose a deletion even if the ring lacks the user, because a proposal that adds it may be in flight.
            Ok(Some(change)) if !change.deleted.is_empty() || !applied.users.is_unchanged_by(&change) => change,
            Ok(_) => return ChangeStatus::Applied,
            Err(why) => return ChangeStatus::Refused(why),
        };
        let deletes = !change.deleted.is_empty();
        let proposal = Proposal::send(control, Command::Users(change), client);
        if deletes {
            applied.deleting.push((client.id, Arc::downgrade(&proposal)));
        }
        *in_flight = Some(proposal);
        ChangeStatus::InProgress
    }

    /// The command that adds to the ring the users that clients created here before it supported users.
    fn local_users_command(&self, thread: &Thread) -> Option<Command> {
        let (topology, acl) = (thread.rings.newest()?, &thread.shared.acl);
        let if_version = self.applied.lock().users.version;
        let users = Some(acl.local_only_users())
            .filter(|users| !users.is_empty() && thread.shared.shares_users(&topology.ring))?;
        Some(Command::Users(UsersChange { if_version, author: Author::Client, users, deleted: BTreeSet::new() }))
    }
}

/// Proposes the users that clients created here before the ring supported users, for as long as the thread lives. Other
/// members do the same. Each proposes only users that the newest ring lacks, so the first proposal for a name wins.
pub(crate) async fn propose_local_users(thread: Rc<Thread>) {
    let Some(mut rings) = thread.shared.rings.get().cloned() else { return };
    loop {
        super::apply_newest(&thread);
        let ring_config = &thread.shared.ring_config;
        if let Some(command) =
            ring_config.local_users_command(&thread).filter(|_| thread.shared.control().accepts_proposals())
        {
            let (answered, answer) = oneshot::channel();
            thread.shared.control().propose(command, Box::new(move |proposed| drop(answered.send(proposed))));
            match answer.await {
                Ok(ProposalOutcome::Applied(_) | ProposalOutcome::Rejected(Rejection::StaleVersion { .. })) => {}
                Ok(ProposalOutcome::Rejected(rejection)) => {
                    tracing::warn!(%rejection, "users that clients made at this member are not known to others");
                    return;
                }
                Ok(ProposalOutcome::Unknown) | Err(_) => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
        }
        if rings.changed().await.is_err() {
            return;
        }
    }
}

impl Proposal {
    /// How many users the proposal deletes.
    pub(crate) fn deletes(&self) -> usize {
        if let Command::Users(change) = &self.command { change.deleted.len() } else { 0 }
    }
}

impl AppliedState {
    /// Applies the ring's users. `is_first` means that this is the first ring that this member applies.
    pub(super) fn apply_users(&mut self, shared: &Shared, users: &Arc<Users>, is_first: bool) {
        if self.users == *users {
            return;
        }
        let was_open = !shared.acl.is_authentication_required();
        shared.acl.set_ring_users(users);
        self.users = Arc::clone(users);
        self.deleting.retain(|(_, proposal)| proposal.strong_count() > 0);
        let deleting: Vec<u64> = self.deleting.iter().map(|(id, _)| *id).collect();
        shared.users_changed(&deleting);
        // Clients that connected before this member or the ring required a password have not authenticated, so close
        // them. But if a client set the password, existing connections stay open, as in Redis.
        let author = users.users.get("default").map(|user| user.author);
        if was_open && shared.acl.is_authentication_required() && (is_first || author == Some(Author::Resource)) {
            let without_password =
                shared.registry.all().into_iter().filter(|client| client.names.lock().user == DEFAULT);
            without_password.for_each(|client| client.request_close());
        }
    }
}
