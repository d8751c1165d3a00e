//! Exports a session's state for another member, and restores it from a sidecar's ticket.

use std::time::Duration;

use ringmaster_engine::{Handler, Protocol, ReplyBuf, lookup};
use ringmaster_runtime::feed::Barrier;

use super::{Call, RequestOutcome, Session, is_immediate, queue_command};
use crate::commands::moment::Moment;
use crate::net::requests::split_requests;
use crate::proxy::connection_state::ConnectionState;
use crate::proxy::pinned::SessionTransfer;
use crate::proxy::sidecar::Ties;
use crate::proxy::ticket::{Snapshot, Ticket};
use crate::routing::scope::is_subscription_command;
use crate::state::acl::{Acl, DEFAULT};
use crate::state::pubsub::Kind;
use crate::state::refusals::Refusal;
use crate::state::registry::Names;
use crate::state::thread::Thread;

/// How often a setting that waits for other members is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

impl Session {
    /// The state that a primary needs to execute this client's requests from now on. `None` if the state cannot be
    /// transferred: the target of redirected invalidations is connected to this member, or the other member cannot be
    /// told that the client's watched keys may have changed.
    pub(crate) fn export_state(&mut self, protocol: Protocol, can_lose_watch: bool) -> Option<SessionTransfer> {
        // At the proxy port, this member answers the EXEC after a lost WATCH.
        if self.is_watching() && !can_lose_watch && !(self.peer.at_proxy_port && self.has_lost_watch()) {
            return None;
        }
        let mut state = self.settings(protocol)?;
        let mode = self.reply_mode;
        let begun = self.transaction.as_ref().map(|transaction| transaction.as_requests()).unwrap_or_default();
        let is_aborted = self.transaction.as_ref().is_some_and(|transaction| transaction.is_refused());
        let has_queued_state = self.any_queued(|queued| ConnectionState::is_affected_when_queued(queued.spec));
        if self.peer.at_proxy_port {
            // This member continues to serve the client's subscriptions and tracking.
            state.set_proxied(self.writer);
            return Some(SessionTransfer { state, mode, begun, is_aborted, has_queued_state, subscriptions: None });
        }
        state.set_lost_watch(self.is_watching());
        self.add_listening(&mut state)?;
        Some(SessionTransfer {
            state,
            mode,
            begun,
            is_aborted,
            has_queued_state,
            subscriptions: self.subscriptions.take(),
        })
    }

    /// The login, the settings, the tracking and the subscriptions. `None` if they cannot be transferred.
    pub(crate) fn state(&self, protocol: Protocol) -> Option<ConnectionState> {
        let mut state = self.settings(protocol)?;
        self.add_listening(&mut state)?;
        Some(state)
    }

    /// All of the state, for a ticket. `None` if it cannot be transferred.
    pub(crate) fn snapshot(&self, protocol: Protocol) -> Option<Snapshot> {
        let mut state = self.state(protocol)?;
        state.set_lost_watch(self.ties().is_watching);
        let open = self.transaction.as_deref();
        Some(Snapshot {
            is_from_proxy_port: self.is_from_proxy_port(),
            state,
            mode: self.reply_mode,
            transaction: open.map(|transaction| transaction.as_requests().wire().to_vec()).unwrap_or_default(),
            is_aborted: open.is_some_and(|transaction| transaction.is_refused()),
            written: self.proxy.written,
            ..Snapshot::default()
        })
    }

    /// Whether the client sees one server, as at the proxy port, and not the nodes of its sidecar.
    pub(crate) fn is_from_proxy_port(&self) -> bool {
        self.peer.at_proxy_port && self.sidecar_nodes.is_none()
    }

    pub(crate) fn ties(&self) -> Ties {
        let is_watching = self.is_watching() || self.forwarding.watched().is_some();
        Ties { is_watching, is_subscribed: self.is_subscribed() }
    }

    /// Whether a move would leave the client's state as it is, and the client could log in again.
    pub(crate) fn can_move_unnoticed(&self, acl: &Acl) -> bool {
        let is_proven = || match self.identity.credentials() {
            Some((name, password)) => acl.authenticate(name, password).is_some(),
            None => {
                let mut certified = self.client.certified_names.get().into_iter().flatten();
                certified.any(|name| name.as_bytes() == self.identity.user().name())
                    || self.identity.user().name() == DEFAULT && !acl.is_authentication_required()
            }
        };
        !(self.ties().is_watching || self.is_queueing() || self.is_listener() || self.is_tracked()) && is_proven()
    }

    /// The client has moved to another member. Only its subscriptions remain here, and they no longer count.
    pub(crate) fn leave(&mut self) {
        self.client.mail.carry.leave();
        self.subscriptions.iter_mut().for_each(|subscriptions| subscriptions.leave());
        self.tracked = None;
        self.abort_transaction();
    }

    /// Logs in as the ticket's user. Only the ticket of a move can stand in for a password or a certificate.
    pub(crate) fn log_in_by_ticket(&mut self, acl: &Acl, ticket: &Ticket) -> Result<(), Refusal> {
        let state = &ticket.snapshot.state;
        let version = acl.version();
        let Some(name) = state.user() else { return Ok(()) };
        let user = acl.user_by_full_name(name).filter(|user| acl.enabled_user(user.name()).is_some());
        let user = user.ok_or(Refusal::User)?;
        let is_proven = ticket.is_move
            || self.identity.has_authenticated() && self.identity.full_user_name() == name
            || state
                .credentials()
                .and_then(|(name, password)| acl.authenticate(name, password))
                .is_some_and(|found| found.full_name() == name);
        let credentials = state.credentials().map(|(name, password)| (name.to_vec(), password.to_vec()));
        is_proven.then(|| self.log_in((user, version), credentials)).ok_or(Refusal::User)
    }

    /// Repeats the settings, subscriptions and open transaction of a snapshot. Returns the client's protocol, and the
    /// barrier that opens once other members know the subscriptions.
    pub(crate) async fn restore(
        &mut self,
        thread: &Thread,
        snapshot: &Snapshot,
    ) -> Result<(Protocol, Option<Barrier>), Refusal> {
        let mut replies = ReplyBuf::new(Protocol::Resp2);
        let mut barrier = None;
        let requests = [snapshot.state.own_requests().wire(), &snapshot.transaction].concat();
        self.peer.is_replaying = true;
        for (_, args) in split_requests(&requests) {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            if snapshot.is_aborted && self.is_queueing() {
                break;
            }
            loop {
                match self.repeat(thread, &args, &mut replies)? {
                    RequestOutcome::Parked => tokio::time::sleep(RETRY_INTERVAL).await,
                    RequestOutcome::Confirmed(confirmed) => break barrier = confirmed.or(barrier),
                    _ => break,
                }
            }
        }
        self.peer.is_replaying = false;
        if snapshot.is_aborted {
            self.refuse_transaction();
        }
        if snapshot.state.has_lost_watch() {
            self.lose_watch();
        }
        (self.reply_mode, self.proxy.written) = (snapshot.mode, snapshot.written);
        self.proxy.subscribe_barrier = barrier.clone();
        self.invalidate_all();
        Ok((replies.protocol(), barrier))
    }

    /// Executes a request of a snapshot, without routing, counting or logging it.
    fn repeat(&mut self, thread: &Thread, args: &[&[u8]], reply: &mut ReplyBuf) -> Result<RequestOutcome, Refusal> {
        let spec = args.first().and_then(|name| lookup(name)).ok_or(Refusal::User)?;
        let moment @ Moment { now, wall } = Moment::read();
        reply.clear();
        match spec.handler {
            _ if self.is_queueing() && !is_immediate(spec) => {
                Ok(queue_command(thread, self, spec, args, moment, reply))
            }
            Handler::Session(command)
                if !is_subscription_command(command) || self.permits(&thread.shared.acl, args) =>
            {
                let outcome = Call { thread, session: self, spec, args, now, wall }.run(command, reply);
                if reply.as_bytes().starts_with(b"-") { Err(Refusal::User) } else { Ok(outcome) }
            }
            _ => Err(Refusal::User),
        }
    }

    /// The login and the settings. `None` for a monitor, which sees the commands of this member.
    fn settings(&self, protocol: Protocol) -> Option<ConnectionState> {
        let mut state = self.monitoring.is_none().then(ConnectionState::default)?;
        if let Some((user, password)) = self.identity.credentials() {
            state.record(&[b"AUTH", user, password]);
        }
        if self.identity.has_authenticated() {
            state.set_user(self.identity.full_user_name());
        }
        if protocol == Protocol::Resp3 {
            state.record(&[b"HELLO", b"3"]);
        }
        if self.db.number() > 0 {
            state.record(&[b"SELECT", self.db.number().to_string().as_bytes()]);
        }
        let Names { user: _, name, lib_name, lib_ver } = self.client.names.lock().clone();
        let names: [(&[&[u8]], String); 3] = [
            (&[b"CLIENT", b"SETNAME"], name),
            (&[b"CLIENT", b"SETINFO", b"lib-name"], lib_name),
            (&[b"CLIENT", b"SETINFO", b"lib-ver"], lib_ver),
        ];
        for (words, name) in names.iter().filter(|(_, name)| !name.is_empty()) {
            state.record(&[*words, &[name.as_bytes()][..]].concat());
        }
        if self.client.is_no_evict() {
            state.record(&[b"CLIENT", b"NO-EVICT", b"ON"]);
        }
        if !self.touches {
            state.record(&[b"CLIENT", b"NO-TOUCH", b"ON"]);
        }
        Some(state)
    }

    /// Adds the client's tracking and subscriptions. `None` if its invalidations are redirected.
    fn add_listening(&self, state: &mut ConnectionState) -> Option<()> {
        if let Some(tracked) = &self.tracked {
            state.track(tracked.export()?);
        }
        for kind in Kind::ALL {
            let names = self.subscriptions.iter().flat_map(|subscriptions| subscriptions.names(kind));
            names.for_each(|name| state.subscribe(kind, &name));
        }
        Some(())
    }
}
