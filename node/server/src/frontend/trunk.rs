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

/// The window of a tunnel is at most 1/N of what is left of this much unread input, or of half the clients' memory.
const INPUT_BYTES_MAX: usize = 12 << 20;
const WINDOW_DIVISOR: usize = 16;
/// The request that has its turn must still get through.
const WINDOW_BYTES_MIN: usize = 16 << 10;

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
        trunk.limit_windows(window_bytes_max(thread, &trunk));
        polled
    })
    .await;
}

fn window_bytes_max(thread: &Thread, trunk: &Trunk) -> usize {
    let of_clients = match thread.limits().memory_bytes_max {
        0 => usize::MAX,
        bytes_max => (bytes_max / 2).saturating_sub(thread.shared.registry.memory_bytes()),
    };
    (INPUT_BYTES_MAX.saturating_sub(trunk.input_bytes()).min(of_clients) / WINDOW_DIVISOR).max(WINDOW_BYTES_MIN)
}

/// A tunnel that cannot be served is closed. The sidecar then dials again, and gets the error that any client would.
fn accept(thread: &Rc<Thread>, trunk: &Client, port: &Port, tunnel: Tunnel) {
    let shared = &thread.shared;
    let now_ms = shared.clock.now_ms();
    let id = tunnel.id();
    let stream = ClientStream::Tunnel { tunnel, is_over_tls: trunk.over_tls.load(Relaxed) };
    // The trunk's certificate may have expired since its handshake, or lost its authority.
    if u128::from(trunk.age_ms(now_ms)) > 2 * OPENING_TIME.as_millis() || lacks_required_tls(thread, &stream) {
        return;
    }
    let Some(registration) = shared.registry.admit_through((trunk, id), now_ms, thread.limits().connections_max) else {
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
