//! Routes requests while the cluster migrates from a source: each is sent to the source, delayed, or answered here.
//!
//! A request arrives here after the ACL check. Once the slot, the lease and the migration stage permit it, the request
//! is passed to the client's `Relay`, which sends it to the source. From then on it counts as in flight, and the pause
//! before a cut-over waits for its reply.

mod blocking;
pub(super) mod translate;

use std::rc::Rc;
use std::sync::Arc;

pub(crate) use blocking::{NextStep, SourceWait};
use ringmaster_engine::{Flags, Protocol, TxnCommand};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{FollowStage, Slot, SlotRange};
use ringmaster_runtime::feed::Barrier;
use translate::{CommandClass, classify};

use super::transaction::forwarded;
use super::{Call, RequestOutcome, Session};
use crate::commands::diversion::Diversion;
use crate::commands::gated;
use crate::commands::proxying::client_settings;
use crate::proxy::proxied::ProxiedRequest;
use crate::proxy::source::keyspace::{Action, KeyspaceCommand};
use crate::proxy::source::relay::{Job, Operation, Relay};
use crate::proxy::source::request::Request;
use crate::routing::{self, CROSS_SLOT, slot_of};
use crate::state::Shared;
use crate::state::following::{Permit, follows};
use crate::state::thread::Thread;

/// A session's state while the cluster may be migrating from a source.
#[derive(Debug, Default)]
pub(crate) struct FollowingState {
    /// Set once a request has found that the cluster is not migrating from a source.
    pub(crate) is_over: bool,
    /// Sends this client's requests to the source until the cut-over.
    pub(crate) relay: Option<Relay>,
}

/// How a request is sent to the source.
pub(in crate::commands) enum SourceRequest {
    Single,
    Keyspace(Action),
    Exec,
    Wait,
}

/// Whether the cluster is migrating from a source. After the cut-over, drops the client's `Relay` to the source.
#[cold]
pub(in crate::commands) fn is_active(thread: &Thread, session: &mut Session) -> Result<bool, Diversion> {
    session.request.ignores_restore = false;
    let Some(topology) = thread.rings.newest() else { return Ok(false) };
    if follows(&topology.ring) {
        return Ok(true);
    }
    // Requests that need no lease may still be in flight after the cut-over, and must not be overtaken.
    if session.following.relay.is_some() && session.proxy.held_bytes() > 0 {
        return Err(Diversion::Park);
    }
    session.following = FollowingState { is_over: true, relay: None };
    Ok(false)
}

/// Decides whether the source executes a request. Returns `None` if it should be executed as in any other cluster.
#[cold]
pub(in crate::commands) fn plan(call: Call<'_>) -> Result<Option<SourceRequest>, Diversion> {
    Ok(match classify(&call, TxnCommand { spec: call.spec, args: call.args }) {
        CommandClass::Local => None,
        CommandClass::LocalInEngine => {
            call.session.request.ignores_restore = true;
            None
        }
        CommandClass::Refused(error) => return Err(error.into()),
        CommandClass::Exec => forwarded::is_executable(&call).then_some(SourceRequest::Exec),
        CommandClass::Wait => Some(SourceRequest::Wait),
        CommandClass::Keyspace(action) => Some(SourceRequest::Keyspace(action)),
        CommandClass::Single => Some(SourceRequest::Single),
    })
}

impl SourceRequest {
    /// Sends the request, if the slot, the lease and the migration stage permit it.
    #[cold]
    pub(in crate::commands) fn send(self, mut call: Call<'_>, protocol: Protocol) -> Result<RequestOutcome, Diversion> {
        match self {
            Self::Single => send_single(&mut call, protocol),
            Self::Keyspace(action) => send_keyspace(&mut call, action, protocol),
            Self::Exec => forwarded::exec(&mut call, protocol),
            Self::Wait => blocking::wait(&mut call, protocol),
        }
    }
}

fn send_single(call: &mut Call<'_>, protocol: Protocol) -> Result<RequestOutcome, Diversion> {
    let Call { thread, spec, args, now, .. } = *call;
    let slot = slot_of(call.session.db, spec, args, thread.config.cluster_mode).map_err(|_| CROSS_SLOT)?;
    // A script without keys is redirected to the primary using any slot of this shard.
    let slot = slot.or_else(|| routing::slot_of_primary(thread, now).filter(|_| spec.flags.has(Flags::SCRIPT)));
    let permit = match admit(call, slot, access_of(call, TxnCommand { spec, args })) {
        // Keys have to be watched by the connection that executes the transaction.
        Err(Diversion::Forward(Some(slot))) if spec.name == "watch" => {
            return Err(Diversion::redirect(thread, &call.session.client, slot));
        }
        admitted => admitted?,
    };
    if let Some(timeout) = blocking::parse_timeout(call)? {
        return blocking::send_slice(call, timeout, permit, protocol);
    }
    let mut request = Request { is_script: spec.flags.has(Flags::SCRIPT), ..Request::default() };
    request.edit = translate::append(call, TxnCommand { spec, args }, protocol, &mut request)?;
    if spec.name == "watch" {
        request.watch = call.session.watch_at_source(permit.epoch.unwrap_or_default());
    }
    Ok(RequestOutcome::Proxied(send(call, Operation::Request(request), Some(permit), protocol)))
}

fn send_keyspace(call: &mut Call<'_>, action: Action, protocol: Protocol) -> Result<RequestOutcome, Diversion> {
    let Call { spec, args, .. } = *call;
    let permit = admit(call, None, access_of(call, TxnCommand { spec, args }))?;
    // The proxy port sends a SCAN to one shard, and the other commands to all.
    let slots =
        if action == Action::Scan && call.session.peer.is_forwarded { vec![SlotRange::ALL] } else { own_slots(call) };
    let command = KeyspaceCommand { action, args: args.iter().map(|arg| arg.to_vec()).collect(), slots };
    Ok(RequestOutcome::Proxied(send(call, Operation::Keyspace(command), Some(permit), protocol)))
}

fn own_slots(call: &Call<'_>) -> Vec<SlotRange> {
    call.topology().and_then(|topology| Some(topology.my_shard()?.1.slots.clone())).unwrap_or_default()
}

/// The access that a command needs from the gate. `None` if any member may send the command to the source.
pub(super) fn access_of(call: &Call<'_>, command: TxnCommand<'_>) -> Option<Access> {
    match command.spec.name {
        "watch" => Some(Access::Read),
        _ if command.changes_scripts() => Some(Access::Write),
        _ => gated::access_of(command.spec, call.session, call.thread.config.cluster_mode),
    }
}

/// Counts a request as in flight, and then checks the lease and the migration stage. The order matters.
pub(super) fn admit(call: &Call<'_>, slot: Option<Slot>, access: Option<Access>) -> Result<Permit, Diversion> {
    let Call { thread, now, .. } = *call;
    thread.shared.clock.record_use(now);
    if let Some(slot) = slot.filter(|slot| !routing::is_own_slot(thread, *slot)) {
        return Err(match access {
            None if !call.session.peer.is_forwarded => Diversion::redirect(thread, &call.session.client, slot),
            _ => Diversion::to_primary(thread, call.session, slot),
        });
    }
    let permit = Permit::new(&thread.shared, now);
    if let Some(access) = access.filter(|_| permit.epoch.is_none()) {
        match thread.shared.gate.may_execute(access, now) {
            Admission::Yes if access == Access::ReplicaRead => {}
            Admission::Elsewhere => return Err(Diversion::elsewhere(thread, call.session, slot, access)),
            _ => return Err(Diversion::Park),
        }
    }
    let is_forwarding = call.topology().is_some_and(|it| it.ring.settings.stage() == Some(&FollowStage::Forwarding));
    if is_forwarding { Ok(permit) } else { Err(Diversion::Park) }
}

/// Passes an operation to the client's `Relay`, which sends it to the source.
pub(super) fn send(
    call: &mut Call<'_>,
    operation: Operation,
    permit: Option<Permit>,
    protocol: Protocol,
) -> Rc<ProxiedRequest> {
    let thread = call.thread;
    let session = &mut *call.session;
    let bytes = match &operation {
        Operation::Request(request) => request.commands.wire().len(),
        _ => session.request.bytes,
    };
    let settings = client_settings(thread, session, protocol);
    let proxied = ProxiedRequest::with_source(session.proxy.caller_for(thread, &session.client), &settings, bytes);
    let job = Job { operation, permit, proxied: Rc::clone(&proxied) };
    session.following.relay.get_or_insert_with(|| Relay::start(thread)).send(job);
    proxied
}

impl Session {
    /// Returns a barrier that opens once the source has this client's subscriptions. `None` if there is no source.
    pub(crate) fn barrier_at_source(&self, shared: &Shared) -> Option<Barrier> {
        shared.is_following().then(|| {
            let barrier = Barrier::default();
            let client = Arc::clone(&self.client);
            let opened = barrier.clone();
            shared.pubsub.mirror.sync(move || {
                opened.open();
                client.poke();
            });
            barrier
        })
    }
}
