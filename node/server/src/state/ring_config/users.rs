//! Cluster-wide users: `ACL SETUSER` and `ACL DELUSER` go through the ring, like settings.

use std::sync::Arc;

use ringmaster_ring::{Author, Command, Users, UsersChange};
use ringmaster_runtime::control_plane::ControlPlane;

use super::{AppliedState, ChangeStatus, Proposal, RingConfig};
use crate::state::Shared;
use crate::state::acl::DEFAULT;
use crate::state::registry::Client;

impl Shared {
    /// Whether user changes go through the ring. A member with an ACL file has its own users.
    pub(crate) fn shares_users(&self) -> bool {
        self.control().accepts_proposals() && !self.acl.has_file()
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
