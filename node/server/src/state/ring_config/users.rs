//! The same way for users: `ACL SETUSER` and `ACL DELUSER` change them for all members.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_ring::{Author, Command, Feature, Rejection, Ring, Users, UsersChange};
use ringmaster_runtime::control_plane::Proposed;
use tokio::sync::oneshot;

use super::{InForce, Proposal, RingConfig, Standing, WITHOUT_LEADER};
use crate::state::Shared;
use crate::state::acl::DEFAULT;
use crate::state::registry::Client;
use crate::state::thread::Thread;

impl Shared {
    /// Whether changes of users go through a ring. An older ring has no place for them, and a member with an ACL file has its own.
    pub(crate) fn shares_users(&self, ring: &Ring) -> bool {
        self.control().takes_proposals() && ring.has(Feature::SharedUsers) && !self.acl.has_file()
    }
}

impl RingConfig {
    /// Has the ring take over what `decide` makes of the present users, and says how far that is. To be called again while it is under way; `decide` is
    /// then called only if others have changed the users meanwhile. It may find that there is nothing to change, or say why it cannot be.
    pub(crate) fn change_users(
        &self,
        shared: &Shared,
        client: &Arc<Client>,
        under_way: &mut Option<Arc<Proposal>>,
        decide: impl FnOnce(&Users) -> Result<Option<UsersChange>, String>,
    ) -> Standing {
        let mut in_force = self.in_force.lock();
        if let Some(standing) = in_force.standing(client, under_way) {
            return standing;
        }
        let change = match decide(&in_force.users) {
            // Somebody whom the ring does not have may be on the way there, and is deleted by this.
            Ok(Some(change)) if !change.deleted.is_empty() || !in_force.users.holds(&change) => change,
            Ok(_) => return Standing::Holds,
            Err(why) => return Standing::Refused(why),
        };
        let deletes = !change.deleted.is_empty();
        let proposal = shared.propose(Command::Users(change), client);
        if deletes {
            in_force.deleting.push((client.id, Arc::downgrade(&proposal)));
        }
        *under_way = Some(proposal);
        Standing::UnderWay
    }

    /// What has the ring take over whom clients made here while it had no place for them.
    fn handover_of_users(&self, thread: &Thread) -> Option<Command> {
        let (topology, acl) = (thread.rings.newest()?, &thread.shared.acl);
        let if_version = self.in_force.lock().users.version;
        let users =
            Some(acl.left_behind()).filter(|users| !users.is_empty() && thread.shared.shares_users(&topology.ring))?;
        Some(Command::Users(UsersChange { if_version, author: Author::Client, users, deleted: BTreeSet::new() }))
    }
}

/// Hands over to the ring whom clients made here before it had a place for users, for as long as the thread lives. Other members do the same: where they
/// have a user of the same name, that of the first holds, and each proposes only whom the newest ring lacks.
pub(crate) async fn hand_over_users(thread: Rc<Thread>) {
    let Some(mut rings) = thread.shared.rings.get().cloned() else { return };
    loop {
        super::take_newest(&thread);
        let ring_config = &thread.shared.ring_config;
        if let Some(command) =
            ring_config.handover_of_users(&thread).filter(|_| thread.shared.control().takes_proposals())
        {
            let (answered, answer) = oneshot::channel();
            thread.shared.control().propose(command, Box::new(move |proposed| drop(answered.send(proposed))));
            match answer.await {
                Ok(Proposed::Applied(_) | Proposed::Rejected(Rejection::StaleVersion { .. })) => {}
                Ok(Proposed::Rejected(rejection)) => {
                    tracing::warn!(%rejection, "users that clients made at this member are not known to others");
                    return;
                }
                Ok(Proposed::Unknown) | Err(_) => {
                    tokio::time::sleep(WITHOUT_LEADER).await;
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
    /// How many users it deletes.
    pub(crate) fn deletes(&self) -> usize {
        if let Command::Users(change) = &self.command { change.deleted.len() } else { 0 }
    }
}

impl InForce {
    /// Puts the ring's users in force. `is_first` says whether this member knew no ring before.
    pub(super) fn take_users(&mut self, shared: &Shared, users: &Arc<Users>, is_first: bool) {
        if self.users == *users {
            return;
        }
        let was_open = !shared.acl.is_authentication_required();
        shared.acl.take_shared(users);
        self.users = Arc::clone(users);
        self.deleting.retain(|(_, proposal)| proposal.strong_count() > 0);
        let deleting: Vec<u64> = self.deleting.iter().map(|(id, _)| *id).collect();
        shared.users_changed(&deleting);
        // Who came before this member, or the ring, knew that a password is needed has shown none. As in Redis, clients who close the
        // door behind them leave others inside.
        let by_whom = users.users.get("default").map(|user| user.author);
        if was_open && shared.acl.is_authentication_required() && (is_first || by_whom == Some(Author::Resource)) {
            let without_password =
                shared.registry.all().into_iter().filter(|client| client.names.lock().user == DEFAULT);
            without_password.for_each(|client| client.ask_to_close());
        }
    }
}
