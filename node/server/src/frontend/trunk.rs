//! Serves a sidecar's trunk (ADR 0057). Each of its tunnels is a new client of the port at which the trunk has arrived.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

use ringmaster_sidecar::trunk::{OPENING_TIME, Trunk, Tunnel};
use tokio::task::spawn_local;

use super::connection::Connection;
use super::handshake::lacks_required_tls;
use super::memcached;
use super::sidecar::Port;
use crate::net::stream::ClientStream;
use crate::proxy::sidecar::count_as_client_memory;
use crate::state::registry::{Client, Registration};
use crate::state::thread::Thread;

pub(super) async fn serve(thread: &Rc<Thread>, mut stream: ClientStream, registration: Registration, port: &Port) {
    if stream.socket().is_none() {
        return;
    }
    let client = &registration.client;
    thread.shared.registry.mark_trunk(client, thread.limits().forwarded_max());
    let place = [thread.number, thread.config.threads.max(1)].map(|number| u8::try_from(number).unwrap_or(u8::MAX));
    let trunk = Trunk::welcoming(&[&thread.shared.holder.boot.0.to_be_bytes()[..], &place].concat());
    if let ClientStream::Plain(socket) = &stream {
        trunk.write_directly_to(socket);
    }
    let mut closed = pin!(client.close_requested());
    poll_fn(|cx| {
        if closed.as_mut().poll(cx).is_ready() {
            trunk.end();
            return Poll::Ready(());
        }
        let polled = trunk.poll(cx, &mut stream, |tunnel| accept(thread, client, port, tunnel));
        count_as_client_memory(thread, client, stream.held_bytes() + trunk.output_bytes());
        polled
    })
    .await;
}

/// A tunnel that cannot be served is closed. The sidecar then dials again, and gets the error that any client would.
fn accept(thread: &Rc<Thread>, trunk: &Client, port: &Port, tunnel: Tunnel) {
    let shared = &thread.shared;
    let now_ms = shared.clock.now_ms();
    let stream = ClientStream::Tunnel { tunnel, is_over_tls: trunk.over_tls.load(Relaxed) };
    // The trunk's certificate may have expired since its handshake, or lost its authority.
    if u128::from(trunk.age_ms(now_ms)) > 2 * OPENING_TIME.as_millis() || lacks_required_tls(thread, &stream) {
        return;
    }
    let Some(registration) = shared.registry.admit_through(trunk, now_ms, thread.limits().connections_max) else {
        return;
    };
    thread.counters.connections_accepted().add(1);
    let thread = Rc::clone(thread);
    match port {
        Port::Resp => spawn_local(Box::new(Connection::new(thread, stream, registration)).run()),
        Port::Memcached(bucket) => {
            let bucket = bucket.clone();
            spawn_local(async move {
                memcached::serve(thread, stream, registration, bucket.as_ref().map(|(name, db)| (&**name, *db))).await;
            })
        }
    };
}
