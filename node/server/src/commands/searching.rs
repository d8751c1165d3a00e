//! Gives the engine what it needs of a client whose request may use a search index.

use std::sync::Arc;

use ringmaster_engine::{Ctx, Fetches, IndexRights};

use super::session::Session;
use crate::state::Shared;
use crate::state::acl::User;

pub(crate) struct Searcher {
    /// `None` if the user is unrestricted.
    user: Option<Arc<User>>,
    /// Lets the request wait for the indexer.
    fetches: Option<Fetches>,
}

impl Searcher {
    pub(crate) fn new(shared: &Shared, session: &mut Session) -> Self {
        let user = (!session.identity.is_unrestricted(&shared.acl)).then(|| Arc::clone(session.identity.user()));
        // A client waits for one search at a time, and a later request may be waiting already.
        let may_wait = !session.request.is_rerun && shared.engine.indexes.bytes() > 0;
        Self { user, fetches: may_wait.then(|| session.fetches()) }
    }

    pub(crate) fn add_to<'a>(&'a self, ctx: &Ctx<'a>) -> Ctx<'a> {
        let rights = self.user.as_deref().map(|user| user as &dyn IndexRights);
        Ctx { rights, fetches: self.fetches.as_ref().or(ctx.fetches), ..*ctx }
    }
}
