//! Checks a connection's requests against its user's ACL rules.
//!
//! For an unrestricted user the check is one comparison: the session caches the ACL version at which the user was found
//! to be unrestricted. Any other user is checked on every request. After the users change, every session looks its user
//! up again, once.

use std::sync::Arc;

use ringmaster_engine::{CommandSpec, lookup};
use ringmaster_ring::Database;

use super::Session;
use crate::state::Shared;
use crate::state::acl::{AccessRequest, Acl, CommandId, Context, Denial, LogEntry, OwnBucket, User};
use crate::state::pubsub::Kind;
use crate::state::registry::Client;

pub(crate) const NEEDS_AUTH: &str = "NOAUTH Authentication required.";

/// The user of a connection.
#[derive(Debug)]
pub(crate) struct Identity {
    user: Arc<User>,
    /// The ACL version at which `user` was looked up.
    acl_version: u64,
    /// Equal to `acl_version` if the user is unrestricted. Otherwise 0, which is never a version.
    unrestricted_at: u64,
    /// The client has authenticated, or does not need to.
    authenticated: bool,
    /// The current request has proposed a change of users, and is waiting for it to be applied. The request was
    /// permitted before that change, and is not checked again.
    pub(super) awaits_own_change: bool,
    /// The user name and the password that the client authenticated with. They are kept only if its requests may have
    /// to be forwarded.
    credentials: Option<(Vec<u8>, Vec<u8>)>,
}

impl Identity {
    /// The identity of a client that has just connected.
    pub(super) fn new(acl: &Acl) -> Self {
        let acl_version = acl.version();
        let user = acl.default_user().unwrap_or_else(|| Arc::new(User::nobody()));
        let unrestricted_at = if user.permits_everything() { acl_version } else { 0 };
        let authenticated = !acl.is_authentication_required();
        Self { user, acl_version, unrestricted_at, authenticated, awaits_own_change: false, credentials: None }
    }

    pub(crate) fn is_authenticated(&self, acl: &Acl) -> bool {
        self.authenticated || !acl.is_authentication_required()
    }

    /// Like [`Self::is_authenticated`], but does not check whether authentication has since become unnecessary.
    pub(crate) fn has_authenticated(&self) -> bool {
        self.authenticated
    }

    pub(crate) fn user(&self) -> &Arc<User> {
        &self.user
    }

    pub(crate) fn full_user_name(&self) -> &[u8] {
        self.user.full_name()
    }

    /// The bucket that the client's user belongs to, if any.
    pub(crate) fn bucket(&self) -> Option<&OwnBucket> {
        self.user.bucket()
    }

    /// The user name and password that the client authenticated with, if they were stored.
    pub(super) fn credentials(&self) -> Option<(&[u8], &[u8])> {
        self.credentials.as_ref().map(|(user, password)| (user.as_slice(), password.as_slice()))
    }

    /// Whether the user is known to be unrestricted. False after any change of users, until the user is looked up
    /// again.
    pub(crate) fn is_unrestricted(&self, acl: &Acl) -> bool {
        self.unrestricted_at == acl.version()
    }

    /// Sets the user of a temporary session that stands in for the client's real one.
    pub(super) fn act_as(&mut self, user: Arc<User>) {
        self.set_user(user, self.acl_version);
    }

    fn set_user(&mut self, user: Arc<User>, version: u64) {
        self.acl_version = version;
        self.unrestricted_at = if user.permits_everything() { version } else { 0 };
        self.user = user;
    }

    /// Looks the user up again, if the users have changed.
    fn refresh(&mut self, acl: &Acl) {
        let version = acl.version();
        if self.acl_version != version {
            // A deleted user's connections are being closed. Until then, the connections of a deleted bucket user have
            // no permissions, and never inherit the permissions of a new user with the same name.
            let user = match acl.user(self.user.name()) {
                Some(user) if user.bucket() == self.user.bucket() => user,
                None if self.user.bucket().is_none() => Arc::clone(&self.user),
                _ => Arc::new(User::nobody()),
            };
            self.set_user(user, version);
        }
    }
}

/// The permissions that a script's commands are checked against, if the user is restricted.
#[derive(Clone, Debug)]
pub(super) struct Rights {
    user: Arc<User>,
    client: Arc<Client>,
}

impl Rights {
    /// Returns the error for the script if it may not call a command, and logs the denial.
    pub(super) fn refusal(&self, shared: &Shared, request: &AccessRequest<'_>) -> Option<String> {
        let denied = self.user.check(request).err()?;
        let text = brief_error(&denied, &self.user);
        record_denial(shared, &self.client, &self.user, denied, Context::Script);
        Some(text)
    }

    pub(super) fn permits(&self, request: &AccessRequest<'_>) -> bool {
        self.user.check(request).is_ok()
    }

    /// The user's name, unless only `denied-commands` restricts it.
    pub(super) fn restricted_user(&self) -> Option<&[u8]> {
        self.user.has_restricting_rules().then(|| self.user.name())
    }
}

impl Session {
    /// The session of a client that has just connected.
    pub(crate) fn for_new_client(client: Arc<Client>, acl: &Acl) -> Self {
        let mut session = Self::new(client, acl);
        session.log_in_by_certificate(acl);
        session
    }

    /// Logs in as the first enabled user that the client's certificate names, if there is one.
    fn log_in_by_certificate(&mut self, acl: &Acl) {
        let version = acl.version();
        let mut names = self.client.certified_names.get().into_iter().flatten();
        if let Some(user) = names.find_map(|name| acl.enabled_user(name.as_bytes())) {
            self.log_in((user, version), None);
        }
    }

    /// Logs in as `user`, which was looked up at ACL version `version`. `credentials` are stored for authenticating at
    /// another member, in case requests are forwarded.
    pub(super) fn log_in(&mut self, (user, version): (Arc<User>, u64), credentials: Option<(Vec<u8>, Vec<u8>)>) {
        // The selected database stays, unless the client enters or leaves a bucket.
        let first = user.bucket_db().unwrap_or(Database::ZERO);
        if first != self.db.with_number(0) {
            self.set_db(first);
        }
        self.identity.set_user(user, version);
        self.identity.authenticated = true;
        self.identity.awaits_own_change = false;
        self.identity.credentials = credentials;
        self.publish_user();
    }

    /// Resets the identity to that of a new client without a certificate.
    pub(super) fn log_out(&mut self, acl: &Acl) {
        self.identity = Identity::new(acl);
        self.publish_user();
    }

    /// Resets the database and the login for an HTTP client, whose requests may each come from a different user.
    pub(crate) fn reset_login(&mut self, acl: &Acl) {
        self.set_db(Database::ZERO);
        self.log_out(acl);
        self.log_in_by_certificate(acl);
    }

    /// Logs in as the user of an open bucket, without a password. Returns whether that user exists.
    pub(crate) fn enter_bucket(&mut self, name: &str, db: Database, acl: &Acl) -> bool {
        let version = acl.version();
        let user = acl.user(name.as_bytes()).filter(|user| user.bucket_db() == Some(db));
        user.map(|user| self.log_in((user, version), None)).is_some()
    }

    fn publish_user(&self) {
        self.client.names.lock().user = self.identity.user.name().to_vec();
    }

    /// Returns the reason if the user may not execute a request, and logs the denial.
    #[cold]
    pub(crate) fn denial(&mut self, shared: &Shared, spec: &'static CommandSpec, args: &[&[u8]]) -> Option<String> {
        self.identity.refresh(&shared.acl);
        let was_permitted = std::mem::take(&mut self.identity.awaits_own_change) && spec.name == "acl";
        // Libraries send it whenever they connect, and no rule written for Valkey permits it.
        let is_exempt = is_client_subcommand(spec, args, b"maint_notifications") || is_internal(spec, args);
        if was_permitted || is_exempt || self.peer.is_replaying || self.identity.is_unrestricted(&shared.acl) {
            return None;
        }
        self.client.set_last_command(CommandId::of_request(spec, args));
        let denied = self.identity.user.check(&AccessRequest { spec, args, db: self.db_of(spec) }).err()?;
        let text = brief_error(&denied, &self.identity.user);
        let context = if self.is_queueing() { Context::Multi } else { Context::TopLevel };
        record_denial(shared, &self.client, &self.identity.user, denied, context);
        Some(text)
    }

    /// At EXEC, returns the error for a queued command that is no longer permitted.
    pub(super) fn denial_at_exec(&mut self, shared: &Shared, request: &AccessRequest<'_>) -> Option<String> {
        self.identity.refresh(&shared.acl);
        if self.identity.is_unrestricted(&shared.acl) {
            return None;
        }
        let denied = self.identity.user.check(request).err()?;
        let why = match denied {
            Denial::BySetting { .. } | Denial::Command { .. } => "no permission to execute the command or subcommand",
            Denial::Key { .. } => "no permission to touch the specified keys",
            Denial::Channel { .. } => "no permission to access one of the channels used as arguments",
            Denial::Database { .. } => "no permission",
        };
        record_denial(shared, &self.client, &self.identity.user, denied, Context::Multi);
        Some(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
             This command is no longer allowed for the following reason: {why}"
        ))
    }

    /// Returns a closure that any thread can call with a blocked request's arguments, to check that it is still
    /// permitted.
    pub(crate) fn permission_check(
        &self,
        shared: &Arc<Shared>,
        spec: &'static CommandSpec,
    ) -> impl Fn(&[&[u8]]) -> bool + Send + Sync + use<> {
        let shared = Arc::downgrade(shared);
        let db = self.db;
        let user = Arc::clone(&self.identity.user);
        let version = self.identity.acl_version;
        move |args| {
            let Some(shared) = shared.upgrade() else { return false };
            let current_user = || shared.acl.user_by_full_name(user.full_name());
            shared.acl.version() == version
                || current_user().is_some_and(|user| user.check(&AccessRequest { spec, args, db }).is_ok())
        }
    }

    /// Whether the client may send a request. A denial is neither counted nor logged.
    pub(crate) fn permits(&mut self, acl: &Acl, args: &[&[u8]]) -> bool {
        let (Some(spec), db) = (args.first().and_then(|name| lookup(name)), self.db) else { return false };
        self.rights(acl).is_none_or(|rights| rights.permits(&AccessRequest { spec, args, db }))
    }

    /// The permissions that the client's scripts are checked against. `None` if the user is unrestricted.
    pub(super) fn rights(&mut self, acl: &Acl) -> Option<Rights> {
        if self.identity.is_unrestricted(acl) {
            return None;
        }
        self.identity.refresh(acl);
        let restricted = !self.identity.is_unrestricted(acl);
        restricted.then(|| Rights { user: Arc::clone(&self.identity.user), client: Arc::clone(&self.client) })
    }

    /// Whether the user is still permitted all of the client's subscriptions. Call this after the users have changed.
    pub(crate) fn may_keep_subscriptions(&mut self, acl: &Acl) -> bool {
        if self.identity.acl_version == acl.version() {
            return true;
        }
        self.identity.refresh(acl);
        let user = &self.identity.user;
        let subscriptions = self.subscriptions.iter();
        let mut by_kind =
            subscriptions.flat_map(|subscriptions| Kind::ALL.into_iter().map(move |kind| (kind, subscriptions)));
        by_kind.all(|(kind, subscriptions)| {
            subscriptions.names(kind).iter().all(|name| user.can_subscribe(name, kind == Kind::Pattern))
        })
    }
}

/// Whether the request is CLIENT FORWARDED, which a member sends on behalf of a client. The client's user needs no
/// permission for it.
pub(crate) fn is_internal(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    is_client_subcommand(spec, args, b"forwarded")
}

fn is_client_subcommand(spec: &CommandSpec, args: &[&[u8]], name: &[u8]) -> bool {
    spec.name == "client" && args.get(1).is_some_and(|subcommand| subcommand.eq_ignore_ascii_case(name))
}

/// The error for the client. It reveals no more than necessary.
fn brief_error(denied: &Denial, user: &User) -> String {
    match denied {
        Denial::BySetting { .. } | Denial::Command { .. } => detailed_error(denied, user),
        Denial::Key { .. } => "No permissions to access a key".to_owned(),
        Denial::Channel { .. } => "No permissions to access a channel".to_owned(),
        Denial::Database { .. } => "No permissions to access database".to_owned(),
    }
}

/// The error for an administrator, which names the key, channel or database.
pub(super) fn detailed_error(denied: &Denial, user: &User) -> String {
    let user = String::from_utf8_lossy(user.name());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match denied {
        Denial::BySetting { name } => {
            format!("User {user} has no permissions to run the '{name}' command, because denied-commands lists it")
        }
        Denial::Command { name } => format!("User {user} has no permissions to run the '{name}' command"),
        Denial::Key { key, .. } => format!("User {user} has no permissions to access the '{}' key", text(key)),
        Denial::Channel { channel, .. } => {
            format!("User {user} has no permissions to access the '{}' channel", text(channel))
        }
        Denial::Database { object } => format!("User {user} has no permissions to access database {object}"),
    }
}

fn record_denial(shared: &Shared, client: &Client, user: &User, denied: Denial, context: Context) {
    let (reason, object) = match denied {
        Denial::BySetting { name } => ("command", name.into()),
        Denial::Command { name } => ("command", name.into_bytes()),
        Denial::Key { key, .. } => ("key", key),
        Denial::Channel { channel, .. } => ("channel", channel),
        Denial::Database { object } => ("database", object.into_bytes()),
    };
    shared.stats.record_denial(reason);
    log_refusal(shared, client, user.name(), (reason, object), context);
}

/// Adds an entry to the ACL log.
pub(super) fn log_refusal(
    shared: &Shared,
    client: &Client,
    user: &[u8],
    (reason, object): (&'static str, Vec<u8>),
    context: Context,
) {
    let now_ms = ringmaster_runtime::env::wall_now_ms();
    shared.acl.log_refusal(LogEntry {
        count: 0,
        reason,
        context,
        object,
        user: user.to_vec(),
        client: client.describe(shared.clock.now_ms()),
        id: 0,
        created_ms: now_ms,
        updated_ms: now_ms,
    });
}
