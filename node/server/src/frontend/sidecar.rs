//! Accepts a sidecar's link after its greeting, and runs the session or the watch that it is for (ADR 0050).

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use ringmaster_ring::{Database, Feature, Holder, Ring};
use ringmaster_runtime::env::wall_now_ms;
use ringmaster_sidecar::frames::{Begin, Greeting, Kind, Purpose};

use super::connection::Connection;
use super::memcached;
use crate::commands::moment::Moment;
use crate::net::link::Link;
use crate::net::stream::ClientStream;
use crate::proxy::naming::Naming;
use crate::proxy::sidecar::{Sidecar, count_as_client_memory, promise_receipts_if_kept};
use crate::proxy::ticket::{Signer, Ticket};
use crate::state::refusals::Refusal;
use crate::state::registry::{Client, Registration};
use crate::state::retirement::takes_clients;
use crate::state::ring_config;
use crate::state::sidecar_nodes::{SidecarNodes, best_count};
use crate::state::thread::Thread;
use crate::state::topology::ring_changes;

/// How often a watch gets a frame.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The protocol of the port at which a link has arrived.
pub(super) enum Port {
    Resp,
    /// With the name and the database of the bucket, if the port is an open bucket's.
    Memcached(Option<(String, Database)>),
}

/// What a session starts with.
pub(super) struct Start {
    pub(super) thread: Rc<Thread>,
    pub(super) stream: ClientStream,
    pub(super) registration: Registration,
    pub(super) sidecar: Rc<Sidecar>,
    pub(super) nodes: SidecarNodes,
    pub(super) ticket: Option<Box<Ticket>>,
    /// The first input. A lost member may have executed its first `doubtful_bytes`.
    pub(super) input: Vec<u8>,
    pub(super) doubtful_bytes: usize,
}

/// The future is boxed, because a connection starts it and it starts a connection.
pub(super) fn serve(
    thread: Rc<Thread>,
    stream: ClientStream,
    registration: Registration,
    Greeting { purpose, address, nodes }: Greeting,
    port: Port,
) -> Pin<Box<dyn Future<Output = ()>>> {
    Box::pin(async move {
        let is_wanted = |ring: &Ring| purpose == Purpose::Serve || takes_clients(ring, thread.shared.holder.member);
        let Some(topology) = thread.rings.newest().filter(|topology| is_wanted(&topology.ring)) else { return };
        let chosen = (nodes == Some(0)).then(|| best_count(&topology));
        drop(topology);
        let nodes = SidecarNodes { address, count: chosen.or(nodes).unwrap_or(1) };
        registration.client.has_sidecar.store(true, Ordering::Relaxed);
        let link = Rc::new(Link::new(stream));
        link.send(Kind::Welcome, &[&thread.shared.holder.boot.0.to_be_bytes(), chosen.as_slice()].concat());
        if purpose == Purpose::Watch {
            return Box::pin(watch(&thread, &link, &registration.client)).await;
        }
        promise_receipts_if_kept(&thread, &link);
        let is_ended =
            run_session(&thread, &link, registration, (purpose, nodes), port).await.unwrap_or_else(|refusal| {
                thread.shared.refusals.record(refusal);
                true
            });
        if is_ended {
            link.send(Kind::End, &[]);
        }
        if let Some(link) = Rc::into_inner(link) {
            Box::pin(link.close()).await;
        }
    })
}

/// Returns whether the application's connection has to be closed.
async fn run_session(
    thread: &Rc<Thread>,
    link: &Rc<Link>,
    registration: Registration,
    (purpose, nodes): (Purpose, SidecarNodes),
    port: Port,
) -> Result<bool, Refusal> {
    let client = Arc::clone(&registration.client);
    // `Welcome` is not flushed yet.
    let Moment { now, wall } = Moment::read();
    let Some(payload) = receive(thread, link, &client, |cx| link.poll_begin(cx)).await else { return Ok(false) };
    let naming = Naming::new(link, (now, wall));
    let Begin { doubtful_bytes, has_former, ticket } = Begin::parse(&payload).ok_or(Refusal::Ticket)?;
    let port_name = match &port {
        Port::Resp => "resp".to_owned(),
        Port::Memcached(bucket) => format!("memcached {}", bucket.as_ref().map_or("", |(name, _)| name)),
    };
    let signer = Signer::of(thread, &port_name).ok_or(Refusal::Ticket)?;
    let mut ticket = (!ticket.is_empty()).then(|| signer.verify(ticket, wall_now_ms()).map(Box::new)).transpose()?;
    drop(payload);
    let mut stream = ClientStream::Sidecar(Rc::clone(link));
    let mut input = Vec::new();
    while input.len() < doubtful_bytes {
        let read = |cx: &mut Context<'_>| {
            stream.poll_read_buf(cx, &mut input).map(|read| read.ok().filter(|count| *count > 0))
        };
        if receive(thread, link, &client, read).await.is_none() {
            return Ok(false);
        }
    }
    if let Some(ticket) = &mut ticket {
        // A member that is leaving would exchange it for a new one at once, and so extend it without end.
        ticket.is_move &= purpose == Purpose::Move;
        ring_config::apply_newest(thread);
        thread.shared.registry.keep_id(&client, ticket.client_id);
    }
    let parts = (Rc::clone(link), Rc::clone(thread), client);
    let sidecar = Rc::new(Sidecar::new(parts, port_name, naming, ticket.as_deref(), has_former));
    let thread = Rc::clone(thread);
    let for_session = Rc::clone(&sidecar);
    let start = Start { thread, stream, registration, sidecar: for_session, nodes, ticket, input, doubtful_bytes };
    let mut session: Pin<Box<dyn Future<Output = _>>> = match port {
        Port::Resp => Box::pin(Connection::serve_sidecar(start)),
        Port::Memcached(bucket) => Box::pin(memcached::serve_sidecar(start, bucket)),
    };
    poll_fn(|cx| {
        let polled = session.as_mut().poll(cx);
        if polled.is_pending() {
            sidecar.poll(cx);
        }
        polled
    })
    .await?;
    Ok(!sidecar.is_abandoned())
}

/// Polls `read` until it has a result, or until the link must be closed. Meanwhile the link is flushed, and counts as
/// its client's memory.
async fn receive<T>(
    thread: &Thread,
    link: &Link,
    client: &Client,
    mut read: impl FnMut(&mut Context<'_>) -> Poll<Option<T>>,
) -> Option<T> {
    let mut closed = pin!(client.close_requested());
    poll_fn(|cx| {
        let polled = read(cx);
        count_as_client_memory(thread, link, client);
        let is_broken = matches!(link.poll_flush(cx), Poll::Ready(Err(_)));
        if is_broken || closed.as_mut().poll(cx).is_ready() { Poll::Ready(None) } else { polled }
    })
    .await
}

/// Tells a sidecar which processes serve clients, for as long as this member is one that stays.
async fn watch(thread: &Thread, link: &Link, client: &Client) {
    client.is_unlisted.store(true, Ordering::Relaxed);
    let mut rings = thread.shared.rings.get().cloned();
    let mut sent = None;
    while let Some(topology) = thread.rings.newest().filter(|it| takes_clients(&it.ring, thread.shared.holder.member)) {
        let is_new = sent.replace(topology.ring.epoch) != Some(topology.ring.epoch);
        if is_new {
            send_processes(link, &topology.ring);
        } else {
            link.send(Kind::Members, &[]);
        }
        drop(topology);
        client.record_end_of_wait(thread.shared.clock.now_ms());
        if receive(thread, link, client, |cx| link.poll_flush(cx).map(Result::ok)).await.is_none() {
            return;
        }
        tokio::select! {
            () = ring_changes(&mut rings) => {}
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
        }
    }
}

/// Sends the boot IDs of the members that serve clients: those that are in sync, and retired ones, whose clients are
/// moving.
fn send_processes(link: &Link, ring: &Ring) {
    let mut retired = Vec::new();
    let mut serving = Vec::new();
    for (id, member) in &ring.members {
        let Some(present) = &member.present else { continue };
        if !member.is_active() && present.feature_level.has(Feature::RetiredHeartbeats) {
            retired.extend(present.boot.0.to_be_bytes());
        }
        if !member.is_active() || ring.is_ready(Holder { member: *id, boot: present.boot }) {
            serving.extend(present.boot.0.to_be_bytes());
        }
    }
    link.send(Kind::Retired, &retired);
    link.send(Kind::Members, &serving);
}
